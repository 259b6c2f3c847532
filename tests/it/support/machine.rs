//! A machine to install on, made of namespaces: its own /etc, /run, /usr/local and /var, and a network with no route out.

use std::path::Path;
use std::process::{Child, Command, Stdio};

use super::netns::{Namespace, ip};
use super::{Scratch, attempt, eventually, output, run, tools};

/// Where [`Machine::serve`] listens.
pub const WEB_URL: &str = "http://127.0.0.1:8000";

/// Makes the machine; whoever holds this process holds the machine.
const MACHINE: &str = r#"
set -e
upper=$1
# What other tests, and Pods of any node on this machine, have mounted comes and goes with them.
cut -d' ' -f2 /proc/self/mounts | grep -e ^/run/sampan/ -e ^/run/containerd/ -e ^/run/netns/ -e ^/tmp/st -e '/pods\b' -e '/containers$' | sort -r |
    while read -r mount; do umount -l "$mount" 2>/dev/null || true; done
mount -t tmpfs sampan-test "$upper"
for place in etc usr/local; do
    mkdir -p "$upper/$place/upper" "$upper/$place/work"
    mount -t overlay overlay -o "lowerdir=/$place,upperdir=$upper/$place/upper,workdir=$upper/$place/work" "/$place"
done
for place in /run /var/lib /var/log; do mount -t tmpfs sampan-test "$place"; done
# As an init system would; the mounts were made private above, so nothing propagates to the host.
mount --make-rshared /
# As tests/tools/wrappers/crun, for commands with a PATH of their own.
install -D /bin/false /usr/local/sbin/crun
rm -f /etc/resolv.conf
echo "nameserver 10.97.0.1" >/etc/resolv.conf
ip link set lo up
ip link add eth0 type veth peer name eth0p
ip addr add 10.97.0.1/24 dev eth0
ip link set eth0 up
ip link set eth0p up
echo ready
exec sleep infinity
"#;
/// Everything about the machine that an uninstall has to bring back.
const PICTURE: &str = r#"
for place in /etc /usr/local /run /var/lib /var/log; do find "$place" -xdev -printf '%p %y %m\n'; done | sort
cut -d' ' -f2,3 /proc/self/mounts | sort
ip -o link show | cut -d' ' -f2
ip -o addr show | tr -s ' ' | cut -d' ' -f2-4
ip route
nft list ruleset
cat /proc/sys/net/ipv4/ip_forward
ls -d /sys/fs/cgroup/*/sampan-"$1" /sys/fs/cgroup/sampan-"$1" 2>/dev/null || true
own=$(readlink /proc/self/ns/net)
for process in /proc/[0-9]*; do
    [ "$(readlink "$process/ns/net")" != "$own" ] || tr '\0' ' ' <"$process/cmdline" | cut -c1-60
done | grep -v -e '^sh -c' -e '^nsenter' -e '^cut' -e '^tr' -e '^sort' -e '^grep' | sort
"#;

pub struct Machine {
    holder: Child,
    scratch: Scratch,
    pub data_dir: String,
    /// Where `install.sh` is called.
    source: String,
}

impl Machine {
    pub fn new(name: &str) -> Self {
        let scratch = Scratch::new(name);
        let mut holder = Command::new("unshare")
            .args([
                "--mount",
                "--net",
                "--propagation",
                "private",
                "sh",
                "-c",
                MACHINE,
                "machine",
            ])
            .arg(scratch.path())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut ready = [0; 6];
        let stdout = holder.stdout.as_mut().unwrap();
        std::io::Read::read_exact(stdout, &mut ready).unwrap();
        let data_dir = format!("/var/lib/sampan-{}-{name}", std::process::id());
        Self {
            holder,
            scratch,
            data_dir,
            source: env!("CARGO_MANIFEST_DIR").to_owned(),
        }
    }

    /// Calls the script from a folder that holds nothing else.
    pub fn without_a_clone(&mut self) {
        let alone = "/var/lib/alone";
        self.shell(&format!(
            "mkdir {alone} && cp {}/install.sh {alone}",
            self.source
        ));
        self.source = alone.to_owned();
    }

    /// Moves the machine to the network of a [`super::netns::lan`], and returns its address there.
    pub fn plug_into(&self, switch: &Namespace, host: u8) -> String {
        let (network, port) = (
            switch.address.trim_end_matches("254"),
            format!("port{host}"),
        );
        run(Command::new("nsenter")
            .args(["--net", &format!("--target={}", self.holder.id())])
            .args(["ip", "link", "set", "eth0p", "netns", &switch.name]));
        let set = ["-n", &switch.name, "link", "set"];
        ip(&[&set[..], &["eth0p", "name", &port]].concat());
        ip(&[&set[..], &[&port, "master", "eth0", "up"]].concat());
        self.shell(&format!(
            "ip addr del 10.97.0.1/24 dev eth0 && ip addr add {network}{host}/24 dev eth0"
        ));
        format!("{network}{host}")
    }

    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--target={}", self.holder.id()))
            .args(["--mount", "--net", "--", program])
            .env("SAMPAN_KUBECTL_URL", format!("{WEB_URL}/kubernetes"))
            .env("SAMPAN_CRICTL_URL", format!("{WEB_URL}/cri-tools"))
            .env("SAMPAN_SKIP_KUBECTL", "1");
        // The installer would take these for options of the service.
        for (name, _) in std::env::vars_os() {
            if name.as_encoded_bytes().starts_with(b"SAMPAN_TEST_") {
                command.env_remove(name);
            }
        }
        for name in ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY"] {
            command.env_remove(name).env_remove(name.to_lowercase());
        }
        command
    }

    pub fn shell(&self, line: &str) -> String {
        run(self.command("sh").args(["-c", line]))
    }

    pub fn install(&self, options: &[&str]) -> Command {
        let mut command = self.command("sh");
        command
            .arg(format!("{}/install.sh", self.source))
            .args(options)
            .env("SAMPAN_BINARY", env!("CARGO_BIN_EXE_sampan"));
        command
    }

    pub fn sampan(&self, arguments: &[&str]) -> Command {
        let mut command = self.command("sampan");
        command.args(arguments);
        command
    }

    pub fn kubectl(&self, kubeconfig: &str, arguments: &str) -> Command {
        let kubectl = tools().join("bin/kubectl").display().to_string();
        let mut command = self.command(&kubectl);
        command
            .env("GOGC", "800")
            .env("GOMAXPROCS", "1")
            .env("KUBECONFIG", kubeconfig)
            .env("HOME", "/var/lib")
            .args(arguments.split_whitespace());
        command
    }

    pub fn picture(&self) -> Vec<String> {
        let digest = self.shell(&format!("printf %s {}/agent | sha256sum", self.data_dir));
        let text = run(self
            .command("sh")
            .args(["-c", PICTURE, "picture", &digest[..12]]));
        text.lines().map(str::to_owned).collect()
    }

    /// Programs that write down how they were called, in front of the real ones.
    pub fn fake(&self, name: &str, script: &str) {
        let text = format!("#!/bin/sh\necho \"{name} $*\" >>/var/log/calls\n{script}\n");
        let file = self.scratch.path().join("fake");
        std::fs::write(&file, text).unwrap();
        let target = format!("/usr/local/bin/{name}");
        let content = std::fs::File::open(&file).unwrap();
        let line = format!("cat >{target} && chmod 755 {target}");
        run(self.command("sh").args(["-c", &line]).stdin(content));
    }

    /// Makes a program of the host look as if it were not installed.
    pub fn hide(&self, name: &str) {
        self.shell(&format!(
            "for directory in $(echo \"$PATH:/usr/sbin:/sbin\" | tr : ' '); do \
             [ ! -f $directory/{name} ] || mount --bind /dev/null $directory/{name}; done"
        ));
    }

    /// Serves a directory at [`WEB_URL`].
    pub fn serve(&self, directory: &Path) -> Ended {
        self.serve_at(WEB_URL, directory)
    }

    pub fn serve_at(&self, url: &str, directory: &Path) -> Ended {
        let busybox = tools().join("busybox/bin/busybox").display().to_string();
        let address = url.trim_start_matches("http://");
        let mut server = self.command(&busybox);
        server
            .args(["httpd", "-f", "-p", address, "-h"])
            .arg(directory);
        let server = Ended(server.spawn().unwrap());
        eventually("the web server answers", || {
            attempt(self.command("curl").args(["-s", url]))
        });
        server
    }

    pub fn calls(&self) -> Vec<String> {
        let text = self.shell("cat /var/log/calls 2>/dev/null; : >/var/log/calls");
        let calls = text.lines().filter(|line| !line.starts_with("journalctl "));
        calls.map(str::to_owned).collect()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // What a failed test left; on a machine that is clean it does nothing.
        let taken_off = self
            .command(env!("CARGO_BIN_EXE_sampan"))
            .args(["uninstall", "--purge", "--data-dir", &self.data_dir])
            .output();
        if !std::thread::panicking() {
            assert!(taken_off.unwrap().status.success());
        }
        let _killed = self.holder.kill();
        let _waited = self.holder.wait();
    }
}

/// Lines of one that the other has not.
pub fn difference(before: &[String], after: &[String]) -> Vec<String> {
    let only = |sign: char, these: &[String], those: &[String]| {
        let those = std::collections::BTreeSet::from_iter(those);
        let missing = these.iter().filter(|line| !those.contains(line));
        missing
            .map(|line| format!("{sign}{line}"))
            .collect::<Vec<_>>()
    };
    [only('-', before, after), only('+', after, before)].concat()
}

/// What a command that must fail says of it.
pub fn fails(command: &mut Command) -> String {
    let failed = output(command);
    let told = String::from_utf8_lossy(&failed.stderr).into_owned();
    assert!(!failed.status.success(), "{command:?} should fail: {told}");
    told
}

/// A process that ends with the test.
pub struct Ended(pub Child);

impl Drop for Ended {
    fn drop(&mut self) {
        let _killed = self.0.kill();
        let _waited = self.0.wait();
    }
}
