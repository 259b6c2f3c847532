//! `sampan upgrade`: replaces the executable behind a health gate, and rolls back if the gate fails.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Arg, ArgAction, ArgMatches, Command, ValueHint};
use sampan_backup::Capture;
use sampan_client::HttpsTransport;
use sampan_config::Settings;
use sampan_config::units;
use sampan_daemon::components::Disabled;
use sampan_upgrade::command::{
    ALLOW_DOWNGRADE, ALLOW_UNSIGNED, CHECK, Host, Options, Printer, ROLLOUT,
};
use sampan_upgrade::{cluster, local};

use crate::status::ClientConfig;
use crate::{connection, print};

const SOURCE: &str = "FILE|URL";
const SHA256: &str = "sha256";
const TIMEOUT: &str = "timeout";
const CLUSTER: &str = "cluster";
const BATCH: &str = "batch";
const RUNTIME: &str = "runtime";
/// Hidden: the service has started this for an order, which names this release.
const ORDER: &str = "order";
/// Hidden: for a kept `k3s.sh`, which has downloaded the checksums of a release and their signature into this directory.
const VERIFY_SIGNATURE: &str = "verify-signature";

pub(crate) fn cli() -> Command {
    let duration = |text: &str| {
        let parsed = units::duration(text);
        let range = Duration::from_secs(1)..=Duration::from_secs(20 * 60);
        let valid = parsed.filter(|timeout| range.contains(timeout));
        valid.ok_or("expected a duration from 1s to 20m")
    };
    let switch = |name| Arg::new(name).long(name).action(ArgAction::SetTrue);
    Command::new("upgrade")
        .about("Upgrade this machine or the cluster; roll back on failure")
.long_about("Back up, restart with a new executable and check the node; roll back if that fails. Containers keep running")
        .args([
            Arg::new(SOURCE).value_hint(ValueHint::AnyPath).help(
                "The new executable, plain or gzipped, or a release directory [default: on an agent the server's executable, \
                 on a server the one that runs this command]",
            ),
            switch(CLUSTER)
                .requires(SOURCE)
                .help("On a server: upgrade all servers, then all agents; stop at the first failure"),
            Arg::new(BATCH)
                .long(BATCH)
                .value_name("COUNT")
                .requires(CLUSTER)
                .value_parser(clap::value_parser!(u16).range(1..))
                .help("With --cluster: once one agent has upgraded successfully, upgrade this many agents at a time [default: 1]"),
            switch(RUNTIME)
                .conflicts_with(CLUSTER)
                .help("Switch this machine from the host's containerd and runc to those of the release, also for later upgrades"),
            crate::options::dry_run(CHECK)
                .help("Verify the new executable, the quorum and this node's health, but do not upgrade"),
            Arg::new(SHA256)
                .long(SHA256)
                .value_name("CHECKSUM")
                .help("Expected SHA-256 of the file [default: from SHA256SUMS beside it]; a URL needs one of the two"),
            Arg::new(TIMEOUT)
                .long(TIMEOUT)
                .value_name("DURATION")
                .default_value("2m")
                .value_parser(duration)
                .help("Timeout of the health check, counted from when the node is ready"),
            switch(ALLOW_UNSIGNED).help("Do not require a signature, even if this machine has a release signing key (/etc/sampan/release.pub)"),
            switch(ALLOW_DOWNGRADE).help("Accept an older version, which a machine with a release signing key otherwise refuses"),
            switch(ROLLOUT).hide(true),
            Arg::new(ORDER).long(ORDER).hide(true).conflicts_with(SOURCE),
            Arg::new(VERIFY_SIGNATURE).long(VERIFY_SIGNATURE).hide(true).exclusive(true),
        ])
}

pub(crate) fn run(matches: &ArgMatches) -> anyhow::Result<()> {
    sampan_installer::restrict_umask();
    let printer = Printer {
        say: print::say,
        warn: print::warn,
    };
    printer.install();
    if let Some(directory) = matches.get_one::<String>(VERIFY_SIGNATURE) {
        return local::verify_signature(Path::new(directory));
    }

    let options = Options {
        source: matches.get_one(SOURCE).cloned(),
        sha256: matches.get_one(SHA256).cloned(),
        order: matches.get_one(ORDER).cloned(),
        timeout: *matches.get_one(TIMEOUT).context("no timeout")?,
        batch_size: matches.get_one(BATCH).copied().unwrap_or(1),
        is_check: matches.get_flag(CHECK),
        is_rollout: matches.get_flag(ROLLOUT) || matches.contains_id(ORDER),
        with_runtime: matches.get_flag(RUNTIME),
        allow_unsigned: matches.get_flag(ALLOW_UNSIGNED),
        allow_downgrade: matches.get_flag(ALLOW_DOWNGRADE),
    };
    if matches.get_flag(CLUSTER) {
        connection::block_on(cluster::run(&ThisMachine, &options))
    } else {
        connection::block_on(local::run(&ThisMachine, &options))
    }
}

struct ThisMachine;

impl Host for ThisMachine {
    fn settings(&self, data_dir: &Path) -> anyhow::Result<Settings> {
        let mut settings = crate::tools::node_settings()?;
        settings.data_dir = data_dir.to_owned();
        // A rollback restores a backup, which would be a real server.
        connection::refuse_trial(&settings)?;
        Ok(settings)
    }

    fn is_agent(&self, settings: &Settings) -> anyhow::Result<bool> {
        Ok(ClientConfig::of(settings)?.is_agent())
    }

    fn connect(&self, settings: &Settings) -> anyhow::Result<HttpsTransport> {
        ClientConfig::of(settings)?.transport("sampan-upgrade")
    }

    fn connect_as_admin(&self, settings: &Settings) -> anyhow::Result<HttpsTransport> {
        connection::admin(settings, "upgrade")
    }

    fn disabled(&self, settings: &Settings) -> impl Fn(&str) -> bool + Sync {
        Disabled::lookup(settings)
    }

    async fn capture(&self, settings: &Settings) -> anyhow::Result<Capture> {
        crate::backup::capture(settings).await
    }
}

#[cfg(test)]
mod tests {
    use sampan_api::kinds::skew;
    use sampan_upgrade::unserved::minor_in;

    #[test]
    fn the_minor_is_read_from_this_release_and_earlier_ones() {
        assert_eq!(minor_in("sampan 0.3.0 (Kubernetes v1.36)"), Some(36));
        assert_eq!(minor_in(crate::version::VERSION), Some(skew::MINOR));
    }
}
