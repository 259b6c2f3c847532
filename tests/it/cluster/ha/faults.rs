//! Three real servers under load while they are killed, paused and cut off; the recorded histories, of creates and of
//! compare-and-swap updates, are checked.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use sampan_client::EventKind;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::chains::{self, Violation};
use super::history::{History, Outcome, State, Stream, Violations};
use super::servers::Servers;
use super::swappers::{KEYS, Swappers};
use crate::support::etcd::Etcd;
use crate::support::rest::{CONFIG_MAPS, Rest, revision};
use crate::support::{eventually, in_time, long, run};

const PACE: Duration = Duration::from_millis(25);
const TIMEOUT: Duration = Duration::from_secs(2);
const PREFIX: &str = "once-";

#[derive(Debug, Clone, Copy)]
enum Fault {
    Kill,
    Pause,
    /// Drops the packets from other servers that match.
    Partition(&'static str),
    /// These hit the etcd member on the machine, and it is etcd's leader that counts.
    KillEtcd,
    PauseEtcd,
}

const TWO_WAY: Fault = Fault::Partition("");
const FAULTS: [Fault; 5] = [
    Fault::Kill,
    Fault::Pause,
    TWO_WAY,
    // The others cannot call it, and it cannot call the others.
    Fault::Partition("tcp dport 6443"),
    Fault::Partition("tcp sport 6443"),
];

struct Clients {
    servers: [Rest; 3],
    history: History,
    is_over: AtomicBool,
}

impl Clients {
    fn is_running(&self) -> bool {
        !self.is_over.load(Ordering::Relaxed)
    }

    async fn write(self: Arc<Self>, server: usize) {
        while self.is_running() {
            let name = format!("{PREFIX}{server}-{:x}", rand::random::<u64>());
            let create =
                self.servers[server].create(CONFIG_MAPS, json!({"metadata": {"name": name}}));
            let outcome = match timeout(TIMEOUT, create).await {
                Ok(Ok(object)) => Outcome::Acknowledged(revision(&object)),
                Ok(Err(error)) if error.is_already_exists() => Outcome::Duplicated,
                Ok(Err(error)) if error.status().is_some_and(|status| status.code == 503) => {
                    Outcome::Refused
                }
                Ok(Err(_)) | Err(_) => Outcome::Unknown,
            };
            self.history.wrote(name, outcome);
            sleep(PACE).await;
        }
    }

    async fn read(self: Arc<Self>, server: usize) {
        while self.is_running() {
            if let Some(name) = self.history.last_acknowledged() {
                match timeout(TIMEOUT, self.servers[server].get(CONFIG_MAPS, &name)).await {
                    Ok(Ok(object)) => self.history.read(name, Some(revision(&object))),
                    Ok(Err(error)) if error.is_not_found() => self.history.read(name, None),
                    Ok(Err(_)) | Err(_) => {}
                }
            }
            sleep(PACE).await;
        }
    }

    /// Resumes on the next server every second. After a 410 it lists, as an informer does.
    async fn watch(self: Arc<Self>, first: usize) {
        let mut stream: Option<Stream> = None;
        for server in self
            .servers
            .iter()
            .cycle()
            .skip(first)
            .take_while(|_| self.is_running())
        {
            let follow = async {
                let Some(open) = &mut stream else {
                    let after = server
                        .list(CONFIG_MAPS)
                        .await?
                        .resource_version
                        .parse()
                        .unwrap();
                    stream = Some(Stream {
                        after,
                        events: Vec::new(),
                    });
                    return Ok(());
                };
                let after = open
                    .events
                    .last()
                    .map_or(open.after, |(revision, _)| *revision);
                let mut events = server.watch(CONFIG_MAPS, after, Some(1)).await?;
                while let Some(event) = events.next().await.transpose()? {
                    let object: Value = serde_json::from_slice(&event.object).unwrap();
                    let name = object["metadata"]["name"].as_str().unwrap_or_default();
                    if event.kind != EventKind::Bookmark && name.starts_with(PREFIX) {
                        open.events.push((revision(&object), name.to_owned()));
                    }
                }
                Ok::<_, sampan_client::Error>(())
            };
            if let Ok(Err(error)) = timeout(TIMEOUT, follow).await {
                if error.status().is_some_and(|status| status.code == 410) {
                    self.history.watched(stream.take().unwrap());
                }
                sleep(PACE).await;
            }
        }
        self.history.watched(stream.unwrap_or_default());
    }

    /// Waits for so many more acknowledged writes; returns how long the first one took.
    fn progress(&self, writes: usize) -> Duration {
        let (started, before) = (Instant::now(), self.history.counts()[0]);
        let wait = |more: usize| {
            eventually("writes are acknowledged", || {
                let now = self.history.counts()[0];
                (now >= before + more)
                    .then_some(())
                    .ok_or(format!("{now} in all"))
            });
        };
        // Three may have been on their way.
        wait(4);
        let first = started.elapsed();
        wait(writes);
        first
    }

    async fn replicas(self: Arc<Self>) -> Result<Vec<State>, sampan_client::Error> {
        loop {
            let (mut replicas, mut revisions) = (Vec::new(), Vec::new());
            for server in &self.servers {
                let list = server.list(CONFIG_MAPS).await?;
                let objects = list
                    .items
                    .iter()
                    .map(|item| serde_json::from_slice::<Value>(item).unwrap());
                let state = objects.map(|object| {
                    (
                        object["metadata"]["name"].as_str().unwrap().to_owned(),
                        revision(&object),
                    )
                });
                replicas.push(state.filter(|(name, _)| name.starts_with(PREFIX)).collect());
                revisions.push(list.resource_version);
            }
            // A write whose client gave up may still arrive, so replicas are compared at one revision.
            if revisions.iter().all(|revision| *revision == revisions[0]) {
                return Ok(replicas);
            }
        }
    }
}

/// Each fault hits the leader if its flag is set, else a follower. It lasts until the history of updates shows `awaited`.
fn run_with(
    servers: &mut Servers,
    faults: impl Iterator<Item = (Fault, bool)>,
    awaited: Option<Violation>,
) -> (Violations, BTreeSet<Violation>) {
    let runtime = servers.runtime();
    let clients = Arc::new(Clients {
        servers: servers.clients("default"),
        history: History::default(),
        is_over: AtomicBool::new(false),
    });
    let swappers = Swappers::new(servers.clients("default"));
    eventually("the keys are created", || {
        let created = runtime.block_on(runtime.spawn(swappers.clone().create_keys()));
        created.unwrap().map_err(|error| error.to_string())
    });
    let tasks = (0..3).flat_map(|server| {
        let own = || clients.clone();
        [
            runtime.spawn(own().write(server)),
            runtime.spawn(own().read(server)),
            runtime.spawn(own().watch(server)),
            runtime.spawn(swappers.clone().swap(server)),
            runtime.spawn(swappers.clone().watch(server)),
        ]
    });
    let tasks: Vec<_> = tasks.collect();
    let mut outages = Vec::new();
    for (fault, hits_leader) in faults {
        clients.progress(10);
        let hits_etcd = matches!(fault, Fault::KillEtcd | Fault::PauseEtcd);
        let leader = match hits_etcd {
            true => eventually("etcd has a leader", || {
                let leader = servers.etcd.iter().position(Etcd::is_leader);
                leader.ok_or_else(String::new)
            }),
            false => servers.leader(0),
        };
        let victim = (leader + usize::from(!hits_leader)) % 3;
        let nft = |servers: &Servers, rules: &str| {
            run(servers.machines[victim].command("nft").arg(rules))
        };
        match fault {
            Fault::Kill => servers.process_mut(victim).kill(),
            Fault::Pause => servers.signal(victim, "STOP"),
            Fault::KillEtcd => servers.etcd[victim].kill(),
            Fault::PauseEtcd => servers.etcd[victim].signal("STOP"),
            Fault::Partition(matching) => {
                let peers: Vec<&str> = servers
                    .machines
                    .iter()
                    .map(|machine| machine.address.as_str())
                    .collect();
                let rule = format!(
                    "iifname eth0 ip saddr {{ {} }} {matching} drop",
                    peers.join(", ")
                );
                nft(
                    servers,
                    &format!(
                        "table ip cut {{ chain in {{ type filter hook input priority 0; {rule}; }}; }}"
                    ),
                );
            }
        }
        let won = swappers.history().won().count();
        outages.push(clients.progress(30));
        eventually("updates win", || {
            let now = swappers.history().won().count();
            (now >= won + 15)
                .then_some(())
                .ok_or(format!("{now} in all"))
        });
        // On etcd the others write on at once, so the fault lasts until the victim has felt it.
        if hits_etcd {
            let probe = format!(
                "label --overwrite namespace default probe={}",
                outages.len()
            );
            servers.poll(victim, &probe);
        } else if !servers.etcd.is_empty() {
            eventually("the victim's lease expires", || {
                let members = servers.members((victim + 1) % 3)?;
                let has_expired = members[victim]["responsive"] == false;
                (has_expired.then_some(())).ok_or(format!("{members:?}"))
            });
        }
        if let Some(awaited) = awaited {
            eventually("the check finds the violation", || {
                let found = swappers.history().check(KEYS);
                (found.contains(&awaited).then_some(())).ok_or(format!("{found:?}"))
            });
        }
        match fault {
            Fault::Kill => servers.start(victim, &[]),
            Fault::Pause => servers.signal(victim, "CONT"),
            Fault::Partition(_) => drop(nft(servers, "delete table ip cut")),
            Fault::KillEtcd => servers.etcd[victim].start(),
            Fault::PauseEtcd => servers.etcd[victim].signal("CONT"),
        }
        servers.etcd.iter().for_each(Etcd::wait_healthy);
        servers.wait_healthy();
    }
    clients.is_over.store(true, Ordering::Relaxed);
    swappers.stop();
    tasks
        .into_iter()
        .for_each(|task| runtime.block_on(task).unwrap());
    let replicas = eventually("every server lists", || {
        let listed = runtime.block_on(runtime.spawn(clients.clone().replicas()));
        listed.unwrap().map_err(|error| error.to_string())
    });
    let ([writes, reads, events], violations) =
        (clients.history.counts(), clients.history.check(&replicas));
    assert!(writes > 0 && reads > 0 && events > 0);
    println!(
        "{} faults, longest wait for a write {:.1?}: {writes} writes, {reads} reads, {events} events; {violations:?}",
        outages.len(),
        outages.iter().max().unwrap()
    );
    eventually("every server lists the keys", || {
        let listed = runtime.block_on(runtime.spawn(swappers.clone().record_finals()));
        listed.unwrap().map_err(|error| error.to_string())
    });
    (violations, check_chains(&swappers.history()))
}

fn check_chains(history: &chains::Chains) -> BTreeSet<Violation> {
    use chains::Outcome::{Conflict, Refused, Unknown, Won};
    let count = |outcome| {
        history
            .updates
            .iter()
            .filter(|update| update.2 == outcome)
            .count()
    };
    let [won, conflicts, refused, unknown] = [Won, Conflict, Refused, Unknown].map(count);
    let events: usize = history.watches.iter().map(|(_, events)| events.len()).sum();
    let (reads, lists, violations) = (
        history.reads.len(),
        history.lists.len(),
        history.check(KEYS),
    );
    println!(
        "compare-and-swaps: {won} won, {conflicts} conflicts, {refused} refused, {unknown} unknown; \
         {reads} reads, {lists} lists, {events} events; {violations:?}"
    );
    assert!(won > 0 && reads > 0 && lists > 0 && events > 0);
    violations
}

#[test]
fn faults_lose_no_write_and_show_nothing_stale() {
    let mut servers = Servers::with_default_timers("hafault", &["--disable-agent"]);
    servers.form();
    let faults = FAULTS
        .into_iter()
        .flat_map(|fault| [(fault, true), (fault, false)]);
    let violations = run_with(
        &mut servers,
        in_time(faults.cycle().take(if long() { 200 } else { 10 })),
        None,
    );
    assert_eq!(violations, Default::default());

    // The same checks must fail on servers that skip the read barrier.
    for server in 0..3 {
        servers.process(server).fail("read-barrier");
        servers.process_mut(server).terminate();
        servers.start(server, &[]);
        servers.wait_healthy();
    }
    let (violations, of_chains) = run_with(
        &mut servers,
        [(TWO_WAY, false)].into_iter(),
        Some(Violation::StaleRead),
    );
    assert!(
        violations.stale_reads > 0 && violations.lost_writes == 0,
        "{violations:?}"
    );
    assert!(
        of_chains.contains(&Violation::StaleRead) && !of_chains.contains(&Violation::LostUpdate),
        "{of_chains:?}"
    );
}

/// Each machine has a server and an etcd member, which its server prefers.
#[test]
#[ignore = "runs with --long"]
fn faults_on_etcd_lose_no_write_and_show_nothing_stale() {
    let mut servers =
        Servers::with_default_timers("etcdfault", &["--disable-agent", "--token=shared-secret"]);
    servers.etcd = Etcd::cluster(&servers.directory(9), &servers.machines[..3], &[]);
    // All at once, so that they race to create the cluster.
    for server in 0..3 {
        let members = [0, 1, 2].map(|next| &servers.etcd[(server + next) % 3]);
        servers.own_options[server] = Etcd::sampan_options(&members);
        servers.start(server, &[]);
    }
    servers.wait_healthy();
    let faults = [
        Fault::Kill,
        Fault::Pause,
        TWO_WAY,
        Fault::KillEtcd,
        Fault::PauseEtcd,
    ];
    let faults = faults
        .into_iter()
        .flat_map(|fault| [(fault, true), (fault, false)]);
    let faults = in_time(faults.cycle().take(if long() { 30 } else { 10 }));
    assert_eq!(run_with(&mut servers, faults, None), Default::default());
}
