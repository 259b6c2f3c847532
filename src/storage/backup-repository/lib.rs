//! The restic repository that holds the backups of the cluster and of its volumes.
//!
//! Nodes open it with a key of their own. The cluster's backup, which holds the CAs, is encrypted once more with the owner's
//! password, which only servers have. See `docs/decisions/0220-volume-backups.md`.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod branch;
pub mod cluster;
pub mod config;
pub mod control;
mod disk_watch;
pub mod images;
pub mod listing;
pub mod lock;
pub mod maintenance;
pub mod offsite;
pub mod project_files;
pub mod quick_key;
pub mod read;
pub mod receipt;
pub mod restic;
pub mod setup;
mod slow_link;
pub mod version;

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Context as _;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use sampan_client::Client;
use sampan_config::settings::S3;
use sampan_message::command;
use sampan_types::backup::NAME;
use serde::{Deserialize, Serialize};

use crate::quick_key::QuickKey;

pub use sampan_volumes::SYSTEM_NAMESPACE as NAMESPACE;

/// The Secret with the owner's password.
const PASSWORD_SECRET: &str = "sampan-backup-password";
/// The variables that restic reads for S3.
const S3_VARIABLES: [&str; 4] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_DEFAULT_REGION",
];
/// In the Secret, before the name of a variable. Each value has a key of its own, so `sampan inspect` redacts it.
const VARIABLE_PREFIX: &str = "env.";
/// In the Secret, if the repository has a [`QuickKey`].
const QUICK_KEY_ID: &str = "quick-key-id";
const QUICK_PASSWORD: &str = "quick-password";

/// The API server has responded that the repository's Secret or policy does not exist.
#[derive(Debug, thiserror::Error)]
#[error(
    "no backup repository is set up; run `{}`",
    command!("sampan backup setup REPOSITORY")
)]
pub struct NotSetUp;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    #[error(
        "expected an absolute directory, sftp:USER@HOST:PATH, s3:https://HOST/BUCKET or rest:https://HOST/PATH"
    )]
    Unknown,
    #[error(
        "the address holds a password, which every user of this machine could read; set RESTIC_REST_USERNAME and RESTIC_REST_PASSWORD, or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
    )]
    Credentials,
}

/// All that opens a repository. Not `Debug`: it must not get into logs.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Repository {
    /// Without credentials.
    pub address: String,
    pub password: String,
    /// Spares restic trying the password on the other keys.
    pub key_id: String,
    /// restic tries it in place of the password, so change that only with [`Self::use_password`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quick_key: Option<QuickKey>,
    pub variables: BTreeMap<String, String>,
    /// PEM.
    pub ca: String,
    pub skips_tls_verification: bool,
    /// The lineage of the cluster that uses it.
    #[serde(skip)]
    pub cluster: String,
}

impl Repository {
    /// Takes the credentials from the variables that restic's manual names.
    pub fn new(
        address: &str,
        environment: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, AddressError> {
        let address = address.trim();
        let address = address.strip_prefix("local:").unwrap_or(address);
        let (scheme, rest) = address.split_once(':').unwrap_or_default();
        let scheme = scheme.to_ascii_lowercase();
        let names: &[&str] = match scheme.as_str() {
            _ if address.contains(char::is_control) => return Err(AddressError::Unknown),
            _ if address.starts_with('/') => &[],
            "sftp" if !rest.is_empty() && !rest.trim_start_matches('/').starts_with('-') => &[],
            "s3" if !rest.is_empty() && !rest.starts_with("//") => &S3_VARIABLES,
            "rest" if rest.starts_with("http://") || rest.starts_with("https://") => {
                &["RESTIC_REST_USERNAME", "RESTIC_REST_PASSWORD"]
            }
            _ => return Err(AddressError::Unknown),
        };
        let authority = rest
            .split_once("//")
            .map_or("", |(_, after)| after.split('/').next().unwrap_or(after));
        if authority
            .rsplit_once('@')
            .is_some_and(|(user, _)| scheme != "sftp" || user.contains(':'))
        {
            return Err(AddressError::Credentials);
        }
        let value = |name: &&str| {
            Some((
                (*name).to_owned(),
                environment(name).filter(|value| !value.is_empty())?,
            ))
        };
        Ok(Self {
            address: match address.starts_with('/') {
                true => address.to_owned(),
                false => format!("{scheme}:{rest}"),
            },
            variables: names.iter().filter_map(value).collect(),
            ..Self::default()
        })
    }

    /// What k3s's `--etcd-s3-*` options describe. It is in a directory of its own, since k3s's snapshots may be in the bucket.
    pub fn of_s3_options(s3: &S3) -> anyhow::Result<Self> {
        anyhow::ensure!(
            !s3.bucket.is_empty(),
            "option --etcd-s3 needs --etcd-s3-bucket"
        );
        let scheme = match (s3.endpoint.contains("://"), s3.is_insecure) {
            (true, _) => "",
            (false, true) => "http://",
            (false, false) => "https://",
        };
        let parts = [s3.endpoint.as_str(), &s3.bucket, &s3.folder, "sampan"]
            .map(|part| part.trim_matches('/'));
        let path = Vec::from_iter(parts.into_iter().filter(|part| !part.is_empty())).join("/");
        let values = [
            &s3.access_key,
            &s3.secret_key,
            &s3.session_token,
            &s3.region,
        ];
        let given = |name: &str| {
            let value = values[S3_VARIABLES.iter().position(|one| *one == name)?];
            Some(value.clone())
                .filter(|value| !value.is_empty())
                .or_else(|| std::env::var(name).ok())
        };
        let mut repository =
            Self::new(&format!("s3:{scheme}{path}"), given).context("option --etcd-s3-endpoint")?;
        repository.skips_tls_verification = s3.skips_verification;
        if let Some(path) = &s3.ca_file {
            let context = || format!("option --etcd-s3-endpoint-ca: {}", path.display());
            repository.ca = sampan_util::file::read_text(path).with_context(context)?;
        }
        Ok(repository)
    }

    /// Forgets the other keys, so that only this password can open the repository.
    pub fn use_password(&mut self, password: String) {
        (self.password, self.key_id, self.quick_key) = (password, String::new(), None);
    }

    pub fn directory(&self) -> Option<&Path> {
        Some(Path::new(&self.address)).filter(|path| path.is_absolute())
    }

    /// For `RESTIC_REPOSITORY`. restic 0.14 takes a REST server's credentials only in the URL.
    fn location(&self) -> String {
        let encoded = |name| {
            Some(utf8_percent_encode(
                self.variables.get(name)?,
                NON_ALPHANUMERIC,
            ))
        };
        match encoded("RESTIC_REST_USERNAME").zip(encoded("RESTIC_REST_PASSWORD")) {
            Some((user, password)) => {
                self.address
                    .replacen("://", &format!("://{user}:{password}@"), 1)
            }
            None => self.address.clone(),
        }
    }

    fn redact(&self, text: &str) -> String {
        let variables = self
            .variables
            .iter()
            .filter(|(name, _)| !name.ends_with("_REGION"));
        let quick = self.quick_key.iter().map(|key| &key.password);
        let passwords = quick.chain([&self.password]);
        let secrets = variables.map(|(_, value)| value).chain(passwords);
        // Shorter ones would match ordinary words.
        let secrets = secrets.filter(|secret| secret.len() >= 6);
        let text = text.replace(&self.location(), &self.address);
        secrets.fold(text, |text, secret| text.replace(secret, "***"))
    }

    /// With the nodes' key.
    pub async fn load(client: &Client) -> anyhow::Result<Self> {
        let mut repository = Self::from_data(read_secret(client, NAME).await?);
        repository.cluster = branch::load(client).await?;
        Ok(repository)
    }

    fn from_data(mut data: BTreeMap<String, String>) -> Self {
        let quick_key = data.remove(QUICK_KEY_ID).zip(data.remove(QUICK_PASSWORD));
        let mut take = |key: &str| data.remove(key).unwrap_or_default();
        Self {
            address: take("repository"),
            password: take("password"),
            key_id: take("key-id"),
            quick_key: quick_key.map(|(id, password)| QuickKey { id, password }),
            cluster: String::new(),
            ca: take("ca.crt"),
            skips_tls_verification: take("insecure-tls") == "true",
            variables: data
                .into_iter()
                .filter_map(|(key, value)| {
                    Some((key.strip_prefix(VARIABLE_PREFIX)?.to_owned(), value))
                })
                .collect(),
        }
    }

    fn to_data(&self) -> BTreeMap<String, String> {
        let fields = [
            ("repository", self.address.clone()),
            ("password", self.password.clone()),
            ("key-id", self.key_id.clone()),
            ("ca.crt", self.ca.clone()),
            ("insecure-tls", self.skips_tls_verification.to_string()),
        ];
        let variables = self
            .variables
            .iter()
            .map(|(name, value)| (format!("{VARIABLE_PREFIX}{name}"), value.clone()));
        let quick_key = self.quick_key.clone().into_iter();
        fields
            .into_iter()
            .chain(
                quick_key.flat_map(|key| [(QUICK_KEY_ID, key.id), (QUICK_PASSWORD, key.password)]),
            )
            .map(|(key, value)| (key.to_owned(), value))
            .chain(variables)
            .collect()
    }
}

/// The password that the owner keeps.
pub async fn owner_password(client: &Client) -> anyhow::Result<String> {
    read_secret(client, PASSWORD_SECRET)
        .await?
        .remove("password")
        .context(NotSetUp)
}

async fn read_secret(client: &Client, name: &str) -> anyhow::Result<BTreeMap<String, String>> {
    let secret = match client.get::<Secret>(Some(NAMESPACE), name).await {
        Err(error) if error.is_not_found() => anyhow::bail!(NotSetUp),
        secret => secret.context("cannot read the repository's credentials")?,
    };
    let text = |(key, ByteString(value))| (key, String::from_utf8_lossy(&value).into_owned());
    Ok(secret.data.into_iter().flatten().map(text).collect())
}

/// In hexadecimal.
pub fn sha256(text: &str) -> String {
    sampan_pki::certificate::hex(
        ring::digest::digest(&ring::digest::SHA256, text.as_bytes()).as_ref(),
    )
}

/// Runs restic or disk work off the async workers.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    tokio::task::spawn_blocking(work).await?
}

/// Tells stored credentials that are absent from those that could not be read, and must not be overwritten.
pub fn if_set_up<T>(result: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
    match result {
        Err(error) if error.is::<NotSetUp>() => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn addresses_are_checked() {
        for (address, expected) in [
            ("/mnt/a:b", Ok("/mnt/a:b")),
            ("local:/mnt/usb\r\n", Ok("/mnt/usb")),
            ("sftp:pi@nas:/backup", Ok("sftp:pi@nas:/backup")),
            (
                "sftp://pi@nas:2222//backup",
                Ok("sftp://pi@nas:2222//backup"),
            ),
            (
                "S3:https://nas:9000/bucket",
                Ok("s3:https://nas:9000/bucket"),
            ),
            (
                "rest:https://me:secret@nas/x",
                Err(AddressError::Credentials),
            ),
            ("sftp:-oProxyCommand=x:/y", Err(AddressError::Unknown)),
            ("s3://bucket", Err(AddressError::Unknown)),
            ("rclone:remote:x", Err(AddressError::Unknown)),
            ("", Err(AddressError::Unknown)),
        ] {
            let parsed = Repository::new(address, |_| None).map(|one| one.address);
            assert_eq!(parsed, expected.map(str::to_owned), "{address}");
        }
    }

    #[test]
    fn credentials_reach_restic_and_no_message() {
        let environment = |name: &str| {
            Some(
                if name.ends_with("NAME") {
                    "me"
                } else {
                    "p@ss/word"
                }
                .to_owned(),
            )
        };
        let repository = Repository::new("rest:https://nas/x", environment).unwrap();
        assert_eq!(repository.location(), "rest:https://me:p%40ss%2Fword@nas/x");
        let message = format!("{} refuses p@ss/word", repository.location());
        assert_eq!(
            repository.redact(&message),
            "rest:https://nas/x refuses ***"
        );
        assert!(Repository::from_data(repository.to_data()) == repository);
    }

    #[test]
    fn the_options_of_k3s_name_a_repository() {
        let s3 = S3 {
            endpoint: "nas:9000".into(),
            bucket: "backups".into(),
            folder: "/home/".into(),
            secret_key: "secret".into(),
            is_insecure: true,
            ..S3::default()
        };
        let repository = Repository::of_s3_options(&s3).unwrap();
        assert_eq!(repository.address, "s3:http://nas:9000/backups/home/sampan");
        assert_eq!(repository.variables["AWS_SECRET_ACCESS_KEY"], "secret");
        assert!(Repository::of_s3_options(&S3::default()).is_err());
    }
}
