//! A running `sampan`, with kubectl pointed at it.

use std::net::TcpListener;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::Value;

use super::netns::Namespace;
use super::{Scratch, api, eventually, on_crun, run, tools};

/// How full the disk of the machine is, is not what is tested.
pub const ANY_DISK: &str = "--kubelet-arg=eviction-hard=nodefs.available<1%";
/// A file of this name beside the data directory lets a node use runc although the tests run on crun.
pub const MAY_USE_RUNC: &str = "may-use-runc";
pub const ADMIN_TOKEN: &str = "admin-token";
const TOKENS: &str = "admin-token,admin,admin-uid,\"system:masters\"\nalice-token,alice,alice-uid,\"dev\"\nbob-token,bob,bob-uid\n";

/// One `sampan` process; killed with the test.
pub struct Sampan {
    child: Child,
    pub data_dir: PathBuf,
    namespace_path: Option<String>,
    pub log: PathBuf,
}

impl Sampan {
    /// Starts `sampan ROLE` with its data below `folder`, in a network namespace if one is given.
    pub fn start(
        role: &str,
        folder: &Path,
        namespace: Option<&Namespace>,
        options: &[String],
    ) -> Self {
        Self::start_with(role, folder, namespace, options, &[])
    }

    /// With environment variables of its own.
    pub fn start_with(
        role: &str,
        folder: &Path,
        namespace: Option<&Namespace>,
        options: &[String],
        environment: &[(String, String)],
    ) -> Self {
        std::fs::create_dir_all(folder).unwrap();
        let log = folder.join("log");
        let file = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(&log)
            .unwrap();
        let binary = env!("CARGO_BIN_EXE_sampan");
        let mut command = match namespace {
            Some(namespace) => namespace.command(binary),
            None => Command::new(binary),
        };
        let logs = folder.join("logs/pods");
        let faults = folder.join("faults");
        std::fs::create_dir_all(&faults).unwrap();
        if folder.join(MAY_USE_RUNC).exists() {
            command.env_remove("SAMPAN_DEFAULT_RUNTIME");
        }
        let child = command
            .env("SAMPAN_FAULTS", faults)
            .arg(role)
            .arg(format!("--data-dir={}", folder.join("d").display()))
            .arg(format!("--kubelet-arg=pod-logs-dir={}", logs.display()))
            .args(options)
            .envs(environment.iter().cloned())
            .stdin(Stdio::null())
            .stdout(file.try_clone().unwrap())
            .stderr(file)
            .spawn()
            .unwrap();
        Self {
            child,
            data_dir: folder.join("d"),
            namespace_path: namespace.map(Namespace::path),
            log,
        }
    }

    pub fn kubeconfig(&self) -> PathBuf {
        self.data_dir.with_file_name("kubeconfig")
    }

    /// A shell line in the server's namespace.
    pub fn shell(&self, line: &str) -> Command {
        let mut command = match &self.namespace_path {
            Some(path) => {
                let mut command = Command::new("nsenter");
                command.arg(format!("--net={path}")).arg("--").arg("sh");
                command
            }
            None => Command::new("sh"),
        };
        command.args(["-c", line]);
        command
    }

    /// kubectl as the administrator, in the server's namespace.
    pub fn kubectl(&self, arguments: &str) -> Command {
        let words: Vec<&str> = arguments.split_whitespace().collect();
        self.kubectl_args(&words)
    }

    pub fn kubectl_args(&self, arguments: &[&str]) -> Command {
        let program = tools().join("bin/kubectl");
        let mut command = match &self.namespace_path {
            Some(path) => {
                let mut command = Command::new("nsenter");
                command.arg(format!("--net={path}")).arg("--").arg(program);
                command
            }
            None => Command::new(program),
        };
        command
            // Garbage collection and idle threads are a third of a short run's CPU time.
            .env("GOGC", "800")
            .env("GOMAXPROCS", "1")
            .env("KUBECONFIG", self.kubeconfig())
            .env("HOME", self.data_dir.with_file_name("home"))
            .args(arguments);
        command
    }

    /// A GET as the administrator.
    pub fn get(&self, path: &str) -> Result<String, String> {
        let client = api::connect(&self.kubeconfig())?;
        api::get(client, self.namespace_path.clone(), path)
    }

    pub fn get_json(&self, path: &str) -> Result<Value, String> {
        serde_json::from_str(&self.get(path)?).map_err(|error| error.to_string())
    }

    /// Waits until the Node or Pod at `path` has the condition Ready.
    pub fn wait_until_ready(&self, path: &str) {
        eventually(&format!("{path} is Ready"), || {
            let status = self.get_json(path)?["status"].take();
            let mut conditions = status["conditions"].as_array().into_iter().flatten();
            let is_ready = conditions.any(|one| one["type"] == "Ready" && one["status"] == "True");
            is_ready.then_some(()).ok_or_else(|| status.to_string())
        });
    }

    /// Applies a manifest given as text.
    pub fn apply(&self, manifest: &str) {
        let file = self.data_dir.with_file_name("manifest.yaml");
        std::fs::write(&file, manifest).unwrap();
        run(&mut self.kubectl_args(&["apply", "-f", &file.display().to_string()]));
    }

    /// Takes a part of the process down until it is healed.
    pub fn fail(&self, part: &str) {
        std::fs::write(self.fault(part), "").unwrap();
    }

    /// Lets a task of a part panic.
    pub fn panic_in(&self, part: &str) {
        // In one step, so that no other fault is read in between.
        let whole = self.data_dir.with_file_name("fault");
        std::fs::write(&whole, "panic").unwrap();
        std::fs::rename(whole, self.fault(part)).unwrap();
    }

    pub fn heal(&self, part: &str) {
        std::fs::remove_file(self.fault(part)).unwrap();
    }

    fn fault(&self, part: &str) -> PathBuf {
        self.data_dir.with_file_name("faults").join(part)
    }

    pub fn terminate(&mut self) {
        // SIGTERM: sampan stops what it started and leaves containers running.
        let pid = self.child.id().to_string();
        run(Command::new("kill").arg(&pid));
        let status = self.child.wait().unwrap();
        assert!(
            status.success(),
            "sampan ended with {status}; log: {}",
            self.tail()
        );
    }

    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Waits until it has ended by itself; whether it called that a success.
    pub fn wait(&mut self) -> bool {
        self.child.wait().unwrap().success()
    }

    pub fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// The node's record, if it shows a fall back to runc that would let a run on crun pass without having tested it.
    fn unexpected_fallback(&self) -> Option<String> {
        if !on_crun() || self.data_dir.with_file_name(MAY_USE_RUNC).exists() {
            return None;
        }
        let record = std::fs::read_to_string(self.data_dir.join("agent/default-runtime.json")).ok();
        record.filter(|text| !text.contains(r#"{"passed":"#) && !text.contains(r#""pending""#))
    }

    pub fn tail(&self) -> String {
        let text = std::fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(60)..].join("\n")
    }
}

impl Drop for Sampan {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- the end of {}:\n{}", self.log.display(), self.tail());
        }
        let fallback = self.unexpected_fallback();
        self.end();
        if !std::thread::panicking() {
            assert_eq!(fallback, None, "the node did not run on crun");
        }
    }
}

impl Sampan {
    fn end(&mut self) {
        if let Ok(None) = self.child.try_wait() {
            let pid = self.child.id().to_string();
            // A graceful end; what stays behind goes with the scratch directory.
            let _ended = Command::new("kill").arg(&pid).status();
            for _ in 0..100 {
                if !matches!(self.child.try_wait(), Ok(None)) {
                    return;
                }
                std::thread::sleep(Duration::from_millis(100));
            }
            let _killed = self.child.kill();
            let _waited = self.child.wait();
        }
    }
}

/// A control plane without a node, on a free port of loopback.
pub struct ControlPlane {
    pub sampan: Sampan,
    pub url: String,
    options: Vec<String>,
    environment: Vec<(String, String)>,
    scratch: Scratch,
}

pub fn token_file(folder: &Path) -> PathBuf {
    std::fs::create_dir_all(folder).unwrap();
    let path = folder.join("tokens.csv");
    std::fs::write(&path, TOKENS).unwrap();
    path
}

impl ControlPlane {
    pub fn start(options: &[&str]) -> Self {
        let plane = Self::spawn(options);
        plane.wait_ready();
        plane
    }

    /// Without waiting until it is ready.
    pub fn spawn(options: &[&str]) -> Self {
        Self::spawn_on(options, |_| Vec::new())
    }

    /// `prepare` gets the (new) data folder before the server starts, and gives environment variables.
    pub fn spawn_on(
        options: &[&str],
        prepare: impl FnOnce(&Path) -> Vec<(String, String)>,
    ) -> Self {
        let scratch = Scratch::new("cp");
        let port = free_port();
        let tokens = token_file(scratch.path());
        let mut all = vec![
            "--disable-agent".to_owned(),
            "--bind-address=127.0.0.1".to_owned(),
            "--advertise-address=127.0.0.1".to_owned(),
            format!("--https-listen-port={port}"),
            format!(
                "--write-kubeconfig={}",
                scratch.path().join("kubeconfig").display()
            ),
            format!("--kube-apiserver-arg=token-auth-file={}", tokens.display()),
        ];
        all.extend(options.iter().map(|option| (*option).to_owned()));
        let data = scratch.path().join("d");
        std::fs::create_dir_all(&data).unwrap();
        let environment = prepare(&data);
        let sampan = Sampan::start_with("server", scratch.path(), None, &all, &environment);
        Self {
            sampan,
            url: format!("https://127.0.0.1:{port}"),
            options: all,
            environment,
            scratch,
        }
    }

    /// The same server on the same data again, after it has ended.
    pub fn start_again(&mut self) {
        self.sampan = Sampan::start_with(
            "server",
            self.scratch.path(),
            None,
            &self.options,
            &self.environment,
        );
    }

    pub fn wait_ready(&self) {
        eventually("the API server is ready", || self.sampan.get("/readyz"));
    }

    /// kubectl as somebody who has nothing but a token.
    pub fn kubectl_as(&self, token: &str, arguments: &str) -> Command {
        let url = &self.url;
        self.sampan.kubectl(&format!(
            "--kubeconfig=/dev/null --insecure-skip-tls-verify --server={url} --token={token} {arguments}"
        ))
    }

    pub fn ca(&self) -> Vec<u8> {
        std::fs::read(self.sampan.data_dir.join("server/tls/server-ca.crt")).unwrap()
    }
}

/// A port that stays this process's own, also while its server restarts. It is below the ports that the kernel gives to
/// clients, and an abstract socket of its name keeps other tests from choosing it.
fn free_port() -> u16 {
    let reserve = |port: u16| {
        let name = SocketAddr::from_abstract_name(format!("sampan-test-port-{port}"))?;
        let reservation = UnixListener::bind_addr(&name)?;
        TcpListener::bind(("127.0.0.1", port)).map(|_| std::mem::forget(reservation))
    };
    (20_000..30_000)
        .find(|&port| reserve(port).is_ok())
        .unwrap()
}
