//! Parses the Pod Security levels and versions in a namespace's labels.

use std::fmt;

use sampan_api::field::{ErrorList, Path};
use sampan_api::meta::{at, text};
use serde_json::Value;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Level {
    Privileged,
    Baseline,
    Restricted,
}

const LEVELS: [(&str, Level); 3] = [
    ("privileged", Level::Privileged),
    ("baseline", Level::Baseline),
    ("restricted", Level::Restricted),
];

/// The minor version; all are of major version 1.
pub(super) type Version = u64;
pub(super) const LATEST: Version = Version::MAX;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LevelVersion {
    pub(super) level: Level,
    pub(super) version: Version,
}

impl fmt::Display for LevelVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = LEVELS.iter().find(|row| row.1 == self.level);
        f.write_str(level.map_or("", |row| row.0))?;
        match self.version {
            LATEST => f.write_str(":latest"),
            minor => write!(f, ":v1.{minor}"),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Policy {
    pub(super) enforce: LevelVersion,
    pub(super) audit: LevelVersion,
    pub(super) warn: LevelVersion,
}

pub(super) const PREFIX: &str = "pod-security.kubernetes.io/";

pub(super) fn level(text: &str) -> Option<Level> {
    let row = LEVELS.iter().find(|row| row.0 == text);
    row.map(|row| row.1)
}

pub(super) fn version(text: &str) -> Option<Version> {
    if text == "latest" {
        return Some(LATEST);
    }
    let minor = text.strip_prefix("v1.")?;
    let plain = minor == "0" || !minor.starts_with('0');
    let digits = plain && minor.bytes().all(|byte| byte.is_ascii_digit());
    digits
        .then(|| minor.parse().ok())
        .flatten()
        .filter(|minor| i64::try_from(*minor).is_ok())
}

impl Policy {
    /// A namespace's policy and the errors in its labels. An invalid level means `restricted` for `enforce`, and
    /// `privileged` for `audit` and `warn`.
    pub(super) fn of(namespace: &Value, defaults: &Self) -> (Self, ErrorList) {
        let mut errors = ErrorList::new();
        let mut mode = |name: &str, default: LevelVersion, unreadable: Level| {
            one(namespace, (name, default), unreadable, &mut errors)
        };
        let enforce = mode("enforce", defaults.enforce, Level::Restricted);
        let audit = mode("audit", defaults.audit, Level::Privileged);
        let mut warn = mode("warn", defaults.warn, Level::Privileged);
        // Without a `warn` label, warn about whatever would be rejected.
        let enforced = level(label(namespace, "enforce").unwrap_or_default());
        if label(namespace, "warn").is_none() && enforced.is_some_and(|level| level > warn.level) {
            warn.level = enforce.level;
            if label(namespace, "warn-version").is_none() {
                warn.version = enforce.version;
            }
        }
        let policy = Self {
            enforce,
            audit,
            warn,
        };
        (policy, errors)
    }

    pub(super) fn is_privileged(&self) -> bool {
        [self.enforce, self.audit, self.warn]
            .iter()
            .all(|one| one.level == Level::Privileged)
    }
}

impl Policy {
    /// Formats the modes that the namespace's labels set to a level other than `privileged`.
    pub(super) fn describe(&self, namespace: &Value) -> String {
        let modes = [
            ("enforce", self.enforce),
            ("audit", self.audit),
            ("warn", self.warn),
        ];
        let said = modes.into_iter().filter(|(name, wanted)| {
            let version = format!("{name}-version");
            wanted.level != Level::Privileged
                && (label(namespace, name).is_some() || label(namespace, &version).is_some())
        });
        let said = said.map(|(name, wanted)| format!("{name}={wanted}"));
        said.collect::<Vec<_>>().join(", ")
    }
}

fn label<'v>(namespace: &'v Value, name: &str) -> Option<&'v str> {
    let key = format!("{PREFIX}{name}");
    let labels = ["metadata", "labels", &key];
    match at(namespace, &labels) {
        Value::Null => None,
        _ => Some(text(namespace, &labels)),
    }
}

/// Parses the level and version labels of one mode.
fn one(
    namespace: &Value,
    (mode, default): (&str, LevelVersion),
    unreadable: Level,
    errors: &mut ErrorList,
) -> LevelVersion {
    let mut wanted = default;
    let mut fault = |name: &str, value: &str, why: &str| {
        let labels = Path::new("metadata.labels");
        errors.invalid(&labels.key(&format!("{PREFIX}{name}")), value, why);
    };
    if let Some(value) = label(namespace, mode) {
        wanted.level = level(value).unwrap_or_else(|| {
            fault(
                mode,
                value,
                "must be one of privileged, baseline, restricted",
            );
            unreadable
        });
    }
    let name = format!("{mode}-version");
    if let Some(value) = label(namespace, &name) {
        wanted.version = version(value).unwrap_or_else(|| {
            fault(&name, value, "must be \"latest\" or \"v1.x\"");
            LATEST
        });
    }
    wanted
}

#[cfg(test)]
mod tests {
    use super::super::Configuration;
    use super::*;
    use serde_json::json;

    fn policy(labels: &[(&str, &str)]) -> (Policy, ErrorList) {
        let mut namespace = json!({"metadata": {"labels": {}}});
        for (name, value) in labels {
            namespace["metadata"]["labels"][format!("{PREFIX}{name}")] = json!(value);
        }
        Policy::of(&namespace, &Configuration::default().defaults)
    }

    #[test]
    fn what_is_enforced_is_warned_about() {
        let (policy, _) = policy(&[("enforce", "baseline"), ("enforce-version", "v1.24")]);
        assert_eq!(policy.warn.to_string(), "baseline:v1.24");
        assert_eq!(policy.audit.to_string(), "privileged:latest");
    }

    #[test]
    fn unreadable_labels() {
        let (policy, errors) = policy(&[("enforce", "strict"), ("warn-version", "1.2")]);
        assert_eq!(policy.enforce.to_string(), "restricted:latest");
        assert_eq!(policy.warn.level, Level::Privileged);
        assert_eq!(
            errors.aggregate(),
            "[metadata.labels[pod-security.kubernetes.io/enforce]: Invalid value: \"strict\": must be one of privileged, baseline, restricted, \
             metadata.labels[pod-security.kubernetes.io/warn-version]: Invalid value: \"1.2\": must be \"latest\" or \"v1.x\"]"
        );
    }

    #[test]
    fn versions() {
        for (text, expected) in [
            ("latest", Some(LATEST)),
            ("v1.0", Some(0)),
            ("v1.36", Some(36)),
            ("v1.", None),
            ("v1.036", None),
            ("v2.1", None),
            ("v1.18446744073709551615", None),
        ] {
            assert_eq!(version(text), expected, "{text}");
        }
    }

    #[test]
    fn a_namespace_without_labels_has_the_defaults() {
        let defaults = policy(&[("enforce", "restricted"), ("warn", "baseline")]).0;
        assert!(Policy::of(&json!({}), &defaults).0 == defaults);
    }
}
