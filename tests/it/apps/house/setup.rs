//! Installs three servers, an agent and the shed, with their apps, a registry, a backup repository, a webhook and the dashboard.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::UdpSocket;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use rand::rngs::StdRng;
use serde_json::Value;

use super::checks::poll;
use super::laptop::{GATEWAY_HOST, INGRESS_HOST, Laptop};
use super::messages::TOPIC;
use super::notes;
use super::traffic::Traffic;
use super::year::Usage;
use crate::network::addons::gateway;
use crate::support::clock::Clock;
use crate::support::netns::Namespace;
use crate::support::ntfy::Ntfy;
use crate::support::power::{PoweredMachine, address_on};
use crate::support::process::token_file;
use crate::support::registry::Registry;
use crate::support::site::Site;
use crate::support::{Scratch, image, load, run};

/// The agent's index among the machines. The servers come before it.
pub(super) const AGENT: usize = 3;
/// The index of the server that is installed as k3s, with its data on a disk of its own.
pub(super) const K3S_SERVER: usize = 1;
/// kubectl keeps the real time, by which the server's certificate may not be valid yet.
pub(super) const KUBECTL: &str =
    "kubectl --kubeconfig=/etc/sampan/sampan.yaml --insecure-skip-tls-verify";
/// Images expire by running time, of which a month in the house has minutes.
const IMAGE_EXPIRY: &str = "--kubelet-arg=image-maximum-gc-age=3m";
const NAMES: [&str; 4] = ["s1", "s2", "s3", "a1"];
pub(super) const IMAGE: &str = "sampan.test/house:1";
const REGISTRY_PORT: u16 = 5000;

/// The shell scripts in the apps' image.
const SCRIPTS: [(&str, &str); 8] = [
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
    (
        "www/cgi-bin/record",
        "file=${QUERY_STRING%=*}; echo ${QUERY_STRING#*=} >>$file; sync $file ${file%/*}; cat $file; echo end",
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
    /// The node at the site.
    pub(super) shed: PoweredMachine<'lan>,
    pub(super) registry: Option<Registry>,
    pub(super) ntfy: Ntfy<'lan>,
    pub(super) random: StdRng,
    /// How many notes the Compose app has acknowledged.
    pub(super) note_count: Cell<u64>,
    /// How many records each app has acknowledged.
    pub(super) record_counts: RefCell<BTreeMap<&'static str, u64>>,
    pub(super) first_usage: Option<Usage>,
    /// The right date, which the laptop has.
    pub(super) clock: Clock,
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
        [switch, &site.router].into_iter().for_each(serve_dns);
        let boot = |(host, name)| PoweredMachine::new(name, switch, host).with_clock();
        let clock = Clock::new();
        let laptop = Laptop::new(switch, nas.path().join("home-ca.crt"), &clock);
        let mut house = Self {
            traffic: Traffic::start(laptop.clone()),
            laptop,
            machines: (1..).zip(NAMES).map(boot).collect(),
            site,
            shed: PoweredMachine::new("shed", &site.router, 10).with_clock(),
            registry: None,
            ntfy: Ntfy::start_as_webhook(switch),
            random,
            note_count: Cell::new(0),
            record_counts: RefCell::default(),
            first_usage: None,
            clock,
            switch,
            nas,
        };
        house.start_registry();
        house.machines[K3S_SERVER].fit_data_disk();
        house.install_nodes();

        let nas = house.nas.path().display();
        let apply = format!("{KUBECTL} apply --validate=false -f");
        for line in [
            format!("{apply} {nas}/crds.yaml"),
            format!("{apply} {nas}/apps.yaml"),
            format!("{apply} {nas}/shed.yaml -n shed"),
            format!("{apply} {nas}/release.yaml --server-side"),
            format!(
                "sampan backup setup {nas}/repository --password-file={nas}/password --max-pause=5m"
            ),
            "sampan dashboard enable".to_owned(),
            format!("sampan notify add webhook {}", house.ntfy.url(TOPIC)),
        ] {
            poll(&line, || house.machines[0].try_shell(&line));
        }
        notes::install(&house);
        house.trust_home_ca();
        poll("the laptop pairs with the dashboard", || {
            house.laptop.get("sampan.local/pair")?;
            let link = house.machines[0].try_shell("sampan dashboard pair laptop")?;
            house.laptop.pair(&link)
        });
        house
    }

    fn install_nodes(&self) {
        let nas = self.nas.path().display();
        for machine in self.nodes() {
            self.copy_image_to(machine);
            machine.shell(&format!(
                "mkdir -p /etc/sampan; cd {nas}; cp tokens.csv registries.yaml /etc/sampan"
            ));
        }
        let install = |machine: &PoweredMachine, options: &str| {
            let data = &machine.data_dir;
            machine.shell(&format!("{nas}/sampan install {options} --data-dir={data}"));
            println!("  {} is installed", machine.name);
        };
        let url = self.server_url();
        let [first, last] = [INGRESS_HOST, GATEWAY_HOST].map(|host| address_on(self.switch, host));
        let server = format!(
            "server --raft-profile=slow --lb-pool={first}-{last} --kube-apiserver-arg=token-auth-file=/etc/sampan/tokens.csv {IMAGE_EXPIRY}"
        );
        install(
            &self.machines[0],
            &format!("{server} --token=house --cluster-init"),
        );

        // The shed's token expires after a day.
        let token = self.machines[0].shell("sampan token create");
        let remote = format!(
            "--token={} --link=wan --node-taint=shed=true:NoSchedule",
            token.trim()
        );
        let local = format!("--token=house {IMAGE_EXPIRY}");
        std::thread::scope(|scope| {
            for (machine, options) in [(&self.machines[AGENT], local), (&self.shed, remote)] {
                let options = format!("agent --server={url} {options}");
                scope.spawn(move || install(machine, &options));
            }
            self.install_as_k3s(&server);
            install(
                &self.machines[2],
                &format!("{server} --token=house --server={url}"),
            );
        });
    }

    fn install_as_k3s(&self, options: &str) {
        let machine = &self.machines[K3S_SERVER];
        machine.shell(&format!(
            "mkdir -p /etc/rancher/k3s; cd /etc/rancher/k3s
            mv /etc/sampan/registries.yaml .; echo 'data-dir: {data}' >config.yaml
            export SAMPAN_BINARY={nas}/sampan SAMPAN_SKIP_KUBECTL=1
            K3S_URL={url} K3S_TOKEN=house INSTALL_K3S_EXEC='{options}' sh - <{nas}/install.sh
            k3s --version",
            data = machine.data_dir,
            nas = self.nas.path().display(),
            url = self.server_url(),
        ));
    }

    pub(super) fn copy_image_to(&self, machine: &PoweredMachine) {
        let nas = self.nas.path().display();
        machine.shell(&format!(
            "install -Dt {}/agent/images {nas}/image.tar",
            machine.data_dir
        ));
    }

    pub(super) fn trust_home_ca(&self) {
        let command = "sampan certificate home-ca";
        let certificate = poll(command, || self.machines[0].try_shell(command));
        std::fs::write(&self.laptop.home_ca, certificate).unwrap();
    }

    /// The machines at home, and the shed.
    pub(super) fn nodes(&self) -> impl Iterator<Item = &PoweredMachine<'lan>> {
        self.machines.iter().chain([&self.shed])
    }

    pub(super) fn read_api(&self, path: &str) -> Result<Value, String> {
        self.laptop.read_api(&self.server_url(), path)
    }

    /// The first server, which the other machines join.
    pub(super) fn server_url(&self) -> String {
        format!("https://{}:6443", self.machines[0].address())
    }

    pub(super) fn start_registry(&mut self) {
        // A running one must free the port first.
        self.registry = None;
        let archive = self.nas.path().join("news.tar");
        self.registry = Some(Registry::start(
            self.switch,
            REGISTRY_PORT,
            &archive,
            Vec::new(),
        ));
    }
}

/// Starts a router's resolver, which knows no name. It runs until the process ends.
fn serve_dns(router: &Namespace) {
    const NXDOMAIN_FLAGS: [u8; 2] = [0x81, 0x83];
    let namespace = router.path();
    let address = format!("{}:53", router.address);
    std::thread::spawn(move || {
        load::enter(Path::new(&namespace));
        let socket = UdpSocket::bind(address).unwrap();
        let mut packet = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut packet) {
            packet[2..4].copy_from_slice(&NXDOMAIN_FLAGS);
            let _may_be_off = socket.send_to(&packet[..length], client);
        }
    });
}

pub(super) fn copy_executable(nas: &Path) {
    // Symbols are most of a debug executable, and every machine gets a copy.
    let executable = std::env::var("SAMPAN_TEST_EXECUTABLE");
    let executable = executable
        .as_deref()
        .unwrap_or(env!("CARGO_BIN_EXE_sampan"));
    run(Command::new("strip")
        .args([executable, "-o"])
        .arg(nas.join("sampan")));
}

fn write_files(nas: &Path, switch: &Namespace) {
    copy_executable(nas);
    image::write_with(&nas.join("image.tar"), &[IMAGE], add_programs);
    std::fs::copy(nas.join("image.tar"), nas.join("news.tar")).unwrap();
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
        (
            "shed.yaml",
            include_str!("shed.yaml").replace("$IMAGE", IMAGE),
        ),
        (
            "install.sh",
            include_str!("../../../../install.sh").to_owned(),
        ),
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
