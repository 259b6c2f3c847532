//! Every subcommand, flag, file key and variable listed in a release's `options.txt` is still accepted.

use std::process::Command;

use super::{frozen, released_file};
use crate::support::netns::{self, Namespace};
use crate::support::process::token_file;
use crate::support::{Scratch, output};

/// The files that the options name.
const FILES: &[(&str, &str)] = &[
    ("empty.yaml", ""),
    ("token", "secret\n"),
    ("resolv.conf", "nameserver $IP\n"),
    (
        "registries.yaml",
        "mirrors: {sampan.test: {endpoint: ['http://$IP:5000']}}",
    ),
    (
        "kubelet.yaml",
        "{apiVersion: kubelet.config.k8s.io/v1beta1, kind: KubeletConfiguration, maxPods: 50}",
    ),
    (
        "scheduler.yaml",
        "{apiVersion: kubescheduler.config.k8s.io/v1, kind: KubeSchedulerConfiguration}",
    ),
    (
        "authentication.yaml",
        "{apiVersion: apiserver.config.k8s.io/v1, kind: AuthenticationConfiguration, jwt: []}",
    ),
    (
        "authorization.yaml",
        "{apiVersion: apiserver.config.k8s.io/v1, kind: AuthorizationConfiguration, authorizers: [{type: RBAC, name: rbac}]}",
    ),
    (
        "admission.yaml",
        "{apiVersion: apiserver.config.k8s.io/v1, kind: AdmissionConfiguration, plugins: []}",
    ),
    (
        "event-limits.yaml",
        "{apiVersion: apiserver.config.k8s.io/v1, kind: AdmissionConfiguration, plugins: [{name: EventRateLimit, configuration: \
         {apiVersion: eventratelimit.admission.k8s.io/v1alpha1, kind: Configuration, limits: [{type: Server, qps: 5, burst: 9}]}}]}",
    ),
    (
        "audit.yaml",
        "{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: Metadata}]}",
    ),
    (
        "encryption.yaml",
        "{apiVersion: apiserver.config.k8s.io/v1, kind: EncryptionConfiguration, \
         resources: [{resources: [configmaps], providers: [{identity: {}}]}]}",
    ),
    (
        "webhook.yaml",
        "{current-context: c, contexts: [{name: c, context: {cluster: c, user: u}}], \
         clusters: [{name: c, cluster: {server: 'https://$IP:8443'}}], users: [{name: u, user: {token: t}}]}",
    ),
];

/// A network namespace and a directory for the executable to check its options against.
struct Machine {
    namespace: Namespace,
    /// The link, and the address on it, exist as long as its other end does.
    _peer: Namespace,
    scratch: Scratch,
}

impl Machine {
    fn new() -> Self {
        let [namespace, peer] = netns::pair();
        let machine = Self {
            namespace,
            _peer: peer,
            scratch: Scratch::new("compat"),
        };
        for (name, text) in FILES {
            machine.write(name, &machine.expand(text));
        }
        machine.write("ca.crt", &released_file("server/tls/server-ca.crt"));
        machine.write("client.crt", &released_file("server/tls/client-admin.crt"));
        machine.write("client.key", &released_file("server/tls/client-admin.key"));
        token_file(machine.scratch.path());
        machine
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.scratch.path().join(name), text).unwrap();
    }

    fn expand(&self, text: &str) -> String {
        text.replace("$DIR", self.scratch.path().to_str().unwrap())
            .replace("$IP", &self.namespace.address)
    }

    /// The words of each line of this kind in the frozen lists.
    fn lines(&self, kind: &str) -> Vec<Vec<String>> {
        let read = |list| std::fs::read_to_string(frozen(list)).unwrap();
        let lists = [
            "options.txt",
            "0.2.0/options.txt",
            "0.3.0/options.txt",
            "0.4.0/options.txt",
            "0.5.0/options.txt",
            "0.6.0/options.txt",
            "0.7.0/options.txt",
            "0.8.0/options.txt",
        ];
        let text = self.expand(&lists.map(read).concat());
        let lines: Vec<Vec<String>> = text
            .lines()
            .filter_map(|line| line.strip_prefix(kind)?.strip_prefix(' '))
            .map(|rest| rest.split_whitespace().map(str::to_owned).collect())
            .collect();
        assert!(!lines.is_empty(), "options.txt has no {kind} line");
        lines
    }

    fn sampan(&self) -> Command {
        let mut command = self.namespace.command(env!("CARGO_BIN_EXE_sampan"));
        command.env("SAMPAN_CONFIG", self.expand("$DIR/empty.yaml"));
        command
    }

    fn check(&self, role: &str) -> Command {
        let mut command = self.sampan();
        command.args([role, "--check"]);
        command
    }

    /// Checks `NAME=VALUE` options as flags, as file keys and as variables.
    fn check_all_sources(&self, role: &str, options: &[String]) -> [Result<(), String>; 3] {
        let pairs = || options.iter().map(|option| option.split_once('=').unwrap());
        let file: String = pairs()
            .map(|(name, value)| format!("{name}: {value}\n"))
            // A plain YAML scalar cannot start with this sign.
            .map(|line| line.replace("@daily", "'@daily'"))
            .collect();
        self.write("config.yaml", &file);
        let variable = |name: &str| format!("SAMPAN_{}", name.to_uppercase().replace('-', "_"));
        let variables = pairs().map(|(name, value)| (variable(name), value));
        let config = self.expand("--config=$DIR/config.yaml");
        [
            accepted(self.check(role).args(flags(options))),
            accepted(self.check(role).arg(config)).map_err(|error| format!("{file}{error}")),
            accepted(self.check(role).envs(variables)),
        ]
    }

    fn check_values(&self, option: &str, values: &[String]) -> Result<(), String> {
        let flags = values.iter().map(|value| format!("--{option}={value}"));
        accepted(self.check("server").args(flags))
    }

    fn parse(&self, words: &[String]) -> Result<(), String> {
        accepted(self.sampan().args(words).arg("--help"))
    }
}

fn flags(options: &[String]) -> impl Iterator<Item = String> {
    options.iter().map(|option| format!("--{option}"))
}

/// An unknown variable is only a warning, so a warning that names one of the command's variables counts as a refusal.
fn accepted(command: &mut Command) -> Result<(), String> {
    let result = output(command);
    let stderr = String::from_utf8_lossy(&result.stderr);
    let warned = (command.get_envs()).any(|(name, _)| stderr.contains(name.to_str().unwrap()));
    if result.status.success() && !warned {
        Ok(())
    } else {
        Err(format!("{command:?}: {stderr}"))
    }
}

#[test]
fn released_options_are_still_accepted() {
    let machine = Machine::new();
    let mut results = Vec::new();
    for role in ["server", "agent"] {
        for options in machine.lines(role) {
            results.extend(machine.check_all_sources(role, &options));
        }
    }
    for option in ["kubelet-arg", "kube-apiserver-arg"] {
        for values in machine.lines(option) {
            results.push(machine.check_values(option, &values));
        }
    }
    for variables in machine.lines("variables") {
        let pairs = variables.iter().map(|pair| pair.split_once('=').unwrap());
        results.push(accepted(machine.check("server").envs(pairs)));
    }
    for words in machine.lines("command") {
        let Some(words) = words.strip_suffix(&["$SERVER".to_owned()]) else {
            results.push(machine.parse(&words));
            continue;
        };
        for options in machine.lines("server") {
            let all: Vec<String> = words.iter().cloned().chain(flags(&options)).collect();
            results.push(machine.parse(&all));
        }
    }
    println!("compat: {} command lines", results.len());
    let refused: Vec<String> = results.into_iter().filter_map(Result::err).collect();
    assert!(refused.is_empty(), "{}", refused.join("\n"));
}

/// Each way of checking above would notice a name that is gone.
#[test]
fn unknown_options_are_not_accepted() {
    let machine = Machine::new();
    let unknown = ["never-released=1".to_owned()];
    let mut results = Vec::from(machine.check_all_sources("server", &unknown));
    results.push(machine.check_values("kubelet-arg", &unknown));
    results.push(machine.check_values("kube-apiserver-arg", &unknown));
    for line in [
        "never-released",
        "status --never-released",
        "secrets-encrypt never-released --data-dir=d",
    ] {
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        results.push(machine.parse(&words));
    }
    assert!(results.iter().all(Result::is_err), "{results:#?}");
}
