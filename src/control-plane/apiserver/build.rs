//! Compresses the type and field descriptions from `k8s-openapi`'s schemas for `openapi/descriptions.rs`. Each type has
//! a line `NAME TAB TEXT`, followed by one such line per field, indented by a space.

use std::fmt::Write as _;
use std::io::Write as _;
use std::path::Path;

use flate2::Compression;
use flate2::write::DeflateEncoder;
use schemars::generate::SchemaSettings;
use serde_json::Value;

/// Adds types, along with the types that they reference.
macro_rules! add {
    ($generator:ident $($($segment:ident)::+: $($kind:ident)+;)+) => {$({
        use k8s_openapi::$($segment)::+ as module;
        $($generator.subschema_for::<module::$kind>();)+
    })+};
}

#[rustfmt::skip]
fn definitions() -> Vec<(String, Value)> {
    let mut generator = SchemaSettings::default().into_generator();
    add! { generator
        api::admissionregistration::v1: MutatingAdmissionPolicy MutatingAdmissionPolicyBinding MutatingWebhookConfiguration
            ValidatingAdmissionPolicy ValidatingAdmissionPolicyBinding ValidatingWebhookConfiguration;
        api::apps::v1: ControllerRevision DaemonSet Deployment ReplicaSet StatefulSet;
        api::authentication::v1: SelfSubjectReview TokenRequest TokenReview;
        api::authorization::v1: LocalSubjectAccessReview SelfSubjectAccessReview SelfSubjectRulesReview SubjectAccessReview;
        api::autoscaling::v1: HorizontalPodAutoscaler Scale;
        api::autoscaling::v2: HorizontalPodAutoscaler;
        api::batch::v1: CronJob Job;
        api::certificates::v1: CertificateSigningRequest ClusterTrustBundle PodCertificateRequest;
        api::coordination::v1: Lease;
        api::core::v1: Binding ComponentStatus ConfigMap Endpoints Event LimitRange Namespace Node PersistentVolume
            PersistentVolumeClaim Pod PodTemplate ReplicationController ResourceQuota Secret Service ServiceAccount;
        api::discovery::v1: EndpointSlice;
        api::events::v1: Event;
        api::flowcontrol::v1: FlowSchema PriorityLevelConfiguration;
        api::networking::v1: IPAddress Ingress IngressClass NetworkPolicy ServiceCIDR;
        api::node::v1: RuntimeClass;
        api::policy::v1: Eviction PodDisruptionBudget;
        api::rbac::v1: ClusterRole ClusterRoleBinding Role RoleBinding;
        api::resource::v1: DeviceClass DeviceTaintRule ResourceClaim ResourceClaimTemplate ResourceSlice;
        api::scheduling::v1: PriorityClass;
        api::storage::v1: CSIDriver CSINode CSIStorageCapacity StorageClass VolumeAttachment VolumeAttributesClass;
        api::storagemigration::v1: StorageVersionMigration;
        apiextensions_apiserver::pkg::apis::apiextensions::v1: CustomResourceDefinition;
        apimachinery::pkg::apis::meta::v1: APIGroupList APIResourceList APIVersions DeleteOptions Patch Status;
        apimachinery::pkg::version: Info;
        kube_aggregator::pkg::apis::apiregistration::v1: APIService;
    }
    generator.subschema_for::<k8s_openapi::apimachinery::pkg::apis::meta::v1::WatchEvent<()>>();
    let mut all: Vec<(String, Value)> = generator.take_definitions(false).into_iter().collect();
    for (name, text) in OTHERS {
        all.push(((*name).to_owned(), serde_json::json!({"description": text})));
    }
    all.sort_by(|(a, _), (b, _)| a.cmp(b));
    all
}

/// Descriptions of the types that `k8s-openapi` lacks.
const OTHERS: &[(&str, &str)] = &[
    (
        "io.k8s.apimachinery.pkg.apis.meta.v1.Duration",
        "A span of time, such as 1m30s.",
    ),
    (
        "io.k8s.metrics.pkg.apis.metrics.v1.ContainerMetrics",
        "What a container uses.",
    ),
    (
        "io.k8s.metrics.pkg.apis.metrics.v1.NodeMetrics",
        "What a node uses, all that runs on it together.",
    ),
    (
        "io.k8s.metrics.pkg.apis.metrics.v1.PodMetrics",
        "What the containers of a pod use.",
    ),
];

/// A schema's description. Entries are separated by newlines, so newlines within it are replaced by U+0001.
fn text(schema: &Value) -> String {
    let text = schema["description"].as_str().unwrap_or_default();
    text.replace('\n', "\u{1}")
}

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let mut out = String::new();
    for (name, schema) in definitions() {
        writeln!(out, "{name}\t{}", text(&schema)).expect("text");
        let fields = schema["properties"].as_object().into_iter().flatten();
        let mut fields: Vec<(&String, String)> = fields
            .map(|(field, schema)| (field, text(schema)))
            .filter(|(_, text)| !text.is_empty())
            .collect();
        fields.sort();
        for (field, text) in fields {
            writeln!(out, " {field}\t{text}").expect("text");
        }
    }
    let directory = std::env::var_os("OUT_DIR").expect("OUT_DIR");
    let file = std::fs::File::create(Path::new(&directory).join("descriptions")).expect("a file");
    let mut packer = DeflateEncoder::new(file, Compression::best());
    packer.write_all(out.as_bytes()).expect("packed");
    packer.finish().expect("written");
}
