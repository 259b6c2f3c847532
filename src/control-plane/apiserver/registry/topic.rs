//! Routes change notifications. A watch subscribes to the narrowest topic that covers everything it can match, so that
//! a change wakes only the watches that it may affect.
//!
//! With many subscribers on one topic, waking them is most of a change's cost. Their wake-ups are therefore spaced out,
//! and each delivers all changes since the previous one.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use sampan_store::Revision;
use sampan_util::task;
use tokio::runtime::Handle;
use tokio::sync::Notify;

use super::cache::{Event, TooOld};

/// The pause per subscriber: about twice the cost of waking one watch and sending its events.
const REST_OF_ONE: Duration = Duration::from_micros(50);
/// The timer resolution. Topics with too few subscribers for such a pause are not throttled.
const REST_MIN: Duration = Duration::from_millis(1);
/// The maximum delay of a change, regardless of the number of subscribers.
const REST_MAX: Duration = Duration::from_millis(5);

/// The key or field value shared by all changes of a topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Subject {
    /// A key, or a key prefix if it ends with a slash.
    Key(Box<str>),
    /// The value, before or after the change, of the selectable field with this index.
    Field(usize, Box<str>),
}

/// The topics of one resource that have subscribers.
#[derive(Default)]
pub(super) struct Topics {
    by_key: HashMap<Box<str>, Arc<Topic>>,
    by_field: Vec<HashMap<Box<str>, Arc<Topic>>>,
}

pub(super) struct Topic {
    subject: Subject,
    runtime: Handle,
    /// Changed only under the bucket's lock.
    marks: Mutex<Marks>,
    /// The revision up to which changes have been published.
    published: AtomicU64,
    wake: Notify,
    pace: Mutex<Pace>,
}

#[derive(Clone, Copy)]
struct Marks {
    subscribers: usize,
    /// The newest change, and the one before it.
    last: Revision,
    before: Revision,
    /// The newest change evicted from the history.
    lost: Revision,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Pace {
    Ready,
    /// Subscribers have just been woken.
    Resting,
    /// Subscribers have just been woken, and another change is pending.
    Due,
}

/// The key subjects that cover a key: its resource prefix, its namespace prefix and the key itself.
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

    /// The history has every change after `oldest` and none after `last`.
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
                published: AtomicU64::new(last),
                wake: Notify::new(),
                pace: Mutex::new(Pace::Ready),
            })
        });
        topic.marks.lock().subscribers += 1;
        topic.clone()
    }

    pub(super) fn unsubscribe(&mut self, topic: &Arc<Topic>) {
        let left = {
            let mut marks = topic.marks.lock();
            marks.subscribers -= 1;
            marks.subscribers
        };
        let (topics, name) = self.place(&topic.subject);
        if left == 0 && topics.get(&name).is_some_and(|one| Arc::ptr_eq(one, topic)) {
            topics.remove(&name);
        }
    }

    /// Runs the callback for every topic that a change belongs to, possibly twice.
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

    /// Records a change that entered the history, and adds its topics to `touched`.
    pub(super) fn changed(&self, event: &Event, touched: &mut Vec<Arc<Topic>>) {
        self.each_of(event, |topic| {
            let mut marks = topic.marks.lock();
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

    /// Records a change that was evicted from the history.
    pub(super) fn lost(&self, event: &Event) {
        self.each_of(event, |topic| topic.marks.lock().lost = event.revision);
    }

    /// Ends all subscriptions, and marks everything before `revision` as unreadable.
    pub(super) fn expire(&mut self, revision: Revision) {
        let by_field = self.by_field.iter().flat_map(HashMap::values);
        for topic in self.by_key.values().chain(by_field) {
            topic.marks.lock().lost = revision;
        }
        self.end();
    }

    /// Ends all current subscriptions; later ones are unaffected.
    pub(super) fn end(&mut self) {
        let all = std::mem::take(self);
        let by_field = all.by_field.into_iter().flat_map(HashMap::into_values);
        for topic in all.by_key.into_values().chain(by_field) {
            topic.notify(Revision::MAX);
        }
    }
}

impl Topic {
    /// The revision from which to scan for changes after `position`; `None` if there are none.
    pub(super) fn start(&self, position: Revision) -> Result<Option<Revision>, TooOld> {
        let marks = *self.marks.lock();
        if position < marks.lost {
            return Err(TooOld { oldest: marks.lost });
        }
        Ok(match marks {
            _ if position >= marks.last => None,
            // No change between the last two belongs to this topic.
            _ if position >= marks.before => Some(marks.last - 1),
            _ => Some(position),
        })
    }

    fn notify(&self, revision: Revision) {
        self.published.fetch_max(revision, Ordering::AcqRel);
        self.wake.notify_waiters();
    }

    fn notify_last(&self) {
        let last = self.marks.lock().last;
        self.notify(last);
    }

    /// Wakes the subscribers now, or after the current pause.
    pub(super) fn publish(self: &Arc<Self>) {
        let rest = rest(self.marks.lock().subscribers);
        {
            let mut pace = self.pace.lock();
            if *pace != Pace::Ready {
                *pace = Pace::Due;
                return;
            }
            if rest.is_some() {
                *pace = Pace::Resting;
            }
        }
        self.notify_last();
        if let Some(rest) = rest {
            drop(
                self.runtime
                    .spawn(task::boxed(Arc::clone(self).wake_again(rest))),
            );
        }
    }

    /// Wakes the subscribers after each pause, until a pause passes without a change.
    async fn wake_again(self: Arc<Self>, rest: Duration) {
        loop {
            tokio::time::sleep(rest).await;
            {
                let mut pace = self.pace.lock();
                if *pace != Pace::Due {
                    *pace = Pace::Ready;
                    return;
                }
                *pace = Pace::Resting;
            }
            self.notify_last();
        }
    }

    /// Whether changes after `position` have been published.
    pub(super) fn has_changes(&self, position: Revision) -> bool {
        self.published.load(Ordering::Acquire) > position
    }

    /// Whether the topic has ended, because the resource definition has changed or been removed.
    pub(super) fn is_closed(&self) -> bool {
        self.published.load(Ordering::Acquire) == Revision::MAX
    }

    pub(super) async fn wait_for_changes(&self, position: Revision) {
        while !self.has_changes(position) {
            let woken = self.wake.notified();
            tokio::pin!(woken);
            // Register before checking: a later notification wakes this task, and the check sees an earlier one.
            woken.as_mut().enable();
            if self.has_changes(position) {
                return;
            }
            woken.await;
        }
    }
}

/// The pause between wake-ups for this many subscribers.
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
            concerns_other_nodes: Default::default(),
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
        // The topic of the old value is notified too.
        let mut object = Object::for_test("/registry//pods/b/x", 4);
        object.selectable.fields = crate::registry::object::FieldValues::new(&["", "n"]);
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
        assert!(topic.has_changes(0), "the first one is told at once");
        happens(2);
        happens(3);
        assert!(!topic.has_changes(1));
        let begun = tokio::time::Instant::now();
        topic.wait_for_changes(1).await;
        assert!(topic.has_changes(2) && !topic.has_changes(3));
        assert!(begun.elapsed() <= REST_MAX + REST_MIN);
        tokio::time::sleep(REST_MAX * 3).await;
        happens(4);
        assert!(topic.has_changes(3), "it has rested");
    }
}
