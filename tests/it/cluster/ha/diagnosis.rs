//! `sampan why` on servers that fail one after the other.

use super::servers::Servers;
use crate::operate::why::{on_server, verdict};

#[test]
fn why_names_a_lost_member_a_lost_quorum_and_a_dead_api_server() {
    let mut servers = Servers::new("whyq", &["--disable-agent"]);
    servers.form();
    let why = |servers: &Servers, object: &str, layer: &str, words: &str| {
        let command = || {
            let mut command = on_server(servers.process(0), "why");
            command.args(object.split_whitespace());
            command
        };
        println!("{words}: {}", verdict(command, layer, &[words]).1);
    };
    servers.process_mut(2).kill();
    why(
        &servers,
        "",
        "store",
        "s2 is down; the others still have a quorum, but the cluster cannot lose another",
    );
    servers.process_mut(1).kill();
    why(&servers, "service/kubernetes", "store", "lost its quorum");
    crate::support::eventually("the server knows it", || {
        let ready = servers.try_kubectl(0, "get --raw /readyz");
        ready.map_or(Ok(()), Err)
    });
    why(&servers, "", "store", "lost its quorum");
    crate::support::eventually("check fails for the store", || {
        let said = crate::support::output(&mut on_server(servers.process(0), "check"));
        let text = String::from_utf8_lossy(&said.stdout).into_owned();
        let is_named = text.contains("problem: store: The store has lost its quorum");
        (is_named && !said.status.success())
            .then_some(())
            .ok_or(text)
    });
    servers.signal(0, "STOP");
    why(&servers, "pod/web", "api", "does not respond");
    servers.process_mut(0).kill();
    why(&servers, "pod/web", "api", "is unreachable");
}
