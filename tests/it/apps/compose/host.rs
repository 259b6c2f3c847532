//! A machine that runs Docker and a one-node cluster, beside a laptop that serves the LAN's DNS and a registry.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use super::docker::{self, Docker};
use crate::support::cluster::wait_ready;
use crate::support::machine::Ended;
use crate::support::netns::{self, Namespace};
use crate::support::process::{ANY_DISK, Sampan};
use crate::support::registry::Registry;
use crate::support::{Scratch, attempt, image, run, tools};

/// The ID of the images' user and group `www`.
pub(super) const WWW: u32 = 33;

/// The fields are dropped in this order: the processes end before their directories are removed.
pub(super) struct Host {
    pub(super) server: Sampan,
    docker: Docker,
    _dns: Ended,
    pub(super) node: Namespace,
    pub(super) laptop: Namespace,
    pub(super) scratch: Scratch,
}

impl Host {
    /// `write_images` gets the directory whose archives the cluster imports.
    pub(super) fn start(write_images: impl FnOnce(&Path)) -> Self {
        Self::start_with(&[], write_images)
    }

    pub(super) fn start_with(flags: &[&str], write_images: impl FnOnce(&Path)) -> Self {
        let scratch = Scratch::new("compose");
        let [node, laptop] = netns::pair();
        let dns = serve_dns(&scratch.path().join("dns"), &laptop);
        // Docker comes first, as on a machine that moves, and so sets the firewall's policy to drop forwarded packets.
        let docker = Docker::start(&scratch.path().join("docker"), &node, &laptop);

        let directory = scratch.path().join("a");
        fs::create_dir_all(&directory).unwrap();
        write_images(&directory.join("d/agent/images"));

        let registry = format!("{}:5000", laptop.address);
        let mirror = json!({"endpoint": [format!("http://{registry}")]});
        let mirrors = json!({"mirrors": {"registry.test": mirror, registry: mirror}});
        fs::write(directory.join("registries.yaml"), mirrors.to_string()).unwrap();
        let resolver = format!("nameserver {}\n", laptop.address);
        fs::write(directory.join("resolv.conf"), resolver).unwrap();
        let mut options = vec![
            ANY_DISK.to_owned(),
            "--node-name=a".to_owned(),
            "--etcd-snapshot-schedule-cron=0 0 29 2 *".to_owned(),
            format!("--node-ip={}", node.address),
            format!("--private-registry={}/registries.yaml", directory.display()),
            format!("--resolv-conf={}/resolv.conf", directory.display()),
            format!("--write-kubeconfig={}/kubeconfig", directory.display()),
        ];
        options.extend(flags.iter().map(|flag| (*flag).to_owned()));
        let server = Sampan::start("server", &directory, Some(&node), &options);
        wait_ready(&server, "a");

        Self {
            server,
            docker,
            _dns: dns,
            node,
            laptop,
            scratch,
        }
    }

    /// Serves the image of an archive under every name of `$REGISTRY` and, for the cluster only, of `registry.test`.
    pub(super) fn serve_image(&self, archive: &Path) -> Registry {
        Registry::start(&self.laptop, 5000, archive, Vec::new())
    }

    /// Writes a file below the test's directory.
    pub(super) fn write_file(&self, name: &str, text: &str) {
        let path = self.scratch.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    /// A script on `machine`, in a directory below the test's, with both output streams in one.
    /// It can call `sampan` and `docker`, and has the addresses `$NODE`, `$LAPTOP` and `$REGISTRY`.
    pub(super) fn shell(&self, machine: &Namespace, directory: &str, script: &str) -> Command {
        let sampan = format!("sampan() {{ {} \"$@\"; }}", env!("CARGO_BIN_EXE_sampan"));
        let mut command = machine.command("sh");
        self.docker
            .point_at(&mut command)
            .args(["-ec", &format!("exec 2>&1; {sampan}\n{script}")])
            .current_dir(self.scratch.path().join(directory))
            .env("HOME", self.scratch.path())
            .env("KUBECONFIG", self.server.kubeconfig())
            .env("SAMPAN_DATA_DIR", &self.server.data_dir)
            .env("NODE", &self.node.address)
            .env("LAPTOP", &self.laptop.address)
            .env("REGISTRY", format!("{}:5000", self.laptop.address))
            // Garbage collection and idle threads are a third of the CPU time of a Go program's short run.
            .env("GOGC", "800")
            .env("GOMAXPROCS", "1");
        command
    }

    /// The trimmed output of a script on the node that must succeed.
    pub(super) fn run(&self, directory: &str, script: &str) -> String {
        let text = run(&mut self.shell(&self.node, directory, script));
        println!("{directory}$ {script}\n{text}");
        text.trim().to_owned()
    }

    /// The output of a script on the node that must fail.
    pub(super) fn refusal(&self, directory: &str, script: &str) -> String {
        let text = attempt(&mut self.shell(&self.node, directory, script)).unwrap_err();
        println!("{directory}$ {script}\n{text}");
        text
    }
}

/// Starts a DNS server that knows `nas.lan` and `db`, both as the laptop, has a wildcard below `wild.test`, and denies all other names.
fn serve_dns(directory: &Path, laptop: &Namespace) -> Ended {
    let address = &laptop.address;
    let path = directory.display();
    let zone = format!(
        "@ 5 SOA ns admin 1 60 60 60 5\nnas.lan 5 A {address}\ndb 5 A {address}\n*.wild.test 5 A 192.0.2.99\n"
    );
    let config = format!(
        "server:\n  rundir: {path}\n  listen: {address}@53\ndatabase:\n  storage: {path}\n\
        log:\n  - target: stderr\n    any: error\nzone:\n  - domain: .\n    file: {path}/zone\n"
    );
    fs::create_dir_all(directory).unwrap();
    fs::write(directory.join("zone"), zone).unwrap();
    fs::write(directory.join("knot.conf"), config).unwrap();

    let mut knot = laptop.command(tools().join("bin/knotd").to_str().unwrap());
    Ended(
        knot.arg("-c")
            .arg(directory.join("knot.conf"))
            .spawn()
            .unwrap(),
    )
}

/// Writes `sampan.test/NAME:1`, a web server whose pages belong to `www`, and returns the archive.
/// `add` gets the image's root directory.
pub(super) fn write_image(
    directory: &Path,
    name: &str,
    settings: &[(&str, Value)],
    add: impl FnOnce(&Path),
) -> PathBuf {
    let archive = directory.join(format!("{name}.tar"));
    let mut settings = settings.to_vec();
    settings.insert(0, ("Cmd", json!(["serve"])));

    let fill = |root: &Path| {
        // The libraries of curl are most of the image.
        fs::remove_dir_all(root.join("lib")).unwrap();
        image::add_program(root, &tools().join("busybox/bin/busybox"));
        // `serve TEXT` replaces the front page.
        let serve = "[ $# = 0 ] || echo \"$*\" >/www/index.html; trap exit TERM; httpd -f -h /www -p 8080 & wait";
        add_script(root, "bin/serve", serve);

        let users = format!("root:x:0:0::/:\nwww:x:{WWW}:0::/:\n");
        fs::write(root.join("etc/passwd"), users).unwrap();
        fs::write(root.join("etc/group"), format!("root:x:0:\nwww:x:{WWW}:\n")).unwrap();
        fs::write(root.join("www/index.html"), name).unwrap();
        for path in ["www", "www/index.html"] {
            chown(root.join(path), Some(WWW), Some(WWW)).unwrap();
        }
        add(root);
    };
    image::write_configured(
        &archive,
        &[&format!("sampan.test/{name}:1")],
        &settings,
        fill,
    );
    archive
}

/// Adds an executable shell script to an image.
pub(super) fn add_script(root: &Path, name: &str, script: &str) {
    let path = root.join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
}

/// Adds the command `proxy` to an image, which runs nginx with the locations in `/etc/nginx/site.conf`.
pub(super) fn add_nginx(root: &Path) {
    let nginx = docker::programs().join("sbin/nginx");
    image::add_program(root, &nginx);
    for directory in ["etc/nginx", "var/lib/nginx"] {
        fs::create_dir_all(root.join(directory)).unwrap();
    }
    let config = "daemon off; user www; pid /tmp/nginx.pid; events {}
        http { access_log off; server { listen 80; proxy_connect_timeout 2s; include site.conf; } }";
    fs::write(root.join("etc/nginx/nginx.conf"), config).unwrap();
    add_script(
        root,
        "bin/proxy",
        &format!("exec {} -e stderr", nginx.display()),
    );
}
