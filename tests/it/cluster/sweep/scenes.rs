//! The scenes of the sweep: a prepared machine, and what it does under the fault.

use std::fs;
use std::sync::{LazyLock, OnceLock};

use super::facts::{self, API, AS_ADMIN, CREDENTIALS, Facts, NO_ANSWER, OWNERS_FILE, Probe};
use super::idle::{IDLE_UNTIL_FLUSHED, IdleClock};
use super::machine::{Boot, DOWNLOADED, EXECUTABLE, Machine, Process, Workspace};
use crate::support::{attempt, eventually};

pub struct Scene {
    pub name: &'static str,
    pub image: Image,
    pub action: Action,
    /// An earlier scene that covers the paths which both use in the same way.
    pub like: Option<&'static str>,
    /// Its rows take seconds, so of the Nth calls only the first fails.
    pub is_costly: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Start,
    Install,
    /// Of a running server.
    Upgrade,
    /// Judged by a restore of what it wrote, too.
    Backup,
    Restore,
    /// Judged by the owner's files alone.
    Purge,
}

const fn scene(name: &'static str, image: Image, action: Action) -> Scene {
    Scene {
        name,
        image,
        action,
        like: None,
        is_costly: false,
    }
}

impl Scene {
    const fn costly(mut self) -> Self {
        self.is_costly = true;
        self
    }

    const fn like(mut self, other: &'static str) -> Self {
        self.like = Some(other);
        self
    }
}

pub const SCENES: &[Scene] = &[
    scene("server", Image::Server, Action::Start),
    scene("member", Image::Member, Action::Start),
    scene("trial", Image::Trial, Action::Start).like("server"),
    scene("no-disk", Image::NoDisk, Action::Start),
    scene("agent", Image::Agent, Action::Start).costly(),
    scene("install", Image::Systemd, Action::Install),
    scene("backup", Image::Server, Action::Backup),
    scene("upgrade", Image::Server, Action::Upgrade)
        .like("backup")
        .costly(),
    scene("restore", Image::Server, Action::Restore),
    scene("purge", Image::Systemd, Action::Purge),
    scene("purge-mounted", Image::BindMount, Action::Purge),
];

impl Action {
    /// The command line, unless it is the service's.
    pub fn command(self) -> Option<String> {
        Some(match self {
            Self::Start => return None,
            Self::Install => format!("{DOWNLOADED} install"),
            Self::Upgrade => format!("{EXECUTABLE} upgrade {NEXT_VERSION}"),
            Self::Backup => format!("{EXECUTABLE} backup"),
            Self::Restore => format!("{EXECUTABLE} restore --no-start {EARLIER_BACKUP}"),
            Self::Purge => format!("{EXECUTABLE} uninstall --purge"),
        })
    }
}

const DISK: &str = "/mnt/disk";
const DATA: &str = "/mnt/disk/sampan";
pub const STORE: &str = "/mnt/disk/sampan/server/db/state.db";
const EARLIER_BACKUP: &str = "/mnt/disk/sampan/backups/earlier.tar.gz";
const NEXT_VERSION: &str = "/srv/next-version";
const ARGUMENTS: &str = "/etc/sampan/arguments";
const DROP_IN: &str = "/etc/sampan/config.yaml.d/closed.yaml";
pub const SERVICE_LOG: &str = "/var/log/sampan.log";
const SERVER_IS_READY: &str = "the API is ready";

/// The server that the agent joins runs on the same machine, outside the swept paths.
pub const AGENTS_SERVER: &str = "/var/lib/server";
/// A node's control groups are named after its data directory, and two sweeps must not share them.
static AGENT_DATA: LazyLock<String> =
    LazyLock::new(|| format!("{DISK}/agent-{:07}", std::process::id()));

/// A prepared machine.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Image {
    /// An installed server on a data disk, with a generated token, a restriction in a drop-in, and a store that is newer than its last
    /// good copy and its backup.
    Server,
    /// That server as the only member of a Raft cluster.
    Member,
    /// A trial restore of its backup.
    Trial,
    /// That server without its data disk.
    NoDisk,
    /// That server as a unit of systemd.
    Systemd,
    /// The same with a directory of the owner mounted below the data directory.
    BindMount,
    Agent,
}

impl Image {
    pub fn boot(self, machine: &Machine) -> Boot<'_> {
        let boot = machine.boot(self == Self::Agent);
        match self {
            Self::Systemd | Self::BindMount => drop(boot.shell("mkdir -p /run/systemd/system")),
            Self::Agent => drop(boot.shell(
                "printf '%s\\n' 'link add eth0 up type veth peer name lan' 'link set lan up' \
                 'address add 10.97.0.1/24 dev eth0' | ip -batch -",
            )),
            _ => {}
        }
        boot
    }

    /// Starts what the service needs besides its own machine.
    pub fn start_peers(self, boot: &mut Boot<'_>) {
        if self == Self::Agent {
            const LOG: &str = "/var/log/server.log";
            let line = format!(
                "exec {EXECUTABLE} server --disable-agent --config=/dev/null --token=secret --disable-scheduler \
                 --data-dir={AGENTS_SERVER} --write-kubeconfig={AGENTS_SERVER}/kubeconfig --advertise-address=10.97.0.1"
            );
            boot.spawn(&line, LOG);
            wait_for_line(boot.machine, LOG, SERVER_IS_READY);
        }
    }

    /// Whether the service's log says that its start is over.
    pub fn has_started(self, log: &str) -> bool {
        match self {
            Self::Agent => log.contains("pod network configured"),
            Self::NoDisk => log.contains("is not mounted") || log.contains(SERVER_IS_READY),
            _ => log.contains(SERVER_IS_READY),
        }
    }

    /// The names of the probes that the healthy service responds to, without values.
    pub fn answered_probes(self) -> Facts {
        let value = |probe: &Probe| match (self, probe.name) {
            (Self::NoDisk, _) | (Self::Trial, facts::OTHER_ADDRESS) => NO_ANSWER.to_owned(),
            _ => String::new(),
        };
        let probes = self.probes().iter();
        probes
            .map(|probe| (probe.name.to_owned(), value(probe)))
            .collect()
    }

    pub fn probes(self) -> &'static [Probe] {
        match self {
            Self::Agent => facts::OF_AGENT,
            _ => facts::OF_SERVER,
        }
    }
}

/// The service's command line.
pub fn service_command(machine: &Machine) -> String {
    let arguments = machine.text(ARGUMENTS).replace('\n', " ");
    format!("{EXECUTABLE} {arguments}")
}

/// Runs a command as the service, as the installer does where there is no service manager.
pub fn start_service(boot: &mut Boot<'_>, command: &str) -> Process {
    let line = format!("echo $$ >/run/sampan.pid; exec {command}");
    boot.spawn(&line, SERVICE_LOG)
}

/// Starts the installed service, and waits until it has started.
pub fn run_service(boot: &mut Boot<'_>, image: Image) -> Process {
    let service = start_service(boot, &service_command(boot.machine));
    eventually("the service starts", || {
        let log = boot.machine.text(SERVICE_LOG);
        assert_eq!(boot.result(service), None, "the service has ended: {log}");
        image.has_started(&log).then_some(service).ok_or(log)
    })
}

fn stop_service(boot: &mut Boot<'_>, service: Process) {
    boot.shell("kill $(cat /run/sampan.pid)");
    let has_succeeded = eventually("the service ends", || {
        boot.result(service).ok_or_else(String::new)
    });
    assert!(has_succeeded, "{}", boot.machine.text(SERVICE_LOG));
}

fn wait_for_line(machine: &Machine, log: &str, line: &str) {
    eventually(line, || {
        let text = machine.text(log);
        text.contains(line).then_some(()).ok_or(text)
    });
}

/// The machines that scenes start from, each prepared when it is first needed.
pub struct Images<'a> {
    workspace: &'a Workspace,
    prepared: [OnceLock<Machine>; 7],
}

impl<'a> Images<'a> {
    pub fn new(workspace: &'a Workspace) -> Self {
        Self {
            workspace,
            prepared: Default::default(),
        }
    }

    pub fn copy(&self, image: Image) -> Machine {
        let prepare = || match image {
            Image::Server => server(self.with_data_disk()),
            Image::Member => member(self.copy(Image::Server)),
            Image::Trial => trial(self.copy(Image::Server)),
            Image::NoDisk => without_disk(self.copy(Image::Server)),
            Image::Systemd => with_systemd(self.copy(Image::Server)),
            Image::BindMount => with_bind_mount(self.copy(Image::Systemd)),
            Image::Agent => agent(self.with_data_disk()),
        };
        let prepared = self.prepared[image as usize].get_or_init(prepare);
        self.workspace.copy(prepared)
    }

    fn with_data_disk(&self) -> Machine {
        let mut machine = self.workspace.blank();
        machine.mounts.push((DISK, DISK.to_owned()));
        for directory in [DISK, "/mnt", "/var/lib", "/etc", "/usr/local/bin", "/home"] {
            machine.write(&format!("{directory}/{OWNERS_FILE}"), "irreplaceable");
        }
        machine
    }
}

impl Drop for Images<'_> {
    /// Removes the control groups of the agent, which the host keeps.
    fn drop(&mut self) {
        if let Some(machine) = self.prepared[Image::Agent as usize].get() {
            let boot = Image::Agent.boot(machine);
            if let Err(error) = attempt(boot.command(EXECUTABLE).args(["uninstall", "--purge"])) {
                eprintln!("cannot uninstall the agent: {error}");
            }
        }
    }
}

fn install(boot: &Boot<'_>, options: &str) {
    boot.shell(&format!(
        "SAMPAN_SKIP_START=1 {EXECUTABLE} install {options}"
    ));
}

fn copy_credentials(boot: &Boot<'_>, data_dir: &str) {
    boot.shell(&format!(
        "mkdir -p {CREDENTIALS}; cd {data_dir}/server; cp tls/server-ca.crt tls/client-admin.* {CREDENTIALS}; \
         echo \"Authorization: Bearer $(cat node-token)\" >{CREDENTIALS}/token-header"
    ));
}

fn create(boot: &Boot<'_>, resource: &str, name: &str) {
    boot.shell(&format!(
        r#"curl -sS --fail-with-body {AS_ADMIN} {API}/api/v1/namespaces/default/{resource} -H Content-Type:application/json \
            -d '{{"metadata": {{"name": "{name}"}}, "data": {{"pin": "NDcxMQ=="}}}}'"#
    ));
}

/// Waits until a GET as the administrator succeeds with this text.
fn wait_for_response(boot: &Boot<'_>, path: &str, text: &str) {
    eventually(path, || {
        let mut curl = boot.command("curl");
        curl.args(["-sSf", &format!("{API}{path}")]);
        let body = attempt(curl.args(AS_ADMIN.split_whitespace()))?;
        body.contains(text).then_some(()).ok_or(body)
    });
}

fn server(machine: Machine) -> Machine {
    machine.write("/etc/sampan/config.yaml", "advertise-address: 127.0.0.1\n");
    machine.write(DROP_IN, "kube-apiserver-arg: [anonymous-auth=false]\n");
    machine.write(&format!("{DATA}/storage/volume/note"), "a Pod wrote this");
    machine.write(
        &format!("{DATA}/server/manifests/app.yaml"),
        "{apiVersion: v1, kind: ConfigMap, metadata: {name: app, namespace: default}, data: {a: b}}\n",
    );
    machine.write_script(NEXT_VERSION, &format!("exec {DOWNLOADED} \"$@\""));

    let mut boot = Image::Server.boot(&machine);
    boot.shell(&format!(
        "SAMPAN_SKIP_START=1 SAMPAN_ETCD_SNAPSHOT_RETENTION=9 {EXECUTABLE} install server --data-dir={DATA} --disable-agent \
         --etcd-disable-snapshots"
    ));
    let service = run_service(&mut boot, Image::Server);
    copy_credentials(&boot, DATA);
    create(&boot, "secrets", "bank");
    wait_for_response(&boot, "/api/v1/namespaces/default/configmaps/app", "");
    stop_service(&mut boot, service);
    // A server that has run a node also has the key of that node's name.
    boot.shell(&format!(
        "cd {DATA}/server/tls; cp client-admin.key node-name.key"
    ));
    boot.shell(&format!(
        "mkdir -p {DATA}/backups; {EXECUTABLE} backup -o {EARLIER_BACKUP}"
    ));

    // The second start makes the last good copy.
    let service = run_service(&mut boot, Image::Server);
    eventually("there is a last good copy", || {
        let copy = machine.inode(&format!("{STORE}.good"));
        copy.ok_or_else(|| machine.text(SERVICE_LOG))
    });
    create(&boot, "configmaps", "newest");
    stop_service(&mut boot, service);
    drop(boot);
    machine
}

fn member(machine: Machine) -> Machine {
    let mut boot = Image::Member.boot(&machine);
    install(
        &boot,
        "--cluster-init --disable-scheduler --disable-controller-manager",
    );
    let service = run_service(&mut boot, Image::Member);
    copy_credentials(&boot, DATA);
    stop_service(&mut boot, service);
    drop(boot);
    machine
}

fn trial(machine: Machine) -> Machine {
    let mut boot = Image::Trial.boot(&machine);
    boot.shell(&format!(
        "mv {EARLIER_BACKUP} /tmp/backup; rm -r {DATA}; {EXECUTABLE} restore --trial --no-start /tmp/backup"
    ));
    let service = run_service(&mut boot, Image::Trial);
    stop_service(&mut boot, service);
    drop(boot);
    machine
}

fn without_disk(mut machine: Machine) -> Machine {
    fs::remove_dir_all(machine.path(DISK)).unwrap();
    fs::create_dir(machine.path(DISK)).unwrap();
    machine.mounts.clear();
    machine
}

fn with_systemd(machine: Machine) -> Machine {
    std::os::unix::fs::symlink("/bin/true", machine.path("/usr/local/bin/systemctl")).unwrap();
    install(&Image::Systemd.boot(&machine), "");
    machine
}

fn with_bind_mount(mut machine: Machine) -> Machine {
    machine
        .mounts
        .push(("/home", format!("{DATA}/storage/home")));
    machine
}

fn agent(machine: Machine) -> Machine {
    let data = &*AGENT_DATA;
    machine.write("/etc/sampan/token", "secret\n");
    // Its half is a key without a value, which is valid.
    machine.write(DROP_IN, "kubelet-arg+: [max-pods=7]\n");
    machine.write(
        "/etc/sampan/config.yaml",
        "kubelet-arg: ['eviction-hard=nodefs.available<1%']\n",
    );
    machine.write(&format!("{data}/storage/volume/note"), "a Pod wrote this");

    let mut boot = Image::Agent.boot(&machine);
    Image::Agent.start_peers(&mut boot);
    copy_credentials(&boot, AGENTS_SERVER);
    install(
        &boot,
        &format!(
            "agent --data-dir={data} --server={API} --token-file=/etc/sampan/token --node-ip=10.97.0.1"
        ),
    );
    let service = run_service(&mut boot, Image::Agent);
    wait_for_response(&boot, "/api/v1/nodes/pi", "KubeletReady");
    wait_for_response(&boot, "/api/v1/nodes/pi/proxy/pods", "");
    eventually("the kubelet has its certificate", || {
        let certificate = machine.inode(&format!("{data}/agent/tls/serving-kubelet.crt"));
        certificate.ok_or_else(|| machine.text(SERVICE_LOG))
    });
    let mut clock = IdleClock::start();
    while clock.idle < IDLE_UNTIL_FLUSHED && !clock.is_stuck() {
        clock.tick(&boot);
    }
    stop_service(&mut boot, service);
    drop(boot);
    machine
}

/// Loses all that a backup holds, and restores the one that [`Action::Backup`] wrote. Returns what the restore said if it fails.
pub fn restore_new_backup(machine: &Machine) -> Result<String, String> {
    let line = format!(
        "mv {DATA}/backups/manual-* /tmp/backup; cd /etc/sampan; rm -r {DATA}/server config.yaml* arguments sampan.env; \
         {EXECUTABLE} restore --no-start /tmp/backup"
    );
    attempt(
        Image::Server
            .boot(machine)
            .command("sh")
            .args(["-ec", &line]),
    )
}
