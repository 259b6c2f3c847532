//! What an account without root can lock, bind or pretend to be must not keep Sampan from its work.

use std::fs::{self, File, Permissions, TryLockError};
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use sampan_lock::{is_directory_locked, is_locked, lock_directory, lock_file, process, socket};

use crate::support::machine::{Ended, Machine, fails};
use crate::support::process::ANY_DISK;
use crate::support::{Scratch, eventually, run};

/// Locks the files in the arguments, and binds those that begin with `@`. `$MODE` says how.
const HOLD: &str = r#"
use Socket; use Fcntl ":flock";
for (@ARGV) {
    my $handle;
    if (s/^@/\0/) {
        socket $handle, AF_UNIX, SOCK_STREAM, 0 and bind $handle, pack("S", AF_UNIX) . $_ or die "bind: $!";
        listen $handle, 0 unless $ENV{MODE} eq "shared";
    } else {
        open $handle, "<", $_ and flock $handle, $ENV{MODE} eq "shared" ? LOCK_SH : LOCK_EX or die "$_: $!";
    }
    push @held, $handle;
}
$| = 1; print "held\n"; sleep;
"#;

/// Runs [`HOLD`] as another account, and returns once that holds everything.
fn hold(mut setpriv: Command, mode: &str, targets: &[&str]) -> Ended {
    setpriv.args(["--reuid=1500", "--regid=1500", "--clear-groups"]);
    setpriv.args(["perl", "-e", HOLD]).args(targets);
    let mut holder = Ended(
        setpriv
            .env("MODE", mode)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap(),
    );

    let mut line = String::new();
    let stdout = holder.0.stdout.as_mut().unwrap();
    BufReader::new(stdout).read_line(&mut line).unwrap();
    assert_eq!(line, "held\n");
    holder
}

#[test]
fn their_locks_do_not_count_and_ours_still_exclude_each_other() {
    for mode in ["shared", "exclusive"] {
        let scratch = Scratch::new("accounts");
        let directory = scratch.path();
        let file = directory.join("lock");
        fs::write(&file, "").unwrap();
        for path in [directory, &file] {
            fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
        }
        let name = format!("sampan-test-{}-{mode}", std::process::id());
        let targets = [
            directory.to_str().unwrap(),
            file.to_str().unwrap(),
            &format!("@{name}"),
        ];
        let holder = hold(Command::new("setpriv"), mode, &targets);

        assert!(process::is_trusted(Path::new("/proc/self")));
        assert!(!process::is_trusted(
            &Path::new("/proc").join(holder.0.id().to_string())
        ));
        // The first probe fills the backlog.
        for _ in 0..3 {
            assert!(!socket::has_trusted_listener(&name).unwrap(), "{mode}");
        }

        assert!(!is_locked(&File::open(&file).unwrap()), "{mode}");
        assert!(!is_directory_locked(directory).unwrap(), "{mode}");
        let _file_lock = lock_file(&file).unwrap();
        let _directory_lock = lock_directory(directory).unwrap();

        let assert_excluded = || {
            // As older releases lock it.
            let older = File::open(&file).unwrap().try_lock();
            assert!(matches!(older, Err(TryLockError::WouldBlock)));
            assert!(matches!(lock_file(&file), Err(TryLockError::WouldBlock)));
            assert!(matches!(
                lock_directory(directory),
                Err(TryLockError::WouldBlock)
            ));
            assert!(is_directory_locked(directory).unwrap());
        };
        assert_excluded();
        drop(holder);
        assert_excluded();
    }
}

#[test]
fn a_node_starts_while_they_hold_all_its_locks() {
    let machine = Machine::new("accounts");
    let data = &machine.data_dir;
    let option = format!("--data-dir={data}");
    run(&mut machine.install(&["server", &option, "--node-name=n", ANY_DISK]));
    let lock = format!("{data}/lock");
    let supervisor = machine.shell("printf %s /run/sampan/*/supervisor.lock");
    let modes = || machine.shell(&format!("stat -c %a {lock} {supervisor}"));
    assert_eq!(modes(), "600\n600\n");

    // As releases up to 0.6 leave them.
    machine.shell(&format!(
        "kill $(cat /run/sampan.pid); flock {lock} chmod 644 {lock} {supervisor}"
    ));
    let targets = [&lock, &supervisor, data, "/etc/sampan", "@sampan-node"];
    let holder = hold(machine.command("setpriv"), "exclusive", &targets);
    let status = fails(&mut machine.sampan(&["status"]));
    assert!(status.contains("does not run"), "{status}");

    // It waits until the node is ready.
    run(&mut machine.sampan(&["install"]));
    assert_eq!(modes(), "600\n600\n");

    drop(holder);
    let second = [
        "server",
        "--data-dir=/var/lib/second",
        "--https-listen-port=7443",
        "--write-kubeconfig=/var/lib/second.yaml",
    ];
    let refusal = fails(
        machine
            .command("timeout")
            .args(["120", "sampan"])
            .args(second),
    );
    assert!(
        refusal.contains("another sampan already runs a node"),
        "{refusal}"
    );
}

#[test]
fn only_a_restic_of_root_holds_up_a_reboot() {
    for (account, counts) in [(0, true), (1500, false)] {
        let mut perl = Command::new("perl");
        perl.arg0("restic").args(["-e", "sleep", "backup"]);
        let restic = Ended(perl.uid(account).spawn().unwrap());
        let process = Path::new("/proc").join(restic.0.id().to_string());
        eventually("it has its command line", || {
            let line = fs::read_to_string(process.join("cmdline")).unwrap();
            line.starts_with("restic").then_some(()).ok_or(line)
        });
        assert_eq!(sampan_reboot::host::is_backup(&process), counts);
    }
}
