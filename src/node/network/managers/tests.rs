//! The managers' files, below a root directory of the test's own.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use sampan_host::UndoOutcome;

use super::*;
use crate::HostNetwork;
use crate::names::host_link;

struct Machine {
    root: PathBuf,
    journal: Journal,
}

impl Machine {
    fn new(name: &str) -> Self {
        let name = format!("sampan-managers-{name}-{}", std::process::id());
        let root = std::env::temp_dir().join(name);
        let journal = Journal::open(root.join("host-journal")).unwrap();
        Self { root, journal }
    }

    fn put(&self, path: &str, text: &str) {
        let path = self.root.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn get(&self, path: &str) -> String {
        fs::read_to_string(self.root.join(path)).unwrap()
    }

    fn ensure(&self, manager: Manager) -> bool {
        config::ensure(manager, &self.root, &self.journal).unwrap()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.root));
    }
}

/// Whether a pattern of the setting matches the name, by the shell's rules, which the managers follow.
fn names(manager: Manager, link: &str) -> bool {
    let setting = config::setting(manager);
    let words = setting.split([' ', '\n', ';', ':', '=']);
    let patterns = words.filter(|word| word.starts_with('s'));
    let script = format!(
        "case {link} in {}) ;; *) exit 1 ;; esac",
        Vec::from_iter(patterns).join("|")
    );
    let status = Command::new("sh").args(["-c", &script]).status();
    status.unwrap().success()
}

#[test]
fn the_settings_name_all_our_links_and_no_others() {
    let pod = host_link("0123", "eth0");
    for manager in MANAGERS {
        for link in fixed_names().map(str::to_owned).chain([pod.clone()]) {
            assert!(names(manager, &link), "{manager:?} {link}");
        }
        for link in ["eth0", "spi0", "spare0", "sampan-lan", "veth0123456789a"] {
            assert!(!names(manager, link), "{manager:?} {link}");
        }
    }
}

#[test]
fn the_owners_settings_stay_and_an_uninstall_removes_ours() {
    const NM: &str = "[keyfile]\nunmanaged-devices=interface-name:wlan0\n";
    const DHCPCD: &str = "denyinterfaces wlan0\ninterface eth0\nstatic ip_address=192.0.2.2/24\n";
    let machine = Machine::new("owner");
    machine.put("etc/NetworkManager/NetworkManager.conf", NM);
    machine.put("etc/systemd/network/10-all.network", "[Match]\nName=*\n");
    machine.put("etc/dhcpcd.conf", DHCPCD);

    for manager in MANAGERS {
        assert!(machine.ensure(manager) && !machine.ensure(manager));
        assert_eq!(problem(manager, &machine.root, &[7]), None);
    }
    let expected = format!("{}\n{DHCPCD}", config::setting(Manager::Dhcpcd));
    assert_eq!(machine.get("etc/dhcpcd.conf"), expected);

    let undone = machine.journal.undo_all(&HostNetwork, false).unwrap();
    assert!(undone.iter().all(|one| one.outcome == UndoOutcome::Undone));
    for directory in ["etc/NetworkManager", "etc/systemd/network"] {
        let files = fs::read_dir(machine.root.join(directory)).unwrap();
        assert_eq!(files.count(), 1, "{directory}");
    }
    assert_eq!(machine.get("etc/NetworkManager/NetworkManager.conf"), NM);
    assert_eq!(machine.get("etc/dhcpcd.conf"), DHCPCD);
}

#[test]
fn a_stopped_manager_counts_only_if_it_is_set_up_to_run() {
    let machine = Machine::new("stopped");
    let set_up = || MANAGERS.map(|manager| config::is_set_up(manager, &machine.root));
    machine.put("etc/systemd/network/99-default.link", "");
    machine.put("etc/dhcpcd.conf", "");
    assert_eq!(set_up(), [false; 3]);

    machine.put("etc/NetworkManager/NetworkManager.conf", "");
    machine.put("run/systemd/network/10-netplan-eth0.network", "");
    machine.put("etc/init.d/dhcpcd", "");
    assert_eq!(set_up(), [true; 3]);
}

#[test]
fn without_a_writable_etc_the_setting_goes_to_run_or_is_reported() {
    let machine = Machine::new("unwritable");
    machine.put("etc", "not a directory");

    assert!(machine.ensure(Manager::Nm));
    let found = config::find(Manager::Nm, &machine.root);
    assert_eq!(found, Some("run/NetworkManager/conf.d/zz-sampan.conf"));

    let entries = machine.journal.entries();
    assert!(config::ensure(Manager::Dhcpcd, &machine.root, &machine.journal).is_err());
    assert_eq!(machine.journal.entries(), entries);
    let message = problem(Manager::Dhcpcd, &machine.root, &[]).unwrap();
    assert!(message.starts_with("dhcpcd may give"), "{message}");
    assert!(message.contains("/etc/dhcpcd.conf") && message.contains("`denyinterfaces sampan0 "));
}

#[test]
fn a_manager_that_overrides_our_setting_is_reported() {
    let machine = Machine::new("overridden");
    machine.put("run/NetworkManager/devices/2", "[device]\nmanaged=true\n");
    machine.put("run/NetworkManager/devices/7", "[device]\nmanaged=false\n");
    machine.put("run/systemd/netif/links/2", "ADMIN_STATE=configured\n");
    machine.put("run/systemd/netif/links/7", "ADMIN_STATE=unmanaged\n");
    for manager in [Manager::Nm, Manager::Networkd] {
        machine.ensure(manager);
        assert_eq!(problem(manager, &machine.root, &[7, 8]), None);
        let message = problem(manager, &machine.root, &[7, 2]).unwrap();
        let expected = format!("{} manages Sampan's links although /etc/", manager.name());
        assert!(message.starts_with(&expected), "{message}");
    }
}
