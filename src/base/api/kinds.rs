//! Per-kind behaviour, as entries of one table.
//!
//! A [`Kind`] holds a few flags and hooks, each with a default. Kinds with more logic have their own submodule.

use std::sync::Arc;

use serde_json::Value;

use crate::field::ErrorList;
use crate::meta;
use crate::registry::ResourceDef;
use crate::strategy::{self, Context, Grace, MetadataChecks, NameRule, Strategy};
use crate::validate::allocation::is_allocated;
use crate::validate::rules::{self, Rules};

mod certificates;
mod checks;
mod definition;
mod gated;
mod lease;
mod namespace;
pub mod node;
pub mod pod;
pub mod service;
pub mod skew;
mod storage;
mod workload;

type Prepare = fn(&Context<'_>, &mut Value);
type PrepareUpdate = fn(&Context<'_>, &mut Value, &Value);

/// The flags and hooks of one kind.
pub(crate) struct Kind {
    names: NameRule,
    /// A PUT creates a missing object.
    creates_on_update: bool,
    /// A PUT must name a resourceVersion.
    needs_version: bool,
    orphans: bool,
    /// The warning when a delete orphans dependents by default.
    orphans_warning: Option<&'static str>,
    /// A delete responds with the object.
    shows_deleted: bool,
    prepare_create: Prepare,
    prepare_update: PrepareUpdate,
    prepare_status: PrepareUpdate,
    canonicalize: fn(&mut Value),
    grace: fn(&Value, Option<i64>) -> Grace,
    mark_deleting: fn(&mut Value),
    is_held: fn(&Value) -> bool,
    is_renewal: fn(&Value, &Value) -> bool,
    is_derived: fn(&Value) -> bool,
}

impl Kind {
    const DEFAULT: Self = Self {
        names: NameRule::Subdomain,
        creates_on_update: false,
        needs_version: false,
        orphans: false,
        orphans_warning: None,
        shows_deleted: false,
        prepare_create,
        prepare_update,
        prepare_status: |_, object, old| strategy::only_status(object, old),
        canonicalize: |_| {},
        grace: |_, _| Grace::None,
        mark_deleting: |_| {},
        is_held: |_| false,
        is_renewal: |_, _| false,
        is_derived: |_| false,
    };

    const SHOWS_DELETED: Self = Self {
        shows_deleted: true,
        ..Self::DEFAULT
    };

    /// Sets the time at which each taint was added.
    const DEVICES: Self = Self {
        prepare_create: |context, slice| {
            date_taints(context, slice);
            prepare_create(context, slice);
        },
        prepare_update: |context, slice, old| {
            date_taints(context, slice);
            prepare_update(context, slice, old);
        },
        ..Self::SHOWS_DELETED
    };

    /// Tolerations count from `timeAdded`, so a new effect starts the time again.
    const TAINT_RULE: Self = Self {
        prepare_create: |context, rule| {
            date_taint(context, meta::entry(rule, &["spec", "taint"]));
            prepare_create(context, rule);
        },
        prepare_update: |context, rule, old| {
            let taint = meta::entry(rule, &["spec", "taint"]);
            let before = meta::at(old, &["spec", "taint"]);
            if taint["effect"] != before["effect"] && taint["timeAdded"] == before["timeAdded"] {
                meta::remove(taint, &["timeAdded"]);
            }
            date_taint(context, taint);
            prepare_update(context, rule, old);
        },
        ..Self::SHOWS_DELETED
    };

    const DEVICE_CLAIM: Self = Self {
        prepare_status: |_, claim, old| {
            strategy::only_status(claim, old);
            forget_released_devices(claim, old);
        },
        ..Self::SHOWS_DELETED
    };

    /// Increments the generation on updates, but does not set it on create.
    const DRIVER: Self = Self {
        prepare_create: strategy::drop_status,
        ..Self::NEEDS_VERSION_SHOWS_DELETED
    };

    /// A label change also increments the generation, as the labels identify the slice's Service.
    const SLICE: Self = Self {
        prepare_update: |context, slice, old| {
            prepare_update(context, slice, old);
            let path = ["metadata", "labels"];
            if meta::at(slice, &path) != meta::at(old, &path)
                && meta::at(slice, &["metadata", "generation"])
                    == meta::at(old, &["metadata", "generation"])
            {
                let generation = meta::integer(old, &["metadata", "generation"]).unwrap_or(0);
                meta::set(slice, &["metadata", "generation"], generation + 1);
            }
        },
        ..Self::DEFAULT
    };

    const NEEDS_VERSION_SHOWS_DELETED: Self = Self {
        needs_version: true,
        shows_deleted: true,
        ..Self::DEFAULT
    };

    const SEGMENT: Self = Self {
        names: NameRule::PathSegment,
        creates_on_update: true,
        ..Self::DEFAULT
    };

    const NEEDS_VERSION: Self = Self {
        needs_version: true,
        ..Self::DEFAULT
    };

    const OWN_NAME_NEEDS_VERSION: Self = Self {
        names: NameRule::Own,
        needs_version: true,
        ..Self::DEFAULT
    };

    const CREATES: Self = Self {
        creates_on_update: true,
        ..Self::DEFAULT
    };

    const CREATES_NEEDS_VERSION: Self = Self {
        creates_on_update: true,
        needs_version: true,
        ..Self::DEFAULT
    };
}

fn prepare_create(context: &Context<'_>, object: &mut Value) {
    strategy::drop_status(context, object);
    strategy::start_generation(context, object);
}

fn prepare_update(context: &Context<'_>, object: &mut Value, old: &Value) {
    strategy::keep_status(context, object, old);
    strategy::count_generation(context, object, old);
}

fn date_taint(context: &Context<'_>, taint: &mut Value) {
    meta::default(taint, "timeAdded", crate::time::format(context.now));
}

fn date_taints(context: &Context<'_>, slice: &mut Value) {
    for device in meta::items_mut(slice, &["spec", "devices"]) {
        for taint in meta::items_mut(device, &["taints"]) {
            date_taint(context, taint);
        }
    }
}

/// Drops the status of deallocated devices, so that the client that deallocates them need not.
fn forget_released_devices(claim: &mut Value, old: &Value) {
    if let Some(Value::Array(mut told)) = meta::remove(claim, &["status", "devices"]) {
        told.retain(|device| {
            is_allocated(&claim["status"], device) || !is_allocated(&old["status"], device)
        });
        if !told.is_empty() {
            meta::set(claim, &["status", "devices"], told);
        }
    }
}

/// The strategy of a built-in kind.
struct BuiltinStrategy(&'static Kind, &'static ResetFields, &'static Rules);

/// The fields that writes to the main resource and to `status` cannot change, and whether `status` resets all metadata.
struct ResetFields {
    main: &'static [&'static str],
    status: &'static [&'static str],
    status_keeps_metadata: bool,
}

const DOORS: ResetFields = ResetFields {
    main: &["status"],
    status: &["spec"],
    status_keeps_metadata: false,
};

/// Updates of `status` change no metadata.
const STATUS_ONLY: ResetFields = ResetFields {
    main: &["status"],
    status: &["spec", "metadata"],
    status_keeps_metadata: true,
};

/// The kinds whose reset fields differ from the default.
const RESET_FIELDS: &[(&str, &str, &ResetFields)] = &[
    (
        "admissionregistration.k8s.io",
        "ValidatingAdmissionPolicy",
        &STATUS_ONLY,
    ),
    ("apiregistration.k8s.io", "APIService", &STATUS_ONLY),
    ("flowcontrol.apiserver.k8s.io", "FlowSchema", &STATUS_ONLY),
    (
        "flowcontrol.apiserver.k8s.io",
        "PriorityLevelConfiguration",
        &STATUS_ONLY,
    ),
    ("networking.k8s.io", "ServiceCIDR", &STATUS_ONLY),
    ("resource.k8s.io", "ResourceClaim", &STATUS_ONLY),
    ("storage.k8s.io", "VolumeAttachment", &STATUS_ONLY),
    ("certificates.k8s.io", "PodCertificateRequest", &STATUS_ONLY),
    ("resource.k8s.io", "DeviceTaintRule", &STATUS_ONLY),
    (
        "storagemigration.k8s.io",
        "StorageVersionMigration",
        &STATUS_ONLY,
    ),
    (
        "",
        "Pod",
        &ResetFields {
            main: &["status"],
            status: &[
                "spec",
                "metadata.deletionTimestamp",
                "metadata.ownerReferences",
            ],
            status_keeps_metadata: false,
        },
    ),
    (
        "apps",
        "Deployment",
        &ResetFields {
            main: &["status"],
            status: &["spec", "metadata.labels"],
            status_keeps_metadata: false,
        },
    ),
    (
        "certificates.k8s.io",
        "CertificateSigningRequest",
        &ResetFields {
            main: &["spec", "status"],
            status: &["spec", "status.conditions"],
            status_keeps_metadata: false,
        },
    ),
];

impl Strategy for BuiltinStrategy {
    fn prepare_for_create(&self, context: &Context<'_>, object: &mut Value) {
        gated::apply(context, object, &Value::Null);
        (self.0.prepare_create)(context, object);
    }

    fn prepare_for_update(&self, context: &Context<'_>, object: &mut Value, old: &Value) {
        gated::apply(context, object, old);
        (self.0.prepare_update)(context, object, old);
    }

    fn prepare_for_status_update(&self, context: &Context<'_>, object: &mut Value, old: &Value) {
        gated::apply(context, object, old);
        (self.0.prepare_status)(context, object, old);
        if self.1.status_keeps_metadata && context.subresource == "status" {
            strategy::reset_metadata(object, old);
        }
    }

    fn reset_fields(&self, def: &ResourceDef, subresource: &str) -> &'static [&'static str] {
        match subresource {
            "" if def.has_status() => self.1.main,
            "scale" => &["status"],
            "status" => self.1.status,
            "finalize" => &["status"],
            "approval" => &["spec", "status.certificate"],
            "ephemeralcontainers" | "resize" => &["metadata", "status"],
            _ => &[],
        }
    }

    fn validate(&self, context: &Context<'_>, object: &Value) -> ErrorList {
        self.2.create(context, object)
    }

    fn validate_update(&self, context: &Context<'_>, object: &Value, old: &Value) -> ErrorList {
        self.2.update(context, object, old)
    }

    fn validate_status_update(
        &self,
        context: &Context<'_>,
        object: &Value,
        old: &Value,
    ) -> ErrorList {
        self.2.subresource_update(context, object, old)
    }

    fn metadata_checks(&self, context: &Context<'_>) -> MetadataChecks {
        // A kind served through another group gets the default checks, which are strict.
        let kind = if context.group == context.def.group() {
            &*context.def.kind
        } else {
            ""
        };
        *checks::of(context.group, kind)
    }

    fn name_rule(&self) -> NameRule {
        self.0.names
    }

    fn warnings(&self, object: &Value, old: &Value) -> Vec<String> {
        (self.2.warnings)(object, old)
    }

    fn warnings_as_sent(&self, object: &Value) -> Vec<String> {
        (self.2.warnings_as_sent)(object)
    }

    fn canonicalize(&self, object: &mut Value) {
        (self.0.canonicalize)(object);
    }

    fn allow_create_on_update(&self) -> bool {
        self.0.creates_on_update
    }

    fn allow_unconditional_update(&self) -> bool {
        !self.0.needs_version
    }

    fn grace(&self, object: &Value, requested: Option<i64>) -> Grace {
        (self.0.grace)(object, requested)
    }

    fn orphans_by_default(&self) -> bool {
        self.0.orphans
    }

    fn orphans_warning(&self) -> Option<&'static str> {
        self.0.orphans_warning
    }

    fn mark_deleting(&self, object: &mut Value) {
        (self.0.mark_deleting)(object);
    }

    fn is_held(&self, object: &Value) -> bool {
        (self.0.is_held)(object)
    }

    fn shows_deleted(&self) -> bool {
        self.0.shows_deleted
    }

    fn is_renewal(&self, object: &Value, old: &Value) -> bool {
        (self.0.is_renewal)(object, old)
    }

    fn is_derived(&self, object: &Value) -> bool {
        (self.0.is_derived)(object)
    }
}

/// All kinds that differ from the default, by group and kind.
const KINDS: &[(&str, &str, &Kind)] = &[
    ("", "Endpoints", &Kind::CREATES),
    ("", "Event", &Kind::CREATES),
    (
        "",
        "LimitRange",
        &Kind {
            creates_on_update: true,
            // The name defaults to the uid.
            prepare_create: |_, range| {
                let uid = meta::text(range, &["metadata", "uid"]).to_owned();
                if meta::text(range, &["metadata", "name"]).is_empty() {
                    meta::set(range, &["metadata", "name"], uid);
                }
            },
            ..Kind::DEFAULT
        },
    ),
    ("", "Namespace", &namespace::NAMESPACE),
    ("", "Node", &workload::NODE),
    ("", "PersistentVolume", &storage::VOLUME),
    ("", "PersistentVolumeClaim", &storage::CLAIM),
    ("", "Pod", &pod::POD),
    ("", "PodTemplate", &workload::POD_TEMPLATE),
    (
        "",
        "ReplicationController",
        &workload::REPLICATION_CONTROLLER,
    ),
    ("", "ResourceQuota", &Kind::SHOWS_DELETED),
    ("", "Service", &service::SERVICE),
    ("", "ServiceAccount", &workload::SERVICE_ACCOUNT),
    (
        "admissionregistration.k8s.io",
        "MutatingAdmissionPolicy",
        &Kind::NEEDS_VERSION,
    ),
    (
        "admissionregistration.k8s.io",
        "MutatingAdmissionPolicyBinding",
        &Kind::NEEDS_VERSION,
    ),
    (
        "admissionregistration.k8s.io",
        "MutatingWebhookConfiguration",
        &Kind::NEEDS_VERSION,
    ),
    (
        "admissionregistration.k8s.io",
        "ValidatingAdmissionPolicy",
        &Kind::NEEDS_VERSION,
    ),
    (
        "admissionregistration.k8s.io",
        "ValidatingAdmissionPolicyBinding",
        &Kind::NEEDS_VERSION,
    ),
    (
        "admissionregistration.k8s.io",
        "ValidatingWebhookConfiguration",
        &Kind::NEEDS_VERSION,
    ),
    (
        "apiextensions.k8s.io",
        "CustomResourceDefinition",
        &definition::DEFINITION,
    ),
    (
        "apiregistration.k8s.io",
        "APIService",
        &Kind::OWN_NAME_NEEDS_VERSION,
    ),
    ("apps", "DaemonSet", &workload::DAEMON_SET),
    ("apps", "Deployment", &workload::DEPLOYMENT),
    ("apps", "ReplicaSet", &workload::REPLICA_SET),
    ("apps", "StatefulSet", &workload::STATEFUL_SET),
    ("batch", "CronJob", &workload::CRON_JOB),
    ("batch", "Job", &workload::JOB),
    (
        "certificates.k8s.io",
        "CertificateSigningRequest",
        &certificates::REQUEST,
    ),
    (
        "certificates.k8s.io",
        "ClusterTrustBundle",
        &Kind::OWN_NAME_NEEDS_VERSION,
    ),
    (
        "certificates.k8s.io",
        "PodCertificateRequest",
        &Kind::NEEDS_VERSION,
    ),
    ("coordination.k8s.io", "Lease", &lease::LEASE),
    (
        "networking.k8s.io",
        "IPAddress",
        &Kind {
            names: NameRule::Own,
            is_derived: service::is_address_of_service,
            ..Kind::DEFAULT
        },
    ),
    ("node.k8s.io", "RuntimeClass", &Kind::CREATES_NEEDS_VERSION),
    ("discovery.k8s.io", "EndpointSlice", &Kind::SLICE),
    ("policy", "PodDisruptionBudget", &Kind::NEEDS_VERSION),
    ("rbac.authorization.k8s.io", "ClusterRole", &Kind::SEGMENT),
    (
        "scheduling.k8s.io",
        "PriorityClass",
        &Kind {
            // Its generation is never incremented.
            prepare_update: |_, _, _| {},
            ..Kind::DEFAULT
        },
    ),
    (
        "rbac.authorization.k8s.io",
        "ClusterRoleBinding",
        &Kind::SEGMENT,
    ),
    ("rbac.authorization.k8s.io", "Role", &Kind::SEGMENT),
    ("rbac.authorization.k8s.io", "RoleBinding", &Kind::SEGMENT),
    ("storage.k8s.io", "CSIDriver", &Kind::DRIVER),
    (
        "storage.k8s.io",
        "CSINode",
        &Kind::NEEDS_VERSION_SHOWS_DELETED,
    ),
    ("storage.k8s.io", "CSIStorageCapacity", &Kind::NEEDS_VERSION),
    (
        "storage.k8s.io",
        "VolumeAttachment",
        &Kind::NEEDS_VERSION_SHOWS_DELETED,
    ),
    ("storage.k8s.io", "StorageClass", &Kind::SHOWS_DELETED),
    (
        "storage.k8s.io",
        "VolumeAttributesClass",
        &Kind::SHOWS_DELETED,
    ),
    (
        "resource.k8s.io",
        "DeviceClass",
        &Kind {
            names: NameRule::Generated,
            ..Kind::SHOWS_DELETED
        },
    ),
    ("resource.k8s.io", "ResourceClaim", &Kind::DEVICE_CLAIM),
    (
        "resource.k8s.io",
        "ResourceClaimTemplate",
        &Kind::SHOWS_DELETED,
    ),
    ("resource.k8s.io", "ResourceSlice", &Kind::DEVICES),
    ("resource.k8s.io", "DeviceTaintRule", &Kind::TAINT_RULE),
    (
        "storagemigration.k8s.io",
        "StorageVersionMigration",
        &Kind::NEEDS_VERSION,
    ),
];

/// The strategy of a built-in kind.
pub fn strategy(group: &str, kind: &str) -> Arc<dyn Strategy> {
    let row = KINDS
        .iter()
        .find(|row| row.0 == group && row.1 == kind)
        .map_or(&Kind::DEFAULT, |row| row.2);
    let doors = RESET_FIELDS
        .iter()
        .find(|row| row.0 == group && row.1 == kind)
        .map_or(&DOORS, |row| row.2);
    Arc::new(BuiltinStrategy(row, doors, rules::of(group, kind)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_name_kinds_of_the_registry() {
        let registry = crate::Registry::builtin();
        let snapshot = registry.snapshot();
        let doors = RESET_FIELDS.iter().map(|row| (row.0, row.1));
        let checks = checks::CHECKS.iter().map(|row| (row.0, row.1));
        let kinds = KINDS.iter().map(|row| (row.0, row.1));
        for (group, kind) in kinds.chain(doors).chain(checks) {
            let known = |row: &Arc<crate::ResourceDef>| row.group() == group && row.kind == kind;
            assert!(snapshot.resources().iter().any(known), "{group} {kind}");
        }
    }
}
