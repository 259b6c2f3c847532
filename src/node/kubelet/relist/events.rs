//! Exits as the runtime announces them: containerd's own events, or those of CRI.

use futures_util::{Stream, StreamExt};
use sampan_cri::containerd::events::TaskExit;
use sampan_cri::containerd::services::events::v1::SubscribeRequest;
use sampan_cri::runtime::v1::{ContainerEventResponse, ContainerEventType};
use sampan_cri::{Containerd, Runtime};
use sampan_util::Backoff;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::{Code, Status};

const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));
/// A stream that lasted this long resets the back-off.
const STABLE: Duration = Duration::from_secs(10);
const FILTER: &str = "topic==\"/tasks/exit\",namespace==k8s.io";

#[derive(Debug)]
pub enum Event {
    /// The stream has begun, or begun anew.
    Connected,
    /// The main process of this container or sandbox has ended.
    Exited(String),
}

/// Sends events until the receiver is dropped; returns early if the runtime has no events.
pub async fn follow(runtime: Runtime, containerd: Containerd, sink: mpsc::Sender<Event>) {
    let mut failures = 0;
    loop {
        let began = Instant::now();
        let supported = native(&containerd, &sink).await || cri(&runtime, &sink).await;
        if !supported {
            return;
        }
        if sink.is_closed() {
            return;
        }
        if began.elapsed() > STABLE {
            failures = 0;
        }
        tokio::time::sleep(RETRY.delay(failures)).await;
        failures += 1;
    }
}

/// False if the runtime does not know containerd's event service.
async fn native(containerd: &Containerd, sink: &mpsc::Sender<Event>) -> bool {
    let request = SubscribeRequest {
        filters: vec![FILTER.to_owned()],
    };
    let mut stream = match containerd.events().subscribe(request).await {
        Ok(reply) => reply.into_inner(),
        Err(status) => return status.code() != Code::Unimplemented,
    };
    if sink.send(Event::Connected).await.is_err() {
        return true;
    }
    while let Some(envelope) = stream.next().await {
        let envelope = match envelope {
            Ok(envelope) => envelope,
            Err(status) => return status.code() != Code::Unimplemented,
        };
        let Some(any) = envelope.event else {
            continue;
        };
        let Ok(exit) = <TaskExit as prost::Message>::decode(any.value.as_slice()) else {
            continue;
        };
        // The exit of a command run inside a container has an id of its own.
        let is_main = exit.id.is_empty() || exit.id == exit.container_id;
        if is_main && sink.send(Event::Exited(exit.container_id)).await.is_err() {
            return true;
        }
    }
    true
}

/// False if the runtime has no events in CRI either.
async fn cri(runtime: &Runtime, sink: &mpsc::Sender<Event>) -> bool {
    match runtime.get_container_events().await {
        Ok(stream) => forward(stream, sink).await,
        Err(error) => !error.is_unimplemented(),
    }
}

/// False if the stream ends without an event or an error: that is how CRI-O responds unless `enable_pod_events` is set.
async fn forward(
    mut stream: impl Stream<Item = Result<ContainerEventResponse, Status>> + Unpin,
    sink: &mpsc::Sender<Event>,
) -> bool {
    if sink.send(Event::Connected).await.is_err() {
        return true;
    }
    let mut has_events = false;
    while let Some(event) = stream.next().await {
        let event = match event {
            Ok(event) => event,
            Err(status) => return status.code() != Code::Unimplemented,
        };
        has_events = true;
        let stopped = ContainerEventType::ContainerStoppedEvent as i32;
        let is_stop = event.container_event_type == stopped;
        if is_stop && sink.send(Event::Exited(event.container_id)).await.is_err() {
            return true;
        }
    }
    has_events
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the runtime counts as having events, and the exits that were forwarded.
    async fn outcome(items: Vec<Result<ContainerEventResponse, Status>>) -> (bool, Vec<String>) {
        let (sink, mut events) = mpsc::channel(8);
        let has_events = forward(futures_util::stream::iter(items), &sink).await;
        let mut exits = Vec::new();
        while let Ok(event) = events.try_recv() {
            if let Event::Exited(id) = event {
                exits.push(id);
            }
        }
        (has_events, exits)
    }

    fn event(id: &str, kind: ContainerEventType) -> ContainerEventResponse {
        ContainerEventResponse {
            container_id: id.to_owned(),
            container_event_type: kind as i32,
            ..ContainerEventResponse::default()
        }
    }

    #[tokio::test]
    async fn a_runtime_with_an_empty_or_unimplemented_stream_is_polled() {
        assert!(!outcome(Vec::new()).await.0);
        assert!(!outcome(vec![Err(Status::unimplemented("no"))]).await.0);
    }

    #[tokio::test]
    async fn a_stream_that_breaks_or_had_events_is_opened_again() {
        assert!(outcome(vec![Err(Status::unavailable("down"))]).await.0);
        let items = vec![
            Ok(event("a", ContainerEventType::ContainerStartedEvent)),
            Ok(event("b", ContainerEventType::ContainerStoppedEvent)),
        ];
        assert_eq!(outcome(items).await, (true, vec!["b".to_owned()]));
    }
}
