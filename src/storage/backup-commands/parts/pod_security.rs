//! Finds the workloads whose Pods could never mount a host path.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::node::v1::RuntimeClass;
use sampan_api::Verb;
use sampan_api::options::Options;
use sampan_client::client::target_of;
use sampan_client::{Body, Client, Request};
use sampan_reasons::api_server::Refusal;
use sampan_volumes_backup_core::plan::users::SecurityScope;
use serde_json::{Value, json};

/// The scopes of these workloads in which Pod Security refuses every `hostPath`. One of which we cannot tell is left out.
pub(crate) async fn scopes_without_host_paths(
    client: &Client,
    workloads: &[Value],
) -> BTreeSet<SecurityScope> {
    let mut refused = BTreeSet::new();
    for scope in SecurityScope::with_host_paths(workloads) {
        if refuses_host_paths(client, &scope).await {
            refused.insert(scope);
        }
    }
    refused
}

/// Asks by a dry run, because only the API server knows its defaults and exemptions.
async fn refuses_host_paths(client: &Client, scope: &SecurityScope) -> bool {
    let mut spec = json!({
        "containers": [{"name": "probe", "image": "probe"}],
        "volumes": [{"name": "probe", "hostPath": {"path": "/"}}],
    });
    // A class that does not exist exempts nothing, and would be refused first.
    if let Some(class) = &scope.runtime_class
        && !matches!(client.get_opt::<RuntimeClass>(None, class).await, Ok(None))
    {
        spec["runtimeClassName"] = class.as_str().into();
    }

    let metadata = json!({"generateName": "sampan-probe-", "namespace": scope.namespace});
    let request = Request {
        verb: Verb::Create,
        target: target_of::<Pod>(Some(&scope.namespace), None),
        options: Options {
            dry_run: vec!["All".to_owned()],
            ..Options::default()
        },
        body: Body::Object(
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}),
        ),
    };
    let response = client.transport().send(request).await;
    response.is_err_and(|error| Refusal::parse(&error.to_string()).0 == Refusal::PodSecurity)
}
