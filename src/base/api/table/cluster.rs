//! Leases, runtimes, devices, workload certificates, API extensions and migrations.

use super::{AGE, AGED, CREATED_AT, Printer, PrinterEntry, boolean, plain, printer_of, text, wide};
use crate::meta;

const RESOURCE: &str = "resource.k8s.io";

pub(super) const KINDS: &[PrinterEntry] = &[
    ("apiregistration.k8s.io", "APIService", &SERVICE),
    ("apiextensions.k8s.io", "CustomResourceDefinition", &CRD),
    ("certificates.k8s.io", "ClusterTrustBundle", &TRUST_BUNDLE),
    (
        "certificates.k8s.io",
        "PodCertificateRequest",
        &POD_CERTIFICATE,
    ),
    ("coordination.k8s.io", "Lease", &LEASE),
    ("node.k8s.io", "RuntimeClass", &RUNTIME),
    (RESOURCE, "DeviceClass", &AGED),
    (RESOURCE, "ResourceClaim", &CLAIM),
    (RESOURCE, "ResourceClaimTemplate", &AGED),
    (RESOURCE, "ResourceSlice", &SLICE),
    (RESOURCE, "DeviceTaintRule", &TAINT_RULE),
    (
        "storagemigration.k8s.io",
        "StorageVersionMigration",
        &MIGRATION,
    ),
];

static LEASE: Printer = printer_of(&[text("Holder"), AGE], |item| {
    vec![item.text(&["spec", "holderIdentity"]), item.age()]
});

static RUNTIME: Printer = printer_of(&[text("Handler"), AGE], |item| {
    vec![item.text(&["handler"]), item.age()]
});

static CLAIM: Printer = printer_of(&[text("State"), AGE], |item| {
    let mut states = Vec::new();
    if item.is_deleting() {
        states.push("deleted");
    }
    if meta::at(item.object, &["status", "allocation"]).is_null() {
        if !item.is_deleting() {
            states.push("pending");
        }
    } else {
        states.push("allocated");
        if !item.items(&["status", "reservedFor"]).is_empty() {
            states.push("reserved");
        }
    }
    vec![states.join(",").into(), item.age()]
});

static SLICE: Printer = printer_of(&[text("Node"), text("Driver"), text("Pool"), AGE], |item| {
    vec![
        item.text(&["spec", "nodeName"]),
        item.text(&["spec", "driver"]),
        item.text(&["spec", "pool", "name"]),
        item.age(),
    ]
});

static SERVICE: Printer = printer_of(&[text("Service"), text("Available"), AGE], |item| {
    let service = meta::at(item.object, &["spec", "service"]);
    let service = if service.is_null() {
        "Local".to_owned()
    } else {
        let part = |key: &str| meta::text(service, &[key]);
        format!("{}/{}", part("namespace"), part("name"))
    };
    let available = item
        .items(&["status", "conditions"])
        .iter()
        .find(|one| meta::text(one, &["type"]) == "Available")
        .map_or_else(
            || "Unknown".to_owned(),
            |one| match (meta::text(one, &["status"]), meta::text(one, &["reason"])) {
                ("True", _) => "True".to_owned(),
                (status, reason) => format!("{status} ({reason})"),
            },
        );
    vec![service.into(), available.into(), item.age()]
});

static CRD: Printer = printer_of(
    &[
        text("Scope"),
        text("Versions"),
        CREATED_AT,
        wide("Group"),
        wide("Kind"),
        wide("ShortNames"),
        boolean("Established").wide(),
    ],
    |item| {
        let mut versions = Vec::new();
        for version in item.items(&["spec", "versions"]) {
            if meta::boolean(version, &["served"]) {
                let is_stored = meta::boolean(version, &["storage"]);
                versions.push(plain(&version["name"]) + if is_stored { "(storage)" } else { "" });
            }
        }
        versions.sort();

        let short_names = item.items(&["spec", "names", "shortNames"]);
        let short_names: Vec<String> = short_names.iter().map(plain).collect();
        vec![
            item.text(&["spec", "scope"]),
            versions.join(",").into(),
            item.created_at(),
            item.text(&["spec", "group"]),
            item.text(&["spec", "names", "kind"]),
            short_names.join(",").into(),
            item.has_condition("Established").into(),
        ]
    },
);

static TRUST_BUNDLE: Printer = printer_of(&[text("SignerName")], |item| {
    vec![item.text_or(&["spec", "signerName"], "<none>")]
});

static POD_CERTIFICATE: Printer = printer_of(
    &[
        text("PodName"),
        text("ServiceAccountName"),
        text("NodeName"),
        text("SignerName"),
        text("State"),
        wide("UnverifiedUserAnnotations"),
    ],
    |item| {
        vec![
            item.text(&["spec", "podName"]),
            item.text(&["spec", "serviceAccountName"]),
            item.text(&["spec", "nodeName"]),
            item.text(&["spec", "signerName"]),
            item.state(&["Issued", "Denied", "Failed"], "Pending"),
            item.labels(&["spec", "unverifiedUserAnnotations"]),
        ]
    },
);

static TAINT_RULE: Printer = printer_of(
    &[
        text("Key"),
        text("Value"),
        text("Effect"),
        text("TimeAdded"),
        AGE,
    ],
    |item| {
        vec![
            item.text(&["spec", "taint", "key"]),
            item.text(&["spec", "taint", "value"]),
            item.text(&["spec", "taint", "effect"]),
            item.since(&["spec", "taint", "timeAdded"]),
            item.age(),
        ]
    },
);

static MIGRATION: Printer = printer_of(&[text("Resource"), text("Status")], |item| {
    let part = |field| meta::text(item.object, &["spec", "resource", field]);
    vec![
        crate::status::qualified(part("resource"), part("group")).into(),
        item.state(&["Succeeded", "Failed", "Running"], "Unknown"),
    ]
});
