//! Release signatures, and the public keys that this machine trusts.
//!
//! `packaging/release` signs `SHA256SUMS` with minisign. The signature's trusted comment is
//! `sampan VERSION NAME=SHA256...`: it adds the version, and the checksums of the unpacked executables, because a
//! server distributes those.

use minisign_verify::{PublicKey, Signature};
use sampan_util::encoding;
pub use semver::Version;

use crate::{Error, Refusal, files};

/// minisign's public key files, one after the other, or just their keys.
pub const KEY_FILE: &str = "/etc/sampan/release.pub";

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum SignatureError {
    #[error("its signature file is not in minisign's format")]
    Malformed,
    #[error("it is signed with a key that is not in {KEY_FILE}")]
    UnknownKey,
    #[error("its SHA256SUMS does not match the signature")]
    Mismatch,
    #[error("its signature names no version of sampan")]
    NoVersion,
}

/// What a valid signature states beside the content of `SHA256SUMS`.
#[derive(Debug, PartialEq, Eq)]
pub struct SignedRelease {
    pub version: Version,
    /// Checksum and name.
    pub unpacked: Vec<(String, String)>,
}

/// At least one key, each with its text.
#[derive(Debug, Clone)]
pub struct Keys(Vec<(String, PublicKey)>);

impl Keys {
    /// `None` only if there is no file: an empty or damaged one must not switch verification off.
    pub fn installed() -> Result<Option<Self>, Error> {
        let keys = files::read(KEY_FILE)?.map(|text| Self::parse(&text, KEY_FILE));
        Ok(keys.transpose()?)
    }

    /// `origin` names the text in the error, which never quotes it: it may be the secret key.
    pub fn parse(text: &str, origin: &'static str) -> Result<Self, Refusal> {
        let lines = text.lines().map(encoding::without_bom);
        let words = lines
            .map(str::trim)
            .filter(|line| !line.starts_with("untrusted comment:") && !line.starts_with('#'))
            .flat_map(str::split_whitespace);
        let key = |word: &str| Some((word.to_owned(), PublicKey::from_base64(word).ok()?));
        let keys: Option<Vec<_>> = words.map(key).collect();
        let keys = keys.filter(|keys| !keys.is_empty());
        keys.map(Self).ok_or(Refusal::InvalidKey(origin))
    }

    /// One key per line.
    pub fn render(&self) -> String {
        self.0.iter().map(|(text, _)| format!("{text}\n")).collect()
    }

    pub(crate) fn includes(&self, other: &Self) -> bool {
        other.0.iter().all(|key| self.0.contains(key))
    }

    pub fn verify(&self, sums: &[u8], signature: &str) -> Result<SignedRelease, SignatureError> {
        let signature = Signature::decode(signature).map_err(|_| SignatureError::Malformed)?;
        let mut failure = SignatureError::UnknownKey;
        for (_, key) in &self.0 {
            match key.verify(sums, &signature, true) {
                Ok(()) => return statement(signature.trusted_comment()),
                Err(minisign_verify::Error::UnexpectedKeyId) => {}
                Err(_) => failure = SignatureError::Mismatch,
            }
        }
        Err(failure)
    }
}

fn statement(comment: &str) -> Result<SignedRelease, SignatureError> {
    let pairs = comment.split(' ').filter_map(|word| word.split_once('='));
    Ok(SignedRelease {
        version: version_in(comment).ok_or(SignatureError::NoVersion)?,
        unpacked: pairs
            .map(|(name, sum)| (sum.to_ascii_lowercase(), name.to_owned()))
            .collect(),
    })
}

/// From `sampan VERSION ...`, as in a trusted comment and in the output of `sampan version`.
pub fn version_in(text: &str) -> Option<Version> {
    let word = text.strip_prefix("sampan ")?.split_whitespace().next()?;
    word.parse().ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    // Made by minisign 0.11.
    const KEY: &str = "RWQstLWrQPD9jC1No259wLxCbAvKcnKO9SdtVnRs/ze/rRMpX+QfK0gP";
    const OTHER_KEY: &str = "RWTzZgkBOOlQY+Vpyh9UZ5z+mLUQ1rpal/36D0BzW/nUOymm4126aERk";
    const SUMS: &[u8] = b"checksums\n";
    const SIGNATURE: &str = "untrusted comment: x\n\
        RUQstLWrQPD9jLJP0hutaXiRJJZBz+2qQMYz51mLF47Uctv/nYi/mLkcv+FwVFcikBwIHcto5KpLsK6g72pNSqP4mxbgJM4uzQg=\n\
        trusted comment: sampan 1.2.3 sampan-linux-arm64=AB\n\
        BHi5tXcwiMrrZ5QeOELzUqAmyIosltERXkHUZC6vErqHKTpDdzxoOaR0uAvRRmPkn8z3qEBE8cJLvs4S0lNzBg==";

    fn keys(text: &str) -> Result<Keys, Refusal> {
        Keys::parse(text, "test")
    }

    #[test]
    fn a_signature_covers_the_checksums_and_the_version() {
        let both = keys(&format!("{OTHER_KEY} {KEY}")).unwrap();
        let expected = SignedRelease {
            version: Version::new(1, 2, 3),
            unpacked: vec![("ab".to_owned(), "sampan-linux-arm64".to_owned())],
        };
        assert_eq!(
            both.verify(SUMS, &SIGNATURE.replace('\n', "\r\n")),
            Ok(expected)
        );
        let newer = SIGNATURE.replace("1.2.3", "9.2.3");
        assert_eq!(both.verify(SUMS, &newer), Err(SignatureError::Mismatch));
        assert_eq!(
            both.verify(b"others\n", SIGNATURE),
            Err(SignatureError::Mismatch)
        );
        assert_eq!(both.verify(SUMS, "<html>"), Err(SignatureError::Malformed));
        let other = keys(OTHER_KEY).unwrap();
        assert_eq!(
            other.verify(SUMS, SIGNATURE),
            Err(SignatureError::UnknownKey)
        );
        assert!(both.includes(&other) && !other.includes(&both));
        assert_eq!(
            statement("timestamp:1\tfile:SHA256SUMS"),
            Err(SignatureError::NoVersion)
        );
    }

    #[test]
    fn a_key_file_holds_keys_and_nothing_else() {
        let saved = format!(
            "\u{feff}untrusted comment: minisign public key 1\r\n{KEY}\r\n\r\n# next\n  {OTHER_KEY}"
        );
        assert_eq!(
            keys(&saved).unwrap().render(),
            format!("{KEY}\n{OTHER_KEY}\n")
        );
        for damaged in ["", "# none\n", &KEY[1..], &format!("{KEY}\nschlüssel")] {
            assert_eq!(keys(damaged).err(), Some(Refusal::InvalidKey("test")));
        }
    }
}
