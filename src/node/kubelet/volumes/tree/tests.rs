#![allow(clippy::unwrap_used)]

use std::os::fd::AsFd as _;
use std::path::PathBuf;

use rustix::mount::mount_bind;

use super::*;
use crate::volumes::{mount, subpath};

/// A shared file system with the directory `pool`, which has a disk at `films`.
struct Host(PathBuf);

impl Host {
    fn new() -> Self {
        let name = format!("sampan-tree-{}", rand::random::<u64>());
        let host = Self(std::env::temp_dir().join(name));
        host.add_disk("");
        mount_change(&host.0, MountPropagationFlags::PRIVATE).unwrap();
        mount_change(&host.0, MountPropagationFlags::SHARED).unwrap();
        host.add_disk("pool/films");
        host
    }

    /// Mounts a file system that has the file `old`.
    fn add_disk(&self, path: &str) {
        let point = self.0.join(path);
        fs::create_dir_all(&point).unwrap();
        mount::tmpfs(&point, None, None).unwrap();
        fs::write(point.join("old"), "whole").unwrap();
    }

    fn pool(&self) -> fs::File {
        fs::File::open(self.0.join("pool")).unwrap()
    }

    fn target(&self) -> PathBuf {
        self.0.join("agent/pod/volume-subpaths/pool/app/0")
    }

    /// Removes the Pod's mounts and directory, and checks that these disks are still there.
    fn delete_pod(&self, disks: &[&str]) {
        let pod = self.0.join("agent/pod");
        mount::unmount_below(&pod).unwrap();
        crate::volumes::remove(&pod).unwrap();
        for disk in disks {
            let text = fs::read_to_string(self.0.join(disk).join("old"));
            assert_eq!(text.unwrap(), "whole", "{disk}");
        }
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if unmount(&self.0, UnmountFlags::DETACH).is_ok() {
            let _ = fs::remove_dir(&self.0);
        }
    }
}

#[test]
#[ignore = "needs root"]
fn a_tree_shows_the_disks_and_its_end_leaves_them_mounted() {
    for (is_stepwise, read_only) in [(false, false), (false, true), (true, false), (true, true)] {
        let host = Host::new();
        let mut target = host.target();
        if is_stepwise {
            fs::create_dir_all(&target).unwrap();
            bind_stepwise(host.pool().as_fd(), &target, read_only).unwrap();
        } else {
            // The second time is a restart of the container.
            subpath::bind_tree(host.pool().as_fd(), &target, read_only).unwrap();
            target = subpath::bind_tree(host.pool().as_fd(), &target, read_only).unwrap();
        }
        host.add_disk("pool/later");

        assert!(target.join("films/old").exists() && target.join("later/old").exists());
        assert_eq!(fs::write(target.join("films/new"), "").is_err(), read_only);
        assert_eq!(host.0.join("pool/films/new").exists(), !read_only);
        fs::write(host.0.join("pool/films/own"), "").unwrap();
        host.delete_pod(&["pool/films", "pool/later"]);
    }
}

#[test]
#[ignore = "needs root"]
fn a_tree_also_ends_in_a_data_directory_that_is_a_bind_mount() {
    let host = Host::new();
    for directory in ["ssd", "agent"] {
        fs::create_dir(host.0.join(directory)).unwrap();
    }
    mount_bind(host.0.join("ssd"), host.0.join("agent")).unwrap();
    subpath::bind_tree(host.pool().as_fd(), &host.target(), false).unwrap();
    host.delete_pod(&["pool/films"]);
}

#[test]
#[ignore = "needs root"]
fn a_plain_bind_takes_no_later_disk_with_it() {
    let host = Host::new();
    subpath::prepare(&host.0, "pool", &host.target()).unwrap();
    host.add_disk("pool/before-a-restart");
    subpath::prepare(&host.0, "pool", &host.target()).unwrap();
    host.add_disk("pool/later");
    host.delete_pod(&["pool/films", "pool/before-a-restart", "pool/later"]);
}

#[test]
#[ignore = "needs root"]
fn files_beneath_a_mount_point_are_found_and_kept() {
    let host = Host::new();
    subpath::prepare(&host.0, "pool", &host.target()).unwrap();
    let beneath = host.target().join("films/2020");
    fs::create_dir(&beneath).unwrap();
    let films = host.0.join("pool/films");
    assert!(!hides_files(&films).unwrap());

    fs::write(beneath.join("lost"), "").unwrap();
    host.delete_pod(&["pool/films"]);
    assert!(hides_files(&films).unwrap());
}
