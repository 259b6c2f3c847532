//! Parses a `PodSecurityConfiguration`: the defaults for unlabelled namespaces, and the exemptions. Pure.

use std::collections::BTreeSet;

use sampan_api::field::{ErrorList, Path};
use serde::Deserialize;

use super::policy::{LATEST, Level, LevelVersion, Policy, level, version};
use crate::configuration;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Configuration {
    pub(super) defaults: Policy,
    pub(super) exempt: Exemptions,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Exemptions {
    pub(super) usernames: Vec<String>,
    pub(super) namespaces: Vec<String>,
    pub(super) runtime_classes: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Document {
    defaults: Defaults,
    exemptions: Exemptions,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
struct Defaults {
    enforce: String,
    enforce_version: String,
    audit: String,
    audit_version: String,
    warn: String,
    warn_version: String,
}

impl Default for Configuration {
    fn default() -> Self {
        let privileged = LevelVersion {
            level: Level::Privileged,
            version: LATEST,
        };
        Self {
            defaults: Policy {
                enforce: privileged,
                audit: privileged,
                warn: privileged,
            },
            exempt: Exemptions::default(),
        }
    }
}

impl Configuration {
    pub fn parse(text: &str) -> Result<Self, String> {
        let group = "pod-security.admission.config.k8s.io";
        let versions = ["v1", "v1beta1", "v1alpha1"].map(|version| format!("{group}/{version}"));
        let versions = versions.each_ref().map(String::as_str);
        let found: Document = configuration::strict(text, "PodSecurityConfiguration", &versions)?;
        let mut errors = ErrorList::new();
        let said = &found.defaults;
        let defaults = Policy {
            enforce: default("enforce", &said.enforce, &said.enforce_version, &mut errors),
            audit: default("audit", &said.audit, &said.audit_version, &mut errors),
            warn: default("warn", &said.warn, &said.warn_version, &mut errors),
        };
        found.exemptions.check(&mut errors);
        if !errors.is_empty() {
            return Err(errors.aggregate());
        }
        Ok(Self {
            defaults,
            exempt: found.exemptions,
        })
    }
}

fn default(mode: &str, wanted: &str, of: &str, errors: &mut ErrorList) -> LevelVersion {
    let root = Path::new("defaults");
    let or = |text: &str, default: &'static str| match text {
        "" => default.to_owned(),
        some => some.to_owned(),
    };
    let (wanted, of) = (or(wanted, "privileged"), or(of, "latest"));
    let level = level(&wanted).unwrap_or_else(|| {
        let why = "must be one of privileged, baseline, restricted";
        errors.invalid(&root.child(mode), wanted.as_str(), why);
        Level::Restricted
    });
    let version = version(&of).unwrap_or_else(|| {
        let name = format!("{mode}-version");
        let why = "must be \"latest\" or \"v1.x\"";
        errors.invalid(&root.child(&name), of.as_str(), why);
        LATEST
    });
    LevelVersion { level, version }
}

impl Exemptions {
    fn check(&self, errors: &mut ErrorList) {
        let root = Path::new("exemptions");
        for (name, list) in [
            ("usernames", &self.usernames),
            ("namespaces", &self.namespaces),
            ("runtimeClasses", &self.runtime_classes),
        ] {
            let path = root.child(name);
            let mut seen = BTreeSet::new();
            for (index, one) in list.iter().enumerate() {
                if one.is_empty() {
                    errors.invalid(&path.index(index), "", "must not be empty");
                } else if !seen.insert(one) {
                    errors.duplicate(&path.index(index), one.as_str());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn read(rest: &str) -> Result<Configuration, String> {
        Configuration::parse(&format!(
            "{{apiVersion: pod-security.admission.config.k8s.io/v1, kind: PodSecurityConfiguration, {rest}}}"
        ))
    }

    #[test]
    fn what_is_not_said_is_privileged() {
        let found = read("defaults: {enforce: baseline, audit-version: v1.30}, exemptions: {namespaces: [kube-system]}").unwrap();
        assert_eq!(found.defaults.enforce.to_string(), "baseline:latest");
        assert_eq!(found.defaults.audit.to_string(), "privileged:v1.30");
        assert_eq!(found.exempt.namespaces, ["kube-system"]);
        assert_eq!(read("exemptions: {}").unwrap(), Configuration::default());
    }

    #[test]
    fn faults_are_told_where_they_are() {
        let refused =
            read("defaults: {warn: strict}, exemptions: {usernames: [a, a]}").unwrap_err();
        assert!(
            refused.contains("defaults.warn: Invalid value: \"strict\""),
            "{refused}"
        );
        assert!(
            refused.contains("exemptions.usernames[1]: Duplicate value: \"a\""),
            "{refused}"
        );
        assert!(
            read("exemptions: {users: []}")
                .unwrap_err()
                .contains("unknown field")
        );
    }
}
