//! What Pods use of the node: limits of local storage, logs, and the metrics that report it.

use std::process::Command;

use super::scene::{FOREVER, Scene, container, main_container};
use crate::support::attempt;

pub(super) fn storage_limits(scene: &Scene<'_>) {
    let links = "cd /data; head -c 2m /dev/zero >file; for n in $(seq 9); do ln file $n; done; touch /done; exec sleep 999";
    let main = main_container(links, ", volumeMounts: [{name: v, mountPath: /data}]");
    scene.pod(
        "links",
        &format!("volumes: [{{name: v, emptyDir: {{sizeLimit: 8Mi}}}}], {main}"),
    );
    scene.until("the links are made", || {
        scene.try_exec("links", "ls /done").map(drop)
    });
    let limited = ", restartPolicy: Always, resources: {limits: {ephemeral-storage: 1Mi}}";
    let sidecar = container(
        "side",
        "echo filling; head -c 2m /dev/zero >/over-the-limit; exec sleep 999",
        limited,
    );
    scene.pod(
        "sidecar",
        &format!(
            "initContainers: [{sidecar}], {}",
            main_container(FOREVER, "")
        ),
    );
    scene.event(
        "sidecar",
        "Evicted",
        "Container side exceeded its local ephemeral storage limit",
    );
    scene.phase("sidecar", "Failed");
    let in_layers = |name: &str| {
        let mut find = Command::new("find");
        find.arg(scene.node.server.data_dir.join("agent/containerd"))
            .args(["-ignore_readdir_race", "-path", "*/fs/*", "-prune"])
            .args(["-name", name, "-print"]);
        attempt(&mut find)
    };
    scene.until("only the evicted Pod's layer is gone", || {
        let (running, evicted) = (in_layers("done")?, in_layers("over-the-limit")?);
        let is_freed = !running.is_empty() && evicted.is_empty();
        is_freed.then_some(()).ok_or(running + &evicted)
    });
    scene.is("its log", &scene.kubectl("logs sidecar -c side"), "filling");
    scene.is(
        "hard links count once",
        &scene.field("pod/links", "{.status.phase}"),
        "Running",
    );
}

pub(super) fn deleted_log(scene: &Scene<'_>) {
    scene.pod(
        "talker",
        &main_container("while :; do date; sleep 0.5; done", ""),
    );
    scene.pod(
        "mute",
        &main_container("echo last; exec >&- 2>&-; sleep 8", "")
            .replace("containers", "restartPolicy: Never, containers"),
    );
    scene.ready("pod/talker");
    let uid = scene.field("pod/talker", "{.metadata.uid}");
    let logs = format!("agent/logs/{}_talker_{uid}/main", scene.namespace());
    std::fs::remove_dir_all(scene.node.server.data_dir.join(logs)).unwrap();
    scene.until(
        "following ends with a container that closed its output",
        || scene.attempt("logs -f mute").map(drop),
    );
    scene.until("the log is back", || {
        let log = scene.attempt("logs talker")?;
        log.contains("UTC").then_some(()).ok_or(log)
    });
}

pub(super) fn metrics(scene: &Scene<'_>) {
    scene.pod(
        "measured",
        &main_container(FOREVER, ", resources: {limits: {cpu: 50m}}"),
    );
    scene.ready("pod/measured");
    scene.until("the dashboards' series exist", || {
        let text = scene.attempt("get --raw /api/v1/nodes/n/proxy/metrics/cadvisor")?;
        let ours: Vec<&str> = text
            .lines()
            .filter(|line| line.contains("pod=\"measured\""))
            // As dashboards select them.
            .filter(|line| {
                let is_set = |label| {
                    line.contains(&format!("{label}=\""))
                        && !line.contains(&format!("{label}=\"\""))
                };
                ["id", "image", "name"].into_iter().all(is_set)
            })
            .collect();
        let families = [
            "container_cpu_cfs_periods_total",
            "container_cpu_cfs_throttled_periods_total",
            "container_memory_cache",
            "container_oom_events_total",
            "container_network_receive_packets_total",
            "container_network_transmit_packets_dropped_total",
        ];
        let has = |family: &str| ours.iter().any(|line| line.starts_with(family));
        families
            .into_iter()
            .all(has)
            .then_some(())
            .ok_or(ours.join("\n"))
    });
}

pub(super) fn kubelet_metrics(scene: &Scene<'_>) {
    let limits = ", resources: {limits: {memory: 16Mi}}";
    let greedy = main_container(
        "nslookup kubernetes.default.svc.cluster.local; exec tail -c 100000000 /dev/zero",
        limits,
    );
    scene.pod("greedy", &format!("restartPolicy: Never, {greedy}"));
    scene.pod("modest", &main_container(FOREVER, ""));

    let kubelet = "/api/v1/nodes/n/proxy/metrics";
    let cadvisor = "/api/v1/nodes/n/proxy/metrics/cadvisor";
    for (path, name, labels) in [
        (cadvisor, "container_oom_events_total", r#"pod="greedy""#),
        (kubelet, "kubelet_running_containers", "running"),
        (kubelet, "kubelet_pod_start_duration_seconds_count", ""),
        (kubelet, "kubelet_pleg_relist_duration_seconds_count", ""),
        (
            kubelet,
            "kubelet_runtime_operations_total",
            "run_podsandbox",
        ),
        (
            kubelet,
            "volume_manager_total_volumes",
            "actual_state_of_world",
        ),
        (
            kubelet,
            "coredns_dns_requests_total",
            r#"proto="udp",zone=".",type="A""#,
        ),
    ] {
        scene.until(&format!("{name} counts"), || {
            let text = scene.node.server.get(path)?;
            let lines = Vec::from_iter(text.lines().filter(|line| line.starts_with(name)));
            let counts = |line: &&str| line.contains(labels) && !line.ends_with(" 0");
            lines
                .iter()
                .any(counts)
                .then_some(())
                .ok_or(lines.join("\n"))
        });
    }
}
