//! `install.sh --on USER@HOST`, with OpenSSH's client, Dropbear as the server, and sudo. A script stands in for cargo.

use std::process::{Command, Stdio};

use crate::support::machine::{Ended, Machine, fails};
use crate::support::netns::{Namespace, lan};
use crate::support::process::ANY_DISK;
use crate::support::{Scratch, attempt, eventually, output, run, tools};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const SAMPAN: &str = env!("CARGO_BIN_EXE_sampan");
const STAGE: &str = "/var/lib/sampan-install";
/// Runs a command on a terminal, and types the first argument at its prompt.
const TYPIST: &str = r#"
import os, pty, sys
pid, terminal = pty.fork()
if pid == 0:
    os.execvp(sys.argv[2], sys.argv[2:])
seen, has_typed = b"", False
try:
    while chunk := os.read(terminal, 4096):
        seen += chunk
        if b"password for sudo" in seen and not has_typed:
            has_typed = os.write(terminal, sys.argv[1].encode() + b"\n")
except OSError:
    pass
sys.stdout.buffer.write(seen)
sys.exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
"#;

/// A laptop whose key lets it log in to a board as `pi`, who may use sudo.
struct Home {
    server: Ended,
    laptop: Machine,
    board: Machine,
    login: String,
    scratch: Scratch,
    _switch: Namespace,
}

impl Home {
    fn new(name: &str) -> Self {
        let (switch, _) = lan(0);
        let (laptop, board) = (Machine::new("laptop"), Machine::new(name));
        laptop.plug_into(&switch, 1);
        let address = board.plug_into(&switch, 2);
        let scratch = Scratch::new("ssh");
        let (keys, bin) = (scratch.path().display(), tools().join("bin"));

        laptop.shell(&format!(
            "ssh-keygen -q -t ed25519 -N '' -f {keys}/id && \
             printf 'IdentityFile {keys}/id\\nUserKnownHostsFile {keys}/known\\nBatchMode yes\\n' >/etc/ssh/ssh_config"
        ));
        board.shell(&format!(
            "set -e; useradd --home-dir /var/lib/pi --shell /bin/sh pi; echo 'pi:open sesame' | chpasswd
             install -D -m 644 {keys}/id.pub /var/lib/pi/.ssh/authorized_keys; chown -R pi /var/lib/pi
             echo 'pi ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/pi; echo 'Defaults !fqdn' >/etc/sudoers.d/names
             {}/dropbearkey -t ed25519 -f {keys}/host | sed -n 's/^ssh-ed25519 /{address} &/p' >{keys}/known",
            bin.display()
        ));
        let mut server = board.command(&bin.join("dropbear").to_string_lossy());
        server.args(["-F", "-s", "-p", &format!("{address}:22"), "-r"]);
        let server = Ended(server.arg(scratch.path().join("host")).spawn().unwrap());
        let login = format!("pi@{address}");
        eventually("the laptop can log in", || {
            attempt(laptop.command("ssh").args([&login, "true"]))
        });

        laptop.fake(
            "cargo",
            r#"[ "$1" = build ] || exec printf 'cargo 1.100.0\nhost: %s-unknown-linux-gnu\n' "$(uname -m)"
            mkdir -p "$CARGO_TARGET_DIR/debug" && ln -sf "$BUILT" "$CARGO_TARGET_DIR/debug/sampan""#,
        );
        Self {
            server,
            laptop,
            board,
            login,
            scratch,
            _switch: switch,
        }
    }

    /// Writes a script for the build to yield, and returns its path.
    fn executable(&self, name: &str, script: &str) -> String {
        let path = self.scratch.path().join(name);
        std::fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
        path.display().to_string()
    }

    /// The installer, as the last arguments of `runner`. Its build yields `built`.
    fn install_through(&self, runner: &[&str], built: &str, options: &[&str]) -> Command {
        let mut command = self.laptop.command("env");
        command.args(runner).arg(format!("{ROOT}/install.sh"));
        command.args(["--on", &self.login, "--quick"]).args(options);
        command.env("PATH", "/usr/local/bin:/usr/bin:/bin");
        command.env("HOME", "/var/lib").env("BUILT", built);
        command.env("CARGO_TARGET_DIR", self.scratch.path());
        command
    }

    fn install(&self, built: &str, options: &[&str]) -> Command {
        self.install_through(&[], built, options)
    }

    fn is_refused_before_the_build(&self, reason: &str) {
        let told = fails(&mut self.install("/absent", &[]));
        assert!(told.contains(reason), "{told}");
        let calls = self.laptop.calls().join("\n");
        assert!(!calls.contains("cargo build"), "{calls}");
    }

    /// Ends the server's process for each connection.
    fn break_connections(&self) {
        let server = self.server.0.id();
        self.board.shell(&format!("kill -9 $(pgrep -P {server})"));
    }
}

#[test]
fn a_board_is_installed_and_upgraded_from_a_laptop() {
    let home = Home::new("board");
    let (laptop, board) = (&home.laptop, &home.board);
    let data = format!("--data-dir={}", board.data_dir);
    let said = run(&mut home.install(SAMPAN, &["server", &data, "--node-name=pi", ANY_DISK]));
    board.shell(&format!(
        "test ! -e {STAGE} && cmp {SAMPAN} /usr/local/bin/sampan"
    ));

    // The closing advice works as typed.
    let advice = |part: &str| {
        let mut lines = said.lines().filter(|line| line.contains("ssh "));
        let line = lines.find(|line| line.contains(part));
        line.unwrap_or_else(|| panic!("{part}: {said}")).to_owned()
    };
    laptop.shell(&format!("HOME=/var/lib; {}", advice("kubeconfig")));
    let kubectl = |line: &str| run(&mut laptop.kubectl("/var/lib/.kube/sampan", line));
    assert!(kubectl("get node pi").contains(" Ready"));
    let joins = "sh -c 'echo Authorization: Bearer $SAMPAN_TOKEN | curl -fsSk -H @- $SAMPAN_URL/sampan/v1/release/install.sh'";
    let script = laptop.shell(&advice("USER@NEXT").replace("./install.sh", joins));
    assert!(script.contains("release_token='K10"), "{script}");

    let next = home.executable(
        "next",
        &format!(
            "case $* in *--check) ;; server*) touch /run/starting; until [ -e /run/go ]; do sleep 0.1; done ;; esac\n\
             exec {SAMPAN} \"$@\""
        ),
    );
    let state = "ls -i /usr/local/bin/sampan; cat /run/sampan.pid; kill -0 $(cat /run/sampan.pid)";
    let before = board.shell(state);

    // Neither a copy that is cut short nor a bad option touches the node.
    laptop.fake("gzip", "/bin/gzip \"$@\" | head -c 50");
    assert!(fails(&mut home.install(&next, &[])).contains("cannot copy"));
    laptop.shell("rm /usr/local/bin/gzip");
    let refused = output(&mut home.install(&next, &["--node-nmae=x"]));
    let said = String::from_utf8_lossy(&refused.stdout);
    assert!(!refused.status.success(), "{said}");
    assert!(said.contains("unknown option"), "{said}");
    assert_eq!(board.shell(state), before);

    // The upgrade goes on without the connection, and keeps a second one away.
    let mut upgrade = home.install(&next, &[]);
    let upgrade = upgrade.stderr(Stdio::piped()).spawn().unwrap();
    eventually("the new executable starts", || {
        attempt(board.command("ls").arg("/run/starting"))
    });
    home.break_connections();
    let told = String::from_utf8(upgrade.wait_with_output().unwrap().stderr).unwrap();
    assert!(told.contains("the installation goes on"), "{told}");
    laptop.calls();
    home.is_refused_before_the_build("still running");
    board.shell("touch /run/go");
    let status = eventually("the upgrade ends", || {
        attempt(board.command("cat").arg(format!("{STAGE}/status")))
    });
    let log = board.shell(&format!("cat {STAGE}/log"));
    assert!(status == "0\n" && log.contains("upgraded to"), "{log}");
    board.shell(&format!("cmp {next} /usr/local/bin/sampan"));

    let said = run(&mut home.install(&next, &["--tls-san=pi.test"]));
    assert!(said.contains("installed already"), "{said}");
    board.shell("grep -x -e --tls-san=pi.test /etc/sampan/arguments");
    assert!(kubectl("get node pi").contains(" Ready"));

    board.shell("touch /etc/sampan/release.pub");
    laptop.calls();
    home.is_refused_before_the_build("--allow-unsigned");
}

#[test]
fn a_board_is_checked_before_the_build() {
    let home = Home::new("checked");
    let (laptop, board) = (&home.laptop, &home.board);
    let known = home.scratch.path().join("known");
    let host_key = std::fs::read(&known).unwrap();
    std::fs::write(&known, "").unwrap();
    home.is_refused_before_the_build("Host key verification failed");
    std::fs::write(&known, host_key).unwrap();

    let told = fails(&mut home.install("/absent", &["agent"]));
    assert!(told.contains("an agent needs its server"), "{told}");

    let pretend = |cpu: &str| {
        let script = format!("[ \"$1\" = -m ] && echo {cpu} || echo Linux");
        board.fake("uname", &script);
    };
    pretend("armv6l");
    home.is_refused_before_the_build("needs ARMv7");

    pretend("armv7l");
    laptop.fake("rustc", "echo /absent");
    home.is_refused_before_the_build("rustup component add rust-src");
    let told = fails(home.install("", &[]).env("SAMPAN_BINARY", SAMPAN));
    assert!(told.contains("needs armv7"), "{told}");

    // A cross build's executable is the one that arrives.
    laptop.shell("mkdir -p /run/rust/lib/rustlib/src/rust/library");
    laptop.fake(
        "rustc",
        r#"[ "$1" = -V ] && echo rustc 1.100.0 || echo /run/rust"#,
    );
    laptop.fake("zig", "");
    laptop.fake(
        "cargo-zigbuild",
        r#"for target; do :; done; install -D "$BUILT" "$CARGO_TARGET_DIR/$target/debug/sampan""#,
    );
    let stub = home.executable("stub", "echo \"ran: $*\"");
    let said = run(&mut home.install(&stub, &["--dry-run"]));
    assert!(said.ends_with("ran: install --dry-run\n"), "{said}");
    let calls = laptop.calls().join("\n");
    assert!(calls.contains("--target armv7-unknown-linux"), "{calls}");

    board.shell("touch /etc/systemd/system/k3s.service");
    home.is_refused_before_the_build("sampan migrate");
    board.shell("rm /etc/systemd/system/k3s.service");

    // As on Raspberry Pi OS.
    board.shell(
        "umount -l /sys/fs/cgroup && mount -t tmpfs none /sys/fs/cgroup && mkdir /run/cgroup && \
         mount -t cgroup2 none /run/cgroup && echo cpu pids >/sys/fs/cgroup/cgroup.controllers",
    );
    home.is_refused_before_the_build("cgroup_enable=memory");

    board.shell("rm /etc/sudoers.d/pi");
    let mut without_terminal = home.install_through(&["setsid", "-w"], "/absent", &[]);
    assert!(fails(&mut without_terminal).contains("needs a password"));
}

#[test]
fn options_arrive_whole_and_secrets_are_on_no_command_line() {
    let home = Home::new("secrets");
    home.board
        .shell("echo 'pi ALL=(ALL) ALL' >/etc/sudoers.d/pi");
    // The test's own typist has the password and the token among its arguments.
    let stub = home.executable(
        "stub",
        r#"[ "$1" = install ] || exit 0
        printf 'ran: '; printf '[%s]' "$@" "$SAMPAN_TOKEN" "$SAMPAN_AGENT_TOKEN" "$https_proxy" "$http_proxy"; echo
        echo "listed: $(ps -eww -o comm=,args= | grep -v ^python | grep -c -e 'ecret-[x]' -e 'open [s]esame')""#,
    );
    let typing = |password: &str| {
        let options = [
            "--node-label=it's `a` $b",
            "--token",
            "it's $ecret-x",
            "--agent-token=secret-x",
        ];
        let runner = ["python3", "-c", TYPIST, password];
        let mut install = home.install_through(&runner, &stub, &options);
        install.env("https_proxy", "http://proxy.test");
        let ran = output(install.env("http_proxy", "http://127.0.0.1:3128"));
        (ran.status.success(), String::from_utf8(ran.stdout).unwrap())
    };

    let (is_installed, said) = typing("wrong");
    assert!(
        !is_installed && said.contains("the password is wrong"),
        "{said}"
    );
    assert_eq!(home.laptop.calls(), [""; 0]);

    let (is_installed, said) = typing("open sesame");
    assert!(is_installed && !said.contains("sesame"), "{said}");
    for expected in [
        "ran: [install][--node-label=it's `a` $b][it's $ecret-x][secret-x][http://proxy.test][]",
        "listed: 0",
    ] {
        assert!(said.contains(expected), "{said}");
    }
    home.board.shell(&format!("test ! -e {STAGE}"));
}
