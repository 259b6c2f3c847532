//! Merges equal watches of one process, so that each event crosses the network once.
//!
//! Every watch is still opened on the server under its own identity, so the server authorizes it and checks its resource
//! version. Once it has delivered an event, it is merged with an equal one and the spare stream is closed.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::{Stream, StreamExt as _};
use parking_lot::Mutex;
use sampan_util::task;
use tokio::sync::{mpsc, oneshot};

use crate::reflector::version_of;
use crate::transport::{Error, WatchEvent, WatchStream};

/// A subscriber that is this many events behind is closed, and resumes with a watch of its own.
const MAX_BACKLOG: usize = 1024;

type Item = Result<WatchEvent, Error>;

#[derive(Clone, Default)]
pub struct SharedWatches(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    feeds: Vec<Feed>,
    last_id: u64,
}

/// One stream from the server, and those who read it.
struct Feed {
    id: u64,
    /// Equal for feeds that get the same events; `None` for one that must not be merged any more.
    key: Option<String>,
    /// The revision of the last event; `None` until the server has sent one.
    position: Option<u64>,
    subscribers: Vec<Subscriber>,
    /// Dropping it closes the stream.
    _reader: oneshot::Sender<()>,
}

struct Subscriber {
    id: u64,
    /// The subscriber got the events up to this revision from another feed.
    skips_through: u64,
    sender: mpsc::Sender<Item>,
}

impl SharedWatches {
    /// Takes over a watch that was opened from a resource version, and so delivers its events in revision order.
    pub fn share(&self, key: String, events: WatchStream) -> WatchStream {
        let (sender, receiver) = mpsc::channel(MAX_BACKLOG);
        let (reader, closed) = oneshot::channel();
        let mut state = self.0.lock();
        state.last_id += 1;
        let id = state.last_id;
        state.feeds.push(Feed {
            id,
            key: Some(key),
            position: None,
            subscribers: vec![Subscriber {
                id,
                skips_through: 0,
                sender,
            }],
            _reader: reader,
        });
        drop(state);

        task::spawn_plain(self.clone().read(id, events, closed));
        Box::pin(Subscription {
            watches: self.clone(),
            id,
            receiver,
        })
    }

    /// Keeps later watches apart from the present ones, whose connection may be dead.
    pub fn seal(&self) {
        for feed in &mut self.0.lock().feeds {
            feed.key = None;
        }
    }

    async fn read(self, id: u64, mut events: WatchStream, mut closed: oneshot::Receiver<()>) {
        loop {
            tokio::select! {
                biased;
                _ = &mut closed => return,
                item = events.next() => self.0.lock().deliver(id, item),
            }
            // Lets the subscribers keep up with a burst.
            tokio::task::coop::consume_budget().await;
        }
    }
}

impl State {
    /// Hands an item of a feed to its subscribers. An error or the stream's end is the feed's last.
    fn deliver(&mut self, id: u64, item: Option<Item>) {
        let Some(index) = self.feeds.iter().position(|feed| feed.id == id) else {
            return;
        };
        let feed = &mut self.feeds[index];
        let revision = match &item {
            Some(Ok(event)) => version_of(&event.object).and_then(|text| text.parse().ok()),
            Some(Err(_)) | None => None,
        };
        if let Some(item) = &item {
            feed.subscribers.retain(|subscriber| {
                revision.is_some_and(|revision: u64| revision <= subscriber.skips_through)
                    || subscriber.sender.try_send(item.clone()).is_ok()
            });
        }
        if !matches!(item, Some(Ok(_))) || feed.subscribers.is_empty() {
            self.feeds.swap_remove(index);
            return;
        }

        let is_first = feed.position.is_none();
        feed.position = revision.or(feed.position);
        if is_first {
            self.merge(index);
        }
    }

    /// Of two equal feeds the one that is behind stays, because it will deliver all that the other's subscribers lack.
    fn merge(&mut self, index: usize) {
        let feed = &self.feeds[index];
        let is_equal =
            |other: &Feed| other.id != feed.id && other.position.is_some() && other.key == feed.key;
        let can_merge = feed.key.is_some() && feed.position.is_some();
        let Some(other) = self.feeds.iter().position(is_equal).filter(|_| can_merge) else {
            return;
        };
        let mut by_position = [index, other];
        by_position.sort_by_key(|index| self.feeds[*index].position);
        let [behind, ahead] = by_position;

        let position = self.feeds[ahead].position.unwrap_or_default();
        for mut subscriber in std::mem::take(&mut self.feeds[ahead].subscribers) {
            subscriber.skips_through = subscriber.skips_through.max(position);
            self.feeds[behind].subscribers.push(subscriber);
        }
        self.feeds.swap_remove(ahead);
    }
}

struct Subscription {
    watches: SharedWatches,
    id: u64,
    receiver: mpsc::Receiver<Item>,
}

impl Stream for Subscription {
    type Item = Item;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Item>> {
        self.receiver.poll_recv(context)
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.watches.0.lock().feeds.retain_mut(|feed| {
            feed.subscribers
                .retain(|subscriber| subscriber.id != self.id);
            !feed.subscribers.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use futures_util::{FutureExt as _, stream};
    use sampan_api::{Reason, Status};

    use super::*;
    use crate::transport::EventKind;

    struct Watch {
        server: mpsc::UnboundedSender<Item>,
        events: WatchStream,
    }

    impl Watch {
        fn open(watches: &SharedWatches, key: &str) -> Self {
            let (server, mut sent) = mpsc::unbounded_channel();
            let upstream = stream::poll_fn(move |context| sent.poll_recv(context));
            let events = watches.share(key.to_owned(), upstream.boxed());
            Self { server, events }
        }

        async fn send(&self, revision: u64) {
            let object = format!(r#"{{"metadata":{{"resourceVersion":"{revision}"}}}}"#).into();
            let kind = EventKind::Modified;
            self.server.send(Ok(WatchEvent { kind, object })).unwrap();
            settle().await;
        }

        fn received(&mut self) -> Vec<String> {
            let ready = std::iter::from_fn(|| self.events.next().now_or_never().flatten());
            let text = |item: Item| match item {
                Ok(event) => version_of(&event.object).unwrap(),
                Err(error) => error.to_string(),
            };
            ready.map(text).collect()
        }
    }

    /// With the clock paused, a sleep ends when all tasks are idle.
    async fn settle() {
        tokio::time::sleep(std::time::Duration::from_millis(1)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn merged_watches_get_each_event_once_whichever_was_behind() {
        for is_first_behind in [true, false] {
            let watches = SharedWatches::default();
            let mut behind = Watch::open(&watches, "nodes");
            let mut ahead = Watch::open(&watches, "nodes");
            if is_first_behind {
                behind.send(5).await;
                ahead.send(7).await;
            } else {
                ahead.send(7).await;
                behind.send(5).await;
            }
            assert!(ahead.server.is_closed());
            for revision in [6, 7, 8] {
                behind.send(revision).await;
            }
            assert_eq!(behind.received(), ["5", "6", "7", "8"]);
            assert_eq!(ahead.received(), ["7", "8"]);

            drop(behind.events);
            settle().await;
            assert!(!behind.server.is_closed());
            drop(ahead.events);
            settle().await;
            assert!(behind.server.is_closed());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_that_the_server_has_not_accepted_gets_nothing_of_another() {
        let watches = SharedWatches::default();
        let mut accepted = Watch::open(&watches, "nodes");
        let mut refused = Watch::open(&watches, "nodes");
        accepted.send(5).await;
        accepted.send(6).await;
        let expired = Status::new(Reason::Expired, "too old");
        refused.server.send(Err(expired.into())).unwrap();
        accepted.send(7).await;
        assert_eq!(refused.received(), ["too old"]);
        assert_eq!(accepted.received(), ["5", "6", "7"]);
    }

    #[tokio::test(start_paused = true)]
    async fn other_keys_and_sealed_watches_stay_apart() {
        let watches = SharedWatches::default();
        let sealed = Watch::open(&watches, "nodes");
        sealed.send(5).await;
        watches.seal();
        let later = Watch::open(&watches, "nodes");
        let other = Watch::open(&watches, "services");
        later.send(6).await;
        other.send(7).await;
        assert!(
            [sealed, later, other]
                .iter()
                .all(|watch| !watch.server.is_closed())
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_subscriber_that_does_not_read_is_closed_without_a_gap() {
        let watches = SharedWatches::default();
        let mut reader = Watch::open(&watches, "nodes");
        let stalled = Watch::open(&watches, "nodes");
        reader.send(1).await;
        stalled.send(2).await;
        for revision in 2..2000 {
            reader.send(revision).await;
            assert_eq!(reader.received().pop(), Some(revision.to_string()));
        }
        let versions = stalled
            .events
            .map(|item| version_of(&item.unwrap().object).unwrap());
        let expected = (2..).take(MAX_BACKLOG).map(|revision| revision.to_string());
        assert_eq!(versions.collect::<Vec<_>>().await, Vec::from_iter(expected));
    }
}
