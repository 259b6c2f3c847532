//! A DRA driver of our own on an agent that restarts, and boots without its server.

use std::sync::Arc;

use tokio::runtime::Runtime;

use super::grpc::{self, field, get, text};
use super::{Calls, pod_resources};
use crate::support::power::{PoweredMachine, Unsynced};
use crate::support::{eventually, netns};

const SPEC_FILE: &str = "/run/cdi/gpu.json";
const SPEC: &str = r#"{"cdiVersion":"0.5.0","kind":"gpu.test/gpu","devices":[{"name":"g0","containerEdits":{"env":["GPU=g0"]}}]}"#;
const OBJECTS: &str = "---
{apiVersion: resource.k8s.io/v1, kind: DeviceClass, metadata: {name: gpu}, spec: {extendedResourceName: gpu.test/gpu}}
---
{apiVersion: resource.k8s.io/v1, kind: ResourceSlice, metadata: {name: gpus}, spec: {driver: gpu.test, nodeName: agent,
 pool: {name: agent, generation: 1, resourceSliceCount: 1}, devices: [{name: g0}]}}
---
{apiVersion: resource.k8s.io/v1, kind: ResourceClaim, metadata: {name: gpu}, spec: {devices: {requests: [{name: one, exactly: {deviceClassName: gpu}}]}}}";
const EXTENDED_POD: &str = "{apiVersion: v1, kind: Pod, metadata: {name: extended}, spec: {containers: [
 {name: main, image: 'sampan.io/pause:1', imagePullPolicy: Never, resources: {limits: {gpu.test/gpu: 1}}}]}}";

fn pod(name: &str) -> String {
    format!(
        "---\n{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{resourceClaims: [{{name: c, resourceClaimName: gpu}}], \
         containers: [{{name: main, image: 'sampan.io/pause:1', imagePullPolicy: Never, resources: {{claims: [{{name: c}}]}}}}]}}}}"
    )
}

/// Its name just fits below `/var/lib/kubelet`.
fn socket(agent: &PoweredMachine) -> std::path::PathBuf {
    agent.path(&format!(
        "{}/agent/plugins_registry/{}",
        agent.data_dir,
        "g".repeat(73)
    ))
}

fn driver(agent: &PoweredMachine, calls: &Calls) -> Runtime {
    let (runtime, calls, spec) = (
        Runtime::new().unwrap(),
        Arc::clone(calls),
        agent.path(SPEC_FILE),
    );
    agent.shell("mkdir -p /run/cdi");
    let short = agent.path("/var/lib/socket");
    grpc::serve(&runtime, &short, move |method, request| {
        if method.ends_with("/GetInfo") {
            return [
                field(1, "DRAPlugin"),
                field(2, "gpu.test"),
                field(4, "v1.DRAPlugin"),
                field(4, "v1.DRAResourceHealth"),
            ]
            .concat();
        }
        if method == "/v1.DRAResourceHealth/NodeWatchResources" {
            let unhealthy_for_hours = vec![2 << 3, 2, 4 << 3, 0xff, 0x7f];
            return field(
                1,
                [
                    field(1, field(2, "g0")),
                    unhealthy_for_hours,
                    field(5, "hot"),
                ]
                .concat(),
            );
        }
        let Some(method) = method.strip_prefix("/k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin/Node")
        else {
            return Vec::new();
        };
        calls.lock().unwrap().push(method.to_owned());
        let mut result = Vec::new();
        if method == "PrepareResources" {
            std::fs::write(&spec, SPEC).unwrap();
            result = field(1, [field(3, "g0"), field(4, "gpu.test/gpu=g0")].concat());
        }
        field(
            1,
            [field(1, get(get(request, 1), 2)), field(2, result)].concat(),
        )
    });
    std::fs::rename(short, socket(agent)).unwrap();
    runtime
}

#[test]
fn a_shared_claim_stays_prepared_over_an_offline_boot_until_its_last_pod_ends() {
    let (switch, _) = netns::lan(0);
    let [server, mut agent] =
        [("server", 1), ("agent", 2)].map(|(name, host)| PoweredMachine::new(name, &switch, host));
    let join = format!("agent --server=https://{}:6443", server.address());
    for (machine, role) in [
        (&server, "server --disable-agent --node-failover=upstream"),
        (&agent, &join),
    ] {
        machine.shell(&format!(
            "{} install {role} --token=t --data-dir={}",
            env!("CARGO_BIN_EXE_sampan"),
            machine.data_dir
        ));
    }
    let until = |machine: &PoweredMachine, line: &str| {
        eventually(line, || machine.try_shell(&format!("sleep 0.5; {line}")))
    };
    // containerd 1.6 would ignore the device, so there the containers must wait.
    let has_cdi = !agent.shell("containerd --version").contains(" 1.6.");
    let both_have_it = "test $(grep -lsz ^GPU=g0 /proc/[0-9]*/environ | wc -l) = 2";

    let calls = Calls::default();
    let runtime = driver(&agent, &calls);
    until(
        &server,
        &format!(
            "sampan kubectl apply -f - <<'END'\n{OBJECTS}\n{}\n{}\nEND",
            pod("first"),
            pod("second")
        ),
    );
    if has_cdi {
        until(&agent, both_have_it);
    } else {
        until(
            &server,
            "for pod in first second; do sampan why pod/$pod | grep 'containerd 1.7.2'; done",
        );
        until(&server, "sampan check | grep 'upgrade --runtime'");
    }
    let container = pod_resources(
        &runtime,
        &agent.path(&format!("{}/agent", agent.data_dir)),
        "first",
    );
    let device = get(get(&container, 5), 4);
    assert_eq!([text(device, 2), text(device, 4)], ["gpu.test", "g0"]);

    let health = "sampan kubectl get pod first -o 'jsonpath={..allocatedResourcesStatus}'";
    until(
        &server,
        &format!("{health} | grep 'claim:c.*Unhealthy.*hot.*gpu=g0'"),
    );
    drop(runtime);
    until(&server, &format!("{health} | grep Unknown"));
    until(
        &agent,
        &format!(
            "touch /run/now; sleep 5; ! find {}/agent/offline-cache -newer /run/now | grep .",
            agent.data_dir
        ),
    );
    server.stop_service();
    agent.power_off(Unsynced::Kept);
    agent.power_on();
    assert_eq!(until(&agent, &format!("cat {SPEC_FILE}")), SPEC);
    if has_cdi {
        until(&agent, both_have_it);
    }

    server.start_service();
    let runtime = driver(&agent, &calls);
    let uid = until(
        &server,
        "sampan kubectl get pod first -o jsonpath={.metadata.uid}",
    );
    agent.shell(&format!(
        "truncate --size=9 {}/agent/pods/{}/resource-claims.json",
        agent.data_dir,
        uid.trim()
    ));
    for (pod, unprepared) in [("first", 0), ("second", 1)] {
        until(
            &server,
            &format!("sampan kubectl delete pod {pod} --timeout=120s"),
        );
        assert_eq!(
            calls.lock().unwrap().concat().matches("Unprepare").count(),
            unprepared
        );
    }

    // The device is free now, and backs an extended resource.
    server.shell(&format!(
        "sampan kubectl apply -f - <<'END'\n{EXTENDED_POD}\nEND"
    ));
    until(
        &server,
        "sampan kubectl wait --for=condition=PodReadyToStartContainers pod/extended",
    );
    let container = pod_resources(
        &runtime,
        &agent.path(&format!("{}/agent", agent.data_dir)),
        "extended",
    );
    assert_eq!(text(get(get(&container, 5), 4), 4), "g0");
    server.shell("sampan kubectl delete pod extended --timeout=120s");
    assert_eq!(
        calls.lock().unwrap().concat().matches("Unprepare").count(),
        2
    );

    std::fs::remove_file(socket(&agent)).unwrap();
    server.shell("sampan kubectl wait --for=delete resourceslice/gpus --timeout=180s");
}
