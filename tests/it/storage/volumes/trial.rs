//! A restore is tried on a spare machine while the cluster runs, and then the cluster's full disk is replaced.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::home::{Home, SmallDisk, provision, wait_for_file};
use super::{sampan, wait_for_text};
use crate::support::cluster::{IMAGE, wait_ready};
use crate::support::machine::fails;
use crate::support::process::Sampan;
use crate::support::{eventually, output, run};

const DISK_KIB: usize = 16 << 10;

/// Every file with its content, and every directory with its time, which a lock that came and went would change.
fn fingerprint(repository: &Path) -> String {
    let script =
        "find . -type d -printf '%p %T@\\n' | sort; find . -type f | sort | xargs sha256sum";
    run(Command::new("sh")
        .args(["-ec", script])
        .current_dir(repository))
}

#[test]
fn a_trial_touches_nothing_and_a_full_disk_comes_back() {
    let home = Home::new("trial");
    let disk = SmallDisk::mount(home.path("disk"), &format!("{DISK_KIB}k"));
    let storage = format!("--default-local-storage-path={}", disk.0.display());
    let server = home.start_on(0, &["--node-name=a", &storage]);
    wait_ready(&server, "a");
    let volume = provision(&server, "files", "a");
    let filling = vec![1_u8; DISK_KIB * 1024 / 100 * 98];
    fs::write(volume.join("film"), &filling).unwrap();
    fs::write(volume.join("note"), "first").unwrap();
    run(&mut server.kubectl(&format!(
        r#"run web --image={IMAGE} --overrides={{"spec":{{"nodeName":"a"}}}}"#
    )));
    let repository = home.path("repository");
    home.succeed(&server, &format!("backup setup {}", repository.display()));
    home.succeed(&server, "volume backup files");
    wait_for_text("the cluster's backup", " ago\nvolume", || {
        sampan(&server, "status")
    });
    let from = format!("restore --from {}", repository.display());

    // The trial gets a copy, to which the real cluster does not write meanwhile.
    let copy = home.path("copy");
    // In the reverse order of a backup, which may be under way, and again if one of its temporary files has gone.
    let script = "rm -rf $0; mkdir -p $0/locks; cp -a config keys snapshots index data $0";
    eventually("the repository is copied", || {
        let mut command = Command::new("sh");
        command.args(["-ec", script]).arg(&copy);
        crate::support::attempt(command.current_dir(&repository))
    });
    let before = fingerprint(&copy);
    let trial = format!("restore --from {} --trial", copy.display());
    let said = fails(&mut home.command(&server, &trial));
    assert!(said.contains("on a spare machine"), "{said}");
    let mut restore = home.machines[1].command(env!("CARGO_BIN_EXE_sampan"));
    restore
        .args(trial.split(' '))
        .arg("--data-dir")
        .arg(home.path("b/d"));
    run(restore.env("RESTIC_PASSWORD", super::PASSWORD));
    let tried = home.path("b/d/storage").join(volume.file_name().unwrap());
    assert_eq!(wait_for_file(tried.join("note")), "first");

    let mut spare = start_trial(&home);
    spare.terminate();
    let mut spare = start_trial(&home);
    the_trial_only_shows(&home, &spare);
    assert_eq!(fingerprint(&copy), before);

    spare.terminate();
    let real = output(&mut home.command(&spare, &from));
    let said = String::from_utf8_lossy(&real.stderr);
    assert!(
        real.status.success() && said.contains("the cluster still runs"),
        "{said}"
    );
    assert!(!spare.data_dir.join("server/trial").exists() && !tried.exists());
    assert!(spare.kubeconfig().exists());
    run(&mut sampan(&spare, "uninstall --purge"));
    assert!(!spare.kubeconfig().exists(), "the admin's key stays behind");

    fs::remove_dir_all(&volume).unwrap();
    run(&mut home.command(&server, "volume restore files --yes"));
    assert!(fs::read(volume.join("film")).unwrap() == filling);

    // The claim's own directory is newer than any snapshot, so a restore takes that, and asks before it takes a snapshot.
    let name = run(&mut server.kubectl("get pvc files -o jsonpath={.spec.volumeName}"));
    run(&mut server.kubectl(&format!("delete pv {name} --wait=false")));
    run(&mut server.kubectl(&format!(
        r#"patch pv {name} -p {{"metadata":{{"finalizers":null}}}}"#
    )));
    wait_for_text("the directory", "orphaned", || {
        sampan(&server, "volume unclaimed")
    });
    let said = fails(&mut home.command(&server, "volume restore files --at 2099-01-01"));
    assert!(said.contains("Move that aside"), "{said}");
    let said = home.succeed(&server, "volume restore files");
    assert!(said.contains("is now the unclaimed data of"), "{said}");
}

/// With options of the real cluster that would reach it.
fn start_trial(home: &Home) -> Sampan {
    let join = format!("--server=https://{}:6443", home.machines[0].address);
    let spare = home.start_on(1, &[&join, "--token=the-token-of-this-test"]);
    eventually("the trial is ready", || {
        crate::support::attempt(&mut sampan(&spare, "status --quiet"))
    });
    spare
}

fn the_trial_only_shows(home: &Home, spare: &Sampan) {
    let status = run(&mut sampan(spare, "status"));
    assert!(
        status.contains("TRIAL") && status.contains("claim default/files: restored snapshot"),
        "{status}"
    );
    let why = output(&mut sampan(spare, "why"));
    assert!(String::from_utf8_lossy(&why.stderr).contains("holds a trial restore"));
    run(&mut spare.kubectl("get pod/web pvc/files node/a"));
    let said = fails(&mut spare.kubectl("get --raw /api/v1/nodes/a/proxy/healthz"));
    assert!(said.contains("connects to nothing"), "{said}");
    for command in ["backup", "backup prune", "volume backup", "notify test"] {
        let said = fails(&mut home.command(spare, command));
        assert!(said.contains("holds a trial restore"), "{command}: {said}");
    }
    for node in [
        "--as=system:node:a --as-group=system:nodes",
        "--as=new --as-group=system:bootstrappers",
    ] {
        let said = fails(&mut spare.kubectl(&format!("get certificatesigningrequests {node}")));
        assert!(said.contains("Forbidden"), "{said}");
    }

    let components = run(&mut spare.kubectl("get --raw /readyz?verbose"));
    let components = Vec::from_iter(components.lines().filter(|line| line.contains("part/")));
    assert_eq!(components, ["[+]part/certificates ok"]);
    let sockets = run(home.machines[1].command("ss").arg("-Htuln"));
    assert!(
        sockets.lines().count() == 1 && sockets.contains("127.0.0.1:6443"),
        "{sockets}"
    );
    let neighbours = run(home.machines[1].command("ip").args(["-4", "neighbour"]));
    assert_eq!(neighbours, "");
}
