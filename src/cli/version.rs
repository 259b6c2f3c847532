//! `sampan version`.

use clap::{ArgMatches, Command};

/// Our version, the API level that clients see, and the commit if it is known. `install.sh` and `sampan upgrade` read it, also
/// those of other releases.
pub(crate) const VERSION: &str = concat!(
    env!("CARGO_PKG_VERSION"),
    " (Kubernetes v",
    sampan_api::kubernetes_version!(),
    ")",
    env!("COMMIT_SUFFIX")
);

pub(crate) fn cli() -> Command {
    Command::new("version").about("Print the version")
}

pub(crate) fn run(_: &ArgMatches) -> anyhow::Result<()> {
    crate::print::say(format_args!("sampan {VERSION}"));
    Ok(())
}
