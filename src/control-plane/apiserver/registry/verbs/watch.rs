//! WATCH: reads a bucket's history at its own pace, and applies the selectors to turn changes into events.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use rand::RngExt;
use sampan_api::field::{ErrorList, Path};
use sampan_api::resource::api_version;
use sampan_api::{Reason, Status};
use sampan_client::{Error, EventKind, WatchEvent};
use sampan_store::Revision;
use serde_json::{Value, json};
use tokio::time::{Instant, Sleep};

use super::super::cache::{Cache, Event, Snapshot, Subscription, TooOld};
use super::super::call::Call;
use super::super::codec;
use super::super::endpoint_batch::{self, Batch, Urgency};
use super::super::filter::Filter;
use super::super::node_view::{Delivery, NodeView, metered_node};
use super::super::object::{Object, resplice};
use super::list::parse_revision;
use crate::request::Reply;

/// The batch size for reading events from the history or objects from a snapshot.
const BATCH: usize = 256;
/// A batch of initial events ends at this size, because its objects are unpacked together.
const BATCH_BYTES: usize = 1 << 20;
const BOOKMARK_EVERY: Duration = Duration::from_secs(60);
/// A node pays for its bookmarks. This is still within the history's age.
const NODE_BOOKMARK_EVERY: Duration = Duration::from_secs(180);
/// A watch without a timeout of its own ends after one to two times this.
const TIMEOUT: Duration = Duration::from_secs(1_800);

pub async fn run(call: Call) -> Result<Reply, Status> {
    validate(&call)?;
    let filter = Filter::of(&call)?;
    let version = call.options.resource_version.clone().unwrap_or_default();
    let position = match version.as_str() {
        "" | "0" => 0,
        text => parse_revision(text)?,
    };
    let bucket = call.bucket();
    let cache = call.server.core().cache.clone();
    let asked = call.options.send_initial_events;
    let streaming = asked == Some(true);
    if streaming
        && position > 0
        && let Err(status) = super::list::wait_for(&call, position).await
    {
        return Ok(failed(status));
    }
    let initial = asked.unwrap_or(position == 0);
    // Subscribe before taking the snapshot, so that no change is missed.
    let subscription = bucket.follow(filter.subject(&call));
    let snapshot = cache.snapshot(&bucket);
    // A request sees every acknowledged write, so a later position is from a history that the store has lost. Waiting for it would
    // leave the client with objects that no longer exist in that form.
    if position > snapshot.revision {
        return Ok(failed(too_new(position, snapshot.revision)));
    }
    let from = if initial || position == 0 {
        snapshot.revision
    } else {
        position
    };
    let timeout = match call.options.timeout_seconds {
        Some(seconds) if seconds > 0 => Duration::from_secs(seconds),
        _ => TIMEOUT.mul_f64(rand::rng().random_range(1.0..2.0)),
    };
    let now = Instant::now();
    let bookmarks = call.options.allow_watch_bookmarks;
    let done = call.def.is_custom() && !is_served(&call);
    let node_view = NodeView::of(&call.user, &call.def, &call.options);
    let metered = metered_node(&call.user, &call.options);
    let is_batched =
        (call.def.group(), &*call.def.plural) == ("discovery.k8s.io", "endpointslices");
    let batch = metered.filter(|_| is_batched).map(|_| Box::default());
    // Reading one object again after an outage costs less than keeping its position valid.
    let selector = call.options.field_selector.as_deref().unwrap_or_default();
    let first_bookmark = if metered.is_some() && selector.starts_with("metadata.name=") {
        timeout
    } else {
        bookmark_interval(node_view.as_ref())
    };
    // Boxed, because it is large and moved with every event.
    let watch = Box::new(Watch {
        timer: Box::pin(tokio::time::sleep_until(now + timeout)),
        subscription,
        position: from,
        shown: 0,
        initial: initial.then(|| Initial {
            next: filter.prefix.clone(),
            snapshot,
            end: streaming && bookmarks,
        }),
        ready: VecDeque::new(),
        deadline: now + timeout,
        bookmark: bookmarks.then_some(now + first_bookmark),
        is_bookmark_due: bookmarks && node_view.is_some(),
        node_view,
        batch,
        done,
        cache,
        filter,
        call,
    });
    Ok(Reply::Watch(Box::pin(stream::unfold(
        watch,
        |mut watch| async move {
            let item = watch.next().await?;
            Some((item, watch))
        },
    ))))
}

fn bookmark_interval(node_view: Option<&NodeView>) -> Duration {
    node_view.map_or(BOOKMARK_EVERY, |_| NODE_BOOKMARK_EVERY)
}

/// Upstream has begun the stream before it checks the position, so the error is the only event.
fn failed(status: Status) -> Reply {
    Reply::Watch(Box::pin(stream::iter([Err(Error::Api(status))])))
}

/// Whether the resource definition that the request resolved to is still current.
fn is_served(call: &Call) -> bool {
    let resource = call.def.gvr(&call.version);
    let row = call.server.resource_def_of(&resource);
    row.is_some_and(|row| Arc::ptr_eq(&row, &call.def))
}

/// The objects that existed when the watch began and are still to be sent.
struct Initial {
    snapshot: Snapshot,
    /// The first key that has not been sent.
    next: String,
    /// Whether a bookmark marks the end.
    end: bool,
}

struct Watch {
    call: Call,
    filter: Filter,
    subscription: Subscription,
    cache: Arc<Cache>,
    /// All changes up to this revision have been processed.
    position: Revision,
    /// The newest revision sent to the client.
    shown: Revision,
    initial: Option<Initial>,
    ready: VecDeque<WatchEvent>,
    deadline: Instant,
    bookmark: Option<Instant>,
    /// A bookmark follows as soon as the watch has caught up. A node's first one confirms the position that it asked for.
    is_bookmark_due: bool,
    node_view: Option<NodeView>,
    /// Only for the EndpointSlices of a metered node.
    batch: Option<Box<Batch>>,
    /// Fires at the deadline, the next bookmark or the end of the batch, whichever is first.
    timer: Pin<Box<Sleep>>,
    done: bool,
}

impl Watch {
    async fn next(&mut self) -> Option<Result<WatchEvent, Error>> {
        loop {
            if let Some(event) = self.ready.pop_front() {
                return Some(Ok(event));
            }
            if self.done {
                return None;
            }
            let advanced = if self.initial.is_some() {
                self.show_initial().await
            } else {
                self.show_changes().await
            };
            match advanced {
                Ok(true) => tokio::task::coop::consume_budget().await,
                // The resource definition has changed or been removed; the client can start a new watch.
                Ok(false) if self.subscription.is_closed() => self.done = true,
                Ok(false) if self.is_bookmark_due => {
                    self.is_bookmark_due = false;
                    self.show_batch();
                    self.show_bookmark();
                }
                Ok(false) => self.pause().await,
                Err(status) => {
                    self.done = true;
                    return Some(Err(Error::Api(status)));
                }
            }
        }
    }

    /// Waits for a change, the next bookmark, the end of the batch or the deadline.
    async fn pause(&mut self) {
        let timers = self.bookmark.into_iter().chain(self.batch_due());
        let until = timers.fold(self.deadline, Instant::min);
        if self.timer.deadline() != until {
            self.timer.as_mut().reset(until);
        }
        tokio::select! {
            () = self.subscription.wait_for_changes(self.position) => {}
            () = &mut self.timer => self.on_time(),
        }
    }

    fn on_time(&mut self) {
        let now = Instant::now();
        self.done = now >= self.deadline;
        if self.done || self.batch_due().is_some_and(|due| now >= due) {
            self.show_batch();
        }
        if let Some(at) = self.bookmark
            && (now >= at || self.done)
        {
            self.pass_quiet_time();
            // A position expires only when later changes of its resource leave the history.
            let is_needed =
                self.node_view.is_none() || self.subscription.last_change() > self.shown;
            if is_needed {
                self.show_bookmark();
            }
            self.bookmark = Some(now + bookmark_interval(self.node_view.as_ref()));
        }
    }

    fn batch_due(&self) -> Option<Instant> {
        self.batch.as_ref()?.due()
    }

    fn show_batch(&mut self) {
        if let Some(batch) = &mut self.batch {
            self.ready.extend(batch.take());
        }
    }

    /// Adds an event to the batch, and sends that if it is due.
    fn hold(&mut self, event: &Event, kind: EventKind, object: &Bytes) -> Result<(), Status> {
        let object = codec::serve(&self.call.def, &self.call.version, object)?;
        let urgency = self.urgency(event);
        let now = Instant::now();
        if let Some(batch) = &mut self.batch {
            batch.push(event.key(), WatchEvent { kind, object }, urgency, now);
        }
        if self.batch_due().is_some_and(|due| now >= due) {
            self.show_batch();
        }
        Ok(())
    }

    fn urgency(&self, event: &Event) -> Urgency {
        let Some(own) = metered_node(&self.call.user, &self.call.options) else {
            return Urgency::Now;
        };
        let parse = |object: Option<&Arc<Object>>| -> Value {
            let parsed = object.and_then(|object| serde_json::from_slice(&object.bytes()).ok());
            parsed.unwrap_or_default()
        };
        let core = self.call.server.core();
        let get_node = |name: &str| parse(core.get("", "nodes", None, name).as_ref());
        let states = [&parse(event.old.as_ref()), &parse(event.new.as_ref())];
        endpoint_batch::urgency(own, states, get_node)
    }

    /// A bookmark never overtakes held events, since the client would resume after them.
    fn show_bookmark(&mut self) {
        if self.position > self.shown && self.batch_due().is_none() {
            self.shown = self.position;
            let bookmark = self.bookmark_event(false);
            self.ready.push_back(bookmark);
        }
    }

    /// Advances the position past changes to other topics, which do not wake this watch.
    fn pass_quiet_time(&mut self) {
        // Read first: the subscription then knows of every change published up to this revision.
        let known = self.cache.revision();
        if self.subscription.is_quiet(self.position) {
            self.position = self.position.max(known);
        }
    }

    async fn show_initial(&mut self) -> Result<bool, Status> {
        let Some(initial) = self.initial.take() else {
            return Ok(true);
        };
        let map = initial.snapshot.map.clone();
        let objects = map.iter_from(&initial.next);
        let mut objects = objects.take_while(|object| object.key.starts_with(&self.filter.prefix));
        let mut part: Vec<&Arc<Object>> = Vec::new();
        let mut bytes = 0;
        while part.len() < BATCH
            && bytes < BATCH_BYTES
            && let Some(object) = objects.next()
        {
            bytes += object.content.json_len();
            part.push(object);
        }
        let next = objects.next().map(|object| object.key.to_string());
        let meant = self.filter.matching(&self.call, &part).await?;
        let found = part.iter().zip(meant).filter(|(_, is_meant)| *is_meant);
        let found = found.map(|(object, _)| (EventKind::Added, object.bytes()));
        self.show(found.collect()).await?;
        if let Some(next) = next {
            self.initial = Some(Initial { next, ..initial });
        } else if initial.end {
            self.shown = self.position;
            let bookmark = self.bookmark_event(true);
            self.ready.push_back(bookmark);
        }
        Ok(true)
    }

    /// False if there was nothing new.
    async fn show_changes(&mut self) -> Result<bool, Status> {
        if !self.subscription.has_changes(self.position) {
            return Ok(false);
        }
        let mut events = Vec::new();
        self.subscription
            .read(self.position, BATCH, &mut events)
            .map_err(|TooOld { oldest }| too_old(self.position, oldest))?;
        let Some(last) = events.last().map(|event| event.revision) else {
            return Ok(false);
        };
        let mut seen = Vec::new();
        for event in &events {
            if !event.key().starts_with(&self.filter.prefix) {
                continue;
            }
            let old = self.sees(event.old.as_ref()).await?;
            let new = self.sees(event.new.as_ref()).await?;
            let delivery = match &self.node_view {
                Some(node_view) if new && (old || event.old.is_none()) => node_view.delivery(event),
                Some(_) | None => Delivery::Object,
            };
            match delivery {
                Delivery::Object => {
                    if let Some((kind, object)) = view(event, old, new) {
                        if self.batch.is_some() {
                            self.hold(event, kind, &object)?;
                        } else {
                            seen.push((kind, object));
                        }
                        self.shown = if self.node_view.is_some() {
                            event.revision
                        } else {
                            last
                        };
                    }
                }
                Delivery::Bookmark => self.is_bookmark_due = self.bookmark.is_some(),
                Delivery::Nothing => {}
            }
        }
        self.position = last;
        self.show(seen).await?;
        Ok(true)
    }

    async fn sees(&self, state: Option<&Arc<Object>>) -> Result<bool, Status> {
        match state {
            Some(state) => self.filter.matches_one(&self.call, state).await,
            None => Ok(false),
        }
    }

    /// Converts events to the request's version and queues them.
    async fn show(&mut self, seen: Vec<(EventKind, Bytes)>) -> Result<(), Status> {
        if !self.call.def.is_custom() {
            for (kind, object) in seen {
                let object = codec::serve(&self.call.def, &self.call.version, &object)?;
                self.ready.push_back(WatchEvent { kind, object });
            }
            return Ok(());
        }
        let (kinds, objects): (Vec<EventKind>, Vec<Bytes>) = seen.into_iter().unzip();
        let objects = self.call.show_all(objects).await?;
        let events = kinds.into_iter().zip(objects);
        self.ready
            .extend(events.map(|(kind, object)| WatchEvent { kind, object }));
        Ok(())
    }

    fn bookmark_event(&self, initial_end: bool) -> WatchEvent {
        let version = &self.call.version;
        let mut object = json!({
            "kind": &*self.call.def.kind,
            "apiVersion": api_version(&version.group, &version.version),
            "metadata": {"resourceVersion": self.position.to_string()},
        });
        if initial_end {
            object["metadata"]["annotations"] = json!({"k8s.io/initial-events-end": "true"});
        }
        WatchEvent {
            kind: EventKind::Bookmark,
            object: Bytes::from(object.to_string()),
        }
    }
}

/// The event for a change, given whether the old and the new state match the watch.
fn view(event: &Event, old: bool, new: bool) -> Option<(EventKind, Bytes)> {
    match (&event.old, &event.new) {
        (_, Some(state)) if new && !old => Some((EventKind::Added, state.bytes())),
        (_, Some(state)) if new => Some((EventKind::Modified, state.bytes())),
        (Some(state), _) if old => {
            let last = event.last.clone();
            let last = last.unwrap_or_else(|| resplice(&state.bytes(), event.revision));
            Some((EventKind::Deleted, last))
        }
        _ => None,
    }
}

fn too_old(asked: Revision, oldest: Revision) -> Status {
    Status::new(
        Reason::Expired,
        format!("too old resource version: {asked} ({oldest})"),
    )
}

fn too_new(asked: Revision, current: Revision) -> Status {
    Status::new(
        Reason::Expired,
        format!(
            "resource version {asked} is unknown: the datastore is at {current}, and may have been restored"
        ),
    )
}

fn validate(call: &Call) -> Result<(), Status> {
    let options = &call.options;
    let mut errors = ErrorList::new();
    let path = Path::new("resourceVersionMatch");
    let matching = options
        .resource_version_match
        .as_deref()
        .unwrap_or_default();
    if options.send_initial_events.is_some() && matching != "NotOlderThan" {
        errors.forbidden(
            &path,
            "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan",
        );
    }
    if !matching.is_empty() {
        if options.send_initial_events.is_none() {
            errors.forbidden(
                &path,
                "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided",
            );
        }
        if matching != "NotOlderThan" {
            errors.not_supported(&path, matching, &["NotOlderThan"]);
        }
    }
    let continued = options.continue_token.as_deref().unwrap_or_default();
    if !continued.is_empty() {
        errors.forbidden(
            &path,
            "resourceVersionMatch is forbidden when continue is provided",
        );
    }
    errors.into_result("meta.k8s.io", "ListOptions", "")
}
