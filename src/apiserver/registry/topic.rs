//! Who is told of which changes: a watch subscribes to the narrowest topic that holds all it may show, so that a change
//! wakes only those whom it may concern.
//!
//! Where very many wait for the same, waking them is most of what a change costs. They are let rest in between, and then find
//! all that has happened since at once.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use sampan_store::Revision;
use tokio::runtime::Handle;
use tokio::sync::Notify;

use super::cache::{Event, TooOld};

/// About what it costs to wake one watch and to send what it sees, and as much again for others.
const REST_OF_ONE: Duration = Duration::from_micros(50);
/// Timers are no finer: fewer watches are not let rest.
const REST_MIN: Duration = Duration::from_millis(1);
/// Nobody waits longer for a change, however many there are.
const REST_MAX: Duration = Duration::from_millis(5);

/// What all changes of a topic have in common.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Subject {
    /// The key, or with a slash at its end what all keys begin with.
    Key(Box<str>),
    /// The value, before or after the change, of the selectable field with this index.
    Field(usize, Box<str>),
}

/// The topics of one resource that somebody has subscribed to.
#[derive(Default)]
pub(super) struct Topics {
    by_key: HashMap<Box<str>, Arc<Topic>>,
    by_field: Vec<HashMap<Box<str>, Arc<Topic>>>,
}

pub(super) struct Topic {
    subject: Subject,
    runtime: Handle,
    /// Changed under the lock of the resource alone.
    marks: Mutex<Marks>,
    /// Subscribers are told that there is something up to here.
    told: AtomicU64,
    wake: Notify,
    pace: Mutex<Pace>,
}

#[derive(Clone, Copy)]
struct Marks {
    subscribers: usize,
    /// The newest change, and the one before it.
    last: Revision,
    before: Revision,
    /// The newest change that is not in the ring any more.
    lost: Revision,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Pace {
    Ready,
    /// Subscribers have just been woken.
    Resting,
    /// … and something has happened since.
    Due,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// What keys of a resource begin with that concern the same topics: its prefix, its namespace, itself.
fn subjects_of(key: &str) -> impl Iterator<Item = &str> {
    let slashes = key.match_indices('/').skip(3);
    let parents = slashes.filter_map(|(at, _)| key.get(..=at));
    parents.chain(std::iter::once(key))
}

impl Topics {
    fn place(&mut self, subject: &Subject) -> (&mut HashMap<Box<str>, Arc<Topic>>, Box<str>) {
        match subject {
            Subject::Key(key) => (&mut self.by_key, key.clone()),
            Subject::Field(index, value) => {
                if self.by_field.len() <= *index {
                    self.by_field.resize_with(index + 1, HashMap::new);
                }
                (&mut self.by_field[*index], value.clone())
            }
        }
    }

    /// The ring has everything after `oldest` and nothing after `last`.
    pub(super) fn subscribe(
        &mut self,
        subject: Subject,
        oldest: Revision,
        last: Revision,
    ) -> Arc<Topic> {
        let (topics, name) = self.place(&subject);
        let topic = topics.entry(name).or_insert_with(|| {
            Arc::new(Topic {
                subject,
                runtime: Handle::current(),
                marks: Mutex::new(Marks {
                    subscribers: 0,
                    last,
                    before: last,
                    lost: oldest,
                }),
                told: AtomicU64::new(last),
                wake: Notify::new(),
                pace: Mutex::new(Pace::Ready),
            })
        });
        lock(&topic.marks).subscribers += 1;
        topic.clone()
    }

    pub(super) fn unsubscribe(&mut self, topic: &Arc<Topic>) {
        let left = {
            let mut marks = lock(&topic.marks);
            marks.subscribers -= 1;
            marks.subscribers
        };
        let (topics, name) = self.place(&topic.subject);
        if left == 0 && topics.get(&name).is_some_and(|one| Arc::ptr_eq(one, topic)) {
            topics.remove(&name);
        }
    }

    /// Calls `tell` with every topic that a change belongs to, with some of them twice.
    fn each_of(&self, event: &Event, mut tell: impl FnMut(&Arc<Topic>)) {
        if !self.by_key.is_empty() {
            let found = subjects_of(event.key()).filter_map(|key| self.by_key.get(key));
            found.for_each(&mut tell);
        }
        for state in event.old.iter().chain(&event.new) {
            let values = state.selectable.fields.iter().zip(&self.by_field);
            let found = values.filter_map(|(value, topics)| topics.get(value));
            found.for_each(&mut tell);
        }
    }

    /// A change has come into the ring; adds its topics to those that are to be told.
    pub(super) fn changed(&self, event: &Event, touched: &mut Vec<Arc<Topic>>) {
        self.each_of(event, |topic| {
            let mut marks = lock(&topic.marks);
            if marks.last < event.revision {
                marks.before = marks.last;
                marks.last = event.revision;
            }
            drop(marks);
            if !touched.iter().any(|one| Arc::ptr_eq(one, topic)) {
                touched.push(topic.clone());
            }
        });
    }

    /// A change has fallen out of the ring.
    pub(super) fn lost(&self, event: &Event) {
        self.each_of(event, |topic| lock(&topic.marks).lost = event.revision);
    }

    /// Ends all subscribers with the news that nothing before `revision` can be read any more.
    pub(super) fn expire(&mut self, revision: Revision) {
        let by_field = self.by_field.iter().flat_map(HashMap::values);
        for topic in self.by_key.values().chain(by_field) {
            lock(&topic.marks).lost = revision;
        }
        self.end();
    }

    /// All subscribers are told to end; those that come now are concerned no more.
    pub(super) fn end(&mut self) {
        let all = std::mem::take(self);
        let by_field = all.by_field.into_iter().flat_map(HashMap::into_values);
        for topic in all.by_key.into_values().chain(by_field) {
            topic.tell(Revision::MAX);
        }
    }
}

impl Topic {
    /// From where on to look for changes after `position`; `None` if there are none.
    pub(super) fn start(&self, position: Revision) -> Result<Option<Revision>, TooOld> {
        let marks = *lock(&self.marks);
        if position < marks.lost {
            return Err(TooOld { oldest: marks.lost });
        }
        Ok(match marks {
            _ if position >= marks.last => None,
            // Nothing between the last two concerns anybody here.
            _ if position >= marks.before => Some(marks.last - 1),
            _ => Some(position),
        })
    }

    fn tell(&self, revision: Revision) {
        self.told.fetch_max(revision, Ordering::AcqRel);
        self.wake.notify_waiters();
    }

    fn tell_last(&self) {
        let last = lock(&self.marks).last;
        self.tell(last);
    }

    /// Wakes the subscribers, or sees to it that they are woken soon.
    pub(super) fn publish(self: &Arc<Self>) {
        let rest = rest(lock(&self.marks).subscribers);
        {
            let mut pace = lock(&self.pace);
            if *pace != Pace::Ready {
                *pace = Pace::Due;
                return;
            }
            if rest.is_some() {
                *pace = Pace::Resting;
            }
        }
        self.tell_last();
        if let Some(rest) = rest {
            drop(self.runtime.spawn(Arc::clone(self).wake_again(rest)));
        }
    }

    /// Until nothing has happened for as long as the subscribers rest.
    async fn wake_again(self: Arc<Self>, rest: Duration) {
        loop {
            tokio::time::sleep(rest).await;
            {
                let mut pace = lock(&self.pace);
                if *pace != Pace::Due {
                    *pace = Pace::Ready;
                    return;
                }
                *pace = Pace::Resting;
            }
            self.tell_last();
        }
    }

    /// Whether subscribers that have seen everything up to `position` are to look again.
    pub(super) fn has_news(&self, position: Revision) -> bool {
        self.told.load(Ordering::Acquire) > position
    }

    /// The resource's row has changed or is gone.
    pub(super) fn is_over(&self) -> bool {
        self.told.load(Ordering::Acquire) == Revision::MAX
    }

    pub(super) async fn news(&self, position: Revision) {
        while !self.has_news(position) {
            let woken = self.wake.notified();
            tokio::pin!(woken);
            // Whoever tells now wakes this one, and whoever has told before is heard here.
            woken.as_mut().enable();
            if self.has_news(position) {
                return;
            }
            woken.await;
        }
    }
}

/// How long so many are let rest after they were woken.
fn rest(subscribers: usize) -> Option<Duration> {
    let subscribers = u32::try_from(subscribers).unwrap_or(u32::MAX);
    let rest = REST_OF_ONE.saturating_mul(subscribers).min(REST_MAX);
    (rest >= REST_MIN).then_some(rest)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::registry::object::Object;

    fn change(key: &str, revision: Revision) -> Event {
        Event {
            revision,
            new: Some(Arc::new(Object::for_test(key, revision))),
            old: None,
            last: None,
        }
    }

    fn key(key: &str) -> Subject {
        Subject::Key(key.into())
    }

    const ALL: &str = "/registry//pods/";
    const SPACE: &str = "/registry//pods/a/";
    const ONE: &str = "/registry//pods/a/x";

    #[tokio::test]
    async fn a_change_is_told_to_those_whom_it_may_concern() {
        let mut topics = Topics::default();
        let told = |topics: &Topics, event: &Event| {
            let mut touched = Vec::new();
            topics.changed(event, &mut touched);
            let subjects = touched.iter().map(|topic| topic.subject.clone());
            subjects.collect::<Vec<Subject>>()
        };
        assert_eq!(told(&topics, &change(ONE, 1)), []);
        let of_node = Subject::Field(1, "n".into());
        let all = [key(ALL), key(SPACE), key(ONE), of_node.clone()];
        let held = all.clone().map(|subject| topics.subscribe(subject, 0, 1));
        assert_eq!(told(&topics, &change(ONE, 2)), all[..3]);
        assert_eq!(told(&topics, &change("/registry//pods/a/xy", 3)), all[..2]);
        assert_eq!(told(&topics, &change("/registry//pods/ab/x", 4)), all[..1]);
        // Who had it before learns that it is gone, too.
        let mut object = Object::for_test("/registry//pods/b/x", 4);
        object.selectable.fields = Box::new(["".into(), "n".into()]);
        let mut moved = change("/registry//pods/b/x", 5);
        moved.old = Some(Arc::new(object));
        assert_eq!(told(&topics, &moved), [key(ALL), of_node]);
        held.iter().for_each(|topic| topics.unsubscribe(topic));
        assert!(topics.by_key.is_empty() && topics.by_field.iter().all(HashMap::is_empty));
    }

    #[tokio::test]
    async fn only_the_loss_of_changes_that_concern_a_watch_ends_it() {
        let mut topics = Topics::default();
        let topic = topics.subscribe(key(ONE), 10, 20);
        assert_eq!(topic.start(9).unwrap_err(), TooOld { oldest: 10 });
        assert_eq!(topic.start(10).unwrap(), Some(10));
        assert_eq!(topic.start(20).unwrap(), None);
        for revision in 21..40 {
            let other = change(SPACE, revision);
            topics.changed(&other, &mut Vec::new());
            topics.lost(&other);
        }
        assert_eq!(topic.start(20).unwrap(), None);
        let own = change(ONE, 40);
        topics.changed(&own, &mut Vec::new());
        assert_eq!(topic.start(20).unwrap(), Some(39), "the others are skipped");
        topics.changed(&change(ONE, 41), &mut Vec::new());
        assert_eq!(topic.start(20).unwrap(), Some(20));
        topics.lost(&own);
        assert_eq!(topic.start(20).unwrap_err(), TooOld { oldest: 40 });
        assert_eq!(topic.start(40).unwrap(), Some(40));
    }

    #[tokio::test(start_paused = true)]
    async fn a_crowd_rests_after_it_was_woken_and_misses_nothing() {
        let mut topics = Topics::default();
        let crowd = (0..1000).map(|_| topics.subscribe(key(SPACE), 0, 0));
        let crowd: Vec<Arc<Topic>> = crowd.collect();
        let topic = &crowd[0];
        let happens = |revision| {
            topics.changed(&change(ONE, revision), &mut Vec::new());
            topic.publish();
        };
        happens(1);
        assert!(topic.has_news(0), "the first one is told at once");
        happens(2);
        happens(3);
        assert!(!topic.has_news(1));
        let begun = tokio::time::Instant::now();
        topic.news(1).await;
        assert!(topic.has_news(2) && !topic.has_news(3));
        assert!(begun.elapsed() <= REST_MAX + REST_MIN);
        tokio::time::sleep(REST_MAX * 3).await;
        happens(4);
        assert!(topic.has_news(3), "it has rested");
    }
}
