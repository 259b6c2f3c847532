//! One node, with everything that a kubelet does for Pods, seen through kubectl.
//!
//! A scenario is a function and an entry of [`SCENARIOS`]. It has its own namespace, runs beside the others on a shared
//! node, and is the test `node::kubelet::scenario::NAME`.

mod claims;
mod controllers;
mod crun;
mod devices;
mod docker;
mod external_volumes;
mod host;
mod isolation;
mod layers;
mod lifecycle;
mod network;
mod pod_features;
mod probes;
mod pulls;
mod resources;
mod rude_clients;
mod scene;
mod security;
mod shims;
mod static_pods;
mod streams;
mod usage;
mod volumes;

use crate::support::netns::{self, Namespace};
use crate::support::process::{ANY_DISK, Sampan};
use crate::support::scenarios::{Batch, catch, scenarios};
use crate::support::{Scratch, image};
use scene::Scene;

pub(crate) const IMAGE: &str = "sampan.test/node:1";
/// Scenarios wait more than they compute.
const BESIDE: usize = 8;

type Scenario = fn(&Scene<'_>);

scenarios! {
    run with run_scenarios;

    /// The slowest first.
    const SCENARIOS: [Scenario] = [
        cron_job => controllers::cron_job,
        crash_loop => lifecycle::crash_loop,
        restart_policies => lifecycle::restart_policies,
        init_containers => lifecycle::init_containers,
        image_collection => pulls::collection,
        pull_policies => pulls::policies,
        pull_credentials => pulls::credentials,
        shared_shim => shims::shared,
        storage_limits => usage::storage_limits,
        deleted_log => usage::deleted_log,
        usage_metrics => usage::metrics,
        kubelet_metrics => usage::kubelet_metrics,
        nfs => external_volumes::nfs,
        block_device => external_volumes::block_device,
        replugged_device => devices::replugged,
        restart_all => pod_features::restart_all,
        resize_forms => pod_features::resize_forms,
        file_key_ref => pod_features::file_key_ref,
        udp_flows => network::udp_flows,
        sidecars => lifecycle::sidecars,
        termination_messages => lifecycle::termination_messages,
        graceful_end => lifecycle::graceful_end,
        old_clients => lifecycle::old_clients,
        stop_signal_of_image => lifecycle::stop_signal_of_image,
        failed_post_start => lifecycle::failed_post_start,
        deadline => lifecycle::deadline,
        liveness => probes::liveness,
        readiness => probes::readiness,
        startup => probes::startup,
        slow_start => probes::slow_start,
        grpc => probes::grpc,
        environment => volumes::environment,
        missing_references => volumes::missing_references,
        projected => volumes::projected,
        live_update => volumes::live_update,
        host_path => volumes::host_path,
        empty_dir => volumes::empty_dir,
        api_token => volumes::api_token,
        users => security::users,
        capabilities => security::capabilities,
        refusals => security::refusals,
        user_namespaces => isolation::user_namespaces,
        recursive_read_only => isolation::recursive_read_only,
        sysctls => security::sysctls,
        limits => resources::limits,
        resize => resources::resize,
        out_of_memory => resources::out_of_memory,
        host_port => network::host_port,
        host_namespaces => network::host_namespaces,
        names => network::names,
        logs => streams::logs,
        log_rotation => streams::log_rotation,
        log_collector => streams::log_collector,
        attach => streams::attach,
        anyhow_attached => streams::attach_anyhow,
        short_runs => streams::short_runs,
        hasty_clients => rude_clients::hasty,
        port_forward => streams::port_forward,
        protocols => streams::protocols,
        slow_reader => streams::slow_reader,
        terminal => streams::terminal,
        copy => streams::copy,
        debug => streams::debug,
        static_pods => static_pods::static_pods,
        daemon_set => controllers::daemon_set,
        job => controllers::job,
        stateful_set => controllers::stateful_set,
    ];

    /// These count the server's open files, so nothing runs beside them.
    const ALONE: [Scenario] = [
        stuck_input => rude_clients::stuck,
    ];
}

/// A server with its node, and a machine beside it.
pub(crate) struct Node {
    pub server: Sampan,
    pub itself: Namespace,
    pub outside: Namespace,
    pub scratch: Scratch,
}

impl Node {
    pub fn start(name: &str, options: &[&str]) -> Self {
        let scratch = Scratch::new(name);
        let [itself, outside] = netns::pair();
        image::write(&scratch.path().join("d/agent/images/node.tar"), &[IMAGE]);
        let server = Self::launch(&scratch, &itself, options);
        let node = Self {
            server,
            itself,
            outside,
            scratch,
        };
        node.wait_ready();
        node
    }

    pub fn launch(scratch: &Scratch, itself: &Namespace, options: &[&str]) -> Sampan {
        let mut all = vec![
            "--node-name=n".to_owned(),
            format!("--node-ip={}", itself.address),
            ANY_DISK.to_owned(),
            format!(
                "--write-kubeconfig={}",
                scratch.path().join("kubeconfig").display()
            ),
        ];
        all.extend(options.iter().map(|option| (*option).to_owned()));
        Sampan::start("server", scratch.path(), Some(itself), &all)
    }

    /// Where the node's own containerd listens.
    pub fn containerd_socket(&self) -> String {
        let config = self.server.data_dir.join("agent/containerd/config.toml");
        let text = std::fs::read_to_string(config).unwrap();
        let line = text
            .lines()
            .find_map(|line| line.strip_prefix("address = \""));
        line.unwrap().trim_end_matches('"').to_owned()
    }

    pub fn wait_ready(&self) {
        self.server.wait_until_ready("/api/v1/nodes/n");
    }
}

fn run_scenarios(batch: &Batch) {
    let node = Node::start(
        "node",
        &[
            "--kubelet-arg=container-log-max-size=64Ki",
            "--kubelet-arg=container-log-max-files=3",
            "--kubelet-arg=allowed-unsafe-sysctls=net.core.*",
            "--kubelet-arg=registry-timeout=3m",
            "--kubelet-arg=image-gc-high-threshold=2",
            "--kubelet-arg=image-gc-low-threshold=1",
            "--kubelet-arg=minimum-image-ttl-duration=20s",
        ],
    );
    let run = |name: &str, scenario: Scenario| {
        let scene = Scene::new(&node, &name.replace('_', "-"));
        match catch(|| scenario(&scene)) {
            Ok(()) => Ok(format!("{} checks", scene.checks())),
            Err(failure) => Err(format!("{failure}\n{}", scene.diagnostics())),
        }
    };
    batch.run(SCENARIOS, BESIDE, run);
    batch.run(ALONE, 1, run);
    batch.finish();
}
