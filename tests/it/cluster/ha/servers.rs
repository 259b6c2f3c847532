//! Real servers, each in a network namespace of its own on one link.

use std::path::PathBuf;
use std::process::Command;

use sampan_client::{Credentials, HttpsTransport};
use serde_json::Value;

use crate::support::etcd::Etcd;
use crate::support::netns::{self, Namespace};
use crate::support::process::{ADMIN_TOKEN, ANY_DISK, Sampan, token_file};
use crate::support::rest::Rest;
use crate::support::{Scratch, api, attempt, eventually, load, run};

/// The first three machines are for servers.
const MACHINES: usize = 4;
/// What a request can be told while the leader changes.
const ELECTION: [&str; 5] = [
    "(no quorum)",
    // What kubectl prints for the same response to its discovery.
    "currently unable to handle the request",
    "did not respond in time",
    "did not confirm the write in time",
    "not the leader any more",
];

pub fn is_election(error: &str) -> bool {
    ELECTION.iter().any(|text| error.contains(text))
}

pub struct Servers {
    processes: [Option<Sampan>; MACHINES],
    /// Of every start.
    options: Vec<String>,
    /// Of every start of one server.
    pub own_options: [Vec<String>; MACHINES],
    /// Empty unless the servers use an external etcd.
    pub etcd: Vec<Etcd>,
    pub environment: Vec<(String, String)>,
    pub machines: Vec<Namespace>,
    /// Where the test's own clients are.
    pub hub: Namespace,
    scratch: Scratch,
}

impl Servers {
    /// Nothing runs yet. The slow Raft timers keep a busy machine from causing elections.
    pub fn new(name: &str, options: &[&str]) -> Self {
        Self::with_default_timers(name, &[options, &["--raft-profile=slow"]].concat())
    }

    /// For tests of failover itself, and of servers without Raft.
    pub fn with_default_timers(name: &str, options: &[&str]) -> Self {
        let scratch = Scratch::new(name);
        let (hub, machines) = netns::lan(MACHINES);
        let tokens = format!(
            "--kube-apiserver-arg=token-auth-file={}",
            token_file(scratch.path()).display()
        );
        let options = options.iter().map(|option| (*option).to_owned());
        Self {
            processes: Default::default(),
            options: options.chain([tokens]).collect(),
            own_options: Default::default(),
            etcd: Vec::new(),
            environment: Vec::new(),
            machines,
            hub,
            scratch,
        }
    }

    /// Starts the first server with `--cluster-init`, and joins two more.
    pub fn form(&mut self) {
        self.start(0, &["--cluster-init"]);
        self.wait_ready(0);
        self.join(1, 0);
        self.join(2, 0);
        self.wait_healthy();
    }

    pub fn directory(&self, server: usize) -> PathBuf {
        self.scratch.path().join(format!("s{server}"))
    }

    pub fn file(&self, server: usize, name: &str) -> PathBuf {
        self.directory(server).join("d/server").join(name)
    }

    pub fn token(&self, server: usize, name: &str) -> String {
        std::fs::read_to_string(self.file(server, name))
            .unwrap()
            .trim()
            .to_owned()
    }

    pub fn url(&self, server: usize) -> String {
        format!("https://{}:6443", self.machines[server].address)
    }

    pub fn start(&mut self, server: usize, options: &[&str]) {
        let directory = self.directory(server);
        let own = [
            format!("--node-name=s{server}"),
            format!("--node-ip={}", self.machines[server].address),
            format!("--advertise-address={}", self.machines[server].address),
            format!(
                "--write-kubeconfig={}",
                directory.join("kubeconfig").display()
            ),
            ANY_DISK.to_owned(),
        ];
        let given = options.iter().map(|option| (*option).to_owned());
        let options: Vec<String> = own
            .into_iter()
            .chain(self.options.clone())
            .chain(self.own_options[server].clone())
            .chain(given)
            .collect();
        self.processes[server] = Some(Sampan::start_with(
            "server",
            &directory,
            Some(&self.machines[server]),
            &options,
            &self.environment,
        ));
    }

    pub fn join(&mut self, server: usize, through: usize) {
        let options = [
            format!("--server={}", self.url(through)),
            format!("--token={}", self.token(through, "token")),
        ];
        self.start(server, &[&options[0], &options[1]]);
    }

    /// Starts a server that must end by itself with a failure; returns its last words.
    pub fn refusal(&mut self, server: usize, options: &[&str]) -> String {
        self.start(server, options);
        self.wait_failed(server)
    }

    pub fn wait_failed(&mut self, server: usize) -> String {
        let process = self.process_mut(server);
        eventually("the server ends", || {
            (!process.is_running())
                .then_some(())
                .ok_or_else(|| process.tail())
        });
        assert!(!process.wait(), "{}", process.tail());
        process.tail().lines().last().unwrap_or_default().to_owned()
    }

    pub fn process(&self, server: usize) -> &Sampan {
        self.processes[server].as_ref().unwrap()
    }

    pub fn process_mut(&mut self, server: usize) -> &mut Sampan {
        self.processes[server].as_mut().unwrap()
    }

    pub fn log(&self, server: usize) -> String {
        std::fs::read_to_string(&self.process(server).log).unwrap()
    }

    /// Authenticates by token and does not verify the server, so it also works on frozen data directories.
    pub fn try_kubectl(&self, server: usize, arguments: &str) -> Result<String, String> {
        let mut command = self.process(server).kubectl(&format!(
            "--server=https://127.0.0.1:6443 --token={ADMIN_TOKEN} --insecure-skip-tls-verify {arguments}"
        ));
        attempt(command.env("KUBECONFIG", "/dev/null"))
    }

    /// A GET with the credentials of [`Self::try_kubectl`].
    fn get(&self, server: usize, path: &str) -> Result<String, String> {
        let token = Credentials::Token(ADMIN_TOKEN.to_owned());
        let client = HttpsTransport::new("https://127.0.0.1:6443", None, &token, "tests").unwrap();
        api::get(client, Some(self.machines[server].path()), path)
    }

    /// A command that must succeed. Only an election is a reason to repeat it.
    #[track_caller]
    pub fn kubectl(&self, server: usize, arguments: &str) -> String {
        let mut may_be_stored = false;
        let outcome = eventually(arguments, || match self.try_kubectl(server, arguments) {
            Err(error) if is_election(&error) => {
                may_be_stored = true;
                Err(error)
            }
            Err(error) if may_be_stored && error.contains("already exists") => {
                Ok(Ok(String::new()))
            }
            outcome => Ok(outcome),
        });
        match outcome {
            Ok(output) => output,
            Err(error) => panic!("kubectl {arguments}: {error}"),
        }
    }

    /// Repeats an idempotent command until it succeeds: for what a controller has yet to create, or a server that is starting.
    pub fn poll(&self, server: usize, arguments: &str) -> String {
        eventually(arguments, || self.try_kubectl(server, arguments))
    }

    pub fn wait_for(&self, server: usize, arguments: &str, expected: &str) {
        eventually(&format!("{arguments} gives {expected:?}"), || {
            let found = self.try_kubectl(server, arguments)?;
            (found.trim() == expected).then_some(()).ok_or(found)
        });
    }

    /// A subcommand on a server's machine.
    pub fn sampan(&self, server: usize, arguments: &str) -> Command {
        let mut command = self.machines[server].command(env!("CARGO_BIN_EXE_sampan"));
        command
            .args(arguments.split_whitespace())
            .arg("--data-dir")
            .arg(self.directory(server).join("d"));
        command
    }

    /// The outcome of a subcommand that needs a leader. It is repeated after an election, which a busy machine can cause at
    /// any moment.
    pub fn with_leader(&self, server: usize, arguments: &str) -> Result<String, String> {
        let mut may_be_done = false;
        eventually(arguments, || {
            match attempt(&mut self.sampan(server, arguments)) {
                Err(error) if is_election(&error) => {
                    may_be_done = true;
                    Err(error)
                }
                Err(error) if may_be_done && error.contains("the cluster has no server") => {
                    Ok(Ok(error))
                }
                outcome => Ok(outcome),
            }
        })
    }

    pub fn wait_ready(&self, server: usize) {
        eventually("the server is ready", || self.get(server, "/readyz"));
    }

    pub fn members(&self, server: usize) -> Result<Vec<Value>, String> {
        let list: Value = serde_json::from_str(&self.get(server, "/sampan/v1/members")?).unwrap();
        Ok(list["members"].as_array().unwrap().clone())
    }

    /// The leader as `server` sees it.
    pub fn leader(&self, server: usize) -> usize {
        eventually("there is a leader", || {
            let members = self.members(server)?;
            let leader = members
                .iter()
                .find(|one| one["leader"] == true && one["responsive"] == true);
            leader
                .map(|one| one["name"].as_str().unwrap()[1..].parse().unwrap())
                .ok_or(format!("{members:?}"))
        })
    }

    /// Waits for three ready voters.
    pub fn wait_healthy(&self) {
        (0..3).for_each(|server| self.wait_ready(server));
        eventually("three voters are up", || {
            let list = attempt(&mut self.sampan(0, "member list"))?;
            let healthy = ["3 of 3 voters up", "3 of 3 servers up"];
            let is_healthy = healthy.iter().any(|text| list.contains(text));
            is_healthy.then_some(()).ok_or(list)
        });
    }

    pub fn signal(&self, server: usize, signal: &str) {
        run(Command::new("kill")
            .arg(format!("-{signal}"))
            .arg(self.process(server).pid().to_string()));
    }

    /// A runtime whose tasks reach the servers; the future given to `block_on` itself does not.
    pub fn runtime(&self) -> tokio::runtime::Runtime {
        let path = PathBuf::from(self.hub.path());
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder
            .worker_threads(2)
            .enable_all()
            .on_thread_start(move || load::enter(&path));
        builder.build().unwrap()
    }

    pub fn clients(&self, namespace: &str) -> [Rest; 3] {
        let authority = std::fs::read(self.file(0, "tls/server-ca.crt")).unwrap();
        [0, 1, 2].map(|server| Rest::with_authority(&self.url(server), &authority, namespace))
    }
}
