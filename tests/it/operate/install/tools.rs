//! kubectl and crictl: how a release gets them, and that they work as typed after an installation and an upgrade.

use std::path::Path;
use std::process::Command;

use super::piped::{ARCH, ROOT, release, shell_in, typed};
use crate::support::machine::{Machine, WEB_URL, difference, fails};
use crate::support::{Scratch, attempt, eventually, run, tools};

/// Stands in for crictl, which no distribution of the tests has: it succeeds if its configuration names a socket.
const CRICTL: &str = r#"#!/bin/sh
socket=$(sed -n 's|^runtime-endpoint: "unix://\(.*\)"$|\1|p' "${CRI_CONFIG_FILE:-/etc/crictl.yaml}")
[ -S "$socket" ] && echo "reached $*"
"#;

/// The value that a script of ours gives a variable.
fn pinned(script: &str, variable: &str) -> String {
    let text = std::fs::read_to_string(Path::new(ROOT).join(script)).unwrap();
    let mut lines = text.lines();
    let value = lines.find_map(|line| line.trim().strip_prefix(&format!("{variable}=")));
    value.unwrap().to_owned()
}

/// Lays out stand-ins for the makers' downloads and checksum files, as their sites have them.
fn mirror(directory: &Path) {
    std::fs::create_dir_all(directory).unwrap();
    std::fs::write(directory.join("crictl"), CRICTL).unwrap();
    let crictl = pinned("install.sh", "crictl_version");
    let containerd = pinned("packaging/tools", "containerd_version");
    let runc = pinned("packaging/tools", "runc_version");
    let minor = sampan_api::kubernetes_version!();
    shell_in(
        directory,
        &format!(
            r#"top=$PWD
            enter() {{ mkdir -p "$top/$1" && cd "$top/$1"; }}
            enter bin
            for name in containerd containerd-shim-runc-v2 containerd-stress ctr; do echo $name >$name; done
            enter kubernetes
            echo v{minor}.9 >stable-{minor}.txt
            for arch in amd64 arm64 arm; do
                enter kubernetes/v{minor}.9/bin/linux/$arch
                echo "kubectl $arch" >kubectl
                sha256sum kubectl | head -c 64 >kubectl.sha256
            done
            for arch in amd64 arm64; do
                enter kubernetes-sigs/cri-tools/releases/download/{crictl}
                name=crictl-{crictl}-linux-$arch.tar.gz
                tar -czf $name -C "$top" crictl
                sha256sum $name | cut -d' ' -f1 >$name.sha256
                enter containerd/containerd/releases/download/v{containerd}
                name=containerd-static-{containerd}-linux-$arch.tar.gz
                tar -czf $name -C "$top" bin
                sha256sum $name >$name.sha256sum
                enter opencontainers/runc/releases/download/v{runc}
                echo "runc $arch" >runc.$arch
            done
            {{ printf -- '-----BEGIN PGP SIGNED MESSAGE-----\nHash: SHA256\n\n'; sha256sum runc.a*; }} >runc.sha256sum
            ln -s kubernetes-sigs/cri-tools/releases/download "$top/cri-tools""#
        ),
    );
}

/// A [`mirror`] whose kubectl for this machine is the real one.
pub(super) fn mirror_with_kubectl(directory: &Path) {
    mirror(directory);
    let real_kubectl = tools().join("bin/kubectl");
    shell_in(
        directory,
        &format!(
            "cd kubernetes/v*/bin/linux/{ARCH}; cp {} kubectl; sha256sum kubectl | head -c 64 >kubectl.sha256",
            real_kubectl.display()
        ),
    );
}

#[test]
fn a_release_packs_only_verified_tools() {
    let scratch = Scratch::new("pack");
    let [site, downloads, web] = ["site", "downloads", "web"].map(|name| scratch.path().join(name));
    mirror(&site);
    let download = || {
        let mut command = Command::new(format!("{ROOT}/packaging/tools"));
        command.arg(&downloads);
        command.env("GITHUB_URL", format!("file://{}", site.display()));
        command.env(
            "KUBERNETES_URL",
            format!("file://{}/kubernetes", site.display()),
        );
        command
    };

    for name in [
        "kubectl",
        "crictl-*arm64.tar.gz",
        "containerd-*arm64.tar.gz",
        "runc.arm64",
    ] {
        let found = shell_in(&site, &format!("find . -name '{name}' | head -n 1"));
        let file = found.trim();
        shell_in(&site, &format!("cp {file} intact && echo more >>{file}"));
        let told = fails(&mut download());
        assert!(
            told.contains("does not match its SHA-256"),
            "{name}: {told}"
        );
        assert!(!downloads.exists(), "{name}");
        shell_in(&site, &format!("mv intact {file}"));
    }

    let mut options = Vec::from_iter(run(&mut download()).lines().map(str::to_owned));
    options.push(format!("--binary=armv7={}/crictl", site.display()));
    release(&web, &options);
    assert_eq!(
        shell_in(
            &web,
            "grep -oE '(ctl|runtime)-linux-(a.*64|armv7)' SHA256SUMS | sort | uniq -c | xargs"
        ),
        "2 ctl-linux-amd64 2 ctl-linux-arm64 1 ctl-linux-armv7 1 runtime-linux-amd64 1 runtime-linux-arm64\n"
    );
    assert_eq!(shell_in(&web, "cat kubectl-linux-armv7"), "kubectl arm\n");
    assert_eq!(shell_in(&web, "cat crictl-linux-arm64"), CRICTL);
    assert_eq!(
        shell_in(&web, "tar -xzOf runtime-linux-arm64.tar.gz ./bin"),
        "containerd\ncontainerd-shim-runc-v2\nctr\nrunc arm64\n"
    );
}

#[test]
fn the_tools_work_as_typed_after_an_installation_and_an_upgrade() {
    let scratch = Scratch::new("typed");
    mirror_with_kubectl(scratch.path());

    let machine = Machine::new("typed");
    machine.hide("kubectl");
    machine.hide("crictl");
    machine.calls();
    let before = machine.picture();
    let site = machine.serve_at(WEB_URL, scratch.path());
    // As under sudo: a PATH of the system's, and no KUBECONFIG.
    let sudo = |line: &str| {
        let mut command = typed(&machine, line);
        command.env(
            "PATH",
            "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
        );
        command.env("HOME", "/var/lib").env_remove("KUBECONFIG");
        command
    };
    let install = || {
        let mut command = machine.install(&[&format!("--data-dir={}", machine.data_dir)]);
        run(command.env_remove("SAMPAN_SKIP_KUBECTL"))
    };

    let said = install();
    assert!(said.contains("\n  sudo kubectl get nodes\n"), "{said}");
    assert!(run(&mut sudo("kubectl get nodes")).contains(" Ready"));
    assert!(run(&mut sudo("sampan kubectl get nodes")).contains(" Ready"));
    run(&mut sudo("kubectl get pods -A"));
    run(&mut sudo(&format!(
        "kubectl apply --dry-run=server -f {ROOT}/docs/tour.yaml"
    )));
    eventually("metrics", || attempt(&mut sudo("kubectl top nodes")));
    assert_eq!(run(&mut sudo("crictl ps -a")), "reached ps -a\n");

    let as_user = "setpriv --reuid=1000 --regid=1000 --clear-groups";
    let told = fails(&mut sudo(&format!("{as_user} kubectl get nodes")));
    assert!(told.contains("sudo cat /etc/sampan/sampan.yaml"), "{told}");
    assert!(!told.contains(":8080"), "{told}");
    run(&mut sudo(&format!("{as_user} kubectl version --client")));

    // 0.7.0 installed the real program under its own name. `sampan upgrade` only restarts the service.
    let as_in_0_7_0 = "cd /usr/local/bin && mv sampan-kubectl kubectl && \
        sed -i '/^alias .*kubectl$/d; s/sampan-kubectl$/kubectl/' /etc/sampan/installed";
    machine.shell(as_in_0_7_0);
    fails(&mut sudo("kubectl get nodes --request-timeout=1s"));
    machine.shell(
        "pid=$(cat /run/sampan.pid) && kill $pid && while [ -e /proc/$pid/exe ]; do sleep 0.1; done; \
         setsid sampan $(cat /etc/sampan/arguments) </dev/null >>/var/log/sampan.log 2>&1 & echo $! >/run/sampan.pid",
    );
    eventually("the upgraded kubectl", || {
        attempt(&mut sudo("kubectl get nodes"))
    });

    // One that the owner has put in its place is neither wrapped nor removed.
    machine.shell(as_in_0_7_0);
    machine.fake("kubectl", "echo mine");
    let said = install();
    assert!(said.contains("sudo sampan kubectl get nodes"), "{said}");
    run(&mut machine.sampan(&["uninstall", "--purge"]));
    assert_eq!(run(&mut sudo("kubectl")), "mine\n");

    drop(site);
    machine.shell("rm -rf /var/lib/.kube /usr/local/bin/kubectl");
    assert_eq!(difference(&before, &machine.picture()), [""; 0]);
}
