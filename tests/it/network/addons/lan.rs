//! Machines on one switch, with no way out.

use crate::support::cluster::{IMAGE, wait_ready};
use crate::support::netns::{self, Namespace};
use crate::support::process::{ANY_DISK, Sampan};
use crate::support::{Scratch, attempt, image, run};

/// The test image stands in for it.
const TOUR_IMAGE: &str = "busybox:1.37";

/// Machine `n` has the addresses 10.98.0.`n+1` and fd98::`n+1`, and the node name `a`, `b`, …
pub struct Lan {
    pub machines: Vec<Namespace>,
    /// The first holds the bridge.
    far_ends: Vec<Namespace>,
    pub scratch: Scratch,
}

fn shell(namespace: &Namespace, line: &str) {
    run(namespace.command("sh").args(["-ec", line]));
}

impl Lan {
    pub fn new(name: &str, size: usize) -> Self {
        let (mut machines, far_ends): (Vec<_>, Vec<_>) =
            (0..size).map(|_| netns::pair().into()).unzip();
        let switch: &Namespace = &far_ends[0];
        shell(
            switch,
            "ip link add switch type bridge; ip link set switch up",
        );
        for (index, (machine, far)) in machines.iter_mut().zip(&far_ends).enumerate() {
            let host = index + 1;
            machine.address = format!("10.98.0.{host}");
            shell(
                machine,
                &format!(
                    "ip -4 addr flush eth0; ip addr add 10.98.0.{host}/24 dev eth0; ip addr add fd98::{host}/64 dev eth0 nodad"
                ),
            );
            shell(
                far,
                &format!(
                    "ip addr flush eth0; ip link set eth0 down; ip link set eth0 name port{index} netns {}",
                    switch.path()
                ),
            );
            shell(switch, &format!("ip link set port{index} master switch up"));
        }
        Self {
            machines,
            far_ends,
            scratch: Scratch::new(name),
        }
    }

    /// The machine's link stays up, so only silence shows that it is cut off.
    pub fn connect(&self, index: usize, is_connected: bool) {
        let master = if is_connected {
            "master switch"
        } else {
            "nomaster"
        };
        shell(
            &self.far_ends[0],
            &format!("ip link set port{index} {master}"),
        );
    }

    /// The last machine, which runs no node.
    pub fn client(&self) -> &Namespace {
        &self.machines[self.machines.len() - 1]
    }

    /// Standard output of a shell line on the client.
    pub fn on_client(&self, line: &str) -> Result<String, String> {
        attempt(
            self.client()
                .command("sh")
                .args(["-c", line])
                .current_dir(self.scratch.path()),
        )
    }

    /// Puts the test image where the nodes will import it.
    pub fn with_image(self) -> Self {
        let archive = |index| {
            self.scratch
                .path()
                .join(node_name(index))
                .join("d/agent/images/web.tar")
        };
        image::write(&archive(0), &[IMAGE, TOUR_IMAGE]);
        for index in 1..self.machines.len() - 1 {
            std::fs::create_dir_all(archive(index).parent().unwrap()).unwrap();
            std::fs::copy(archive(0), archive(index)).unwrap();
        }
        self
    }

    pub fn server(&self, index: usize, options: &[&str]) -> Sampan {
        let kubeconfig = self
            .scratch
            .path()
            .join(node_name(index))
            .join("kubeconfig");
        let kubeconfig = format!("--write-kubeconfig={}", kubeconfig.display());
        let server = self.start("server", index, &[options, &[&kubeconfig]].concat());
        wait_ready(&server, &node_name(index));
        server
    }

    /// Joins the server on machine 0.
    pub fn agent(&self, index: usize, server: &Sampan) -> Sampan {
        let agent = self.agent_alone(index, server);
        wait_ready(server, &node_name(index));
        agent
    }

    /// Does not wait for the server, which may be down.
    pub fn agent_alone(&self, index: usize, server: &Sampan) -> Sampan {
        self.agent_with(index, server, &[])
    }

    /// Like [`Self::agent_alone`], with further options.
    pub fn agent_with(&self, index: usize, server: &Sampan, options: &[&str]) -> Sampan {
        let token = format!(
            "--token-file={}",
            server.data_dir.join("server/node-token").display()
        );
        let joining = ["--server=https://10.98.0.1", &token];
        self.start("agent", index, &[&joining, options].concat())
    }

    fn start(&self, role: &str, index: usize, options: &[&str]) -> Sampan {
        let folder = self.scratch.path().join(node_name(index));
        let mut all = vec![
            format!("--node-name={}", node_name(index)),
            ANY_DISK.to_owned(),
            // Standby images stay below the lower one.
            "--kubelet-arg=image-gc-high-threshold=100".to_owned(),
            "--kubelet-arg=image-gc-low-threshold=99".to_owned(),
        ];
        all.extend(options.iter().map(|option| (*option).to_owned()));
        Sampan::start(role, &folder, Some(&self.machines[index]), &all)
    }
}

fn node_name(index: usize) -> String {
    ["a", "b", "c", "d"][index].to_owned()
}
