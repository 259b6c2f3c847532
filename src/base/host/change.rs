//! The kinds of host changes, and their inverses.

use std::fmt;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// One change, with all the data needed to undo it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "camelCase")]
pub enum Change {
    /// Inverse: restore the old value, unless it has been changed again since.
    Sysctl {
        key: String,
        old: String,
        new: String,
        /// The network namespace, for `net.*` keys.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        namespace: Option<u64>,
    },
    /// A link that was created. Inverse: delete it.
    Link { name: String, namespace: u64 },
    /// Inverse: remove it from its link.
    Address {
        link: String,
        address: String,
        namespace: u64,
    },
    /// Inverse: delete it, if its gateway and link are unchanged.
    Route {
        destination: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        gateway: Option<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        link: Option<String>,
        namespace: u64,
    },
    /// Inverse: delete the table with everything in it.
    NftTable {
        family: String,
        name: String,
        namespace: u64,
    },
    /// Rules added to another program's table. Inverse: delete the rules with this comment.
    NftRules {
        family: String,
        table: String,
        comment: String,
        namespace: u64,
    },
    /// Inverse: unmount.
    Mount { target: PathBuf },
    /// A control group directory. Inverse: remove it and its (empty) children.
    Cgroup { path: PathBuf },
    /// The `cgroup.subtree_control` of a cgroup v2 before the runtime enabled all controllers in it. Inverse: disable
    /// the controllers that were not listed.
    Controllers { path: PathBuf, passed_on: String },
    /// A file or symbolic link that was created. Inverse: remove it.
    File { path: PathBuf },
    /// A line that was added to another program's file. Inverse: remove that line.
    Line { path: PathBuf, line: String },
    /// A directory that was created. Inverse: remove it if it is empty or, with `recursive`, with its contents.
    Directory {
        path: PathBuf,
        #[serde(default)]
        recursive: bool,
    },
}

impl Change {
    /// Whether a reboot reverts the change.
    pub fn ends_with_boot(&self) -> bool {
        !matches!(
            self,
            Self::File { .. } | Self::Line { .. } | Self::Directory { .. }
        )
    }

    /// The inode number of the change's network namespace, as `/proc/self/ns/net` shows it.
    pub fn namespace(&self) -> Option<u64> {
        match self {
            Self::Sysctl { namespace, .. } => *namespace,
            Self::Link { namespace, .. }
            | Self::Address { namespace, .. }
            | Self::Route { namespace, .. }
            | Self::NftRules { namespace, .. }
            | Self::NftTable { namespace, .. } => Some(*namespace),
            _ => None,
        }
    }
}

/// The inode number of the calling thread's network namespace.
pub fn current_namespace() -> u64 {
    use std::os::unix::fs::MetadataExt;
    std::fs::metadata("/proc/thread-self/ns/net").map_or(0, |m| m.ino())
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Sysctl { key, old, new, .. } => write!(f, "sysctl {key}: {old} -> {new}"),
            Self::Link { name, .. } => write!(f, "link {name}"),
            Self::Address { link, address, .. } => write!(f, "address {address} on {link}"),
            Self::Route {
                destination,
                gateway,
                link,
                ..
            } => {
                write!(f, "route to {destination}")?;
                if let Some(gateway) = gateway {
                    write!(f, " via {gateway}")?;
                }
                if let Some(link) = link {
                    write!(f, " on {link}")?;
                }
                Ok(())
            }
            Self::NftTable { family, name, .. } => write!(f, "nftables table {family} {name}"),
            Self::NftRules {
                family,
                table,
                comment,
                ..
            } => write!(f, "rules {comment:?} in nftables table {family} {table}"),
            Self::Mount { target } => write!(f, "mount at {}", target.display()),
            Self::Cgroup { path } => write!(f, "cgroup {}", path.display()),
            Self::Controllers { path, passed_on } => {
                write!(f, "controllers of {}: {passed_on}", path.display())
            }
            Self::File { path } => write!(f, "file {}", path.display()),
            Self::Line { path, line } => write!(f, "line {line:?} in {}", path.display()),
            Self::Directory { path, recursive } => {
                let with = if *recursive { " and its contents" } else { "" };
                write!(f, "directory {}{with}", path.display())
            }
        }
    }
}
