//! The fields of k3s that our CRDs give no type, and the warnings about those that have no effect. Pure.

use std::time::Duration;

use sampan_util::duration::{self, Syntax};
use serde_json::Value;

use super::command::MAX_RUN_TIME;
use super::resources::{HelmChart, HelmChartConfig, Values};

const NO_JOB: &str = "helm runs on the server, not in a Job";
const NO_REINSTALL: &str = "uninstalling would delete the chart's volumes, so a failed release is upgraded again, as with `retry`";

#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct Options {
    /// `None` is `auto`.
    pub(super) server_side: Option<bool>,
    pub(super) force_conflicts: bool,
    /// A failed release is left to the administrator.
    pub(super) aborts: bool,
    /// Retries after the first failure.
    pub(super) back_off_limit: Option<u64>,
    pub(super) stores_in_config_maps: bool,
    pub(super) ca_config_map: Option<String>,
    pub(super) warnings: Vec<String>,
}

impl Options {
    /// The HelmChartConfig's fields win.
    pub(super) fn of(chart: &HelmChart, config: Option<&HelmChartConfig>) -> Self {
        let mut options = Self::default();
        options.read("spec", &chart.spec.values, Self::chart_field);
        if let Some(config) = config {
            options.read("HelmChartConfig spec", &config.spec, Self::shared_field);
        }
        if let Some(used) = chart.stored_in_config_maps()
            && std::mem::replace(&mut options.stores_in_config_maps, used) != used
        {
            options.warn("spec.driver", "it cannot change after the first install");
        }
        let timeout = duration::parse(&chart.spec.timeout, Syntax::Go).unwrap_or(Duration::ZERO);
        if timeout > MAX_RUN_TIME {
            let message = "spec.timeout is more than an hour, after which helm is stopped";
            options.warnings.push(message.to_owned());
        }
        options
    }

    pub(super) fn warn(&mut self, field: &str, reason: &str) {
        self.warnings.push(format!("{field} is ignored: {reason}"));
    }

    fn read(
        &mut self,
        prefix: &str,
        values: &Values,
        apply: fn(&mut Self, &str, &Value) -> Result<(), &'static str>,
    ) {
        let is_set = |value: &Value| !value.is_null() && value != "";
        for (name, value) in values.other.iter().filter(|(_, value)| is_set(value)) {
            if let Err(reason) = apply(self, name, value) {
                self.warn(&format!("{prefix}.{}", shown(name)), reason);
            }
        }
        for secret in &values.values_secrets {
            let field = format!("{prefix}.valuesSecrets[{}]", secret.name);
            if secret.keys.is_empty() {
                self.warn(&field, "it lists no keys");
            }
            for (name, value) in &secret.other {
                if name != "ignoreUpdates" || !value.is_boolean() {
                    let reason = "expected name, keys, and ignoreUpdates: true or false";
                    self.warn(&format!("{field}.{}", shown(name)), reason);
                }
            }
        }
    }

    fn chart_field(&mut self, name: &str, value: &Value) -> Result<(), &'static str> {
        match (name, value.as_str()) {
            // No chart needs a node or the pod network to be installed.
            ("bootstrap", _) | ("helmVersion", Some("v3")) | ("driver", Some("secret")) => {}
            ("helmVersion", _) => return Err("the server's helm executable is used"),
            ("jobImage" | "podSecurityContext" | "securityContext", _) => return Err(NO_JOB),
            ("driver", Some("configmap")) => self.stores_in_config_maps = true,
            ("driver", _) => return Err("expected secret or configmap"),
            ("backOffLimit", _) => {
                self.back_off_limit = Some(value.as_u64().ok_or("expected a number")?);
            }
            ("repoCAConfigMap", _) => {
                let name = value["name"].as_str().ok_or("expected {name: NAME}")?;
                self.ca_config_map = Some(name.to_owned());
            }
            _ => self.shared_field(name, value)?,
        }
        Ok(())
    }

    fn shared_field(&mut self, name: &str, value: &Value) -> Result<(), &'static str> {
        let boolean = value.as_bool().or_else(|| value.as_str()?.parse().ok());
        match (name, value.as_str()) {
            ("forceConflicts", _) => {
                self.force_conflicts = boolean.ok_or("expected true or false")?;
            }
            ("serverSide", Some("auto")) => self.server_side = None,
            ("serverSide", _) => {
                self.server_side = Some(boolean.ok_or("expected true, false or auto")?);
            }
            ("failurePolicy", Some(policy @ ("abort" | "retry" | "reinstall"))) => {
                self.aborts = policy == "abort";
                if policy == "reinstall" {
                    return Err(NO_REINSTALL);
                }
            }
            ("failurePolicy", _) => return Err("expected abort, retry or reinstall"),
            _ => return Err("there is no such field"),
        }
        Ok(())
    }
}

fn shown(name: &str) -> String {
    sampan_yaml::redact::key(name, &format!("{name}:"))
}
