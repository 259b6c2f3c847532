//! Images whose files had not reached the disk when the power failed.

use std::fs;
use std::process::Command;

use super::Node;
use super::scene::Scene;
use crate::support::{eventually, image, run};

#[test]
fn images_that_were_cut_short_are_unpacked_again() {
    let mut node = Node::start("layers", &[]);
    let agent = node.server.data_dir.join("agent");
    let shell = |line: &str| run(Command::new("sh").args(["-ec", line]).current_dir(&agent));
    let run_images = |node: &Node, round: &str| {
        let scene = Scene::new(node, round);
        for name in ["torn", "lost"] {
            let container = format!(
                "{{name: main, image: 'sampan.test/{name}:1', imagePullPolicy: Never, command: [grep, {name}, /mark]}}"
            );
            scene.pod(
                name,
                &format!("restartPolicy: Never, containers: [{container}]"),
            );
            scene.phase(name, "Succeeded");
        }
        scene.leave();
    };

    let durable = eventually("the sandbox image and the node's are flushed", || {
        let listed = shell("sleep 0.5; cat containerd/durable-layers.*");
        (listed.lines().count() == 2)
            .then(|| listed.clone())
            .ok_or(listed)
    });
    let old_files = shell("find containerd/root -name busybox -type f");
    for name in ["torn", "lost"] {
        let archive = agent.join(format!("images/{name}.tar"));
        image::write_with(&archive, &[&format!("sampan.test/{name}:1")], |root| {
            fs::write(root.join("mark"), format!("mark-of-{name}")).unwrap();
        });
    }
    run_images(&node, "before");

    // An uninstall keeps the data, and clears what a boot would. Both new images have empty files: one has no archive
    // to come from, like a pulled one, and the other has lost its blob.
    node.server.terminate();
    run(&mut crate::storage::backup::sampan(
        &node.server,
        "uninstall",
    ));
    shell(&format!(
        "echo '{durable}' | tee containerd/durable-layers.*
         truncate -s 0 $(find containerd/root -name mark)
         rm images/torn.tar
         rm $(grep -rl mark-of-lost containerd/root/io.containerd.content.*)"
    ));
    node.server = Node::launch(&node.scratch, &node.itself, &[]);
    node.wait_ready();
    run_images(&node, "after");
    let old_file = agent.join(old_files.lines().next().unwrap());
    assert!(old_file.exists(), "a flushed layer was unpacked again");
}
