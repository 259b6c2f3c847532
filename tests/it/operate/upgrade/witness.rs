//! A witness's upgrade and a reboot wait for each other.

use serde_json::{Value, json};

use super::*;

#[test]
fn a_witness_is_not_upgraded_during_a_reboot() {
    let machine = Machine::new("upgrade-witness");
    let options = |number: u8, role: &str| {
        let line = format!(
            "server --token=t --node-name=s{number} --bind-address=127.0.0.{number} {role}"
        );
        Vec::from_iter(line.split(' ').map(str::to_owned))
    };
    let join = "--server=https://127.0.0.2:6443";
    let _servers = [(2, "--cluster-init"), (3, join)].map(|(number, role)| {
        let mut server = machine.command(SAMPAN);
        server
            .args(options(number, role))
            .args(["--disable-agent", "--disable-controller-manager"]);
        server
            .arg(format!("--data-dir=/var/lib/s{number}"))
            .arg(format!("--write-kubeconfig=/var/lib/s{number}.yaml"));
        Ended(server.stderr(Stdio::null()).spawn().unwrap())
    });
    run(machine
        .install(&[])
        .args(options(1, join))
        .arg("--witness")
        .arg(format!("--data-dir={}", machine.data_dir)));
    eventually("all vote", || {
        let list = attempt(&mut machine.sampan(&["member", "list"]))?;
        list.contains("3 of 3 voters up").then_some(()).ok_or(list)
    });
    let kubectl = |line: &str| attempt(&mut machine.kubectl("/var/lib/s2.yaml", line));
    let create = |object: Value| {
        machine.shell(&format!("echo '{object}' >/var/lib/object.json"));
        eventually("it is created", || {
            kubectl("create --validate=false -f /var/lib/object.json")
        });
    };
    let wait_for = |expected: &str| {
        eventually(expected, || {
            let run = kubectl("get rebootplan cluster -o jsonpath={.run}")?;
            run.contains(expected).then_some(()).ok_or(run)
        })
    };

    // The CRDs that a server installs are those of the last release.
    let released: Vec<Value> =
        serde_json::from_str(include_str!("../../data/compat/0.5.0/crds.json")).unwrap();
    create(<sampan_types::reboot::RebootPlan as sampan_types::crd::CustomResource>::crd());
    for name in [
        "rebootplans.nodes.sampan.io",
        "helmcharts.helm.cattle.io",
        "helmchartconfigs.helm.cattle.io",
        "middlewares.traefik.io",
    ] {
        let crd: Value = eventually(name, || kubectl(&format!("get crd {name} -o json")))
            .parse()
            .unwrap();
        assert_eq!(
            crd["spec"],
            released
                .iter()
                .find(|old| old["metadata"]["name"] == name)
                .unwrap()["spec"]
        );
    }

    // The lock that an upgrade holds.
    let upgrade = Ended(
        machine
            .command("flock")
            .args(["--no-fork", &machine.data_dir, "sleep", "600"])
            .spawn()
            .unwrap(),
    );
    let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
    create(
        json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "pi"}, "status": status}),
    );
    let reboot = json!({"id": "7f", "queue": ["pi"], "step": "Waiting", "timeoutSeconds": 600, "notAfter": "2200-01-01T00:00:00Z"});
    create(
        json!({"apiVersion": "nodes.sampan.io/v1", "kind": "RebootPlan", "metadata": {"name": "cluster"}, "run": reboot}),
    );
    wait_for("it has not replied");
    run(machine
        .kubectl("/var/lib/s2.yaml", "annotate node pi")
        .arg("sampan.io/reboot-reply=7f/Waiting passed"));
    wait_for("the witness s1 is being upgraded");
    drop(upgrade);
    wait_for("Draining");

    let new = version(&machine, "new", ":");
    let said = fails(&mut machine.sampan(&["upgrade", &new]));
    assert!(said.contains("pi is being rebooted"), "{said}");
    kubectl("delete rebootplan cluster").unwrap();
    assert!(run(&mut machine.sampan(&["upgrade", &new])).contains("upgraded to"));
}
