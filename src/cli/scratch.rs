//! `sampan scratch`: a throw-away control plane for tests, which needs no root.

use std::fs::{self, DirBuilder, File};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use clap::{Arg, ArgAction, ArgMatches, Command};
use rustix::process::{Signal, set_parent_process_death_signal};
use sampan_client::kubeconfig::Connection;
use tokio::process::Child;
use tokio::signal::unix::{SignalKind, signal};

use crate::{cluster_access, connection, print};

const RUN: &str = "run";
const API_SERVER_ARG: &str = "kube-apiserver-arg";
const START_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Pods are refused until this exists.
const SERVICE_ACCOUNT: &str = "/api/v1/namespaces/default/serviceaccounts/default";
const SHOWN_LOG_LINES: usize = 10;
/// As a shell reports a command that Ctrl-C has ended.
const INTERRUPTED: i32 = 130;

pub(crate) fn cli() -> Command {
    Command::new("scratch")
        .about("Run a throw-away control plane, and print its kubeconfig")
        .long_about("Run a control plane without nodes on a free loopback port, and print its kubeconfig once it is ready. It needs no root, and its data is deleted when the command ends")
        .args([
            Arg::new(RUN)
                .long(RUN)
                .value_name("COMMAND")
                .help("Instead of printing the kubeconfig, run this shell command with KUBECONFIG set, and exit with its code"),
            Arg::new(API_SERVER_ARG)
                .long(API_SERVER_ARG)
                .value_name("NAME=VALUE")
                .action(ArgAction::Append)
                .help("An argument of the API server [repeatable]"),
        ])
}

pub(crate) fn run(matches: &ArgMatches) -> anyhow::Result<()> {
    let command = matches.get_one::<String>(RUN).map(String::as_str);
    let arguments = matches
        .get_many::<String>(API_SERVER_ARG)
        .into_iter()
        .flatten();
    let arguments = Vec::from_iter(arguments.map(|value| format!("--{API_SERVER_ARG}={value}")));

    let code = connection::block_on(async {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let mut hangup = signal(SignalKind::hangup())?;
        let directory = Directory::create()?;
        let mut server = start(&directory, &arguments).context("cannot start the server")?;

        let stopped = if command.is_some() { INTERRUPTED } else { 0 };
        let result = tokio::select! {
            result = serve(&directory, command) => result,
            _ = server.wait() => Err(directory.failure("the server ended")),
            _ = interrupt.recv() => Ok(stopped),
            _ = terminate.recv() => Ok(stopped),
            _ = hangup.recv() => Ok(stopped),
        };
        // Nothing is worth saving. This fails if the server has ended already.
        drop(server.kill().await);
        result
    })?;
    std::process::exit(code)
}

/// A private temporary directory, which is deleted when this is dropped.
struct Directory(PathBuf);

impl Directory {
    fn create() -> anyhow::Result<Self> {
        let nanos = SystemTime::UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .subsec_nanos();
        let name = format!("sampan-scratch-{}-{nanos:x}", std::process::id());
        let path = std::path::absolute(std::env::temp_dir().join(name))?;
        let created = DirBuilder::new().mode(0o700).create(&path);
        created.with_context(|| {
            format!(
                "cannot create {}; set TMPDIR to another directory",
                path.display()
            )
        })?;
        Ok(Self(path))
    }

    fn kubeconfig(&self) -> PathBuf {
        self.0.join("kubeconfig")
    }

    fn log(&self) -> PathBuf {
        self.0.join("server.log")
    }

    /// An error with the end of the server's log, which is about to be deleted.
    fn failure(&self, summary: &str) -> anyhow::Error {
        let log = fs::read_to_string(self.log()).unwrap_or_default();
        let lines = Vec::from_iter(log.lines());
        let last = &lines[lines.len().saturating_sub(SHOWN_LOG_LINES)..];
        anyhow::anyhow!("{summary}:\n{}", last.join("\n"))
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            print::warn(format_args!(
                "sampan: warning: cannot delete {}: {error}",
                self.0.display()
            ));
        }
    }
}

/// Starts a server that takes nothing from this machine's installation or environment, which could name a real cluster.
fn start(directory: &Directory, arguments: &[String]) -> std::io::Result<Child> {
    let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?
        .local_addr()?
        .port();
    let config = directory.0.join("config.yaml");
    fs::write(&config, "{}\n")?;

    let mut server = tokio::process::Command::new("/proc/self/exe");
    server
        .arg0("sampan")
        .args([
            "server",
            "--disable-agent",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
        ])
        .arg(format!("--https-listen-port={port}"))
        .arg("--config")
        .arg(config)
        .arg("--data-dir")
        .arg(directory.0.join("data"))
        .arg("--write-kubeconfig")
        .arg(directory.kubeconfig())
        .args(arguments)
        .env_clear()
        .envs(std::env::vars_os().filter(|(name, _)| name == "PATH" || name == "SAMPAN_LOG"))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(File::create(directory.log())?)
        // Out of reach of the terminal's Ctrl-C, so that its end is never taken for a failure.
        .process_group(0);
    // SAFETY: between fork and exec only this system call is made; it allocates nothing.
    unsafe {
        server.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?));
    }
    server.spawn()
}

/// Hands out the kubeconfig once the server is ready. Returns the exit code of the command, and never without one.
async fn serve(directory: &Directory, command: Option<&str>) -> anyhow::Result<i32> {
    let ready = tokio::time::timeout(START_TIMEOUT, wait_until_ready(directory)).await;
    ready.map_err(|_| directory.failure("the server did not become ready"))??;

    let kubeconfig = directory.kubeconfig();
    let Some(command) = command else {
        print::say(fs::read_to_string(&kubeconfig)?.trim_end());
        print::warn(format_args!(
            "sampan: ready until interrupted; in another shell: export KUBECONFIG={}",
            kubeconfig.display()
        ));
        return std::future::pending().await;
    };
    let mut shell = tokio::process::Command::new("sh");
    shell
        .args(["-c", command])
        .env("KUBECONFIG", kubeconfig)
        .kill_on_drop(true);
    let status = shell.status().await.context("cannot run sh")?;
    Ok(status.code().unwrap_or(128 + status.signal().unwrap_or(0)))
}

async fn wait_until_ready(directory: &Directory) -> anyhow::Result<()> {
    while !directory.kubeconfig().exists() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let connection = Connection::load(&[directory.kubeconfig()], None)?;
    let transport = cluster_access::transport(&connection, "scratch")?;
    for path in ["/readyz", SERVICE_ACCOUNT] {
        while transport.get_path(path).await.is_err() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}
