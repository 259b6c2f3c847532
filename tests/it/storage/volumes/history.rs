//! A repository that cannot be seen in full, a cluster that runs twice, and disks that are behind their backups.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use super::home::{Home, provision, wait_for_file};
use super::{PASSWORD, destroy, json_of, restic, wait_for_text};
use crate::support::machine::{Ended, fails};
use crate::support::process::Sampan;
use crate::support::{eventually, run};

const KEEP: &str = "volume backup files -n default --as-newest";

/// Returns the file of the new snapshot.
fn back_up(home: &Home, server: &Sampan) -> PathBuf {
    let taken = json_of(server, "volume backup files");
    let id = taken[0]["id"].as_str().unwrap();
    let files = fs::read_dir(home.path("first/snapshots")).unwrap();
    let mut paths = files.map(|entry| entry.unwrap().path());
    paths
        .find(|path| path.file_name().unwrap().to_str().unwrap().starts_with(id))
        .unwrap()
}

/// Runs a second server from the same backup in turn with the first, in the same place.
#[test]
fn a_restore_neither_guesses_nor_takes_over_a_history() {
    let home = Home::new("history");
    let repository = home.path("first").display().to_string();
    let mut server = home.start();
    let note = provision(&server, "files", "a").join("note");
    fs::write(&note, "january").unwrap();
    home.succeed(&server, &format!("backup setup {repository}"));
    let snapshot = back_up(&home, &server);
    home.succeed(&server, "backup");
    server.terminate();

    // The real cluster's data waits elsewhere.
    let exchange = |from: &str, to: &str| {
        fs::create_dir(home.path(to)).unwrap();
        for name in ["server", "storage"] {
            fs::rename(home.path("a/d").join(name), home.path(to).join(name)).unwrap();
            drop(fs::rename(
                home.path(from).join(name),
                home.path("a/d").join(name),
            ));
        }
    };
    exchange("nothing", "real");
    let restore = format!("restore --from {repository} --skip-config --no-start");
    an_unreadable_snapshot_is_named(&home, &server, &snapshot, &restore);
    run(&mut home.command(&server, &restore));

    let hidden = home.path("hidden");
    fs::rename(&snapshot, &hidden).unwrap();
    let mut spare = home.start();
    wait_for_text(
        "the volume waits",
        "does not list the last snapshot",
        || home.command(&spare, "volume list"),
    );
    assert!(!note.parent().unwrap().exists());
    fs::rename(&hidden, &snapshot).unwrap();
    home.succeed(&spare, "volume restore files --yes");
    assert_eq!(wait_for_file(note.clone()), "january");
    home.succeed(&spare, "backup");
    spare.terminate();

    exchange("real", "spare");
    let mut server = home.start();
    // The spare has gone on from where this directory stopped.
    wait_for_text("the volume is behind", KEEP, || {
        home.command(&server, "status")
    });
    let image = home.path("image");
    run(Command::new("cp")
        .arg("-a")
        .args([&home.path("a/d/storage"), &image]));
    fs::write(&note, "june").unwrap();
    home.succeed(&server, KEEP);
    assert_eq!(newer_snapshot(&server), None);
    let said = fails(&mut home.command(&server, &format!("backup rehearse --from {repository}")));
    assert!(
        said.contains("the original") && said.contains("restored from"),
        "{said}"
    );
    let original = said
        .lines()
        .find(|line| line.contains("the original"))
        .unwrap();
    let option = original.trim().split("   ").next().unwrap();
    let listed = json_of(&server, "volume snapshots files");
    let is_of_original =
        |snapshot: &&serde_json::Value| !snapshot["cluster"].as_str().unwrap().contains('/');
    let june = listed
        .as_array()
        .unwrap()
        .iter()
        .rfind(is_of_original)
        .unwrap();
    let said = home.succeed(
        &server,
        &format!("backup rehearse --from {repository} {option}"),
    );
    assert!(said.contains(&june["id"].as_str().unwrap()[..8]), "{said}");

    // The disk is put back from its image.
    fs::remove_dir_all(home.path("a/d/storage")).unwrap();
    fs::rename(image, home.path("a/d/storage")).unwrap();
    let copy = home.path("copy");
    run(Command::new("cp")
        .arg("-a")
        .args([&home.path("a/d/storage"), &copy]));
    back_up(&home, &server);
    let june = &june["id"].as_str().unwrap()[..8];
    assert_eq!(newer_snapshot(&server).as_deref(), Some(june));
    let said = fails(&mut home.command(&server, "volume restore files"));
    assert!(
        said.contains("More than one copy") && said.contains(june),
        "{said}"
    );
    home.succeed(&server, "volume restore files --yes");
    assert_eq!(wait_for_file(note.clone()), "june");
    assert_eq!(newer_snapshot(&server), None);

    // The machine is restored with a directory of January.
    server.terminate();
    let put_back = || {
        let storage = home.path("a/d/storage");
        fs::remove_dir_all(&storage).unwrap();
        run(Command::new("cp").arg("-a").args([&copy, &storage]));
    };
    put_back();
    run(&mut home.command(&server, &format!("{restore} {option}")));
    assert!(!note.exists(), "the command sets the directory aside");

    // The node does the same with one that the command did not see, as on an agent.
    put_back();
    let _restored = home.start();
    eventually("the directory gives way", || {
        match fs::read_to_string(&note) {
            Ok(text) if text == "june" => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

/// The short ID of the snapshot that the volume is behind.
fn newer_snapshot(server: &Sampan) -> Option<String> {
    let status = &json_of(server, "volume list files")[0]["backup"];
    status["newerSnapshot"]["id"].as_str().map(str::to_owned)
}

fn an_unreadable_snapshot_is_named(home: &Home, server: &Sampan, snapshot: &Path, restore: &str) {
    let content = fs::read(snapshot).unwrap();
    fs::write(snapshot, vec![0; content.len()]).unwrap();
    let id = &snapshot.file_name().unwrap().to_str().unwrap()[..8];
    let rehearse = format!("backup rehearse --from {}", home.path("first").display());
    let said = fails(&mut home.command(server, &rehearse));
    assert!(said.contains("may not be the newest"), "{said}");
    let said = fails(&mut home.command(server, restore));
    assert!(said.contains(&format!("cannot be read ({id})")), "{said}");
    fs::write(snapshot, content).unwrap();
}

const LINK_UP: Duration = Duration::from_secs(17);
const LINK_DOWN: Duration = Duration::from_secs(3);

/// Runs `work` while the link drops every 20 s. The first drop comes early, so that a short operation meets one too.
fn with_drops(home: &Home, what: &str, work: impl FnOnce()) {
    let (done, is_done) = mpsc::channel::<()>();
    let down = home.path("down");
    let link = std::thread::spawn(move || {
        let (mut drops, mut up) = (0, Duration::from_secs(2));
        while is_done.recv_timeout(up) == Err(RecvTimeoutError::Timeout) {
            fs::write(&down, "").unwrap();
            std::thread::sleep(LINK_DOWN);
            fs::remove_file(&down).unwrap();
            drops += 1;
            up = LINK_UP;
        }
        drops
    });
    work();
    drop(done);
    let drops = link.join().unwrap();
    println!("{what}: {drops} drops");
    assert!(drops > 0, "{what}");
}

#[test]
#[ignore = "runs with --long"]
fn a_backup_a_prune_and_a_restore_survive_a_link_that_drops() {
    let home = Home::new("drops");
    let address = home.machines[1].address.clone();
    let mut rest = home.machines[1].command("python3");
    rest.args(["-c", include_str!("rest.py"), &address])
        .arg(home.path("down"));
    let _rest = Ended(rest.spawn().unwrap());
    let repository = format!("rest:http://{address}:8000/");
    let restic_on_nas = |arguments: &[&str]| {
        let template = restic(Path::new(&repository));
        let mut command = home.machines[1].command("restic");
        command.args(template.get_args()).args(arguments);
        run(command.env("RESTIC_PASSWORD", PASSWORD))
    };

    let mut server = home.start();
    let volume = provision(&server, "files", "a");
    let shell = |script: &str| {
        run(Command::new("sh")
            .args(["-ec", script])
            .current_dir(&volume))
    };
    home.succeed(&server, &format!("backup setup {repository}"));
    shell("for name in $(seq 24); do head -c 1M /dev/urandom >$name.jpg; done");
    with_drops(&home, "the backup", || {
        home.succeed(&server, "volume backup");
    });

    // The run that was stopped for its large packs has removed its lock.
    assert_eq!(
        restic_on_nas(&["list", "locks", "--quiet", "--no-lock"]).trim(),
        ""
    );

    // Half of each pack becomes unused, so that the prune has to download and upload the rest.
    let first = json_of(&server, "volume snapshots files");
    shell("rm *[02468].jpg");
    let checksums = shell("sha256sum *");
    home.succeed(&server, "volume backup");
    for snapshot in first.as_array().unwrap() {
        restic_on_nas(&["forget", snapshot["id"].as_str().unwrap()]);
    }
    let packs = restic_on_nas(&["list", "packs", "--no-lock"]);
    with_drops(&home, "the prune", || {
        home.succeed(&server, "backup prune");
    });
    let left = restic_on_nas(&["list", "packs", "--no-lock"]);
    assert!(packs.lines().any(|pack| !left.contains(pack)));

    destroy(&mut server);
    with_drops(&home, "the restore", || {
        home.succeed(&server, &format!("restore --from {repository}"));
        let _restored = home.start();
        eventually("the volume is back", || {
            volume.metadata().map_err(|error| error.to_string())
        });
    });
    assert_eq!(shell("sha256sum *"), checksums);
}
