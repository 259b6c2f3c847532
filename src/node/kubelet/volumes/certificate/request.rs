//! One PodCertificateRequest: its key, its creation, and the wait for the signer.

use super::credential::Credential;
use crate::pod;
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{
    PodCertificateRequest, PodCertificateRequestSpec, PodCertificateRequestStatus,
};
use k8s_openapi::api::core::v1::{Node, Pod, PodCertificateProjection, ServiceAccount};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta, OwnerReference};
use sampan_client::{Client, Informers, ListParams};
use sampan_pki::chain::certificates_only;
use sampan_pki::pod_key::PodKey;
use sampan_util::{Shutdown, task};
use std::time::Duration;
use tokio::sync::Semaphore;

/// A new request that no list shows for this long has been deleted. Before that, the server may only be lagging.
const APPEARANCE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    Key(#[from] sampan_pki::Error),
    #[error("key generation failed: {0}")]
    Task(#[from] tokio::task::JoinError),
    #[error("cannot create a PodCertificateRequest: {0}")]
    Create(#[from] sampan_client::Error),
    #[error("the PodCertificateRequest was deleted before it was signed")]
    Deleted,
    #[error("the PodCertificateRequest is {} ({}): {}", .0.type_, .0.reason, .0.message)]
    Refused(Box<Condition>),
    #[error("the PodCertificateRequest is Issued, but lacks its certificate or its times")]
    Incomplete,
}

/// Generates a key off the async threads. RSA keys are generated one at a time, so that they occupy only one core.
pub(super) async fn generate_key(key_type: String) -> Result<PodKey, Error> {
    static RSA: Semaphore = Semaphore::const_new(1);
    let permit = if key_type.starts_with("RSA") {
        RSA.acquire().await.ok()
    } else {
        None
    };
    let key = task::spawn_blocking(move || {
        let _permit = permit;
        PodKey::generate(&key_type)
    });
    Ok(key.await??)
}

pub(super) async fn create(
    client: &Client,
    pod: &Pod,
    source: &PodCertificateProjection,
    key: &PodKey,
) -> Result<PodCertificateRequest, Error> {
    let spec = pod::spec(pod);
    let node_name = spec.node_name.clone().unwrap_or_default();
    let service_account_name = spec.service_account_name.clone().unwrap_or_default();
    let node: Node = client.get(None, &node_name).await?;
    let account: ServiceAccount = client
        .get(Some(pod::namespace(pod)), &service_account_name)
        .await?;

    let request = PodCertificateRequest {
        metadata: ObjectMeta {
            namespace: pod.metadata.namespace.clone(),
            generate_name: Some("req-".to_owned()),
            owner_references: Some(vec![OwnerReference {
                api_version: "v1".to_owned(),
                kind: "Pod".to_owned(),
                name: pod::name(pod).to_owned(),
                uid: pod::uid(pod).to_owned(),
                ..OwnerReference::default()
            }]),
            ..ObjectMeta::default()
        },
        spec: PodCertificateRequestSpec {
            signer_name: source.signer_name.clone(),
            pod_name: pod::name(pod).to_owned(),
            pod_uid: pod::uid(pod).to_owned(),
            service_account_name,
            service_account_uid: account.metadata.uid.unwrap_or_default(),
            node_name,
            node_uid: node.metadata.uid.unwrap_or_default(),
            max_expiration_seconds: source.max_expiration_seconds,
            stub_pkc_s10_request: ByteString(key.stub_request.clone()),
            unverified_user_annotations: source.user_annotations.clone(),
        },
        status: None,
    };
    Ok(client.create(&request).await?)
}

/// Ends a watch, also when the task that waits for it is aborted.
struct StopOnDrop(Shutdown);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.trigger();
    }
}

/// Watches the request until the signer has responded or it is deleted.
pub(super) async fn response(
    client: &Client,
    request: &PodCertificateRequest,
    key: &PodKey,
) -> Result<Credential, Error> {
    let namespace = request.metadata.namespace.as_deref();
    let name = request.metadata.name.as_deref().unwrap_or_default();
    // A node may only watch with a selector for itself.
    let params = ListParams::fields(format!(
        "spec.nodeName={},metadata.name={name}",
        request.spec.node_name
    ));
    let stop = StopOnDrop(Shutdown::new());
    let lister = Informers::new(client.clone(), stop.0.clone())
        .lister_with::<PodCertificateRequest>(namespace, params);

    lister.synced().await;
    let appeared = lister.wait_until(|lister| lister.get(namespace, name).is_some());
    let _in_time = tokio::time::timeout(APPEARANCE_TIMEOUT, appeared).await;

    let current = || match lister.get(namespace, name) {
        Some(request) => outcome(request.status.as_ref()?, key),
        None => Some(Err(Error::Deleted)),
    };
    lister.wait_until(|_| current().is_some()).await;
    current().unwrap_or(Err(Error::Deleted))
}

/// The signer's response; `None` while there is none.
fn outcome(
    status: &PodCertificateRequestStatus,
    key: &PodKey,
) -> Option<Result<Credential, Error>> {
    let credential = || {
        Some(Credential {
            key: key.pem.clone(),
            chain: certificates_only(status.certificate_chain.as_ref()?).ok()?,
            not_before: status.not_before.as_ref()?.0,
            begin_refresh_at: status.begin_refresh_at.as_ref()?.0,
            not_after: status.not_after.as_ref()?.0,
        })
    };
    let mut conditions = status.conditions.iter().flatten();
    conditions.find_map(|condition| match condition.type_.as_str() {
        "Issued" => Some(credential().ok_or(Error::Incomplete)),
        "Denied" | "Failed" => Some(Err(Error::Refused(Box::new(condition.clone())))),
        _ => None,
    })
}
