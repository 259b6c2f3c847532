//! DefaultTolerationSeconds: sets how long a Pod tolerates a not-ready or unreachable node, unless the Pod specifies
//! it.

use sampan_api::Status;
use sampan_api::meta::{self, items, text};
use serde_json::{Value, json};

use super::{is, writes};
use crate::registry::hooks::{Admission, AdmissionRequest, Operation};

const SECONDS: u32 = 300;

#[derive(Debug, Clone, Copy, Default)]
pub struct DefaultTolerationSeconds {
    /// If set, applies to every Pod.
    pub not_ready: Option<u32>,
    pub unreachable: Option<u32>,
}

impl DefaultTolerationSeconds {
    fn apply(&self, pod: &mut Value) {
        for (key, seconds) in [
            ("node.kubernetes.io/not-ready", self.not_ready),
            ("node.kubernetes.io/unreachable", self.unreachable),
        ] {
            tolerate(pod, key, seconds.unwrap_or(SECONDS));
        }
    }
}

impl Admission for DefaultTolerationSeconds {
    fn name(&self) -> &'static str {
        "DefaultTolerationSeconds"
    }

    fn handles(&self, operation: Operation) -> bool {
        writes(operation)
    }

    fn mutate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        if is(request, "", "pods") {
            self.apply(&mut request.object);
        }
        Ok(())
    }
}

fn tolerate(pod: &mut Value, key: &str, seconds: u32) {
    let tolerated = items(pod, &["spec", "tolerations"]).iter().any(|one| {
        let own = text(one, &["key"]);
        let effect = text(one, &["effect"]);
        (own == key || own.is_empty()) && (effect == "NoExecute" || effect.is_empty())
    });
    if tolerated {
        return;
    }
    let toleration = json!({"key": key, "operator": "Exists", "effect": "NoExecute",
        "tolerationSeconds": seconds});
    match meta::entry(pod, &["spec", "tolerations"]) {
        Value::Array(list) => list.push(toleration),
        slot => *slot = json!([toleration]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(plugin: DefaultTolerationSeconds, owner: &str, spec: Value) -> Value {
        let owner = json!({"apiVersion": "apps/v1", "kind": owner, "controller": true});
        let mut pod = json!({"metadata": {"ownerReferences": [owner]}, "spec": spec});
        plugin.apply(&mut pod);
        let all = items(&pod, &["spec", "tolerations"]).iter();
        all.map(|one| one["tolerationSeconds"].clone()).collect()
    }

    #[test]
    fn the_default_is_five_minutes() {
        let upstream = DefaultTolerationSeconds::default();
        assert_eq!(
            seconds(upstream, "ReplicaSet", json!({})),
            json!([300, 300])
        );
    }

    #[test]
    fn the_pods_own_toleration_and_the_servers_argument_win() {
        let own = json!({"key": "node.kubernetes.io/not-ready", "tolerationSeconds": 7});
        let plugin = DefaultTolerationSeconds {
            not_ready: Some(40),
            unreachable: Some(90),
        };
        assert_eq!(
            seconds(plugin, "ReplicaSet", json!({"tolerations": [own]})),
            json!([7, 90])
        );
        assert_eq!(seconds(plugin, "Job", json!({})), json!([40, 90]));
    }
}
