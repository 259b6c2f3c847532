//! The directory that the service really uses, whenever it was set, and what becomes of a start once it is empty.

use crate::support::machine::{Ended, Machine, fails};
use crate::support::{attempt, eventually, run};

const CONFIG: &str = "/etc/rancher/k3s/config.yaml";
/// The installed service's command line.
const SERVICE: [&str; 2] = ["server", "--disable-agent"];

#[test]
fn a_data_dir_that_is_set_after_the_installation_is_followed_and_never_founded_anew() {
    let machine = Machine::new("late-dir");
    let data = &machine.data_dir;
    let kubectl = |arguments| machine.kubectl("/etc/rancher/k3s/k3s.yaml", arguments);
    let start = |arguments| {
        let service = Ended(machine.sampan(&SERVICE).spawn().unwrap());
        eventually(arguments, || attempt(&mut kubectl(arguments)));
        service
    };
    let is_refused = |expected: &str| {
        let told = fails(
            machine
                .command("timeout")
                .args(["60", "sampan"])
                .args(SERVICE),
        );
        assert!(told.contains(expected), "{told}");
    };

    // Releases up to 0.4.0 made no such alias.
    run(machine
        .install(&SERVICE)
        .env("INSTALL_K3S_SKIP_START", "true"));
    machine.shell("cp -p /usr/local/bin/k3s-uninstall.sh /run/first-uninstall.sh");
    machine.shell("rm /usr/local/bin/k3s-killall.sh; sed -i /killall/d /etc/sampan/installed");
    machine.shell(&format!("echo 'data-dir: {data}' >{CONFIG}"));
    let service = start("create configmap mine");
    machine.shell(&format!(
        "cmp /var/lib/rancher/k3s/server/token {data}/server/token && test ! -e /var/lib/sampan"
    ));
    machine.shell("k3s etcd-snapshot save --dir /var/lib/saved");
    let listed = machine.shell("k3s etcd-snapshot ls --dir=/var/lib/saved");
    assert!(listed.contains("manual-"), "{listed}");
    machine.shell(&format!("k3s-killall.sh && flock -n {data}/lock true"));
    drop(service);

    for loss in [format!(": >{CONFIG}"), format!("rm {CONFIG}")] {
        machine.shell(&loss);
        is_refused(&format!("Set `data-dir: {data}` again"));
    }
    machine.shell(&format!("echo 'data-dir: {data}' >{CONFIG}"));
    machine.shell(&format!("mv {data}/server/db /var/lib/db"));
    is_refused("this server has had a cluster");
    machine.shell(&format!(
        "mv /var/lib/db {data}/server/db && mv {data} /var/lib/moved"
    ));
    is_refused("has held this machine's data");
    machine.shell(&format!("test ! -e {data} -a ! -e /var/lib/sampan"));

    machine.shell(&format!("echo 'data-dir: /var/lib/moved' >{CONFIG}"));
    let service = start("get configmap mine");
    machine.shell("cmp /var/lib/rancher/k3s/server/token /var/lib/moved/server/token");

    // As if no start had been able to renew the script.
    let script = "/usr/local/bin/k3s-uninstall.sh";
    machine.shell(&format!(
        "cp -p {script} /run/renewed.sh && cp /run/first-uninstall.sh {script}"
    ));
    let told = fails(machine.command(script).arg("--yes"));
    assert!(told.contains("for an earlier data directory"), "{told}");
    machine.shell(&format!("cp /run/renewed.sh {script}"));
    machine.shell(
        "k3s-uninstall.sh && flock -n /var/lib/moved/lock test -e /var/lib/moved/server/db/state.db",
    );
    drop(service);
}
