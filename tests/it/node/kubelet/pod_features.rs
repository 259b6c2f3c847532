//! Pod features of recent releases: restart rules, resizing beyond regular containers, variables from files.

use super::scene::{FOREVER, Scene, container, main_container};

const WORK: &str = ", volumeMounts: [{name: w, mountPath: /w}]";
const VOLUME: &str = "volumes: [{name: w, emptyDir: {}}]";

pub(super) fn restart_all(scene: &Scene<'_>) {
    let rule = ", restartPolicy: Never, restartPolicyRules: [{action: RestartAllContainers, exitCodes: {operator: In, values: [42]}}]";
    let first = container("first", "echo ran >>/w/first", WORK);
    let main = container("main", FOREVER, WORK);
    let watcher = container(
        "watcher",
        "[ -f /w/x ] || { touch /w/x; exit 42; }; exec sleep 999",
        &format!("{WORK}{rule}"),
    );
    scene.pod("again", &format!("restartPolicy: Never, {VOLUME}, initContainers: [{first}], containers: [{main}, {watcher}]"));
    scene.until_is(
        "pod/again",
        "{.status.containerStatuses[1].restartCount}",
        "1",
    );
    scene.ready("pod/again");
    scene.is(
        "runs of the init container",
        &scene.exec("again", "cat /w/first"),
        "ran\nran",
    );
    let last = scene.field(
        "pod/again",
        "{.status.containerStatuses[*].lastState.terminated.reason}",
    );
    scene.is(
        "last states",
        &last,
        "RestartingAllContainers RestartingAllContainers",
    );
}

pub(super) fn resize_forms(scene: &Scene<'_>) {
    const QUOTA: &str = "cat /sys/fs/cgroup/cpu/cpu.cfs_quota_us 2>/dev/null || cut -d' ' -f1 /sys/fs/cgroup/cpu.max";
    let limits = |cpu: &str, memory: &str| {
        format!(
            r#""resources": {{"requests": {{"cpu": "20m", "memory": "20Mi"}}, "limits": {{"cpu": "{cpu}", "memory": "{memory}"}}}}"#
        )
    };
    let (before, after) = (limits("100m", "45Mi"), limits("300m", "40Mi"));
    let policy = "resizePolicy: [{resourceName: memory, restartPolicy: RestartContainer}]";
    let plain = main_container(FOREVER, "");
    scene.pod(
        "restart",
        &main_container(FOREVER, &format!(", {policy}, {before}")),
    );
    scene.pod("whole", &format!("{before}, {plain}"));
    scene.pod(
        "init",
        &format!(
            "initContainers: [{}], {plain}",
            container("init", FOREVER, &format!(", {before}"))
        ),
    );
    for (pod, name, spec) in [
        (
            "restart",
            "main",
            format!(r#""containers": [{{"name": "main", {after}}}]"#),
        ),
        ("whole", "main", after.clone()),
        (
            "init",
            "init",
            format!(r#""initContainers": [{{"name": "init", {after}}}]"#),
        ),
    ] {
        let until_quota = |wanted: &str| {
            scene.until(&format!("the quota of {pod} is {wanted}"), || {
                let got = crate::support::attempt(
                    &mut scene.command(&["exec", pod, "-c", name, "--", "sh", "-c", QUOTA]),
                )?;
                (got.trim() == wanted).then_some(()).ok_or(got)
            });
        };
        until_quota("10000");
        scene.kubectl_args(&[
            "patch",
            "pod",
            pod,
            "--subresource=resize",
            "-p",
            &format!(r#"{{"spec": {{{spec}}}}}"#),
        ]);
        until_quota("30000");
    }
    scene.until_is(
        "pod/restart",
        "{.status.containerStatuses[0].restartCount}",
        "1",
    );
}

pub(super) fn file_key_ref(scene: &Scene<'_>) {
    let init = container("init", r#"echo "A='\$$(B) 1'" >/w/env"#, WORK);
    let from = |name: &str| {
        format!(
            "{{name: {name}, valueFrom: {{fileKeyRef: {{volumeName: w, path: env, key: {name}, optional: true}}}}}}"
        )
    };
    let main = main_container(
        "echo \"$A,${C-unset}\"",
        &format!(
            ", env: [{{name: B, value: b}}, {}, {}]",
            from("A"),
            from("C")
        ),
    );
    // The second volume would keep the Pod from starting if it were set up.
    let volumes =
        "volumes: [{name: w, emptyDir: {}}, {name: unused, secret: {secretName: absent}}]";
    scene.pod(
        "file",
        &format!("restartPolicy: Never, {volumes}, initContainers: [{init}], {main}"),
    );
    scene.phase("file", "Succeeded");
    scene.is(
        "variables",
        &scene.kubectl("logs file -c main"),
        "$(B) 1,unset",
    );
}
