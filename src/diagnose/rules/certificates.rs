//! What the issuer says of the certificates of a route's hosts.

use sampan_ingress::issuing::{HostStatus, NAME, NAMESPACE, STATUS, State};
use serde_json::Value;

use crate::json::Json;
use crate::kind::Kind;
use crate::reader::{Need, Outcome, Reader, Unseen};
use crate::report::{Finding, Layer};

pub(super) fn config_map<'a>(reader: &Reader<'a>) -> Result<Option<&'a Value>, Unseen> {
    reader.lookup((Kind::ConfigMap, NAMESPACE, NAME), Need::Detail)
}

fn date(seconds: Option<i64>) -> Option<jiff::Timestamp> {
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
                format!("Secret {secret} does not exist, and {host} gets no certificate{why}")
            }
            // The compiler names the Secret's fault.
            State::Invalid => continue,
            State::NoIssuer | State::Valid => {
                let until = until.unwrap_or_else(|| "none".to_owned());
                reader.note(format!(
                    "certificate for {host}: {until} (issuer: {issuer}){why}"
                ));
                continue;
            }
        };
        let retry = date(status.retry_at).map(|time| format!("next attempt at {time}"));
        let finding = Finding::new(Layer::Config, cause, "sudo sampan certificate check");
        let finding = finding.with(format!("issuer: {issuer}; Secret {secret}"));
        return Ok(Some(finding.all(until).all(retry)));
    }
    Ok(None)
}
