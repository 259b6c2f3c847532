//! Messages to the owner, through a real ntfy server and a real SMTP server.

use std::fs::File;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use sampan_pki::{Authority, LeafSpec};
use serde_json::Value;

use crate::network::addons::lan::Lan;
use crate::support::cluster::{IMAGE, wait_ready};
use crate::support::machine::Ended;
use crate::support::ntfy::Ntfy;
use crate::support::process::{ANY_DISK, Sampan};
use crate::support::{attempt, eventually, run, tools};

/// Every URL has it, and no output may.
const SECRET: &str = "hunter2";
const TOPIC: &str = "hunter2-topic";
const APPS: usize = 10;
/// Follows the names of the apps that a dead node has taken down.
const ALARM: &str = " more are down: ";
const DEADLINE: Duration = Duration::from_secs(120);
const SERVERS: [&str; 3] = ["a", "b", "c"];

struct MailServer {
    output: PathBuf,
    _process: Ended,
}

impl MailServer {
    /// Writes its CA to `mail-ca.crt`.
    fn start(lan: &Lan) -> Self {
        let (address, file) = (&lan.client().address, |name| lan.scratch.path().join(name));
        let ca = Authority::create("mail", SystemTime::now()).unwrap();
        let spec = LeafSpec::server("mail", Vec::new(), vec![address.parse().unwrap()]);
        let identity = ca.issue(&spec, SystemTime::now()).unwrap();
        std::fs::write(file("mail-ca.crt"), ca.certificate_pem()).unwrap();
        std::fs::write(
            file("mail.pem"),
            identity.certificate_pem + &identity.key_pem,
        )
        .unwrap();

        let python = tools().join("python/bin/python");
        let mut command = lan.client().command(python.to_str().unwrap());
        command
            .args(["-c", include_str!("notify/smtp_server.py"), address])
            .arg(file("mail.pem"))
            .stdout(File::create(file("mails")).unwrap())
            .stderr(File::create(file("mail.log")).unwrap());
        let server = Self {
            output: file("mails"),
            _process: Ended(command.spawn().unwrap()),
        };
        eventually("the mail server listens", || {
            let is_ready = !std::fs::read(&server.output).unwrap().is_empty();
            is_ready
                .then_some(())
                .ok_or(std::fs::read_to_string(file("mail.log")).unwrap())
        });
        server
    }

    fn mails(&self) -> Vec<Value> {
        let text = std::fs::read_to_string(&self.output).unwrap();
        let lines = text.lines().skip(1);
        lines
            .filter_map(|line| serde_json::from_str(line).ok())
            .collect()
    }
}

/// Starts or restarts a server that trusts the mail server. The first one founds the cluster.
fn start_server(lan: &Lan, index: usize, more: &[&str]) -> Sampan {
    let folder = lan.scratch.path().join(SERVERS[index]);
    let join = match index {
        0 => "--cluster-init",
        _ => "--server=https://10.98.0.1:6443",
    };
    let name = format!("--node-name={}", SERVERS[index]);
    let kubeconfig = format!("--write-kubeconfig={}", folder.join("kubeconfig").display());
    let options = [
        join,
        &name,
        &kubeconfig,
        ANY_DISK,
        "--token=notify",
        "--raft-profile=slow",
    ];
    let options = Vec::from_iter(options.iter().chain(more).map(|one| (*one).to_owned()));
    let ca = lan.scratch.path().join("mail-ca.crt").display().to_string();
    let environment = [("SSL_CERT_FILE".to_owned(), ca)];
    Sampan::start_with(
        "server",
        &folder,
        Some(&lan.machines[index]),
        &options,
        &environment,
    )
}

fn start_servers(lan: &Lan, more: &[&str]) -> [Sampan; 3] {
    let servers = [0, 1, 2].map(|index| {
        let server = start_server(lan, index, more);
        eventually("the server is ready", || server.get("/readyz"));
        server
    });
    wait_for_voters(&servers[0]);
    servers
}

fn wait_for_voters(server: &Sampan) {
    eventually("all servers vote", || {
        let list = server.get_json("/sampan/v1/members")?;
        let members = list["members"].as_array().unwrap().iter();
        let voters = members.filter(|one| one["voter"] == true && one["responsive"] == true);
        (voters.count() == 3).then_some(()).ok_or(list.to_string())
    });
}

fn leader(server: &Sampan) -> usize {
    eventually("a server leads", || {
        let list = server.get_json("/sampan/v1/members")?;
        let mut members = list["members"].as_array().unwrap().iter();
        members
            .position(|one| one["leader"] == true)
            .ok_or(list.to_string())
    })
}

fn change_leader(lan: &Lan, servers: &mut [Sampan; 3]) {
    let old = leader(&servers[0]);
    servers[old].terminate();
    let other = &servers[(old + 1) % 3];
    eventually("another server leads", || {
        (leader(other) != old).then_some(()).ok_or(String::new())
    });
    servers[old] = start_server(lan, old, &[]);
    wait_for_voters(&servers[old]);
}

/// Runs `sampan notify ARGUMENTS` with this standard input, and returns all that it prints.
fn notify(server: &Sampan, arguments: &str, input: &str) -> Result<String, String> {
    let (program, data) = (env!("CARGO_BIN_EXE_sampan"), server.data_dir.display());
    let mut command: Command = server.shell(&format!(
        "echo '{input}' | {program} notify {arguments} --data-dir={data} 2>&1"
    ));
    let result = attempt(command.env("SSL_CERT_FILE", format!("{data}/../../mail-ca.crt")));
    let (Ok(text) | Err(text)) = &result;
    assert!(!text.contains(SECRET), "{text}");
    result
}

/// Waits for `count` messages that contain `word`, and fails if there are more.
fn wait_for_messages(ntfy: &Ntfy, word: &str, count: usize) -> Vec<String> {
    let texts = eventually(&format!("ntfy has {count} messages with {word:?}"), || {
        let messages = ntfy.messages(TOPIC);
        let texts = messages
            .iter()
            .map(|one| one["message"].as_str().unwrap().to_owned());
        let texts = Vec::from_iter(texts.filter(|text| text.contains(word)));
        (texts.len() >= count)
            .then_some(texts)
            .ok_or(format!("{messages:?}"))
    });
    assert_eq!(texts.len(), count, "{texts:#?}");
    println!("{}", texts[count - 1]);
    texts
}

/// Half of them can run only on node `d`.
fn deploy_apps(server: &Sampan) {
    run(&mut server.kubectl("cordon a b c"));
    let app = |number| {
        let pinned = if number % 2 == 0 {
            "kubernetes.io/hostname: d"
        } else {
            ""
        };
        format!(
            "{{apiVersion: apps/v1, kind: Deployment, metadata: {{name: app{number}}}, spec: {{selector: {{matchLabels: {{app: a{number}}}}},
            template: {{metadata: {{labels: {{app: a{number}}}}}, spec: {{terminationGracePeriodSeconds: 0, nodeSelector: {{{pinned}}},
            containers: [{{name: web, image: '{IMAGE}', command: [httpd, -f, -h, /etc]}}]}}}}}}}}"
        )
    };
    let apps = String::from_iter((0..APPS).map(|number| format!("---\n{}\n", app(number))));
    server.apply(&apps);
    wait_for_apps(server);
    run(&mut server.kubectl("uncordon a b c"));
}

fn wait_for_apps(server: &Sampan) {
    run(&mut server.kubectl("wait --for=condition=Available deployment --all --timeout=180s"));
}

fn wait_for_critical_problems(server: &Sampan, count: usize) {
    let expected = format!("sampan_problems{{severity=\"critical\"}} {count}");
    eventually(&expected, || {
        let metrics = server.get("/metrics")?;
        let ours = Vec::from_iter(
            metrics
                .lines()
                .filter(|line| line.starts_with("sampan_problems")),
        );
        ours.contains(&&*expected)
            .then_some(())
            .ok_or(ours.join("\n"))
    });
}

/// Leaves the targets `ntfy` and `mail`.
fn add_targets(lan: &Lan, server: &Sampan, ntfy: &Ntfy, mail: &MailServer) {
    let address = &lan.client().address;
    let url = |scheme, password| {
        format!("{scheme}://owner:{password}@{address}?to=me+{scheme}@home.test")
    };
    run(&mut server.kubectl("annotate namespace kube-system sampan.io/cluster-name=home"));
    notify(server, &format!("add ntfy {}", ntfy.url(TOPIC)), "").unwrap();
    notify(server, "add ntfy", &ntfy.url(TOPIC)).unwrap();
    notify(server, "add mail", &url("smtp", "hunter2%2F")).unwrap();
    notify(server, "add mail", &url("smtps", "hunter2%2F")).unwrap();
    notify(server, "add mail", &url("smtp", "hunter2-wrong")).unwrap();
    let refusal = notify(server, &format!("add {}", ntfy.url(TOPIC)), "").unwrap_err();
    assert!(refusal.contains("the kind must be one of"), "{refusal}");

    assert_eq!(
        notify(server, "test", "").unwrap_err(),
        "mail: sent\nmail-2: sent\nmail-3: the mail server responded with code 535: 5.7.8 Authentication credentials invalid\nntfy: sent\n"
    );
    assert_eq!(
        ntfy.messages(TOPIC)[0]["title"],
        "Sampan: test message [home]"
    );
    let recipients = Vec::from_iter(mail.mails().iter().map(|one| one["to"][0].clone()));
    assert_eq!(recipients, ["me+smtp@home.test", "me+smtps@home.test"]);

    notify(server, "remove mail-2", "").unwrap();
    notify(server, "remove mail-3", "").unwrap();
    notify(server, "remove mail-3", "").unwrap_err();
    let list = notify(server, "list", "").unwrap();
    let rows = Vec::from_iter(list.split_whitespace().skip(5)).join(" ");
    assert_eq!(rows, "mail mail 0 - ntfy ntfy 0 -");
}

#[test]
fn a_dead_node_gives_one_message_and_one_on_its_return_across_leader_changes() {
    let lan = Lan::new("notify", 5).with_image();
    let (ntfy, mail) = (Ntfy::start(lan.client()), MailServer::start(&lan));
    let mut servers = start_servers(&lan, &[]);
    let _agent = lan.agent(3, &servers[0]);
    SERVERS
        .iter()
        .for_each(|name| wait_ready(&servers[0], name));
    deploy_apps(&servers[0]);
    wait_for_critical_problems(&servers[leader(&servers[0])], 0);
    add_targets(&lan, &servers[1], &ntfy, &mail);

    lan.connect(3, false);
    let died = Instant::now();
    wait_for_critical_problems(&servers[leader(&servers[0])], 1);
    change_leader(&lan, &mut servers);
    let texts = wait_for_messages(&ntfy, ALARM, 1);
    println!("after {:.0?}", died.elapsed());
    assert!(died.elapsed() < DEADLINE);
    assert_eq!(texts[0].matches(ALARM).count(), 1);
    assert!(!texts[0].contains("Critical: "), "{}", texts[0]);
    for part in ["node d", "\nnext: ", "deployment/app0 -n default"] {
        assert!(texts[0].to_lowercase().contains(part), "{}", texts[0]);
    }

    // A leader that stops between sending and recording it leaves a duplicate.
    eventually("the deliveries are recorded", || {
        let state = servers[0].get_json("/apis/notify.sampan.io/v1/notificationstates/cluster")?;
        (state["status"]["outbox"] == serde_json::json!([]))
            .then_some(())
            .ok_or(state.to_string())
    });
    change_leader(&lan, &mut servers);
    lan.connect(3, true);
    // The test machine may have warnings of its own.
    let (_, cause) = texts[0]
        .lines()
        .find_map(|line| line.split_once(ALARM))
        .unwrap();
    let resolved = format!("Resolved: {}{}", cause[..1].to_uppercase(), &cause[1..]);
    let texts = wait_for_messages(&ntfy, &resolved, 1);
    wait_for_apps(&servers[0]);
    let alarms = ntfy.messages(TOPIC).into_iter();
    assert_eq!(alarms.filter(|message| message["priority"] == 4).count(), 1);

    eventually("the same came by mail", || {
        let mails = mail.mails();
        let has_end = mails
            .iter()
            .any(|one| one["text"] == texts[0].replace('\n', "\r\n") || one["text"] == texts[0]);
        let subjects = mails.iter().map(|one| one["subject"].as_str().unwrap());
        let alarms =
            subjects.filter(|subject| subject.contains(ALARM) || subject.starts_with("Critical: "));
        (has_end && alarms.count() == 1)
            .then_some(())
            .ok_or(format!("{mails:?}"))
    });
    for server in &servers {
        assert!(
            !std::fs::read_to_string(&server.log)
                .unwrap()
                .contains(SECRET)
        );
    }
}

/// Makes ntfy a Service, and the host `ntfy.lan` of the ingress.
fn publish_ntfy(lan: &Lan, server: &Sampan) {
    let address = &lan.client().address;
    server.apply(&format!(
        "{{apiVersion: v1, kind: Service, metadata: {{name: ntfy}}, spec: {{ports: [{{name: http, port: 80}}]}}}}
---
{{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {{name: ntfy, labels: {{kubernetes.io/service-name: ntfy}}}},
  addressType: IPv4, ports: [{{name: http, port: 2586}}], endpoints: [{{addresses: [{address}]}}]}}"
    ));
    run(&mut server.kubectl("create ingress ntfy --rule=ntfy.lan/*=ntfy:80,tls"));
}

/// A mail reaches the recipients that exist, and the test names the other.
fn mail_past_a_bad_recipient(lan: &Lan, server: &Sampan) {
    let mail = MailServer::start(lan);
    let address = &lan.client().address;
    for (scheme, password) in [
        ("smtp", "hunter2%2F"),
        ("smtps", "hunter2%2F"),
        ("smtp", "hunter2-wrong"),
    ] {
        let url = format!("{scheme}://owner:{password}@{address}?to=nobody@home.test,me@home.test");
        notify(server, "add mail", &url).unwrap();
    }
    let partial = "the mail server refused recipient 1 with code 550: 5.1.1 <***>: no such user";
    let refused =
        "the mail server responded with code 535: 5.7.8 Authentication credentials invalid";
    for (name, error) in [("mail", partial), ("mail-2", partial), ("mail-3", refused)] {
        let output = notify(server, &format!("test {name}"), "").unwrap_err();
        assert_eq!(output, format!("{name}: {error}\n"));
    }

    let mails = mail.mails();
    assert_eq!(mails.len(), 2);
    for mail in mails {
        assert_eq!(mail["to"], serde_json::json!(["me@home.test"]));
        assert_eq!(mail["ehlo"], "[10.98.0.1]");
    }
}

/// It starts from the stored state of release 0.3.0.
#[test]
fn a_target_that_refuses_is_reported_through_an_ntfy_in_the_cluster() {
    let lan = Lan::new("refusal", 2);
    let ntfy = Ntfy::start(lan.client());
    let server = lan.server(0, &[]);
    publish_ntfy(&lan, &server);

    let released = include_str!("notify/state-0.3.0.yaml");
    let (definition, state) = released.split_once("---\n").unwrap();
    let file = lan.scratch.path().join("crd.yaml");
    std::fs::write(&file, definition).unwrap();
    run(&mut server.kubectl(&format!(
        "apply --server-side --field-manager=notify -f {}",
        file.display()
    )));
    run(&mut server
        .kubectl("wait --for=condition=Established crd/notificationstates.notify.sampan.io"));
    server.apply(state);

    let (program, data) = (env!("CARGO_BIN_EXE_sampan"), server.data_dir.display());
    run(&mut server.shell(&format!("{program} dashboard enable --data-dir={data}")));
    let targets = format!(
        "--from-literal=ntfy=http://ntfy.default.svc/{TOPIC} --from-literal=ntfy-2=https://ntfy.lan/{TOPIC} --from-literal=webhook={}",
        ntfy.url("hunter2/no/such/path")
    );
    run(&mut server.kubectl(&format!(
        "-n kube-system create secret generic sampan-notify {targets}"
    )));
    eventually("the command reaches ntfy through the ingress", || {
        notify(&server, "test ntfy-2", "")
    });

    wait_for_messages(&ntfy, "Resolved: Node b is down.", 1);
    let warning = "Warning: Notifications do not reach the target webhook: the service responded with 404 Not Found: page not found";
    for text in wait_for_messages(&ntfy, warning, 2) {
        assert!(
            text.ends_with("\nCluster: a\nDashboard: https://sampan.local/"),
            "{text}"
        );
    }
    let state = server.get_json("/apis/notify.sampan.io/v1/notificationstates/cluster");
    let state = state.unwrap();
    assert_eq!(
        state["status"]["lastingFailures"],
        serde_json::json!({"webhook": "total"})
    );
    assert!(!state.to_string().contains(SECRET), "{state}");

    mail_past_a_bad_recipient(&lan, &server);
}

#[test]
#[ignore = "runs with --long"]
fn a_server_that_starts_without_a_quorum_reports_that_once() {
    const NO_NODE: &[&str] = &["--disable-agent"];
    let lan = Lan::new("quorum", 4);
    let ntfy = Ntfy::start(lan.client());
    let mut servers = start_servers(&lan, NO_NODE);
    notify(&servers[2], "add ntfy", &ntfy.url(TOPIC)).unwrap();

    servers[0].kill();
    servers[1].kill();
    servers[2].terminate();
    servers[2] = start_server(&lan, 2, NO_NODE);
    wait_for_messages(&ntfy, "Critical: Server c has lost its quorum", 1);
    eventually("the delivery is recorded", || {
        let file = servers[2].data_dir.join("server/notify-quorum.json");
        let text = std::fs::read_to_string(file).unwrap();
        text.contains("\"outbox\":[]").then_some(()).ok_or(text)
    });

    servers[2].kill();
    for index in [2, 1, 0] {
        servers[index] = start_server(&lan, index, NO_NODE);
    }
    wait_for_messages(&ntfy, "Resolved: Server c has lost its quorum", 1);
    wait_for_messages(&ntfy, "Critical: ", 1);
}
