//! The executable under the name `k3s`: what playbooks run that `sampan` spells differently.

use std::ffi::OsString;
use std::path::Path;

use sampan_installer::{Manifest, k3s};

use crate::{completion, print};

pub(crate) const NAME: &str = "k3s";

/// Runs a call that only `k3s` has. Any other is left, with our name for its subcommand, to be run as `sampan`.
pub(crate) fn intercept(arguments: &mut Vec<OsString>) -> Option<anyhow::Result<()>> {
    let word = |index: usize| arguments.get(index).and_then(|word| word.to_str());
    match (word(1)?, word(2)) {
        // Playbooks compare the third word with the version of k3s that they want.
        ("--version" | "-v", _) => {
            let version = sampan_api::kubernetes_version!(full);
            print::say(format_args!("k3s version {version} (sampan)"));
            Some(Ok(()))
        }
        ("completion", Some("bash")) => Some(print_completion("bash", "complete -F _sampan k3s")),
        ("completion", Some("zsh")) => Some(print_completion("zsh", "compdef _sampan k3s")),
        ("check-config", _) => {
            arguments[1] = "check".into();
            None
        }
        ("etcd-snapshot", _) => match as_backup(&arguments[2..]) {
            Ok(words) => {
                arguments.truncate(1);
                arguments.extend(words);
                None
            }
            Err(error) => Some(Err(error)),
        },
        ("server" | "agent", _) => enter_k3s_mode().err().map(Err),
        _ => None,
    }
}

/// The flags of `k3s etcd-snapshot` that have a counterpart, and that counterpart.
const SNAPSHOT_FLAGS: [(&str, &str); 12] = [
    ("--dir", "--etcd-snapshot-dir"),
    ("--etcd-snapshot-dir", "--etcd-snapshot-dir"),
    ("--name", "--etcd-snapshot-name"),
    ("--snapshot-compress", "--etcd-snapshot-compress"),
    ("--etcd-snapshot-compress", "--etcd-snapshot-compress"),
    ("--data-dir", "--data-dir"),
    ("-d", "--data-dir"),
    ("--config", "--config"),
    ("-c", "--config"),
    ("--debug", "--debug"),
    ("--help", "--help"),
    ("-h", "-h"),
];

/// The words of `sampan backup` for those after `k3s etcd-snapshot`.
fn as_backup(words: &[OsString]) -> anyhow::Result<Vec<OsString>> {
    let mut mapped = match words.first().and_then(|word| word.to_str()) {
        Some("save") => vec![OsString::from("backup")],
        Some("ls" | "list" | "l") => vec!["backup".into(), "list".into()],
        _ => anyhow::bail!(
            "`k3s etcd-snapshot` has only `save` and `ls` here; see `sampan backup --help`"
        ),
    };
    for word in &words[1..] {
        let Some(flag) = word.to_str().filter(|text| text.starts_with('-')) else {
            mapped.push(word.clone());
            continue;
        };
        let (name, value) = flag.split_at(flag.find('=').unwrap_or(flag.len()));
        let Some((_, ours)) = SNAPSHOT_FLAGS.iter().find(|(theirs, _)| *theirs == name) else {
            anyhow::bail!(
                "`k3s etcd-snapshot` has no {name} here: it uses the server's own options, those for S3 too; see `sampan backup --help`"
            );
        };
        if name == "--name" {
            print::warn(
                "sampan: warning: ignoring --name: backups are named after the server and the time",
            );
        }
        mapped.push(format!("{ours}{value}").into());
    }
    Ok(mapped)
}

fn print_completion(shell: &str, binding: &str) -> anyhow::Result<()> {
    print::say(format_args!("{}{binding}", completion::render(shell)?));
    Ok(())
}

/// For a playbook that writes its own service. On an installed machine, the installation has decided.
fn enter_k3s_mode() -> anyhow::Result<()> {
    if std::env::var_os(k3s::SERVICE_VARIABLE).is_some() || Manifest::read()?.is_some() {
        return Ok(());
    }
    if let Some(path) = k3s::real_data(Path::new(k3s::DATA_DIR))? {
        anyhow::bail!(
            "this executable is Sampan, and {} belongs to k3s: put k3s back, and take its cluster over with `sampan migrate`",
            path.display()
        );
    }
    // SAFETY: no thread has been started yet.
    unsafe { std::env::set_var(k3s::SERVICE_VARIABLE, NAME) };
    Ok(())
}
