//! One attempt to get a certificate by ACME.
//!
//! The order's URL and the certificate's key are stored before anything is validated. Whichever server makes the next attempt
//! resumes that order, so a crash or a change of leader at any step yields one certificate.
//!
//! Let's Encrypt answers a request for the same names with the same open order, which another client of the account may finalize
//! with a key of its own. So a certificate is checked against our key.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use instant_acme::{Account, CertificateIdentifier, Identifier, NewOrder, Order, OrderStatus};
use k8s_openapi::api::core::v1::Secret;
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use sampan_client::{Client, ObjectKey, Patch};
use sampan_ingress::issuing::{ACCOUNT_SECRET, AcmeSettings, NAMESPACE};
use sampan_net::TcpDialer;
use sampan_pki::{CertificateInfo, Identity, PrivateKey};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::acme::{Connect, Connection, PEER};
use crate::budget::Charge;
use crate::ledger::Ledger;
use crate::{Error, challenges, dns, now, secrets, short_hash};

const ACCOUNT_KEY: &str = "account.key";
const TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) struct Job {
    pub(crate) client: Client,
    pub(crate) connect: Connect,
    pub(crate) ledger: Arc<Ledger>,
    /// Of its record in the ledger.
    pub(crate) id: String,
    pub(crate) revision: String,
    pub(crate) secret: ObjectKey,
    pub(crate) names: BTreeSet<String>,
    /// The fingerprint of what the Secret holds.
    pub(crate) replaces: Option<String>,
    /// Its ARI identifier, if this CA signed it.
    pub(crate) renewal_id: Option<String>,
    /// Whether it counts against the weekly budget.
    pub(crate) is_charged: bool,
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
        // After a rate limit the order goes on, and its key may be that of a certificate.
        let is_finished = result.as_ref().err().is_none_or(|error| {
            error.is_final() || matches!(error, Error::NotOurs(_) | Error::WrongKey)
        });
        if is_finished && let Err(error) = self.store_order(None).await {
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

    /// An order that names the certificate it replaces is exempt from the rate limits.
    async fn new_order(&self, account: &Account) -> Result<Order, Error> {
        let names = Vec::from_iter(self.names.iter().cloned().map(Identifier::Dns));
        if let Some((authority, serial)) =
            self.renewal_id.as_ref().and_then(|id| id.split_once('.'))
        {
            let replaced = CertificateIdentifier {
                authority_key_identifier: authority.into(),
                serial: serial.into(),
            };
            let request = NewOrder::new(&names).replaces(replaced);
            match account.new_order(&request).await.map_err(Error::from) {
                // The CA has no ARI, the certificate is another account's, or a lost order replaces it already.
                Err(error) if error.is_final() || matches!(error, Error::Peer(..)) => {}
                order => return order,
            }
        }
        Ok(account.new_order(&NewOrder::new(&names)).await?)
    }

    async fn open_order(&self, ca: &Connection) -> Result<(OpenOrder, Order), Error> {
        let key = ObjectKey::new(NAMESPACE, ACCOUNT_SECRET);
        let stored = secrets::get_or_create(&self.client, &key, || {
            let new = PrivateKey::generate()?;
            Ok(secrets::new(&key, "Opaque", &[(ACCOUNT_KEY, new.pem())]))
        });
        let stored = stored.await?;
        let text = |key: &str| secrets::text(&stored, key).unwrap_or_default();
        let account = ca.account(&self.settings, text(ACCOUNT_KEY)).await?;
        let purpose = json!([self.settings.directory, self.names, self.replaces]).to_string();
        let open = serde_json::from_str::<OpenOrder>(text(&self.order_key())).ok();
        if let Some(open) = open.filter(|open| open.purpose == purpose) {
            match account.order(open.url.clone()).await.map_err(Error::from) {
                // The CA has forgotten it.
                Err(error) if error.is_final() => {}
                order => return Ok((open, order?)),
            }
        }
        let order = self.new_order(&account).await?;
        let open = OpenOrder {
            purpose,
            key: PrivateKey::generate()?.pem().to_owned(),
            url: order.url().to_owned(),
        };
        self.store_order(Some(&open)).await?;
        Ok((open, order))
    }

    async fn finalize(&self, order: &mut Order, key_pem: &str) -> Result<(), Error> {
        if self.is_charged {
            let charge = Charge::new(&self.settings.directory, &self.names, now());
            let charged = self
                .ledger
                .update(&self.id, |one| one.charge = Some(charge));
            charged.await?;
        }
        let request = signing_request(&self.names, key_pem)?;
        match order.finalize_csr(&request).await.map_err(Error::from) {
            // It may have been finalized meanwhile.
            Err(error) if error.is_final() => match order.refresh().await?.status {
                OrderStatus::Processing | OrderStatus::Valid => Ok(()),
                _ => Err(error),
            },
            result => result,
        }
    }

    async fn attempt(&self) -> Result<(), Error> {
        let ca = (self.connect)(&self.settings)?;
        match self.complete_order(&ca).await {
            Err(Error::WrongKey) => {
                self.store_order(None).await?;
                self.complete_order(&ca).await
            }
            result => result,
        }
    }

    async fn complete_order(&self, ca: &Connection) -> Result<(), Error> {
        let provider = (self.dns.as_ref()).map(|secret| dns::provider(secret, Arc::new(TcpDialer)));
        let provider = provider.transpose()?;
        let (open, mut order) = self.open_order(ca).await?;
        if order.state().status == OrderStatus::Pending {
            challenges::solve(self, ca, provider.as_deref(), &mut order).await?;
        }
        if order.state().status == OrderStatus::Ready {
            self.finalize(&mut order, &open.key).await?;
        }
        ca.wait_while(&mut order, &[OrderStatus::Ready, OrderStatus::Processing])
            .await?;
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
