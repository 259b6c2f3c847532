//! `sampan server`: the control plane and, unless it is disabled, an agent.

use clap::{ArgMatches, Command};
use sampan_config::Role;

pub(crate) fn cli() -> Command {
    crate::options::command("server", Role::Server)
        .about("Run the control plane and a node")
.long_about("Run the control plane and, unless --disable-agent is given, a node.\n\nEvery option is also an environment variable and a key of the configuration file; a flag overrides both.")
        .arg(crate::options::check_only())
}

pub(crate) fn run(matches: &ArgMatches) -> anyhow::Result<()> {
    let settings = crate::options::settings(matches, Role::Server)?;
    crate::options::export_variables(&settings)?;
    if crate::options::is_check_only(matches) {
        return crate::options::run_check(settings, sampan_daemon::check_server);
    }
    if settings.cluster_reset {
        crate::irreversible::ask("server", matches)?;
    }
    if let Some(file) = &settings.cluster_reset_restore_path {
        return crate::restore::at_reset(&settings, file);
    }
    sampan_daemon::run_server(settings)
}
