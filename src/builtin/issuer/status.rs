//! Computes each host's status, and what the nodes are to serve. Pure.

use std::collections::BTreeMap;

use sampan_client::ObjectKey;
use sampan_ingress::issuing::{HostStatus, State};

use crate::adoption::ADOPTED;
use crate::plan::{Issuer, Origin, Plan};
use crate::secrets::StoredCertificate;
use crate::{DAY, home, seconds};

const HOME_CA: &str = "home CA";
const ADOPT: &str = "run `sudo sampan certificate adopt`";

/// Why a certificate that is due has not been issued.
#[derive(Debug, Default)]
pub(crate) struct Delay {
    pub(crate) error: Option<String>,
    pub(crate) retry_at: Option<i64>,
}

pub(crate) struct Outcome<'a> {
    pub(crate) plan: &'a Plan,
    pub(crate) secrets: &'a BTreeMap<ObjectKey, StoredCertificate>,
    pub(crate) delays: &'a BTreeMap<ObjectKey, Delay>,
    pub(crate) directory: &'a str,
    pub(crate) now: i64,
}

fn issuer_name(id: &str) -> String {
    match id.starts_with(home::ISSUER_PREFIX) {
        true => HOME_CA.to_owned(),
        false => id.split('/').nth(2).unwrap_or(id).to_owned(),
    }
}

/// Later than any issuer's usual renewal, also for certificates that last only days.
fn is_about_to_expire(stored: &StoredCertificate, now: i64) -> bool {
    (stored.validity()).is_some_and(|(start, end)| end - now < ((end - start) / 6).min(14 * DAY))
}

/// What is wrong with a certificate that we do not renew. `is_claimed` if it is left to cert-manager.
fn judge_foreign(
    stored: &StoredCertificate,
    host: &str,
    is_claimed: bool,
    now: i64,
) -> Option<(State, String)> {
    let Some((start, end)) = stored.validity() else {
        return Some((State::Invalid, "tls.crt holds no certificate".to_owned()));
    };
    let remedy = match (is_claimed, stored.is_cert_managers) {
        (true, _) => format!("cert-manager has not renewed it; if that is gone, {ADOPT}"),
        (false, true) => format!("cert-manager no longer renews it: {ADOPT}"),
        (false, false) => "replace the Secret, or delete it to have one issued".to_owned(),
    };
    let is_orphan = stored.is_cert_managers && !is_claimed;
    let invalid = |why: &str| (State::Invalid, why.to_owned());
    Some(match () {
        () if end <= now => invalid(&format!("it has expired; {remedy}")),
        () if stored.has_wrong_key => invalid("tls.key is not the key of tls.crt"),
        () if !stored.serves(host, now) => invalid("it is not valid for this host"),
        () if is_about_to_expire(stored, now) => (
            State::RenewalFailed,
            format!("it is about to expire; {remedy}"),
        ),
        () if is_orphan && end - now < (end - start) / 3 => (State::RenewalFailed, remedy),
        () if is_orphan => (State::NoIssuer, remedy),
        () => return None,
    })
}

impl Outcome<'_> {
    pub(crate) fn hosts(&self) -> Vec<HostStatus> {
        let mut all = Vec::new();
        for ((host, origin), routes) in &self.plan.hosts {
            let (key, issuer) = match origin {
                Origin::Provided(key) => (Some(key), "provided"),
                Origin::CertManager(key) => (key.as_ref(), "cert-manager"),
                Origin::Issued(key) => (Some(key), ""),
            };
            let stored = key.and_then(|key| self.secrets.get(key));
            let certificate = stored.and_then(|stored| stored.certificate.as_ref());
            let mut status = HostStatus {
                host: host.clone(),
                state: State::Valid,
                issuer: issuer.to_owned(),
                secret: key.map(ToString::to_string),
                not_after: certificate.map(|one| seconds(one.not_after)),
                message: None,
                retry_at: None,
                routes: routes.clone(),
            };
            let is_claimed = matches!(origin, Origin::CertManager(_));
            let fault = match (origin, stored) {
                (Origin::Issued(key), _) => self.of_ours(key, &mut status),
                (_, Some(stored)) => judge_foreign(stored, host, is_claimed, self.now),
                (_, None) => Some((State::Pending, "left to cert-manager".to_owned())),
            };
            if let Some((state, message)) = fault {
                (status.state, status.message) = (state, Some(message));
            }
            all.push(status);
        }
        all
    }

    /// Fills in the issuer and the next attempt, and returns what is wrong, if it has a message.
    fn of_ours(&self, key: &ObjectKey, status: &mut HostStatus) -> Option<(State, String)> {
        let (wanted, stored) = (self.plan.wanted.get(key)?, self.secrets.get(key));
        let serving = stored.filter(|stored| stored.serves(&status.host, self.now));
        let issued_by = serving.and_then(|one| one.issuer.as_deref());
        status.issuer = match (issued_by.filter(|id| *id != ADOPTED), wanted.issuer) {
            (Some(id), _) => issuer_name(id),
            (None, Ok(Issuer::Home)) => HOME_CA.to_owned(),
            (None, Ok(Issuer::Acme)) => issuer_name(self.directory),
            (None, Err(_)) => "none".to_owned(),
        };
        let delay = self.delays.get(key);
        status.retry_at = delay.and_then(|delay| delay.retry_at);

        let is_ending = stored.is_some_and(|stored| is_about_to_expire(stored, self.now));
        let failed = match serving {
            Some(_) => State::RenewalFailed,
            None => State::Failed,
        };
        match (wanted.issuer, delay.and_then(|delay| delay.error.clone())) {
            (Err(why), _) if is_ending => Some((failed, why.to_string())),
            (Err(why), _) => Some((State::NoIssuer, why.to_string())),
            (_, Some(error)) => Some((failed, error)),
            _ if serving.is_none() => {
                status.state = State::Pending;
                None
            }
            _ if is_ending => {
                let why = "it is about to expire, and its renewal has not finished";
                Some((failed, why.to_owned()))
            }
            _ => None,
        }
    }

    /// The value of [`sampan_ingress::issuing::SHARED`].
    pub(crate) fn shared(&self) -> String {
        let is_ours = |key| (self.secrets.get(key)).is_some_and(|one| one.issuer.is_some());
        let mut text = String::new();
        for (key, wanted) in &self.plan.wanted {
            if wanted.is_shared && is_ours(key) {
                let replaced = self.plan.replaced.iter().filter(|(_, by)| *by == key);
                text += &key.name;
                text.extend(replaced.map(|(missing, _)| format!(" {missing}")));
                text.push('\n');
            }
        }
        text
    }
}
