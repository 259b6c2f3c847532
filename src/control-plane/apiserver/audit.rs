//! Audit logging.
//!
//! [`policy`] decides what to record, [`record`] collects it while the request is served, and [`event`] is the output
//! format. A [`queue`] feeds each backend: [`log`] writes events to a [`mod@file`] and [`webhook`] sends them. The HTTP
//! layer and the in-process transport begin a record for each request; without a policy there is no [`Auditor`], and
//! every record is empty.
//!
//! Upstream counterpart: `staging/src/k8s.io/apiserver/pkg/audit` and `plugin/pkg/audit`.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::join_all;
use http::HeaderMap;
use http::header::USER_AGENT;
use jiff::Timestamp;
use sampan_api::UserInfo;
use sampan_api::time::format_micro;
use sampan_util::metrics::family::Family;

use crate::auth::authorizer::Attributes;

pub mod event;
pub mod file;
pub mod log;
pub mod policy;
pub mod queue;
pub mod record;
pub mod webhook;

pub use record::Record;

use event::{Event, ObjectRef};
use policy::{Decision, Level, Policy, Stage};
use queue::{Loss, Queue, Receipt};

/// Audits requests according to a policy.
pub struct Auditor {
    policy: Policy,
    sinks: Vec<Sink>,
    events: AtomicU64,
    rejected: AtomicU64,
    levels: [AtomicU64; Level::ALL.len()],
}

/// An audit backend, which receives every event.
pub struct Sink {
    pub queue: Queue,
    /// Larger events are truncated by dropping their objects.
    pub max_bytes: Option<usize>,
}

/// The request metadata that is known on receipt.
pub struct RequestMetadata<'a> {
    pub at: Timestamp,
    pub audit_id: &'a str,
    pub uri: &'a str,
    pub source_ips: Vec<String>,
    pub user_agent: &'a str,
}

impl Auditor {
    pub fn new(policy: Policy, sinks: Vec<Sink>) -> Arc<Self> {
        Arc::new(Self {
            policy,
            sinks,
            events: AtomicU64::new(0),
            rejected: AtomicU64::new(0),
            levels: Default::default(),
        })
    }

    /// Begins the audit record of a request.
    pub fn begin(
        self: &Arc<Self>,
        user: &Arc<UserInfo>,
        attributes: &Attributes<'_>,
        received: RequestMetadata<'_>,
    ) -> Record {
        let decision = self.policy.decide(attributes);
        self.levels[decision.level as usize].fetch_add(1, Ordering::Relaxed);
        if decision.level == Level::None {
            return Record::default();
        }
        let mut event = Event::new(decision.level, Arc::clone(user), format_micro(received.at));
        event.audit_id = received.audit_id.to_owned();
        event.request_uri = received.uri.to_owned();
        event.verb = attributes.verb.to_owned();
        event.source_ips = received.source_ips;
        event.user_agent = event::user_agent(received.user_agent);
        event.object_ref = attributes.resource.as_ref().map(|target| ObjectRef {
            resource: target.resource.to_owned(),
            namespace: target.namespace.to_owned(),
            name: target.name.to_owned(),
            api_group: target.group.to_owned(),
            api_version: target.version.to_owned(),
            subresource: target.subresource.to_owned(),
            ..ObjectRef::default()
        });
        Record::new(Arc::clone(self), *decision, event)
    }

    fn write(&self, event: &mut Event, stage: Stage, decision: &Decision) -> Receipt {
        let mut receipt = Receipt::default();
        if decision.omits(stage) {
            return receipt;
        }
        event.stage = stage;
        if stage != Stage::RequestReceived {
            event.stage_timestamp = format_micro(Timestamp::now());
        }
        self.events.fetch_add(1, Ordering::Relaxed);
        let whole = event.line();
        for Sink {
            queue,
            max_bytes: most_bytes,
        } in &self.sinks
        {
            let line = whole.as_ref();
            match line.and_then(|line| event.within(line, *most_bytes)) {
                Some(line) => receipt.join(queue.write(line)),
                None => queue.lose(Loss::TooLarge, "the events are too large"),
            }
        }
        receipt
    }

    fn count_rejected(&self) {
        self.rejected.fetch_add(1, Ordering::Relaxed);
    }

    /// Waits until all events so far are written.
    pub async fn flush(&self) {
        join_all(self.sinks.iter().map(|sink| sink.queue.flush())).await;
    }

    /// Writes the metrics.
    pub fn measure(&self, out: &mut String) {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let mut counter = |name: &str, help: &str, series: &[(String, u64)]| {
            let (name, help) = (format!("apiserver_audit_{name}"), format!("[ALPHA] {help}"));
            let mut family = Family::new(out, &name, "counter", &help);
            for (labels, value) in series {
                family.series(labels, value);
            }
        };
        let one = |value: u64| vec![(String::new(), value)];
        let levels = Level::ALL.map(|(name, level)| {
            let count = read(&self.levels[level as usize]);
            (format!("level=\"{name}\""), count)
        });
        let lost = |loss| self.sinks.iter().map(move |sink| sink.queue.lost(loss));
        let failed = self.sinks.iter().zip(lost(Loss::Failed));
        let mut lost: Vec<(&str, u64)> = failed
            .map(|(sink, count)| (sink.queue.name(), count))
            .chain([
                ("buffered", lost(Loss::QueueFull).sum()),
                ("truncate", lost(Loss::TooLarge).sum()),
            ])
            .collect();
        lost.sort_unstable();
        let lost = lost.into_iter();
        let lost: Vec<(String, u64)> = lost
            .map(|(plugin, count)| (format!("plugin=\"{plugin}\""), count))
            .collect();
        counter(
            "event_total",
            "Audit events generated.",
            &one(read(&self.events)),
        );
        counter(
            "error_total",
            "Audit events that a backend failed to write.",
            &lost,
        );
        counter("level_total", "Requests by audit level.", &levels);
        counter(
            "requests_rejected_total",
            "Requests rejected because their audit event could not be written.",
            &one(read(&self.rejected)),
        );
    }
}

/// The request's source IPs: those from proxy headers, then the connection's peer.
pub fn source_ips(headers: &HeaderMap, peer: IpAddr) -> Vec<String> {
    let parse = |text: &str| text.trim().parse::<IpAddr>().ok();
    let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let forwarded = header("x-forwarded-for").unwrap_or_default();
    let mut addresses: Vec<IpAddr> = forwarded.split(',').filter_map(parse).collect();
    let real = header("x-real-ip").and_then(parse);
    addresses.extend(real.filter(|real| !addresses.contains(real)));
    let peer = peer.to_canonical();
    if addresses.last() != Some(&peer) {
        addresses.push(peer);
    }
    addresses.iter().map(ToString::to_string).collect()
}

pub fn user_agent(headers: &HeaderMap) -> &str {
    let value = headers.get(USER_AGENT);
    value
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
}
