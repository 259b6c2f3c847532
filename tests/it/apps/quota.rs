//! The quota controller beside a user who edits the same objects.

use sampan_api::Verb;
use sampan_api::resource::PatchType;
use sampan_client::Body;
use serde_json::{Value, json};

use crate::support::eventually;
use crate::support::process::ControlPlane;
use crate::support::rest::{Plural, Rest};

const QUOTAS: Plural = Plural {
    group: "",
    version: "v1",
    name: "resourcequotas",
};
const COUNT: usize = 300;

#[test]
fn counting_a_quota_keeps_a_label_that_was_just_added() {
    let plane = ControlPlane::start(&[]);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let user = Rest::admin(&plane, "default");
    runtime.block_on(async {
        for name in (0..COUNT).map(|number| format!("q{number}")) {
            let quota = json!({"metadata": {"name": name}, "spec": {"hard": {"pods": "1"}}});
            user.create(QUOTAS, quota).await.unwrap();
            let label = Body::Patch(
                PatchType::Merge,
                json!({"metadata": {"labels": {"a": "b"}}}),
            );
            let patched = user.call(Verb::Patch, QUOTAS, Some(&name), label);
            patched.await.unwrap();
        }
    });
    let count = |pointer: &str| {
        let items = runtime.block_on(user.list(QUOTAS)).unwrap().items;
        let quotas = items
            .iter()
            .map(|item| serde_json::from_slice::<Value>(item).unwrap());
        quotas
            .filter(|quota| quota.pointer(pointer).is_some())
            .count()
    };
    eventually("every quota is counted", || {
        let counted = count("/status/used/pods");
        (counted == COUNT).then_some(()).ok_or(counted.to_string())
    });
    assert_eq!(count("/metadata/labels/a"), COUNT);
}
