//! How often each kind validates metadata. The generic validation always runs; most kinds validate it again with
//! stricter rules, and clients may count the causes of an error.

use crate::strategy::MetadataChecks as Checks;

const USUAL: Checks = Checks {
    create: true,
    finalizers: true,
    update_as_new: false,
    update: true,
};

const TWICE: Checks = Checks {
    update_as_new: true,
    ..USUAL
};

const AS_NEW: Checks = Checks {
    update: false,
    ..TWICE
};

const PLAIN: Checks = Checks {
    finalizers: false,
    ..USUAL
};

const PLAIN_TWICE: Checks = Checks {
    finalizers: false,
    ..TWICE
};

const PLAIN_AS_NEW: Checks = Checks {
    finalizers: false,
    ..AS_NEW
};

const NONE: Checks = Checks {
    create: false,
    finalizers: false,
    update_as_new: false,
    update: false,
};

const ADMISSION: &str = "admissionregistration.k8s.io";
const RBAC: &str = "rbac.authorization.k8s.io";
const RESOURCE: &str = "resource.k8s.io";
const STORAGE: &str = "storage.k8s.io";

/// The kinds that differ from the default.
pub(super) const CHECKS: &[(&str, &str, &Checks)] = &[
    ("", "ConfigMap", &TWICE),
    ("", "Endpoints", &TWICE),
    ("", "Event", &NONE),
    ("", "LimitRange", &AS_NEW),
    ("", "Namespace", &TWICE),
    ("", "Node", &TWICE),
    ("", "PersistentVolume", &TWICE),
    ("", "PersistentVolumeClaim", &TWICE),
    ("", "Pod", &TWICE),
    ("", "Secret", &TWICE),
    ("", "ServiceAccount", &TWICE),
    (ADMISSION, "MutatingAdmissionPolicy", &PLAIN_AS_NEW),
    (ADMISSION, "MutatingAdmissionPolicyBinding", &PLAIN_AS_NEW),
    (ADMISSION, "MutatingWebhookConfiguration", &PLAIN_AS_NEW),
    (ADMISSION, "ValidatingAdmissionPolicy", &PLAIN_AS_NEW),
    (ADMISSION, "ValidatingAdmissionPolicyBinding", &PLAIN_AS_NEW),
    (ADMISSION, "ValidatingWebhookConfiguration", &PLAIN_AS_NEW),
    ("apiextensions.k8s.io", "CustomResourceDefinition", &PLAIN),
    ("apiregistration.k8s.io", "APIService", &PLAIN_TWICE),
    ("apps", "ControllerRevision", &TWICE),
    ("batch", "Job", &TWICE),
    ("certificates.k8s.io", "CertificateSigningRequest", &TWICE),
    ("coordination.k8s.io", "Lease", &PLAIN),
    ("discovery.k8s.io", "EndpointSlice", &AS_NEW),
    ("flowcontrol.apiserver.k8s.io", "FlowSchema", &AS_NEW),
    (
        "flowcontrol.apiserver.k8s.io",
        "PriorityLevelConfiguration",
        &AS_NEW,
    ),
    ("networking.k8s.io", "IPAddress", &TWICE),
    ("networking.k8s.io", "Ingress", &TWICE),
    ("networking.k8s.io", "IngressClass", &TWICE),
    ("node.k8s.io", "RuntimeClass", &PLAIN_TWICE),
    ("policy", "PodDisruptionBudget", &NONE),
    (RBAC, "ClusterRole", &TWICE),
    (RBAC, "ClusterRoleBinding", &TWICE),
    (RBAC, "Role", &TWICE),
    (RBAC, "RoleBinding", &TWICE),
    (RESOURCE, "DeviceClass", &TWICE),
    (RESOURCE, "ResourceClaim", &TWICE),
    (RESOURCE, "ResourceClaimTemplate", &TWICE),
    (STORAGE, "CSINode", &AS_NEW),
    (STORAGE, "CSIStorageCapacity", &TWICE),
    (STORAGE, "StorageClass", &TWICE),
    (STORAGE, "VolumeAttachment", &AS_NEW),
    (STORAGE, "VolumeAttributesClass", &TWICE),
];

/// The metadata checks of a kind; the default is strict.
pub(super) fn of(group: &str, kind: &str) -> &'static Checks {
    CHECKS
        .iter()
        .find(|row| row.0 == group && row.1 == kind)
        .map_or(&USUAL, |row| row.2)
}
