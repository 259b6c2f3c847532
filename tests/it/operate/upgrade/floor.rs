//! The version floor on one server. [`super::previous`] has the real agents.

use serde_json::json;

use crate::storage::backup::sampan;
use crate::support::machine::fails;
use crate::support::process::ControlPlane;
use crate::support::{attempt, eventually, output, run};

#[test]
fn a_node_that_is_too_old_blocks_an_upgrade_only_while_ready_and_keeps_its_pods() {
    let plane = ControlPlane::start(&[]);
    let server = &plane.sampan;
    let port = plane.url.rsplit(':').next().unwrap();
    let command = |line: &str| {
        sampan(
            server,
            &format!("{line} --disable-agent --https-listen-port={port}"),
        )
    };
    let report = |name: &str, version: &str, ready: &str| {
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}});
        server.apply(&node.to_string());
        let status = json!({"status": {"conditions": [{"type": "Ready", "status": ready}],
            "nodeInfo": {"kubeletVersion": format!("v1.37.2+sampan{version}")}}});
        run(&mut server.kubectl(&format!(
            "patch node {name} --subresource=status -p {status}"
        )));
    };
    let current = env!("CARGO_PKG_VERSION");
    for name in ["up1", "up2", "up3", "off"] {
        report(name, current, "True");
    }
    report("old", "0.7.0", "True");

    let said = fails(&mut command("server --check"));
    assert!(said.contains("leaves out old (0.7)"), "{said}");

    report("old", "0.7.0", "Unknown");
    report("off", current, "Unknown");
    let checked = output(&mut command("server --check"));
    let said = String::from_utf8_lossy(&checked.stderr);
    assert!(
        checked.status.success() && said.contains("old is not Ready"),
        "{said}"
    );
    let status = output(&mut command("status"));
    let said = String::from_utf8_lossy(&status.stdout);
    assert!(
        said.contains("upgrade old: Sampan 0.7 is too old"),
        "{said}"
    );

    let effects = |name: &str, expected: &str| {
        eventually(&format!("{name} has a {expected} taint"), || {
            let query = format!("get node {name} -o jsonpath={{.spec.taints[*].effect}}");
            let effects = attempt(&mut server.kubectl(&query))?;
            if effects.contains(expected) {
                Ok(effects)
            } else {
                Err(effects)
            }
        })
    };
    effects("off", "NoExecute");
    assert_eq!(effects("old", "NoSchedule"), "NoSchedule");

    let said = run(&mut server.shell(&format!(
        "curl -sk -A sampan-agent/0.7.0 {}/api/v1/pods",
        plane.url
    )));
    assert!(
        said.contains("503") && said.contains("sudo ./sampan install"),
        "{said}"
    );
}
