//! `sampan certificate rotate-ca` on three servers and an agent, under requests.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use serde_json::json;

use super::servers::Servers;
use crate::support::cluster::IMAGE;
use crate::support::machine::{Ended, fails};
use crate::support::process::{ANY_DISK, Sampan};
use crate::support::{attempt, eventually, image, long, run};

const AGENT: usize = 3;
const ROTATE: &str = "certificate rotate-ca --grace=1s --timeout=3m";
const KEYS: [&str; 7] = [
    "server-ca.key",
    "client-ca.key",
    "kubelet-ca.key",
    "request-header-ca.key",
    "peer-ca.key",
    "service.key",
    "serving-kube-apiserver.key",
];

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

fn start_agent(servers: &Servers, token: &str) -> Sampan {
    let machine = &servers.machines[AGENT];
    let options = [
        format!("--server={}", servers.url(0)),
        format!("--token={token}"),
        "--node-name=agent".to_owned(),
        format!("--node-ip={}", machine.address),
        ANY_DISK.to_owned(),
    ];
    Sampan::start("agent", &servers.directory(AGENT), Some(machine), &options)
}

/// Reports the agent as down, without the wait for its grace period.
fn stop_agent(servers: &Servers, agent: &mut Sampan) {
    agent.terminate();
    let status = json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}});
    servers.kubectl(
        0,
        &format!("patch node agent --subresource=status -p {status}"),
    );
}

/// The API server and the kubelet accept each other's certificates, and the node reports.
fn wait_until_working(servers: &Servers, node: &str) {
    servers.wait_for(
        0,
        &format!("get --raw /api/v1/nodes/{node}/proxy/healthz"),
        "ok",
    );
    servers.poll(
        0,
        &format!("wait --for=condition=Ready node/{node} --timeout=1s"),
    );
}

/// The HTTP status of a request with a token, from a client that trusts only `authority`.
fn curl(mut command: Command, url: &str, authority: &Path, token: &str) -> Result<String, String> {
    command.args([
        "-sS",
        "-o/dev/null",
        "-w%{http_code}",
        "--noproxy",
        "*",
        "--cacert",
    ]);
    command
        .arg(authority)
        .arg(format!("-HAuthorization: Bearer {token}"));
    attempt(command.arg(format!("{url}/api")))
}

/// Requests on new connections, each with the credential that is in a file at that moment.
struct Requests {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<(u32, Vec<String>)>>,
}

impl Requests {
    fn start(file: PathBuf, request: impl Fn(&str) -> Result<(), String> + Send + 'static) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let (mut answered, mut failed) = (0, Vec::new());
            while !stopped.load(Ordering::Relaxed) {
                let credential = read(&file);
                match request(&credential) {
                    Ok(()) => answered += 1,
                    // A busy machine can cause an election, or stall a client for longer than the short grace period.
                    Err(error)
                        if error.contains("ServiceUnavailable") || read(&file) != credential =>
                    {
                        println!("not counted: {error}");
                    }
                    Err(error) => failed.push(error),
                }
                std::thread::sleep(Duration::from_millis(100));
            }
            (answered, failed)
        });
        let thread = Some(thread);
        Self { stop, thread }
    }

    fn finish(mut self, who: &str) {
        self.stop.store(true, Ordering::Relaxed);
        let (answered, failed) = self.thread.take().unwrap().join().unwrap();
        println!(
            "{who}: {answered} requests answered, {} failed",
            failed.len()
        );
        assert!(answered > 0 && failed.is_empty(), "{who}: {failed:?}");
    }
}

impl Drop for Requests {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn in_namespace(path: &str, program: impl AsRef<std::ffi::OsStr>) -> Command {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={path}")).arg("--").arg(program);
    command
}

#[test]
fn the_cas_rotate_under_requests_with_an_agent_offline_and_a_server_killed() {
    let mut servers = Servers::new("harot", &[]);
    image::write(
        &servers.directory(0).join("d/agent/images/web.tar"),
        &[IMAGE],
    );
    servers.start(0, &["--cluster-init"]);
    servers.wait_ready(0);
    let join = [
        format!("--server={}", servers.url(0)),
        format!("--token={}", servers.token(0, "token")),
    ];
    let joining = ["--disable-agent", &join[0], &join[1]];
    servers.start(1, &joining);
    servers.start(2, &joining);
    let old_join_token = servers.token(0, "node-token");
    let mut agent = start_agent(&servers, &old_join_token);
    servers.wait_healthy();
    let manifest = servers.directory(0).join("objects.yaml");
    let objects = format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: web}}, spec: {{nodeName: s0, containers: [{{name: web, image: '{IMAGE}'}}]}}}}\n---\n\
         {{apiVersion: v1, kind: Secret, type: kubernetes.io/service-account-token, \
         metadata: {{name: legacy, annotations: {{kubernetes.io/service-account.name: default}}}}}}"
    );
    fs::write(&manifest, objects).unwrap();
    servers.poll(0, "get serviceaccount default");
    servers.kubectl(0, &format!("apply -f {}", manifest.display()));
    servers.wait_for(0, "get pod web -o jsonpath={.status.phase}", "Running");
    wait_until_working(&servers, "agent");

    let volume = run(Command::new("find")
        .arg(servers.directory(0).join("d/agent/pods"))
        .args(["-type", "d", "-name", "kube-api-access-*"]));
    let volume = PathBuf::from(volume.lines().next().unwrap());
    let legacy_token = |servers: &Servers| {
        let get = "get secret legacy -o go-template={{.data.token|base64decode}}";
        eventually("the Secret has a token", || {
            let token = servers.try_kubectl(0, get)?;
            token.starts_with("ey").then(|| token.clone()).ok_or(token)
        })
    };
    let old_tokens = [read(&volume.join("token")), legacy_token(&servers)];
    let [old_ca, leaked] = ["old-ca.crt", "leaked"].map(|name| servers.directory(0).join(name));
    let kubeconfig = servers.process(0).kubeconfig();
    fs::copy(volume.join("ca.crt"), &old_ca).unwrap();
    fs::copy(&kubeconfig, &leaked).unwrap();
    let keys =
        |servers: &Servers, server| KEYS.map(|key| servers.token(server, &format!("tls/{key}")));
    let old_keys = keys(&servers, 0);
    let with_leaked = |servers: &Servers, arguments: &str| {
        let arguments = format!("--kubeconfig={} {arguments}", leaked.display());
        servers.process(0).kubectl(&arguments)
    };
    let status = |servers: &Servers, server, token: &str| {
        eventually("a server responds", || {
            let code = curl(
                servers.hub.command("curl"),
                &servers.url(server),
                &old_ca,
                token,
            )?;
            (code != "503").then(|| code.clone()).ok_or(code)
        })
    };
    for token in &old_tokens {
        assert_eq!(status(&servers, 0, token), "200");
    }

    let victim = if servers.leader(0) == 2 { 1 } else { 2 };
    let survivor = 3 - victim;
    let (hub, url, authority) = (servers.hub.path(), servers.url(survivor), old_ca.clone());
    let pod = Requests::start(volume.join("token"), move |token| {
        match curl(in_namespace(&hub, "curl"), &url, &authority, token)?.as_str() {
            "200" => Ok(()),
            "503" | "504" => Err("ServiceUnavailable".to_owned()),
            code => Err(code.to_owned()),
        }
    });
    let (machine, path) = (servers.machines[0].path(), kubeconfig.clone());
    let admin = Requests::start(kubeconfig, move |_| {
        let mut kubectl = in_namespace(&machine, crate::support::tools().join("bin/kubectl"));
        kubectl
            .env("KUBECONFIG", &path)
            .args(["get", "--raw", "/api"]);
        attempt(&mut kubectl).map(drop)
    });

    stop_agent(&servers, &mut agent);
    let output = servers.directory(0).join("rotate.log");
    let command = eventually("the rotation begins", || {
        let log = File::create(&output).unwrap();
        let mut command = servers.sampan(0, ROTATE);
        command.stdout(log.try_clone().unwrap()).stderr(log);
        let mut command = Ended(command.spawn().unwrap());
        while command.0.try_wait().unwrap().is_none() {
            if read(&output).contains("2/3") {
                return Ok(command);
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Err(read(&output))
    });
    servers.process_mut(victim).kill();
    eventually("the command names whom it waits for", || {
        let text = read(&output);
        let phase = text.split("2/3").nth(1).unwrap();
        let names = phase.contains(&format!("waiting for server s{victim}"))
            && phase.contains("node agent: it is not Ready");
        names.then_some(()).ok_or(text)
    });
    drop(command);
    servers.start(victim, &joining);
    agent = start_agent(&servers, &old_join_token);
    servers.wait_healthy();
    let events = servers.directory(0).join("watch.log");
    let mut watch = eventually("the old kubeconfig still works", || {
        let mut command = with_leaked(&servers, "get --raw /api/v1/namespaces?watch=1");
        command
            .stdout(File::create(&events).unwrap())
            .stderr(Stdio::null());
        let mut watch = Ended(command.spawn().unwrap());
        while watch.0.try_wait().unwrap().is_none() {
            if read(&events).contains("ADDED") {
                return Ok(watch);
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Err("the watch has ended".to_owned())
    });
    let said = servers.with_leader(survivor, ROTATE).unwrap();
    println!("{}{said}", read(&output));
    assert!(
        said.contains("continuing") && said.contains("Secret default/legacy"),
        "{said}"
    );

    eventually("the watch of the old kubeconfig ends", || {
        watch.0.try_wait().unwrap().ok_or("it goes on".to_owned())
    });
    let new_keys = keys(&servers, 0);
    assert!(old_keys.iter().zip(&new_keys).all(|(old, new)| old != new));
    for server in 0..3 {
        assert_eq!(keys(&servers, server)[..6], new_keys[..6]);
        eventually("the old kubeconfig is refused", || {
            let get = format!("--server={} get --raw /api", servers.url(server));
            let error = fails(&mut with_leaked(&servers, &get));
            error
                .contains("must be logged in")
                .then_some(())
                .ok_or(error)
        });
        for token in &old_tokens {
            assert_eq!(status(&servers, server, token), "401");
        }
        assert_eq!(status(&servers, server, &legacy_token(&servers)), "200");
        eventually("the new kubeconfig works", || {
            attempt(&mut servers.process(server).kubectl("get --raw /api"))
        });
    }
    let new_ca = read(&servers.file(0, "tls/server-ca.crt"));
    for file in [
        volume.join("ca.crt"),
        agent.data_dir.join("agent/tls/server-ca.crt"),
    ] {
        eventually("only the new CA is trusted", || {
            (read(&file) == new_ca)
                .then_some(())
                .ok_or(file.display().to_string())
        });
    }
    eventually("only the new CA is published", || {
        let get = "get clustertrustbundles -o jsonpath={.items[*].spec.trustBundle}";
        let published = servers.try_kubectl(0, get)?;
        (published.trim() == new_ca.trim())
            .then_some(())
            .ok_or(published)
    });
    let stored = servers.kubectl(0, "get configmaps,nodes -A -o json");
    assert!(!stored.contains("PRIVATE KEY"));
    wait_until_working(&servers, "s0");
    wait_until_working(&servers, "agent");
    assert_ne!(servers.token(0, "node-token"), old_join_token);
    stop_agent(&servers, &mut agent);
    agent = start_agent(&servers, &old_join_token);
    wait_until_working(&servers, "agent");

    if long() {
        // With everything up; then without the agent, which returns with its old token, and with the current one.
        servers.with_leader(victim, ROTATE).unwrap();
        wait_until_working(&servers, "agent");
        for has_current_token in [false, true] {
            stop_agent(&servers, &mut agent);
            servers
                .with_leader(0, &format!("{ROTATE} --without=agent"))
                .unwrap();
            let token = match has_current_token {
                true => servers.token(0, "node-token"),
                false => old_join_token.clone(),
            };
            agent = start_agent(&servers, &token);
            wait_until_working(&servers, "agent");
        }
        servers.process_mut(victim).terminate();
        run(&mut servers.sampan(victim, "member rejoin"));
        servers.start(victim, &joining);
        servers.wait_healthy();
    }
    pod.finish("a Pod that has read its CA once");
    admin.finish("kubectl");
    let restarts = "get pod web -o jsonpath={.status.containerStatuses[0].restartCount}";
    servers.wait_for(0, restarts, "0");
}
