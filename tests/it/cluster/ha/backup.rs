//! A backup brings a cluster of three back after all of them are lost.

use super::servers::Servers;
use crate::support::machine::fails;
use crate::support::{attempt, eventually, run};

#[test]
fn a_followers_backup_restores_the_cluster() {
    let mut servers = Servers::new("ha-backup", &["--disable-agent"]);
    servers.form();
    let leader = servers.leader(0);
    let follower = if leader == 1 { 2 } else { 1 };
    let file = servers.directory(follower).join("backup");
    eventually("the follower has recorded all members", || {
        let record = servers.directory(follower).join("d/server/member.json");
        let text = std::fs::read_to_string(record).unwrap_or_default();
        (text.matches("address").count() == 3)
            .then_some(())
            .ok_or(text)
    });
    servers.kubectl(leader, "create secret generic last --from-literal=k=v");
    servers
        .with_leader(follower, &format!("backup --output={}", file.display()))
        .unwrap();
    servers.kubectl(leader, "create secret generic too-late");
    let restore = format!("restore {}", file.display());
    let refusal = fails(&mut servers.sampan(follower, &restore));
    assert!(refusal.contains("split the cluster"), "{refusal}");
    let token = format!("--token={}", servers.token(0, "token"));
    for server in 0..3 {
        servers.process_mut(server).kill();
        std::fs::remove_dir_all(servers.directory(server).join("d")).unwrap();
        // An empty machine learns of the others from the backup.
        if server == 0 {
            let refusal = fails(&mut servers.sampan(server, &restore));
            assert!(refusal.contains("split the cluster"), "{refusal}");
        }
    }

    // On a machine with another name and address, whose options name a server that is gone.
    let said = run(&mut servers.sampan(leader, &restore));
    assert!(said.contains("the only member"), "{said}");
    let gone = format!("--server={}", servers.url(follower));
    servers.start(leader, &[&gone, &token]);
    servers.wait_ready(leader);
    for other in (0..3).filter(|server| *server != leader) {
        servers.join(other, leader);
    }
    servers.wait_healthy();
    let secrets = "get secrets -o jsonpath={.items[*].metadata.name}={.items[*].data.k}";
    for server in 0..3 {
        assert_eq!(servers.kubectl(server, secrets).trim(), "last=dg==");
    }
}

#[test]
fn three_new_machines_take_the_old_names() {
    let mut servers = Servers::new("ha-names", &[]);
    servers.form();
    let roles =
        "get nodes -l node-role.kubernetes.io/control-plane -o jsonpath={.items[*].metadata.name}";
    servers.wait_for(0, roles, "s0 s1 s2");
    servers.kubectl(0, "label node s2 disk=ssd");
    // An agent's name, which no server may take.
    servers.kubectl(
        0,
        "-n kube-system create secret generic s3.node-password.sampan",
    );
    let file = servers.directory(0).join("backup");
    servers
        .with_leader(0, &format!("backup --output={}", file.display()))
        .unwrap();
    for server in 0..3 {
        servers.process_mut(server).kill();
        run(&mut servers.sampan(server, "uninstall --purge"));
    }

    run(&mut servers.sampan(0, &format!("restore {}", file.display())));
    servers.start(0, &[]);
    servers.wait_ready(0);
    servers.join(3, 0);
    let refusal = servers.wait_failed(3);
    assert!(refusal.contains("belongs to another machine"), "{refusal}");
    assert_eq!(servers.members(0).unwrap().len(), 1);
    servers.join(1, 0);
    servers.join(2, 0);
    servers.wait_healthy();
    for server in 0..3 {
        eventually("the new node is ready", || {
            attempt(&mut servers.sampan(server, "status --quiet"))
        });
    }
    servers.wait_for(1, "get node s2 -o jsonpath={.metadata.labels.disk}", "ssd");
}
