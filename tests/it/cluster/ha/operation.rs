//! The life of a cluster as its owner leads it: converting, joining, repairing, replacing and resetting.

use std::process::Command;

use super::servers::{Servers, is_election};
use crate::storage::compat::{assert_serves_the_dump, unpack};
use crate::support::{attempt, eventually, run};

/// Controllers would update the frozen objects while they are compared.
const NO_CONTROLLERS: &[&str] = &[
    "--disable-agent",
    "--disable-scheduler",
    "--disable-controller-manager",
];

fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "expected {expected:?} in: {text}");
}

fn assert_has_released_objects(servers: &Servers, server: usize) {
    let get = |path: &str| servers.try_kubectl(server, &format!("get --raw {path}"));
    assert_eq!(assert_serves_the_dump(get), 18);
}

#[test]
fn a_released_server_converts_and_gains_two_more() {
    let mut servers = Servers::new("haconv", NO_CONTROLLERS);
    unpack("data-dir.tar.gz", &servers.directory(0).join("d"));
    let (old_token, url) = (
        servers.token(0, "token"),
        format!("--server={}", servers.url(0)),
    );
    let old = format!("--token={old_token}");

    servers.start(0, &[]);
    servers.wait_ready(0);
    assert_contains(
        &servers.refusal(1, &[&url, &old]),
        "restart it with --cluster-init",
    );
    servers.process_mut(0).terminate();
    assert_contains(
        &servers.refusal(0, &[&url, &old]),
        "has a cluster of its own",
    );

    servers.start(0, &["--cluster-init", &old]);
    servers.wait_ready(0);
    assert_contains(&servers.log(0), "created a new token for joining servers");
    let new = format!("--token={}", servers.token(0, "token"));
    assert_ne!(new, old);
    let temporary = servers.with_leader(0, "token create").unwrap();
    for token in [old.clone(), format!("--token={}", temporary.trim())] {
        assert_contains(
            &servers.refusal(1, &[&url, &token]),
            "this token can only join agents",
        );
    }
    let refusal = servers.refusal(1, &[&url, &new, "--cluster-domain=other.local"]);
    assert_contains(
        &refusal,
        "--cluster-domain is cluster.local in the cluster and other.local on the joining server",
    );
    assert!(!servers.file(1, "tls").exists() && !servers.file(1, "db").exists());

    servers.join(1, 0);
    servers.wait_ready(1);
    assert_contains(&run(&mut servers.sampan(1, "member list")), "learner");
    servers.join(2, 1);
    servers.wait_healthy();
    (0..3).for_each(|server| assert_has_released_objects(&servers, server));

    // The configured token stays one for agents only.
    servers.process_mut(0).terminate();
    servers.start(0, &[&old]);
    servers.wait_healthy();
    assert_eq!(format!("--token={}", servers.token(0, "token")), new);
    assert_has_released_objects(&servers, 0);
}

/// Store format 3 and log format 1, with a write that only the log has.
#[test]
fn a_frozen_member_opens_and_resets() {
    for reset in [false, true] {
        let mut servers = Servers::new("hafrozen", NO_CONTROLLERS);
        unpack("member-data-dir.tar.gz", &servers.directory(0).join("d"));
        if reset {
            run(&mut servers.sampan(0, "server --cluster-reset"));
        }
        servers.start(0, &[]);
        assert_has_released_objects(&servers, 0);
        assert_eq!(
            servers.kubectl(0, "get secret in-the-log -o jsonpath={.data.a}"),
            "Yg=="
        );
        assert_eq!(servers.members(0).unwrap().len(), usize::from(!reset));
    }
}

#[test]
fn a_cluster_is_repaired_and_reset() {
    let mut servers = Servers::new("harepair", &["--disable-agent"]);
    servers.form();
    servers.kubectl(0, "create secret generic precious --from-literal=a=b");
    let assert_has_data = |servers: &Servers, server| {
        assert_eq!(
            servers.kubectl(server, "get secret precious -o jsonpath={.data.a}"),
            "Yg=="
        );
    };

    // A leader that is stopped hands over first.
    let leader = servers.leader(0);
    servers.process_mut(leader).terminate();
    assert_contains(&servers.log(leader), "handing leadership over");
    servers.start(leader, &[]);
    servers.wait_healthy();

    // The founder loses its log. In spite of its flag it joins again, under a new id.
    let id = |servers: &Servers| {
        eventually("the members are listed", || servers.members(1))[0]["id"].clone()
    };
    let old_id = id(&servers);
    servers.process_mut(0).kill();
    std::fs::write(servers.file(0, "db/raft.db"), "damaged").unwrap();
    std::fs::remove_file(servers.file(0, "db/raft.db-wal")).unwrap();
    servers.start(0, &["--cluster-init"]);
    servers.wait_healthy();
    assert_ne!(id(&servers), old_id);
    assert_has_data(&servers, 0);

    // Two of three come back from an outage with other addresses, so no quorum can record that first.
    for server in [1, 2] {
        servers.process_mut(server).kill();
        servers.machines[server].renumber(100 + server as u8);
    }
    [1, 2]
        .into_iter()
        .for_each(|server| servers.start(server, &[]));
    servers.wait_healthy();
    let addresses: Vec<&str> = servers.machines[..3]
        .iter()
        .map(|machine| machine.address.as_str())
        .collect();
    servers.wait_for(
        0,
        "get endpointslice kubernetes -o jsonpath={.endpoints[*].addresses[0]}",
        &addresses.join(" "),
    );

    // A dead server is replaced by an empty one of the same name.
    servers.process_mut(2).kill();
    std::fs::remove_dir_all(servers.directory(2).join("d")).unwrap();
    servers.join(2, 0);
    assert_contains(&servers.wait_failed(2), "run `sampan member remove s2`");
    // A service manager restarts it for ever, so an attempt must leave nothing behind.
    assert!(!servers.file(2, "tls").exists() && !servers.file(2, "db").exists());
    eventually("s2 is seen to be down", || {
        let list = attempt(&mut servers.sampan(0, "member list"))?;
        list.contains("one more failure stops the API")
            .then_some(())
            .ok_or(list)
    });
    assert_contains(
        &servers.with_leader(0, "member remove s1").unwrap_err(),
        "no quorum while s2 is down",
    );
    servers.with_leader(1, "member remove s2").unwrap();
    servers.join(2, 0);
    servers.wait_healthy();
    assert_has_data(&servers, 2);

    // A clone of a running server's card.
    servers.process_mut(2).terminate();
    run(Command::new("cp")
        .arg("-a")
        .args([servers.directory(2), servers.directory(3)]));
    servers.start(2, &[]);
    servers.wait_healthy();
    servers.kubectl(2, "create configmap after-the-copy");
    assert_contains(&servers.refusal(3, &[]), "is a copy of a running server's");
    assert!(servers.file(3, "db/raft.db").exists());

    // A server that is removed while it runs, and leads, ends.
    let removed = servers.leader(0);
    let (survivor, other) = ((removed + 1) % 3, (removed + 2) % 3);
    servers
        .with_leader(survivor, &format!("member remove s{removed}"))
        .unwrap();
    assert_contains(
        &servers.wait_failed(removed),
        "it was removed from the cluster",
    );

    // Quorum is lost for good.
    servers.kubectl(survivor, "create configmap last-write");
    servers.process_mut(other).kill();
    servers.process_mut(survivor).kill();
    run(&mut servers.sampan(survivor, "server --cluster-reset"));
    servers.start(survivor, &["--cluster-init"]);
    servers.wait_ready(survivor);
    servers.kubectl(survivor, "get configmap last-write");
    for server in [removed, other] {
        let said = run(&mut servers.sampan(server, "member rejoin"));
        let aside = said
            .split(' ')
            .find(|word| word.contains("db.replaced-"))
            .unwrap();
        assert!(
            std::path::Path::new(aside.trim_end_matches('.'))
                .join("state.db")
                .exists()
        );
        servers.start(server, &[]);
    }
    servers.wait_healthy();
    assert_contains(
        &attempt(&mut servers.sampan(other, "member rejoin")).unwrap_err(),
        "stop it",
    );
    (0..3).for_each(|server| assert_has_data(&servers, server));
}

/// Unmounts when the test ends, however it ends.
struct Mounted(std::path::PathBuf);

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

#[test]
fn a_full_disk_on_the_leader_stops_neither_it_nor_the_cluster() {
    let mut servers = Servers::new("hafull", &["--disable-agent"]);
    let disk = Mounted(servers.file(0, "db"));
    std::fs::create_dir_all(&disk.0).unwrap();
    run(Command::new("mount")
        .args(["-t", "tmpfs", "-o", "size=64m", "tmpfs"])
        .arg(&disk.0));
    servers.form();
    let filler = disk.0.join("filler");
    assert!(std::fs::write(&filler, vec![0; 64 << 20]).is_err());

    let content = servers.directory(0).join("content");
    std::fs::write(&content, "x".repeat(900_000)).unwrap();
    let mut written = 0;
    // Until the reserved space is used up too.
    while servers.try_kubectl(0, "get --raw /readyz").is_ok() {
        written += 1;
        assert!(written < 100, "the disk never ran full");
        let create = format!(
            "create configmap c{written} --from-file={}",
            content.display()
        );
        // The leader refuses creates from when it finds its disk full until it has handed over.
        if let Err(error) = servers.try_kubectl(1, &create) {
            assert!(
                error.contains("the disk of the database is full") || is_election(&error),
                "{error}"
            );
            eventually("another server leads", || {
                (servers.leader(1) != 0).then_some(()).ok_or(error.clone())
            });
        }
    }
    servers.kubectl(1, "create configmap while-full");
    assert_ne!(servers.leader(1), 0);
    servers.try_kubectl(0, "get --raw /livez").unwrap();

    run(Command::new("mount")
        .args(["-o", "remount,size=256m"])
        .arg(&disk.0));
    servers.wait_healthy();
    servers.kubectl(0, "get configmap while-full");
    servers.kubectl(0, "create configmap afterwards");
}
