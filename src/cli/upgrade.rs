//! `sampan upgrade`: replaces the executable behind a health gate, and rolls back if the gate fails.

mod cluster;
mod download;
mod machines;
mod policy;
mod quorum;
mod runtime;
mod source;
mod staged;
mod unserved;
mod waiting;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::{Arg, ArgAction, ArgMatches, Command, ValueHint};
use sampan_client::{Client, HttpsTransport};
use sampan_cluster::release::{self, checksum};
use sampan_config::Settings;
use sampan_duration::Syntax;
use sampan_installer::environment::RELEASE_KEY;
use sampan_installer::runtime::Candidate;
use sampan_installer::signature::{Keys, version_in};
use sampan_installer::{Error, Upgrade};
use sampan_ops::backup;
use sampan_ops::upgrade::order::{Subject, TRIAL_ANNOTATION};
use sampan_ops::upgrade::{self, attempt::Attempts, gate::Gate};
use tokio::signal::unix::{SignalKind, signal};

use self::policy::{Index, Policy};
use self::source::{Choice, Source};
use self::staged::Staged;
use crate::status::ClientConfig;
use crate::{connection, print};

const SOURCE: &str = "FILE|URL";
const CHECK: &str = "check";
const SHA256: &str = "sha256";
const TIMEOUT: &str = "timeout";
const CLUSTER: &str = "cluster";
const BATCH: &str = "batch";
const RUNTIME: &str = "runtime";
const ALLOW_UNSIGNED: &str = "allow-unsigned";
const ALLOW_DOWNGRADE: &str = "allow-downgrade";
/// Hidden: this is the first server of a cluster upgrade.
const ROLLOUT: &str = "rollout";
/// Hidden: the service has started this for an order, which names this release.
const ORDER: &str = "order";
/// Hidden: for a kept `k3s.sh`, which has downloaded the checksums of a release and their signature into this directory.
const VERIFY_SIGNATURE: &str = "verify-signature";
/// Begins the line that tells a cluster upgrade that a machine's download is over. Released versions print it too.
const VALIDATED: &str = "the new executable is";
const STAGING: &str = "release.new";
const RETRY_QUIETLY: Duration = Duration::from_secs(5);
/// For the gate that the installed executable must pass, before the upgrade and after a rollback.
const BASELINE_TIMEOUT: Duration = Duration::from_secs(120);
const BACKUP_KIND: &str = "upgrade";
const BACKUP_RETENTION: usize = 3;

pub(crate) fn cli() -> Command {
    let duration = |text: &str| {
        let parsed = sampan_duration::parse(text, Syntax::Extended).ok();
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
                .help("With --cluster: once a first agent has passed, upgrade this many agents at a time [default: 1]"),
            switch(RUNTIME)
                .conflicts_with(CLUSTER)
                .help("Switch this machine from the host's containerd and runc to those of the release, also for later upgrades"),
            switch(CHECK)
                .help("Verify the new executable, the quorum and this node's health, but do not upgrade"),
            Arg::new(SHA256)
                .long(SHA256)
                .value_name("CHECKSUM")
                .help("Expected SHA-256 of the file [default: from SHA256SUMS beside it, which a URL needs]"),
            Arg::new(TIMEOUT)
                .long(TIMEOUT)
                .value_name("DURATION")
                .default_value("2m")
                .value_parser(duration)
                .help("Time that the health gate may take once the node is ready"),
            switch(ALLOW_UNSIGNED).help("Do not require a signature, although this machine knows a key (/etc/sampan/release.pub)"),
            switch(ALLOW_DOWNGRADE).help("Accept an older version, although this machine knows a key"),
            switch(ROLLOUT).hide(true),
            Arg::new(ORDER).long(ORDER).hide(true).conflicts_with(SOURCE),
            Arg::new(VERIFY_SIGNATURE).long(VERIFY_SIGNATURE).hide(true).exclusive(true),
        ])
}

fn say(line: String) {
    print::say(format_args!("sampan: {line}"));
}

pub(crate) fn run(matches: &ArgMatches) -> anyhow::Result<()> {
    sampan_installer::restrict_umask();
    if let Some(directory) = matches.get_one::<String>(VERIFY_SIGNATURE) {
        return verify_signature(Path::new(directory));
    }
    if matches.get_flag(CLUSTER) {
        return cluster::run(matches);
    }
    let result = upgrade_machine(matches);
    match sampan_ops::uninstall::installed_data_dir().filter(|_| matches.contains_id(ORDER)) {
        Some(data_dir) => {
            let recorded = Attempts::new(&data_dir).end(result.is_ok());
            result.and(recorded)
        }
        None => result,
    }
}

/// Accepts a release that is signed with one of the caller's keys and is no older than this executable.
fn verify_signature(directory: &Path) -> anyhow::Result<()> {
    let keys = std::env::var(RELEASE_KEY).unwrap_or_default();
    let policy = Policy {
        keys: Some(Keys::parse(&keys, "the release key")?),
        installed: env!("CARGO_PKG_VERSION").parse().ok(),
        ..Policy::default()
    };
    let index = Index {
        sums: Some(std::fs::read(directory.join(release::SUMS))?),
        signature: Some(std::fs::read_to_string(directory.join(release::SIGNATURE))?),
    };
    policy.signed_checksums(&index)?;
    Ok(())
}

fn settings(upgrade: &Upgrade) -> anyhow::Result<Settings> {
    let mut settings = crate::tools::node_settings()?;
    settings.data_dir = upgrade.data_dir().to_owned();
    // A rollback restores a backup, which would be a real server.
    crate::connection::refuse_trial(&settings)?;
    Ok(settings)
}

fn policy(matches: &ArgMatches, upgrade: &Upgrade) -> anyhow::Result<Policy> {
    let running = || env!("CARGO_PKG_VERSION").parse().ok();
    Ok(Policy {
        keys: Keys::installed()?,
        installed: upgrade.installed_version().or_else(running),
        sha256: matches.get_one(SHA256).cloned(),
        allow_unsigned: matches.get_flag(ALLOW_UNSIGNED),
        allow_downgrade: matches.get_flag(ALLOW_DOWNGRADE),
    })
}

fn timeout(matches: &ArgMatches) -> Duration {
    *matches.get_one(TIMEOUT).unwrap_or(&BASELINE_TIMEOUT)
}

fn is_rollout(matches: &ArgMatches) -> bool {
    matches.get_flag(ROLLOUT) || matches.contains_id(ORDER)
}

fn is_same(first: &Path, second: &Path) -> anyhow::Result<bool> {
    let compare = || {
        std::io::Result::Ok(
            first.metadata()?.len() == second.metadata()?.len()
                && checksum(first)? == checksum(second)?,
        )
    };
    compare().with_context(|| {
        format!(
            "cannot compare {} with {}",
            first.display(),
            second.display()
        )
    })
}

fn upgrade_machine(matches: &ArgMatches) -> anyhow::Result<()> {
    let mut upgrade = Upgrade::begin()?;
    let (settings, policy) = (settings(&upgrade)?, policy(matches, &upgrade)?);
    let client_config = ClientConfig::of(&settings)?;
    let text = |name| matches.get_one::<String>(name);
    // A server goes on, since it has to offer the release too.
    let agent_order = text(ORDER).filter(|_| client_config.is_agent());
    let attempts = Attempts::new(&settings.data_dir);
    if let Some(release) = agent_order
        && attempts.has_installed(release, &checksum(upgrade.executable())?)
    {
        say("this executable is installed already".to_owned());
        return Ok(());
    }

    let sources = match (text(ORDER), text(SOURCE)) {
        (Some(id), _) => Source::servers(
            &settings,
            client_config.is_agent(),
            &Choice::Rollout(id.clone()),
        )?,
        (None, Some(source)) if matches.get_flag(RUNTIME) && source.ends_with(".tar.gz") => {
            anyhow::bail!("--runtime takes the release directory, not the archive in it")
        }
        (None, Some(source)) => vec![Source::parse(source, policy.sha256.is_some())],
        (None, None) if client_config.is_agent() => {
            let installed = upgrade.executable().to_owned();
            Source::servers(&settings, true, &Choice::Served { installed })?
        }
        (None, None) => {
            anyhow::ensure!(
                !matches.get_flag(RUNTIME),
                "--runtime needs a release directory as FILE or URL"
            );
            let running = std::env::current_exe()?;
            if policy.sha256.is_none() && is_same(&running, upgrade.executable())? {
                say("nothing to do: name the new executable as a FILE or URL".to_owned());
                return Ok(());
            }
            vec![Source::parse(&running.to_string_lossy(), false)]
        }
    };
    let serves = !client_config.is_agent() && !settings.witness;
    let staging = match serves {
        true => settings.server_dir().join(STAGING),
        false => settings.data_dir.join(STAGING),
    };
    let download = upgrade.download_path();
    let staged = Staged::from_any(&sources, &policy, &staging, serves)
        .and_then(|staged| staged.unpack(&download).map(|()| staged))
        .context("nothing was done")?;
    staged.verdict.iter().cloned().for_each(say);
    let is_installed = is_same(&download, upgrade.executable())?;
    if is_installed {
        say("this executable is installed already".to_owned());
    }

    let changes = Changes {
        version: (!is_installed)
            .then(|| validate(&upgrade, &policy))
            .transpose()?,
        runtime: runtime::candidate(
            &staged,
            &policy,
            &settings,
            matches.get_flag(RUNTIME),
            matches.get_flag(CHECK),
        )?,
    };
    if changes.version.is_some() || changes.runtime.is_some() {
        replace(&mut upgrade, matches, &settings, &client_config, &changes)?;
    }

    if let Some(release) = agent_order {
        // Without the record, the next order only downloads again.
        drop(attempts.record_installed(release, &checksum(upgrade.executable())?));
    }
    if !serves || matches.get_flag(CHECK) {
        return Ok(());
    }
    if staged.is_release {
        let published = staged.publish(&settings, is_rollout(matches));
        return published
            .context("this server runs the release, but cannot offer it to other machines");
    }
    if !is_installed {
        release::end_rollout(&settings);
    }
    Ok(())
}

/// For requests that fail temporarily while the servers restart.
async fn retry<T>(mut attempt: impl AsyncFnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let started = Instant::now();
    let mut is_reported = false;
    loop {
        match attempt().await {
            Err(error) if started.elapsed() < BASELINE_TIMEOUT => {
                if started.elapsed() > RETRY_QUIETLY && !std::mem::replace(&mut is_reported, true) {
                    say(format!("still trying: {error:#}"));
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            result => return result,
        }
    }
}

/// What a source has that this machine does not run yet.
struct Changes {
    /// Of the new executable.
    version: Option<String>,
    runtime: Option<Candidate>,
}

/// Returns the version of the verified download, if this machine can run it.
fn validate(upgrade: &Upgrade, policy: &Policy) -> anyhow::Result<String> {
    let version = upgrade.validate()?;
    if let Some(new) = version_in(&version) {
        policy.check_version(new).context("nothing was done")?;
    }
    say(format!("{VALIDATED} {version}"));
    Ok(version)
}

/// Installs each change behind the health gate.
fn replace(
    upgrade: &mut Upgrade,
    matches: &ArgMatches,
    settings: &Settings,
    client_config: &ClientConfig,
    changes: &Changes,
) -> anyhow::Result<()> {
    let transport = client_config.transport("sampan-upgrade")?;
    let client = Client::new(Arc::new(transport.clone()));
    let is_disabled = sampan_daemon::components::Disabled::lookup(settings);
    let gate = Gate {
        settings,
        client: &client,
        transport: &transport,
        is_agent: client_config.is_agent(),
        is_disabled: &is_disabled,
    };
    connection::block_on(async {
        let server = backup::Sources::of(settings).server;
        let acquire = async || quorum::acquire(&transport, &client, &server).await;
        let lease = match gate.is_agent {
            true => None,
            false if settings.witness => quorum::check_witness(&transport, settings)
                .await
                .map(|()| None)?,
            false if is_rollout(matches) => retry(acquire).await?,
            false => acquire().await?,
        };
        if gate.is_agent && matches.contains_id(ORDER) {
            wait_for_servers(&transport).await;
        }
        let result = async {
            pass(&gate, BASELINE_TIMEOUT).await.context(
                "nothing was done: this node fails the health gate before the upgrade. To install an executable without \
                 the gate, run its `install` subcommand",
            )?;
            if let Some(version) = &changes.version
                && !gate.is_agent
                && !settings.witness
            {
                unserved::warnings(&transport, version)
                    .await
                    .into_iter()
                    .for_each(say);
            }
            if matches.get_flag(CHECK) {
                say("ready to upgrade; nothing was changed".to_owned());
                return Ok(());
            }

            let timeout = timeout(matches);
            if let Some(version) = &changes.version {
                while_marked(&gate, timeout, trial(upgrade, &gate, timeout)).await?;
                say(format!("upgraded to {version}"));
            }
            if let Some(candidate) = &changes.runtime {
                while_marked(
                    &gate,
                    timeout,
                    runtime::trial(candidate, upgrade, &gate, timeout),
                )
                .await?;
            }
            Ok(())
        };
        let result = result.await;
        if let Some(lease) = lease {
            lease.release(&client).await;
        }
        result
    })
}

/// Waits out an outage, which would fail the health gate.
async fn wait_for_servers(transport: &HttpsTransport) {
    let began = Instant::now();
    while began.elapsed() < download::ORDER_OUTAGE_TIMEOUT {
        if !matches!(
            transport.get_path("/version").await,
            Err(sampan_client::Error::Unreachable(_))
        ) {
            return;
        }
        tokio::time::sleep(RETRY_QUIETLY).await;
    }
}

async fn while_marked<T>(gate: &Gate<'_>, timeout: Duration, trial: impl Future<Output = T>) -> T {
    mark_trial(gate, Some(timeout)).await;
    let result = trial.await;
    mark_trial(gate, None).await;
    result
}

/// While its Node is marked, the machine's Pods are not evicted. `None` removes the mark.
async fn mark_trial(gate: &Gate<'_>, timeout: Option<Duration>) {
    let name = sampan_ops::check::node_name(gate.settings).filter(|_| !gate.settings.disable_agent);
    let Some(node) = name.map(Subject::Node) else {
        return;
    };
    let seconds = timeout.map(|timeout| timeout.as_secs().to_string());
    if let Err(error) = node.annotate(gate.client, TRIAL_ANNOTATION, seconds).await {
        say(format!(
            "warning: cannot update the Node's annotation {TRIAL_ANNOTATION}: {error}"
        ));
    }
}

async fn pass(gate: &Gate<'_>, timeout: Duration) -> anyhow::Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let result = tokio::select! {
        result = gate.run(timeout) => result,
        _ = interrupt.recv() => Err(anyhow::anyhow!("interrupted")),
        _ = terminate.recv() => Err(anyhow::anyhow!("interrupted")),
    };
    // A broken server must not hold up its rollback.
    drop(tokio::time::timeout(Duration::from_secs(10), gate.clean_up()).await);
    say(format!("health gate passed: {}", result?.join(", ")));
    Ok(())
}

async fn trial(upgrade: &mut Upgrade, gate: &Gate<'_>, timeout: Duration) -> anyhow::Result<()> {
    let data_dir = &gate.settings.data_dir;
    let backup = match gate.is_agent || gate.settings.witness {
        true => None,
        false => Some(back_up(gate).await.context("nothing was done")?),
    };
    // The upgrade goes on when the terminal is lost.
    let _hangup = signal(SignalKind::hangup())?;
    let had_policy_rules = upgrade::has_policy_rules();
    let attempt = async {
        upgrade.swap()?;
        upgrade::begin(data_dir, upgrade.trial_marker(), backup)?;
        say("restarting with the new executable; containers keep running".to_owned());
        restart(upgrade)?;
        pass(gate, timeout).await
    };
    let Err(failure) = attempt.await else {
        let previous = upgrade.commit()?;
        say(format!(
            "the previous executable is kept as {}",
            previous.display()
        ));
        return upgrade::finish(gate.settings).map(drop);
    };
    let failure = sampan_util::chain(&*failure);
    say("the upgrade failed; rolling back".to_owned());
    let rollback = async {
        upgrade.roll_back()?;
        if !had_policy_rules && upgrade::has_policy_rules() {
            upgrade::remove_policy_rules()?;
        }
        if let Some(replaced) = upgrade::finish(gate.settings)? {
            say(format!(
                "the datastore's format had changed, so the backup was restored; the replaced data is in {}",
                replaced.display()
            ));
        }
        restart(upgrade)?;
        pass(gate, BASELINE_TIMEOUT).await
    };
    let context = || format!("the upgrade failed ({failure}), and so did the rollback");
    rollback.await.with_context(context)?;
    anyhow::bail!("the upgrade was rolled back: {failure}")
}

fn restart(upgrade: &mut Upgrade) -> anyhow::Result<()> {
    // The installer's advice to wait or to install again does not apply here.
    upgrade.restart(&mut say).map_err(|error| match error {
        Error::Timeout { reason, log, .. } => {
            anyhow::anyhow!("the node did not become ready: {reason}\nThe end of its log:\n{log}")
        }
        Error::Check(findings) => anyhow::anyhow!("`sampan check` failed:\n{findings}"),
        error => error.into(),
    })
}

async fn back_up(gate: &Gate<'_>) -> anyhow::Result<std::path::PathBuf> {
    let mut capture = crate::backup::capture(gate.settings).await?;
    let path = backup::save(&mut capture, gate.settings, BACKUP_KIND, BACKUP_RETENTION)?.path;
    say(format!("backed up to {}", path.display()));
    // Neither the new executable nor the old one would start again.
    if let Some(problem) = capture.problem() {
        anyhow::bail!(problem);
    }
    Ok(path)
}
