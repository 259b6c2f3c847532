//! What holds for all patches and applies. The input is not read but steers what is made, so that every one is a case.

use sampan_api::{managed, meta, patch};
use serde_json::{Value, json};

const NAMES: [&str; 4] = ["a", "b", "c/d", "e~"];

/// Each choice depends on all of the input.
struct Dice(u64);

impl Dice {
    fn of(data: &[u8]) -> Self {
        Self(data.iter().fold(1, |state: u64, byte| {
            (state ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
        }))
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        (self.0 >> 33) % bound
    }

    /// Some of few, so that they meet.
    fn names(&mut self) -> Vec<&'static str> {
        let mut names: Vec<_> = NAMES.into_iter().filter(|_| self.below(2) == 0).collect();
        if self.below(2) == 0 {
            names.reverse();
        }
        names
    }

    fn tree(&mut self, depth: u32, nulls: bool) -> Value {
        let names = self.names().into_iter();
        names
            .map(|name| {
                let value = match self.below(5) {
                    0 if nulls => Value::Null,
                    1 => json!(self.names()),
                    2 | 3 if depth > 0 => self.tree(depth - 1, nulls),
                    _ => json!(self.below(3)),
                };
                (name, value)
            })
            .collect()
    }

    /// With a map, a set, a list by keys, and a list that is one value.
    fn pod(&mut self) -> Value {
        let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": {"hostname": "h"}});
        for name in self.names() {
            pod["metadata"]["labels"][name] = self.below(2).to_string().into();
        }
        let names = self.names().into_iter();
        let containers: Value = names.map(|name| match self.below(4) {
0 => json!({"name": name, "args": [self.below(2).to_string()]}),
1 => json!({"name": name, "ports": [{"containerPort": 1 + self.below(2), "protocol": "TCP"}]}),
image => json!({"name": name, "image": image.to_string()}),
}).collect();
        for (path, list) in [
            (["spec", "containers"], containers),
            (["metadata", "finalizers"], json!(self.names())),
        ] {
            if list != json!([]) {
                meta::set(&mut pod, &path, list);
            }
        }
        pod
    }
}

/// All of `part` is there; elements of lists may stand anywhere.
fn includes(whole: &Value, part: &Value) -> bool {
    match (whole, part) {
        (Value::Object(_), Value::Object(part)) => {
            part.iter().all(|(key, part)| includes(&whole[key], part))
        }
        (Value::Array(whole), Value::Array(part)) => part
            .iter()
            .all(|part| whole.iter().any(|one| includes(one, part))),
        _ => whole == part,
    }
}

fn changed<E: std::fmt::Debug>(
    object: &Value,
    change: impl FnOnce(&mut Value) -> Result<(), E>,
) -> Value {
    let mut object = object.clone();
    let result = change(&mut object);
    assert!(result.is_ok(), "{result:?}");
    object
}

pub fn patches(data: &[u8]) {
    let mut dice = Dice::of(data);
    let (object, change) = (dice.tree(2, false), dice.tree(2, true));
    let merge =
        |object, change: &Value| changed(object, |it| patch::apply_merge(it, change.clone()));
    let once = merge(&object, &change);
    assert!(includes(&once, &change), "what a patch says is so");
    assert_eq!(merge(&once, &change), once, "twice is once");
    for name in NAMES {
        assert!(
            change.get(name).is_some() || once[name] == object[name],
            "the rest stays"
        );
        if let Some(value) = object.get(name) {
            let path = format!("/{}", name.replace('~', "~0").replace('/', "~1"));
            let there_and_back = json!([
                {"op": "add", "path": "/z", "value": [0]},
                {"op": "copy", "from": path, "path": "/z/-"},
                {"op": "replace", "path": path, "value": change},
                {"op": "remove", "path": "/z/0"},
                {"op": "test", "path": "/z/0", "value": value},
                {"op": "move", "from": "/z/0", "path": path},
                {"op": "remove", "path": "/z"},
            ]);
            assert_eq!(
                changed(&object, |it| patch::apply_json(it, &there_and_back)),
                object
            );
        }
    }
}

pub fn strategic(data: &[u8]) {
    let mut dice = Dice::of(data);
    let (object, change) = (dice.pod(), dice.pod());
    let merge = |object, change: &Value| {
        changed(object, |it| {
            patch::apply_strategic(it, change.clone(), super::pod())
        })
    };
    let names = |pod| -> Vec<Value> {
        meta::items(pod, &["spec", "containers"])
            .iter()
            .map(|one| json!({"name": one["name"]}))
            .collect()
    };
    let once = merge(&object, &change);
    assert!(includes(&once, &change), "what a patch says is so");
    assert_eq!(merge(&once, &change), once, "twice is once");
    let mut all = names(&once);
    assert!(
        names(&object).iter().all(|name| all.contains(name)),
        "no element is lost"
    );
    let Some(mut last) = all.pop() else { return };
    last["$patch"] = json!("delete");
    let fewer = merge(&once, &json!({"spec": {"containers": [last]}}));
    assert_eq!(names(&fewer), all, "only what is named goes");
    if all.len() > 1 {
        all.reverse();
        let turned = merge(
            &fewer,
            &json!({"spec": {"$setElementOrder/containers": all}}),
        );
        let order = meta::items(&turned, &["spec", "containers"])
            .iter()
            .map(|one| &one["name"]);
        assert!(
            order.eq(all.iter().map(|one| &one["name"])),
            "in the order that is asked for"
        );
    }
}

fn applied(live: &Value, config: &Value, manager: &str, force: bool) -> Option<Value> {
    let write = managed::Write {
        schema: Some(super::pod()),
        manager,
        api_version: "v1",
        subresource: "",
        reset: &["status"],
        time: "2026-01-01T00:00:00Z",
    };
    managed::apply(live, config, &write, force).ok()
}

pub fn apply(data: &[u8]) {
    let mut dice = Dice::of(data);
    let (first, second) = (dice.pod(), dice.pod());
    let force = |live, config, manager| applied(live, config, manager, true).unwrap_or_default();
    let live = force(&Value::Null, &first, "one");
    let forced = force(&live, &second, "other");
    assert!(includes(&forced, &second), "what is applied is so");
    match dice.below(3) {
        0 => assert_eq!(
            applied(&forced, &second, "other", false),
            Some(forced),
            "twice is once"
        ),
        1 => {
            let harmless = includes(&forced, &first).then_some(forced);
            assert_eq!(
                applied(&live, &second, "other", false),
                harmless,
                "a conflict is another's loss"
            );
        }
        _ => {
            let nothing = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}});
            let mut left = applied(&forced, &nothing, "one", false).unwrap_or_default();
            for path in [&["metadata", "managedFields"][..], &["status"]] {
                meta::remove(&mut left, path);
            }
            assert!(
                includes(&left, &second) && includes(&second, &left),
                "who leaves takes only what is nobody else's: {left} {second}"
            );
        }
    }
}
