//! Backups on a disk that reports its free space late, and on one that loses unsynced writes in a power cut.

use std::path::Path;
use std::process::Command;

use k8s_openapi::jiff::{SignedDuration, Timestamp};

use super::home::{SmallDisk, provision};
use super::{PASSWORD, sampan, set_up};
use crate::support::cluster::{IMAGE, wait_ready};
use crate::support::machine::{Ended, fails};
use crate::support::power::{PoweredMachine, Unsynced};
use crate::support::process::{ANY_DISK, Sampan};
use crate::support::{Scratch, eventually, image, netns, run};

/// The image is sparse. With [`ANY_DISK`], Pods are evicted below 164 MiB, and a backup stops below 492 MiB.
const BTRFS_SIZE: &str = "16G";
const EVICTION_MIB: u64 = 164;
const FREE_MIB: u64 = 560;

/// A btrfs that commits only when it is asked to.
fn mount_btrfs(directory: &Path) -> SmallDisk {
    let (file, disk) = (directory.join("btrfs.img"), directory.join("disk"));
    std::fs::create_dir(&disk).unwrap();
    run(Command::new("truncate").args(["-s", BTRFS_SIZE]).arg(&file));
    run(Command::new("mkfs.btrfs").arg("-q").arg(&file));
    run(Command::new("mount")
        .args(["-o", "loop,commit=300"])
        .args([&file, &disk]));
    SmallDisk(disk)
}

fn free_mib(disk: &Path) -> u64 {
    run(Command::new("sync").arg("-f").arg(disk));
    let found = rustix::fs::statvfs(disk).unwrap();
    (found.f_bavail * found.f_frsize) >> 20
}

#[test]
#[ignore = "runs with --long"]
fn a_backup_stops_before_it_fills_btrfs() {
    let (scratch, [machine, _peer]) = (Scratch::new("vbtr"), netns::pair());
    let disk = mount_btrfs(scratch.path());
    let directory = scratch.path().join("a");
    image::write(&directory.join("d/agent/images/web.tar"), &[IMAGE]);
    let options = [
        "--node-name=a".to_owned(),
        ANY_DISK.to_owned(),
        format!("--node-ip={}", machine.address),
        format!("--write-kubeconfig={}/kubeconfig", directory.display()),
        format!("--default-local-storage-path={}/storage", disk.0.display()),
    ];
    let server = &Sampan::start("server", &directory, Some(&machine), &options);
    wait_ready(server, "a");
    set_up(server, &disk.0.join("repository"));

    let volume = provision(server, "photos", "a");
    let film = format!("head -c {}M /dev/urandom >film", FREE_MIB + 40);
    run(Command::new("sh").args(["-c", &film]).current_dir(volume));
    let filler = format!("--length={}M", free_mib(&disk.0) - FREE_MIB);
    run(Command::new("fallocate")
        .arg(filler)
        .arg(disk.0.join("filler")));
    assert!(free_mib(&disk.0) > 2 * EVICTION_MIB);

    let error = fails(&mut sampan(server, "volume backup photos"));
    let left = free_mib(&disk.0);
    println!("btrfs: the backup leaves {left} MiB");
    assert!(error.contains("not enough free space"), "{error}");
    assert!(left > EVICTION_MIB, "{left} MiB are left");
}

/// Starts a server, which ends with the machine's power.
fn start_server(machine: &PoweredMachine<'_>) -> Ended {
    let mut server = machine.command(env!("CARGO_BIN_EXE_sampan"));
    server.args(["server", "--disable-agent", "--data-dir", &machine.data_dir]);
    Ended(server.spawn().unwrap())
}

#[test]
#[ignore = "runs with --long"]
fn a_lock_of_the_last_boot_goes_at_once() {
    // Like a NAS, this directory is not on the machine's disk.
    const REPOSITORY: &str = "/var/log/repository";
    let (switch, _) = netns::lan(0);
    let mut machine = PoweredMachine::new("vlock", &switch, 1).with_clock();
    let backup = format!(
        "RESTIC_PASSWORD='{PASSWORD}' SAMPAN_DATA_DIR={} {} backup",
        machine.data_dir,
        env!("CARGO_BIN_EXE_sampan")
    );
    let _server = start_server(&machine);
    eventually("the repository is set up", || {
        machine.try_shell(&format!("{backup} setup {REPOSITORY}"))
    });
    machine.shell(&format!("{backup} now; {backup} check; sync -f /var/lib"));

    // A check holds the exclusive lock. Its restic dies with it, and a quiet machine writes nothing back for some seconds.
    let locks = format!("ls {REPOSITORY}/locks | grep -Ex '.{{64}}'");
    let interrupt = format!(
        "{backup} check >/dev/null 2>&1 & until {locks}; do kill -0 $!; done; kill -KILL $!"
    );
    machine.shell(&interrupt);
    machine.power_off(Unsynced::Lost);
    machine.set_clock(Timestamp::now().duration_until(Timestamp::UNIX_EPOCH));
    machine.power_on();
    let dead = machine.shell(&locks);

    let _server = start_server(&machine);
    eventually("the dead lock is removed", || {
        machine.try_shell(&format!("test ! -e {REPOSITORY}/locks/{}", dead.trim()))
    });

    // No command trusts the server's certificate in 1970.
    machine.set_clock(SignedDuration::ZERO);
    eventually("a backup succeeds", || {
        machine.try_shell(&format!("{backup} now"))
    });
}
