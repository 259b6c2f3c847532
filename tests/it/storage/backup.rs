//! Drills of `sampan backup` and `sampan restore` on a single server. `ha::backup` has that of three.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::support::cluster::{Cluster, IMAGE};
use crate::support::machine::{Machine, fails};
use crate::support::process::{ControlPlane, Sampan};
use crate::support::{Scratch, attempt, eventually, run};

/// A subcommand on the machine and data directory of `node`.
pub fn sampan(node: &Sampan, arguments: &str) -> Command {
    let (program, data) = (env!("CARGO_BIN_EXE_sampan"), node.data_dir.display());
    node.shell(&format!("SAMPAN_DATA_DIR={data} {program} {arguments}"))
}

/// Names, sizes and checksums of everything below a directory.
fn picture(directory: &Path) -> String {
    let script = "find . | sort; find . -type f | sort | xargs md5sum";
    run(Command::new("sh")
        .args(["-c", script])
        .current_dir(directory))
}

#[test]
fn a_wiped_server_comes_back_and_its_agent_returns() {
    let mut cluster = Cluster::start("backup");
    let pod = |name: &str| {
        format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{nodeName: b, terminationGracePeriodSeconds: 0, \
             containers: [{{name: main, image: '{IMAGE}'}}]}}}}"
        )
    };
    cluster.server.apply(&pod("before"));
    cluster.kubectl("wait --for=condition=Ready pod/before --timeout=180s");
    let container = "get pod before -o jsonpath={.status.containerStatuses[0].containerID}";
    let container_before = cluster.kubectl(container);
    cluster.kubectl("create deployment idle --image=none --replicas=0");
    let file = cluster.server.data_dir.with_file_name("backup.tar.gz");

    let (acknowledged, stop) = (Mutex::new(0), AtomicBool::new(false));
    let count = || *acknowledged.lock().unwrap();
    let secrets = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) && count() < 1_000 {
                let n = count();
                cluster.kubectl(&format!("create secret generic s{n} --from-literal=k={n}"));
                *acknowledged.lock().unwrap() += 1;
            }
        });
        eventually("some Secrets exist", || {
            (count() >= 5).then_some(()).ok_or_else(String::new)
        });
        let before = count();
        let command = format!("backup --output {}", file.display());
        let said = attempt(&mut sampan(&cluster.server, &command));
        stop.store(true, Ordering::Relaxed);
        assert!(said.unwrap().contains("Volume data is not included"));
        before
    });
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let kinds =
        "nodes,namespaces,deployments,services,serviceaccounts,configmaps,clusterroles,pods";
    let objects = format!("get {kinds} -A -o jsonpath={{..metadata.uid}}");
    let objects_before = cluster.kubectl(&objects);
    let revision = |cluster: &Cluster, name: &str| -> u64 {
        let create = format!("create configmap {name} -o jsonpath={{.metadata.resourceVersion}}");
        cluster.kubectl(&create).parse().unwrap()
    };
    cluster.server.apply(&pod("lost"));
    cluster.kubectl("wait --for=condition=Ready pod/lost --timeout=180s");
    let lost = cluster.kubectl("get pod lost -o jsonpath={.metadata.uid}");
    let lost = cluster.agent.data_dir.join("agent/pods").join(lost);
    assert!(lost.exists());
    let revision_before = revision(&cluster, "too-late");

    cluster.server.terminate();
    run(&mut sampan(&cluster.server, "uninstall --purge"));
    assert!(!cluster.server.data_dir.exists());
    let restore = format!("restore {}", file.display());
    let said = run(&mut sampan(&cluster.server, &restore));
    assert!(said.contains(" ago)"), "{said}");
    cluster.start_server();
    cluster.wait_ready();

    assert_eq!(cluster.kubectl(&objects), objects_before);
    let template = r#"{{range .items}}{{.metadata.name}}={{base64decode .data.k}} {{end}}"#;
    let list = ["get", "secrets", "-o", &format!("go-template={template}")];
    let values = run(&mut cluster.server.kubectl_args(&list));
    let restored = values.split_whitespace().count();
    assert!(restored >= secrets, "{values}");
    // A consistent state has no gap.
    for n in 0..restored {
        assert!(values.contains(&format!("s{n}={n} ")), "{values}");
    }
    assert!(revision(&cluster, "too-late") > revision_before);
    cluster.server.apply(&pod("after"));
    cluster.kubectl("wait --for=condition=Ready pod/after --timeout=180s");
    assert_eq!(cluster.kubectl(container), container_before);
    eventually("the Pod from after the backup is removed", || {
        (!lost.exists()).then_some(()).ok_or_else(String::new)
    });
    println!("backup: {restored} Secrets and all objects restored, the agent runs a new Pod");
}

#[test]
fn a_restore_keeps_out_what_was_locked_out_since() {
    let mut plane = ControlPlane::start(&[]);
    let server = plane.sampan.data_dir.join("server");
    let file = plane
        .sampan
        .data_dir
        .with_file_name("noon")
        .display()
        .to_string();
    let port = plane.url.rsplit(':').next().unwrap().to_owned();
    plane
        .sampan
        .apply("{apiVersion: v1, kind: Node, metadata: {name: stolen}}");
    let pin = |verb: &str, node: &str| {
        run(&mut plane.sampan.kubectl(&format!(
            "-n kube-system {verb} {node}.node-password.sampan"
        )))
    };
    pin("create secret generic", "sold");
    pin("create secret generic", "shed");
    for command in [
        "token create",
        &format!("backup -o {file}"),
        "node revoke stolen",
    ] {
        run(&mut sampan(
            &plane.sampan,
            &format!("{command} --https-listen-port={port}"),
        ));
    }
    pin("delete secret", "sold");
    let trust = "-n kube-system get configmap sampan-node-trust -o jsonpath={.data}";
    let revoked = run(&mut plane.sampan.kubectl(trust));
    plane.sampan.terminate();
    let token = std::fs::read_to_string(server.join("token")).unwrap();
    std::fs::write(
        server.join("token"),
        token.replace("::server:", "::server:changed-since"),
    )
    .unwrap();

    let said = run(&mut sampan(&plane.sampan, &format!("restore {file}")));
    assert!(said.contains("stay revoked: stolen."), "{said}");
    plane.start_again();
    plane.wait_ready();
    assert_eq!(run(&mut plane.sampan.kubectl(trust)), revoked);
    let left = run(&mut plane.sampan.kubectl("get nodes,secrets -A -o name"));
    assert!(
        !left.contains("stolen") && !left.contains("bootstrap-token"),
        "{left}"
    );
    assert!(
        left.contains("/shed.") && !left.contains("/sold."),
        "{left}"
    );
    let token = std::fs::read_to_string(server.join("token")).unwrap();
    assert!(token.contains(":changed-since"));

    plane.sampan.terminate();
    std::fs::remove_dir_all(server.join("db")).unwrap();
    let said = run(&mut sampan(&plane.sampan, &format!("restore {file} 2>&1")));
    assert!(
        said.contains("warning") && said.contains("may be valid again"),
        "{said}"
    );
}

#[test]
fn a_bad_backup_touches_nothing_and_a_good_one_keeps_what_it_replaces() {
    let mut plane = ControlPlane::start(&[]);
    let data = plane.sampan.data_dir.clone();
    let beside = |name: &str| data.with_file_name(name).display().to_string();
    let (good, bad, passphrase) = (beside("good"), beside("bad"), beside("passphrase"));
    let port = plane.url.rsplit(':').next().unwrap().to_owned();
    run(&mut plane.sampan.kubectl("create secret generic old"));
    let backup = format!("backup --https-listen-port={port} -o {good}");
    run(&mut sampan(&plane.sampan, &backup));
    run(&mut plane.sampan.kubectl("create secret generic new"));
    let said = run(&mut sampan(&plane.sampan, &format!("backup verify {good}")));
    assert!(said.contains("(1 decrypted"), "{said}");
    let said = fails(&mut sampan(&plane.sampan, &format!("restore {good}")));
    assert!(said.contains("another sampan already runs"), "{said}");

    // The command's own credentials are not needed for a backup that starts.
    let admin_key = data.join("server/tls/client-admin.key");
    let whole = std::fs::read(&admin_key).unwrap();
    std::fs::write(&admin_key, "").unwrap();
    let unflushed = format!("backup --https-listen-port={port} -o {bad} 2>&1");
    let said = run(&mut sampan(&plane.sampan, &unflushed));
    assert!(said.contains("server/tls/client-admin.key"), "{said}");
    run(&mut sampan(&plane.sampan, &format!("backup verify {bad}")));
    std::fs::write(&admin_key, whole).unwrap();

    // A key rots while the server runs from memory.
    let key = data.join("server/tls/server-ca.key");
    let whole = std::fs::read(&key).unwrap();
    std::fs::write(&key, &whole[..whole.len() / 2]).unwrap();
    let status = format!("status --disable-agent --https-listen-port={port} 2>&1; true");
    for said in [
        fails(&mut sampan(&plane.sampan, &backup)),
        fails(&mut sampan(
            &plane.sampan,
            &format!("backup verify {good}.damaged"),
        )),
        run(&mut sampan(&plane.sampan, &status)),
    ] {
        assert!(said.contains("server/tls/server-ca.key"), "{said}");
    }
    std::fs::write(&key, whole).unwrap();
    plane.sampan.terminate();

    let (bytes, before) = (std::fs::read(&good).unwrap(), picture(&data));
    assert!(!before.contains("restore"), "{before}");
    let mut flipped = bytes.clone();
    flipped[bytes.len() / 2] ^= 1;
    for (content, expected) in [
        (&flipped[..], "damaged or truncated"),
        (&bytes[..bytes.len() / 2], "damaged or truncated"),
        (&bytes[..bytes.len() - 1], "damaged or truncated"),
        (&[], "not a Sampan backup"),
    ] {
        std::fs::write(&bad, content).unwrap();
        for command in ["restore", "backup verify"] {
            let said = fails(&mut sampan(&plane.sampan, &format!("{command} {bad}")));
            assert!(said.contains(expected), "{said}");
        }
        assert_eq!(picture(&data), before);
    }

    // A stopped server can be backed up too.
    std::fs::write(&passphrase, "\u{feff}two words\r\n").unwrap();
    let encrypted = format!("{bad} --passphrase-file {passphrase}");
    run(&mut sampan(
        &plane.sampan,
        &format!("backup -o {encrypted}"),
    ));
    let said = fails(&mut sampan(&plane.sampan, &format!("restore {bad}")));
    assert!(said.contains("it is encrypted"), "{said}");
    std::fs::write(&passphrase, "two words").unwrap();
    let said = run(&mut sampan(
        &plane.sampan,
        &format!("backup verify {encrypted}"),
    ));
    assert!(said.contains("(2 decrypted"), "{said}");

    let damage = data.join("backup-damage");
    std::fs::write(&damage, "server/tls/server-ca.key").unwrap();
    let as_k3s = format!("server --cluster-reset --cluster-reset-restore-path={good}");
    let said = run(&mut sampan(&plane.sampan, &as_k3s));
    assert!(!damage.exists());
    let kept = said.split("is kept in ").nth(1).unwrap();
    let kept = PathBuf::from(kept.lines().next().unwrap());
    let secrets = |plane: &mut ControlPlane| {
        plane.start_again();
        plane.wait_ready();
        let names = run(&mut plane.sampan.kubectl("get secrets -o name"));
        plane.sampan.terminate();
        names
    };
    assert_eq!(secrets(&mut plane), "secret/old\n");
    std::fs::remove_dir_all(data.join("server")).unwrap();
    std::fs::rename(kept.join("server"), data.join("server")).unwrap();
    assert_eq!(secrets(&mut plane), "secret/new\nsecret/old\n");
}

#[test]
fn files_that_options_name_come_back_except_onto_another_server_of_the_cluster() {
    const CONFIGURATION: &str = "{apiVersion: apiserver.config.k8s.io/v1, kind: EncryptionConfiguration, resources: [{resources: \
        [secrets], providers: [{aesgcm: {keys: [{name: k, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}}, {identity: {}}]}]}";
    let scratch = Scratch::new("named");
    let [file, backup] = ["encryption.yaml", "backup"].map(|name| scratch.path().join(name));
    std::fs::write(&file, CONFIGURATION).unwrap();
    let option = format!(
        "--kube-apiserver-arg=encryption-provider-config={}",
        file.display()
    );
    let mut plane = ControlPlane::start(&[&option]);
    let name_key = plane.sampan.data_dir.join("server/tls/node-name.key");
    let port = plane.url.rsplit(':').next().unwrap();
    run(&mut plane.sampan.kubectl("create secret generic s"));
    let command = format!("backup --https-listen-port={port} -o {}", backup.display());
    run(&mut sampan(&plane.sampan, &command));
    plane.sampan.terminate();
    let restore = format!("restore {}", backup.display());
    let read = |path: &Path| std::fs::read_to_string(path).unwrap();

    std::fs::write(&file, "edited").unwrap();
    std::fs::write(&name_key, "another server's").unwrap();
    let said = run(&mut sampan(&plane.sampan, &restore));
    assert!(
        said.contains("configuration files were not restored"),
        "{said}"
    );
    assert_eq!(
        [read(&file), read(&name_key)],
        ["edited", "another server's"]
    );

    std::fs::remove_dir_all(&plane.sampan.data_dir).unwrap();
    let said = run(&mut sampan(&plane.sampan, &restore));
    assert!(said.contains("(1 decrypted"), "{said}");
    let kept = format!(
        "cat {}/restore-*/replaced/config{}",
        plane.sampan.data_dir.display(),
        file.display()
    );
    assert_eq!(run(&mut plane.sampan.shell(&kept)), "edited");
    plane.start_again();
    plane.wait_ready();
    assert_eq!(
        run(&mut plane.sampan.kubectl("get secrets -o name")),
        "secret/s\n"
    );
}

#[test]
fn scheduled_backups_are_pruned_and_skipped_while_nothing_changes() {
    let plane = ControlPlane::start(&[
        "--etcd-snapshot-schedule-cron=@every 1s",
        "--etcd-snapshot-retention=2",
    ]);
    let log = || std::fs::read_to_string(&plane.sampan.log).unwrap();
    let count = |text: &str| log().matches(text).count();
    for name in ["a", "b", "c"] {
        let written = count("wrote a backup");
        run(&mut plane
            .sampan
            .kubectl(&format!("create secret generic {name}")));
        eventually("a backup is written, and a later one skipped", || {
            let log = log();
            let since = log.split("wrote a backup").nth(written + 1);
            let is_idle = since.and(log.rsplit("wrote a backup").next());
            let is_idle = is_idle.is_some_and(|end| end.matches("skipping the sch").count() > 1);
            is_idle.then_some(()).ok_or_else(|| log.clone())
        });
    }
    eventually("the newest of two backups has all Secrets", || {
        let list = attempt(&mut sampan(&plane.sampan, "backup list"))?;
        let newest = list.lines().last().and_then(|line| line.split(' ').next());
        let verify = format!("backup verify {}", newest.unwrap_or_default());
        let said = attempt(&mut sampan(&plane.sampan, &verify))?;
        let is_right = list.lines().count() == 2 && said.contains("(3 decrypted");
        is_right.then_some(()).ok_or(list + &said)
    });
    let check = "server --check --disable-agent --etcd-snapshot-schedule-cron='0 25 * * *'";
    let said = fails(&mut sampan(&plane.sampan, check));
    assert!(
        said.contains("option --etcd-snapshot-schedule-cron"),
        "{said}"
    );
}

#[test]
fn one_command_restores_the_service_on_an_empty_machine() {
    let machine = Machine::new("restore");
    let data = format!("--data-dir={}", machine.data_dir);
    let kubectl = |line: &str| run(&mut machine.kubectl("/etc/sampan/sampan.yaml", line));
    machine.shell("mkdir -p /etc/sampan; echo 'https-listen-port: 7443' >/etc/sampan/config.yaml");
    run(&mut machine.install(&["server", "--disable-agent", &data]));
    kubectl("create secret generic old");
    run(&mut machine.sampan(&["backup", "--output=/var/lib/backup"]));

    kubectl("create secret generic new");
    run(&mut machine.sampan(&["restore", "/var/lib/backup"]));
    assert_eq!(kubectl("get secrets -o name"), "secret/old\n");
    let said = run(&mut machine.sampan(&["replaced", "--remove", "--yes"]));
    assert!(
        said.contains("removed ") && said.contains("/restore-"),
        "{said}"
    );

    run(&mut machine.sampan(&["uninstall", "--purge"]));
    machine.shell("rm -rf /etc/sampan");
    let mut restore = machine.command(env!("CARGO_BIN_EXE_sampan"));
    run(restore.args(["restore", "/var/lib/backup"]));
    assert_eq!(kubectl("get secrets -o name"), "secret/old\n");
    assert!(kubectl("cluster-info").contains(":7443"));
    assert!(run(&mut machine.sampan(&["status"])).contains("server: ready"));
}
