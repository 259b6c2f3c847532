//! Encryption at rest: by keys that change while the server serves, and by upstream's configuration.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use serde_json::{Value, json};

use crate::support::process::{ControlPlane, Sampan};
use crate::support::rest::{Rest, SECRETS};
use crate::support::{Scratch, attempt, eventually, output, run};

const OPTIONS: [&str; 2] = ["--disable-scheduler", "--disable-controller-manager"];
const OBJECTS: usize = 4_000;

fn secrets_encrypt(plane: &ControlPlane, action: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sampan"));
    let port = plane.url.rsplit_once(':').unwrap().1;
    command
        .args(["secrets-encrypt", action, "--bind-address=127.0.0.1"])
        .arg(format!("--https-listen-port={port}"))
        .arg(format!("--data-dir={}", plane.sampan.data_dir.display()));
    command
}

/// The names of our own keys, the one that seals first.
fn key_names(sampan: &Sampan) -> Vec<String> {
    let path = sampan.data_dir.join("server/cred/encryption-keys");
    let text = std::fs::read_to_string(path).unwrap();
    let names = text.lines().filter_map(|line| line.split_once(' '));
    names.map(|(name, _)| name.to_owned()).collect()
}

async fn fill(rest: &Rest) {
    let create = |number: usize| async move {
        let object = json!({
            "apiVersion": "v1", "kind": "Secret",
            "metadata": {"name": format!("s{number}")},
            "stringData": {"number": number.to_string()},
        });
        rest.create(SECRETS, object).await.unwrap();
    };
    let all = futures_util::stream::iter((0..OBJECTS).map(create));
    all.buffer_unordered(64).collect::<Vec<()>>().await;
}

async fn check_whole(rest: &Rest) {
    let list = rest.list(SECRETS).await.unwrap();
    assert_eq!(list.items.len(), OBJECTS);
    for item in &list.items {
        let object: Value = serde_json::from_slice(item).unwrap();
        assert!(object["data"]["number"].is_string(), "{object}");
    }
}

/// Begins a rotation and kills the server before its end; returns the keys that are there then.
fn killed_midway(plane: &mut ControlPlane) -> Vec<String> {
    // On a busy machine it may be over before the kill.
    for _ in 0..10 {
        let before = key_names(&plane.sampan);
        assert_eq!(before.len(), 1);
        let mut rotation = secrets_encrypt(plane, "rotate-keys")
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        while key_names(&plane.sampan) == before {
            assert!(Instant::now() < deadline, "no new key");
            std::thread::sleep(Duration::from_millis(1));
        }
        plane.sampan.kill();
        rotation.wait().unwrap();
        let midway = key_names(&plane.sampan);
        if midway.len() == 2 {
            assert_eq!(midway[1], before[0]);
            return midway;
        }
        plane.start_again();
        plane.wait_ready();
    }
    panic!("each rotation was over before the kill: more objects are needed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_rotation_goes_on_after_a_kill() {
    let mut plane = ControlPlane::start(&OPTIONS);
    let rest = Rest::admin(&plane, "default");
    fill(&rest).await;
    let midway = killed_midway(&mut plane);

    plane.start_again();
    plane.wait_ready();
    check_whole(&rest).await;
    eventually("the old key goes", || {
        let now = key_names(&plane.sampan);
        (now == midway[..1]).then_some(()).ok_or(format!("{now:?}"))
    });
    check_whole(&rest).await;

    let said = run(&mut secrets_encrypt(&plane, "rotate-keys"));
    println!("{said}");
    assert!(
        said.contains(&format!("{OBJECTS} objects re-encrypted")),
        "{said}"
    );
    let state = run(&mut secrets_encrypt(&plane, "status"));
    let [name] = &key_names(&plane.sampan)[..] else {
        panic!("{state}");
    };
    assert!(
        state.contains("all objects use the current encryption configuration"),
        "{state}"
    );
    assert!(state.contains(&format!("{name}    {OBJECTS}")), "{state}");

    // What is left of the store if it breaks is readable, too.
    plane.sampan.kill();
    let store = plane.sampan.data_dir.join("server/db");
    std::fs::rename(store.join("state.db.good"), store.join("state.db")).unwrap();
    for suffix in ["-wal", "-shm"] {
        let _gone = std::fs::remove_file(store.join(format!("state.db{suffix}")));
    }
    plane.start_again();
    plane.wait_ready();
    check_whole(&rest).await;
}

const CBC: &str =
    "{aescbc: {keys: [{name: first, secret: MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=}]}}";
const BOX: &str =
    "{secretbox: {keys: [{name: second, secret: MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=}]}}";

fn write(path: &Path, providers: &[&str]) {
    let text = format!(
        "{{kind: EncryptionConfiguration, apiVersion: apiserver.config.k8s.io/v1, resources: [{{resources: [configmaps], providers: [{}]}}]}}",
        providers.join(", ")
    );
    let whole = path.with_extension("new");
    std::fs::write(&whole, text).unwrap();
    std::fs::rename(whole, path).unwrap();
}

/// What a stored object begins with, read beside the server.
fn stored(sampan: &Sampan, key: &str) -> String {
    let path: PathBuf = sampan.data_dir.join("server/db/state.db");
    let copy = Scratch::new("db");
    for suffix in ["", "-wal"] {
        let name = format!("state.db{suffix}");
        let _missing = std::fs::copy(path.with_file_name(&name), copy.path().join(&name));
    }
    let connection = rusqlite::Connection::open(copy.path().join("state.db")).unwrap();
    let value: Vec<u8> = connection
        .query_row(
            "SELECT value FROM log WHERE key = ?1 ORDER BY revision DESC LIMIT 1",
            [key],
            |row| row.get(0),
        )
        .unwrap();
    String::from_utf8_lossy(&value[..value.len().min(30)]).into_owned()
}

#[test]
fn a_configuration_of_upstreams_says_what_is_encrypted() {
    let folder = Scratch::new("enc");
    let file = folder.path().join("encryption.yaml");
    write(&file, &[CBC, "{identity: {}}"]);
    let argument = format!(
        "--kube-apiserver-arg=encryption-provider-config={}",
        file.display()
    );
    let reload = "--kube-apiserver-arg=encryption-provider-config-automatic-reload=true";
    let mut plane = ControlPlane::start(&[OPTIONS[0], OPTIONS[1], &argument, reload]);
    run(&mut plane
        .sampan
        .kubectl("create configmap one --from-literal=a=1"));
    let key = "/registry/core/configmaps/default/one";
    assert!(stored(&plane.sampan, key).starts_with("k8s:enc:aescbc:v1:first:"));

    // Another provider seals from now on; writing an object as it is migrates it.
    write(&file, &[BOX, CBC]);
    let rewrite = || {
        let object = run(&mut plane.sampan.kubectl("get configmap one -o json"));
        let path = folder.path().join("one.json");
        std::fs::write(&path, object).unwrap();
        run(&mut plane
            .sampan
            .kubectl(&format!("replace -f {}", path.display())));
        stored(&plane.sampan, key)
    };
    eventually("the new provider seals", || {
        let found = rewrite();
        let new = found.starts_with("k8s:enc:secretbox:v1:second:");
        new.then_some(()).ok_or(found)
    });

    // A key that is still needed cannot be taken out, neither now nor later.
    write(&file, &[CBC]);
    eventually("the server says what needs the key", || {
        let told = plane.sampan.tail().contains("which would be removed");
        told.then_some(()).ok_or(plane.sampan.tail())
    });
    run(&mut plane.sampan.kubectl("get configmap one"));
    plane.sampan.kill();
    plane.start_again();
    assert!(!plane.sampan.wait());
    let told = plane.sampan.tail();
    assert!(told.contains(key) && told.contains("\"second\""), "{told}");

    write(&file, &[CBC, BOX]);
    plane.start_again();
    plane.wait_ready();
    let found = attempt(
        &mut plane
            .sampan
            .kubectl("get configmap one -o jsonpath={.data.a}"),
    );
    assert_eq!(found.unwrap(), "1");
    let said = run(&mut secrets_encrypt(&plane, "rotate-keys"));
    assert!(said.contains("objects re-encrypted"), "{said}");
    assert!(stored(&plane.sampan, key).starts_with("k8s:enc:aescbc:v1:first:"));

    write(&file, &["{kms: {name: x, endpoint: 'unix:///x'}}"]);
    let refused = output(
        Command::new(env!("CARGO_BIN_EXE_sampan"))
            .args(["server", "--check", "--disable-agent", &argument])
            .arg(format!("--data-dir={}", folder.path().join("d").display())),
    );
    let refused = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(refused.contains("KMSv1 is deprecated"), "{refused}");
}
