//! The manager's inbox. Messages are coalesced per pod, so its size is bounded by the number of
//! pods, not by their rate of change.

use super::ManagerMessage;
use crate::pod;
use crate::relist::RuntimePod;
use sampan_util::inbox::Inbox;

/// The coalescing key: a newer message replaces an older one with the same topic.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Topic {
    Object(String),
    Static,
    Runtime,
    Evicted(String),
    Changed(String),
    Retired(String),
    Broken(String),
}

/// A multi-producer queue that the manager consumes.
#[derive(Default)]
pub struct ManagerInbox(Inbox<Topic, ManagerMessage>);

impl ManagerInbox {
    pub fn send(&self, note: ManagerMessage) {
        let topic = match &note {
            ManagerMessage::Applied(pod) | ManagerMessage::Gone(pod) => {
                Topic::Object(pod::uid(pod).to_owned())
            }
            ManagerMessage::Static(_) => Topic::Static,
            ManagerMessage::Runtime(_) => Topic::Runtime,
            ManagerMessage::Evicted(uid, _) => Topic::Evicted(uid.clone()),
            ManagerMessage::Changed(uid) => Topic::Changed(uid.clone()),
            ManagerMessage::Retired(uid) => Topic::Retired(uid.clone()),
            ManagerMessage::Broken(uid) => Topic::Broken(uid.clone()),
        };
        self.0.merge(topic, |waiting| merge(waiting, note));
    }

    /// Waits for the next message. Cancel-safe.
    pub async fn take(&self) -> ManagerMessage {
        self.0.take().await
    }

    pub fn try_take(&self) -> Option<ManagerMessage> {
        self.0.try_take()
    }
}

fn merge(waiting: Option<ManagerMessage>, new: ManagerMessage) -> ManagerMessage {
    match (waiting, new) {
        // Both report changes that the manager has not handled yet.
        (Some(ManagerMessage::Runtime(old)), ManagerMessage::Runtime(new)) => {
            ManagerMessage::Runtime(united(old, new))
        }
        // The first eviction verdict wins.
        (Some(old @ ManagerMessage::Evicted(..)), ManagerMessage::Evicted(..)) => old,
        (_, new) => new,
    }
}

fn united(mut all: Vec<RuntimePod>, new: Vec<RuntimePod>) -> Vec<RuntimePod> {
    all.retain(|old| !new.iter().any(|pod| pod.uid == old.uid));
    all.extend(new);
    all
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::sync::Arc;

    fn seen(uid: &str, name: &str) -> RuntimePod {
        RuntimePod {
            uid: uid.to_owned(),
            name: name.to_owned(),
            ..RuntimePod::default()
        }
    }

    #[test]
    fn a_thousand_changes_of_two_pods_are_three_notes() {
        let notes = ManagerInbox::default();
        let pod = Arc::new(crate::fixture::pod_of(
            serde_json::json!({"containers": []}),
        ));
        for round in 0..1_000 {
            notes.send(ManagerMessage::Applied(Arc::clone(&pod)));
            notes.send(ManagerMessage::Runtime(vec![seen("a", &round.to_string())]));
            notes.send(ManagerMessage::Runtime(vec![seen("b", "")]));
        }
        notes.send(ManagerMessage::Gone(pod));
        notes.send(ManagerMessage::Retired("a".to_owned()));
        // The newest word on the object, in the place of the oldest.
        assert!(matches!(notes.try_take().unwrap(), ManagerMessage::Gone(_)));
        let ManagerMessage::Runtime(all) = notes.try_take().unwrap() else {
            panic!("not what the runtime holds");
        };
        assert_eq!(all, [seen("a", "999"), seen("b", "")]);
        assert!(matches!(
            notes.try_take().unwrap(),
            ManagerMessage::Retired(_)
        ));
        assert!(notes.try_take().is_none());
    }
}
