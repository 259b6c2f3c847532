//! A node on a small disk, without a scheduler, controllers or DNS: disabled components are missed like failed ones.

use super::{IMAGE, on_server, verdict};
use crate::node::outages::SmallDisk;
use crate::support::cluster::wait_ready;
use crate::support::process::Sampan;
use crate::support::{Scratch, eventually, image, netns, output, run};

#[test]
fn disabled_components_and_a_full_disk_are_named() {
    let scratch = Scratch::new("whyd");
    let [machine, _outside] = netns::pair();
    let disk = SmallDisk::new(scratch.path());
    image::write(&disk.link.join("agent/images/web.tar"), &[IMAGE]);
    let kubeconfig = format!(
        "--write-kubeconfig={}",
        scratch.path().join("kubeconfig").display()
    );
    let options = [
        "--node-name=pi",
        "--kubelet-arg=eviction-hard=nodefs.available<20%",
        "--disable-scheduler",
        "--disable-controller-manager",
        "--disable=coredns",
        &kubeconfig,
    ];
    let server = Sampan::start(
        "server",
        scratch.path(),
        Some(&machine),
        &options.map(str::to_owned),
    );
    let why = |object: &str, layer: &str, words: &[&str]| {
        let command = || {
            let mut command = on_server(&server, "why");
            command.arg(object);
            command
        };
        println!("{object}: {}", verdict(command, layer, words).1);
    };
    why("node/pi", "controller", &["not running", "disabled"]);
    // What the controllers would do.
    run(&mut server.kubectl("create serviceaccount default"));
    run(&mut server.kubectl(r#"patch node pi -p {"spec":{"podCIDR":"10.42.0.0/24"}}"#));
    wait_ready(&server, "pi");
    let pod = |name: &str, node: &str, line: &str| {
        server.apply(&format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{nodeName: '{node}', \
             automountServiceAccountToken: false, containers: [{{name: main, image: '{IMAGE}', command: [sh, -c, '{line}']}}]}}}}"
        ));
    };
    run(&mut server.kubectl(&format!("create deployment app --image={IMAGE}")));
    why("deployment/app", "controller", &["not running", "disabled"]);
    pod("homeless", "", "true");
    why("pod/homeless", "scheduler", &["not running", "disabled"]);
    pod(
        "hog",
        "pi",
        "head -c 20000000 /dev/zero >/file; exec sleep 999",
    );
    why("pod/hog", "dns", &["DNS is down or disabled"]);

    let space = rustix::fs::statvfs(&disk.disk).unwrap();
    let size = space.f_bavail * space.f_frsize - (20 << 20);
    run(&mut server.shell(&format!(
        "head -c {size} /dev/zero >{}/holiday.mkv",
        disk.disk.display()
    )));
    why(
        "node/pi",
        "node",
        &["disk of node pi is full", "holiday.mkv", "default/hog"],
    );
    why(
        "pod/hog",
        "node",
        &["disk of node pi is full", "holiday.mkv"],
    );
    eventually("status names the disk and what fills it", || {
        let said = output(on_server(&server, "status").arg(options[1])).stdout;
        let said = String::from_utf8_lossy(&said).into_owned();
        let is_warning =
            |line: &str| line.starts_with("warning: disk space: ") && line.contains("holiday.mkv");
        let is_named = said.contains("node pi: evicts Pods") && said.lines().any(is_warning);
        is_named.then_some(()).ok_or(said)
    });
}
