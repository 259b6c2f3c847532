//! A CA, a DNS server and Avahi, each in a network namespace of the test.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use sampan_pki::{Authority, LeafSpec};
use serde_json::{Value, json};

use crate::network::addons::lan::Lan;
use crate::support::machine::Ended;
use crate::support::netns::Namespace;
use crate::support::{eventually, run, tools};

pub const TSIG_SECRET: &str = "c2FtcGFuLXRlc3RzLXRzaWcta2V5LW9mLTMyLWJ5dGU=";

pub fn program(name: &str) -> String {
    tools().join("bin").join(name).display().to_string()
}

fn start(command: &mut Command, log: &Path) -> Ended {
    let log = std::fs::File::create(log).unwrap();
    let command = command.stdout(log.try_clone().unwrap()).stderr(log);
    Ended(command.spawn().unwrap())
}

/// pebble, and Knot with the zones `example.com`, which takes updates, and `example.org`. Both run on the LAN's client.
pub struct Internet {
    _pebble: Ended,
    knot: Ended,
    directory: PathBuf,
    address: String,
    ca_bundle: String,
}

impl Internet {
    /// Writes the root of what pebble issues to `pebble.crt`.
    pub fn start(lan: &Lan, lifetime_seconds: u32) -> Self {
        let (directory, address) = (lan.scratch.path(), &lan.client().address);
        let write = |name: &str, text: &str| std::fs::write(directory.join(name), text).unwrap();
        let zone = "$TTL 5\n@ SOA ns admin 1 60 60 60 5\n@ NS ns\nns A 10.98.0.254\n";
        let aliases = "*.wild CNAME dynamic.example.net.\n_acme-challenge.near CNAME near.acme\n";
        write("example.com.zone", &format!("{zone}{aliases}"));
        let hosts = format!("a A 10.98.0.1\nb A 10.98.0.2\nlost A {address}\n");
        write("example.org.zone", &format!("{zone}{hosts}"));
        let path = directory.display();
        write(
            "knot.conf",
            &format!(
                "server:\n  rundir: {path}\n  listen: {address}@53\ndatabase:\n  storage: {path}\n\
                log:\n  - target: stderr\n    any: info\n\
                key:\n  - id: acme\n    algorithm: hmac-sha256\n    secret: {TSIG_SECRET}\n\
                acl:\n  - id: acme\n    key: acme\n    action: update\n    update-type: TXT\n\
                template:\n  - id: default\n    storage: {path}\n\
                zone:\n  - domain: example.com\n    acl: acme\n  - domain: example.org\n"
            ),
        );
        let mut knot = lan.client().command(&program("knotd"));
        let knot = knot.args(["-c", "knot.conf"]).current_dir(directory);
        let knot = start(knot, &directory.join("knot.log"));

        let ca = Authority::create("pebble's listener", SystemTime::now()).unwrap();
        let spec = LeafSpec::server("pebble", Vec::new(), vec![address.parse().unwrap()]);
        let listener = ca.issue(&spec, SystemTime::now()).unwrap();
        write("listener.crt", &listener.certificate_pem);
        write("listener.key", &listener.key_pem);
        let config = json!({"pebble": {
            "listenAddress": ":14000", "managementListenAddress": ":15000", "httpPort": 80, "tlsPort": 443,
            "certificate": "listener.crt", "privateKey": "listener.key",
            "certificateValidityPeriod": lifetime_seconds, "domainBlocklist": ["blocked.example.com"],
        }});
        write("pebble.json", &config.to_string());
        let mut pebble = lan.client().command(&program("pebble"));
        pebble
            .args(["-config", "pebble.json", "-strict", "-dnsserver"])
            .arg(format!("{address}:53"))
            .envs([("PEBBLE_VA_NOSLEEP", "1"), ("PEBBLE_AUTHZREUSE", "0")])
            .current_dir(directory);
        let internet = Self {
            _pebble: start(&mut pebble, &directory.join("pebble.log")),
            knot,
            directory: directory.to_owned(),
            address: address.clone(),
            ca_bundle: ca.certificate_pem().to_owned(),
        };
        eventually("pebble listens", || {
            lan.on_client("curl -fsSk -o pebble.crt https://127.0.0.1:15000/roots/0")
        });
        eventually("Knot serves the zones", || {
            internet.look_up(lan, "a", "ns.example.com")?;
            internet.look_up(lan, "a", "a.example.org")
        });
        internet
    }

    pub fn look_up(&self, lan: &Lan, kind: &str, name: &str) -> Result<String, String> {
        let busybox = tools().join("busybox/bin/busybox");
        let (busybox, server) = (busybox.display(), &self.address);
        lan.on_client(&format!("{busybox} nslookup -type={kind} {name} {server}"))
    }

    /// The ingress's ConfigMap.
    pub fn settings(&self) -> Value {
        let directory = format!("https://{}:14000/dir", self.address);
        let data = json!({"acmeEmail": "me@example.com", "acmeDirectory": directory, "acmeCABundle": self.ca_bundle});
        let metadata = json!({"name": "sampan-ingress", "namespace": "kube-system"});
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data})
    }

    pub fn dns_provider(&self, secret: &str) -> Value {
        let data = json!({"provider": "rfc2136", "nameserver": self.address, "tsigKeyName": "acme", "tsigSecret": secret});
        let metadata = json!({"name": "sampan-acme-dns", "namespace": "kube-system"});
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": data})
    }

    pub fn signal_dns(&self, signal: &str) {
        run(Command::new("kill").args([signal, &self.knot.0.id().to_string()]));
    }

    /// In pebble's log.
    pub fn count(&self, text: &str) -> usize {
        let log = std::fs::read_to_string(self.directory.join("pebble.log"));
        log.unwrap().matches(text).count()
    }
}

pub struct Avahi {
    _daemon: Ended,
    socket: PathBuf,
}

impl Avahi {
    /// It gets a `/run` and an account of its own, in a mount namespace.
    pub fn start(lan: &Lan, machine: &Namespace, host: &str) -> Self {
        let directory = lan.scratch.path().join(format!("avahi-{host}"));
        std::fs::create_dir_all(directory.join("run")).unwrap();
        let config = format!(
            "[server]\nhost-name={host}\nenable-dbus=no\nuse-ipv6=no\nallow-interfaces=eth0\n[wide-area]\nenable-wide-area=no\n"
        );
        std::fs::write(directory.join("conf"), config).unwrap();
        std::fs::write(directory.join("passwd"), "avahi:x:0:0::/:/bin/false\n").unwrap();
        std::fs::write(directory.join("group"), "avahi:x:0:\n").unwrap();
        let script = "mount -n --bind passwd /etc/passwd; mount -n --bind group /etc/group; mount -n --bind run /run; \
            exec \"$0\" -f \"$PWD/conf\" --no-drop-root --no-chroot --no-rlimits";
        let mut command = machine.command("unshare");
        command.args(["--mount", "sh", "-ec", script, &program("avahi-daemon")]);
        let avahi = Self {
            _daemon: start(command.current_dir(&directory), &directory.join("log")),
            socket: directory.join("run/avahi-daemon/socket"),
        };
        avahi.resolve(&format!("{host}.local"));
        avahi
    }

    /// Asks as the C library's mDNS module does, until there is an address.
    pub fn resolve(&self, name: &str) -> String {
        let ask = || {
            let mut stream = UnixStream::connect(&self.socket)?;
            stream.set_read_timeout(Some(Duration::from_secs(30)))?;
            stream.write_all(format!("RESOLVE-HOSTNAME-IPV4 {name}\n").as_bytes())?;
            let mut line = String::new();
            BufReader::new(stream).read_line(&mut line).map(|_| line)
        };
        eventually(&format!("Avahi resolves {name}"), || {
            let line = ask().map_err(|error| error.to_string())?;
            let address = line.split_whitespace().last().map(str::to_owned);
            address.filter(|_| line.starts_with('+')).ok_or(line)
        })
    }
}
