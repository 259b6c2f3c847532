//! `--bind-address` with several addresses: each is served, and only those that are served are advertised.

use crate::support::process::Sampan;
use crate::support::{Scratch, attempt, eventually, netns, run};

#[test]
fn the_api_is_served_at_every_bind_address() {
    let (scratch, machines) = (Scratch::new("bind"), netns::pair());
    let (machine, directory) = (&machines[0], scratch.path().join("a"));
    let [second, late, unlisted] = ["10.96.7.2", "10.96.7.3", "10.96.7.4"];
    let add = |ip: &str| {
        run(machine
            .command("ip")
            .args(["address", "add", ip, "dev", "lo"]))
    };
    add(second);
    add(unlisted);
    let options = [
        "--disable-agent".to_owned(),
        format!(
            "--bind-address={},{second},{late},127.0.0.1",
            machine.address
        ),
        format!(
            "--write-kubeconfig={}",
            directory.join("kubeconfig").display()
        ),
    ];
    let server = Sampan::start("server", &directory, Some(machine), &options);
    let ready = |ip: &str| {
        attempt(&mut server.kubectl(&format!("--server=https://{ip}:6443 get --raw /readyz")))
    };
    for ip in [&machine.address, second, "127.0.0.1"] {
        eventually(&format!("the API is ready at {ip}"), || ready(ip));
    }
    assert!(ready(unlisted).is_err());
    let query = "get endpointslice kubernetes -o jsonpath={.endpoints[*].addresses[*]}";
    let endpoints = eventually("the endpoints exist", || {
        attempt(&mut server.kubectl(query))
    });
    assert!(
        endpoints.contains(second) && !endpoints.contains(late),
        "{endpoints}"
    );
    add(late);
    eventually("an address that appears later is served", || ready(late));
}
