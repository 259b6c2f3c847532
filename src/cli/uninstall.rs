//! `sampan uninstall`: reverts all changes to this machine.

use clap::{Arg, ArgAction, ArgMatches, Command};
use sampan_uninstall::{Detail, Request};

use crate::{confirm, print};

const DRY_RUN: &str = "dry-run";
const PURGE: &str = "purge";
const YES: &str = "yes";
const DATA_DIR: &str = "data-dir";

pub(crate) fn cli() -> Command {
    let switch = |name: &'static str, help: &'static str| {
        Arg::new(name)
            .long(name)
            .action(ArgAction::SetTrue)
            .help(help)
    };
    Command::new("uninstall")
        .about("Remove sampan from this machine")
.long_about("Stop sampan and its containers and revert every change to this machine; the data directory stays unless --purge is given")
        .arg(switch(DRY_RUN, "Print the steps without performing them"))
        .arg(switch(
            PURGE,
            "Remove the data directory too: the cluster's objects, images, volumes",
        ))
        .arg(switch(YES, "Do not ask for confirmation, which --purge does on a terminal").short('y'))
        .arg(
            Arg::new(DATA_DIR)
                .long(DATA_DIR)
                .value_name("DIR")
                .help("Directory that holds all state of this node [env: SAMPAN_DATA_DIR] [default: as installed, else /var/lib/sampan]"),
        )
}

pub(crate) fn run(matches: &ArgMatches) -> anyhow::Result<()> {
    let request = Request {
        data_dir: matches
            .get_one::<String>(DATA_DIR)
            .map(Into::into)
            .or_else(|| std::env::var_os("SAMPAN_DATA_DIR").map(Into::into)),
        dry_run: matches.get_flag(DRY_RUN),
        purge: matches.get_flag(PURGE),
        detail: if print::is_terminal() {
            Detail::Leftovers
        } else {
            Detail::EveryStep
        },
    };
    let confirm = |destroyed: &[String]| {
        if matches.get_flag(YES) || !confirm::is_interactive() {
            return Ok(());
        }
        confirm::ask(
            "This stops all containers, and deletes for good:",
            destroyed,
        )
    };
    sampan_uninstall::run(&request, &confirm, &mut |line| print::say(line))
}
