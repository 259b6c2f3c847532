//! `sampan certificate rotate-ca`: takes the cluster through the phases of a rotation.
//!
//! The command has no state. The servers hold the phase, and the cluster works in each one for any length of time.

use std::fs::TryLockError;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, bail, ensure};
use clap::{Arg, ArgAction, ArgMatches, Command, ValueHint, value_parser};
use k8s_openapi::api::core::v1::Node;
use sampan_client::{Client, ListParams};
use sampan_cluster::ca_rotation::{PATH, ServerReport, pending_nodes, pending_servers};
use sampan_config::Settings;
use sampan_installer::Upgrade;
use sampan_maintenance::fact::Fact;
use sampan_maintenance::rules::{Obstacle, Work, may_start};
use sampan_maintenance::running;
use sampan_pki::files::{self, PRIVATE};
use sampan_pki::rotation::{CustomKeys, Phase, REQUEST_FILE, Rotation};

use super::token_secrets;
use crate::options::local_command;
use crate::{connection, print};

pub(super) const NAME: &str = "rotate-ca";
const PATH_OPTION: &str = "path";
const WITHOUT: &str = "without";
const GRACE: &str = "grace";
const TIMEOUT: &str = "timeout";
const POLL: Duration = Duration::from_secs(1);
/// For aggregated API servers to load the new CAs, which they watch.
const TRUST_GRACE: Duration = Duration::from_secs(5);
/// Most waits are shorter, and not worth a line.
const QUIET: Duration = Duration::from_secs(3);

pub(super) fn cli() -> Command {
    let duration = |name: &'static str, default: &'static str| {
        let parse = |text: &str| {
            sampan_config::units::duration(text).ok_or("expected a duration such as 90s or 2h")
        };
        let option = Arg::new(name).long(name).value_name("DURATION");
        option.value_parser(parse).default_value(default)
    };
    local_command(NAME, connection::SERVER_OPTIONS)
        .about("Replace the cluster's CAs and its ServiceAccount key without downtime, or resume an interrupted rotation")
        .arg(
            Arg::new(PATH_OPTION)
                .long(PATH_OPTION)
                .value_name("DIR")
                .value_hint(ValueHint::DirPath)
                .value_parser(value_parser!(PathBuf))
                .help("Use your own server-ca, client-ca or request-header-ca (.crt and .key) or service.key from this directory"),
        )
        .arg(
            Arg::new(WITHOUT)
                .long(WITHOUT)
                .value_name("NODE")
                .action(ArgAction::Append)
                .value_delimiter(',')
                .help("Do not wait for this node, whose certificates will stop working"),
        )
        .arg(duration(GRACE, "2m").help("How long Pods get to load their new tokens before the old ones are refused"))
        .arg(duration(TIMEOUT, "15m").help("How long a phase may wait for servers and nodes"))
}

struct Driver<'a> {
    settings: &'a Settings,
    dir: PathBuf,
    without: Vec<String>,
    grace: Duration,
    timeout: Duration,
}

pub(super) fn run(settings: &Settings, matches: &ArgMatches) -> anyhow::Result<()> {
    connection::admin(settings, NAME)?;
    let duration = |name| {
        matches
            .get_one::<Duration>(name)
            .copied()
            .unwrap_or_default()
    };
    let without = matches.get_many::<String>(WITHOUT).into_iter().flatten();
    let driver = Driver {
        settings,
        dir: settings.server_dir().join("tls"),
        without: without.map(|name| name.to_lowercase()).collect(),
        grace: duration(GRACE),
        timeout: duration(TIMEOUT),
    };
    let _lock = match sampan_lock::lock_directory(&driver.dir) {
        Err(TryLockError::WouldBlock) => {
            bail!("another `sampan certificate {NAME}` runs on this server")
        }
        lock => lock.with_context(|| format!("cannot lock {}", driver.dir.display()))?,
    };
    let custom = match matches.get_one::<PathBuf>(PATH_OPTION) {
        Some(dir) => custom_keys(dir)?,
        None => CustomKeys::default(),
    };
    connection::block_on(async {
        let mut record = driver.begin_when_idle(&custom).await?;
        loop {
            print::say(match record.stage.phase {
                Phase::Trust => "1/3 trusting the new CAs beside the old ones",
                Phase::Reissue => "2/3 reissuing certificates and tokens",
                Phase::Retire => "3/3 retiring the old CAs",
                Phase::Done => break,
            });
            driver.complete(&record).await?;
            record = record.advanced();
        }
        driver.complete(&record).await?;
        driver.summarize(&record);
        Ok(())
    })
}

fn custom_keys(dir: &Path) -> anyhow::Result<CustomKeys> {
    let custom = CustomKeys::read(dir, SystemTime::now())?;
    if !custom.ignored.is_empty() {
        let names = custom.ignored.join(", ");
        print::warn(format_args!(
            "sampan: warning: not used from {}: {names}",
            dir.display()
        ));
    }
    Ok(custom)
}

impl Driver<'_> {
    /// From the files as they are now, since the rotation replaces them.
    fn client(&self) -> anyhow::Result<Client> {
        let transport = connection::admin(self.settings, NAME)?;
        Ok(Client::new(Arc::new(transport)))
    }

    async fn synchronize(&self) -> anyhow::Result<Vec<ServerReport>> {
        let transport = connection::admin(self.settings, NAME)?;
        let response = transport.raw("POST".parse()?, PATH, "application/json", Vec::new().into());
        let body = response
            .await
            .context("the request to this server failed")?;
        Ok(serde_json::from_slice(&body)?)
    }

    /// Waits for a running upgrade or reboot, which holds up only a new rotation.
    async fn begin_when_idle(&self, custom: &CustomKeys) -> anyhow::Result<Rotation> {
        let started = Instant::now();
        let mut shown = None;
        loop {
            let error = match self.begin_or_resume(custom).await {
                Ok(rotation) => return Ok(rotation),
                Err(error) => error,
            };
            // That work may restart a server, so a request may fail once this waits for it.
            let may_pass = match error.downcast_ref::<Obstacle>() {
                Some(Obstacle::Unknown { .. }) => shown.is_some(),
                Some(obstacle) => obstacle.is_running_work(),
                None => shown.is_some() && error.is::<sampan_client::Error>(),
            };
            if !may_pass || started.elapsed() >= self.timeout {
                return Err(error);
            }

            let line = format!("{error:#}");
            if shown.as_ref() != Some(&line) {
                print::say(format_args!("waiting to begin: {line}"));
                shown = Some(line);
            }
            tokio::time::sleep(POLL).await;
        }
    }

    async fn begin_or_resume(&self, custom: &CustomKeys) -> anyhow::Result<Rotation> {
        let servers = self.synchronize().await?;
        let client = self.client()?;
        let nodes = client.list::<Node>(None, &ListParams::default()).await?;
        for name in &self.without {
            ensure!(
                nodes
                    .iter()
                    .any(|node| node.metadata.name.as_ref() == Some(name)),
                "--{WITHOUT}: there is no node {name}, and a deleted Node is not waited for; nothing was changed"
            );
        }
        let own = Rotation::load(&self.dir)?;
        let stages = || {
            servers
                .iter()
                .filter_map(|one| Some((one.stage.as_ref()?, &one.name)))
        };
        let furthest = stages()
            .max()
            .filter(|(stage, _)| own.as_ref().is_none_or(|own| own.stage < **stage));
        if let Some(mut own) = own.filter(|own| own.stage.phase != Phase::Done) {
            ensure!(
                own.leads_to(custom),
                "a rotation to other keys is under way: finish it without --{PATH_OPTION}, then start another"
            );
            // Another server has seen the conditions for its phase fulfilled.
            while furthest
                .is_some_and(|(stage, _)| stage.id == own.stage.id && own.stage.phase < stage.phase)
            {
                own = own.advanced();
            }
            print::say(format_args!("continuing the rotation {}", own.stage.id));
            return Ok(own);
        }
        let rotating = furthest.filter(|(stage, _)| stage.phase != Phase::Done);
        // A node that is to be locked out must not be able to prevent that.
        let nodes = nodes.into_iter().filter(|node| {
            node.metadata
                .name
                .iter()
                .all(|name| !self.without.contains(name))
        });
        let nodes = Vec::from_iter(nodes.map(Arc::new));
        let lease = running::upgrade_lease(&client).await;
        let work = Work::CaRotation {
            rotating_server: Fact::Known(rotating.map(|(_, name)| name.clone())),
            is_upgrading_here: Fact::required(self.is_upgrading_here()),
            upgrading_server: Fact::required(
                lease.map(|lease| running::upgrading_server(lease.as_ref())),
            ),
            nodes: Fact::Known(&nodes),
            // Only its peers can ask a witness. Each phase waits for one that restarts.
            upgrading_witness: Fact::Inaccessible,
            rebooting: Fact::required(running::rebooting_node(&client).await),
        };
        may_start(work, &sampan_backup::Sources::of(self.settings).server)?;
        let last = stages().map(|(stage, _)| stage.generation).max();
        let generation = last.unwrap_or(0).saturating_add(1);
        let now = sampan_util::clock::plausible_now();
        Ok(Rotation::begin(&self.dir, generation, custom, now)?)
    }

    /// Between two machines, only the lock of its directory shows an `upgrade --cluster`.
    fn is_upgrading_here(&self) -> anyhow::Result<bool> {
        let rollout = self
            .settings
            .data_dir
            .join(sampan_upgrade::attempt::DIRECTORY);
        let is_rolling_out =
            sampan_util::disk::optional(&rollout, sampan_lock::is_directory_locked(&rollout))?;
        Ok(is_rolling_out == Some(true) || Upgrade::is_running(&self.settings.data_dir)?)
    }

    /// Returns when the next phase may begin.
    async fn complete(&self, record: &Rotation) -> anyhow::Result<()> {
        self.wait_for_all(record).await?;
        let grace = match record.stage.phase {
            Phase::Trust => self.grace.min(TRUST_GRACE),
            Phase::Reissue => self.grace,
            Phase::Retire | Phase::Done => return Ok(()),
        };
        if grace > TRUST_GRACE {
            let seconds = grace.as_secs();
            print::say(format_args!(
                "    all nodes have changed; giving Pods {seconds} s to load their new tokens. Old credentials work until this command has finished"
            ));
        }
        tokio::time::sleep(grace).await;
        // Servers and nodes may have joined meanwhile.
        self.wait_for_all(record).await
    }

    async fn wait_for_all(&self, record: &Rotation) -> anyhow::Result<()> {
        let (started, mut shown) = (Instant::now(), Vec::new());
        loop {
            let pending = self.pending(record).await;
            let pending = pending.unwrap_or_else(|error| vec![sampan_util::chain(&*error)]);
            if pending.is_empty() {
                return Ok(());
            }
            if started.elapsed() >= self.timeout {
                bail!(
                    "the rotation is not finished. The cluster works meanwhile, but old credentials may too; run the command \
                     again to continue. Still waiting for:\n  {}",
                    pending.join("\n  ")
                );
            }
            if started.elapsed() >= QUIET {
                let new = pending.iter().filter(|line| !shown.contains(*line));
                new.for_each(|line| print::say(format_args!("    waiting for {line}")));
                shown = pending;
            }
            tokio::time::sleep(POLL).await;
        }
    }

    async fn pending(&self, record: &Rotation) -> anyhow::Result<Vec<String>> {
        let stage = &record.stage;
        if Rotation::load(&self.dir)?.is_none_or(|own| own.stage < *stage) {
            files::write_atomic(
                &self.dir.join(REQUEST_FILE),
                record.encode().as_bytes(),
                PRIVATE,
            )?;
        }
        let servers = self.synchronize().await?;
        let is_further =
            |one: &&ServerReport| one.stage.as_ref().is_some_and(|other| other > stage);
        if let Some(ServerReport { name, .. }) = servers.iter().find(is_further) {
            bail!("server {name}: a command on another server has gone further; stop this one");
        }
        let (mut pending, client) = (pending_servers(stage, &servers), self.client()?);
        // Not earlier, or a client with an old credential could read the new tokens.
        if stage.phase == Phase::Retire && pending.is_empty() {
            token_secrets::reissue(&client, record).await?;
        }
        let nodes = client.list::<Node>(None, &ListParams::default()).await?;
        pending.extend(pending_nodes(stage, &nodes, &self.without));
        Ok(pending)
    }

    fn summarize(&self, record: &Rotation) {
        print::say(format_args!(
            "The CAs and the ServiceAccount key are replaced. Old kubeconfigs and ServiceAccount tokens are refused.\n\
             - Copy the admin kubeconfig again wherever you use it.\n\
             - Nodes keep starting with their old join tokens. New nodes need a new one: `sampan token create`.\n\
             - Take a backup: earlier ones hold the old keys.\n\
             - Each server keeps the old keys in {}.",
            record.replaced_dir(&self.dir).display()
        ));
        if !self.without.is_empty() {
            let names = self.without.join(", ");
            print::say(format_args!(
                "- Not waited for: {names}. To return, such a node must be restarted with a valid join token."
            ));
        }
    }
}
