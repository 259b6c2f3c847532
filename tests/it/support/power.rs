//! A machine that can lose power. Its processes, mounts, cgroups, network, `/run` and boot ID last for one boot, while `/etc`,
//! `/usr/local` and `/var/lib` are on a disk of its own: an ext4 in a file.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use k8s_openapi::jiff::SignedDuration;

use super::clock::Clock;
use super::netns::{Namespace, ip};
use super::{Scratch, attempt, eventually, output, run, tools};

/// The first process of the machine's PID namespace. When it exits, the kernel kills all others.
const INIT: &str = r#"
cd "$1"
# A copy of another test's mount would keep its file system busy.
cut -d' ' -f2 /proc/self/mounts | grep -e ^/run/ -e ^/tmp/st -e '/pods\b' -e '/containers$' | sort -r |
    while read -r mount; do umount -l "$mount" 2>/dev/null || true; done
mount -t tmpfs run /run
mkdir -p disk log
mount -o loop,noinit_itable disk.img disk
for path in etc usr/local; do
    mkdir -p "disk/$path/upper" "disk/$path/work"
    mount -t overlay overlay -o "lowerdir=/$path,upperdir=$1/disk/$path/upper,workdir=$1/disk/$path/work" "/$path"
done
mkdir -p disk/lib
mount --bind disk/lib /var/lib
[ ! -e data.img ] || mount -o loop,noinit_itable data.img /var/lib/ssd
mount --bind log /var/log
cat /proc/sys/kernel/random/uuid >boot_id
mount --bind boot_id /proc/sys/kernel/random/boot_id
mount --make-rshared /
echo "$2" >/proc/sys/kernel/hostname
echo 0 >/proc/sys/net/ipv4/ip_forward
rm -f /etc/resolv.conf
echo "nameserver $3" >/etc/resolv.conf
echo ready
# The shell reaps orphans while it waits. The input also ends if the test is killed.
head -n 1 >/dev/null
exit
"#;
const START_SERVICE: &str = r#"
[ -e /etc/sampan/arguments ] || exit 0
set -a
[ ! -e /etc/sampan/sampan.env ] || . /etc/sampan/sampan.env
mapfile -t arguments </etc/sampan/arguments
setsid /usr/local/bin/sampan "${arguments[@]}" >>/var/log/sampan.log 2>&1 </dev/null &
echo $! >/run/sampan.pid
"#;
/// A node's cgroups are named after its directory. Under cgroup v1, a frozen process dies only once it is thawed.
const REMOVE_CGROUPS: &str = r#"
name=sampan-$(printf %s "$1/agent" | sha256sum | cut -c1-12)
status=0
for group in /sys/fs/cgroup/"$name" /sys/fs/cgroup/*/"$name"; do
    # crun also writes into the bare mount point of a hierarchy that is not mounted.
    stat -fc %T "$group" 2>/dev/null | grep -q ^cgroup || continue
    find "$group" -name freezer.state | while read -r state; do echo THAWED >"$state"; done
    find "$group" -depth -type d -exec rmdir {} + || status=1
done
exit $status
"#;

/// What a power cut does to writes that are only in the page cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unsynced {
    Kept,
    Lost,
}

pub struct PoweredMachine<'lan> {
    pub name: String,
    pub data_dir: String,
    /// The last byte of its address. A change takes effect at the next boot.
    pub host: u8,
    mac: String,
    switch: &'lan Namespace,
    /// The parent of the first process; `None` while the power is off.
    holder: Option<Child>,
    /// `None` on a machine that has the real time.
    clock: Option<Clock>,
    scratch: Scratch,
}

impl<'lan> PoweredMachine<'lan> {
    /// Boots an empty machine on the switch of a [`super::netns::lan`].
    pub fn new(name: &str, switch: &'lan Namespace, host: u8) -> Self {
        let scratch = Scratch::new(name);
        format_disk(&scratch.path().join("disk.img"));
        let unique = scratch.path().file_name().unwrap().display();
        let mut machine = Self {
            name: name.to_owned(),
            data_dir: format!("/var/lib/sampan-{unique}"),
            host,
            mac: format!("02:99:00:00:00:{host:02x}"),
            switch,
            holder: None,
            clock: None,
            scratch,
        };
        machine.power_on();
        machine
    }

    /// Gives the programs that start from now on a wall clock of the machine's own.
    pub fn with_clock(mut self) -> Self {
        let library = self.clock.insert(Clock::new()).library();
        self.shell(&format!(
            "echo {} >/etc/ld.so.preload; sync -f /etc",
            library.display()
        ));
        self
    }

    /// Steps the clock to `offset` from the real time, as NTP would.
    pub fn set_clock(&self, offset: SignedDuration) {
        let clock = self.clock.as_ref().expect("the machine has no clock");
        clock.set_offset(offset);
        if self.is_on() {
            let _may_be_stopped = self.try_shell("kill -URG $(</run/sampan.pid)");
        }
    }

    /// Reboots with an empty second disk for the data directory, in place of any earlier one.
    pub fn fit_data_disk(&mut self) {
        self.shell("mkdir -p /var/lib/ssd; echo '/dev/sdb /var/lib/ssd ext4 nofail' >/etc/fstab");
        self.power_off(Unsynced::Kept);
        let disk = self.scratch.path().join("data.img");
        let _may_be_the_first = std::fs::remove_file(&disk);
        format_disk(&disk);
        self.data_dir = self.data_dir.replace("/lib/sampan", "/lib/ssd/sampan");
        self.power_on();
    }

    pub fn address(&self) -> String {
        address_on(self.switch, self.host)
    }

    pub fn is_on(&self) -> bool {
        self.holder.is_some()
    }

    /// Boots, and starts Sampan if it is installed.
    pub fn power_on(&mut self) {
        assert!(!self.is_on(), "{} is on already", self.name);
        let (switch, router) = (&self.switch.name, &self.switch.address);
        let mut holder = Command::new("unshare")
            .args("--mount --net --uts --pid --fork --mount-proc --kill-child".split(' '))
            .args(["sh", "-ec", INIT, "init"])
            .arg(self.scratch.path())
            .args([&self.name, router])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let ready = holder.stdout.as_mut().unwrap().read_exact(&mut [0; 6]);
        let pid = self.holder.insert(holder).id();
        ready.expect("the machine does not boot");

        let (port, mac, address) = (self.port(), &self.mac, self.address());
        let cable = format!(
            "-n {switch} link add {port} master eth0 up type veth peer name eth0 address {mac} netns {pid}"
        );
        ip(&Vec::from_iter(cable.split(' ')));
        self.shell(&format!(
            "ip link set lo up; ip link set eth0 up; ip addr add {address}/24 dev eth0; ip route add default via {router}"
        ));
        self.start_service();
    }

    pub fn power_off(&mut self, unsynced: Unsynced) {
        // Unmounting writes the page cache back, so the mounts must outlast the processes until the disk is copied.
        let mounts = File::open(self.namespace("mnt")).unwrap();
        self.halt();
        if unsynced == Unsynced::Lost {
            let disks = ["disk.img", "data.img"].map(|name| self.scratch.path().join(name));
            for disk in disks.iter().filter(|disk| disk.exists()) {
                drop_unsynced(disk);
            }
        }
        drop(mounts);
    }

    fn halt(&mut self) {
        let Some(mut holder) = self.holder.take() else {
            return;
        };
        // The link goes first, so that no peer sees a connection being closed.
        output(
            self.switch
                .command("ip")
                .args(["link", "del", &self.port()]),
        );
        let _has_exited = holder.stdin.take().unwrap().write_all(b"\n");
        eventually("the machine's processes and cgroups are gone", || {
            let exited = holder.try_wait().unwrap();
            attempt(Command::new("sh").args(["-c", REMOVE_CGROUPS, "sh", &self.data_dir]))?;
            exited.ok_or("processes are left".into())
        });
    }

    /// The machine's link stays up, so only silence shows that it is cut off.
    pub fn set_connected(&self, is_connected: bool) {
        let master = if is_connected {
            "master eth0"
        } else {
            "nomaster"
        };
        let line = format!("-n {} link set {} {master}", self.switch.name, self.port());
        ip(&Vec::from_iter(line.split(' ')));
    }

    /// Starts the installed service as an init system would.
    pub fn start_service(&self) {
        self.shell(START_SERVICE);
    }

    pub fn stop_service(&self) {
        let pid = self.shell("pid=$(cat /run/sampan.pid); kill $pid; echo $pid");
        eventually("Sampan stops", || {
            self.try_shell(&format!("test ! -e /proc/{pid}"))
        });
    }

    /// A command on the machine. Of the test's environment it inherits only `PATH` and the choice of the runtime.
    pub fn command(&self, program: &str) -> Command {
        let (tools, path) = (tools(), std::env::var("PATH").unwrap());
        let namespaces = [
            ("mount", "mnt"),
            ("net", "net"),
            ("uts", "uts"),
            ("pid", "pid_for_children"),
        ];
        let mut command = Command::new("nsenter");
        command
            .args(namespaces.map(|(option, file)| format!("--{option}={}", self.namespace(file))))
            .args(["--", program])
            .env_clear()
            .env(
                "PATH",
                format!("{}/bin:/usr/local/bin:{path}", tools.display()),
            )
            .env("HOME", "/var/lib");
        if super::on_crun() {
            command.env("SAMPAN_DEFAULT_RUNTIME", "crun");
        }
        command
    }

    pub fn shell(&self, line: &str) -> String {
        run(self.command("bash").args(["-ec", line]))
    }

    pub fn try_shell(&self, line: &str) -> Result<String, String> {
        attempt(self.command("bash").args(["-ec", line]))
            .map_err(|error| format!("{}: {error}", self.name))
    }

    /// The service's log. It is not on the machine's disk, so it shows what happened right before a power cut.
    pub fn log(&self) -> PathBuf {
        self.scratch.path().join("log/sampan.log")
    }

    /// A path of the machine, as the test reaches it during this boot.
    pub fn path(&self, path: &str) -> PathBuf {
        let holder = self.holder.as_ref().expect("the machine is off");
        format!("/proc/{}/root{path}", holder.id()).into()
    }

    fn namespace(&self, kind: &str) -> String {
        let holder = self.holder.as_ref().expect("the machine is off");
        format!("/proc/{}/ns/{kind}", holder.id())
    }

    fn port(&self) -> String {
        format!("port-{}", self.name)
    }
}

impl Drop for PoweredMachine<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let tail = attempt(Command::new("tail").arg("-n30").arg(self.log()));
            eprintln!(
                "--- the end of {}:\n{}",
                self.log().display(),
                tail.unwrap_or_default()
            );
        }
        self.halt();
    }
}

fn format_disk(disk: &Path) {
    run(Command::new("mkfs.ext4")
        .args(["-q", "-J", "size=16"])
        .arg(disk)
        .arg("8G"));
}

/// Replaces a mounted disk by a copy, which lacks what is only in its file system's page cache.
fn drop_unsynced(disk: &Path) {
    let copy = disk.with_extension("copy");
    let modified = || disk.metadata().unwrap().modified().unwrap();
    eventually("the disk is copied at one instant", || {
        let before = modified();
        run(Command::new("cp").args([disk, &copy]));
        let is_whole = modified() == before;
        is_whole
            .then_some(())
            .ok_or("the kernel wrote to it".into())
    });
    std::fs::rename(copy, disk).unwrap();
}

/// An address in the switch's subnet.
pub fn address_on(switch: &Namespace, host: u8) -> String {
    format!("{}.{host}", switch.address.rsplit_once('.').unwrap().0)
}

#[test]
fn a_power_cut_leaves_only_what_is_on_the_disk() {
    let (switch, _) = super::netns::lan(0);
    let mut machine = PoweredMachine::new("power", &switch, 1);
    let lock = machine.log().with_file_name("lock");
    let is_running = || File::open(&lock).unwrap().try_lock().is_err();
    let volatile = [
        "test -e /run/file",
        "mountpoint /var/lib/mount",
        "ip link show extra",
    ];
    let boot_id = "cat /proc/sys/kernel/random/boot_id";
    let first_boot = machine.shell(boot_id);
    machine.shell(
        "touch /run/file; mkdir /var/lib/mount; mount -t tmpfs none /var/lib/mount; ip link add extra type bridge
        echo kept | tee /etc/file /usr/local/file /var/lib/file
        exec 3>/var/log/lock; flock 3; setsid sleep infinity >/dev/null 2>&1 &",
    );
    assert!(is_running());
    assert_eq!(
        volatile.map(|line| machine.try_shell(line).is_ok()),
        [true; 3]
    );

    machine.power_off(Unsynced::Kept);
    assert!(!is_running());
    machine.power_on();
    assert_eq!(
        volatile.map(|line| machine.try_shell(line).is_ok()),
        [false; 3]
    );
    assert_ne!(machine.shell(boot_id), first_boot);
    assert_eq!(
        machine.shell("cat /etc/file /usr/local/file /var/lib/file"),
        "kept\n".repeat(3)
    );

    // A `sync` anywhere on the host saves the data, so this may take another attempt.
    eventually("unsynced data is lost", || {
        machine.shell("cd /var/lib; echo synced >file; sync file; echo unsynced >>file");
        machine.power_off(Unsynced::Lost);
        machine.power_on();
        let text = machine.shell("cat /var/lib/file");
        assert!(text.starts_with("synced\n"), "{text:?}");
        (text == "synced\n").then_some(()).ok_or(text)
    });
}
