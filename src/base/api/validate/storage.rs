//! Persistent volumes, claims, and everything of the storage group.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde_json::Value;

use super::internal::difference;
use super::resources::{parse, resource_value};
use super::volume::{csi_driver_name, no_backsteps};
use super::{
    dns_subdomain, immutable, label_name, label_selector, one_of, required_text, scheduling,
};
use crate::field::{ErrorList, Path};
use crate::meta::{self, at, entries, get, items, text};

const SPEC: Path<'static> = Path::new("spec");

const ACCESS_MODES: &[&str] = &[
    "ReadOnlyMany",
    "ReadWriteMany",
    "ReadWriteOnce",
    "ReadWriteOncePod",
];

fn access_modes(spec: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let at = path.child("accessModes");
    let modes: Vec<&str> = items(spec, &["accessModes"])
        .iter()
        .filter_map(Value::as_str)
        .collect();
    for mode in &modes {
        one_of(mode, ACCESS_MODES, &at, errors);
    }
    let alone = |mode: &&str| *mode == "ReadWriteOncePod";
    let other = |mode: &&str| ACCESS_MODES.contains(mode) && !alone(mode);
    if modes.iter().any(alone) && modes.iter().any(other) {
        errors.forbidden(&at, "may not use ReadWriteOncePod with other access modes");
    }
}

fn positive(value: &Value, path: &Path<'_>, errors: &mut ErrorList) -> bool {
    let quantity = parse(value);
    if quantity.is_zero() || quantity.is_negative() {
        errors.invalid(path, value.clone(), "must be greater than zero");
        return false;
    }
    true
}

const VOLUME_MODES: &[&str] = &["Block", "Filesystem"];

fn volume_mode(spec: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    if let Some(mode) = get(spec, "volumeMode").as_str() {
        one_of(mode, VOLUME_MODES, &path.child("volumeMode"), errors);
    }
}

/// The spec of a claim or of a claim template.
pub(crate) fn claim_spec(spec: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    if items(spec, &["accessModes"]).is_empty() {
        errors.required(
            &path.child("accessModes"),
            "at least 1 access mode is required",
        );
    }
    label_selector(get(spec, "selector"), &path.child("selector"), errors);
    access_modes(spec, path, errors);
    let resources = path.child("resources");
    let storage_path = resources.key("storage");
    match at(spec, &["resources", "requests", "storage"]) {
        Value::Null => errors.required(&storage_path, ""),
        storage => {
            if positive(storage, &storage_path, errors) {
                resource_value("storage", storage, &storage_path, errors);
            }
        }
    }
    let class = text(spec, &["storageClassName"]);
    if !class.is_empty() {
        dns_subdomain(class, &path.child("storageClassName"), errors);
    }
    volume_mode(spec, path, errors);
    for key in ["dataSource", "dataSourceRef"] {
        let source = get(spec, key);
        if !source.is_null() {
            data_source(source, &path.child(key), errors);
        }
    }
    let (source, reference) = (get(spec, "dataSource"), get(spec, "dataSourceRef"));
    let both = !source.is_null() && !reference.is_null();
    let same = |key: &str| get(source, key) == get(reference, key);
    // Upstream passes the field path as the value here, which prints as an empty object.
    let shown = || serde_json::json!({});
    if both && !text(reference, &["namespace"]).is_empty() {
        let why = "may not be specified when dataSourceRef.namespace is specified";
        errors.invalid(path, shown(), why);
    } else if both && !(same("apiGroup") && same("kind") && same("name")) {
        errors.invalid(path, shown(), "must match dataSourceRef");
    }
    let class = text(spec, &["volumeAttributesClassName"]);
    if !class.is_empty() {
        dns_subdomain(class, &path.child("volumeAttributesClassName"), errors);
    }
}

fn data_source(source: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    required_text(source, "name", path, errors);
    required_text(source, "kind", path, errors);
    let (group, kind) = (text(source, &["apiGroup"]), text(source, &["kind"]));
    if group.is_empty() && kind != "PersistentVolumeClaim" {
        let why = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
        errors.invalid(path, kind, why);
    }
    if !group.is_empty() {
        dns_subdomain(group, &path.child("apiGroup"), errors);
    }
}

pub(crate) fn claim(claim: &Value, errors: &mut ErrorList) {
    claim_spec(get(claim, "spec"), &SPEC, errors);
}

/// The legacy class annotation may only change by moving to the field. Returns whether the field may take its new
/// value.
fn class_annotation(new: &Value, old: &Value, errors: &mut ErrorList) -> bool {
    const KEY: &str = "volume.beta.kubernetes.io/storage-class";
    let [now, before] = [new, old].map(|one| at(one, &["metadata", "annotations", KEY]).as_str());
    let [field, had] = [new, old].map(|one| at(one, &["spec", "storageClassName"]).as_str());
    let may = had.is_none() && (before.is_none() || before == field);
    let moved = may && now.is_none();
    if !moved && now.unwrap_or_default() != before.unwrap_or_default() {
        let path = super::annotations::PATH;
        errors.invalid(&path.child(KEY), now.unwrap_or_default(), super::IMMUTABLE);
    }
    may
}

pub(crate) fn claim_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    claim(new, errors);
    let may_name_class = class_annotation(new, old, errors);
    let spec = get(new, "spec");
    let mut before = get(old, "spec").clone();
    if text(&before, &["volumeName"]).is_empty() && !get(spec, "volumeName").is_null() {
        meta::set(
            &mut before,
            &["volumeName"],
            get(spec, "volumeName").clone(),
        );
    }
    let before = &before;
    let mut munged = spec.clone();
    let bound = text(new, &["status", "phase"]) == "Bound";
    let mut put_back = |path: &[&str]| match at(before, path) {
        Value::Null => {
            meta::remove(&mut munged, path);
        }
        value => meta::set(&mut munged, path, value.clone()),
    };
    if may_name_class {
        put_back(&["storageClassName"]);
    }
    let size = ["resources", "requests", "storage"];
    if bound {
        put_back(&size);
        put_back(&["volumeAttributesClassName"]);
    }
    if munged != *before {
        let why = "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims";
        errors.empties().put_back("spec", &mut munged);
        let difference = difference("PersistentVolumeClaimSpec", before, &munged);
        errors.forbidden(&SPEC, format!("{why}\n{difference}"));
    }
    let class = SPEC.child("volumeAttributesClassName");
    if !at(old, &["status", "currentVolumeAttributesClassName"]).is_null() {
        const WHEN: &str = "is forbidden when status.currentVolumeAttributesClassName is not nil";
        match get(spec, "volumeAttributesClassName").as_str() {
            None => errors.forbidden(&class, format!("update to nil {WHEN}")),
            Some("") => errors.forbidden(&class, format!("update to empty string {WHEN}")),
            Some(_) => {}
        }
    }
    let (now, then) = (parse(at(spec, &size)), parse(at(before, &size)));
    if now < then && now <= parse(at(old, &["status", "capacity", "storage"])) {
        let why = "field can not be less than status.capacity";
        errors.forbidden(&Path::new("spec.resources.requests.storage"), why);
    }
    immutable(
        get(spec, "volumeMode"),
        get(before, "volumeMode"),
        &Path::new("volumeMode"),
        errors,
    );
}

/// The sources of a persistent volume, in validation order.
const SOURCES: &[&str] = &[
    "hostPath",
    "gcePersistentDisk",
    "awsElasticBlockStore",
    "glusterfs",
    "flocker",
    "nfs",
    "rbd",
    "quobyte",
    "cephfs",
    "iscsi",
    "cinder",
    "fc",
    "flexVolume",
    "azureFile",
    "vsphereVolume",
    "photonPersistentDisk",
    "portworxVolume",
    "azureDisk",
    "scaleIO",
    "local",
    "storageos",
    "csi",
];

pub(crate) fn volume(volume: &Value, errors: &mut ErrorList) {
    const OPTIONS: &str = "volume.beta.kubernetes.io/mount-options";
    const WITHOUT_OPTIONS: &[&str] = &[
        "hostPath",
        "flocker",
        "fc",
        "flexVolume",
        "portworxVolume",
        "scaleIO",
        "local",
        "storageos",
        "csi",
    ];
    let spec = get(volume, "spec");
    volume_spec(spec, false, &SPEC, errors);
    let iscsi = get(spec, "iscsi");
    if let Some(why) = super::sources::iscsi_interface(text(volume, &["metadata", "name"]), iscsi) {
        errors.invalid(
            &SPEC.child("iscsi.targetportal"),
            text(iscsi, &["targetPortal"]),
            why,
        );
    }
    let takes_options = |key| !WITHOUT_OPTIONS.contains(key) && !get(spec, key).is_null();
    if !at(volume, &["metadata", "annotations", OPTIONS]).is_null()
        && !SOURCES.iter().any(takes_options)
    {
        let why = "may not specify mount options for this volume type";
        errors.forbidden(&super::annotations::PATH.child(OPTIONS), why);
    }
}

/// `inline` is true for the spec in a VolumeAttachment, which lacks the fields for binding to a claim.
fn volume_spec(spec: &Value, inline: bool, path: &Path<'_>, errors: &mut ErrorList) {
    if items(spec, &["accessModes"]).is_empty() {
        errors.required(&path.child("accessModes"), "");
    }
    access_modes(spec, path, errors);
    if inline {
        inline_volume(spec, path, errors);
    } else {
        capacity(spec, path, errors);
        let policy = text(spec, &["persistentVolumeReclaimPolicy"]);
        if !policy.is_empty() {
            let at = path.child("persistentVolumeReclaimPolicy");
            one_of(policy, &["Delete", "Recycle", "Retain"], &at, errors);
        }
    }
    let affinity = get(spec, "nodeAffinity");
    if !affinity.is_null() && !inline {
        node_affinity(affinity, &path.child("nodeAffinity"), errors);
    }
    sources(spec, path, errors);
    let host = text(spec, &["hostPath", "path"]);
    let is_root = host.starts_with('/') && host.split('/').all(|part| matches!(part, "" | "."));
    if is_root && text(spec, &["persistentVolumeReclaimPolicy"]) == "Recycle" {
        let why = "may not be 'recycle' for a hostPath mount of '/'";
        errors.forbidden(&path.child("persistentVolumeReclaimPolicy"), why);
    }
    let class = text(spec, &["storageClassName"]);
    if !class.is_empty() && !inline {
        dns_subdomain(class, &path.child("storageClassName"), errors);
    }
    if !inline {
        volume_mode(spec, path, errors);
        attributes_class(spec, path, errors);
    }
}

/// The required and forbidden fields of an inline volume.
fn inline_volume(spec: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    const WHY: &str = "may not be specified in the context of inline volumes";
    if get(spec, "csi").is_null() {
        let why = "has to be specified in the context of inline volumes";
        errors.required(&path.child("csi"), why);
    }
    for key in ["claimRef", "capacity", "nodeAffinity", "storageClassName"] {
        let given = match get(spec, key) {
            Value::Null => false,
            Value::String(text) => !text.is_empty(),
            Value::Object(map) => key != "capacity" || !map.is_empty(),
            _ => true,
        };
        if given {
            errors.forbidden(&path.child(key), WHY);
        }
    }
    let policy = text(spec, &["persistentVolumeReclaimPolicy"]);
    if !matches!(policy, "" | "Retain") {
        let why = "may only be Retain in the context of inline volumes";
        errors.forbidden(&path.child("persistentVolumeReclaimPolicy"), why);
    }
    if get(spec, "volumeMode")
        .as_str()
        .is_some_and(|mode| mode != "Filesystem")
    {
        let why =
            "may not specify volumeMode other than Filesystem in the context of inline volumes";
        errors.forbidden(&path.child("volumeMode"), why);
    }
}

fn attributes_class(spec: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let Some(class) = get(spec, "volumeAttributesClassName").as_str() else {
        return;
    };
    let at = path.child("volumeAttributesClassName");
    if class.is_empty() {
        errors.required(&at, "an empty string is disallowed");
    } else {
        dns_subdomain(class, &at, errors);
    }
    if get(spec, "csi").is_null() {
        let why = "has to be specified when using volumeAttributesClassName";
        errors.required(&path.child("csi"), why);
    }
}

fn capacity(spec: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let at = path.child("capacity");
    let all = get(spec, "capacity");
    let count = entries(spec, &["capacity"]).count();
    if count == 0 {
        errors.required(&at, "");
    }
    if get(all, "storage").is_null() || count > 1 {
        let shown = if all.is_null() {
            serde_json::json!({})
        } else {
            all.clone()
        };
        errors.not_supported(&at, shown, &["storage"]);
    }
    for (name, value) in entries(spec, &["capacity"]) {
        super::resources::size(value, &at.key(name), errors);
        positive(value, &at.key(name), errors);
    }
}

fn node_affinity(affinity: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let required = path.child("required");
    if get(affinity, "required").is_null() {
        errors.required(&required, "must specify required node constraints");
    } else {
        scheduling::node_selector(get(affinity, "required"), &required, errors);
    }
}

fn sources(spec: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let mut count = 0;
    for key in SOURCES {
        let source = get(spec, key);
        if source.is_null() {
            continue;
        }
        count += 1;
        let at = path.child(super::volume::shown(key));
        if count > 1 && *key != "flexVolume" {
            let at = path.child(super::volume::shown_twice(key));
            errors.forbidden(&at, "may not specify more than 1 volume type");
            continue;
        }
        match *key {
            "local" => {
                local(source, &at, errors);
                if get(spec, "nodeAffinity").is_null() {
                    let why = "Local volume requires node affinity";
                    errors.required(&path.child("nodeAffinity"), why);
                }
            }
            "csi" => {
                csi_driver_name(text(source, &["driver"]), &at.child("driver"), errors);
                required_text(source, "volumeHandle", &at, errors);
                for key in CSI_SECRETS {
                    let secret = get(source, key);
                    if !secret.is_null() {
                        volume_secret(secret, &at.child(key), errors);
                    }
                }
            }
            "glusterfs" => {
                super::volume::named_source(key, source, &at, errors);
                endpoints_namespace(source, &at, errors);
            }
            "azureFile" => {
                super::volume::named_source(key, source, &at, errors);
                if get(source, "secretNamespace") == "" {
                    errors.required(&at.child("secretNamespace"), "");
                }
            }
            "storageos" | "cinder" => {
                super::volume::named_source(key, source, &at, errors);
                let secret = get(source, "secretRef");
                if !secret.is_null() {
                    required_text(secret, "namespace", &at.child("secretRef"), errors);
                }
            }
            "iscsi" => super::sources::iscsi_volume(source, &at, errors),
            other => super::volume::named_source(other, source, &at, errors),
        }
    }
    if count == 0 {
        errors.required(path, "must specify a volume type");
    }
}

const CSI_SECRETS: &[&str] = &[
    "controllerPublishSecretRef",
    "controllerExpandSecretRef",
    "nodePublishSecretRef",
    "nodeExpandSecretRef",
];

fn volume_secret(secret: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    type Rule = fn(&str, &Path<'_>, &mut ErrorList);
    let rules: [(&str, Rule); 2] = [("name", dns_subdomain), ("namespace", super::dns_label)];
    for (key, rule) in rules {
        match text(secret, &[key]) {
            "" => errors.required(&path.child(key), ""),
            value => rule(value, &path.child(key), errors),
        }
    }
}

fn endpoints_namespace(source: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let at = path.child("endpointsNamespace");
    match get(source, "endpointsNamespace").as_str() {
        None => {}
        Some("") => {
            let why = "if the endpointnamespace is set, it must be a valid namespace name";
            errors.invalid(&at, "", why);
        }
        Some(namespace) => super::dns_label(namespace, &at, errors),
    }
}

fn local(source: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let target = text(source, &["path"]);
    if target.is_empty() {
        errors.required(&path.child("path"), "");
    } else {
        no_backsteps(target, &path.child("path"), errors);
    }
}

/// The affinity with beta node labels replaced by their GA names.
fn without_beta_labels(affinity: &Value) -> Value {
    const NAMES: &[(&str, &str)] = &[
        (
            "failure-domain.beta.kubernetes.io/zone",
            "topology.kubernetes.io/zone",
        ),
        (
            "failure-domain.beta.kubernetes.io/region",
            "topology.kubernetes.io/region",
        ),
        ("beta.kubernetes.io/os", "kubernetes.io/os"),
        ("beta.kubernetes.io/arch", "kubernetes.io/arch"),
        (
            "beta.kubernetes.io/instance-type",
            "node.kubernetes.io/instance-type",
        ),
    ];
    let mut affinity = affinity.clone();
    let terms = affinity.pointer_mut("/required/nodeSelectorTerms");
    for term in terms.and_then(Value::as_array_mut).into_iter().flatten() {
        let rules = term
            .get_mut("matchExpressions")
            .and_then(Value::as_array_mut);
        for rule in rules.into_iter().flatten() {
            let key = text(rule, &["key"]);
            if let Some((_, name)) = NAMES.iter().find(|row| row.0 == key) {
                rule["key"] = (*name).into();
            }
        }
    }
    affinity
}

pub(crate) fn volume_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    // The rules for new volumes are applied twice, and clients may count causes.
    volume(new, errors);
    volume_spec(get(new, "spec"), false, &SPEC, errors);
    let (spec, before) = (get(new, "spec"), get(old, "spec"));
    let (now, was) = (get(spec, "nodeAffinity"), get(before, "nodeAffinity"));
    if !was.is_null() && now != was && *now != without_beta_labels(was) {
        let why = "field is immutable, except for updating from beta label to GA";
        errors.invalid(&Path::new("nodeAffinity"), now.clone(), why);
    }
    let mut munged = spec.clone();
    if !get(before, "csi").is_null() && at(before, &["csi", "controllerExpandSecretRef"]).is_null()
    {
        meta::remove(&mut munged, &["csi", "controllerExpandSecretRef"]);
    }
    if SOURCES
        .iter()
        .any(|key| get(&munged, key) != get(before, key))
    {
        let why = "spec.persistentvolumesource is immutable after creation";
        errors.empties().put_back("spec", &mut munged);
        let difference = difference("PersistentVolumeSource", before, &munged);
        let path = SPEC.child("persistentvolumesource");
        errors.forbidden(&path, format!("{why}\n{difference}"));
    }
    let class = SPEC.child("volumeAttributesClassName");
    if !get(before, "volumeAttributesClassName").is_null()
        && get(spec, "volumeAttributesClassName").is_null()
    {
        errors.forbidden(&class, "update from non-nil value to nil is forbidden");
    }
    immutable(
        get(spec, "volumeMode"),
        get(before, "volumeMode"),
        &Path::new("volumeMode"),
        errors,
    );
}

/// The name of a driver; the lower-case form is shown.
fn provisioner(class: &Value, key: &str, errors: &mut ErrorList) {
    let path = Path::new(key);
    match text(class, &[key]) {
        "" => errors.required(&path, ""),
        name => label_name(&name.to_lowercase(), &path, errors),
    }
}

pub(crate) fn class(class: &Value, errors: &mut ErrorList) {
    provisioner(class, "provisioner", errors);
    parameters(class, true, errors);
    let policy = text(class, &["reclaimPolicy"]);
    if !policy.is_empty() {
        one_of(
            policy,
            &["Delete", "Retain"],
            &Path::new("reclaimPolicy"),
            errors,
        );
    }
    let valid = ["Immediate", "WaitForFirstConsumer"];
    let path = Path::new("volumeBindingMode");
    match get(class, "volumeBindingMode").as_str() {
        None => errors.required(&path, ""),
        Some(mode) => one_of(mode, &valid, &path, errors),
    }
    topologies(class, errors);
}

fn parameters(class: &Value, may_be_empty: bool, errors: &mut ErrorList) {
    let path = Path::new("parameters");
    let count = entries(class, &["parameters"]).count();
    if count > 512 {
        return errors.too_long(&path, 512);
    }
    let mut size = 0;
    for (key, value) in entries(class, &["parameters"]) {
        if key.is_empty() {
            errors.invalid(&path, "", "field can not be empty.");
        }
        size += key.len() + value.as_str().map_or(0, str::len);
    }
    if size > 256 * 1024 {
        errors.too_long(&path, 256 * 1024);
    }
    if count == 0 && !may_be_empty {
        errors.required(&path, "must contain at least one key/value pair");
    }
}

fn topologies(class: &Value, errors: &mut ErrorList) {
    let path = Path::new("allowedTopologies");
    // Upstream compares with as many empty terms as there are terms, and then with those before.
    let terms = items(class, &["allowedTopologies"]);
    let mut seen: BTreeMap<BTreeMap<&str, BTreeSet<&str>>, usize> =
        BTreeMap::from([(BTreeMap::new(), terms.len())]);
    for (index, term) in terms.iter().enumerate() {
        let at = path.index(index);
        let list = at.child("matchLabelExpressions");
        let mut keys = BTreeMap::new();
        for (index, rule) in items(term, &["matchLabelExpressions"]).iter().enumerate() {
            let at = list.index(index);
            let values_path = at.child("values");
            let values = items(rule, &["values"]);
            if values.is_empty() {
                errors.required(&values_path, "");
            }
            let mut known = HashSet::new();
            for (index, value) in values.iter().enumerate() {
                if !known.insert(value) {
                    errors.duplicate(&values_path.index(index), value.clone());
                }
            }
            let key = text(rule, &["key"]);
            label_name(key, &at.child("key"), errors);
            let values = values.iter().filter_map(Value::as_str).collect();
            if keys.insert(key, values).is_some() {
                errors.duplicate(&at.child("key"), key);
            }
        }
        let before = seen.entry(keys).or_default();
        for _ in 0..*before {
            if errors.is_full() {
                return;
            }
            errors.duplicate(&at.child("matchLabelExpressions"), "");
        }
        *before += 1;
    }
}

pub(crate) fn class_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    class(new, errors);
    for key in [
        "parameters",
        "provisioner",
        "reclaimPolicy",
        "volumeBindingMode",
    ] {
        immutable(get(new, key), get(old, key), &Path::new(key), errors);
    }
}

pub(crate) fn attributes(class: &Value, errors: &mut ErrorList) {
    provisioner(class, "driverName", errors);
    parameters(class, false, errors);
}

pub(crate) fn attributes_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    attributes(new, errors);
    for key in ["driverName", "parameters"] {
        if get(new, key) != get(old, key) {
            let why = "updates to driverName are forbidden.".replace("driverName", key);
            errors.forbidden(&Path::new(key), why);
        }
    }
}

pub(crate) fn attachment(attachment: &Value, errors: &mut ErrorList) {
    let spec = get(attachment, "spec");
    csi_driver_name(text(spec, &["attacher"]), &SPEC.child("attacher"), errors);
    let source = get(spec, "source");
    let (inline, name) = (
        get(source, "inlineVolumeSpec"),
        get(source, "persistentVolumeName"),
    );
    let path = SPEC.child("source");
    match (inline.is_null(), name.as_str()) {
        (true, None) => {
            let why = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
            errors.required(&path, why);
        }
        (false, Some(_)) => {
            let why = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
            errors.forbidden(&path, why);
        }
        (true, Some("")) => {
            errors.required(
                &path.child("persistentVolumeName"),
                "must specify non empty persistentVolumeName",
            );
        }
        (true, Some(_)) => {}
        (false, None) => volume_spec(inline, true, &path.child("inlineVolumeSpec"), errors),
    }
    dns_subdomain(text(spec, &["nodeName"]), &SPEC.child("nodeName"), errors);
    if let Some(name) = name.as_str() {
        dns_subdomain(name, &path.child("persistentVolumeName"), errors);
    }
}

pub(crate) fn attachment_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    attachment(new, errors);
    immutable(get(new, "spec"), get(old, "spec"), &SPEC, errors);
}
