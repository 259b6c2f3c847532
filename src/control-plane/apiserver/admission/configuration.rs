//! Per-plugin settings from an `AdmissionConfiguration`. Pure, except for reading the files that it references.

use std::path::{Path, PathBuf};

use sampan_api::field::{ErrorList, Path as FieldPath};
use sampan_api::quota::Limited;
use serde::Deserialize;
use serde_json::Value;

use super::{event_rate_limit, pod_security};
use crate::configuration;

/// The settings of the plugins that take any.
#[derive(Debug, Default)]
pub struct Configuration {
    pub(super) pod_security: pod_security::Configuration,
    /// The resources that require a covering ResourceQuota.
    pub(super) limited: Vec<Limited>,
    pub(super) event_limits: Vec<event_rate_limit::Limit>,
    /// From the server's options, not from the file.
    pub tolerations: super::DefaultTolerationSeconds,
    /// The names of the plugins that the server's options turn off.
    pub disabled: Vec<&'static str>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Document {
    plugins: Vec<Plugin>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Plugin {
    name: String,
    /// Relative to the directory of the configuration file.
    path: PathBuf,
    configuration: Option<Value>,
}

impl Configuration {
    /// Whether the file has limits for `EventRateLimit`.
    pub fn has_event_limits(&self) -> bool {
        !self.event_limits.is_empty()
    }

    /// `read` loads a referenced file.
    pub fn parse(
        text: &str,
        folder: &Path,
        read: impl Fn(&Path) -> Result<String, String>,
    ) -> Result<Self, String> {
        let versions = ["apiserver.config.k8s.io/v1", "apiserver.k8s.io/v1alpha1"];
        let found: Document = configuration::strict(text, "AdmissionConfiguration", &versions)?;
        let mut all = Self::default();
        for plugin in found.plugins {
            let text = match plugin.configuration {
                Some(inner) => inner.to_string(),
                None if plugin.path.as_os_str().is_empty() => continue,
                None => read(&folder.join(&plugin.path))?,
            };
            let place = |why: String| format!("plugin {}: {why}", plugin.name);
            match plugin.name.as_str() {
                "PodSecurity" => {
                    all.pod_security = pod_security::Configuration::parse(&text).map_err(place)?;
                }
                event_rate_limit::NAME => {
                    all.event_limits = event_rate_limit::parse(&text).map_err(place)?
                }
                "ResourceQuota" => all.limited = limited(&text).map_err(place)?,
                _ => return Err(place("this plugin takes no configuration".to_owned())),
            }
        }
        Ok(all)
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Quotas {
    limited_resources: Vec<Limited>,
}

/// Parses a `ResourceQuotaConfiguration`.
fn limited(text: &str) -> Result<Vec<Limited>, String> {
    let versions = ["apiserver.config.k8s.io/v1"];
    let found: Quotas = configuration::strict(text, "ResourceQuotaConfiguration", &versions)?;
    let mut errors = ErrorList::new();
    for (index, rule) in found.limited_resources.iter().enumerate() {
        if rule.resource.is_empty() {
            let path = FieldPath::new("limitedResources");
            errors.required(&path.index(index).child("resource"), "");
        }
    }
    match errors.is_empty() {
        true => Ok(found.limited_resources),
        false => Err(errors.aggregate()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const POD_SECURITY: &str = "{apiVersion: pod-security.admission.config.k8s.io/v1, kind: PodSecurityConfiguration, defaults: {enforce: baseline}}";

    fn read(plugins: &str) -> Result<Configuration, String> {
        let text = format!(
            "{{apiVersion: apiserver.config.k8s.io/v1, kind: AdmissionConfiguration, plugins: [{plugins}]}}"
        );
        Configuration::parse(&text, Path::new("/etc"), |path| match path.to_str() {
            Some("/etc/pods.yaml") => Ok(POD_SECURITY.to_owned()),
            _ => Err(format!("no {}", path.display())),
        })
    }

    #[test]
    fn plugins_are_told_here_or_in_a_file_of_their_own() {
        let here = read(&format!(
            "{{name: PodSecurity, configuration: {POD_SECURITY}}}"
        ));
        let there = read("{name: PodSecurity, path: pods.yaml}");
        assert_eq!(here.unwrap().pod_security, there.unwrap().pod_security);
        assert!(
            read("{name: PodSecurity, path: other.yaml}")
                .unwrap_err()
                .contains("/etc/other.yaml")
        );
        let quotas = |rules: &str| {
            let kind = "apiVersion: apiserver.config.k8s.io/v1, kind: ResourceQuotaConfiguration";
            let found = read(&format!(
                "{{name: ResourceQuota, configuration: {{{kind}, limitedResources: [{rules}]}}}}"
            ));
            found.map(|all| all.limited)
        };
        let found = quotas("{resource: pods, matchContains: [cpu]}").unwrap();
        assert_eq!(found[0].match_contains, ["cpu"]);
        assert_eq!(
            quotas("{matchContains: [cpu]}").unwrap_err(),
            "plugin ResourceQuota: limitedResources[0].resource: Required value"
        );
        assert_eq!(
            read("{name: Sails, configuration: {}}").unwrap_err(),
            "plugin Sails: this plugin takes no configuration"
        );
    }
}
