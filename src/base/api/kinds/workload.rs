//! Nodes, service accounts and workloads.

use serde_json::{Value, json};

use super::Kind;
use crate::meta::{self, at, boolean, default, integer, text};
use crate::strategy;

/// The removed dynamic kubelet configuration: retained where it exists, but never newly set.
const CONFIG_SOURCE: &[&str] = &["spec", "configSource"];

fn drop_config_source(node: &mut Value) {
    meta::remove(node, CONFIG_SOURCE);
}

pub(super) const NODE: Kind = Kind {
    is_renewal: super::node::is_heartbeat,
    // A node is created together with its status.
    prepare_create: |_, node| {
        drop_config_source(node);
        meta::remove(node, &["status", "config"]);
    },
    prepare_update: |context, node, old| {
        if meta::at(old, CONFIG_SOURCE).is_null() {
            drop_config_source(node);
        }
        super::prepare_update(context, node, old);
    },
    prepare_status: |_, node, old| {
        strategy::only_status(node, old);
        if at(old, &["status", "config"]).is_null() {
            meta::remove(node, &["status", "config"]);
        }
    },
    ..Kind::DEFAULT
};

pub(super) const SERVICE_ACCOUNT: Kind = Kind {
    shows_deleted: true,
    prepare_create: |_, account| name_secrets(account),
    prepare_update: |_, account, _| name_secrets(account),
    ..Kind::DEFAULT
};

/// A service account's secrets are in its own namespace, so only their names are retained.
fn name_secrets(account: &mut Value) {
    let secrets = account.get_mut("secrets").and_then(Value::as_array_mut);
    for secret in secrets.into_iter().flatten() {
        if let Some(map) = secret.as_object_mut() {
            map.retain(|key, _| key == "name");
        }
    }
}

pub(super) const POD_TEMPLATE: Kind = Kind {
    shows_deleted: true,
    ..Kind::DEFAULT
};

pub(super) const REPLICATION_CONTROLLER: Kind = Kind {
    names: strategy::NameRule::Generated,
    orphans: true,
    ..Kind::DEFAULT
};

pub(super) const DEPLOYMENT: Kind = Kind {
    prepare_update: |context, deployment, old| {
        strategy::keep_status(context, deployment, old);
        strategy::count_generation(context, deployment, old);
        // A Deployment's annotations are copied to its ReplicaSets, so they increment the generation too.
        let annotations = ["metadata", "annotations"];
        if at(deployment, &annotations) != at(old, &annotations) {
            let generation = integer(old, &["metadata", "generation"]).unwrap_or(0);
            meta::set(deployment, &["metadata", "generation"], generation + 1);
        }
    },
    prepare_status: |_, deployment, old| {
        strategy::only_status(deployment, old);
        match at(old, &["metadata", "labels"]) {
            Value::Null => {
                meta::remove(deployment, &["metadata", "labels"]);
            }
            labels => meta::set(deployment, &["metadata", "labels"], labels.clone()),
        }
    },
    ..Kind::DEFAULT
};

pub(super) const REPLICA_SET: Kind = Kind::DEFAULT;

pub(super) const STATEFUL_SET: Kind = Kind {
    names: strategy::NameRule::Label,
    ..Kind::DEFAULT
};

const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";

pub(super) const DAEMON_SET: Kind = Kind {
    prepare_create: |context, set| {
        super::prepare_create(context, set);
        let path = ["metadata", "annotations", TEMPLATE_GENERATION];
        if text(set, &path).parse::<i64>().unwrap_or(0) < 1 {
            meta::set(set, &path, "1");
        }
    },
    prepare_update: |context, set, old| {
        super::prepare_update(context, set, old);
        let path = ["metadata", "annotations", TEMPLATE_GENERATION];
        let mut generation = text(old, &path).parse::<i64>().unwrap_or(1);
        if at(set, &["spec", "template"]) != at(old, &["spec", "template"]) {
            generation += 1;
        }
        meta::set(set, &path, generation.to_string());
    },
    // Upstream stores this in a hidden spec field, so a status update cannot remove it.
    prepare_status: |_, set, old| {
        strategy::only_status(set, old);
        let path = ["metadata", "annotations", TEMPLATE_GENERATION];
        meta::set(set, &path, at(old, &path).clone());
    },
    ..Kind::DEFAULT
};

pub(super) const CRON_JOB: Kind = Kind::DEFAULT;

pub(super) const JOB: Kind = Kind {
    orphans: true,
    orphans_warning: Some(
        "child pods are preserved by default when jobs are deleted; set propagationPolicy=Background to remove them or set propagationPolicy=Orphan to suppress this warning",
    ),
    prepare_create: |context, job| {
        if !boolean(job, &["spec", "manualSelector"]) {
            generate_selector(job);
        }
        super::prepare_create(context, job);
    },
    ..Kind::DEFAULT
};

/// A Job selects its pods by its server-assigned uid.
fn generate_selector(job: &mut Value) {
    let name = text(job, &["metadata", "name"]).to_owned();
    let uid = text(job, &["metadata", "uid"]).to_owned();
    let labels = meta::entry(job, &["spec", "template", "metadata", "labels"]);
    if labels.is_null() {
        *labels = json!({});
    }
    for (key, value) in [
        ("job-name", &name),
        ("batch.kubernetes.io/job-name", &name),
        ("controller-uid", &uid),
        ("batch.kubernetes.io/controller-uid", &uid),
    ] {
        default(labels, key, value.as_str());
    }
    let selector = meta::entry(job, &["spec", "selector", "matchLabels"]);
    if selector.is_null() {
        *selector = json!({});
    }
    default(selector, "batch.kubernetes.io/controller-uid", uid);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selectors_of_jobs() {
        let mut job = json!({"metadata": {"name": "j", "uid": "u"}, "spec": {"template": {}}});
        generate_selector(&mut job);
        assert_eq!(
            job["spec"]["template"]["metadata"]["labels"]["job-name"],
            "j"
        );
        assert_eq!(
            job["spec"]["selector"]["matchLabels"],
            json!({"batch.kubernetes.io/controller-uid": "u"})
        );
    }
}
