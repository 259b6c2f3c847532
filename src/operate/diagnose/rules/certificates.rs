//! The certificates of a route's hosts: what the issuer reports, and what a client is given.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use sampan_ingress::issuing::{
    CHECK_COMMAND, HOME_CA_NAME, HostStatus, NAME, NAMESPACE, STATUS, State,
};
use sampan_message::{Command, command};
use serde_json::Value;

use crate::facts::Query;
use crate::foreign::{self, Origin};
use crate::json::{Json, join};
use crate::kind::Kind;
use crate::probe::Certificate;
use crate::reader::{MissingFact, Need, Outcome, Reader};
use crate::report::{Finding, Layer, ROLLOUT_SECONDS};
use crate::text::{Text, offer, text};

const EXPIRY_WARNING_SECONDS: i64 = 7 * 86_400;

pub(super) fn config_map<'a>(reader: &Reader<'a>) -> Result<Option<&'a Value>, MissingFact> {
    reader.lookup((Kind::ConfigMap, NAMESPACE, NAME), Need::Detail)
}

pub(super) fn date(seconds: Option<i64>) -> Option<jiff::Timestamp> {
    jiff::Timestamp::from_second(seconds?).ok()
}

/// Only the listeners in its status count: the rules of a route leave out those that it cannot be on.
fn listens_for(gateway: &Value, host: &str) -> bool {
    let counts = |listener: &&Value| {
        let mut reported = gateway.list("status.listeners").iter();
        reported.any(|one| one["name"] == listener["name"])
    };
    let mut listeners = gateway.list("spec.listeners").iter().filter(counts);
    listeners.any(|listener| listener["hostname"] == host)
}

fn covers(secret: &Value, host: &str) -> Option<bool> {
    let pem = BASE64_STANDARD
        .decode(secret["data"]["tls.crt"].as_str()?)
        .ok()?;
    let certificate = Certificate::parse(&CertificateDer::from_pem_slice(&pem).ok()?)?;
    Some(
        certificate
            .names
            .iter()
            .any(|name| super::routes::covers(name, host)),
    )
}

/// The issuer fills a Secret that is missing, which hides that the user's own is in another namespace.
fn substitute(reader: &Reader<'_>, status: &HostStatus) -> Option<Finding> {
    let HostStatus { host, issuer, .. } = status;
    let (namespace, name) = status.secret.as_deref()?.split_once('/')?;
    if ["provided", "cert-manager"].contains(&issuer.as_str()) {
        return None;
    }
    // Many users may not list Secrets in all namespaces, which is no gap.
    let fact = reader.fact(&Query::Named(Kind::Secret, name.to_owned()), Need::Detail);
    let mut secrets = fact.ok()?.as_ref().ok()?.list("items").iter();
    let other = secrets.find(|one| {
        one.namespace() != namespace
            && one.at("metadata.labels")["app.kubernetes.io/managed-by"] != "sampan-issuer"
            && covers(one, host) == Some(true)
    })?;
    let other = other.namespace();
    let cause = format!(
        "Your TLS Secret {name} for {host} is in namespace {other}, but it must be in {namespace}, so a substitute from the {issuer} is served"
    );
    let next = command!(
        "kubectl get secret {} -n {} -o yaml   # and replace the one in {} with it",
        name,
        other,
        namespace
    );
    Some(
        Finding::new(Layer::Config, cause, next)
            .with(format!("Secret {namespace}/{name} was issued by Sampan")),
    )
}

pub(super) fn not_issued(reader: &Reader<'_>, kind: Kind, route: &Value) -> Outcome {
    let Ok(Some(map)) = config_map(reader) else {
        return Ok(None);
    };
    let own = (kind.to_string(), route.namespace(), route.name());
    let mut hosts = HostStatus::list(map["data"].text(STATUS));
    hosts.retain(|status| {
        let mut routes = status.routes.iter();
        routes.any(|one| (&one.kind, &*one.namespace, &*one.name) == (&own.0, own.1, own.2))
            && (kind != Kind::Gateway || listens_for(route, &status.host))
    });
    hosts.sort_by_key(|host| !host.state.is_failure());
    for status in hosts {
        let HostStatus { host, issuer, .. } = &status;
        let secret = status.secret.as_deref().unwrap_or_default();
        let why = status.message.as_deref();
        let why = why.map(|why| format!(": {why}")).unwrap_or_default();
        let until = date(status.not_after).map(|end| format!("valid until {end}"));
        let is_named = !secret.starts_with(&format!("{NAMESPACE}/sampan-"));
        let cause = match status.state {
            State::Failed => format!("The certificate for {host} cannot be issued{why}"),
            State::RenewalFailed => format!("The certificate for {host} cannot be renewed{why}"),
            State::Pending => format!("The certificate for {host} has not been issued yet{why}"),
            State::NoIssuer if is_named && until.is_none() => {
                let secret = secret.rsplit('/').next().unwrap_or_default();
                let hint = reader.elsewhere(Kind::Secret, route.namespace(), secret);
                format!(
                    "Secret {secret} does not exist{hint}; without it {host} gets no certificate{why}"
                )
            }
            // The compiler names the Secret's fault.
            State::Invalid => continue,
            State::NoIssuer | State::Valid => {
                if is_named && let Some(finding) = substitute(reader, &status) {
                    return Ok(Some(finding));
                }
                let until = until.unwrap_or_else(|| "none".to_owned());
                reader.note(format!(
                    "certificate for {host}: {until} (issuer: {issuer}){why}"
                ));
                continue;
            }
        };
        let retry = date(status.retry_at).map(|time| format!("next attempt at {time}"));
        let finding = Finding::new(
            Layer::Config,
            cause,
            Command::stored(&status.next_command()),
        )
        .keyed(status.problem_key());
        let finding = match status.state {
            State::Pending => finding.grace(ROLLOUT_SECONDS),
            State::RenewalFailed if status.not_after > Some(reader.facts.now) => finding.warning(),
            _ => finding,
        };
        let finding = finding.with(format!("issuer: {issuer}; Secret {secret}"));
        return Ok(Some(finding.all(until).all(retry)));
    }
    Ok(None)
}

/// These issue only through an intermediate, which the server has to send.
const PUBLIC_CAS: [&str; 7] = [
    "Let's Encrypt",
    "ZeroSSL",
    "Sectigo",
    "DigiCert",
    "GlobalSign",
    "GoDaddy",
    "Google Trust",
];
const FULL_CHAIN: &str = "put the whole chain (fullchain.pem) into tls.crt of its Secret";

/// Judges the certificate of a handshake as a browser would. A private CA may be trusted there and not here.
pub(super) fn served(
    reader: &Reader<'_>,
    title: &Text,
    host: &str,
    certificate: &Certificate,
) -> Option<Finding> {
    let Certificate {
        common_name,
        names,
        issuer,
        not_before,
        not_after,
        is_trusted,
        lacks_chain,
    } = certificate;
    let (now, time) = (reader.facts.now, |seconds: &i64| {
        date(Some(*seconds)).unwrap_or(jiff::Timestamp::MAX)
    });
    let summary = format!(
        "certificate for {}, issued by {issuer}, valid until {}",
        join(names),
        time(not_after)
    );
    let why = if common_name == sampan_ingress::FALLBACK_CERTIFICATE
        || foreign::recognize(Origin::CertificateName, common_name).is_some()
    {
        "the ingress's default certificate, as no TLS Secret covers that host".to_owned()
    } else if *not_after < now {
        format!("a certificate that has expired at {}", time(not_after))
    } else if *not_before > now {
        format!(
            "a certificate that is not valid before {}; check the clocks",
            time(not_before)
        )
    } else if !names.iter().any(|name| super::routes::covers(name, host)) {
        format!(
            "a certificate that is not valid for that name, but for: {}",
            join(names)
        )
    } else if let Some((_, explanation)) = foreign::recognize(Origin::CertificateIssuer, issuer) {
        format!("a certificate from {explanation}")
    } else if *lacks_chain && PUBLIC_CAS.iter().any(|name| issuer.contains(name)) {
        format!(
            "a certificate without that of its issuer, which curl and apps refuse: {FULL_CHAIN}"
        )
    } else {
        // Short-lived certificates are always close to their end.
        if not_after - now < EXPIRY_WARNING_SECONDS.min(not_after.saturating_sub(*not_before) / 10)
        {
            reader.doubt(format!(
                "the certificate for {host} expires at {}",
                time(not_after)
            ));
        }
        if !is_trusted && !issuer.contains(HOME_CA_NAME) {
            if *lacks_chain && reader.url.is_some() {
                reader.doubt(format!("the certificate for {host} comes without that of its issuer {issuer}; unless that is a root that your devices trust, {FULL_CHAIN}"));
            }
            reader.mark_unchecked(format!("whether browsers trust the certificate for {host} (this machine does not: its issuer {issuer} is private or self-signed, or the chain is incomplete)"));
        }
        if !is_trusted && issuer.contains(HOME_CA_NAME) && reader.url.is_some() {
            reader.mark_unchecked(text!("whether your browser trusts the home CA, which has issued the certificate for {host} (this machine does not; see {})", offer(reader.typed("sampan certificate home-ca"))));
        }
        reader.note(summary);
        return None;
    };
    Some(
        Finding::new(
            Layer::Config,
            text!("{} serves {host} with {why}", title),
            CHECK_COMMAND,
        )
        .with(summary),
    )
}
