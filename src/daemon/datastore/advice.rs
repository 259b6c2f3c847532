//! The ways out when a store's files block a start or a reset, the least destructive first.

use sampan_cluster::ha::record::Record;
use sampan_config::Settings;
use sampan_store::Error;

const REPAIR_DISK: &str = "Free some space or make the file writable; if the disk fails (see dmesg), copy the data directory \
                           to a healthy one. That loses nothing";
const RESET: &str = "run `sampan server --cluster-reset`, which keeps the objects in state.db and all that is intact in the \
                     log, and reports what is not";
const RESTORE: &str = "restore a backup with `sampan restore FILE`";

pub(super) struct Situation {
    /// It knows another server that may have the data.
    pub(super) can_rejoin: bool,
    is_witness: bool,
}

impl Situation {
    pub(super) fn of(settings: &Settings) -> Self {
        let record = Record::read(&settings.server_dir()).unwrap_or_default();
        Self {
            can_rejoin: settings.server.is_some() || record.others().any(|peer| !peer.witness),
            is_witness: settings.witness,
        }
    }

    /// `None` if the error is not about the files, or has advice of its own.
    pub(super) fn for_start(&self, error: &Error) -> Option<String> {
        let alone = self.without_peers(error);
        match error {
            Error::Corrupt { .. } => Some(format!("No other server has the data: {alone}")),
            _ if !is_disk_failure(error) => None,
            _ if self.can_rejoin => Some(format!(
                "{REPAIR_DISK}. Or run `sampan member rejoin` to take a fresh copy from the other servers. Without them: {alone}"
            )),
            _ => Some(format!("{REPAIR_DISK}. Otherwise {alone}")),
        }
    }

    pub(super) fn without_peers(&self, error: &Error) -> String {
        if self.is_witness {
            "recover a server first, as a witness cannot be reset".to_owned()
        } else if is_state_damaged(error) {
            RESTORE.to_owned()
        } else {
            format!("{RESET}. If that fails, {RESTORE}")
        }
    }
}

/// Adds the ways out to the error of a store that may be a single server's or a member's.
pub(super) fn explain(settings: &Settings, error: Error) -> anyhow::Error {
    let advice = match Record::read(&settings.server_dir()) {
        _ if !is_disk_failure(&error) => None,
        Some(_) => Situation::of(settings).for_start(&error),
        None => Some(format!(
            "{REPAIR_DISK}. If state.db stays unreadable, move it aside to go back to its last good copy, or {RESTORE}"
        )),
    };
    append(error.into(), advice)
}

pub(super) fn for_reset(error: &Error) -> Option<String> {
    let elsewhere = format!("reset another server that has the data, or {RESTORE}");
    match error {
        Error::Corrupt { .. } => Some(format!("Instead, {elsewhere}")),
        _ if is_disk_failure(error) => Some(format!(
            "{REPAIR_DISK}. If a file of the log cannot be read, move it aside to reset without its writes. Otherwise {elsewhere}"
        )),
        _ => None,
    }
}

pub(super) fn append(error: anyhow::Error, advice: Option<String>) -> anyhow::Error {
    match advice {
        Some(advice) => anyhow::anyhow!("{}. {advice}", sampan_util::chain(&*error)),
        None => error,
    }
}

fn is_disk_failure(error: &Error) -> bool {
    matches!(error, Error::Io { .. } | Error::NoSpace | Error::ReadOnly)
}

fn is_state_damaged(error: &Error) -> bool {
    matches!(error, Error::Corrupt { path, .. } if path.ends_with("state.db"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_destructive_way_comes_first_and_none_that_cannot_work() {
        let damaged = |file: &str| Error::Corrupt {
            path: format!("/db/{file}"),
            what: String::new(),
        };
        for (error, can_rejoin, is_witness, expected) in [
            (damaged("raft.db"), false, false, "reset restore"),
            (damaged("state.db"), false, false, "restore"),
            (Error::ReadOnly, false, false, "writable reset restore"),
            (Error::NoSpace, true, false, "writable rejoin reset restore"),
            (Error::ReadOnly, true, true, "writable rejoin"),
            (Error::Busy, true, false, ""),
        ] {
            let situation = Situation {
                can_rejoin,
                is_witness,
            };
            let advice = situation.for_start(&error).unwrap_or_default();
            let mut ways = Vec::from(["writable", "rejoin", "-reset", "restore"]);
            ways.retain(|way| advice.contains(way));
            ways.sort_by_key(|way| advice.find(way));
            assert_eq!(ways.join(" ").replace('-', ""), expected, "{advice}");
        }
    }
}
