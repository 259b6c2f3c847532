//! Installs three servers and an agent, with the apps of `apps.yaml` and `compose.yaml`, a registry, a backup repository and a webhook.

use std::cell::Cell;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use rand::rngs::StdRng;

use super::checks::poll;
use super::laptop::{GATEWAY_HOST, INGRESS_HOST, Laptop};
use super::messages::TOPIC;
use super::notes;
use super::traffic::Traffic;
use crate::addons::gateway;
use crate::support::netns::Namespace;
use crate::support::ntfy::Ntfy;
use crate::support::power::{PoweredMachine, address_on};
use crate::support::process::token_file;
use crate::support::registry::Registry;
use crate::support::site::Site;
use crate::support::{Scratch, image, run};

/// The agent's index among the machines. The servers come before it.
pub(super) const AGENT: usize = 3;
const NAMES: [&str; 4] = ["s1", "s2", "s3", "a1"];
pub(super) const IMAGE: &str = "sampan.test/house:1";
const REGISTRY_PORT: u16 = 5000;

/// The shell scripts in the apps' image.
const SCRIPTS: [(&str, &str); 7] = [
    (
        "bin/serve",
        "echo $1 >/www/index.html; trap exit TERM; httpd -h /www -p 81; httpd -f -h /www & wait",
    ),
    // With less than `extra`, a power cut may bring the journal back and undo the last commit.
    (
        "bin/sql",
        "exec /usr/bin/sqlite3 -cmd '.timeout 20000' /data/db \"pragma synchronous=extra; $1\"",
    ),
    // Each container signs the volume once a second, so two at a time leave alternating lines.
    (
        "bin/database",
        "sql 'create table if not exists commits(n integer)'; serve db &
        trap exit TERM; read -r id </proc/sys/kernel/random/uuid
        while :; do echo $id >>/data/writers; sleep 1; done",
    ),
    (
        "www/cgi-bin/commit",
        "sql \"insert into commits values($QUERY_STRING)\"; echo committed",
    ),
    (
        "www/cgi-bin/commits",
        "sql 'select n from commits'; echo end",
    ),
    ("www/cgi-bin/writers", "uniq /data/writers; echo end"),
    (
        "www/cgi-bin/fetch",
        "curl -s -m 2 \"http://$QUERY_STRING\" || echo unreachable",
    ),
];

pub(super) struct House<'lan> {
    pub(super) traffic: Traffic,
    pub(super) laptop: Laptop,
    pub(super) machines: Vec<PoweredMachine<'lan>>,
    pub(super) site: &'lan Site,
    /// The node at the site, once an event has installed it.
    pub(super) shed: Option<PoweredMachine<'lan>>,
    pub(super) registry: Option<Registry>,
    pub(super) ntfy: Ntfy<'lan>,
    pub(super) random: StdRng,
    /// How many notes the Compose app has acknowledged.
    pub(super) note_count: Cell<u64>,
    switch: &'lan Namespace,
    /// Every machine sees this directory, like a share of a NAS.
    pub(super) nas: Scratch,
}

impl<'lan> House<'lan> {
    pub(super) fn build(switch: &'lan Namespace, site: &'lan Site, random: StdRng) -> Self {
        let nas = Scratch::new("nas");
        write_files(nas.path(), switch);
        // A bridge otherwise takes the address of one of its ports, and those come and go.
        run(switch
            .command("ip")
            .args("link set eth0 address 02:99:00:00:00:fe".split(' ')));
        let boot = |(host, name)| PoweredMachine::new(name, switch, host);
        let laptop = Laptop::new(switch, nas.path().join("home-ca.crt"));
        let mut house = Self {
            traffic: Traffic::start(laptop.clone()),
            laptop,
            machines: (1..).zip(NAMES).map(boot).collect(),
            site,
            shed: None,
            registry: None,
            ntfy: Ntfy::start(switch),
            random,
            note_count: Cell::new(0),
            switch,
            nas,
        };
        house.start_registry();
        (0..NAMES.len()).for_each(|index| house.install(index));

        let nas = house.nas.path().display();
        let apply = "kubectl --kubeconfig=/etc/sampan/sampan.yaml apply --validate=false -f";
        for line in [
            format!("{apply} {nas}/crds.yaml"),
            format!("{apply} {nas}/apps.yaml"),
            format!("{apply} {nas}/release.yaml --server-side"),
            format!(
                "sampan backup setup {nas}/repository --password-file={nas}/password --max-pause=5m"
            ),
            format!("sampan certificate home-ca >{nas}/home-ca.crt"),
            format!("sampan notify add webhook {}", house.ntfy.url(TOPIC)),
        ] {
            poll(&line, || house.machines[0].try_shell(&line));
        }
        notes::install(&house);
        house
    }

    fn install(&self, index: usize) {
        let (machine, nas) = (&self.machines[index], self.nas.path().display());
        let [first, last] = [INGRESS_HOST, GATEWAY_HOST].map(|host| address_on(self.switch, host));
        let server = format!(
            "server --raft-profile=slow --lb-pool={first}-{last} --kube-apiserver-arg=token-auth-file=/etc/sampan/tokens.csv"
        );
        let role = match index {
            0 => format!("{server} --cluster-init"),
            AGENT => format!("agent --server={}", self.server_url()),
            _ => format!("{server} --server={}", self.server_url()),
        };
        let data = &machine.data_dir;
        machine.shell(&format!(
            "mkdir -p /etc/sampan {data}/agent/images; cd {nas}
            cp tokens.csv registries.yaml /etc/sampan; cp image.tar {data}/agent/images
            ./sampan install {role} --token=house --data-dir={data}"
        ));
        println!("  {} is installed", machine.name);
    }

    /// The first server, which the other machines join.
    pub(super) fn server_url(&self) -> String {
        format!("https://{}:6443", self.machines[0].address())
    }

    pub(super) fn start_registry(&mut self) {
        let archive = self.nas.path().join("image.tar");
        self.registry = Some(Registry::start(
            self.switch,
            REGISTRY_PORT,
            &archive,
            Vec::new(),
        ));
    }
}

fn write_files(nas: &Path, switch: &Namespace) {
    // Symbols are most of a debug executable, and every machine gets a copy.
    let executable = std::env::var("SAMPAN_TEST_EXECUTABLE");
    let executable = executable
        .as_deref()
        .unwrap_or(env!("CARGO_BIN_EXE_sampan"));
    run(Command::new("strip")
        .args([executable, "-o"])
        .arg(nas.join("sampan")));
    image::write_with(&nas.join("image.tar"), &[IMAGE], add_programs);
    token_file(nas);

    let ca = sampan_pki::Authority::create("bulbs", std::time::SystemTime::now()).unwrap();
    let apps = include_str!("apps.yaml")
        .replace("$TRUST_BUNDLE", &format!("{:?}", ca.certificate_pem()))
        .replace("$IMAGE", IMAGE)
        .replace("$INGRESS", &address_on(switch, INGRESS_HOST))
        .replace("$GATEWAY", &address_on(switch, GATEWAY_HOST));
    let release = format!(
        "{{apiVersion: v1, kind: Secret, metadata: {{name: release}}, data: {{release: {}}}}}",
        release_data()
    );
    let mirror = format!("http://{}:{REGISTRY_PORT}", switch.address);
    for (name, text) in [
        ("apps.yaml", apps),
        ("release.yaml", release),
        ("crds.yaml", gateway::definitions()),
        ("password", "correct horse battery staple".to_owned()),
        (
            "registries.yaml",
            format!("mirrors: {{registry.test: {{endpoint: ['{mirror}']}}}}"),
        ),
    ] {
        std::fs::write(nas.join(name), text).unwrap();
    }
}

/// Base64 of base64, as in a Helm release, and large enough for the servers to hold it packed.
pub(super) fn release_data() -> String {
    "YUdWc2JRQUFiWGx6".repeat(2_000)
}

fn add_programs(root: &Path) {
    image::add_program(root, Path::new("/usr/bin/sqlite3"));
    notes::add_database(root);
    std::fs::create_dir(root.join("www/cgi-bin")).unwrap();
    for (name, script) in SCRIPTS {
        let header = match name.contains("cgi-bin") {
            true => r"printf 'Content-Type: text/plain\r\n\r\n'",
            false => "",
        };
        let path = root.join(name);
        std::fs::write(&path, format!("#!/bin/sh -e\n{header}\n{script}\n")).unwrap();
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
    }
}
