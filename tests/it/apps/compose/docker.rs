//! Debian's Docker, running in a test machine's network namespace and in mount and PID namespaces of its own.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use serde_json::json;

use crate::support::netns::Namespace;
use crate::support::{attempt, eventually, tools};

/// A running dockerd. It ends with the test, as do its containers.
pub(super) struct Docker {
    /// `unshare`, whose child is the first process of the PID namespace.
    holder: Child,
    directory: PathBuf,
    cgroup: String,
}

impl Docker {
    /// Starts the daemon on `node`, with the DNS server and the registry of `laptop`.
    pub(super) fn start(directory: &Path, node: &Namespace, laptop: &Namespace) -> Self {
        assert!(
            programs().join("sbin/dockerd").exists(),
            "Docker is not unpacked: run tests/tools/need"
        );
        fs::create_dir_all(directory).unwrap();
        let plugins = programs().join("libexec/docker/cli-plugins");
        let config = json!({"cliPluginsExtraDirs": [plugins]});
        fs::write(directory.join("config.json"), config.to_string()).unwrap();
        let resolver = format!("nameserver {}\n", laptop.address);
        fs::write(directory.join("resolv.conf"), resolver).unwrap();

        let cgroup = format!("st{}-docker-{}", std::process::id(), node.address);
        let log = File::create(directory.join("log")).unwrap();
        let holder = node
            .command("unshare")
            .args(["--mount", "--pid", "--kill-child", "--mount-proc"])
            .args(["sh", "-c", include_str!("dockerd.sh"), "dockerd.sh"])
            .arg(directory)
            .arg(format!("--cgroup-parent=/{cgroup}"))
            .arg(format!("--insecure-registry={}:5000", laptop.address))
            .env_clear()
            .env("PATH", search_path())
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        let docker = Self {
            holder,
            directory: directory.to_owned(),
            cgroup,
        };

        eventually("Docker answers", || {
            let mut version = Command::new(programs().join("bin/docker"));
            attempt(docker.point_at(&mut version).arg("version"))
        });
        docker
    }

    /// Replaces a command's environment, so that no variable or context leads it to another Docker.
    pub(super) fn point_at<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        let host = format!("unix://{}/socket", self.directory.display());
        command
            .env_clear()
            .env("PATH", search_path())
            .env("DOCKER_HOST", host)
            .env("DOCKER_CONFIG", &self.directory)
    }

    /// The control groups that Docker made, for version 1 and 2 of the hierarchy.
    fn cgroups(&self) -> Vec<PathBuf> {
        let root = Path::new("/sys/fs/cgroup");
        let controllers = fs::read_dir(root).into_iter().flatten().flatten();
        let parents = controllers.map(|entry| entry.path()).chain([root.into()]);
        let cgroups = parents.map(|parent| parent.join(&self.cgroup));
        cgroups.filter(|cgroup| cgroup.exists()).collect()
    }
}

impl Drop for Docker {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = fs::read_to_string(self.directory.join("log")).unwrap_or_default();
            eprintln!("--- Docker's log:\n{log}");
        }

        // Killing the first process, and not its parent, makes `wait` return only when the whole namespace has ended.
        let id = self.holder.id();
        let first = fs::read_to_string(format!("/proc/{id}/task/{id}/children"));
        let kill = |pid: String| attempt(Command::new("kill").args(["-KILL", pid.trim()])).ok();
        if first.ok().and_then(kill).is_none() {
            let _killed = self.holder.kill();
        }
        let _waited = self.holder.wait();

        for cgroup in self.cgroups() {
            let _removed = Command::new("find")
                .arg(cgroup)
                .args(["-depth", "-type", "d", "-delete"])
                .output();
        }
    }
}

/// The `/usr` of the unpacked packages, which also has nginx.
pub(super) fn programs() -> PathBuf {
    tools().join("docker/usr")
}

fn search_path() -> String {
    format!(
        "{0}/bin:{0}/sbin:{1}/busybox/bin:{2}:/usr/sbin:/sbin",
        programs().display(),
        tools().display(),
        std::env::var("PATH").unwrap()
    )
}
