//! `sampan stop-all`: stops all that runs on this machine, and keeps the data and the installation.

use clap::{ArgMatches, Command};

use crate::options::{Installation, local_command};
use crate::print;

pub(crate) fn cli() -> Command {
    local_command("stop-all", &["data-dir"])
        .about("Stop sampan and all its containers, and keep the data")
        .long_about(
            "Stop sampan and its containers, release replicated volumes, and remove mounts, links and rules, so that the data's \
             disk can be unmounted. The data stays, and the service starts again at boot",
        )
}

pub(crate) fn run(matches: &ArgMatches) -> anyhow::Result<()> {
    let data_dir = Installation::of(matches)?.settings.data_dir;
    sampan_uninstall::stop_all(&data_dir, &mut |line| print::say(line))
}
