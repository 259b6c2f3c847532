//! `curl | sh` from a directory made by `packaging/release`, and the tools that come with it.

use std::path::Path;
use std::process::Command;

use crate::support::machine::{Ended, Machine, WEB_URL, difference, fails};
use crate::support::{Scratch, attempt, eventually, output, run, tools};

pub(super) const ROOT: &str = env!("CARGO_MANIFEST_DIR");
pub(super) const ARCH: &str = if cfg!(target_arch = "aarch64") {
    "arm64"
} else {
    "amd64"
};
/// Stands in for the executable where only the script is under test.
const STUB: &str = r#"#!/bin/sh
case $1 in
version) echo "sampan 0 (Kubernetes v1.36)" ;;
install) echo "ran: $* stdin=$(cat) token=${SAMPAN_TOKEN:-} proxy=${https_proxy:-} kubectl=$(cat "${SAMPAN_KUBECTL_BINARY:-/dev/null}")" ;;
esac
"#;

pub(super) fn release(out: &Path, options: &[String]) {
    run(Command::new(format!("{ROOT}/packaging/release"))
        .args(["--url", WEB_URL, "--compression=1", "--out"])
        .arg(out)
        .args(options));
}

pub(super) fn shell_in(directory: &Path, line: &str) -> String {
    run(Command::new("sh")
        .args(["-ec", line])
        .current_dir(directory))
}

/// Runs a shell line on the machine, with the installer's kubectl step on.
pub(super) fn typed(machine: &Machine, line: &str) -> Command {
    let mut command = machine.command("sh");
    command.args(["-c", line]).env_remove("SAMPAN_SKIP_KUBECTL");
    command
}

fn piped(machine: &Machine, options: &str) -> Command {
    typed(
        machine,
        &format!("curl -sfL {WEB_URL}/install.sh | sh -s - {options}"),
    )
}

#[test]
fn a_release_installs_upgrades_and_leaves_nothing() {
    let scratch = Scratch::new("rel");
    let (binary, web) = (scratch.path().join("sampan"), scratch.path().join("web"));
    // Symbols are most of a debug executable, and compressing them takes time.
    run(Command::new("strip")
        .arg("-o")
        .arg(&binary)
        .arg(env!("CARGO_BIN_EXE_sampan")));
    let options = [
        format!("--binary={ARCH}={}", binary.display()),
        format!("--kubectl={ARCH}={}/bin/kubectl", tools().display()),
    ];
    release(&web, &options);

    let machine = Machine::new("piped");
    machine.hide("kubectl");
    machine.shell("mkdir /run/tmp && mount -t tmpfs -o noexec tmp /run/tmp");
    let before = machine.picture();
    let server = machine.serve(&web);
    let install = |options: &str| {
        let mut command = piped(&machine, options);
        command.env("TMPDIR", "/run/tmp");
        command
    };
    let told = fails(install("").env("K3S_URL", "https://10.97.0.1:6443"));
    assert!(told.contains("no token was given"), "{told}");
    machine.shell("test ! -e /etc/sampan && test ! -e /usr/local/bin/sampan");

    let options = format!("--data-dir={} --node-name=i", machine.data_dir);
    run(install(&options).env("https_proxy", "http://127.0.0.1:9"));
    let sampan = |line: &str| {
        let mut command = machine.sampan(&line.split(' ').collect::<Vec<_>>());
        // kubectl writes its cache below HOME.
        run(command.env("HOME", "/var/lib").env_remove("KUBECONFIG"))
    };
    assert!(sampan("kubectl get nodes").contains(" Ready"));
    assert!(sampan("ctr images list --quiet").contains("pause"));
    let environment = machine.shell("tr '\\0' '\\n' </proc/$(cat /run/sampan.pid)/environ");
    for line in [
        "HTTPS_PROXY=http://127.0.0.1:9",
        "NO_PROXY=localhost,127.0.0.1,10.42.0.0/16,10.43.0.0/16,.svc,.cluster.local",
    ] {
        assert!(
            environment.lines().any(|found| found == line),
            "{environment}"
        );
    }

    let state = "cat /run/sampan.pid; ls -Ail /usr/local/bin /etc/sampan; ls -A /run/tmp";
    let running = machine.shell(state);
    let asset = format!("sampan-linux-{ARCH}.gz");
    shell_in(&web, &format!("cp {asset} intact"));
    for damage in [
        format!("printf damage | dd of={asset} bs=1 seek=4096 conv=notrunc status=none"),
        format!("head -c 100000 intact >{asset}"),
        format!("rm {asset}"),
    ] {
        shell_in(&web, &damage);
        let told = fails(&mut install(""));
        assert!(told.contains("nothing was done"), "{damage}: {told}");
        assert_eq!(machine.shell(state), running, "{damage}");
    }
    shell_in(&web, &format!("mv intact {asset}"));

    let pid = machine.shell("cat /run/sampan.pid");
    let said = run(&mut install(""));
    assert!(
        said.contains("options as before: server --data-dir="),
        "{said}"
    );
    assert_ne!(machine.shell("cat /run/sampan.pid"), pid);
    assert!(sampan("kubectl get node i").contains(" Ready"));

    sampan("uninstall --purge");
    drop(server);
    machine.shell("rm -rf /var/lib/.kube");
    let left = difference(&before, &machine.picture());
    assert!(left.is_empty(), "left after a purge: {left:#?}");
}

/// A release of [`STUB`] for all architectures, in `web` below the returned directory.
pub(super) fn stub_release() -> Scratch {
    let scratch = Scratch::new("stub");
    let stub = scratch.path().join("stub");
    std::fs::write(&stub, STUB).unwrap();
    let options =
        ["amd64", "arm64", "armv7"].map(|arch| format!("--binary={arch}={}", stub.display()));
    release(&scratch.path().join("web"), &options);
    scratch
}

#[test]
fn a_release_is_complete_without_running_its_executables() {
    let scratch = stub_release();
    let web = scratch.path().join("web");
    let verified = shell_in(&web, "sha256sum --check SHA256SUMS");
    assert_eq!(verified.lines().count(), 10, "{verified}");
    for arch in ["amd64", "arm64", "armhf"] {
        let deb = format!("sampan_{}_{arch}.deb", env!("CARGO_PKG_VERSION"));
        let listed = shell_in(
            &web,
            &format!("dpkg-deb --field {deb} Architecture; dpkg-deb --contents {deb}"),
        );
        for part in [
            arch,
            "bin/sampan",
            "sampan.1.gz",
            "completions/sampan",
            "copyright",
        ] {
            assert!(listed.contains(part), "{part}: {listed}");
        }
    }
}

/// As a playbook upgrades: it stops the service, and runs the `k3s.sh` of the first installation.
fn a_kept_k3s_script_upgrades(scratch: &Path, machine: &Machine) {
    let publish = |version: &str, key: &str| {
        let stub = format!(
            r#"#!/bin/sh
            [ "$1" = install ] || exec echo sampan {version}
            echo "ran {version} exec=${{INSTALL_K3S_EXEC-unset}}"
            [ -z "$BREAK" ] || {{ rm /usr/local/bin/sampan; cp "$0" /usr/local/bin/sampan; exit 1; }}"#
        );
        std::fs::write(scratch.join("next"), stub).unwrap();
        let sign = if key.is_empty() {
            String::new()
        } else {
            format!("--sign {key}.key")
        };
        shell_in(
            scratch,
            &format!(
                "chmod +x next; {ROOT}/packaging/release --url {WEB_URL}/k3s --out web/k3s --binary {ARCH}=next {sign}"
            ),
        );
    };
    let kept = || {
        let mut command = machine.command("sh");
        command.arg(scratch.join("kept.sh"));
        command
    };
    let is_started = || {
        let start = "systemctl restart --no-block k3s".to_owned();
        machine.calls().contains(&start)
    };
    let refused = |command: &mut Command, reason: &str| {
        let ran = output(command);
        let told = String::from_utf8_lossy(&ran.stderr);
        assert!(!ran.status.success() && told.contains(reason), "{told}");
        String::from_utf8_lossy(&ran.stdout).into_owned()
    };

    publish("90.0.0", "");
    shell_in(
        scratch,
        "cp web/k3s/k3s.sh kept.sh; for name in ours other; do minisign -G -W -p $name.pub -s $name.key; done",
    );
    let real = env!("CARGO_BIN_EXE_sampan");
    machine.fake("sampan", &format!("exec {real} \"$@\""));
    machine.fake("systemctl", "[ \"$1\" != is-active ]");
    machine.shell(
        "mkdir -p /etc/sampan /run/data && \
         printf 'service systemd\\ndata-dir /run/data\\nk3s-service k3s\\nfile /usr/local/bin/sampan\\n' >/etc/sampan/installed",
    );

    // A node that has never run is not started, because its configuration may not be there yet.
    publish("0.0.1", "");
    assert!(!refused(&mut kept(), "would replace the newer").contains("ran "));
    assert!(!is_started());
    machine.shell("touch /run/data/lock");

    publish("90.1.0", "");
    let ran = output(&mut kept());
    let both = String::from_utf8([ran.stdout, ran.stderr].concat()).unwrap();
    for part in [
        "no longer at",
        "only the release's own checksums",
        "ran 90.1.0 exec=\n",
    ] {
        assert!(ran.status.success() && both.contains(part), "{both}");
    }
    assert!(!is_started());
    refused(kept().env("BREAK", "1"), "was started again");
    assert!(is_started());
    machine.shell(&format!("grep -q {real} /usr/local/bin/sampan"));

    let key = scratch.join("ours.pub");
    machine.shell(&format!("cp {} /etc/sampan/release.pub", key.display()));
    for (key, reason) in [
        ("", "only signed releases"),
        ("other", "a key that is not in"),
    ] {
        publish("90.1.0", key);
        assert!(!refused(&mut kept(), reason).contains("ran "));
        assert!(is_started());
    }
    publish("90.1.0", "ours");
    assert!(run(&mut kept()).contains("ran 90.1.0"));

    // What cannot be read is not absent, which would let an unsigned or older release in.
    publish("0.0.1", "");
    let (keys, manifest) = ("/etc/sampan/release.pub", "/etc/sampan/installed");
    let executable = "/usr/local/bin/sampan";
    let refused_with = |path: &str, damage: &str, reason: &str| {
        machine.shell(&format!("mv {path} /run/intact && {damage} {path}"));
        assert!(!refused(&mut kept(), reason).contains("ran "));
        machine.shell(&format!("rm {path} && mv /run/intact {path}"));
    };
    refused_with(keys, "ln -s /absent", "cannot read /etc/sampan/release.pub");
    refused_with(
        keys,
        "ln -s release.pub",
        "cannot read /etc/sampan/release.pub",
    );
    publish("0.0.1", "ours");
    refused_with(
        manifest,
        "ln -s /absent",
        "cannot read /etc/sampan/installed",
    );
    refused_with(manifest, "touch", "empty or cut off");
    refused_with(executable, "ln -s /absent", "does not tell its version");
    publish("90.1.0", "other");
    refused_with(
        executable,
        "install /dev/null",
        "not valid for any known key",
    );
    publish("90.1.0", "ours");

    // Without an installed executable, minisign checks the signature.
    machine.shell("rm /etc/sampan/installed /usr/local/bin/sampan /usr/local/bin/systemctl");
    assert!(run(&mut kept()).contains("ran 90.1.0"));
    shell_in(scratch, "echo >>web/k3s/SHA256SUMS");
    refused(&mut kept(), "not valid for any known key");
    machine.shell("test ! -e /usr/local/bin/.sampan-previous && rm -r /etc/sampan /run/data");
}

#[test]
fn the_script_hands_over_whole_or_not_at_all() {
    let scratch = stub_release();
    let web = scratch.path().join("web");
    let machine = Machine::new("script");
    machine.hide("kubectl");
    let _server = machine.serve(&web);
    let directory = web.display();

    // Cut at every byte of the last lines, and at every 97th before them.
    let cuts = format!(
        "size=$(wc -c <{directory}/install.sh); for length in $(seq 1 97 $size) $(seq $((size - 200)) $((size - 2))); do \
         head -c $length {directory}/install.sh | sh -s - agent 2>/dev/null; done; true"
    );
    assert_eq!(run(&mut typed(&machine, &cuts)), "");

    a_kept_k3s_script_upgrades(scratch.path(), &machine);

    let without = output(&mut piped(&machine, "agent"));
    let (said, told) = (
        String::from_utf8_lossy(&without.stdout),
        String::from_utf8_lossy(&without.stderr),
    );
    assert!(
        without.status.success() && told.contains("warning: cannot download and verify kubectl"),
        "{told}"
    );
    assert!(
        said.ends_with("ran: install agent stdin= token= proxy= kubectl=\n"),
        "{said}"
    );

    let site = format!("kubernetes/v1.36.2/bin/linux/{ARCH}");
    shell_in(
        &web,
        &format!(
            "mkdir -p {site}; printf v1.36.2 >kubernetes/stable-1.36.txt; cd {site}; \
             echo official >kubectl; sha256sum kubectl | head -c 64 >kubectl.sha256"
        ),
    );
    assert!(run(&mut piped(&machine, "")).ends_with("kubectl=official\n"));
    machine.hide("curl");
    let by_wget = format!("wget -qO- {WEB_URL}/install.sh | sh -");
    assert!(run(&mut typed(&machine, &by_wget)).ends_with("kubectl=official\n"));
    shell_in(&web, &format!("echo changed >{site}/kubectl"));
    assert!(run(&mut typed(&machine, &by_wget)).ends_with("kubectl=\n"));

    // From a copy of the release, as a user whose sudo clears the environment.
    machine.hide("wget");
    machine.fake("id", "echo 1000");
    machine.fake("sudo", "exec env -i PATH=\"$PATH\" \"$@\"");
    let mut command = machine.command("sh");
    command.arg(web.join("install.sh")).arg("--node-label=a b");
    command
        .env("SAMPAN_TOKEN", "it's $ecret")
        .env("https_proxy", "p");
    let said = run(&mut command);
    assert_eq!(
        said,
        "ran: install --node-label=a b stdin= token=it's $ecret proxy=p kubectl=\n"
    );
    let calls = machine.calls().join("\n");
    assert!(
        calls.contains("sudo ") && !calls.contains("ecret"),
        "{calls}"
    );
}

#[test]
fn a_download_outlasts_a_busy_server_and_a_silent_name_server() {
    let scratch = stub_release();
    let web = scratch.path().join("web");
    let machine = Machine::new("busy");
    let mut servers = machine.command("python3");
    servers.args(["-c", include_str!("busy_servers.py")]);
    let _servers = Ended(servers.arg(&web).spawn().unwrap());
    eventually("the web server answers", || {
        attempt(machine.command("curl").args(["-s", "127.0.0.1:8001"]))
    });
    machine.fake("sleep", "");
    let install_from = |url: &str| {
        let script = web.join("install.sh");
        let line = format!("sed 's|{WEB_URL}|{url}|' {} | sh", script.display());
        let mut command = machine.command("sh");
        command.args(["-c", &line]);
        command
    };

    machine.shell(
        "printf 'nameserver 127.0.0.2\\nnameserver 127.0.0.3\\noptions timeout:6\\n' >/etc/resolv.conf",
    );
    assert!(run(&mut install_from("http://release.test:8001")).contains("ran: install"));
    machine.calls();

    for program in ["curl", "wget"] {
        let said = run(&mut install_from("http://127.0.0.1:8001/busy"));
        assert!(said.contains("ran: install"), "{program}: {said}");
        assert_eq!(machine.calls().len(), 2, "{program}");

        // A missing file is final, and an address that never answers is given up.
        for (url, pauses) in [("http://127.0.0.1:8001/absent", 0), (WEB_URL, 12)] {
            let told = fails(&mut install_from(url));
            assert!(told.contains("nothing was done"), "{program}: {told}");
            assert_eq!(machine.calls().len(), pauses, "{program} {url}");
        }
        machine.hide(program);
    }
}

#[test]
fn a_clone_is_built_with_the_profile_that_fits_into_memory() {
    let (scratch, machine) = (Scratch::new("clone"), Machine::new("profile"));
    let target = scratch.path().display();
    std::fs::write(scratch.path().join("stub"), STUB).unwrap();
    machine.fake(
        "cargo",
        &format!(
            r#"[ "$2" = --profile ] || exec echo cargo 1.100.0
            echo "profile $3"; [ "$3" != "$KILLED" ] && install -D {target}/stub "{target}/$3/sampan""#
        ),
    );
    machine.shell(&format!(
        "touch {target}/meminfo && mount --bind {target}/meminfo /proc/meminfo"
    ));
    for (gib, killed, expected) in [
        (7, "none", &["dist"][..]),
        (3, "none", &["release"]),
        (7, "dist", &["dist", "release"]),
    ] {
        let meminfo = format!("MemTotal: 8388608 kB\nMemAvailable: {} kB\n", gib << 20);
        std::fs::write(scratch.path().join("meminfo"), meminfo).unwrap();
        machine.shell(&format!("rm -rf {target}/dist {target}/release"));
        let mut install = machine.install(&[]);
        install.env_remove("SAMPAN_BINARY").env("KILLED", killed);
        install.env("PATH", "/usr/local/bin:/usr/bin:/bin");
        let said = run(install.env("CARGO_TARGET_DIR", scratch.path()));
        let profiles = said
            .lines()
            .filter_map(|line| line.strip_prefix("profile "));
        assert_eq!(Vec::from_iter(profiles), expected, "{said}");
        assert!(said.contains("ran: install"), "{said}");
        assert!(!said.contains("larger and slower"), "{said}");
    }

    // Cargo calls the directory of the dev profile `debug`.
    machine.shell(&format!(
        "rm -r {target}/release && ln -s dev {target}/debug"
    ));
    let mut install = machine.install(&["server", "--quick", "--node-name=n"]);
    install.env_remove("SAMPAN_BINARY");
    install.env("PATH", "/usr/local/bin:/usr/bin:/bin");
    let said = run(install.env("CARGO_TARGET_DIR", scratch.path()));
    for expected in [
        "profile dev",
        "ran: install server --node-name=n",
        "larger and slower",
    ] {
        assert!(said.contains(expected), "{said}");
    }
    let said = run(install.arg("--dry-run"));
    assert!(said.contains("--node-name=n --dry-run"), "{said}");
    assert!(!said.contains("larger and slower"), "{said}");
}

#[test]
fn a_tool_is_pointed_at_this_node_or_its_source_is_named() {
    let machine = Machine::new("tools");
    let crictl = || {
        let mut command = machine.command(env!("CARGO_BIN_EXE_sampan"));
        command.args(["crictl", "--help", "ps", "--", "-a"]);
        command.env("SAMPAN_CONTAINER_RUNTIME_ENDPOINT", "unix:///run/crio.sock");
        command
    };
    machine.hide("crictl");
    let told = fails(&mut crictl());
    assert!(told.contains("install the package cri-tools"), "{told}");
    machine.shell("umount /usr/local/bin/crictl 2>/dev/null || true");
    machine.fake("crictl", "echo $CONTAINER_RUNTIME_ENDPOINT $*; exit 7");
    let ran = output(&mut crictl());
    assert_eq!(ran.status.code(), Some(7));
    assert_eq!(ran.stdout, b"unix:///run/crio.sock --help ps -- -a\n");
}
