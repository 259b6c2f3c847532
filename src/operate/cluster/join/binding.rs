//! Replaces the certificates that do not belong to this node: those that 0.1 issued for no node, and revoked ones.

use std::time::{Duration, SystemTime};

use k8s_openapi::api::authentication::v1::SelfSubjectReview;
use sampan_api::user::well_known::KUBE_PROXY;
use sampan_client::node_trust::is_component_user;
use sampan_client::nodes::OwnNode;
use sampan_client::{Client, Credentials, Error, Reconcile, Reconciler};
use sampan_pki::{CertificateInfo, NodeBinding, files};
use sampan_types::keys;
use sampan_util::Shutdown;

use super::{JoinError, JoiningNode, Membership, is_unauthorized};
use crate::identity::{self, CertificateSpec, IdentityError};

/// While no server responds. That check writes nothing.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// After a request that was refused.
const REQUEST_INTERVAL: Duration = Duration::from_secs(30);
/// Holds the next key of a node that joins again, until its certificate is issued.
const NEXT_KEY_DIRECTORY: &str = "rejoin";

/// Reports on the Node that all its certificates are bound to it, once they are. A server's node has no `membership`, and no
/// certificates. Runs until `stop`.
pub async fn run(kubelet: Client, name: String, membership: Option<Membership>, stop: Shutdown) {
    let api = Reconciler::new(kubelet, stop);
    let mut binder = Binder {
        node: OwnNode::new(&name, api.clone()),
        membership,
        is_accepted: false,
    };
    api.run("bind-certificates", &mut binder).await;
}

struct Binder {
    node: OwnNode,
    membership: Option<Membership>,
    /// A server has accepted the kubelet's certificate.
    is_accepted: bool,
}

impl Reconcile for Binder {
    async fn reconcile(&mut self, api: &Reconciler) -> Result<(), Error> {
        let has_work = |own: &&Membership| !self.is_accepted || !own.is_bound();
        if let Some(membership) = self.membership.as_ref().filter(has_work) {
            // Tells whether the kubelet's own certificate is accepted.
            let review = api.client.create(&SelfSubjectReview::default()).await;
            let replaced = match review {
                Ok(_) => Ok(()),
                Err(error) if is_unauthorized(&error) => membership.regain_access().await,
                Err(_) => {
                    api.again_after(CHECK_INTERVAL);
                    return Ok(());
                }
            };
            let replaced = match replaced {
                Ok(()) => membership.bind_components(&api.client).await,
                failed => failed,
            };
            if let Err(error) = &replaced {
                tracing::warn!(%error, "cannot replace this node's certificates, which are shared or refused: was it revoked, or is a clock wrong?");
            }
            self.is_accepted = replaced.is_ok();
            if !self.is_accepted || !membership.is_bound() {
                api.again_after(REQUEST_INTERVAL);
                return Ok(());
            }
        }
        self.node
            .annotate(keys::BOUND_CERTIFICATES, Some("true"))
            .await
    }
}

impl Membership {
    /// False also while a certificate cannot be read.
    fn is_bound(&self) -> bool {
        self.unbound().is_ok_and(|unbound| unbound.is_empty())
    }

    /// The valid component certificates on disk that belong to no node, to another, or to this one before it joined again.
    fn unbound(&self) -> Result<Vec<CertificateSpec>, JoinError> {
        let (directory, name) = (&self.node.dir, &self.node.node_name);
        let stored = |spec: &CertificateSpec| spec.load(directory, SystemTime::now());
        let kubelet = stored(&identity::kubelet_client(name))?;
        let kubelet = kubelet.and_then(|own| NodeBinding::from_pem(&own.certificate_pem));
        let generation = kubelet.map_or(0, |binding| binding.generation);

        let paths = sampan_util::disk::list(directory).map_err(sampan_pki::Error::from)?;
        let paths = paths.into_iter().flatten();
        let mut unbound = Vec::new();
        for path in paths.filter(|path| path.extension().is_some_and(|end| end == "crt")) {
            let info =
                files::read_optional(&path)?.and_then(|pem| CertificateInfo::from_pem(&pem).ok());
            let Some(info) = info.filter(|info| is_component_user(&info.common_name)) else {
                continue;
            };
            let spec = identity::component_client(&info.common_name);
            let is_own = |identity: &sampan_pki::Identity| {
                NodeBinding::from_pem(&identity.certificate_pem).is_some_and(|binding| {
                    binding.node == *name && binding.generation >= generation
                })
            };
            if stored(&spec)?.is_some_and(|identity| !is_own(&identity)) {
                unbound.push(spec);
            }
        }
        Ok(unbound)
    }

    async fn bind_components(&self, kubelet: &Client) -> Result<(), JoinError> {
        for spec in self.unbound()? {
            let identity = identity::request(kubelet, &spec, &self.node.dir).await?;
            let transport = match &*spec.subject.common_name {
                KUBE_PROXY => Some(self.proxy.clone()),
                user => self.components().get(user).cloned(),
            };
            if let Some(transport) = transport {
                let replaced = transport.replace_credentials(&Credentials::Certificate(identity));
                replaced.map_err(|error| self.node.unreachable(error))?;
            }
            self.trust.retry_renewals();
        }
        Ok(())
    }

    /// Replaces the kubelet's refused certificate. It may have expired by the server's clock only.
    async fn regain_access(&self) -> Result<(), JoinError> {
        match self.renew_by_key().await {
            Err(IdentityError::Request { source, .. }) if is_unauthorized(&source) => {
                self.join_again().await
            }
            renewed => Ok(renewed.map(drop)?),
        }
    }

    /// A revoked machine that was found again returns with a new token, and with a new key: the old one may have been copied.
    async fn join_again(&self) -> Result<(), JoinError> {
        let newcomer = &self.node;
        let spec = identity::kubelet_client(&newcomer.node_name);
        // The renewal of an expired certificate uses the token already.
        if newcomer.token.is_none() || spec.load(&newcomer.dir, SystemTime::now())?.is_none() {
            return Err(JoinError::NoToken);
        }
        let with_new_key = JoiningNode {
            dir: newcomer.dir.join(NEXT_KEY_DIRECTORY),
            ..newcomer.clone()
        };
        files::create_private_dir(&with_new_key.dir)?;
        let identity = match with_new_key.bootstrap(&self.trust, &spec).await {
            // The name still belongs to the old key, so the certificate was refused for another reason, such as a clock.
            Err(JoinError::Identity(IdentityError::Denied { .. })) => {
                newcomer.bootstrap(&self.trust, &spec).await?
            }
            issued => {
                let identity = issued?;
                // A crash must not leave the new key beside the old certificate.
                let _gone = std::fs::remove_file(newcomer.dir.join(format!("{}.crt", spec.name)));
                spec.save(&newcomer.dir, &identity)?;
                identity
            }
        };
        let _gone = std::fs::remove_dir_all(&with_new_key.dir);
        let replaced = self
            .kubelet
            .replace_credentials(&Credentials::Certificate(identity));
        self.trust.retry_renewals();
        replaced.map_err(|error| newcomer.unreachable(error))
    }
}
