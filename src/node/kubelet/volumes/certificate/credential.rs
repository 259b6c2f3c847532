//! An issued Pod certificate, and the file that retains it over a restart.

use crate::volumes::{self, mount};
use crate::worker::disk::PodFileLock;
use crate::worker::jobs::JobContext;
use jiff::{SignedDuration, Timestamp};
use sampan_pki::files;
use sampan_util::disk;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

const FORMAT: u32 = 1;
/// Without the API, the stored certificate is the only one.
const READ_ATTEMPTS: usize = 3;
const READ_RETRY: Duration = Duration::from_secs(1);
/// The extension of a file that could not be used, and was moved aside.
const UNUSABLE: &str = "unusable";
/// The API server lets `notBefore` differ this much from its clock.
const MAX_CLOCK_SKEW: SignedDuration = SignedDuration::from_mins(5);

/// A private key and its certificate chain, both in PEM.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Credential {
    pub key: String,
    pub chain: String,
    pub not_before: Timestamp,
    pub begin_refresh_at: Timestamp,
    pub not_after: Timestamp,
}

impl Credential {
    /// Whether to renew it. A certificate from the future was issued before the clocks were set back.
    pub fn is_due(&self, now: Timestamp) -> bool {
        now >= self.begin_refresh_at || self.not_before.duration_since(now) > MAX_CLOCK_SKEW
    }
}

#[derive(Serialize, Deserialize)]
struct StoredCredential {
    format: u32,
    credential: Credential,
}

/// The file of one projection's credential. It lies among the Pod's volumes, and is removed with them.
pub(super) struct CredentialFile {
    pub directory: PathBuf,
    /// Without an offline cache, keys stay off the disk as Secrets do.
    pub in_memory: bool,
    pub disk: Arc<PodFileLock>,
}

impl CredentialFile {
    pub fn new(scope: &JobContext, volume: &str, index: usize) -> Self {
        Self {
            directory: scope
                .dirs
                .volume("pod-certificates", &format!("{volume}.{index}")),
            in_memory: !scope.context.settings.offline_cache,
            disk: Arc::clone(&scope.disk),
        }
    }

    pub async fn load(&self) -> Option<Credential> {
        let attempt = |path: &Path| match read(path) {
            Err(error @ disk::Error::Unreadable { .. }) => Err(error.into()),
            read => Ok(read.ok().flatten()),
        };
        for _ in 0..READ_ATTEMPTS {
            if let Some(stored) = self.access("read", attempt).await {
                return stored;
            }
            tokio::time::sleep(READ_RETRY).await;
        }
        None
    }

    pub async fn save(&self, credential: Credential) {
        let stored = StoredCredential {
            format: FORMAT,
            credential,
        };
        self.access("store", move |path| write(path, &stored)).await;
    }

    /// Runs blocking work on the file. A failure is only logged, as the signer can issue another certificate.
    async fn access<T: Send + 'static>(
        &self,
        action: &str,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Option<T> {
        let directory = self.directory.clone();
        let in_memory = self.in_memory;
        let result = self.disk.run(move || {
            let path = directory.join("credential.json");
            volumes::make_dir(&directory, 0o700).map_err(io::Error::other)?;
            if in_memory && !mount::is_mount_point(&directory)? {
                // Left from before the offline cache was turned off.
                disk::remove(&path)?;
                disk::remove(&path.with_extension(UNUSABLE))?;
                mount::tmpfs(&directory, None, None)?;
                fs::set_permissions(
                    &directory,
                    std::os::unix::fs::PermissionsExt::from_mode(0o700),
                )?;
            }
            work(&path)
        });
        let log = |error: &io::Error| {
            tracing::warn!(directory = %self.directory.display(), %error, "failed to {action} a Pod certificate");
        };
        result.await?.inspect_err(log).ok()
    }
}

fn read(path: &Path) -> Result<Option<Credential>, disk::Error> {
    let stored = disk::read_record::<StoredCredential>(path, FORMAT.into())?;
    Ok(stored.map(|stored| stored.credential))
}

/// A file that is unreadable, damaged or of a newer format may hold a key that is in use, so it is moved aside.
fn write(path: &Path, stored: &StoredCredential) -> io::Result<()> {
    if let Err(error) = read(path) {
        let aside = path.with_extension(UNUSABLE);
        fs::rename(path, &aside)?;
        tracing::warn!(%error, aside = %aside.display(), "replacing a Pod certificate that cannot be used");
    }
    files::write_atomic(path, &serde_json::to_vec(stored)?, disk::PRIVATE).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_credential_of_format_1_is_due_at_its_time_or_when_the_clock_goes_back() {
        const STORED: &str = r#"{"format":1,"credential":{"key":"K","chain":"C","notBefore":"2027-01-01T10:00:00Z",
            "beginRefreshAt":"2027-01-01T10:30:00Z","notAfter":"2027-01-01T11:00:00Z"}}"#;
        let directory =
            std::env::temp_dir().join(format!("sampan-credential-{}", std::process::id()));
        let path = directory.join("credential.json");
        fs::create_dir_all(&directory).unwrap();
        fs::write(&path, STORED).unwrap();
        let credential = read(&path).unwrap().unwrap();
        assert_eq!([&credential.key, &credential.chain], ["K", "C"]);
        for (time, is_due) in [
            ("09:54", true),
            ("09:56", false),
            ("10:29", false),
            ("10:30", true),
        ] {
            let now = format!("2027-01-01T{time}:00Z").parse().unwrap();
            assert_eq!(credential.is_due(now), is_due, "{time}");
        }

        let newer = STORED.replace(":1,", ":2,");
        fs::write(&path, &newer).unwrap();
        assert!(read(&path).is_err());
        let stored = StoredCredential {
            format: FORMAT,
            credential,
        };
        write(&path, &stored).unwrap();
        assert!(read(&path).unwrap() == Some(stored.credential));
        assert_eq!(
            fs::read_to_string(path.with_extension(UNUSABLE)).unwrap(),
            newer
        );
        fs::remove_dir_all(directory).unwrap();
    }
}
