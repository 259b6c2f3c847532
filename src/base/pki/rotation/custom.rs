//! User-supplied CAs for a rotation.

use std::path::Path;
use std::time::SystemTime;

use super::{CLIENT_CA, Files, REQUEST_HEADER_CA, SERVER_CA, SERVICE_KEY, pair};
use crate::{Authority, CertificateInfo, Error, PrivateKey, chain, files};

/// The other CAs are internal to the cluster. A kubelet CA under the server CA's root would let a kubelet impersonate
/// the API server.
const AUTHORITIES: [&str; 3] = [SERVER_CA, CLIENT_CA, REQUEST_HEADER_CA];

/// Empty by default, so that all keys are generated.
#[derive(Default)]
pub struct CustomKeys {
    files: Files,
    /// The other entries of the directory.
    pub ignored: Vec<String>,
}

fn refused(file: &str, reason: impl ToString) -> Error {
    Error::Custom {
        file: file.to_owned(),
        reason: reason.to_string(),
    }
}

impl CustomKeys {
    pub fn read(dir: &Path, now: SystemTime) -> Result<Self, Error> {
        let entries = sampan_util::disk::list(dir)?;
        let entries =
            entries.ok_or_else(|| refused(&dir.to_string_lossy(), "it does not exist"))?;
        let read = |name: &str| files::read_optional(&dir.join(name));
        let mut found = Files::new();
        for [certificate_file, key_file] in AUTHORITIES.map(pair) {
            let (certificates, key) = match (read(&certificate_file)?, read(&key_file)?) {
                (Some(certificates), Some(key)) => (certificates, key),
                (Some(_), None) => return Err(refused(&key_file, "it is missing")),
                (None, Some(_)) => return Err(refused(&certificate_file, "it is missing")),
                (None, None) => continue,
            };
            PrivateKey::from_pem(&key).map_err(|error| refused(&key_file, unusable(&error)))?;
            let certificates = checked(&certificates, &key, now)
                .map_err(|reason| refused(&certificate_file, reason))?;
            found.extend([(certificate_file, certificates), (key_file, key)]);
        }
        if let Some(key) = read(SERVICE_KEY)? {
            PrivateKey::from_pem(&key).map_err(|error| refused(SERVICE_KEY, unusable(&error)))?;
            found.insert(SERVICE_KEY.to_owned(), key);
        }
        if found.is_empty() {
            let reason = format!(
                "it holds no {SERVICE_KEY}, and no .crt and .key of {}",
                AUTHORITIES.join(", ")
            );
            return Err(refused(&dir.to_string_lossy(), reason));
        }
        let names = entries.iter().filter_map(|path| path.file_name());
        let mut ignored = Vec::from_iter(names.map(|name| name.to_string_lossy().into_owned()));
        ignored.retain(|name| !found.contains_key(name));
        ignored.sort();
        Ok(Self {
            files: found,
            ignored,
        })
    }

    pub(super) fn files(&self) -> &Files {
        &self.files
    }

    /// Rejects a key that is reused from `old`, serves two purposes, or appears in another CA's chain.
    pub(super) fn check_against(&self, old: &Files) -> Result<(), Error> {
        let mut keys = Vec::new();
        for (files, is_old) in [(old, true), (&self.files, false)] {
            for (name, pem) in files.iter().filter(|(name, _)| name.ends_with(".key")) {
                keys.push((name, is_old, PrivateKey::from_pem(pem)?.spki()));
            }
        }
        for (file, pem) in &self.files {
            let used = match file.ends_with(".key") {
                true => vec![PrivateKey::from_pem(pem)?.spki()],
                false => chain::public_keys(pem)?,
            };
            let own = file.replace(".crt", ".key");
            let mut others = keys
                .iter()
                .filter(|(name, is_old, _)| *is_old || **name != own);
            if let Some((name, is_old, _)) = others.find(|(_, _, key)| used.contains(key)) {
                let which = if *is_old { "the current " } else { "" };
                let reason =
                    format!("it depends on {which}{name}; each CA needs a new key of its own");
                return Err(refused(file, reason));
            }
        }
        Ok(())
    }
}

fn unusable(error: &Error) -> String {
    format!("{error}; it must be an unencrypted P-256, P-384 or RSA key")
}

fn checked(certificates: &str, key: &str, now: SystemTime) -> Result<String, String> {
    let certificates = chain::certificates_only(certificates).map_err(|error| error.to_string())?;
    let info = CertificateInfo::from_pem(&certificates).map_err(|error| error.to_string())?;
    if Authority::load(&certificates, key).is_err() {
        return Err(
            "its first certificate does not match the key; the chain comes after it".into(),
        );
    }
    if !info.is_authority {
        return Err("it is no CA: it lacks basicConstraints CA:TRUE".into());
    }
    if !info.is_valid(now) {
        return Err("it has expired or is not valid yet".into());
    }
    Ok(certificates)
}
