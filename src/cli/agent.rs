//! `sampan agent`: a node that joins a server.

use clap::{ArgMatches, Command};
use sampan_config::Role;

pub(crate) fn cli() -> Command {
    crate::options::command("agent", Role::Agent)
        .about("Run a node that joins a server")
.long_about("Run a node that joins a server: kubelet, service proxy, Pod network and DNS.\n\nEvery option is also an environment variable and a key of the configuration file; a flag overrides both.")
        .arg(crate::options::check_only())
}

pub(crate) fn run(matches: &ArgMatches) -> anyhow::Result<()> {
    let settings = crate::options::settings(matches, Role::Agent)?;
    crate::options::export_variables(&settings)?;
    if crate::options::is_check_only(matches) {
        return crate::options::run_check(settings, sampan_daemon::check_agent);
    }
    sampan_daemon::run_agent(settings)
}
