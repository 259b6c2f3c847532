//! `sampan upgrade --cluster`: upgrades this server, which then offers the release, and orders the other servers and then the
//! agents to take it. It keeps no state: in a second run, the machines that are done have nothing to do.

use std::collections::VecDeque;
use std::fs::TryLockError;
use std::io::{BufRead as _, BufReader};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use futures_util::future::join_all;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_client::{Client, HttpsTransport, ListParams, nodes};
use sampan_installer::Upgrade;
use sampan_maintenance::subject::{LEASE_NAMESPACE, Subject};
use sampan_types::upgrade::{Order, State, Status};

use super::attempt;
use super::command::{ALLOW_DOWNGRADE, ALLOW_UNSIGNED, CHECK, Host, Options, ROLLOUT, say, warn};
use super::local::{self, VALIDATED, retry};
use super::machines::{self, Machine, Role};
use super::source::Source;
use super::staged::Staged;
use super::waiting::{Stage, Verdict, Waiting};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const PREFIX: &str = "sampan: ";

struct Rollout {
    transport: HttpsTransport,
    client: Client,
    /// This server's name.
    own: String,
    staged: Staged,
    timeout: Duration,
    batch_size: u16,
}

/// How a machine's turn has ended, if not with a failure.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Upgraded,
    Offline,
}

pub async fn run(host: &impl Host, options: &Options) -> anyhow::Result<()> {
    let upgrade = Upgrade::begin()?;
    let settings = host.settings(upgrade.data_dir())?;
    let policy = local::policy(options, &upgrade)?;
    drop(upgrade);
    let transport = host.connect_as_admin(&settings)?;
    let directory = settings.data_dir.join(attempt::DIRECTORY);
    sampan_pki::files::create_private_dir(&directory)?;
    let _lock = match sampan_lock::lock_directory(&directory) {
        Err(TryLockError::WouldBlock) => {
            anyhow::bail!("another cluster upgrade is running on this server; nothing was done")
        }
        lock => lock.with_context(|| format!("cannot lock {}", directory.display()))?,
    };
    let source = options.source.as_ref().context("no source")?;
    let sources = [Source::parse(source, policy.sha256.is_some())];
    let staged = Staged::from_any(&sources, &policy, &directory.join("release"), true);
    let mut rollout = Rollout {
        staged: staged.context("nothing was done")?,
        client: Client::new(Arc::new(transport.clone())),
        transport,
        own: sampan_backup::Sources::of(&settings).server,
        timeout: options.timeout,
        batch_size: options.batch_size,
    };
    let flags = [
        options.is_check.then_some(CHECK),
        options.allow_unsigned.then_some(ALLOW_UNSIGNED),
        options.allow_downgrade.then_some(ALLOW_DOWNGRADE),
    ];
    let flags = Vec::from_iter(flags.into_iter().flatten());

    let machines = rollout.survey().await.context("nothing was done")?;
    rollout.check_architectures(&machines)?;
    if machines.iter().any(|machine| machine.is_remote) {
        rollout.staged.compress().context("nothing was done")?;
    }
    let result = rollout.run(&machines, &flags).await;
    for machine in machines.iter().filter(|machine| machine.contact.is_none()) {
        warn(manual_step(machine, source));
    }
    result
}

impl Rollout {
    async fn survey(&self) -> anyhow::Result<Vec<Machine>> {
        request(async || {
            let (client, all) = (&self.client, ListParams::default());
            let members = sampan_maintenance::members::list(&self.transport).await?;
            let nodes: Vec<Node> = client.list(None, &all).await?;
            let leases: Vec<Lease> = client.list(Some(LEASE_NAMESPACE), &all).await?;
            Ok(machines::others(&self.own, &members, &nodes, &leases))
        })
        .await
    }

    fn check_architectures(&self, machines: &[Machine]) -> anyhow::Result<()> {
        let lacking = machines.iter().filter_map(|machine| {
            let architecture = &machine.contact.as_ref()?.1.architecture;
            let is_missing = !self.staged.has_executable_for(architecture);
            is_missing.then(|| format!("{} ({})", machine.name, architecture.escape_debug()))
        });
        let lacking: Vec<String> = lacking.collect();
        anyhow::ensure!(
            lacking.is_empty(),
            "nothing was done: the source has no executable for {}; name a release directory with all architectures",
            lacking.join(", ")
        );
        Ok(())
    }

    /// `flags` apply to this server only: overrides are not passed to other machines.
    async fn run(&self, machines: &[Machine], flags: &[&str]) -> anyhow::Result<()> {
        let mut queue =
            VecDeque::from_iter(machines.iter().filter(|machine| machine.contact.is_some()));
        let mut names = vec![self.own.as_str()];
        names.extend(queue.iter().map(|machine| machine.name.as_str()));
        say(format!("machines, in this order: {}", names.join(", ")));

        if !flags.contains(&CHECK) {
            let voters = self.wait_for_voters(machines).await;
            voters.context("nothing was done")?;
        }
        self.upgrade_own(flags)
            .map_err(|error| stopped(&self.own, &error))?;
        if flags.contains(&CHECK) {
            for machine in machines.iter().filter(|machine| !machine.is_online) {
                say(format!("{} is offline", machine.name));
            }
            return Ok(());
        }

        let offline = self.upgrade_others(&mut queue).await?;
        // Only now: a release that has failed anywhere must not go on spreading unattended.
        for machine in &offline {
            let name = &machine.name;
            self.order(subject(machine)?)
                .await
                .map_err(|error| stopped(name, &error))?;
            say(format!(
                "{name} is offline; it upgrades itself when it is back"
            ));
        }
        let (done, all) = (names.len() - offline.len(), machines.len() + 1);
        say(format!("{done} of {all} machines run the release"));
        Ok(())
    }

    /// Returns the machines that were passed over.
    async fn upgrade_others<'a>(
        &self,
        queue: &mut VecDeque<&'a Machine>,
    ) -> anyhow::Result<Vec<&'a Machine>> {
        let mut offline = Vec::new();
        let mut max_agents = 1;
        while let Some(&next) = queue.front() {
            let now = self
                .survey()
                .await
                .map_err(|error| stopped(&next.name, &error))?;
            let batch = machines::next_batch(queue, &now, max_agents);
            offline.extend(batch.offline);

            // Every machine of a batch finishes, also after another has failed.
            let outcomes = join_all(batch.online.iter().map(|machine| self.upgrade(machine))).await;
            let mut failures = Vec::new();
            for (machine, outcome) in batch.online.into_iter().zip(outcomes) {
                match outcome {
                    Ok(Outcome::Upgraded) if machine.role == Role::Agent => {
                        max_agents = self.batch_size.into()
                    }
                    Ok(Outcome::Upgraded) => {}
                    Ok(Outcome::Offline) => offline.push(machine),
                    Err(error) => failures.push((&machine.name, error)),
                }
            }
            for (name, error) in failures.iter().skip(1) {
                say(format!("{name} has failed too: {error:#}"));
            }
            if let Some((name, error)) = failures.first() {
                return Err(stopped(name, error));
            }
        }
        Ok(offline)
    }

    /// Waits out a short outage of the voters among these machines. One that stayed behind could later lead the cluster
    /// with an older version than its agents.
    async fn wait_for_voters(&self, machines: &[Machine]) -> anyhow::Result<()> {
        retry(async || {
            let mut off = self.survey().await?;
            off.retain(|now| {
                now.is_voter
                    && !now.is_online
                    && machines.iter().any(|machine| machine.name == now.name)
            });
            let names = Vec::from_iter(off.iter().map(|machine| machine.name.as_str()));
            anyhow::ensure!(
                names.is_empty(),
                "a voter is offline: {}. Bring it back, or run `sampan member remove`",
                names.join(", ")
            );
            Ok(())
        })
        .await
    }

    /// In a process of its own, which takes over the signals during its trial, and finishes it if this one is killed.
    fn upgrade_own(&self, flags: &[&str]) -> anyhow::Result<()> {
        let (reader, writer) = std::io::pipe()?;
        let mut child = Command::new("/proc/self/exe")
            .arg("upgrade")
            .arg(self.staged.executable())
            .arg(format!("--timeout={}s", self.timeout.as_secs()))
            .args(
                [ROLLOUT]
                    .iter()
                    .chain(flags)
                    .map(|flag| format!("--{flag}")),
            )
            .stdout(writer.try_clone()?)
            .stderr(writer)
            .spawn()?;
        let mut output = Output::of(&self.own);
        for line in BufReader::new(reader).split(b'\n').map_while(Result::ok) {
            output.show(&String::from_utf8_lossy(&line));
        }
        anyhow::ensure!(child.wait()?.success(), output.last_message);
        Ok(())
    }

    async fn order(&self, subject: &Subject) -> anyhow::Result<Order> {
        let order = Order::new(&self.staged.id()?, self.timeout.as_secs());
        request(async || Ok(subject.set_order(&self.client, Some(&order)).await?)).await?;
        Ok(order)
    }

    async fn upgrade(&self, machine: &Machine) -> anyhow::Result<Outcome> {
        let name = &machine.name;
        let subject = subject(machine)?;
        if machine.is_voter {
            self.wait_for_voters(std::slice::from_ref(machine)).await?;
        }
        let order = self.order(subject).await?;
        say(format!("{name}: getting the release from the servers"));
        let result = self.follow(machine, &order).await;
        let withdrawn = request(async || match subject.metadata(&self.client).await {
            Ok(metadata) if Order::of(&metadata).as_ref() == Some(&order) => {
                Ok(subject.set_order(&self.client, None).await?)
            }
            Err(error) if !error.is_not_found() => Err(error.into()),
            _ => Ok(()),
        });
        let withdrawn = withdrawn.await;
        result.and_then(|outcome| withdrawn.map(|()| outcome))
    }

    /// The object with the machine's order, and whether the machine is an agent that is not Ready.
    async fn observe(
        &self,
        machine: &Machine,
        subject: &Subject,
    ) -> Result<(ObjectMeta, bool), sampan_client::Error> {
        if machine.role != Role::Agent {
            return Ok((subject.metadata(&self.client).await?, false));
        }
        let node: Node = self.client.get(None, &machine.name).await?;
        let is_offline = !nodes::is_ready(&node);
        Ok((node.metadata, is_offline))
    }

    /// Shows the machine's output until it has a result.
    async fn follow(&self, machine: &Machine, order: &Order) -> anyhow::Result<Outcome> {
        let subject = subject(machine)?;
        let mut changes = subject.waiter(&self.client);
        let mut output = Output::of(&machine.name);
        let mut waiting = Waiting::new(Instant::now());
        let mut shown = None;
        let mut is_offline = false;
        loop {
            match waiting.verdict(Instant::now(), is_offline) {
                Verdict::Wait => changes.wait().await,
                Verdict::Offline => return Ok(Outcome::Offline),
                Verdict::Silent(Stage::Ordered) => anyhow::bail!(
                    "it does not respond to its order; run `sudo sampan status` or `sudo sampan upgrade` there"
                ),
                Verdict::Silent(_) => {
                    anyhow::bail!("it has stopped reporting; see DATA-DIR/rollout/log there")
                }
            }

            // The API is away while one of two servers restarts, and for a moment when a leader does.
            let observed = tokio::time::timeout(REQUEST_TIMEOUT, self.observe(machine, subject));
            let (metadata, is_offline_now) = match observed.await {
                Ok(Ok(observed)) => observed,
                Ok(Err(error)) if error.is_not_found() => return Err(error.into()),
                _ => continue,
            };
            if is_offline_now && !is_offline {
                say(format!("{}: not Ready; waiting", machine.name));
            }
            is_offline = is_offline_now;
            anyhow::ensure!(
                Order::of(&metadata).as_ref() == Some(order),
                "its order was replaced; is another cluster upgrade running?"
            );

            let progress = Status::of(&metadata).and_then(|status| status.progress);
            let Some(progress) = progress.filter(|progress| progress.id == order.id) else {
                continue;
            };
            let known = shown.unwrap_or(0_usize).saturating_sub(progress.skipped);
            progress
                .lines
                .iter()
                .skip(known)
                .for_each(|line| output.show(line));
            let count = progress.skipped.saturating_add(progress.lines.len());
            if shown.replace(count) != Some(count) {
                waiting.advance(Instant::now(), stage(&progress.lines));
            }
            match progress.state {
                State::Running => {}
                State::Succeeded => return Ok(Outcome::Upgraded),
                State::Failed => anyhow::bail!(output.last_message),
            }
        }
    }
}

fn subject(machine: &Machine) -> anyhow::Result<&Subject> {
    let contact = machine.contact.as_ref().context("it takes no orders")?;
    Ok(&contact.0)
}

/// An upgrade of the runtime alone validates no executable, but runs the health gate before it changes anything.
fn stage(lines: &[String]) -> Stage {
    let is_past_download =
        |line: &String| line.contains(VALIDATED) || line.contains(local::GATE_PASSED);
    if lines.iter().any(is_past_download) {
        Stage::Installing
    } else {
        Stage::Downloading
    }
}

fn stopped(name: &str, error: &anyhow::Error) -> anyhow::Error {
    anyhow::anyhow!(
        "the cluster upgrade stopped at {name}: {error:#}\nFix this, then run the command again to continue"
    )
}

async fn request<T>(mut send: impl AsyncFnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    retry(async || {
        tokio::time::timeout(REQUEST_TIMEOUT, send())
            .await
            .context("the API does not respond")?
    })
    .await
}

/// The output of `sampan upgrade` on one machine.
struct Output<'a> {
    machine: &'a str,
    /// After a failure, the first line of the error.
    last_message: String,
}

impl<'a> Output<'a> {
    fn of(machine: &'a str) -> Self {
        let last_message = "it printed nothing".to_owned();
        Self {
            machine,
            last_message,
        }
    }

    fn show(&mut self, line: &str) {
        // A node does not get to control root's terminal.
        let line = line.replace(char::is_control, " ");
        if let Some(message) = line.strip_prefix(PREFIX) {
            message.clone_into(&mut self.last_message);
        }
        say(format!(
            "{}: {}",
            self.machine,
            line.trim_start_matches(PREFIX)
        ));
    }
}

fn manual_step(machine: &Machine, source: &str) -> String {
    let (name, with_source) = (&machine.name, format!("sudo sampan upgrade {source}"));
    let why = "runs a release without cluster upgrades (or is a package, or no installed service)";
    let (why, command) = match machine.role {
        Role::Witness => (
            "is a witness, which has no API to take an order from",
            &*with_source,
        ),
        Role::Follower | Role::Leader => (why, &*with_source),
        Role::Agent => (why, "sudo sampan upgrade"),
    };
    format!("sampan: warning: {name} is left out: it {why}. Run there: {command}")
}
