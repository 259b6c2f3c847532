//! The stored choice between crun and runc, and the pure decision that updates it. `sampan check` reports this record.

use std::fmt;
use std::path::{Path, PathBuf};

use sampan_util::disk;
use serde::{Deserialize, Serialize};

use crate::runtime::binaries::{CRUN, FileVersion, RUNC};

const FORMAT: u64 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OciRuntime {
    Crun,
    Runc,
}

/// What the result of a trial depends on. It is valid until one of these changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Setup {
    /// The running containerd and its shim.
    pub containerd: [Option<FileVersion>; 2],
    pub crun: FileVersion,
    pub kernel: String,
    /// The mounted cgroup file systems. crun refuses most hosts that have both versions.
    pub cgroups: Vec<String>,
}

/// Why new Pods get the runtime that they get. Only `Passed` means crun.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Status {
    RuncRequested,
    /// The node ran containers before crun could be the default, or began with `--default-runtime=runc`.
    ExistingNode,
    NotInstalled,
    Pending,
    /// The trial says nothing about crun, and is repeated.
    Inconclusive(String),
    Failed(String),
    /// Holds the version of crun.
    Passed(String),
}

impl Status {
    pub fn is_crun(&self) -> bool {
        matches!(self, Self::Passed(_))
    }

    pub(super) fn is_undecided(&self) -> bool {
        matches!(self, Self::Pending | Self::Inconclusive(_))
    }

    pub fn runtime(&self) -> &'static str {
        if self.is_crun() { CRUN } else { RUNC }
    }
}

/// The reason, as a clause that follows "because".
impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RuncRequested => f.write_str("--default-runtime=runc is set"),
            Self::ExistingNode => f.write_str(
                "this node began with it. crun starts Pods faster: sudo sampan install --default-runtime=crun",
            ),
            Self::NotInstalled => f.write_str("crun is not installed"),
            Self::Pending => f.write_str("the trial of crun has not finished"),
            Self::Inconclusive(why) => write!(f, "crun cannot be tried yet: {why}"),
            Self::Failed(why) => write!(f, "crun failed its trial: {why}"),
            Self::Passed(version) => write!(f, "a trial container ran on version {version}"),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    format: u64,
    /// What the node prefers without `--default-runtime`. It is set once, before containerd first runs.
    initial: OciRuntime,
    /// `--default-runtime` at the last start.
    pub(super) requested: Option<OciRuntime>,
    /// `None` unless crun is preferred and installed.
    pub(super) setup: Option<Setup>,
    pub status: Status,
}

impl Record {
    pub(super) fn new(is_new_node: bool, requested: Option<OciRuntime>) -> Self {
        Self {
            format: FORMAT,
            initial: if is_new_node {
                requested.unwrap_or(OciRuntime::Crun)
            } else {
                OciRuntime::Runc
            },
            requested,
            setup: None,
            status: Status::Pending,
        }
    }

    pub fn path(agent_dir: &Path) -> PathBuf {
        agent_dir.join("default-runtime.json")
    }

    pub fn read(agent_dir: &Path) -> Result<Option<Self>, disk::Error> {
        disk::read_record(&Self::path(agent_dir), FORMAT)
    }

    pub(super) fn write(&self, agent_dir: &Path) -> Result<(), disk::Error> {
        let path = Self::path(agent_dir);
        let json = serde_json::to_vec(self).map_err(|error| disk::Error::damaged(&path, error))?;
        disk::write(&path, disk::PRIVATE, &json[..])
    }

    pub(super) fn prefers_crun(&self) -> bool {
        self.requested.unwrap_or(self.initial) == OciRuntime::Crun
    }

    /// Whether the owner has requested crun and does not get it.
    pub fn is_request_unmet(&self) -> bool {
        self.requested == Some(OciRuntime::Crun)
            && !matches!(self.status, Status::Passed(_) | Status::Pending)
    }

    /// The record for the machine as it is now. `setup` is `None` if crun is not installed.
    pub(super) fn with_setup(&self, setup: Option<Setup>) -> Self {
        let setup = setup.filter(|_| self.prefers_crun());
        let status = if self.requested == Some(OciRuntime::Runc) {
            Status::RuncRequested
        } else if !self.prefers_crun() {
            Status::ExistingNode
        } else if setup.is_none() {
            Status::NotInstalled
        } else if setup == self.setup {
            self.status.clone()
        } else {
            Status::Pending
        };
        Self {
            setup,
            status,
            ..self.clone()
        }
    }

    /// Whether a start of containerd is followed by a trial. A failed one is repeated only for an owner who requests crun.
    pub(super) fn needs_trial(&self) -> bool {
        self.status.is_undecided() || (self.setup.is_some() && self.is_request_unmet())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::OciRuntime::{Crun, Runc};
    use super::*;

    const FORMAT_1: &str = r#"{"format":1,"initial":"crun","requested":null,"setup":{"containerd":[[1,2,3],[4,5,6]],"crun":[7,8,9],"kernel":"6.12","cgroups":["cgroup2"]},"status":{"passed":"1.21"}}"#;

    fn passed() -> Record {
        disk::parse_record("fixture", FORMAT_1, FORMAT).unwrap()
    }

    #[test]
    fn format_1_is_read_and_written() {
        assert_eq!(passed().status, Status::Passed("1.21".to_owned()));
        assert_eq!(serde_json::to_string(&passed()).unwrap(), FORMAT_1);
    }

    #[test]
    fn only_a_new_node_or_a_request_leads_to_a_trial() {
        // Whether the node is new, the option at its first start and now, whether crun is installed.
        for (is_new, first, now, has_crun, expected) in [
            (true, None, None, true, Status::Pending),
            (true, None, None, false, Status::NotInstalled),
            (true, None, Some(Runc), true, Status::RuncRequested),
            (true, Some(Runc), None, true, Status::ExistingNode),
            (false, None, None, true, Status::ExistingNode),
            (false, None, Some(Crun), true, Status::Pending),
            (false, None, Some(Crun), false, Status::NotInstalled),
            (false, Some(Crun), None, true, Status::ExistingNode),
        ] {
            let mut record = Record::new(is_new, first);
            record.requested = now;
            let record = record.with_setup(passed().setup.filter(|_| has_crun));
            assert_eq!(record.needs_trial(), expected == Status::Pending);
            assert_eq!(record.status, expected, "{is_new} {first:?} {now:?}");
            assert_eq!(record.status.runtime(), "runc");
        }
    }

    #[test]
    fn a_result_holds_until_the_setup_changes() {
        let restarted = passed().with_setup(passed().setup);
        assert!(restarted == passed() && !restarted.needs_trial());

        let changes: [fn(&mut Setup); 5] = [
            |setup| setup.containerd[0] = Some((1, 2, 4)),
            |setup| setup.containerd[1] = Some((9, 5, 6)),
            |setup| setup.crun.1 += 1,
            |setup| setup.kernel.push('1'),
            |setup| setup.cgroups.push("cgroup".to_owned()),
        ];
        for change in changes {
            let mut setup = passed().setup.unwrap();
            change(&mut setup);
            assert_eq!(passed().with_setup(Some(setup)).status, Status::Pending);
        }
    }

    #[test]
    fn an_unfinished_trial_is_repeated_and_a_failed_one_only_on_request() {
        for (status, requested, is_repeated) in [
            (Status::Pending, None, true),
            (Status::Inconclusive(String::new()), None, true),
            (Status::Failed(String::new()), None, false),
            (Status::Failed(String::new()), Some(Crun), true),
        ] {
            let record = Record {
                status,
                requested,
                ..passed()
            };
            let restarted = record.with_setup(passed().setup);
            assert_eq!(restarted.needs_trial(), is_repeated, "{record:?}");
            assert!(!restarted.status.is_crun());
        }
    }
}
