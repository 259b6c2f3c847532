//! A trial restore: a copy of a cluster that its owner can inspect, and that has no effect on the real one.
//! See `docs/decisions/0360-trial-restores-and-unclaimed-data.md`.

use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::Context as _;
use sampan_config::{Role, Settings, Sources};
use sampan_pki::files::write_atomic;
use sampan_types::backup::TrialResult;
use sampan_util::disk;
use serde::{Deserialize, Serialize};

/// In the server directory. It makes the server a trial, whatever its record holds, and arrives and leaves with the restored state.
const DIRECTORY: &str = "trial";
const RECORD: &str = "record.json";
const FORMAT: u32 = 1;
/// How a trial ends.
pub const WAY_OUT: &str = "`sampan uninstall --purge` removes the trial; `sampan restore` without --trial replaces it with a real restore";

/// Whether the data directory holds a trial. With settings at hand, ask [`Settings::is_trial`], which is decided once.
pub fn is_active(data_dir: &Path) -> Result<bool, disk::Error> {
    let directory = data_dir.join("server").join(DIRECTORY);
    Ok(sampan_data_dir::unless_foreign(disk::entry(&directory))?.is_some())
}

/// The settings in effect on this data directory: those that were given, unless it holds a trial.
pub fn confine(given: Settings) -> Result<Settings, disk::Error> {
    if is_active(&given.data_dir)? {
        Ok(settings_of_trial(given))
    } else {
        Ok(given)
    }
}

/// A single server without a node, for the administrator on this machine alone. Only the options that are named here carry over, so
/// that one which is added later is off in a trial.
fn settings_of_trial(given: Settings) -> Settings {
    let loopback = given.bind_addresses.iter().find(|ip| ip.is_loopback());
    let mut settings = Settings {
        bind_addresses: vec![loopback.copied().unwrap_or(Ipv4Addr::LOCALHOST.into())],
        disable_agent: true,
        is_trial: true,
        data_dir: given.data_dir,
        https_listen_port: given.https_listen_port,
        certificate_lifetime: given.certificate_lifetime,
        node_name: given.node_name,
        cluster_cidrs: given.cluster_cidrs,
        service_cidrs: given.service_cidrs,
        service_node_ports: given.service_node_ports,
        cluster_dns: given.cluster_dns,
        cluster_domain: given.cluster_domain,
        flannel_backend: given.flannel_backend,
        write_kubeconfig: given.write_kubeconfig,
        write_kubeconfig_mode: given.write_kubeconfig_mode,
        debug: given.debug,
        ..defaults()
    };
    settings.apiserver.encryption = given.apiserver.encryption;
    settings.apiserver.beta_apis = given.apiserver.beta_apis;
    // No authorizer is asked about `system:masters`. Join tokens and the certificates of nodes get nothing.
    settings.apiserver.access.modes = vec!["AlwaysDeny".to_owned()];
    settings.apiserver.admission.disabled_plugins =
        vec!["MutatingAdmissionWebhook", "ValidatingAdmissionWebhook"];
    settings
}

fn defaults() -> Settings {
    let nothing = Sources {
        flags: &[],
        environment: &|_| None,
        files: &[],
    };
    let (settings, _) = sampan_config::resolve_leniently(Role::Server, &nothing);
    settings
}

/// What a trial has restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TrialRecord {
    format: u32,
    /// The backup, in words.
    pub origin: String,
    pub claims: Vec<TrialClaim>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TrialClaim {
    /// `NAMESPACE/NAME`.
    pub claim: String,
    pub result: TrialResult,
}

impl TrialRecord {
    pub fn new(origin: String, claims: Vec<TrialClaim>) -> Self {
        Self {
            format: FORMAT,
            origin,
            claims,
        }
    }

    pub fn read(data_dir: &Path) -> anyhow::Result<Self> {
        let path = data_dir.join("server").join(DIRECTORY).join(RECORD);
        let record = disk::read_record(&path, FORMAT.into())?;
        record.with_context(|| format!("{} is missing", path.display()))
    }

    pub fn write(&self, data_dir: &Path) -> anyhow::Result<()> {
        let directory = data_dir.join("server").join(DIRECTORY);
        sampan_pki::files::create_private_dir(&directory)?;
        Ok(write_atomic(
            &directory.join(RECORD),
            &serde_json::to_vec(self)?,
            0o600,
        )?)
    }
}

impl std::fmt::Display for TrialClaim {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "claim {}: ", self.claim)?;
        match &self.result {
            TrialResult::Pending => {
                out.write_str("not tried yet; if `sampan restore` has ended, run it again")
            }
            TrialResult::Restored { snapshot, path } => {
                write!(out, "restored {snapshot} to {}", path.display())
            }
            TrialResult::Verified { snapshot } => write!(
                out,
                "verified {snapshot}; this machine has no space to store it"
            ),
            TrialResult::Skipped { reason } => write!(out, "NO DATA: {reason}"),
            TrialResult::Failed { error } => write!(out, "FAILED: {error}"),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn a_trial_keeps_no_option_that_reaches_another_machine() {
        let mut given = defaults();
        for (name, value) in [
            ("server", "https://192.0.2.1:6443"),
            ("cluster-init", "true"),
            ("datastore-endpoint", "https://192.0.2.1:2379"),
            ("bind-address", "192.0.2.2"),
            ("api-vip", "192.0.2.3"),
            ("lb-pool", "192.0.2.8-192.0.2.9"),
            ("etcd-s3", "true"),
            ("token", "a-token-of-the-cluster"),
        ] {
            (sampan_config::options::find(name).unwrap().apply)(&mut given, value).unwrap();
        }
        given.apiserver.audit.webhook.kubeconfig = Some("/audit".into());
        given.apiserver.identity.webhook.kubeconfig = Some("/tokens".into());
        given.apiserver.access.webhook.kubeconfig = Some("/access".into());

        let confined = settings_of_trial(given);
        assert!(confined.server.is_none() && !confined.cluster_init && !confined.etcd.is_set());
        assert!(confined.api_vip.is_none() && confined.lb_pool.is_empty());
        assert!(confined.token.is_none() && !confined.backups.s3.is_enabled);
        assert_eq!(confined.apiserver, settings_of_trial(defaults()).apiserver);
        assert!(confined.disable_agent && confined.bind_addresses == [Ipv4Addr::LOCALHOST]);
    }

    #[test]
    fn format_1_is_read() {
        let stored = json!({"format": 1, "origin": "a backup", "claims": [
            {"claim": "a/b", "result": {"state": "pending"}},
            {"claim": "a/c", "result": {"state": "restored", "snapshot": "s", "path": "/p"}},
            {"claim": "a/d", "result": {"state": "verified", "snapshot": "s"}},
            {"claim": "a/e", "result": {"state": "skipped", "reason": "r"}},
            {"claim": "a/f", "result": {"state": "failed", "error": "e"}},
        ]});
        let record: TrialRecord = serde_json::from_value(stored.clone()).unwrap();
        assert_eq!(json!(record), stored);
    }

    #[test]
    fn a_marker_that_cannot_be_read_starts_no_real_server() {
        let scratch =
            sampan_data_dir::Scratch::create(&std::env::temp_dir(), "sampan-trial").unwrap();
        let server_dir = scratch.path.join("server");
        let confined = || {
            confine(Settings {
                data_dir: scratch.path.clone(),
                ..defaults()
            })
        };
        assert!(!confined().unwrap().is_trial);

        std::os::unix::fs::symlink("server", &server_dir).unwrap();
        let error = confined().unwrap_err().to_string();
        assert!(error.contains("server/trial"), "{error}");

        std::fs::remove_file(&server_dir).unwrap();
        std::fs::create_dir_all(server_dir.join(DIRECTORY)).unwrap();
        assert!(confined().unwrap().is_trial);
    }
}
