//! Network namespaces of the test's own, joined by veth pairs: several machines on one.

use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use super::run;

/// A namespace that goes away with the test.
pub struct Namespace {
    pub(super) name: String,
    pub address: String,
}

impl Namespace {
    pub fn path(&self) -> String {
        format!("/run/netns/{}", self.name)
    }

    /// Gives the machine another address on its link.
    pub fn renumber(&mut self, host: u8) {
        ip(&[
            "-n",
            &self.name,
            "addr",
            "del",
            &format!("{}/24", self.address),
            "dev",
            "eth0",
        ]);
        self.address = format!("{}.{host}", self.address.rsplit_once('.').unwrap().0);
        self.bring_up();
    }

    pub(super) fn new(name: String, address: String) -> Self {
        ip(&["netns", "add", &name]);
        ip(&["-n", &name, "link", "set", "lo", "up"]);
        let namespace = Self { name, address };
        // A namespace begins with what the machine has; a fresh machine forwards nothing.
        run(namespace
            .command("sh")
            .args(["-c", "echo 0 > /proc/sys/net/ipv4/ip_forward"]));
        namespace
    }

    fn bring_up(&self) {
        ip(&[
            "-n",
            &self.name,
            "addr",
            "add",
            &format!("{}/24", self.address),
            "dev",
            "eth0",
        ]);
        ip(&["-n", &self.name, "link", "set", "eth0", "up"]);
    }

    /// A command inside. `nsenter --net` and not `ip netns exec`: that one makes a mount namespace as well.
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--net={}", self.path()))
            .arg("--")
            .arg(program);
        command
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        // Best effort: the test's own result counts.
        if let Err(error) = Command::new("ip")
            .args(["netns", "del", &self.name])
            .status()
        {
            eprintln!("cannot remove the namespace {}: {error}", self.name);
        }
    }
}

pub(super) fn ip(arguments: &[&str]) {
    run(Command::new("ip").args(arguments));
}

/// Makes the machines of a new subnet, by their host number.
fn subnet() -> impl Fn(usize) -> Namespace {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    move |host| {
        let name = format!("st{}x{number}h{host}", std::process::id());
        Namespace::new(name, format!("10.99.{}.{host}", 100 + number % 100))
    }
}

/// Two machines on one link. There is no way out of either.
pub fn pair() -> [Namespace; 2] {
    let [a, b] = [1, 2].map(subnet());
    ip(&[
        "-n", &a.name, "link", "add", "eth0", "type", "veth", "peer", "name", "eth0", "netns",
        &b.name,
    ]);
    a.bring_up();
    b.bring_up();
    [a, b]
}

/// A switch that has an address of its own, and so many machines on it. There is no way out of any.
pub fn lan(machines: usize) -> (Namespace, Vec<Namespace>) {
    let machine = subnet();
    let switch = machine(254);
    ip(&["-n", &switch.name, "link", "add", "eth0", "type", "bridge"]);
    switch.bring_up();
    let plug = |host| {
        let (machine, port) = (machine(host), format!("port{host}"));
        ip(&[
            "-n",
            &switch.name,
            "link",
            "add",
            &port,
            "type",
            "veth",
            "peer",
            "name",
            "eth0",
            "netns",
            &machine.name,
        ]);
        ip(&[
            "-n",
            &switch.name,
            "link",
            "set",
            &port,
            "master",
            "eth0",
            "up",
        ]);
        machine.bring_up();
        machine
    };
    let machines = (1..=machines).map(plug).collect();
    (switch, machines)
}
