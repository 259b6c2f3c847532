//! `sampan upgrade`: replaces the executable behind a health gate, and rolls back if the gate fails.

mod quorum;
mod source;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Arg, ArgAction, ArgMatches, Command, ValueHint};
use sampan_client::Client;
use sampan_cluster::release::checksum;
use sampan_duration::Syntax;
use sampan_installer::{Error, Upgrade};
use sampan_ops::backup;
use sampan_ops::upgrade::{self, gate::Gate};
use tokio::signal::unix::{SignalKind, signal};

use crate::status::Asker;
use crate::{connection, print};

const SOURCE: &str = "FILE|URL";
const CHECK: &str = "check";
const SHA256: &str = "sha256";
const TIMEOUT: &str = "timeout";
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
    Command::new("upgrade")
        .about("Back up, restart with a new executable and check the node; roll back if that fails. Containers keep running")
        .args([
            Arg::new(SOURCE).value_hint(ValueHint::AnyPath).help(
                "The new executable, plain or gzipped, or a release directory [default: on an agent the server's executable, \
                 on a server the one that runs this command]",
            ),
            Arg::new(CHECK)
                .long(CHECK)
                .action(ArgAction::SetTrue)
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
        ])
}

fn say(line: String) {
    print::say(format_args!("sampan: {line}"));
}

pub(crate) fn run(matches: &ArgMatches) -> anyhow::Result<()> {
    let mut upgrade = Upgrade::begin()?;
    let mut settings = crate::tools::node_settings()?;
    settings.data_dir = upgrade.data_dir().to_owned();
    let asker = Asker::of(&settings)?;
    let text = |name| matches.get_one::<String>(name).map(String::as_str);
    let download = upgrade.download_path();
    let fetched = match text(SOURCE) {
        Some(source) => source::fetch(source, text(SHA256), &download),
        None if asker.is_agent() => source::fetch_from_servers(&settings, &download),
        None => source::fetch("/proc/self/exe", text(SHA256), &download),
    };
    fetched.context("nothing was done")?;
    let installed = upgrade.executable();
    if download.metadata()?.len() == installed.metadata()?.len()
        && checksum(&download)? == checksum(installed)?
    {
        say(match text(SOURCE).is_some() || asker.is_agent() {
            true => "this executable is installed already".to_owned(),
            false => "nothing to do: name the new executable as a FILE or URL".to_owned(),
        });
        return Ok(());
    }
    let version = upgrade.validate()?;
    say(format!("the new executable is {version}"));

    let transport = asker.transport("sampan-upgrade")?;
    let client = Client::new(Arc::new(transport.clone()));
    let is_disabled = sampan_daemon::components::Disabled::lookup(&settings);
    let gate = Gate {
        settings: &settings,
        client: &client,
        transport: &transport,
        is_agent: asker.is_agent(),
        is_disabled: &is_disabled,
    };
    let timeout = *matches.get_one(TIMEOUT).unwrap_or(&BASELINE_TIMEOUT);
    connection::block_on(async {
        let server = backup::Sources::of(&settings).server;
        let turn = match gate.is_agent {
            true => None,
            false if settings.witness => quorum::check_witness(&transport, &settings)
                .await
                .map(|()| None)?,
            false => quorum::acquire(&transport, &client, &server).await?,
        };
        let result = async {
            pass(&gate, BASELINE_TIMEOUT).await.context(
                "nothing was done: this node fails the health gate before the upgrade. To install an executable without \
                 the gate, run its `install` subcommand",
            )?;
            if matches.get_flag(CHECK) {
                say("ready to upgrade; nothing was changed".to_owned());
                return Ok(());
            }
            trial(&mut upgrade, &gate, timeout).await?;
            say(format!("upgraded to {version}"));
            Ok(())
        };
        let result = result.await;
        if let Some(turn) = turn {
            turn.release(&client).await;
        }
        result
    })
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
    let capture = crate::backup::capture(gate.settings).await?;
    let server = &capture.manifest.server;
    let path = backup::default_path(gate.settings, BACKUP_KIND, server);
    capture.write(&path, None)?;
    backup::prune(&path, BACKUP_KIND, server, BACKUP_RETENTION)?;
    say(format!("backed up to {}", path.display()));
    Ok(path)
}
