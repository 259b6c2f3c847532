//! k3s mode: an installation that is made as k3s's is, and answers to k3s's names afterwards.
//!
//! [`applies`] decides whether a machine gets it, from what [`Host`] finds. A [`K3sMode`] is what k3s's installer variables ask for, and
//! `aliases` makes the names. The service learns of the mode from [`SERVICE_VARIABLE`], and then reads k3s's files itself.

pub(crate) mod aliases;
pub mod environment;
mod host;
mod variables;

use std::path::{Path, PathBuf};

pub use aliases::Alias;
pub use host::{DataDir, Host, real_data};
pub use variables::{K3sMode, default_role, exec_words};

use crate::environment::Variables;
use crate::{Manager, PreviousInstallation, Refusal};

/// Holds the service's name in k3s mode, or [`DECLINED`].
pub const SERVICE_VARIABLE: &str = "SAMPAN_K3S_SERVICE";
/// Turns k3s mode off, and lets a new node be installed beside a k3s.
pub const DECLINED: &str = "none";

pub const CONFIG_FILE: &str = "/etc/rancher/k3s/config.yaml";
pub const REGISTRIES_FILE: &str = "/etc/rancher/k3s/registries.yaml";
pub const DATA_DIR: &str = "/var/lib/rancher/k3s";
pub const MANIFESTS_DIR: &str = "/var/lib/rancher/k3s/server/manifests";
/// The first line of the configuration file that a migration writes.
pub const MIGRATION_HEADER: &str =
    "# Written by `sampan migrate` from k3s's configuration files, flags and variables.\n";

/// Whether the machine is, or is to be, in k3s mode. Only a new node enters it, and it lasts as long as the data directory.
pub fn applies(
    caller: &Variables,
    previous: &PreviousInstallation,
    host: &Host,
) -> Result<bool, Refusal> {
    if previous.k3s_service().is_some() {
        return Ok(true);
    }

    let is_installed = previous.manifest.is_some() || previous.arguments.is_some();
    let is_declined = caller
        .get(SERVICE_VARIABLE)
        .is_some_and(|name| name == DECLINED);
    if is_installed || is_declined || host.is_migrated || host.data_dir == DataDir::Native {
        variables::refuse(caller)?;
        return Ok(false);
    }

    if let Some(path) = &host.real_k3s {
        return Err(Refusal::RealK3s(path.clone()));
    }
    Ok(variables::are_set(caller) || host.has_k3s_files || host.data_dir == DataDir::K3sMode)
}

/// Where k3s keeps the variables of its service on this machine. Playbooks edit that file.
pub fn environment_file(service: &str) -> PathBuf {
    environment_file_of(Manager::detect(), service)
}

fn environment_file_of(manager: Manager, service: &str) -> PathBuf {
    match manager {
        Manager::Systemd => aliases::unit_file(service).with_added_extension("env"),
        Manager::OpenRc | Manager::None => {
            Path::new(CONFIG_FILE).with_file_name(format!("{service}.env"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Manifest;
    use crate::environment::variables;

    /// The decision for a machine with the space-separated `facts`.
    fn decide(caller: &str, facts: &str) -> Result<bool, Refusal> {
        let has = |fact: &str| facts.split(' ').any(|word| word == fact);
        let previous = PreviousInstallation {
            manifest: has("installed").then(|| Manifest {
                k3s_service: has("in-mode").then(|| "k3s".to_owned()),
                ..Manifest::default()
            }),
            ..PreviousInstallation::default()
        };
        let kinds = [("data", DataDir::Native), ("kept", DataDir::K3sMode)];
        let data_dir = kinds.into_iter().find(|(fact, _)| has(fact));
        let host = Host {
            real_k3s: has("k3s").then(|| "/k3s".into()),
            has_k3s_files: has("files"),
            is_migrated: has("migrated"),
            data_dir: data_dir.map_or(DataDir::New, |(_, kind)| kind),
        };
        applies(&variables(caller), &previous, &host)
    }

    #[test]
    fn a_new_node_enters_k3s_mode_on_any_sign_and_stays_in_it() {
        assert_eq!(decide("SAMPAN_TOKEN=t", ""), Ok(false));
        for (caller, facts) in [
            ("INSTALL_K3S_EXEC=", ""),
            ("K3S_TOKEN=t", ""),
            ("SAMPAN_K3S_SERVICE=k3s", ""),
            ("", "files"),
            ("", "kept"),
            ("", "installed in-mode data"),
        ] {
            assert_eq!(decide(caller, facts), Ok(true), "{caller} {facts}");
        }
    }

    #[test]
    fn other_nodes_read_no_file_of_k3s_and_refuse_its_variables() {
        for facts in ["installed files", "data files", "migrated k3s files"] {
            assert_eq!(decide("", facts), Ok(false), "{facts}");
            let refused = decide("K3S_URL=u", facts);
            assert!(matches!(refused, Err(Refusal::K3sVariables(_))), "{facts}");
        }
    }

    #[test]
    fn a_real_k3s_is_sent_to_the_migration_unless_the_owner_declines() {
        for caller in ["", "K3S_TOKEN=t"] {
            let refusal = Refusal::RealK3s("/k3s".into());
            assert_eq!(decide(caller, "k3s files"), Err(refusal));
        }
        assert_eq!(decide("SAMPAN_K3S_SERVICE=none", "k3s files"), Ok(false));
    }
}
