//! Runs real commands in a [`World`], and interrupts them at every write.

use std::collections::BTreeSet;
use std::future::{pending, ready};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, LocalBoxFuture};
use futures_util::{FutureExt as _, StreamExt as _, stream};
use parking_lot::Mutex;
use sampan_api::{Status, Verb};
use sampan_client::transport::{EventKind, WatchEvent};
use sampan_client::{Body, Client, Error, List, Request, Transport, WatchStream};
use sampan_config::Settings;
use sampan_volumes_backup_core::listing::Listing;
use sampan_volumes_backup_core::snapshot::Snapshot;
use sampan_volumes_backup_core::task::Progress;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::node;
use super::world::{World, location_of};
use crate::{Admin, Console, Dialog};

/// On the paused clock. It is shorter than the commands' own deadlines, some of which go by the real one.
const TIMEOUT: Duration = Duration::from_secs(25);

/// A command line that the owner types.
pub(crate) trait Command {
    /// Calls the product as the CLI does.
    fn run<'a>(
        &'a self,
        admin: &'a Admin,
        session: &'a Session,
    ) -> LocalBoxFuture<'a, anyhow::Result<()>>;

    /// Whether the world is as the owner has asked for.
    fn is_done(&self, world: &World) -> bool;
}

/// How one write of a command goes wrong.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    /// Ctrl-C, while the request has had no effect.
    CancelledBefore,
    /// Ctrl-C, when only the response is missing.
    CancelledAfter,
    Refused,
}

struct State {
    world: World,
    /// When the world last got to react. It does so only while the command waits.
    settled_at: Instant,
    writes: usize,
    /// With the number of its write.
    fault: Option<(usize, Fault)>,
    /// The world before each write, if those are wanted.
    history: Option<Vec<World>>,
}

/// The API server, the repository and the terminal of one run of a command.
#[derive(Clone)]
pub(crate) struct Session {
    state: Arc<Mutex<State>>,
    cancelled: Arc<Notify>,
}

impl Session {
    fn new(world: World, fault: Option<(usize, Fault)>, history: Option<Vec<World>>) -> Self {
        let state = State {
            world,
            settled_at: Instant::now(),
            writes: 0,
            fault,
            history,
        };
        Self {
            state: Arc::new(Mutex::new(state)),
            cancelled: Arc::default(),
        }
    }

    pub(crate) fn with<T>(&self, work: impl FnOnce(&mut World) -> T) -> T {
        let mut state = self.state.lock();
        if std::mem::replace(&mut state.settled_at, Instant::now()) != Instant::now() {
            state.world.settle();
        }
        work(&mut state.world)
    }

    pub(crate) fn admin(&self, console: impl Console + 'static) -> Admin {
        let client = Client::new(Arc::new(self.clone()));
        let mut admin = Admin::new(client, Settings::default(), Arc::new(console));
        let session = self.clone();
        admin.cluster.fake_listing = Some(Arc::new(move || Listing {
            snapshots: session
                .with(|world| world.snapshots.iter().map(|one| one.0.clone()).collect()),
            ..Listing::default()
        }));
        admin
    }

    /// Like the CLI, it gives up after a failure or Ctrl-C. Returns the world as that is once all has come to rest.
    async fn run(&self, command: &dyn Command) -> (World, anyhow::Result<()>) {
        let admin = self.admin(self.clone());
        // After a refusal it may wait for minutes for a Pod that cannot start, and the owner does not.
        let is_impatient = matches!(self.state.lock().fault, Some((_, Fault::Refused)));
        let run = async {
            let result = tokio::select! {
                result = command.run(&admin, self) => result,
                () = self.cancelled.notified() => Err(anyhow::anyhow!("Ctrl-C")),
                () = tokio::time::sleep(TIMEOUT / 2), if is_impatient => Err(anyhow::anyhow!("Ctrl-C")),
            };
            if result.is_err() {
                admin.abandon().await;
            }
            result
        };
        let result = tokio::time::timeout(TIMEOUT, Box::pin(run)).await;
        let mut world = self.with(|world| world.clone());
        world.settle();
        let result = result.unwrap_or_else(|_| panic!("the command waits in vain: {world}"));
        (world, result)
    }

    /// Counts a write, and returns what goes wrong with it.
    fn begin_write(&self, request: &Request) -> Option<Fault> {
        self.with(|world| {
            if let (Some(rule), Body::Patch(_, patch)) = (world.rule, &request.body) {
                for (_, task) in node::open_tasks(patch) {
                    rule(world, Some(&task.action));
                }
            }
        });
        let state = &mut *self.state.lock();
        if let Some(history) = &mut state.history {
            history.push(state.world.clone());
        }
        state.writes += 1;
        let (_, fault) = state.fault.take_if(|(write, _)| *write == state.writes)?;
        state.world.has_refused |= fault == Fault::Refused;
        Some(fault)
    }
}

impl Transport for Session {
    fn send(&self, request: Request) -> BoxFuture<'static, Result<Bytes, Error>> {
        let is_write = request.verb != Verb::Get;
        let fault = is_write.then(|| self.begin_write(&request)).flatten();
        let response = match fault {
            None | Some(Fault::CancelledAfter) => self.with(|world| world.api.send(request)),
            Some(_) => Err(Status::bad_request("a webhook refuses this")),
        };
        if let None | Some(Fault::Refused) = fault {
            return ready(response.map_err(Error::Api)).boxed();
        }
        self.cancelled.notify_one();
        pending().boxed()
    }

    fn list(&self, request: Request) -> BoxFuture<'static, Result<List, Error>> {
        ready(Ok(self.with(|world| world.api.list(&request)))).boxed()
    }

    /// The commands take an event only as a sign to read again.
    fn watch(&self, _: Request) -> BoxFuture<'static, Result<WatchStream, Error>> {
        self.with(World::settle);
        let events = stream::repeat(()).then(|()| async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            Ok(WatchEvent {
                kind: EventKind::Modified,
                object: Bytes::new(),
            })
        });
        ready(Ok(events.boxed())).boxed()
    }
}

/// An owner who agrees to all, except to leave half-exchanged data as it is.
impl Console for Session {
    fn progress(&self, _: &Progress) {}

    fn note(&self, text: &str) {
        self.state.lock().world.told.extend([text, "\n"]);
    }

    fn confirm(&self, question: &str) -> anyhow::Result<()> {
        anyhow::ensure!(!question.ends_with("Give it up?"), "declined");
        self.note(question);
        Ok(())
    }

    fn describe(&self, snapshot: &Snapshot) -> String {
        Silent.describe(snapshot)
    }
}

/// Agrees to all, and tells the owner nothing.
pub(crate) struct Silent;

impl Console for Silent {
    fn progress(&self, _: &Progress) {}

    fn note(&self, _: &str) {}

    fn confirm(&self, _: &str) -> anyhow::Result<()> {
        Ok(())
    }

    fn describe(&self, snapshot: &Snapshot) -> String {
        format!("snapshot {} of {}", snapshot.id, snapshot.host)
    }
}

pub(crate) fn dialog() -> Dialog {
    Dialog::new(Arc::new(Silent))
}

fn check_finished(command: &dyn Command, world: &World, result: &anyhow::Result<()>, story: &str) {
    let outcome = result.as_ref().map_err(|error| format!("{error:#}"));
    // It may refuse if nothing is left to do.
    assert!(
        command.is_done(world),
        "{story}, the command ends with {outcome:?}, and is not done: {world}"
    );
    assert!(
        world.records().is_empty(),
        "{story}, the command ends with {outcome:?}, and leaves a record: {world}"
    );
}

/// Runs a command to its end. `story` says what came before.
async fn finish(command: &dyn Command, world: World, story: &str) {
    let (world, result) = Session::new(world, None, None).run(command).await;
    check_finished(command, &world, &result, story);
}

/// Runs a command, which has to succeed.
pub(crate) async fn complete(command: &dyn Command, world: World) -> World {
    let (world, result) = Session::new(world, None, None).run(command).await;
    check_finished(command, &world, &result, "at first");
    result.unwrap();
    world
}

/// The worlds that a command leaves if it is killed before its first write, before its second, and so on, and after its last.
async fn kills(command: &dyn Command, world: World, story: &str) -> Vec<World> {
    let session = Session::new(world, None, Some(Vec::new()));
    let (world, result) = session.run(command).await;
    check_finished(command, &world, &result, story);
    let mut all = session.state.lock().history.take().unwrap();
    all.iter_mut().for_each(World::settle);
    all.push(world);
    all
}

/// Where the claims' volumes are.
fn locations(world: &World) -> Vec<Option<String>> {
    let all = world.claims.iter();
    all.map(|claim| Some(location_of(&*world.volume(claim)?)))
        .collect()
}

/// Chooses the worlds from which the owner goes on: one of each [outline](World::outline), or in the long form all.
struct Sample {
    seen: BTreeSet<(usize, String)>,
    is_long: bool,
}

impl Sample {
    fn is_new(&mut self, group: usize, world: &World) -> bool {
        self.seen.insert((group, world.outline()))
    }

    fn wants(&mut self, group: usize, world: &World) -> bool {
        self.is_new(group, world) || self.is_long
    }
}

/// Kills the command at every write, and checks the rules there. The owner then repeats it (and is interrupted again), or begins
/// one of the `others`. It is also cancelled and refused, so that it gives up. The short form does those for a [`Sample`] of
/// the writes, and takes the `others` in turn.
///
/// Returns the names of the steps in which it was killed while it had a record, in their order.
pub(crate) async fn interrupt_everywhere(
    start: &World,
    command: &dyn Command,
    others: &[&dyn Command],
) -> String {
    const FIRST: usize = 0;
    const AGAIN: usize = 1;
    const FAULTS: usize = 2;
    const CANCELLED: usize = 3;
    const REFUSED: usize = 4;
    let mut sample = Sample {
        seen: BTreeSet::new(),
        is_long: std::env::var("SAMPAN_TEST_LONG").is_ok_and(|value| value == "1"),
    };
    complete(command, start.clone()).await;
    let all = kills(command, start.clone(), "at first").await;
    let mut steps = Vec::from_iter(all.iter().filter_map(World::step));
    steps.dedup();
    for killed in &all {
        sample.is_new(AGAIN, killed);
    }

    let mut turn = 0;
    for (writes, killed) in all.iter().enumerate() {
        let story = format!("killed after {writes} writes in {}", killed.outline());
        let is_new = sample.is_new(FIRST, killed);
        if !is_new && !sample.is_long {
            continue;
        }
        turn += 1;
        for (writes, again) in kills(command, killed.clone(), &story)
            .await
            .into_iter()
            .enumerate()
        {
            if sample.is_new(AGAIN, &again) || (is_new && sample.is_long) {
                finish(
                    command,
                    again,
                    &format!("{story}, and again after {writes}"),
                )
                .await;
            }
        }
        for (index, other) in others.iter().enumerate() {
            if !sample.is_long && index != turn % others.len() {
                continue;
            }
            let story = format!("{story}, and after other command {index}");
            match Session::new(killed.clone(), None, None).run(*other).await {
                (world, Ok(())) => {
                    assert!(other.is_done(&world), "{story}, that is not done: {world}")
                }
                // A command may refuse to begin, but then the first must still be able to end.
                (world, Err(_)) => finish(command, world, &story).await,
            }
        }
    }

    for write in 1..all.len() {
        if !sample.wants(FAULTS, &all[write - 1]) {
            continue;
        }
        for fault in [
            Fault::CancelledBefore,
            Fault::CancelledAfter,
            Fault::Refused,
        ] {
            let story = format!(
                "with write {write} {fault:?} in {}",
                all[write - 1].outline()
            );
            let (world, result) = Session::new(start.clone(), Some((write, fault)), None)
                .run(command)
                .await;
            if result.is_ok() {
                assert!(
                    command.is_done(&world),
                    "{story}, the command succeeds, and is not done: {world}"
                );
            } else {
                check_given_up(start, &all[write - 1], &world, fault, &story);
            }
            let group = if world.has_refused {
                REFUSED
            } else {
                CANCELLED
            };
            if sample.wants(group, &world) {
                finish(command, world, &story).await;
            }
        }
    }
    steps.join(" ")
}

/// `interrupted` is the world before the write that went wrong.
fn check_given_up(start: &World, interrupted: &World, world: &World, fault: Fault, story: &str) {
    if world.is_held() {
        assert!(
            world.told.contains("the Pods stay stopped"),
            "{story}, the app is held in silence: {world}"
        );
        // A command that has missed the response to a write of its record takes that for another command's.
        assert!(
            world.is_committed() || fault == Fault::CancelledAfter,
            "{story}, the app stays held: {world}"
        );
    }
    if world.told[start.told.len()..].contains("no data was replaced") {
        assert!(
            !interrupted.is_committed(),
            "{story}, half-exchanged data is released: {world}"
        );
        // A missing volume that has come back stays.
        let mut pairs = locations(start).into_iter().zip(locations(world));
        assert!(
            pairs.all(|(before, now)| before.is_none() || before == now),
            "{story}, giving up has left a change: {world}"
        );
        assert!(
            start.app().is_none() || world.app().is_some(),
            "{story}, the app does not start again: {world}"
        );
    }
}
