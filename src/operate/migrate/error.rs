//! Migration errors.

use std::io;
use std::path::{Path, PathBuf};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("k3s's files can only be read by root: run it with sudo")]
    NotRoot,
    #[error("found no k3s on this machine: it has no k3s service, and {0} does not exist")]
    NoK3s(PathBuf),
    #[error("found several k3s services ({0}): enable only the one to migrate")]
    SeveralServices(String),
    #[error("found no `k3s server` or `k3s agent` command in {0}")]
    NoCommand(PathBuf),
    #[error("k3s's configuration")]
    Config(#[from] sampan_config::ConfigError),
    #[error("cannot read {path} from k3s, which must be running")]
    Api {
        path: String,
        source: Box<sampan_client::Error>,
    },
    #[error("cannot convert {what}: {problem}")]
    Malformed { what: String, problem: String },
    #[error("cannot {action} {path}")]
    File {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("`{command}` failed: {output}")]
    Command { command: String, output: String },
    #[error("k3s has not stopped: {0}")]
    StillRunning(String),
    #[error(transparent)]
    Disk(#[from] sampan_util::disk::Error),
    #[error(transparent)]
    Pki(#[from] sampan_pki::Error),
    #[error(transparent)]
    Store(#[from] sampan_store::Error),
    #[error(transparent)]
    Encryption(#[from] sampan_apiserver::encryption::Error),
    #[error(transparent)]
    Installer(#[from] sampan_installer::Error),
}

impl Error {
    pub(crate) fn file(
        action: &'static str,
        path: &Path,
    ) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::File {
            action,
            path,
            source,
        }
    }

    pub(crate) fn malformed(what: impl ToString, problem: impl ToString) -> Self {
        Self::Malformed {
            what: what.to_string(),
            problem: problem.to_string(),
        }
    }
}
