//! What keeps a node from working, found before or while it runs: each finding says what to do.

use std::fs;

use ipnet::IpNet;
use sampan_cluster::info::ClusterInfo;
use sampan_config::Settings;
use sampan_kubelet::cgroup::Cgroups;
use sampan_kubelet::runtime::binaries;
use sampan_network::forwarding;

/// One line of the report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    pub subject: &'static str,
    /// What is wrong and what to do; nothing if all is well.
    pub problems: Vec<String>,
}

/// A row of the table: what is looked at, and how.
struct Check {
    subject: &'static str,
    find: fn(&Settings) -> Vec<String>,
}

const PARTS: &str = "parts that run";

static CHECKS: &[Check] = &[
    Check {
        subject: "process",
        find: process,
    },
    Check {
        subject: "place in the cluster",
        find: |settings| waiting(settings).into_iter().collect(),
    },
    Check {
        subject: PARTS,
        find: failing_parts,
    },
    Check {
        subject: "container runtime",
        find: runtime,
    },
    Check {
        subject: "control groups",
        find: control_groups,
    },
    Check {
        subject: "forwarding between pods",
        find: forwarding_chains,
    },
];

/// Looks at this machine, in the calling thread's network namespace. Changes nothing.
pub fn run(settings: &Settings) -> Vec<Finding> {
    let look = |check: &Check| Finding {
        subject: check.subject,
        problems: (check.find)(settings),
    };
    // Nothing good can be said of the parts of a process that is not there.
    let runs = crate::process::is_running(&settings.data_dir) == Some(true);
    let applies = |check: &&Check| runs || check.subject != PARTS;
    CHECKS.iter().filter(applies).map(look).collect()
}

fn process(settings: &Settings) -> Vec<String> {
    stopped(settings).into_iter().collect()
}

/// Says so if sampan has run on the data directory and does not now.
pub fn stopped(settings: &Settings) -> Option<String> {
    let folder = &settings.data_dir;
    let problem = || {
        format!(
            "sampan does not run on {}: start its service (systemctl start sampan; without systemd, run install.sh again, which keeps all options)",
            folder.display()
        )
    };
    (crate::process::is_running(folder) == Some(false)).then(problem)
}

/// Why an agent that runs is no node yet.
pub fn waiting(settings: &Settings) -> Option<String> {
    let why = sampan_cluster::join::why_waiting(&settings.agent_dir().join("tls"))?;
    Some(format!(
        "this machine has not joined its cluster yet: {why}"
    ))
}

/// When the process that runs on the data directory began, in seconds since 1970.
pub fn running_since(settings: &Settings) -> Option<i64> {
    crate::process::running_since(&settings.data_dir)
}

/// The name of this machine's node; none before it has begun for the first time.
pub fn node_name(settings: &Settings) -> Option<String> {
    crate::node::noted_name(settings)
}

/// Of the process that runs on the same data directory, if one does.
fn failing_parts(settings: &Settings) -> Vec<String> {
    let advice = "it is started again by itself; the log says what was before";
    let lines = crate::parts::read_failing(&settings.data_dir).into_iter();
    lines.map(|line| format!("{line}; {advice}")).collect()
}

fn runtime(settings: &Settings) -> Vec<String> {
    if let Some(socket) = &settings.container_runtime_endpoint {
        let text = socket.to_string_lossy();
        let path = text.strip_prefix("unix://").unwrap_or(&text);
        return match fs::metadata(path) {
            Ok(_) => Vec::new(),
            Err(error) => vec![format!("{path}: {error}; start that runtime")],
        };
    }
    let path = std::env::var("PATH").unwrap_or_default();
    match binaries::find(&settings.agent_dir().join("bin"), &path) {
        Ok(_) => Vec::new(),
        Err(error) => vec![error.to_string()],
    }
}

fn control_groups(settings: &Settings) -> Vec<String> {
    match Cgroups::detect(&settings.agent_dir()) {
        Ok(cgroups) if cgroups.hierarchy().has_controller("memory") => Vec::new(),
        Ok(_) => vec!["the memory cgroup is disabled".to_owned()],
        Err(error) => vec![error.to_string()],
    }
}

/// Rules of others (Docker, ufw, firewalld) are never changed; the command that lets pods through is the owner's.
fn forwarding_chains(settings: &Settings) -> Vec<String> {
    if crate::components::Disabled::in_effect(settings).contains("network") {
        return Vec::new();
    }
    match forwarding::Firewall::read().map(|rules| rules.obstacles(&cluster_cidrs(settings))) {
        Ok(obstacles) => obstacles.iter().map(ToString::to_string).collect(),
        Err(error) => {
            let is_root = rustix::process::geteuid().is_root();
            let hint = if is_root {
                ""
            } else {
                "; root may: run this with sudo"
            };
            vec![format!("cannot read the rules of nf_tables: {error}{hint}")]
        }
    }
}

/// As the cluster says, if this machine has joined one, else as set here.
fn cluster_cidrs(settings: &Settings) -> Vec<IpNet> {
    let text = fs::read_to_string(settings.agent_dir().join(crate::agent::CLUSTER_FILE));
    let info = text
        .ok()
        .and_then(|text| serde_json::from_str::<ClusterInfo>(&text).ok());
    match info {
        Some(info) => {
            let ranges = info.cluster_cidrs.iter();
            ranges.filter_map(|range| range.parse().ok()).collect()
        }
        None => settings.cluster_cidrs.clone(),
    }
}
