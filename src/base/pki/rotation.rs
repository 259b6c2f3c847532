//! A server's record of a CA rotation, `tls/ca-rotation.json`: the phase, and the old and the new keys.
//!
//! The record is written atomically and the CA files are derived from it, which also repairs them after a crash or a
//! backup taken while they were half replaced. See `docs/decisions/0260-ca-rotation.md`.

mod custom;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

pub use self::custom::CustomKeys;
use crate::files::{self, PRIVATE, PUBLIC};
use crate::join::authority_hash;
use crate::{Authority, Error, PrivateKey};

pub const FILE: &str = "ca-rotation.json";
/// The next record, written by the command for its server. Only root can write it, so no API client can rotate.
pub const REQUEST_FILE: &str = ".ca-rotation.request";
const FORMAT: u32 = 1;

pub const SERVER_CA: &str = "server-ca";
pub const CLIENT_CA: &str = "client-ca";
pub const KUBELET_CA: &str = "kubelet-ca";
pub const REQUEST_HEADER_CA: &str = "request-header-ca";
pub const PEER_CA: &str = "peer-ca";
pub const SERVICE_KEY: &str = "service.key";
const AUTHORITIES: [&str; 5] = [SERVER_CA, CLIENT_CA, KUBELET_CA, REQUEST_HEADER_CA, PEER_CA];
/// A client that has missed this many rotations can still verify the API server.
const MAX_CROSS_CERTIFICATES: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// Both are trusted, and the old keys sign.
    Trust,
    /// Both are trusted, and the new keys sign.
    Reissue,
    /// Only the new keys are trusted.
    Retire,
    /// The record no longer holds keys.
    Done,
}

impl Phase {
    pub fn next(self) -> Self {
        match self {
            Self::Trust => Self::Reissue,
            Self::Reissue => Self::Retire,
            Self::Retire | Self::Done => Self::Done,
        }
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Trust => "trust",
            Self::Reissue => "reissue",
            Self::Retire => "retire",
            Self::Done => "done",
        })
    }
}

/// A rotation's progress. A server only moves to a greater stage; the id breaks ties between concurrent rotations.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Stage {
    pub generation: u32,
    pub phase: Phase,
    pub id: String,
}

impl fmt::Display for Stage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.id, self.phase)
    }
}

/// File contents by their names in the server's `tls` directory.
type Files = BTreeMap<String, String>;

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Rotation {
    format: u32,
    pub stage: Stage,
    old: Files,
    new: Files,
    /// Each server CA signed by the one before it, newest first.
    cross_certificates: Vec<String>,
    /// The hashes of all earlier server CAs, which identify this cluster's older backups.
    former: Vec<String>,
}

/// Omits the keys.
impl fmt::Debug for Rotation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rotation")
            .field("stage", &self.stage)
            .finish_non_exhaustive()
    }
}

fn pair(name: &str) -> [String; 2] {
    [format!("{name}.crt"), format!("{name}.key")]
}

/// Every file that a rotation replaces.
fn file_names() -> impl Iterator<Item = String> {
    let authorities = AUTHORITIES.into_iter().flat_map(pair);
    authorities.chain([SERVICE_KEY.to_owned()])
}

fn authority(files: &Files, name: &str) -> Result<Option<Authority>, Error> {
    match pair(name).map(|file| files.get(&file)) {
        [Some(certificate), Some(key)] => Authority::load(certificate, key).map(Some),
        [None, None] => Ok(None),
        _ => Err(invalid(format!("it has only one of the files of {name}"))),
    }
}

fn invalid(reason: impl ToString) -> Error {
    Error::Rotation {
        reason: reason.to_string(),
    }
}

fn mode(name: &str) -> u32 {
    match name.ends_with(".crt") {
        true => PUBLIC,
        false => PRIVATE,
    }
}

impl Rotation {
    /// Starts a rotation that replaces the keys in `dir`. Writes nothing.
    pub fn begin(
        dir: &Path,
        generation: u32,
        custom: &CustomKeys,
        now: SystemTime,
    ) -> Result<Self, Error> {
        let mut old = Files::new();
        for name in file_names() {
            old.extend(files::read_optional(&dir.join(&name))?.map(|text| (name, text)));
        }
        custom.check_against(&old)?;
        let seconds = now.duration_since(SystemTime::UNIX_EPOCH);
        let seconds = seconds.unwrap_or_default().as_secs();
        let mut new = Files::from([(
            SERVICE_KEY.to_owned(),
            PrivateKey::generate()?.pem().to_owned(),
        )]);
        for name in AUTHORITIES {
            // A server that has always run alone has no peer CA.
            if authority(&old, name)?.is_some() {
                let made =
                    Authority::create(&format!("sampan-{name}@{seconds}-{generation}"), now)?;
                let texts = [made.certificate_pem(), made.key_pem()].map(str::to_owned);
                new.extend(pair(name).into_iter().zip(texts));
            }
        }
        // Hash only generated keys, so that two rotations to the same custom keys get different ids.
        let mut id = authority_hash(&new.values().map(String::as_str).collect::<String>());
        id.truncate(12);
        new.extend(custom.files().clone());
        let (Some(before), Some(after)) =
            (authority(&old, SERVER_CA)?, authority(&new, SERVER_CA)?)
        else {
            return Err(invalid(format!("{} has no server CA", dir.display())));
        };
        let (mut cross_certificates, mut former) = Self::load(dir)?
            .map(|last| (last.cross_certificates, last.former))
            .unwrap_or_default();
        cross_certificates.insert(0, before.cross_sign(&after)?);
        cross_certificates.truncate(MAX_CROSS_CERTIFICATES);
        former.push(authority_hash(before.certificate_pem()));
        Ok(Self {
            format: FORMAT,
            stage: Stage {
                generation,
                phase: Phase::Trust,
                id,
            },
            old,
            new,
            cross_certificates,
            former,
        })
    }

    pub fn advanced(mut self) -> Self {
        self.stage.phase = self.stage.phase.next();
        if self.stage.phase == Phase::Done {
            self.old.clear();
            self.new.clear();
        }
        self
    }

    /// Strips all keys except the peer CA's, the only one that a witness holds.
    pub fn for_witness(mut self) -> Self {
        for files in [&mut self.old, &mut self.new] {
            files.retain(|name, _| pair(PEER_CA).contains(name));
        }
        self
    }

    pub fn encode(&self) -> String {
        serde_json::to_string_pretty(self).unwrap_or_default()
    }

    pub fn decode(text: &str) -> Result<Self, Error> {
        // Report only the position: the parser's message could quote a key.
        let unreadable =
            |error: serde_json::Error| invalid(format!("it is damaged in line {}", error.line()));
        let value: serde_json::Value = serde_json::from_str(text).map_err(unreadable)?;
        if let Some(format) = value["format"].as_u64().filter(|n| *n != u64::from(FORMAT)) {
            return Err(invalid(format!(
                "it has format {format}, which needs a newer release"
            )));
        }
        let record: Self = serde_json::from_str(text).map_err(unreadable)?;
        // The id becomes part of a path.
        if !record.stage.id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(invalid("its id is not hexadecimal"));
        }
        for files in [&record.old, &record.new] {
            for name in AUTHORITIES {
                authority(files, name)?;
            }
            if let Some(key) = files.get(SERVICE_KEY) {
                PrivateKey::from_pem(key)?;
            }
        }
        Ok(record)
    }

    pub fn load(dir: &Path) -> Result<Option<Self>, Error> {
        let path = dir.join(FILE);
        let record = files::read_private(&path)?.map(|text| Self::decode(&text));
        record.transpose().map_err(|error| Error::RotationFile {
            path,
            source: Box::new(error),
        })
    }

    /// Loads the record and updates the CA files to match it.
    pub fn settle(dir: &Path) -> Result<Option<Self>, Error> {
        let record = Self::load(dir)?;
        if let Some(record) = &record {
            let signing = match record.stage.phase {
                Phase::Trust => &record.old,
                Phase::Reissue | Phase::Retire | Phase::Done => &record.new,
            };
            for name in file_names() {
                if let Some(text) = signing.get(&name) {
                    replace(
                        &dir.join(&name),
                        text,
                        &record.replaced_dir(dir).join(&name),
                    )?;
                }
            }
        }
        Ok(record)
    }

    /// Saves this record in `dir`, unless the record there has already reached its stage.
    pub fn adopt(&self, dir: &Path) -> Result<(), Error> {
        if Self::settle(dir)?.is_none_or(|current| current.stage < self.stage) {
            files::write_atomic(&dir.join(FILE), self.encode().as_bytes(), PRIVATE)?;
            Self::settle(dir)?;
        }
        Ok(())
    }

    /// The directory for the replaced keys. It is outside `dir`, so backups exclude it.
    pub fn replaced_dir(&self, dir: &Path) -> PathBuf {
        dir.with_file_name(format!("tls.replaced-{}", self.stage.id))
    }

    /// The other version of `file`, old or new, that is also trusted in this phase.
    pub fn also_trusted(&self, file: &str) -> Option<&str> {
        let other = match self.stage.phase {
            Phase::Trust => &self.new,
            Phase::Reissue => &self.old,
            Phase::Retire | Phase::Done => return None,
        };
        other.get(file).map(String::as_str)
    }

    /// The old and the new ServiceAccount key, until the rotation is done.
    pub fn service_keys(&self) -> Option<[PrivateKey; 2]> {
        let key = |files: &Files| PrivateKey::from_pem(files.get(SERVICE_KEY)?).ok();
        Some([key(&self.old)?, key(&self.new)?])
    }

    pub fn leads_to(&self, custom: &CustomKeys) -> bool {
        let mut wanted = custom.files().iter();
        wanted.all(|(name, text)| self.new.get(name) == Some(text))
    }

    pub(crate) fn cross_certificates(&self) -> &[String] {
        &self.cross_certificates
    }
}

fn replace(path: &Path, text: &str, aside: &Path) -> Result<(), Error> {
    match files::read_optional(path)? {
        Some(current) if current == text => return Ok(()),
        Some(current) => files::copy_aside(&current, aside)?,
        None => {}
    }
    // Replace the link itself: its target belongs to the user and may have other uses.
    if sampan_util::disk::entry(path)?.is_some_and(|entry| entry.is_symlink()) {
        std::fs::remove_file(path).map_err(|source| Error::Write {
            path: path.to_owned(),
            source,
        })?;
    }
    files::write_atomic(path, text.as_bytes(), mode(&path.to_string_lossy()))
}

/// Whose keys a restored `tls` directory has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RestoredKeys {
    #[default]
    OfBackup,
    OfLaterRotation,
    /// The backup's, which a rotation may have replaced: its record or its keys are damaged.
    PossiblyRetired,
}

/// Gives a backup's `tls` directory the keys of `current`, if that cluster has rotated them since: the old ones would lock
/// the nodes out and make leaked credentials valid again.
pub fn carry_over(current: &Path, restored: &Path) -> Result<RestoredKeys, Error> {
    let record = match Rotation::load(current) {
        Ok(Some(record)) => record,
        Ok(None) => return Ok(RestoredKeys::OfBackup),
        // A damaged directory is the usual reason for a restore, so it must not prevent one.
        Err(_) => return Ok(RestoredKeys::PossiblyRetired),
    };
    let read = |dir: &Path| {
        let text =
            |name: String| Some((name.clone(), files::read_optional(&dir.join(name)).ok()??));
        file_names().filter_map(text).collect::<Files>()
    };
    let (keys, before) = (read(current), read(restored));
    let is_whole = before.keys().all(|name| keys.contains_key(name))
        && AUTHORITIES
            .iter()
            .all(|name| authority(&keys, name).is_ok())
        && keys
            .get(SERVICE_KEY)
            .is_some_and(|key| PrivateKey::from_pem(key).is_ok());
    let is_earlier = match Rotation::load(restored)? {
        Some(earlier) => record.former.starts_with(&earlier.former) && earlier.stage < record.stage,
        None => (before.get(&pair(SERVER_CA)[0]))
            .is_some_and(|pem| record.former.contains(&authority_hash(pem))),
    };
    if !is_earlier {
        return Ok(RestoredKeys::OfBackup);
    }
    if !is_whole {
        return Ok(RestoredKeys::PossiblyRetired);
    }
    for (name, text) in keys.into_iter().chain([(FILE.to_owned(), record.encode())]) {
        replace(
            &restored.join(&name),
            &text,
            &record.replaced_dir(restored).join(&name),
        )?;
    }
    Ok(RestoredKeys::OfLaterRotation)
}

#[cfg(test)]
mod tests;
