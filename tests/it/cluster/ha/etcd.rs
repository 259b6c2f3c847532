//! Real servers on an external etcd, and clusters that move to it and away from it.

use super::servers::Servers;
use crate::support::etcd::Etcd;
use crate::support::machine::fails;
use crate::support::{attempt, eventually, long, run};

const SECRETS: &str = "get secrets -o jsonpath={.items[*].metadata.name}";

impl Servers {
    fn use_etcd(&mut self, server: usize) {
        self.own_options[server] = Etcd::sampan_options(&[&self.etcd[0]]);
    }

    /// The controllers run somewhere.
    fn reconciles(&self, server: usize, namespace: &str) {
        self.kubectl(server, &format!("create namespace {namespace}"));
        self.poll(
            server,
            &format!("-n {namespace} get serviceaccount default"),
        );
    }

    fn wait_for_members(&self, server: usize, expected: &str) {
        eventually(expected, || {
            let list = attempt(&mut self.sampan(server, "member list"))?;
            list.contains(expected).then_some(()).ok_or(list)
        });
    }

    /// Stops a server and restores its own backup; it is left stopped.
    fn back_up_and_restore(&mut self, server: usize) {
        let file = self.directory(server).join("backup");
        let backup = format!("backup --output={}", file.display());
        eventually("a backup", || attempt(&mut self.sampan(server, &backup)));
        self.kubectl(server, "create secret generic too-late");
        self.process_mut(server).terminate();
        run(&mut self.sampan(server, &format!("restore {}", file.display())));
    }
}

#[test]
fn two_servers_share_an_etcd() {
    let mut servers = Servers::with_default_timers("etcd", &["--disable-agent"]);
    servers.etcd = Etcd::cluster(&servers.directory(9), &servers.machines[3..], &[]);
    // A single server takes its objects along.
    servers.start(0, &[]);
    servers.wait_ready(0);
    servers.kubectl(0, "create secret generic first --from-literal=k=v");
    servers.process_mut(0).terminate();
    servers.use_etcd(0);
    servers.start(0, &[]);
    servers.wait_for(0, SECRETS, "first");

    // As with k3s, the second one needs only etcd and the token.
    let token = format!("--token={}", servers.token(0, "token"));
    let refusal = servers.refusal(1, &[&token, &format!("--server={}", servers.url(0))]);
    assert!(refusal.contains("stored in etcd"), "{refusal}");
    servers.use_etcd(1);
    let of_agents = format!("--token={}", servers.token(0, "node-token"));
    let refusal = servers.refusal(1, &[&of_agents]);
    assert!(refusal.contains("can only join agents"), "{refusal}");
    servers.start(1, &[&token]);
    servers.wait_ready(1);
    servers.wait_for_members(1, "2 of 2 servers up");
    servers.kubectl(1, "create secret generic second");
    assert_eq!(servers.kubectl(0, SECRETS), "first second");
    let stored =
        servers.etcd[0].etcdctl("get /sampan/store/keys/registry/core/secrets/default/first");
    assert!(
        stored.contains("first") && !stored.contains("dg=="),
        "{stored}"
    );

    let keys = |servers: &Servers| [0, 1].map(|one| servers.token(one, "cred/encryption-keys"));
    let before = keys(&servers);
    eventually("the keys rotate", || {
        attempt(&mut servers.sampan(1, "secrets-encrypt rotate-keys"))
    });
    let after = keys(&servers);
    assert!(after[0] == after[1] && after != before);

    eventually("the first server has recorded the second", || {
        let record = servers.token(0, "member.json");
        record.contains("s1").then_some(()).ok_or(record)
    });
    let leader = servers.leader(0);
    let other = 1 - leader;
    servers.process_mut(leader).kill();
    servers.wait_for_members(other, "1 of 2 servers up");
    servers.reconciles(other, "failover");
    servers.own_options[leader].clear();
    let refusal = servers.refusal(leader, &[]);
    assert!(refusal.contains("data is in etcd"), "{refusal}");

    // A backup replaces the cluster in etcd, which the other server then has to join again.
    servers.back_up_and_restore(other);
    servers.start(other, &[]);
    servers.wait_for(other, SECRETS, "first second");
    run(&mut servers.sampan(leader, "member rejoin"));
    servers.use_etcd(leader);
    servers.start(leader, &[]);
    servers.wait_for(leader, SECRETS, "first second");
    if long() {
        outage_snapshot_and_ca_rotation(&mut servers);
        to_raft_and_back(&mut servers);
    }

    servers.process_mut(1).terminate();
    servers.back_up_and_restore(0);
    servers.etcd[0].kill();
    servers.own_options[0].clear();
    servers.start(0, &[]);
    servers.wait_for(0, SECRETS, "first second");
    assert!(servers.members(0).unwrap().is_empty());
}

fn outage_snapshot_and_ca_rotation(servers: &mut Servers) {
    let snapshot = servers.etcd[0].save_snapshot();
    servers.kubectl(0, "create secret generic lost");
    servers.etcd[0].restore_snapshot(&snapshot);
    // One server runs throughout, and one starts without etcd.
    servers.process_mut(1).terminate();
    servers.start(1, &[]);
    for server in 0..2 {
        eventually("status names the cause", || {
            let said = status_text(servers, server);
            said.contains("etcd is unavailable")
                .then_some(())
                .ok_or(said)
        });
        servers.poll(server, "get --raw /livez");
    }
    servers.etcd[0].start();
    for server in 0..2 {
        servers.wait_for(server, SECRETS, "first second");
        servers.wait_ready(server);
    }
    servers.reconciles(1, "restored");

    let before = servers.token(0, "tls/client-ca.crt");
    eventually("the CAs rotate", || {
        attempt(&mut servers.sampan(1, "certificate rotate-ca --grace=1s --timeout=3m"))
    });
    let after = [0, 1].map(|server| servers.token(server, "tls/client-ca.crt"));
    assert!(after[0] == after[1] && after[0] != before);
    let refusal = fails(&mut servers.sampan(0, "member join-command"));
    assert!(refusal.contains("--datastore-"), "{refusal}");
}

fn status_text(servers: &Servers, server: usize) -> String {
    attempt(&mut servers.sampan(server, "status")).unwrap_or_else(|said| said)
}

fn to_raft_and_back(servers: &mut Servers) {
    servers.process_mut(1).terminate();
    servers.back_up_and_restore(0);
    servers.own_options = Default::default();
    servers.start(0, &["--cluster-init"]);
    servers.wait_ready(0);
    run(&mut servers.sampan(1, "member rejoin"));
    servers.join(1, 0);
    servers.wait_for(1, SECRETS, "first second");

    servers.process_mut(1).terminate();
    servers.use_etcd(1);
    let refusal = servers.refusal(1, &[]);
    assert!(refusal.contains("member of a Raft cluster"), "{refusal}");
    servers.back_up_and_restore(0);
    servers.use_etcd(0);
    servers.start(0, &[]);
    run(&mut servers.sampan(1, "member rejoin"));
    servers.start(1, &[]);
    servers.wait_for(1, SECRETS, "first second");
    servers.wait_for_members(0, "2 of 2 servers up");
}
