//! Character devices in containers that are not privileged.

use std::os::unix::fs::symlink;

use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};

use super::scene::{FOREVER, Scene, main_container};

/// Reserved for local use, so no driver is behind it. Opening a device fails with ENXIO once the device cgroup allows it.
const MAJOR: u32 = 60;
const OPEN: &str = "cat /dev/stick 2>&1 | sed 's/.*: //'";

pub(super) fn replugged(scene: &Scene<'_>) {
    let dev = scene.node.scratch.path().join("dev");
    // As udev does it: the link keeps its name, and the device gets another number.
    let plug = |minor: u32| {
        let device = dev.join(format!("tty{minor}"));
        std::fs::create_dir_all(dev.join("by-id")).unwrap();
        let number = makedev(MAJOR, minor);
        mknodat(
            CWD,
            &device,
            FileType::CharacterDevice,
            Mode::RUSR | Mode::WUSR,
            number,
        )
        .unwrap();
        symlink(format!("../tty{minor}"), dev.join("by-id/stick")).unwrap();
    };
    let spec = |path: &str| {
        main_container(
            FOREVER,
            ", volumeMounts: [{name: stick, mountPath: /dev/stick}]",
        ) + &format!(", volumes: [{{name: stick, hostPath: {{path: '{path}'}}}}]")
    };
    let by_id = spec(&dev.join("by-id/stick").display().to_string());
    let status = |field: &str| format!("{{.status.containerStatuses[0].{field}}}");

    scene.pod_with("app", ", annotations: {sampan.io/devices: stick}", &by_id);
    scene.until_has(
        "pod/app",
        &status("state.waiting.message"),
        "when it is plugged in",
    );
    scene.truth("the runtime made no directory of the path", !dev.exists());

    plug(0);
    scene.ready("pod/app");
    scene.is(
        "the first device",
        &scene.exec("app", "stat -c %t:%T /dev/stick"),
        "3c:0",
    );

    std::fs::remove_dir_all(&dev).unwrap();
    plug(1);
    scene.until_is("pod/app", &status("restartCount"), "1");
    scene.event("app", "Killing", "a device was plugged in");
    scene.until("the container has the new device", || {
        let answer = scene.try_exec("app", &format!("stat -c %t:%T /dev/stick; {OPEN}"))?;
        (answer == "3c:1\nNo such device or address\n")
            .then_some(())
            .ok_or(answer)
    });

    // Other Pods cannot open that device.
    scene.pod("plain", &main_container(FOREVER, ""));
    scene.ready("pod/plain");
    let answer = scene.exec("plain", &format!("mknod /dev/stick c {MAJOR} 1 && {OPEN}"));
    scene.is("without the annotation", &answer, "Operation not permitted");
}
