//! The next steps to print for the user.

use crate::Migration;
use crate::migration::MigrationScope;

/// No machine may run Sampan while another still runs k3s: both clusters would start the same Pods.
pub fn several_nodes(migration: &Migration) -> String {
    let nodes = |wanted: bool| {
        let others = migration
            .other_nodes()
            .filter(|(_, is_server)| *is_server == wanted);
        Vec::from_iter(others.map(|(name, _)| name.as_str())).join(", ")
    };
    let (servers, agents) = (nodes(true), nodes(false));
    let mut steps = vec!["Put this executable at the same path on every machine, and read what `sudo sampan migrate --check` says there.".to_owned()];
    if migration.part != MigrationScope::Cluster {
        steps.push(
            "Run `sudo sampan migrate` on the first server: it prints the steps for all machines."
                .to_owned(),
        );
        return numbered("This machine is one node of several", &steps);
    }
    if !agents.is_empty() {
        steps.push(format!("On each agent ({agents}), copy its configuration and images:\n       sudo sampan migrate --no-start"));
    }
    if !servers.is_empty() {
        steps.push(format!("On each other server ({servers}), the same:\n       sudo sampan migrate --no-start --join {}", migration.url()));
    }
    steps.push("On this server, copy the cluster. Later changes to k3s's objects do not carry over:\n       sudo sampan migrate --no-start".to_owned());
    steps.extend(switch_over(migration));
    numbered("A cluster of several nodes is migrated in steps", &steps)
}

/// After `--no-start`.
pub fn remaining(migration: &Migration) -> String {
    numbered("k3s still runs. To switch over", &switch_over(migration))
}

fn switch_over(migration: &Migration) -> Vec<String> {
    let disable = migration.service.disable_line();
    if !migration.has_other_nodes() {
        return vec![
            format!(
                "Stop k3s for good, and end its containers with a reboot:\n       {disable} && sudo reboot"
            ),
            "Start Sampan:\n       sudo sampan install server".to_owned(),
        ];
    }
    let token = migration.data_dir.join("server/token");
    let mut steps = vec![
        format!(
            "On every machine, stop k3s for good (an agent's service is usually k3s-agent), and end its containers with a reboot:\n       {disable} && sudo reboot"
        ),
        "On the first server:\n       sudo sampan install server".to_owned(),
    ];
    if migration.part == MigrationScope::Server
        || migration.other_nodes().any(|(_, is_server)| *is_server)
    {
        steps.push(format!("On each other server, with the new token in {} of the first:\n       sudo sampan install server --token=TOKEN", token.display()));
    }
    if migration.part == MigrationScope::Agent
        || migration.other_nodes().any(|(_, is_server)| !is_server)
    {
        steps.push("On each agent, which keeps its token, its name and its volumes:\n       sudo sampan install agent".to_owned());
    }
    steps
}

fn numbered(title: &str, steps: &[String]) -> String {
    // Nothing is on PATH before the installation.
    let executable = std::env::current_exe().unwrap_or_else(|_| "./sampan".into());
    let quoted = sampan_util::text::shell_word(&executable.to_string_lossy());
    let steps = steps
        .iter()
        .map(|step| step.replace("sudo sampan ", &format!("sudo {quoted} ")));
    let lines = (1..)
        .zip(steps)
        .map(|(number, step)| format!("\n  {number}. {step}"));
    format!("{title}:{}", String::from_iter(lines))
}

pub fn going_back(migration: &Migration) -> String {
    format!(
        "To go back to k3s, with its objects as they were and the volumes as they are then:\n  sudo sampan uninstall\n  {}",
        migration.service.enable_line()
    )
}

pub fn uninstaller_warning(migration: &Migration) -> String {
    let count = match migration.endangered_volumes() {
        0 => String::new(),
        count => format!(" ({count} in this cluster)"),
    };
    format!(
        "WARNING: k3s's uninstaller deletes {}, and with it the volumes there{count}, which Sampan goes on using. \
         Read \"Removing k3s\" in docs/migrating-from-k3s.md before you run it.",
        migration.k3s_data_dir.display()
    )
}
