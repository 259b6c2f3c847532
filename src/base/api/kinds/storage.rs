//! Persistent volumes and claims.

use serde_json::{Value, json};

use super::Kind;
use crate::meta::{at, get, remove, set, text};
use crate::strategy::{self, Context};
use crate::time;

pub(super) const VOLUME: Kind = Kind {
    shows_deleted: true,
    prepare_create: |context, volume| {
        volume["status"] =
            json!({"phase": "Pending", "lastPhaseTransitionTime": time::format(context.now)});
    },
    prepare_status: volume_status,
    ..Kind::DEFAULT
};

pub(super) const CLAIM: Kind = Kind {
    shows_deleted: true,
    prepare_create: |_, claim| {
        claim["status"] = json!({"phase": "Pending"});
        drop_foreign_source(claim, &Value::Null);
        sync_data_sources(claim, &Value::Null);
    },
    prepare_update: |context, claim, old| {
        strategy::keep_status(context, claim, old);
        drop_foreign_source(claim, old);
        sync_data_sources(claim, old);
    },
    ..Kind::DEFAULT
};

/// The server maintains `lastPhaseTransitionTime` unless the client sets it.
fn volume_status(context: &Context<'_>, volume: &mut Value, old: &Value) {
    strategy::only_status(volume, old);
    let path = ["status", "lastPhaseTransitionTime"];
    let (new_time, old_time) = (at(volume, &path), at(old, &path).clone());
    let same_phase = text(volume, &["status", "phase"]) == text(old, &["status", "phase"]);
    if same_phase && new_time.is_null() && !old_time.is_null() {
        set(volume, &path, old_time);
    } else if !same_phase && (new_time.is_null() || *new_time == old_time) {
        set(volume, &path, time::format(context.now));
    }
}

/// Cross-namespace data sources are disabled in this release.
fn drop_foreign_source(claim: &mut Value, old: &Value) {
    let namespace = ["spec", "dataSourceRef", "namespace"];
    if !text(claim, &namespace).is_empty() && at(old, &["spec", "dataSourceRef"]).is_null() {
        remove(claim, &["spec", "dataSourceRef"]);
    }
}

/// Mirrors `dataSource` and `dataSourceRef` if only one is set. An unsupported `dataSource` is dropped, as it was
/// before `dataSourceRef` existed, unless the stored claim has a source.
fn sync_data_sources(claim: &mut Value, old: &Value) {
    let had = ["dataSource", "dataSourceRef"]
        .iter()
        .any(|key| !at(old, &["spec", key]).is_null());
    let Some(spec) = claim.get_mut("spec") else {
        return;
    };
    let source = get(spec, "dataSource").clone();
    let reference = get(spec, "dataSourceRef").clone();
    if source.is_object() && reference.is_null() {
        let group = text(&source, &["apiGroup"]);
        let volume_like = match text(&source, &["kind"]) {
            "PersistentVolumeClaim" => group.is_empty(),
            "VolumeSnapshot" => group == "snapshot.storage.k8s.io",
            _ => false,
        };
        if had || volume_like {
            spec["dataSourceRef"] = source;
        } else {
            remove(spec, &["dataSource"]);
        }
    } else if source.is_null()
        && reference.is_object()
        && text(&reference, &["namespace"]).is_empty()
    {
        let mut source = reference;
        remove(&mut source, &["namespace"]);
        spec["dataSource"] = source;
    }
}
