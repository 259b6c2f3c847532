//! The `podCertificate` projections of a Pod. Upstream counterpart: `podcertificate`.
//!
//! Each has a task that requests and renews its certificate, so that a slow signer never delays the Pod's other volumes.

mod credential;
mod renewal;
mod request;

use crate::objects::Wake;
use crate::pod;
use crate::worker::jobs::JobContext;
use credential::{Credential, CredentialFile};
use k8s_openapi::api::core::v1::PodCertificateProjection;
use renewal::RenewalTask;
use sampan_reasons::kubelet::CERTIFICATE_PENDING;
use sampan_util::task;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

/// A signer that responds within this time causes no `FailedMount` event.
const QUIET_WAIT: Duration = Duration::from_secs(3);

/// What a projection has to mount.
#[derive(Clone, PartialEq)]
enum CertificateState {
    /// No certificate yet, with the reason.
    Pending(String),
    Issued(Credential),
}

struct Projection {
    volume: String,
    /// Its index among the volume's sources.
    index: usize,
    state: watch::Receiver<CertificateState>,
    _task: AbortOnDropHandle<Option<()>>,
}

/// The certificates of one Pod, which are renewed until this is dropped.
pub struct PodCertificates(Vec<Projection>);

impl PodCertificates {
    /// Starts a task for each projection. It calls `wake` when the volumes have to be set up again.
    pub(crate) fn start(scope: &JobContext, wake: &Wake) -> Self {
        let mut projections = Vec::new();
        // Unused volumes count too: an ephemeral container may mount one later.
        for volume in pod::spec(&scope.pod).volumes.iter().flatten() {
            let sources = volume
                .projected
                .iter()
                .flat_map(|projected| &projected.sources);
            for (index, source) in sources.flatten().enumerate() {
                let Some(source) = &source.pod_certificate else {
                    continue;
                };
                let (sender, state) = watch::channel(CertificateState::Pending(
                    "the request is being prepared".to_owned(),
                ));
                let renewal = RenewalTask {
                    client: scope.context.client.clone(),
                    recorder: scope.context.recorder.clone(),
                    pod: Arc::clone(&scope.pod),
                    source: source.clone(),
                    file: CredentialFile::new(scope, &volume.name, index),
                    state: sender,
                    wake: Arc::clone(wake),
                };
                projections.push(Projection {
                    volume: volume.name.clone(),
                    index,
                    state,
                    _task: AbortOnDropHandle::new(task::spawn("pod-certificate", renewal.run())),
                });
            }
        }
        Self(projections)
    }

    /// Waits until all are issued, for at most [`QUIET_WAIT`].
    pub(crate) async fn wait_briefly(&self) {
        let deadline = tokio::time::Instant::now() + QUIET_WAIT;
        for projection in &self.0 {
            let mut state = projection.state.clone();
            let issued = state.wait_for(|state| matches!(state, CertificateState::Issued(_)));
            drop(tokio::time::timeout_at(deadline, issued).await);
        }
    }

    /// The paths and contents of a projection's files.
    pub(super) fn files(
        &self,
        volume: &str,
        index: usize,
        source: &PodCertificateProjection,
    ) -> Result<Vec<(String, String)>, super::Error> {
        let pending = |reason: &str| {
            super::Error::Source(CERTIFICATE_PENDING.format([&source.signer_name, &reason]))
        };
        let projection = self
            .0
            .iter()
            .find(|projection| projection.volume == volume && projection.index == index);
        let state = &projection
            .ok_or_else(|| pending("it has not been requested"))?
            .state;
        let Credential { key, chain, .. } = match state.borrow().clone() {
            CertificateState::Issued(credential) => credential,
            CertificateState::Pending(reason) => return Err(pending(&reason)),
        };

        let files = [
            (&source.credential_bundle_path, format!("{key}{chain}")),
            (&source.key_path, key),
            (&source.certificate_chain_path, chain),
        ];
        let wanted = files
            .into_iter()
            .filter_map(|(path, text)| Some((path.clone()?, text)));
        Ok(wanted.filter(|(path, _)| !path.is_empty()).collect())
    }
}
