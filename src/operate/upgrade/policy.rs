//! Which executables this machine accepts. Pure; nothing is unpacked or run before it has agreed.

use sampan_cluster::release::{SIGNATURE, checksums, executable_names, own_architecture};
use sampan_installer::signature::{KEY_FILE, Keys, SignatureError, Version};

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub(super) enum Rejection {
    #[error(
        "{0}. This machine accepts only releases that are signed with its key ({KEY_FILE}): name one, or run `sampan upgrade \
         --allow-unsigned` here"
    )]
    Unsigned(Unsigned),
    #[error(
        "version {new} is older than the installed {installed}: to go back, run `sampan upgrade --allow-downgrade` on this machine"
    )]
    Older { new: Version, installed: Version },
    #[error(
        "{name} does not match its SHA-256 checksum: it is truncated, corrupt or another file (it has {actual})"
    )]
    Checksum { name: String, actual: String },
}

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub(super) enum Unsigned {
    #[error("the executable is not signed: that needs both SHA256SUMS and {SIGNATURE} beside it")]
    Missing,
    #[error("the release cannot be verified: {0}")]
    Invalid(SignatureError),
    #[error("the executable is not signed: the signed checksums are those of other files")]
    NotCovered,
}

/// The files that describe a release, as far as the source has them.
#[derive(Default)]
pub(super) struct Index {
    pub(super) sums: Option<Vec<u8>>,
    pub(super) signature: Option<String>,
}

impl Index {
    /// Checksum and name.
    pub(super) fn files(&self) -> Vec<(String, String)> {
        checksums(&String::from_utf8_lossy(
            self.sums.as_deref().unwrap_or_default(),
        ))
    }

    pub(super) fn checksum(&self, name: &str) -> Option<String> {
        let listed = self.files().into_iter().find(|(_, listed)| listed == name);
        listed.map(|(sum, _)| sum)
    }
}

#[derive(Default)]
pub(super) struct Policy {
    pub(super) keys: Option<Keys>,
    pub(super) installed: Option<Version>,
    pub(super) sha256: Option<String>,
    pub(super) allow_unsigned: bool,
    pub(super) allow_downgrade: bool,
}

impl Policy {
    /// The signed checksums of this architecture's executable, packed or not; `None` if no signature is required.
    pub(super) fn signed_checksums(&self, index: &Index) -> Result<Option<Vec<String>>, Rejection> {
        let Some(keys) = self.keys.as_ref().filter(|_| !self.allow_unsigned) else {
            return Ok(None);
        };
        let both = index.sums.as_ref().zip(index.signature.as_ref());
        let (sums, signature) = both.ok_or(Rejection::Unsigned(Unsigned::Missing))?;
        let signed = keys.verify(sums, signature);
        let signed = signed.map_err(|error| Rejection::Unsigned(Unsigned::Invalid(error)))?;
        self.check_version(signed.version)?;
        let names = executable_names(own_architecture());
        let all = index.files().into_iter().chain(signed.unpacked);
        let own = all.filter(|(_, name)| names.contains(name));
        Ok(Some(own.map(|(sum, _)| sum).collect()))
    }

    /// `actual` is the file's checksum, and `listed` what the source says that it should be.
    pub(super) fn check_file(
        &self,
        name: &str,
        actual: &str,
        listed: Option<&str>,
        signed: Option<&[String]>,
    ) -> Result<(), Rejection> {
        let expected = self.sha256.as_deref().or(listed);
        if expected.is_some_and(|expected| !actual.eq_ignore_ascii_case(expected.trim())) {
            let (name, actual) = (name.to_owned(), actual.to_owned());
            return Err(Rejection::Checksum { name, actual });
        }
        match signed.is_none_or(|sums| sums.iter().any(|sum| sum == actual)) {
            true => Ok(()),
            false => Err(Rejection::Unsigned(Unsigned::NotCovered)),
        }
    }

    /// An old release keeps its valid signature, and its known bugs.
    pub(super) fn check_version(&self, new: Version) -> Result<(), Rejection> {
        let applies = self.keys.is_some() && !self.allow_downgrade;
        match self.installed.clone() {
            Some(installed) if applies && new.cmp_precedence(&installed).is_lt() => {
                Err(Rejection::Older { new, installed })
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn with_key() -> Policy {
        let key = "RWQstLWrQPD9jC1No259wLxCbAvKcnKO9SdtVnRs/ze/rRMpX+QfK0gP";
        Policy {
            keys: Some(Keys::parse(key, "test").unwrap()),
            installed: Some(Version::new(0, 10, 0)),
            ..Policy::default()
        }
    }

    #[test]
    fn a_key_rules_out_older_versions() {
        let accepts =
            |policy: &Policy, new: &str| policy.check_version(new.parse().unwrap()).is_ok();
        let mut policy = with_key();
        for (new, expected) in [
            ("0.9.9", false),
            ("0.10.0-rc.1", false),
            ("0.10.0", true),
            ("1.0.0-rc.1", true),
        ] {
            assert_eq!(accepts(&policy, new), expected, "{new}");
        }
        policy.allow_unsigned = true;
        assert!(!accepts(&policy, "0.9.9"));
        policy.allow_downgrade = true;
        assert!(accepts(&policy, "0.9.9"));
        (policy.keys, policy.allow_downgrade) = (None, false);
        assert!(accepts(&policy, "0.9.9"));
    }

    #[test]
    fn neither_a_checksum_nor_a_signature_stands_in_for_the_other() {
        let mut policy = with_key();
        policy.sha256 = Some("AB\n".to_owned());
        let missing = Rejection::Unsigned(Unsigned::Missing);
        assert_eq!(policy.signed_checksums(&Index::default()), Err(missing));
        let check = |actual, signed: &str| {
            policy.check_file("f", actual, Some(actual), Some(&[signed.to_owned()]))
        };
        assert_eq!(check("ab", "ab"), Ok(()));
        assert_eq!(
            check("ab", "cd"),
            Err(Rejection::Unsigned(Unsigned::NotCovered))
        );
        assert!(matches!(check("cd", "cd"), Err(Rejection::Checksum { .. })));
    }
}
