//! The set-up that subcommands share when they talk to this machine's server.

use clap::ArgMatches;
use sampan_backup::trial;
use sampan_client::HttpsTransport;
use sampan_config::Settings;

use crate::options::Installation;
use crate::print;
use crate::status::ClientConfig;

/// The options that locate the server.
pub(crate) const SERVER_OPTIONS: &[&str] = &["data-dir", "bind-address", "https-listen-port"];

/// The settings of this machine. Invalid options are printed as warnings, and an unreadable file is an error.
///
/// Fails on a trial restore, which holds the real cluster's credentials for its repositories and notification targets.
pub(crate) fn settings(matches: &ArgMatches) -> anyhow::Result<Settings> {
    let settings = with_warnings(Installation::complete(matches)?);
    refuse_trial(&settings)?;
    Ok(settings)
}

pub(crate) fn refuse_trial(settings: &Settings) -> anyhow::Result<()> {
    anyhow::ensure!(
        !trial::is_active(&settings.data_dir)?,
        "nothing was changed: this machine holds a trial restore, which only reads. {}",
        trial::WAY_OUT
    );
    Ok(())
}

/// Like [`settings`], for a command that neither sends anything nor writes to a repository.
pub(crate) fn settings_for_trial_too(matches: &ArgMatches) -> anyhow::Result<Settings> {
    Ok(with_warnings(Installation::of(matches)?))
}

fn with_warnings(installation: Installation) -> Settings {
    for problem in installation.problems {
        print::warn(format_args!("sampan: warning: {problem}"));
    }
    installation.settings
}

/// Connects as the administrator. `command` goes into the user agent.
pub(crate) fn admin(settings: &Settings, command: &str) -> anyhow::Result<HttpsTransport> {
    sampan_backup::refuse_witness(&settings.data_dir)?;
    member(settings, command)
}

/// Connects to this machine's server or witness.
pub(crate) fn member(settings: &Settings, command: &str) -> anyhow::Result<HttpsTransport> {
    let client_config = ClientConfig::of(settings)?;
    anyhow::ensure!(
        !client_config.is_agent(),
        "this machine is an agent: run this on a server"
    );
    client_config.transport(&format!("sampan-{command}"))
}

/// Connections have a thread of their own: a server that shuts down waits for them, while `future` may block.
pub(crate) fn block_on<T>(future: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(1).enable_all().build()?;
    runtime.block_on(future)
}
