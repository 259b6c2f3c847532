//! The Compose project `shop` of release 0.4.0. Its service `db` has a named volume and a bind mount.

use super::node::{kubectl, sampan, unpack, volume_command};
use crate::support::machine::Machine;
use crate::support::{attempt, eventually, run};

const DIRECTORY: &str = "/var/lib/shop";
const DIGEST: &str = "sha256:0f3a03e20c8231ad23e81fed58512c43aa58b1b30f9474af6a06debfcdcd38e7";
const BIND_MOUNT_CLAIM: &str = "data-72184c";

/// The name under which the test's image stands in for the one that the release pulled. No image has the project's tag, and no
/// registry runs, so only the recorded digest leads to it.
pub(super) fn image() -> String {
    format!("localhost:5000/db@{DIGEST}")
}

pub(super) fn unpack_project(machine: &Machine) {
    unpack(machine, "0.4.0/project.tar.gz", DIRECTORY);
}

/// What the named volume and the bind mount hold.
fn notes(machine: &Machine) -> String {
    let read = "-n shop exec db-0 -- cat /state/note /data/note";
    eventually("the service runs", || attempt(&mut kubectl(machine, read)))
}

pub(super) fn up_keeps_claims_data_and_versions(machine: &Machine) {
    let get = |what: &str| run(&mut kubectl(machine, &format!("-n shop get {what}")));
    let claims = || get("pvc -o jsonpath={.items[*]['metadata.uid','spec.volumeName']}");
    assert_eq!(notes(machine), "after\nafter\n");
    let released_claims = claims();
    assert_eq!(released_claims.split(' ').count(), 4, "{released_claims}");

    let up = format!("compose --file={DIRECTORY}/compose.yaml up");
    run(&mut sampan(machine, &up));

    assert_eq!(claims(), released_claims);
    assert_eq!(notes(machine), "after\nafter\n");
    assert_eq!(
        get("pod db-0 -o jsonpath={.spec.containers[0].image}"),
        format!("localhost:5000/db:1@{DIGEST}")
    );
    assert_eq!(
        get(r"namespace shop -o jsonpath={.metadata.annotations.compose\.sampan\.io/images}"),
        format!("localhost:5000/db:1={DIGEST}\n")
    );
}

/// For a restored machine, which lacks the project's directory.
pub(super) fn the_volume_and_the_bind_mount_return(machine: &Machine) {
    volume_command(
        machine,
        &format!("restore -n shop {BIND_MOUNT_CLAIM} --yes"),
    );
    assert_eq!(notes(machine), "before\nbefore\n");
    let on_the_host = machine.shell(&format!("cat {DIRECTORY}/data/note"));
    assert_eq!(on_the_host, "before\n");
}
