//! Which credentials have pulled an image, so that a Pod without them cannot run it from the node's cache.
//!
//! Upstream counterpart: `pullmanager`, with its default policy `NeverVerifyPreloadedImages`.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

use super::credentials::Login;
use super::protocol::Access;
use parking_lot::Mutex;
use sampan_cri::import::oci;
use sampan_pki::files;
use sampan_util::{disk, task};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Bounds a record when every run of a Job brings a new token.
const MAX_CREDENTIALS: usize = 100;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PullRecord {
    /// Pulled without credentials, or with the node's.
    pub is_public: bool,
    /// Hashes of credentials.
    credentials: BTreeSet<String>,
    /// Uids of pull secrets, which stay valid when their content is rotated.
    secrets: BTreeSet<String>,
    /// The names under which it came from `sampan image import`, and is therefore never pulled.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub imported_as: BTreeSet<String>,
}

fn hash(login: &Login) -> String {
    let auth = &login.auth;
    let parts = [
        &*auth.username,
        &auth.password,
        &auth.identity_token,
        &auth.registry_token,
    ];
    oci::digest(parts.join("\0").as_bytes())
}

impl PullRecord {
    pub fn allows(&self, logins: &[Login]) -> bool {
        let is_known = |login: &Login| {
            self.credentials.contains(&hash(login))
                || login
                    .secret
                    .as_ref()
                    .is_some_and(|uid| self.secrets.contains(uid))
        };
        self.is_public || logins.iter().any(is_known)
    }

    pub(super) fn access(self) -> Access {
        Access((!self.is_public).then_some(self.secrets))
    }

    /// Takes over what a server has recorded for its copy.
    pub(super) fn grant(&mut self, access: Access) {
        match access.0 {
            Some(secrets) => self.secrets.extend(secrets),
            None => self.is_public = true,
        }
    }

    fn add(&mut self, login: Option<&Login>) {
        let Some((login, secret)) = login.and_then(|login| Some((login, login.secret.clone()?)))
        else {
            self.is_public = true;
            return;
        };
        for (set, new) in [
            (&mut self.credentials, hash(login)),
            (&mut self.secrets, secret),
        ] {
            if set.len() >= MAX_CREDENTIALS {
                set.pop_first();
            }
            set.insert(new);
        }
    }
}

/// One file per image id. Blocking.
#[derive(Debug, Clone)]
pub struct PullRecords {
    directory: PathBuf,
    writing: Arc<Mutex<()>>,
}

impl PullRecords {
    pub fn new(agent_dir: &Path) -> Self {
        Self {
            directory: agent_dir.join("image-pulls"),
            writing: Arc::default(),
        }
    }

    fn path(&self, image_id: &str) -> PathBuf {
        self.directory
            .join(image_id.replace(|c: char| !c.is_ascii_alphanumeric(), "-"))
    }

    /// `None` for an image that this kubelet did not pull. A damaged record allows nothing, so the
    /// image is pulled again.
    pub fn get(&self, image_id: &str) -> Option<PullRecord> {
        self.read(image_id)
            .unwrap_or_else(|_| Some(PullRecord::default()))
    }

    fn read(&self, image_id: &str) -> Result<Option<PullRecord>, disk::Error> {
        let stored = disk::read(&self.path(image_id))?;
        Ok(stored.map(|bytes| serde_json::from_slice(&bytes).unwrap_or_default()))
    }

    pub fn add(&self, image_id: &str, login: Option<&Login>) -> std::io::Result<()> {
        self.update(image_id, |record| record.add(login))
    }

    /// Unlike the other methods, this does not block.
    pub(super) async fn change(
        &self,
        image_id: &str,
        change: impl FnOnce(&mut PullRecord) + Send + 'static,
    ) -> std::io::Result<()> {
        let (records, id) = (self.clone(), image_id.to_owned());
        task::spawn_blocking(move || records.update(&id, change)).await?
    }

    fn update(&self, image_id: &str, change: impl FnOnce(&mut PullRecord)) -> std::io::Result<()> {
        let _writing = self.writing.lock();
        let before = match self.read(image_id) {
            // Replacing it would lose its credentials and its mark as imported.
            Err(error) if matches!(disk::exists(&self.path(image_id)), Ok(true)) => {
                return Err(error.into());
            }
            // Without any record, every Pod could run the image.
            read => read.unwrap_or_default(),
        };
        let mut record = before.clone().unwrap_or_default();
        change(&mut record);
        if before.as_ref() == Some(&record) {
            return Ok(());
        }
        let json = serde_json::to_vec(&record).unwrap_or_default();
        files::write_atomic(&self.path(image_id), &json, files::PRIVATE)
            .map_err(std::io::Error::other)
    }

    pub fn remove(&self, image_id: &str) {
        // Imported images have none.
        let _gone = std::fs::remove_file(self.path(image_id));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use sampan_cri::runtime::v1::AuthConfig;

    fn login(password: &str, secret: Option<&str>) -> Login {
        Login {
            auth: AuthConfig {
                password: password.to_owned(),
                ..AuthConfig::default()
            },
            secret: secret.map(str::to_owned),
        }
    }

    #[test]
    fn a_private_image_needs_the_same_credentials_or_the_same_secret() {
        let dir = std::env::temp_dir().join(format!("sampan-pulls-{}", rand::random::<u64>()));
        let (records, id) = (PullRecords::new(&dir), "sha256:1");
        assert_eq!(records.get(id), None);
        records.add(id, Some(&login("right", Some("u1")))).unwrap();
        assert!(
            !std::fs::read_to_string(records.path(id))
                .unwrap()
                .contains("right")
        );
        let record = PullRecords::new(&dir).get(id).unwrap();
        assert!(
            record.allows(&[login("right", Some("u2"))])
                && record.allows(&[login("rotated", Some("u1"))])
        );
        assert!(!record.allows(&[]) && !record.allows(&[login("wrong", Some("u2"))]));
        records.add(id, Some(&login("the node's", None))).unwrap();
        assert!(records.get(id).unwrap().allows(&[]));
        std::fs::write(records.path(id), "{").unwrap();
        assert!(!records.get(id).unwrap().allows(&[]));
        std::fs::remove_dir_all(dir).unwrap();
    }
}
