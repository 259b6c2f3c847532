//! Every kind of workload for real, and what happens to it when nodes leave and owners go.

mod batch;
mod lifetime;
mod migration;
mod nodes;
mod scaling;
mod sets;
mod storage;

use crate::support::cluster::Cluster;
use crate::support::scenarios::{Batch, scenarios};
use crate::support::{attempt, eventually, run};

/// Returns what it counted.
type Scenario = fn(&Space<'_>) -> String;

scenarios! {
    run with run_scenarios;

    /// These have a namespace each and run side by side.
    const SIDE_BY_SIDE: [Scenario] = [
        cronjob => batch::cron_jobs,
        podgc => lifetime::pod_garbage,
        daemonset => sets::daemon_sets,
        statefulset => sets::stateful_sets,
        job => batch::jobs,
        rollout => sets::rollouts,
        garbage => lifetime::garbage_collection,
        namespace => lifetime::namespace_deletion,
        autoscaler => scaling::autoscaler,
        storage => storage::volumes,
        late_volumes => storage::late_volumes,
        migration => migration::storage_versions,
    ];

    /// These take nodes away from the others, so they come afterwards.
    const IN_TURN: [Scenario] = [
        drain => nodes::drain,
        taint => nodes::taints,
    ];
}

fn run_scenarios(batch: &Batch) {
    let cluster = Cluster::start("work");
    let in_namespace = |name: &str, scenario: Scenario| {
        let name = name.replace('_', "-");
        cluster.kubectl(&format!("create namespace {name}"));
        Ok(scenario(&Space {
            cluster: &cluster,
            name: &name,
        }))
    };
    batch.run(SIDE_BY_SIDE, SIDE_BY_SIDE.len(), in_namespace);
    batch.run(IN_TURN, 1, in_namespace);
    batch.finish();
}

/// A namespace of the cluster.
struct Space<'a> {
    cluster: &'a Cluster,
    name: &'a str,
}

impl Space<'_> {
    fn kubectl(&self, arguments: &str) -> String {
        run(&mut self.command(arguments))
    }

    fn try_kubectl(&self, arguments: &str) -> Result<String, String> {
        attempt(&mut self.command(arguments))
    }

    fn command(&self, arguments: &str) -> std::process::Command {
        let server = &self.cluster.server;
        server.kubectl(&format!("-n {} {arguments}", self.name))
    }

    fn apply(&self, manifest: &str) {
        let file = format!("{}-{:?}.yaml", self.name, std::thread::current().id());
        let file = self.cluster.server.data_dir.with_file_name(file);
        std::fs::write(&file, manifest).unwrap();
        self.kubectl(&format!("apply -f {}", file.display()));
    }

    /// A jsonpath of one object or a list.
    fn get(&self, what: &str, path: &str) -> String {
        self.kubectl(&format!("get {what} -o jsonpath={path}"))
    }

    fn names(&self, what: &str) -> Vec<String> {
        let text = self.kubectl(&format!("get {what} -o name"));
        text.lines().map(str::to_owned).collect()
    }

    /// Until a jsonpath says this.
    fn becomes(&self, what: &str, path: &str, wanted: &str) {
        eventually(&format!("{path} of {what} becomes {wanted}"), || {
            let text = self.try_kubectl(&format!("get {what} -o jsonpath={path}"))?;
            if text == wanted { Ok(()) } else { Err(text) }
        });
    }

    fn count_becomes(&self, what: &str, count: usize) {
        eventually(&format!("{count} {what}"), || {
            let names = self.names(what);
            if names.len() == count {
                Ok(())
            } else {
                Err(names.join(" "))
            }
        });
    }
}
