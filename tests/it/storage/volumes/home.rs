//! One server beside a NAS.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use serde_json::json;

use super::{PASSWORD, claim, path_of, sampan};
use crate::support::cluster::{IMAGE, wait_ready};
use crate::support::process::{ANY_DISK, Sampan};
use crate::support::{Scratch, attempt, eventually, image, netns, run};

pub(super) struct Home {
    pub(super) machines: [netns::Namespace; 2],
    scratch: Scratch,
}

impl Home {
    pub(super) fn new(name: &str) -> Self {
        Self {
            machines: netns::pair(),
            scratch: Scratch::new(name),
        }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    fn environment(&self) -> [(String, String); 1] {
        [(
            "PATH".to_owned(),
            format!(
                "{}:{}",
                self.path("bin").display(),
                std::env::var("PATH").unwrap()
            ),
        )]
    }

    pub(super) fn start(&self) -> Sampan {
        image::write(&self.path("a/d/agent/images/web.tar"), &[IMAGE]);
        let server = self.start_on(0, &["--node-name=a"]);
        wait_ready(&server, "a");
        server
    }

    /// No backup runs on the schedule.
    pub(super) fn start_on(&self, index: usize, more: &[&str]) -> Sampan {
        let (directory, machine) = (self.path(["a", "b"][index]), &self.machines[index]);
        fs::create_dir_all(&directory).unwrap();
        let mut options = vec![
            ANY_DISK.to_owned(),
            "--etcd-snapshot-schedule-cron=0 0 29 2 *".to_owned(),
            format!("--node-ip={}", machine.address),
            format!("--write-kubeconfig={}/kubeconfig", directory.display()),
        ];
        options.extend(more.iter().map(|option| (*option).to_owned()));
        Sampan::start_with(
            "server",
            &directory,
            Some(machine),
            &options,
            &self.environment(),
        )
    }

    /// With the credentials of all repositories.
    pub(super) fn command(&self, server: &Sampan, arguments: &str) -> Command {
        let mut command = sampan(server, arguments);
        command.envs(self.environment()).envs([
            ("RESTIC_PASSWORD", PASSWORD),
            ("RESTIC_REST_USERNAME", "me"),
            ("RESTIC_REST_PASSWORD", "p@ss/word"),
        ]);
        command
    }

    pub(super) fn succeed(&self, server: &Sampan, arguments: &str) -> String {
        eventually(arguments, || {
            attempt(&mut self.command(server, arguments))
                .inspect_err(|error| println!("{arguments}: {error}"))
        })
    }
}

pub(crate) struct SmallDisk(pub(super) PathBuf);

impl SmallDisk {
    pub(crate) fn mount(path: PathBuf, size: &str) -> Self {
        fs::create_dir(&path).unwrap();
        run(Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={size}"), "tmpfs"])
            .arg(&path));
        Self(path)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("--lazy").arg(&self.0).status());
    }
}

/// Returns the directory of a new claim.
pub(super) fn provision(server: &Sampan, name: &str, node: &str) -> PathBuf {
    let mut claim = claim(name);
    claim["metadata"]["annotations"] = json!({"volume.kubernetes.io/selected-node": node});
    server.apply(&claim.to_string());
    path_of(server, name)
}

pub(super) fn wait_for_file(path: PathBuf) -> String {
    eventually("the file is back", || {
        fs::read_to_string(&path).map_err(|error| error.to_string())
    })
}
