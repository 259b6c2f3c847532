//! The cluster's objects for a support bundle, and the secrets that must not appear in it.
//!
//! Objects come from the database, so that a server that is down can be inspected. Two defences apply: only some kinds are
//! exported, without their free-form fields; and every secret that this machine knows is [redacted](Redactor) from all text.

mod redactor;

use std::collections::BTreeMap;

use sampan_backup::Sources;
use sampan_config::Settings;
use serde_json::Value;

pub use redactor::Redactor;

/// As `GROUP/PLURAL`. No ConfigMaps and no custom resources: they often hold passwords.
const EXPORTED: &[&str] = &[
    "apiregistration.k8s.io/apiservices",
    "apps/daemonsets",
    "apps/deployments",
    "apps/statefulsets",
    "batch/jobs",
    "coordination.k8s.io/leases",
    "core/events",
    "core/namespaces",
    "core/nodes",
    "core/persistentvolumeclaims",
    "core/persistentvolumes",
    "core/pods",
    "core/resourcequotas",
    "core/services",
    "discovery.k8s.io/endpointslices",
    "networking.k8s.io/ingresses",
    "networking.k8s.io/networkpolicies",
    "storage.k8s.io/storageclasses",
];
/// Fields in which users put anything, at any depth.
const OMITTED: &[&str] = &[
    "annotations",
    "args",
    "command",
    "env",
    "gitRepo",
    "httpHeaders",
    "managedFields",
    "mountOptions",
    "options",
    "parameters",
    "volumeAttributes",
];
/// Reasons of events and container states whose messages quote a probe's or a hook's command, or its output.
const QUOTING: &[&str] = &[
    "FailedPostStartHook",
    "FailedPreStopHook",
    "PostStartHookError",
    "ProbeWarning",
    "Unhealthy",
];
const MAX_BYTES_PER_KIND: usize = 16 << 20;

#[derive(Default)]
pub struct Inspection {
    /// One object per line, by `GROUP/PLURAL`.
    pub objects: BTreeMap<&'static str, String>,
    /// Of all kinds.
    pub counts: BTreeMap<String, u64>,
    pub redactor: Redactor,
    /// What could not be read.
    pub problems: Vec<String>,
}

pub fn inspect(settings: &Settings, sources: &Sources) -> Inspection {
    let mut inspection = Inspection::default();
    let tokens = settings.token.iter().chain(&settings.agent_token);
    let s3 = &settings.backups.s3;
    let tokens = tokens.chain(
        [&s3.access_key, &s3.secret_key, &s3.session_token]
            .into_iter()
            .filter(|key| !key.is_empty()),
    );
    tokens.for_each(|token| inspection.redactor.add_token(token));
    let identity = &settings.apiserver.identity;
    let named = [
        &settings.token_file,
        &settings.agent_token_file,
        &identity.token_auth_file,
    ];
    let server_dir = settings.server_dir();
    let own = ["token", "node-token", "agent-token"].map(|name| server_dir.join(name));
    for path in own.iter().chain(named.into_iter().flatten()) {
        let text = match sampan_util::disk::is_file(path).map_err(std::io::Error::from) {
            Ok(true) => sampan_util::file::read_text(path),
            found => found.map(|_| String::new()),
        };
        let text = text.unwrap_or_else(|error| {
            inspection.problems.push(format!(
                "the token in {} is not redacted: {error}",
                path.display()
            ));
            String::new()
        });
        for line in text.lines() {
            inspection
                .redactor
                .add_token(line.split(',').next().unwrap_or(line));
        }
    }
    if sampan_util::disk::exists(&server_dir).unwrap_or(true)
        && let Err(error) = inspection.read_store(sources)
    {
        // Events and statuses may quote the Secrets that are now unknown.
        inspection.objects.clear();
        let error = sampan_util::chain(&*error);
        inspection.problems.push(format!("datastore: {error}"));
    }
    inspection
}

impl Inspection {
    fn read_store(&mut self, sources: &Sources) -> anyhow::Result<()> {
        let server_dir = sources.data_dir.join("server");
        let store = sampan_backup::StoreCopy::open(&sources.data_dir)?;
        let keys = sampan_backup::encryption::existing_keys(
            &server_dir,
            sources.encryption_config.as_deref(),
        )?;
        store.snapshot.scan(|record| {
            let path = record.key.split('/').skip(2).take(2);
            let kind = path.collect::<Vec<_>>().join("/");
            let exported = EXPORTED.iter().find(|exported| **exported == kind);
            let object = || -> anyhow::Result<Value> {
                Ok(serde_json::from_slice(
                    &keys.open(&record.key, &record.value)?,
                )?)
            };
            if kind == "core/secrets" {
                self.redactor.add_secret(object()?)?;
            } else if let Some(kind) = exported {
                let lines = self.objects.entry(kind).or_default();
                if lines.len() < MAX_BYTES_PER_KIND {
                    let mut object = object()?;
                    omit_free_form(&mut object);
                    lines.push_str(&format!("{object}\n"));
                }
            }
            *self.counts.entry(kind).or_default() += 1;
            Ok(())
        })
    }
}

fn omit_free_form(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|name, _| !OMITTED.contains(&name.as_str()));
            let reason = fields.get("reason").and_then(Value::as_str);
            if reason.is_some_and(|reason| QUOTING.contains(&reason)) {
                fields.remove("message");
            }
            fields.values_mut().for_each(omit_free_form);
        }
        Value::Array(items) => items.iter_mut().for_each(omit_free_form),
        _ => {}
    }
}
