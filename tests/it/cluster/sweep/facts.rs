//! The identity, the data and the restrictions of a cluster, as its API and its files show them.

use std::collections::BTreeMap;

use serde_json::Value;

use super::machine::{Boot, Machine};
use super::rows::normalize;
use crate::support::output;

/// Values by name. The name of a fact about a file is its path.
pub type Facts = BTreeMap<String, String>;

/// The value of a request that got no response, or a server error.
pub const NO_ANSWER: &str = "no answer";
pub const ABSENT: &str = "absent";

pub const NEWEST_OBJECT: &str = "newest object";
const MANIFEST_OBJECT: &str = "object of a manifest";
const ANONYMOUS_ACCESS: &str = "anonymous access";
pub const OTHER_ADDRESS: &str = "access at another address";
const MAX_PODS: &str = "max pods";
pub const DISK_GUARD: &str = "guard of the data disk";

/// Copies of the credentials that the cluster had when it was new.
pub const CREDENTIALS: &str = "/root/credentials";
pub const API: &str = "https://127.0.0.1:6443";
pub const AS_ADMIN: &str = "--cacert /root/credentials/server-ca.crt \
    --cert /root/credentials/client-admin.crt --key /root/credentials/client-admin.key";

/// A request whose response is a fact.
pub struct Probe {
    pub name: &'static str,
    url: &'static str,
    /// Options of curl.
    client: &'static str,
    /// The JSON pointers that count besides the status code.
    fields: &'static [&'static str],
}

const OBJECT: &[&str] = &["/metadata/uid", "/data"];

pub const OF_SERVER: &[Probe] = &[
    Probe {
        name: "Secret",
        url: "https://127.0.0.1:6443/api/v1/namespaces/default/secrets/bank",
        client: AS_ADMIN,
        fields: OBJECT,
    },
    Probe {
        name: NEWEST_OBJECT,
        url: "https://127.0.0.1:6443/api/v1/namespaces/default/configmaps/newest",
        client: AS_ADMIN,
        fields: OBJECT,
    },
    Probe {
        name: MANIFEST_OBJECT,
        url: "https://127.0.0.1:6443/api/v1/namespaces/default/configmaps/app",
        client: AS_ADMIN,
        fields: OBJECT,
    },
    Probe {
        name: "ServiceAccount key",
        url: "https://127.0.0.1:6443/openid/v1/jwks",
        client: AS_ADMIN,
        fields: &["/keys/0/kid"],
    },
    Probe {
        name: "access with the join token",
        url: "https://127.0.0.1:6443/version",
        client: "--insecure --header @/root/credentials/token-header",
        fields: &[],
    },
    Probe {
        name: ANONYMOUS_ACCESS,
        url: "https://127.0.0.1:6443/version",
        client: "--insecure",
        fields: &[],
    },
    Probe {
        name: OTHER_ADDRESS,
        url: "https://127.0.0.2:6443/cacerts",
        client: "--insecure",
        fields: &[],
    },
];

pub const OF_AGENT: &[Probe] = &[
    Probe {
        name: "Nodes",
        url: "https://127.0.0.1:6443/api/v1/nodes",
        client: AS_ADMIN,
        fields: &["/items/0/metadata/uid", "/items/1/metadata/name"],
    },
    Probe {
        name: MAX_PODS,
        url: "https://127.0.0.1:6443/api/v1/nodes/pi",
        client: AS_ADMIN,
        fields: &["/status/capacity/pods"],
    },
    Probe {
        name: "the server's access to the kubelet",
        url: "https://127.0.0.1:6443/api/v1/nodes/pi/proxy/pods",
        client: AS_ADMIN,
        fields: &[],
    },
    Probe {
        name: "anonymous access to the kubelet",
        url: "https://127.0.0.1:10250/pods",
        client: "--insecure",
        fields: &[],
    },
];

/// Sends all requests with one curl, whose start costs more than they do.
pub fn request(boot: &Boot<'_>, probes: &[Probe]) -> Facts {
    const END: &str = "<end>";
    let mut curl = boot.command("curl");
    for (index, probe) in probes.iter().enumerate() {
        curl.args((index > 0).then_some("--next"));
        curl.args(["--silent", "--max-time", "60", probe.url]);
        curl.args(["--write-out", &format!("%{{http_code}}{END}")]);
        curl.args(probe.client.split_whitespace());
    }
    let responses = String::from_utf8_lossy(&output(&mut curl).stdout).into_owned();
    let responses = Vec::from_iter(responses.split_terminator(END));
    assert_eq!(responses.len(), probes.len(), "curl printed {responses:?}");

    let fact = |(probe, response): (&Probe, &str)| {
        let (body, code) = response.split_at(response.len() - 3);
        let body: Value = serde_json::from_str(body).unwrap_or_default();
        let fields = probe.fields.iter().filter_map(|field| body.pointer(field));
        let value = if code.starts_with(['0', '5']) {
            NO_ANSWER.to_owned()
        } else {
            fields.fold(code.to_owned(), |text, field| format!("{text} {field}"))
        };
        (probe.name.to_owned(), value)
    };
    probes.iter().zip(responses).map(fact).collect()
}

/// Parts of the paths of files that cannot be derived: keys, tokens and options.
const IRREPLACEABLE: &[&str] = &[
    "-ca.crt",
    "-ca.key",
    "/service.key",
    "/node-name.key",
    "/encryption-keys",
    "token",
    "/trial/record.json",
    "/config.yaml",
    "/closed.yaml",
    "/arguments",
    "/sampan.env",
    "/sampan.service",
    "/manifests/app.yaml",
    "/storage/volume/note",
    "/backups/earlier.tar.gz",
];
/// The name of files that are the owner's, wherever they are.
pub const OWNERS_FILE: &str = "photo";

/// The files that no command may touch.
pub fn of_owners_files(machine: &Machine) -> Facts {
    of_files(machine, &[OWNERS_FILE])
}

/// The owner's files, Sampan's irreplaceable ones, and the guard of the data disk.
pub fn of_all_files(machine: &Machine) -> Facts {
    let mut facts = of_files(machine, &[IRREPLACEABLE, &[OWNERS_FILE]].concat());
    let record = machine.text("/etc/sampan/installed");
    let guard = record.lines().find(|line| line.starts_with("data-mount "));
    facts.extend(guard.map(|line| (DISK_GUARD.to_owned(), line.to_owned())));
    facts
}

fn of_files(machine: &Machine, endings: &[&str]) -> Facts {
    // What a restore has unpacked or moved aside is not in use.
    let files = machine.files(|path| {
        endings.iter().any(|ending| path.ends_with(ending)) && !path.contains("/restore-")
    });
    let fact = |(path, sum): (String, u64)| {
        (
            normalize(&path),
            format!("{} bytes, CRC {:08x}", sum >> 32, sum as u32),
        )
    };
    files.into_iter().map(fact).collect()
}

/// A fact that is not as it should be.
pub struct Change {
    pub name: String,
    pub expected: String,
    pub found: String,
}

pub fn changes(expected: &Facts, found: &Facts) -> Vec<Change> {
    let value = |facts: &Facts, name| facts.get(name).map_or(ABSENT, String::as_str).to_owned();
    let added = found.keys().filter(|name| !expected.contains_key(*name));
    let all = expected.keys().chain(added).map(|name| Change {
        name: name.clone(),
        expected: value(expected, name),
        found: value(found, name),
    });
    all.filter(|change| change.expected != change.found)
        .collect()
}
