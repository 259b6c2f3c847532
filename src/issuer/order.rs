//! One attempt to get a certificate by ACME.
//!
//! The order's URL and the certificate's key are stored before anything is validated. Whichever server makes the next attempt
//! resumes that order, so a crash or a change of leader at any step yields one certificate.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use instant_acme::{Identifier, NewOrder, Order, OrderStatus};
use k8s_openapi::api::core::v1::Secret;
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use sampan_client::{Client, ObjectKey, Patch};
use sampan_ingress::issuing::{ACCOUNT_SECRET, AcmeSettings, NAMESPACE};
use sampan_net::TcpDialer;
use sampan_pki::{CertificateInfo, Identity, PrivateKey};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::acme::{self, PEER};
use crate::ledger::Ledger;
use crate::{Error, challenges, dns, now, secrets, short_hash};

const ACCOUNT_KEY: &str = "account.key";
const TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) struct Job {
    pub(crate) client: Client,
    pub(crate) ledger: Arc<Ledger>,
    /// Of its record in the ledger.
    pub(crate) id: String,
    pub(crate) revision: String,
    pub(crate) secret: ObjectKey,
    pub(crate) names: BTreeSet<String>,
    /// The fingerprint of what the Secret holds.
    pub(crate) replaces: Option<String>,
    pub(crate) settings: AcmeSettings,
    pub(crate) dns: Option<Secret>,
    pub(crate) nodes: Vec<IpAddr>,
}

/// Stored beside the account's key.
#[derive(Serialize, Deserialize)]
struct OpenOrder {
    /// What it was opened for. An order that was left behind must not serve a later renewal.
    purpose: String,
    url: String,
    key: String,
}

impl Job {
    /// The outcome is in the ledger.
    pub(crate) async fn run(&self) -> Result<(), Error> {
        let (ledger, secret) = (&self.ledger, self.secret.to_string());
        let attempt = async {
            let begun = ledger.update(&self.id, |one| one.begin(&secret, &self.revision, now()));
            begun.await?;
            self.attempt().await
        };
        let result = tokio::time::timeout(TIMEOUT, attempt).await;
        let result = result.unwrap_or(Err(Error::Timeout));
        // The controller writes the ledger again if this fails.
        let _stored = ledger
            .update(&self.id, |record| match &result {
                Ok(()) => record.succeed(now()),
                Err(error) => record.fail(error, now()),
            })
            .await;
        if matches!(
            result,
            Ok(()) | Err(Error::Rejected { .. } | Error::NotOurs(_))
        ) && let Err(error) = self.store_order(None).await
        {
            tracing::debug!(%error, "failed to remove a finished order");
        }
        result
    }

    fn order_key(&self) -> String {
        format!("order-{}", short_hash(self.secret.to_string()))
    }

    async fn store_order(&self, order: Option<&OpenOrder>) -> Result<(), Error> {
        let value = order.map(|order| STANDARD.encode(json!(order).to_string()));
        let patch = Patch::Merge(json!({"data": {self.order_key(): value}}));
        let written = (self.client).patch::<Secret>(Some(NAMESPACE), ACCOUNT_SECRET, &patch);
        Ok(written.await.map(drop)?)
    }

    async fn open_order(&self) -> Result<(OpenOrder, Order), Error> {
        let key = ObjectKey::new(NAMESPACE, ACCOUNT_SECRET);
        let stored = secrets::get_or_create(&self.client, &key, || {
            let new = PrivateKey::generate()?;
            Ok(secrets::new(&key, "Opaque", &[(ACCOUNT_KEY, new.pem())]))
        });
        let stored = stored.await?;
        let text = |key: &str| secrets::text(&stored, key).unwrap_or_default();
        let account = acme::account(&self.settings, text(ACCOUNT_KEY)).await?;
        let purpose = json!([self.settings.directory, self.names, self.replaces]).to_string();
        let open = serde_json::from_str::<OpenOrder>(text(&self.order_key())).ok();
        if let Some(open) = open.filter(|open| open.purpose == purpose) {
            match account.order(open.url.clone()).await.map_err(Error::from) {
                // The CA has forgotten it.
                Err(Error::Rejected {
                    retry_after: None, ..
                }) => {}
                order => return Ok((open, order?)),
            }
        }
        let names = Vec::from_iter(self.names.iter().cloned().map(Identifier::Dns));
        let order = account.new_order(&NewOrder::new(&names)).await?;
        let open = OpenOrder {
            purpose,
            key: PrivateKey::generate()?.pem().to_owned(),
            url: order.url().to_owned(),
        };
        self.store_order(Some(&open)).await?;
        Ok((open, order))
    }

    async fn attempt(&self) -> Result<(), Error> {
        let provider = (self.dns.as_ref()).map(|secret| dns::provider(secret, Arc::new(TcpDialer)));
        let provider = provider.transpose()?;
        let (open, mut order) = self.open_order().await?;
        if order.state().status == OrderStatus::Pending {
            challenges::solve(self, provider.as_deref(), &mut order).await?;
        }
        if order.state().status == OrderStatus::Ready {
            let request = signing_request(&self.names, &open.key)?;
            order.finalize_csr(&request).await?;
        }
        acme::wait_while(&mut order, &[OrderStatus::Ready, OrderStatus::Processing]).await?;
        if order.state().status != OrderStatus::Valid {
            return Err(Error::Rejected {
                detail: challenges::explain(self, &mut order).await,
                retry_after: None,
            });
        }
        let identity = Identity {
            certificate_pem: order.certificate().await?.unwrap_or_default(),
            key_pem: open.key,
        };
        let names = CertificateInfo::from_pem(&identity.certificate_pem)?.dns_names;
        if let Some(name) = self.names.iter().find(|name| !names.contains(name)) {
            return Err(Error::peer(PEER, format!("its certificate lacks {name}")));
        }
        let directory = &self.settings.directory;
        let stored = secrets::store(&self.client, &self.secret, &identity, directory, None);
        stored.await.map(drop)
    }
}

/// Without a common name, which could not hold a long host.
fn signing_request(names: &BTreeSet<String>, key_pem: &str) -> Result<Vec<u8>, Error> {
    let key = KeyPair::try_from(&PrivateKey::from_pem(key_pem)?.der()?)?;
    let mut params = CertificateParams::new(Vec::from_iter(names.iter().cloned()))?;
    params.distinguished_name = DistinguishedName::new();
    Ok(params.serialize_request(&key)?.der().to_vec())
}
