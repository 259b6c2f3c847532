//! Upgrades this machine: replaces the executable behind the health gate, and rolls back if the gate fails.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use k8s_openapi::api::core::v1::Node;
use sampan_client::{Client, HttpsTransport, ListParams};
use sampan_cluster::release::{self, checksum};
use sampan_config::Settings;
use sampan_installer::environment::RELEASE_KEY;
use sampan_installer::runtime::Candidate;
use sampan_installer::signature::{Keys, version_in};
use sampan_installer::{Error, Upgrade};
use sampan_maintenance::fact::Fact;
use sampan_maintenance::gate::Gate;
use sampan_maintenance::rules::{Obstacle, Work, may_start};
use sampan_maintenance::subject::Subject;
use sampan_maintenance::{floor, members, running, witness};
use sampan_types::keys::UPGRADE_TRIAL_SECONDS;
use sampan_types::release::Release;
use tokio::signal::unix::{SignalKind, signal};

use super::attempt::Attempts;
use super::command::{Host, Options, say};
use super::policy::{Index, Policy};
use super::source::{Choice, Source};
use super::staged::Staged;
use super::{download, quorum, runtime, unserved};

/// Begins the line that tells a cluster upgrade that a machine's download is over. Released versions print it too.
pub(super) const VALIDATED: &str = "the new executable is";
/// Begins the line with the checks that a health gate has passed. Released versions print it too.
pub(super) const GATE_PASSED: &str = "health gate passed";
const STAGING: &str = "release.new";
const RETRY_QUIETLY: Duration = Duration::from_secs(5);
/// For the gate that the installed executable must pass, before the upgrade and after a rollback.
pub(super) const BASELINE_TIMEOUT: Duration = Duration::from_secs(120);
const BACKUP_KIND: &str = "upgrade";
const BACKUP_RETENTION: usize = 3;

pub async fn run(host: &impl Host, options: &Options) -> anyhow::Result<()> {
    let result = upgrade_machine(host, options).await;
    match sampan_installer::data_location::installed_data_dir().filter(|_| options.order.is_some())
    {
        Some(data_dir) => {
            let recorded = Attempts::new(&data_dir).end(result.is_ok());
            result.and(recorded)
        }
        None => result,
    }
}

/// Accepts a release that is signed with one of the caller's keys and is no older than this executable.
#[expect(clippy::disallowed_methods, reason = "a missing file is an error too")]
pub fn verify_signature(directory: &Path) -> anyhow::Result<()> {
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

pub(super) fn policy(options: &Options, upgrade: &Upgrade) -> anyhow::Result<Policy> {
    let running = || env!("CARGO_PKG_VERSION").parse().ok();
    Ok(Policy {
        keys: Keys::installed()?,
        installed: upgrade.installed_version().or_else(running),
        sha256: options.sha256.clone(),
        allow_unsigned: options.allow_unsigned,
        allow_downgrade: options.allow_downgrade,
    })
}

pub(super) fn is_same(first: &Path, second: &Path) -> anyhow::Result<bool> {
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

async fn upgrade_machine(host: &impl Host, options: &Options) -> anyhow::Result<()> {
    let mut upgrade = Upgrade::begin()?;
    let settings = host.settings(upgrade.data_dir())?;
    let policy = policy(options, &upgrade)?;
    let is_agent = host.is_agent(&settings)?;
    // A server goes on, since it has to offer the release too.
    let agent_order = options.order.as_ref().filter(|_| is_agent);
    let attempts = Attempts::new(&settings.data_dir);
    if let Some(release) = agent_order
        && attempts.has_installed(release, &checksum(upgrade.executable())?)
    {
        say("this executable is installed already".to_owned());
        return Ok(());
    }

    let sources = match (options.order.as_ref(), options.source.as_ref()) {
        (Some(id), _) => Source::servers(&settings, is_agent, &Choice::Rollout(id.clone()))?,
        (None, Some(source)) if options.with_runtime && source.ends_with(".tar.gz") => {
            anyhow::bail!("--runtime takes the release directory, not the archive in it")
        }
        (None, Some(source)) => vec![Source::parse(source, policy.sha256.is_some())],
        (None, None) if is_agent => {
            let installed = upgrade.executable().to_owned();
            Source::servers(&settings, true, &Choice::Served { installed })?
        }
        (None, None) => {
            anyhow::ensure!(
                !options.with_runtime,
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
    let serves = !is_agent && !settings.witness;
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
            options.with_runtime,
            options.is_check,
        )?,
    };
    if changes.version.is_some() || changes.runtime.is_some() {
        replace(&mut upgrade, options, &settings, host, &changes).await?;
    }

    if let Some(release) = agent_order {
        // Without the record, the next order only downloads again.
        drop(attempts.record_installed(release, &checksum(upgrade.executable())?));
    }
    if !serves || options.is_check {
        return Ok(());
    }
    if staged.is_release {
        let published = staged.publish(&settings, options.is_rollout);
        return published
            .context("this server runs the release, but cannot offer it to other machines");
    }
    if !is_installed {
        release::end_rollout(&settings);
    }
    Ok(())
}

/// For requests that fail temporarily while the servers restart.
pub(super) async fn retry<T>(
    mut attempt: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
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
    let version = upgrade.validate(&mut say)?;
    if let Some(new) = version_in(&version) {
        policy.check_version(new).context("nothing was done")?;
    }
    say(format!("{VALIDATED} {version}"));
    Ok(version)
}

/// Installs each change behind the health gate.
async fn replace(
    upgrade: &mut Upgrade,
    options: &Options,
    settings: &Settings,
    host: &impl Host,
    changes: &Changes,
) -> anyhow::Result<()> {
    let transport = host.connect(settings)?;
    let client = Client::new(Arc::new(transport.clone()));
    let is_disabled = host.disabled(settings);
    let gate = Gate {
        settings,
        client: &client,
        witness: settings.witness.then_some(&transport),
        is_agent: host.is_agent(settings)?,
        is_disabled: &is_disabled,
    };
    let server = sampan_backup::Sources::of(settings).server;
    if let Some(version) = &changes.version {
        let allowed = check_floor(version, &gate, &transport).await;
        allowed.context("nothing was done")?;
    }
    let acquire = async || quorum::acquire(&transport, &client, &server).await;
    let lease = match gate.is_agent {
        true => None,
        false if settings.witness => quorum::check_witness(&transport, settings)
            .await
            .map(|()| None)?,
        false if options.is_rollout => retry(acquire).await?,
        false => acquire().await?,
    };
    if gate.is_agent && options.order.is_some() {
        wait_for_servers(&transport).await;
    }
    let _lock = settings
        .witness
        .then(|| witness::lock_for_upgrade(&settings.data_dir))
        .transpose()?;
    let may_upgrade = async || {
        let rebooting = if settings.witness {
            Fact::required(witness::rebooting_node(&transport).await)
        } else {
            // An agent may not read the plan before the first one.
            Fact::if_allowed(running::rebooting_node(&client).await)
        };
        let work = Work::Upgrade {
            upgrading_server: Fact::CheckedElsewhere,
            members: Fact::CheckedElsewhere,
            rebooting,
        };
        may_start(work, &server)
    };
    let result = async {
        // The gate waits out a short outage and explains a long one, so a failed read is repeated after it.
        let is_unknown = match may_upgrade().await {
            Ok(()) => false,
            Err(Obstacle::Unknown { .. }) => true,
            Err(obstacle) => return Err(obstacle.into()),
        };
        pass(&gate, BASELINE_TIMEOUT).await.context(
                "nothing was done: this node fails the health gate before the upgrade. To install an executable without \
                 the gate, run its `install` subcommand",
            )?;
        if is_unknown {
            may_upgrade().await?;
        }
        if let Some(version) = &changes.version
            && !gate.is_agent
            && !settings.witness
        {
            unserved::warnings(&transport, version)
                .await
                .into_iter()
                .for_each(say);
        }
        if options.is_check {
            say("ready to upgrade; nothing was changed".to_owned());
            return Ok(());
        }

        let timeout = options.timeout;
        if let Some(version) = &changes.version {
            while_marked(&gate, timeout, trial(host, upgrade, &gate, timeout)).await?;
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
}

/// Refuses a downgrade below the floor, unless this server is alone. An upgrade is refused by the new executable.
async fn check_floor(
    version: &str,
    gate: &Gate<'_>,
    transport: &HttpsTransport,
) -> anyhow::Result<()> {
    let target = version_in(version).and_then(|version| Release::parse(&version.to_string()));
    let Some(Err(refusal)) = target.map(floor::may_change_to) else {
        return Ok(());
    };
    if gate.is_agent || members::list(transport).await?.len() > 1 {
        return Err(refusal.into());
    }

    let nodes: Vec<Node> = gate.client.list(None, &ListParams::default()).await?;
    let own = sampan_data_dir::stored_node_name(gate.settings);
    if nodes.iter().any(|node| node.metadata.name != own) {
        return Err(refusal.into());
    }
    Ok(())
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
    let name =
        sampan_data_dir::stored_node_name(gate.settings).filter(|_| !gate.settings.disable_agent);
    let Some(node) = name.map(Subject::Node) else {
        return;
    };
    let seconds = timeout.map(|timeout| timeout.as_secs().to_string());
    if let Err(error) = node
        .annotate(gate.client, UPGRADE_TRIAL_SECONDS, seconds)
        .await
    {
        say(format!(
            "warning: cannot update the Node's annotation {UPGRADE_TRIAL_SECONDS}: {error}"
        ));
    }
}

pub(super) async fn pass(gate: &Gate<'_>, timeout: Duration) -> anyhow::Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let result = tokio::select! {
        result = gate.run(timeout) => result,
        _ = interrupt.recv() => Err(anyhow::anyhow!("interrupted")),
        _ = terminate.recv() => Err(anyhow::anyhow!("interrupted")),
    };
    // A broken server must not hold up its rollback.
    drop(tokio::time::timeout(Duration::from_secs(10), gate.clean_up()).await);
    say(format!("{GATE_PASSED}: {}", result?.join(", ")));
    Ok(())
}

async fn trial(
    host: &impl Host,
    upgrade: &mut Upgrade,
    gate: &Gate<'_>,
    timeout: Duration,
) -> anyhow::Result<()> {
    let data_dir = &gate.settings.data_dir;
    let backup = match gate.is_agent || gate.settings.witness {
        true => None,
        false => Some(back_up(host, gate).await.context("nothing was done")?),
    };
    // The upgrade goes on when the terminal is lost.
    let _hangup = signal(SignalKind::hangup())?;
    let had_policy_rules = crate::has_policy_rules();
    let attempt = async {
        upgrade.swap()?;
        crate::begin(data_dir, upgrade.trial_marker(), backup)?;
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
        return crate::finish(gate.settings).map(drop);
    };
    let failure = sampan_util::chain(&*failure);
    say("the upgrade failed; rolling back".to_owned());
    let rollback = async {
        upgrade.roll_back()?;
        if !had_policy_rules && crate::has_policy_rules() {
            crate::remove_policy_rules()?;
        }
        if let Some(replaced) = crate::finish(gate.settings)? {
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

pub(super) fn restart(upgrade: &mut Upgrade) -> anyhow::Result<()> {
    // The installer's advice to wait or to install again does not apply here.
    upgrade.restart(&mut say).map_err(|error| match error {
        Error::Timeout { reason, log, .. } => {
            anyhow::anyhow!("the node did not become ready: {reason}\nThe end of its log:\n{log}")
        }
        Error::Check(findings) => anyhow::anyhow!("`sampan check` failed:\n{findings}"),
        error => error.into(),
    })
}

async fn back_up(host: &impl Host, gate: &Gate<'_>) -> anyhow::Result<std::path::PathBuf> {
    let mut capture = host.capture(gate.settings).await?;
    let path =
        sampan_backup::save(&mut capture, gate.settings, BACKUP_KIND, BACKUP_RETENTION)?.path;
    say(format!("backed up to {}", path.display()));
    // Neither the new executable nor the old one would start again.
    if let Some(problem) = capture.problem() {
        anyhow::bail!(problem);
    }
    Ok(path)
}
