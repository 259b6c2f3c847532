//! The resources of `helm.cattle.io/v1`, and their CRDs.

use std::collections::BTreeMap;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta};
use sampan_client::nodes::annotation;
use sampan_client::{Client, Error, ListParams, Patch, Reconciler, Resource, crd};
use sampan_types::crd::{CustomResource, array, object, open};
use sampan_types::keys;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::SYSTEM_NAMESPACE;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct HelmChart {
    pub(super) metadata: ObjectMeta,
    pub(super) spec: ChartSpec,
    pub(super) status: ChartStatus,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct HelmChartConfig {
    pub(super) metadata: ObjectMeta,
    pub(super) spec: Values,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ChartSpec {
    pub(super) chart: String,
    pub(super) chart_content: String,
    pub(super) repo: String,
    #[serde(rename = "repoCA")]
    pub(super) repo_ca: String,
    pub(super) version: String,
    pub(super) target_namespace: String,
    pub(super) timeout: String,
    pub(super) create_namespace: bool,
    pub(super) take_ownership: bool,
    #[serde(rename = "insecureSkipTLSVerify")]
    pub(super) insecure_skip_tls_verify: bool,
    #[serde(rename = "plainHTTP")]
    pub(super) plain_http: bool,
    pub(super) auth_pass_credentials: bool,
    pub(super) auth_secret: Option<SecretReference>,
    pub(super) docker_registry_secret: Option<SecretReference>,
    pub(super) set: BTreeMap<String, Value>,
    #[serde(flatten)]
    pub(super) values: Values,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Values {
    pub(super) values: Value,
    pub(super) values_content: String,
    pub(super) values_secrets: Vec<SecretReference>,
    /// The rest of the spec, of any type: CRDs of earlier releases have let it through unchecked.
    #[serde(flatten)]
    pub(super) other: BTreeMap<String, Value>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct SecretReference {
    pub(super) name: String,
    pub(super) keys: Vec<String>,
    #[serde(flatten)]
    pub(super) other: BTreeMap<String, Value>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ChartStatus {
    pub(super) conditions: Vec<Condition>,
    /// Of the arguments and files with which the release was installed.
    pub(super) digest: Option<String>,
    /// Like `digest`, for the last run of helm, whether that has succeeded or not. Versions before 0.9 stored none.
    pub(super) attempted_digest: Option<String>,
    pub(super) release_namespace: Option<String>,
    /// The release is stored in ConfigMaps instead of Secrets.
    pub(super) config_map_driver: bool,
    /// Helm was started and has not been seen to end.
    pub(super) running: bool,
}

sampan_types::custom_resource!(
    HelmChart,
    "helm.cattle.io",
    "helmcharts",
    NamespaceResourceScope
);
impl Resource for HelmChart {}
sampan_types::custom_resource!(
    HelmChartConfig,
    "helm.cattle.io",
    "helmchartconfigs",
    NamespaceResourceScope
);
impl Resource for HelmChartConfig {}

impl HelmChart {
    /// Also the name of the release.
    pub(super) fn name(&self) -> &str {
        self.metadata.name.as_deref().unwrap_or_default()
    }

    pub(super) fn target_namespace(&self) -> &str {
        Some(self.spec.target_namespace.as_str())
            .filter(|name| !name.is_empty())
            .unwrap_or(SYSTEM_NAMESPACE)
    }

    /// Where helm last ran.
    pub(super) fn release_namespace(&self) -> &str {
        self.status
            .release_namespace
            .as_deref()
            .unwrap_or(self.target_namespace())
    }

    /// `None` until helm has run.
    pub(super) fn stored_in_config_maps(&self) -> Option<bool> {
        let has_run = self.status.release_namespace.is_some();
        has_run.then_some(self.status.config_map_driver)
    }

    /// By k3s's annotations, another controller or none is responsible.
    pub(super) fn is_unmanaged(&self) -> bool {
        annotation(&self.metadata, "helmcharts.helm.cattle.io/unmanaged").is_some()
            || annotation(&self.metadata, "helmcharts.cattle.io/managed-by")
                .is_some_and(|name| name != "helm-controller")
    }

    pub(super) fn has_finalizer(&self) -> bool {
        self.metadata
            .finalizers
            .iter()
            .flatten()
            .any(|name| name == keys::HELM_FINALIZER)
    }
}

/// Further fields are stored as they are; `options` reads them.
fn open_with(properties: Value) -> Value {
    let mut schema = open();
    schema["properties"] = properties;
    schema
}

fn reference_schema() -> Value {
    let text = json!({"type": "string"});
    open_with(json!({"name": text, "keys": array(text.clone())}))
}

impl CustomResource for HelmChartConfig {
    const SHORT_NAMES: &[&str] = &["hcc"];

    fn schema() -> Value {
        let values = json!({"values": open(), "valuesContent": {"type": "string"}, "valuesSecrets": array(reference_schema())});
        object(json!({"spec": open_with(values), "status": open()}))
    }
}

impl CustomResource for HelmChart {
    const SHORT_NAMES: &[&str] = &["hc"];
    const COLUMNS: &[(&str, &str, u8)] = &[
        ("Chart", ".spec.chart", 0),
        ("Version", ".spec.version", 0),
        ("TargetNamespace", ".spec.targetNamespace", 0),
        ("Status", ".status.conditions[0].reason", 0),
    ];

    fn schema() -> Value {
        let mut chart = HelmChartConfig::schema();
        for (schema, fields) in [
            (
                json!({"type": "string"}),
                "chart chartContent repo repoCA version targetNamespace timeout",
            ),
            (
                json!({"type": "boolean"}),
                "createNamespace takeOwnership insecureSkipTLSVerify plainHTTP authPassCredentials",
            ),
            (reference_schema(), "authSecret dockerRegistrySecret"),
            (open(), "set"),
        ] {
            for field in fields.split(' ') {
                chart["properties"]["spec"]["properties"][field] = schema.clone();
            }
        }
        chart
    }
}

/// Creates the CRDs that do not exist.
pub async fn ensure_definitions(client: &Client) -> Result<(), Error> {
    ensure::<HelmChart>(client).await?;
    ensure::<HelmChartConfig>(client).await
}

async fn ensure<K: CustomResource>(client: &Client) -> Result<(), Error> {
    let name = K::crd_name();
    if let Some(found) = client
        .get_opt::<CustomResourceDefinition>(None, &name)
        .await?
    {
        let labels = found.metadata.labels.unwrap_or_default();
        if labels.contains_key(keys::HELM_CONTROLLER) && found.spec.names.short_names.is_none() {
            let patch = Patch::Merge(json!({"spec": {"names": {"shortNames": K::SHORT_NAMES}}}));
            client
                .patch::<CustomResourceDefinition>(None, &name, &patch)
                .await?;
        }
        return Ok(());
    }
    let mut definition = K::crd();
    definition["metadata"]["labels"] = json!({keys::HELM_CONTROLLER: "true"});
    definition["spec"]["versions"][0]["subresources"] = json!({"status": {}});
    crd::create(client, definition).await
}

/// Whether both CRDs are ours and served.
pub(super) async fn are_ours(api: &Reconciler) -> bool {
    let ours = api
        .follow_with::<CustomResourceDefinition>(
            None,
            ListParams::labels(keys::HELM_CONTROLLER),
            |_| true,
        )
        .await;
    let is_established = |definition: &CustomResourceDefinition| {
        let mut conditions = definition
            .status
            .iter()
            .flat_map(|status| status.conditions.iter().flatten());
        conditions.any(|one| one.type_ == "Established" && one.status == "True")
    };
    ours.list(None)
        .iter()
        .filter(|one| is_established(one))
        .count()
        == 2
}
