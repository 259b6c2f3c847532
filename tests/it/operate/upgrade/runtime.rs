//! A release that carries its container runtime, on a machine that has neither one nor a package manager.

use super::{KUBECONFIG, POD, SAMPAN};
use crate::support::machine::{Machine, fails};
use crate::support::process::ANY_DISK;
use crate::support::{attempt, eventually, run};

/// Packs the host's runtime three times. The second runc starts no container, and the third leaves a trace.
const MAKE_RELEASES: &str = r#"
cd /var/lib
arch=$(dpkg --print-architecture)
mkdir bin
cp $(command -v containerd containerd-shim-runc-v2 runc) bin
cp bin/runc real-runc
printf '#!/bin/sh\nexec %s "$@"\n' "$1" >executable && chmod +x executable
minisign -G -W -p release.pub -s release.key
release() {
    [ -z "$2" ] || printf '#!/bin/sh\n%s\nexec /var/lib/real-runc "$@"\n' "$2" >bin/runc
    tar -c bin | gzip -1 >runtime.tgz
    "$source/packaging/release" --url=http://127.0.0.1:8000 --out="$1" --sign=release.key --binary="$arch=executable" --runtime="$arch=runtime.tgz"
}
source=$2
release first ''
release broken 'case "$*" in *" create "*) exit 1 ;; esac'
release next ': >/run/next-runc'
cp -r next forged && cp broken/runtime-* forged
"#;

#[test]
fn the_runtime_of_a_release_is_installed_served_and_upgraded_with_containers_kept() {
    let machine = Machine::new("runtime");
    run(machine.command("bash").args([
        "-ec",
        MAKE_RELEASES,
        "bash",
        SAMPAN,
        env!("CARGO_MANIFEST_DIR"),
    ]));
    for program in ["containerd", "containerd-shim-runc-v2", "runc", "apt-get"] {
        machine.hide(program);
    }
    let data = &machine.data_dir;
    machine.shell(&format!(
        "/var/lib/first/install.sh --data-dir={data} --node-name=r '{ANY_DISK}'"
    ));

    let kubectl = |line: &str| attempt(&mut machine.kubectl(KUBECONFIG, line));
    eventually("the Pod is created", || kubectl(POD));
    kubectl("wait --for=condition=Ready pod/p --timeout=180s").unwrap();
    let container = || {
        kubectl("get pod p -o jsonpath={.status.containerStatuses[0]['containerID','state']}")
            .unwrap()
    };
    let running = container();
    let uses_and_serves = |release: &str| {
        assert_eq!(container(), running);
        machine.shell(&format!(
            "set -e; cd /var/lib/{release}; name=$(ls runtime-*); cmp $name {data}/agent/runtime/current/archive.tar.gz
            token=$(sampan token create); get() {{ curl -fsSk --oauth2-bearer $token https://127.0.0.1:6443/sampan/v1/release/$1; }}
            get $name | cmp - $name; get install.sh | grep -F \"$(sha256sum $name)\""
        ));
    };
    uses_and_serves("first");

    let said = fails(&mut machine.sampan(&["upgrade", "/var/lib/forged"]));
    assert!(
        said.contains("does not match its SHA-256 checksum"),
        "{said}"
    );
    // This release has another executable, which needs the full timeout.
    run(&mut machine.sampan(&["upgrade", "/var/lib/first"]));
    let said = fails(&mut machine.sampan(&["upgrade", "/var/lib/broken", "--timeout=8s"]));
    assert!(
        said.contains("the container runtime was rolled back"),
        "{said}"
    );
    uses_and_serves("first");

    run(&mut machine.sampan(&["upgrade", "/var/lib/next"]));
    machine.shell("test -e /run/next-runc");
    uses_and_serves("next");
}
