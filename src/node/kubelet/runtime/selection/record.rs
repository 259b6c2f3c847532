//! The stored choice between crun and runc, and the pure decision that updates it. `sampan check` reports this record.

use std::fmt;
use std::path::{Path, PathBuf};

use sampan_util::disk;
use serde::{Deserialize, Serialize};

use crate::runtime::binaries::{CRUN, FileVersion, RUNC};

const FORMAT: u64 = 1;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OciRuntime {
    Crun,
    #[default]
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
    /// `--default-runtime` is not set.
    #[serde(rename = "existingNode")]
    NotRequested,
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
            Self::NotRequested => f.write_str("it is the default"),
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
    // Expires in 0.10: 0.8 does not use this, but cannot parse a record without it.
    #[serde(default)]
    initial: OciRuntime,
    /// `--default-runtime` at the last start.
    pub(super) requested: Option<OciRuntime>,
    /// `None` unless crun is requested and installed.
    pub(super) setup: Option<Setup>,
    pub status: Status,
}

impl Record {
    pub(super) fn new(requested: Option<OciRuntime>) -> Self {
        Self {
            format: FORMAT,
            initial: OciRuntime::Runc,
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
        self.requested == Some(OciRuntime::Crun)
    }

    /// Whether the owner has requested crun and does not get it.
    pub fn is_request_unmet(&self) -> bool {
        self.prefers_crun() && !matches!(self.status, Status::Passed(_) | Status::Pending)
    }

    /// The record for the machine as it is now. `setup` is `None` if crun is not installed.
    pub(super) fn with_setup(&self, setup: Option<Setup>) -> Self {
        let setup = setup.filter(|_| self.prefers_crun());
        let status = if self.requested == Some(OciRuntime::Runc) {
            Status::RuncRequested
        } else if !self.prefers_crun() {
            Status::NotRequested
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

    /// Whether a start of containerd is followed by a trial. A failed one is repeated.
    pub(super) fn needs_trial(&self) -> bool {
        self.setup.is_some() && !self.status.is_crun()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::OciRuntime::{Crun, Runc};
    use super::*;

    const FORMAT_1: &str = r#"{"format":1,"initial":"crun","requested":null,"setup":{"containerd":[[1,2,3],[4,5,6]],"crun":[7,8,9],"kernel":"6.12","cgroups":["cgroup2"]},"status":{"passed":"1.21"}}"#;

    /// As 0.7.0 wrote it on a new node, whose owner never requested crun.
    fn stored() -> Record {
        disk::parse_record("fixture", FORMAT_1, FORMAT).unwrap()
    }

    fn passed() -> Record {
        Record {
            requested: Some(Crun),
            ..stored()
        }
    }

    #[test]
    fn format_1_is_read_and_written() {
        assert_eq!(stored().status, Status::Passed("1.21".to_owned()));
        assert_eq!(serde_json::to_string(&stored()).unwrap(), FORMAT_1);

        let without_initial = FORMAT_1.replace(r#""initial":"crun","#, "");
        let record: Record = disk::parse_record("fixture", &without_initial, FORMAT).unwrap();
        assert_eq!(record.status, stored().status);
    }

    #[test]
    fn a_node_that_got_crun_unasked_returns_to_runc() {
        let upgraded = stored().with_setup(stored().setup);
        assert_eq!(upgraded.status.runtime(), "runc");
        assert!(!upgraded.needs_trial() && !upgraded.is_request_unmet());

        // The name that 0.8 reads after a downgrade.
        let json = serde_json::to_value(&upgraded).unwrap();
        assert_eq!(json["status"], "existingNode");
    }

    #[test]
    fn only_a_request_leads_to_a_trial() {
        for (requested, has_crun, expected) in [
            (None, true, Status::NotRequested),
            (None, false, Status::NotRequested),
            (Some(Runc), true, Status::RuncRequested),
            (Some(Crun), true, Status::Pending),
            (Some(Crun), false, Status::NotInstalled),
        ] {
            let record = Record::new(requested).with_setup(passed().setup.filter(|_| has_crun));
            assert_eq!(record.needs_trial(), expected == Status::Pending);
            assert_eq!(record.status, expected, "{requested:?}");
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
    fn an_unfinished_or_failed_trial_is_repeated() {
        for status in [
            Status::Pending,
            Status::Inconclusive(String::new()),
            Status::Failed(String::new()),
        ] {
            let record = Record { status, ..passed() };
            let restarted = record.with_setup(passed().setup);
            assert!(restarted.needs_trial(), "{record:?}");
            assert!(!restarted.status.is_crun());
        }
    }
}
