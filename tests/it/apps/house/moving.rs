//! The Compose app moves to a server with a power cut in the middle, and then back to the agent.

use super::checks::{containing, poll};
use super::events::{pick, power_off_all, power_on_all};
use super::setup::{AGENT, House};
use super::{notes, records};
use crate::support::power::Unsynced;

/// The project's bind mount.
const UPLOADS: &str = "/var/lib/uploads";

pub(super) fn through_a_power_cut(house: &mut House) {
    let server = pick(house, 0..AGENT);
    let there = format!(
        "sampan app move notes --to={} --yes",
        house.machines[server].name
    );
    // By then the app has stopped, and its first volume is on its way into place.
    house.machines[0].shell(&format!(
        "mkfifo /run/move; {there} 2>/run/move & exec 3</run/move; rm /run/move
        grep -qm1 'putting the data in place\\|the PersistentVolume is replaced' <&3; kill -KILL $!"
    ));
    power_off_all(house, Unsynced::Lost);
    power_on_all(house);
    poll("the move is still under way", || {
        let volumes = house.read_api("/api/v1/persistentvolumes")?;
        containing("sampan app move notes", volumes.to_string())
    });
    // With `--yes`, a move from a machine that is still booting would take the last snapshot.
    let agent = &house.machines[AGENT];
    let boot_id = agent.shell("cat /proc/sys/kernel/random/boot_id");
    poll("the agent is back", || {
        let node = house.read_api(&format!("/api/v1/nodes/{}", agent.name))?;
        containing(boot_id.trim(), node.to_string())
    });

    let said = poll("the move continues", || {
        house.machines[0].try_shell(&format!("{there} 2>&1"))
    });
    containing("continuing an interrupted command", said).unwrap();
    notes::check(house);
    records::check(house);
    let [moved, original] =
        [server, AGENT].map(|index| house.machines[index].shell(&format!("cat {UPLOADS}/notes")));
    assert!(
        moved.starts_with(&original) && moved != original,
        "{moved:?} {original:?}"
    );

    // The other events expect the app on the agent.
    let back = format!(
        "sampan app move notes --to={} --yes",
        house.machines[AGENT].name
    );
    containing(
        "has files already",
        house.machines[0].try_shell(&back).unwrap_err(),
    )
    .unwrap();
    house.machines[AGENT].shell(&format!("rm -r {UPLOADS}"));
    house.machines[0].shell(&back);
    house.machines[server].shell(&format!("rm -r {UPLOADS}"));
}
