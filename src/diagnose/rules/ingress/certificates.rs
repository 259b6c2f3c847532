//! What the issuer says of the certificates of an Ingress's hosts.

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

pub(super) fn not_issued(reader: &Reader<'_>, ingress: &Value) -> Outcome {
    if !super::is_built_in(reader, ingress).unwrap_or(false) {
        return Ok(None);
    }
    let Ok(Some(map)) = config_map(reader) else {
        return Ok(None);
    };
    let (name, namespace) = (ingress.name(), ingress.namespace());
    let mut hosts = HostStatus::list(map["data"].text(STATUS));
    hosts.retain(|host| {
        let mut routes = host.routes.iter();
        routes.any(|one| one.kind == "Ingress" && one.namespace == namespace && one.name == name)
    });
    hosts.sort_by_key(|host| !host.state.is_failure());
    for status in hosts {
        let HostStatus { host, issuer, .. } = &status;
        let secret = status.secret.as_deref().unwrap_or_default();
        let why = status.message.as_deref();
        let why = why.map(|why| format!(": {why}")).unwrap_or_default();
        let until = date(status.not_after).map(|end| format!("valid until {end}"));
        let is_named = (ingress.list("spec.tls").iter())
            .any(|tls| secret == format!("{namespace}/{}", tls.text("secretName")));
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
