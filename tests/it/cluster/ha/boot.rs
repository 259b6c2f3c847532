//! A server that comes back alone after a power cut.

use super::servers::Servers;
use crate::support::cluster::IMAGE;
use crate::support::{attempt, eventually, image, run};

#[test]
fn a_server_without_a_quorum_starts_its_pods() {
    let mut servers = Servers::new("haboot", &[]);
    let directory = servers.directory(1);
    image::write(&directory.join("d/agent/images/web.tar"), &[IMAGE]);
    servers.start(0, &["--cluster-init"]);
    servers.wait_ready(0);
    servers.join(1, 0);
    servers.wait_ready(1);
    servers.kubectl(1, "create secret generic word --from-literal=word=one");
    servers.poll(1, "get serviceaccount default");
    servers.process(0).apply(&format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: app}}, spec: {{nodeName: s1, terminationGracePeriodSeconds: 1, \
         volumes: [{{name: out, hostPath: {{path: '{}'}}}}], containers: [{{name: app, image: '{IMAGE}', \
         command: [sh, -c, 'trap exit TERM; echo $word >>/out/starts; sleep 999 & wait'], envFrom: [{{secretRef: {{name: word}}}}], \
         volumeMounts: [{{name: out, mountPath: /out}}]}}]}}}}",
        directory.display()
    ));
    let wait_for_starts = |expected: &str| {
        eventually("the Pod starts", || {
            let starts = std::fs::read_to_string(directory.join("starts")).unwrap_or_default();
            (starts == expected).then_some(()).ok_or(starts)
        });
    };
    wait_for_starts("one\n");
    servers.process_mut(1).terminate();
    servers.process_mut(0).kill();
    // What a reboot takes away: containers, mounts, links and rules.
    run(&mut servers.sampan(1, "uninstall"));
    let emptied = directory.join("token");
    std::fs::write(&emptied, "").unwrap();
    servers.start(1, &[&format!("--token-file={}", emptied.display())]);
    wait_for_starts("one\none\n");
    assert!(attempt(&mut servers.sampan(1, "status")).is_err());

    // Only a kubelet that follows the API again completes a deletion.
    servers.start(0, &[]);
    servers.wait_ready(0);
    servers.kubectl(0, "delete pod app --ignore-not-found --timeout=60s");
    servers.wait_ready(1);
    wait_for_starts("one\none\n");
}
