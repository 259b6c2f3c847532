//! Real servers on disks that go back in time, flip a bit, hang or are slow. `simulation::disks` has the variants.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::servers::Servers;
use crate::support::{attempt, eventually, run};

const WORD: &str = "get configmap word -o jsonpath={.data.v}";
/// Needs no discovery, whose failure would hide the server's message.
const RAW: &str = "get --raw /api/v1/namespaces/default";

fn put(servers: &Servers, server: usize, value: &str) {
    servers.kubectl(
        server,
        &format!("patch configmap word -p {{\"data\":{{\"v\":\"{value}\"}}}}"),
    );
}

fn take_image(servers: &mut Servers, server: usize) -> PathBuf {
    servers.process_mut(server).terminate();
    let image = servers.directory(server).join("image");
    run(Command::new("cp")
        .arg("-a")
        .arg(servers.file(server, ""))
        .arg(&image));
    servers.start(server, &[]);
    servers.wait_ready(server);
    image
}

fn roll_back(servers: &Servers, server: usize, image: &Path) {
    let directory = servers.directory(server).join("d/server");
    std::fs::remove_dir_all(&directory).unwrap();
    std::fs::rename(image, directory).unwrap();
}

fn replaced_stores(servers: &Servers, server: usize) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(servers.file(server, ""))
        .unwrap()
        .flatten();
    let paths = entries.map(|entry| entry.path());
    paths
        .filter(|path| path.to_string_lossy().contains("/db.replaced-"))
        .collect()
}

fn assert_replaced(servers: &Servers, server: usize, word: &str) -> PathBuf {
    let aside = eventually("the store is moved aside", || {
        replaced_stores(servers, server)
            .pop()
            .ok_or_else(|| servers.process(server).tail())
    });
    servers.wait_healthy();
    for any in 0..3 {
        assert_eq!(servers.kubectl(any, WORD), word, "s{any}");
    }
    aside
}

#[test]
fn a_server_that_went_back_in_time_joins_again_by_itself() {
    let mut servers = Servers::new("haimage", &["--disable-agent"]);
    servers.start(0, &["--cluster-init"]);
    servers.wait_ready(0);
    servers.kubectl(0, "create configmap word --from-literal=v=old");
    let before_the_joins = take_image(&mut servers, 0);
    servers.join(1, 0);
    servers.join(2, 0);
    servers.wait_healthy();
    put(&servers, 1, "new");

    // The old image knows no other server, so it serves and takes a write until they call.
    (0..3).for_each(|server| servers.process_mut(server).terminate());
    roll_back(&servers, 0, &before_the_joins);
    servers.start(0, &[]);
    servers.wait_ready(0);
    put(&servers, 0, "written-alone");
    servers.start(1, &[]);
    servers.start(2, &[]);
    let aside = assert_replaced(&servers, 0, "new");
    let event = "get events -A --field-selector reason=WritesLost -o jsonpath={.items[0].type}";
    servers.wait_for(1, event, "Warning");
    let problem = "-n kube-system get configmap sampan-lost-writes -o name";
    servers.wait_for(1, problem, "configmap/sampan-lost-writes");
    let lost = std::fs::read_to_string(aside.join("lost-records.jsonl")).unwrap();
    assert!(lost.contains(r#""v":"written-alone""#), "{lost}");

    // One byte of the log of the second server that has a write is damaged, and the first boots last.
    let path = servers.file(1, "db/raft.journal");
    eventually("the restarted server uses its journal", || {
        put(&servers, 1, "in-the-journal");
        put(&servers, 1, "other");
        let journal = std::fs::read(&path).unwrap_or_default();
        let is_used = String::from_utf8_lossy(&journal).contains("in-the-journal");
        is_used.then_some(()).ok_or("not yet".to_owned())
    });
    servers.process_mut(2).terminate();
    for value in ["first-of-many", "second", "third", "acknowledged"] {
        put(&servers, 1, value);
    }
    (0..2).for_each(|server| servers.process_mut(server).kill());
    let mut journal = std::fs::read(&path).unwrap();
    let at = journal
        .windows(12)
        .position(|one| one == b"acknowledged")
        .unwrap();
    journal[at] ^= 1;
    std::fs::write(&path, journal).unwrap();
    servers.start(1, &[]);
    servers.start(2, &[]);
    eventually("it says why it does not serve", || {
        let error = servers.try_kubectl(1, RAW).err().ok_or("it serves")?;
        error
            .contains("gone back in time")
            .then_some(())
            .ok_or(error)
    });
    let status = attempt(&mut servers.sampan(1, "status")).unwrap_err();
    assert!(
        status.contains("not ready: this server does not serve"),
        "{status}"
    );
    assert!(servers.try_kubectl(2, RAW).is_err());
    servers.start(0, &[]);
    assert_replaced(&servers, 1, "acknowledged");
    servers.wait_for(0, &event.replace("WritesLost", "StoreReplaced"), "Warning");
    assert_eq!(replaced_stores(&servers, 2), Vec::<PathBuf>::new());
}

#[test]
fn a_sole_voter_loses_only_its_bad_frame_and_says_so_until_dismissed() {
    let mut servers = Servers::new("haframe", &["--disable-agent"]);
    servers.start(0, &["--cluster-init"]);
    servers.wait_ready(0);
    servers.kubectl(0, "create configmap word --from-literal=v=old");
    let path = servers.file(0, "db/raft.journal");
    let mut round = 0;
    eventually("the server uses its journal", || {
        round += 1;
        put(&servers, 0, &format!("round-{round}"));
        let is_used = path.metadata().is_ok_and(|file| file.len() > 0);
        is_used.then_some(()).ok_or("not yet".to_owned())
    });
    servers.kubectl(0, "create configmap lost --from-literal=v=in-the-bad-frame");
    servers.kubectl(0, "label configmap lost depends=on-the-bad-frame");
    put(&servers, 0, "after");
    servers.process_mut(0).kill();

    let backup = servers.directory(0).join("backup");
    run(&mut servers.sampan(0, &format!("backup --output={}", backup.display())));
    let mut journal = std::fs::read(&path).unwrap();
    let at = journal
        .windows(16)
        .position(|bytes| bytes == b"in-the-bad-frame");
    journal[at.unwrap()] ^= 1;
    std::fs::write(&path, journal).unwrap();

    servers.start(0, &[]);
    servers.wait_ready(0);
    assert_eq!(servers.kubectl(0, WORD), "after");
    assert!(servers.try_kubectl(0, "get configmap lost").is_err());
    let status = |servers: &Servers| {
        let output = servers.sampan(0, "status").output().unwrap();
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let said = eventually("the loss is a problem", || {
        let said = status(&servers);
        match said.contains("s0 may have lost acknowledged writes") {
            true => Ok(said),
            false => Err(said),
        }
    });
    let saved = said.split_whitespace().find(|word| word.contains(".jsonl"));
    let saved = saved.expect(&said).trim_end_matches(['.', ',', ';', ':']);
    let saved = std::fs::read_to_string(saved).expect(&said);
    assert!(saved.contains("on-the-bad-frame"), "{saved}");
    servers.kubectl(0, "-n kube-system delete configmap sampan-lost-writes");
    assert!(!status(&servers).contains("acknowledged writes"));

    // The backup of the crashed server has what was only in its log.
    servers.process_mut(0).terminate();
    run(&mut servers.sampan(0, &format!("restore {}", backup.display())));
    servers.start(0, &[]);
    servers.wait_ready(0);
    assert_eq!(servers.kubectl(0, WORD), "after");
    servers.kubectl(0, "get configmap lost");
}

/// A file system of its own, which can be frozen.
struct LoopMount(PathBuf);

impl LoopMount {
    fn new(directory: PathBuf, image: &Path) -> Self {
        std::fs::create_dir_all(&directory).unwrap();
        std::fs::File::create(image)
            .unwrap()
            .set_len(128 << 20)
            .unwrap();
        run(Command::new("mkfs.ext4").arg("-q").arg(image));
        run(Command::new("mount")
            .args(["-o", "loop"])
            .arg(image)
            .arg(&directory));
        Self(directory)
    }

    fn freeze(&self, option: &str) -> Result<String, String> {
        attempt(Command::new("fsfreeze").arg(option).arg(&self.0))
    }
}

impl Drop for LoopMount {
    fn drop(&mut self) {
        let _ = self.freeze("--unfreeze");
        let _ = attempt(Command::new("umount").arg("--lazy").arg(&self.0));
    }
}

#[test]
fn a_leader_whose_disk_hangs_leaves_the_controllers_to_another() {
    let mut servers = Servers::with_default_timers("hahung", &["--disable-agent"]);
    let disk = LoopMount::new(servers.file(0, "db"), &servers.directory(0).join("disk"));
    servers.form();
    // On a busy machine another one may lead by now.
    while let leader @ 1.. = servers.leader(0) {
        servers.process_mut(leader).terminate();
        servers.start(leader, &[]);
        servers.wait_healthy();
    }
    disk.freeze("--freeze").unwrap();
    servers.kubectl(1, "create configmap word --from-literal=v=frozen");
    eventually("another server leads", || {
        (servers.leader(1) != 0)
            .then_some(())
            .ok_or_else(String::new)
    });
    servers.kubectl(1, "create deployment after --image=none");
    servers.wait_for(
        1,
        "get replicasets -o jsonpath={.items[0].metadata.labels.app}",
        "after",
    );
    eventually("it names the disk", || {
        let error = servers.try_kubectl(0, RAW).err().ok_or("it serves")?;
        error
            .contains("disk has not completed a write")
            .then_some(())
            .ok_or(error)
    });
    assert!(servers.try_kubectl(0, "get --raw /readyz").is_err());
    disk.freeze("--unfreeze").unwrap();
    servers.wait_healthy();
    assert_eq!(servers.kubectl(0, WORD), "frozen");
}

#[test]
fn syncs_of_two_seconds_need_no_option() {
    let mut servers = Servers::with_default_timers("haslow", &["--disable-agent"]);
    let (library, flag) = ["slow.so", "slow"]
        .map(|name| servers.directory(0).with_file_name(name))
        .into();
    let source = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/it/cluster/ha/slow_sync.c"
    );
    run(Command::new("cc")
        .args(["-shared", "-fPIC", "-o"])
        .arg(&library)
        .arg(source));
    let variables = [("LD_PRELOAD", &library), ("SLOW_SYNC", &flag)];
    servers.environment = variables
        .map(|(name, path)| (name.to_owned(), path.display().to_string()))
        .into();
    servers.form();
    servers.kubectl(0, "create configmap word --from-literal=v=fast");
    let leader = servers.leader(0);
    std::fs::write(&flag, "").unwrap();
    servers.process_mut(leader).kill();
    let [one, other] = [1, 2].map(|next| (leader + next) % 3);
    put(&servers, one, "slow");
    assert_eq!(servers.kubectl(other, WORD), "slow");
    std::fs::remove_file(flag).unwrap();
}
