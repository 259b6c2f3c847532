//! API Priority and Fairness: decides which requests are served when the server is overloaded.
//!
//! FlowSchemas ([`schema`]) classify requests. PriorityLevelConfigurations ([`setting`]) determine each level's seats
//! and queues ([`queues`], [`level`]), and levels lend unused seats to each other ([`lending`]). Changes to these
//! objects apply immediately. In-process requests take no seats: they neither wait nor delay others.
//!
//! Upstream counterpart: `staging/src/k8s.io/apiserver/pkg/util/flowcontrol`. One deliberate difference: a write holds
//! no extra seats for its watchers, because notifying a watch costs microseconds here.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use http::HeaderValue;
use parking_lot::{Mutex, RwLock};
use sampan_util::metrics::family::{Family, escape};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::auth::{ObjectChange, ObjectSource};
use crate::bootstrap::flow;
use crate::request::Attributes;

mod flow_metrics;
mod lending;
mod level;
mod queues;
mod retry;
mod schema;
mod setting;
mod shuffle;

pub use level::Seat;

use flow_metrics::FlowMetrics;
use lending::{DemandStats, Share, share, smoothed};
use level::Level;
use retry::RetryAfter;
use schema::FlowSchema;
use setting::{Bounds, LevelConfiguration};

const GROUP: &str = "flowcontrol.apiserver.k8s.io";
/// Levels and schemas that exist even if their objects are deleted.
const MANDATORY: [&str; 2] = ["exempt", "catch-all"];
/// How often seats are redistributed according to demand.
const PERIOD: Duration = Duration::from_secs(10);

/// Decides which requests are served, and when.
pub struct Fairness {
    /// The server's total number of seats.
    seats: usize,
    began: Instant,
    /// The fallbacks for deleted mandatory objects.
    mandatory: Objects,
    objects: Mutex<Objects>,
    plan: RwLock<Arc<Plan>>,
    /// When seats were last redistributed, in milliseconds since `began`.
    lent: AtomicU64,
}

#[derive(Default, Clone)]
struct Objects {
    schemas: BTreeMap<String, FlowSchema>,
    levels: BTreeMap<String, LevelConfiguration>,
}

/// The effective configuration derived from the objects.
#[derive(Default)]
struct Plan {
    /// In matching order.
    classes: Vec<Arc<Class>>,
    levels: BTreeMap<String, Arc<LevelState>>,
}

/// A schema and its level.
pub struct Class {
    schema: FlowSchema,
    level: Arc<LevelState>,
    flow: Arc<FlowMetrics>,
    schema_uid: HeaderValue,
    level_uid: HeaderValue,
}

struct LevelState {
    configuration: LevelConfiguration,
    bounds: Bounds,
    level: Arc<Level>,
    retry: Arc<Mutex<RetryAfter>>,
    demand: Arc<Mutex<LevelDemand>>,
}

/// A level's recent demand and its resulting share.
#[derive(Default, Clone, Copy)]
struct LevelDemand {
    shown: DemandStats,
    smoothed: f64,
    target: f64,
    fraction: f64,
}

/// A rejected request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlowRejection {
    pub retry_after_seconds: u64,
}

impl Fairness {
    /// Subscribes to the flow control objects in `source`.
    pub fn follow(source: &dyn ObjectSource, seats: usize) -> Arc<Self> {
        let fairness = Arc::new(Self {
            seats,
            began: Instant::now(),
            mandatory: Objects::mandatory(),
            objects: Mutex::default(),
            plan: RwLock::default(),
            lent: AtomicU64::new(0),
        });
        fairness.plan_anew(&fairness.objects.lock());
        type Change = fn(&mut Objects, &ObjectChange);
        let resources: [(&str, Change); 2] = [
            ("flowschemas", |all, change| apply(&mut all.schemas, change)),
            ("prioritylevelconfigurations", |all, change| {
                apply(&mut all.levels, change);
            }),
        ];
        for (resource, change) in resources {
            let follower = Arc::clone(&fairness);
            let handler = move |one: &ObjectChange| {
                let mut objects = follower.objects.lock();
                change(&mut objects, one);
                follower.plan_anew(&objects);
            };
            source.subscribe(GROUP, resource, Arc::new(handler));
        }
        fairness
    }

    fn plan(&self) -> Arc<Plan> {
        let plan = self.plan.read();
        Arc::clone(&plan)
    }

    fn plan_anew(&self, objects: &Objects) {
        let objects = self.mandatory.with(objects);
        let plan = Arc::new(Plan::new(objects, &self.plan(), self.seats));
        plan.lend(self.seats);
        *self.plan.write() = plan;
    }

    /// Classifies a request by the first matching schema.
    pub fn classify(&self, request: &Attributes<'_>) -> Option<Arc<Class>> {
        let plan = self.plan();
        self.lend_in_time(&plan);
        let found = plan
            .classes
            .iter()
            .find(|class| class.schema.covers(request));
        found.or(plan.classes.last()).cloned()
    }

    /// Redistributes seats at most once per period, driven by incoming requests.
    fn lend_in_time(&self, plan: &Plan) {
        let now = u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX);
        let last = self.lent.load(Ordering::Relaxed);
        let due = u128::from(now.saturating_sub(last)) >= PERIOD.as_millis();
        let ours = || {
            let exchange =
                self.lent
                    .compare_exchange(last, now, Ordering::Relaxed, Ordering::Relaxed);
            exchange.is_ok()
        };
        if due && ours() {
            plan.lend(self.seats);
        }
    }

    /// Writes the metrics.
    pub fn measure(&self, out: &mut String) {
        let plan = self.plan();
        let flows: Vec<(&str, &str, &FlowMetrics)> = plan
            .classes
            .iter()
            .map(|class| {
                let level = &class.level.configuration.metadata.name;
                (&**level, &*class.schema.metadata.name, &*class.flow)
            })
            .collect();
        flow_metrics::render(&flows, out);
        for (name, help, value) in LEVEL_METRICS {
            let mut family = Family::new(out, name, "gauge", help);
            for (level, state) in &plan.levels {
                let labels = format!("priority_level=\"{}\"", escape(level));
                family.series(&labels, value(state));
            }
        }
        let levels = plan.levels.values();
        let fraction = levels.map(|state| state.demand.lock().fraction);
        let fraction = fraction.fold(0.0, f64::max);
        let name = "apiserver_flowcontrol_seat_fair_frac";
        let help = "Fraction of its target that each priority level gets.";
        Family::new(out, name, "gauge", help).series("", fraction);
    }
}

type LevelMetric = (&'static str, &'static str, fn(&LevelState) -> f64);

const LEVEL_METRICS: &[LevelMetric] = &[
    (
        "apiserver_flowcontrol_nominal_limit_seats",
        "Nominal seats of a priority level.",
        |state| state.bounds.nominal as f64,
    ),
    (
        "apiserver_flowcontrol_lower_limit_seats",
        "Lower limit of a priority level's seats.",
        |state| state.bounds.min as f64,
    ),
    (
        "apiserver_flowcontrol_upper_limit_seats",
        "Upper limit of a priority level's seats, with borrowing.",
        |state| state.bounds.max as f64,
    ),
    (
        "apiserver_flowcontrol_current_limit_seats",
        "Current limit of a priority level's seats.",
        |state| state.level.usage().2 as f64,
    ),
    (
        "apiserver_flowcontrol_demand_seats_high_watermark",
        "High watermark of seat demand in the last period.",
        |state| state.demand.lock().shown.max,
    ),
    (
        "apiserver_flowcontrol_demand_seats_average",
        "Time-weighted average of seat demand in the last period.",
        |state| state.demand.lock().shown.average,
    ),
    (
        "apiserver_flowcontrol_demand_seats_stdev",
        "Standard deviation of seat demand in the last period.",
        |state| state.demand.lock().shown.deviation,
    ),
    (
        "apiserver_flowcontrol_demand_seats_smoothed",
        "Smoothed seat demand.",
        |state| state.demand.lock().smoothed,
    ),
    (
        "apiserver_flowcontrol_target_seats",
        "Target seats of a priority level.",
        |state| state.demand.lock().target,
    ),
];

fn apply<T: DeserializeOwned>(all: &mut BTreeMap<String, T>, change: &ObjectChange) {
    let read = |object: &bytes::Bytes| {
        let read = serde_json::from_slice(object);
        read.inspect_err(|error| {
            tracing::error!(name = change.name, %error, "failed to decode a flow control object");
        })
        .ok()
    };
    match change.new.as_ref().and_then(read) {
        Some(object) => all.insert(change.name.clone(), object),
        None => all.remove(&change.name),
    };
}

/// The mandatory objects of this kind, as created at bootstrap.
fn mandatory<T: DeserializeOwned>(objects: &[Value], kind: &str) -> BTreeMap<String, T> {
    let read = |object: &Value| {
        let name = object["metadata"]["name"].as_str()?;
        let wanted = object["kind"] == kind && MANDATORY.contains(&name);
        let object = wanted.then(|| T::deserialize(object).ok())??;
        Some((name.to_owned(), object))
    };
    objects.iter().filter_map(read).collect()
}

impl Objects {
    fn mandatory() -> Self {
        let objects = flow::objects();
        Self {
            schemas: mandatory(&objects, "FlowSchema"),
            levels: mandatory(&objects, "PriorityLevelConfiguration"),
        }
    }

    /// Merges in `others`, which override objects of the same name.
    fn with(&self, others: &Self) -> Self {
        let mut all = self.clone();
        all.schemas.extend(others.schemas.clone());
        all.levels.extend(others.levels.clone());
        all
    }
}

impl Plan {
    /// Carries over the level state and metrics of `before`.
    fn new(objects: Objects, before: &Self, seats: usize) -> Self {
        let sum = objects
            .levels
            .values()
            .map(LevelConfiguration::shares)
            .sum();
        let levels: BTreeMap<String, Arc<LevelState>> = objects
            .levels
            .into_iter()
            .map(|(name, configuration)| {
                let state = LevelState::new(configuration, before.levels.get(&name), seats, sum);
                (name, Arc::new(state))
            })
            .collect();
        let mut schemas: Vec<FlowSchema> = objects.schemas.into_values().collect();
        schemas.sort_by(|one, other| {
            let key = |schema: &FlowSchema| schema.spec.matching_precedence;
            let by_name = || one.metadata.name.cmp(&other.metadata.name);
            key(one).cmp(&key(other)).then_with(by_name)
        });
        let classes = schemas.into_iter().filter_map(|schema| {
            let level = levels.get(&schema.spec.priority_level_configuration.name)?;
            Some(Arc::new(Class::new(schema, level, before)))
        });
        Self {
            classes: classes.collect(),
            levels,
        }
    }

    /// Redistributes seats: each level gets what it needs, as far as other levels can spare them.
    fn lend(&self, seats: usize) {
        let mut shares = Vec::new();
        let mut limited = Vec::new();
        let mut left = self
            .levels
            .values()
            .map(|state| state.bounds.nominal as f64)
            .sum::<f64>();
        let all = left;
        for state in self.levels.values() {
            let mut wanted = state.demand.lock();
            wanted.shown = state.level.take_demand();
            wanted.smoothed = smoothed(wanted.smoothed, &wanted.shown);
            let bounds = state.bounds;
            let (nominal, least) = (bounds.nominal as f64, bounds.min as f64);
            if state.configuration.policy() == queues::Policy::Exempt {
                left -= wanted.shown.max.max(least);
                continue;
            }
            let least = wanted.shown.max.min(nominal).max(least);
            wanted.target = wanted.smoothed.max(least);
            shares.push(Share {
                min: least,
                max: (bounds.max as f64).max(least),
                target: wanted.target,
            });
            limited.push(state);
        }
        let needed: f64 = shares.iter().map(|share| share.min).sum();
        if left <= needed {
            // Exempt requests take so many seats that the other levels get only their minimum.
            for (one, state) in shares.iter_mut().zip(&limited) {
                one.max = one.min;
                one.min = (state.bounds.min as f64).min(one.max);
            }
        }
        let (found, fraction) = share(if left <= needed { left } else { all }, &shares);
        for (state, seats) in limited.iter().zip(found) {
            state.demand.lock().fraction = fraction;
            let limit = (seats.round() as usize).max(1);
            state.level.configure(state.configuration.policy(), limit);
        }
        let exempt = self
            .levels
            .values()
            .filter(|state| state.configuration.policy() == queues::Policy::Exempt);
        exempt.for_each(|state| state.level.configure(queues::Policy::Exempt, seats));
    }
}

impl LevelState {
    fn new(
        configuration: LevelConfiguration,
        before: Option<&Arc<Self>>,
        seats: usize,
        sum: u32,
    ) -> Self {
        let bounds = configuration.bounds(seats, sum);
        let policy = configuration.policy();
        let (level, retry, demand) = match before {
            Some(before) => (
                Arc::clone(&before.level),
                Arc::clone(&before.retry),
                Arc::clone(&before.demand),
            ),
            None => (
                Arc::new(Level::new(policy, bounds.nominal)),
                Arc::default(),
                Arc::default(),
            ),
        };
        Self {
            configuration,
            bounds,
            level,
            retry,
            demand,
        }
    }
}

impl Class {
    fn new(schema: FlowSchema, level: &Arc<LevelState>, before: &Plan) -> Self {
        let same = |class: &&Arc<Class>| {
            class.schema.metadata.name == schema.metadata.name
                && Arc::ptr_eq(&class.level.level, &level.level)
        };
        let flow = before.classes.iter().find(same);
        let header =
            |uid: &str| HeaderValue::from_str(uid).unwrap_or_else(|_| HeaderValue::from_static(""));
        Self {
            flow: flow.map_or_else(Arc::default, |class| Arc::clone(&class.flow)),
            schema_uid: header(&schema.metadata.uid),
            level_uid: header(&level.configuration.metadata.uid),
            level: Arc::clone(level),
            schema,
        }
    }

    /// The UIDs of the schema and the level.
    pub fn uids(&self) -> (&HeaderValue, &HeaderValue) {
        (&self.schema_uid, &self.level_uid)
    }

    /// Acquires a seat for a request that reads `objects` objects.
    pub async fn admit(
        &self,
        request: &Attributes<'_>,
        objects: usize,
    ) -> Result<Seat, FlowRejection> {
        let widest = self
            .level
            .configuration
            .max_seats(self.level.bounds.nominal);
        let seats = objects.div_ceil(OBJECTS_PER_SEAT).clamp(1, widest);
        let hash = self.schema.flow(request);
        let seat = self.level.level.admit(&self.flow, hash, seats).await;
        seat.map_err(|why| {
            self.flow.refused(why);
            let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
            let second = now.map_or(0, |now| now.as_secs());
            FlowRejection {
                retry_after_seconds: self.level.retry.lock().refuse(second),
            }
        })
    }
}

/// Objects that a request may read for each seat it takes.
const OBJECTS_PER_SEAT: usize = 100;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Mutex;

    use bytes::Bytes;
    use sampan_api::UserInfo;
    use serde_json::json;

    use super::*;
    use crate::auth::ChangeHandler;

    /// Objects that the test changes.
    #[derive(Default)]
    struct Source(Mutex<Vec<(String, ChangeHandler)>>);

    impl ObjectSource for Source {
        fn object(&self, _: &str, _: &str, _: &str, _: &str) -> Option<Bytes> {
            None
        }
        fn subscribe(&self, _: &str, resource: &str, handler: ChangeHandler) {
            self.0.lock().unwrap().push((resource.to_owned(), handler));
        }
    }

    impl Source {
        fn change(&self, resource: &str, name: &str, object: Option<&Value>) {
            let change = ObjectChange {
                namespace: String::new(),
                name: name.to_owned(),
                old: None,
                new: object.map(|object| Bytes::from(object.to_string())),
            };
            for (own, handler) in &*self.0.lock().unwrap() {
                if own == resource {
                    handler(&change);
                }
            }
        }

        fn fill(&self) {
            for object in flow::objects() {
                let resource = match object["kind"].as_str().unwrap() {
                    "FlowSchema" => "flowschemas",
                    _ => "prioritylevelconfigurations",
                };
                let name = object["metadata"]["name"].as_str().unwrap().to_owned();
                self.change(resource, &name, Some(&object));
            }
        }
    }

    fn class_of(fairness: &Fairness, user: &UserInfo) -> Arc<Class> {
        let request = Attributes {
            user,
            verb: "get",
            path: "/version",
            resource: None,
        };
        fairness.classify(&request).unwrap()
    }

    fn names(class: &Class) -> (String, String) {
        let level = &class.level.configuration.metadata.name;
        (class.schema.metadata.name.clone(), level.clone())
    }

    #[tokio::test]
    async fn objects_are_followed_and_levels_keep_their_requests() {
        let source = Source::default();
        let fairness = Fairness::follow(&source, 600);
        let (alice, admin) = (
            UserInfo::authenticated("alice", &[]),
            UserInfo::authenticated("admin", &["system:masters"]),
        );
        let pair = |one: &str, other: &str| (one.to_owned(), other.to_owned());
        // Before any object is there.
        assert_eq!(
            names(&class_of(&fairness, &alice)),
            pair("catch-all", "catch-all")
        );
        assert_eq!(
            names(&class_of(&fairness, &admin)),
            pair("exempt", "exempt")
        );
        source.fill();
        let class = class_of(&fairness, &alice);
        assert_eq!(names(&class), pair("global-default", "global-default"));
        let request = Attributes {
            user: &alice,
            verb: "get",
            path: "/version",
            resource: None,
        };
        let seat = class.admit(&request, 450).await.ok().unwrap();
        let own = json!({"metadata": {"name": "own", "uid": "u1"}, "spec": {
            "matchingPrecedence": 5, "priorityLevelConfiguration": {"name": "small"},
            "rules": [{"subjects": [{"kind": "User", "user": {"name": "alice"}}],
                "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}]}]}});
        source.change("flowschemas", "own", Some(&own));
        let dangling = class_of(&fairness, &alice);
        assert_eq!(
            names(&dangling).0,
            "global-default",
            "its level is not there"
        );
        let level = json!({"metadata": {"name": "small", "uid": "u2"}, "spec": {"type": "Limited", "limited":
            {"nominalConcurrencyShares": 1, "lendablePercent": 0, "borrowingLimitPercent": 0, "limitResponse": {"type": "Reject"}}}});
        source.change("prioritylevelconfigurations", "small", Some(&level));
        let small = class_of(&fairness, &alice);
        assert_eq!(names(&small), pair("own", "small"));
        assert_eq!(
            small.uids(),
            (
                &HeaderValue::from_static("u1"),
                &HeaderValue::from_static("u2")
            )
        );
        // 600 seats, one of 246 shares.
        let mut seats = Vec::new();
        let refused = loop {
            match small.admit(&request, 0).await {
                Ok(seat) => seats.push(seat),
                Err(refused) => break refused,
            }
        };
        assert_eq!((seats.len(), refused.retry_after_seconds), (3, 1));
        let mut text = String::new();
        fairness.measure(&mut text);
        for line in [
            "apiserver_flowcontrol_current_executing_seats{flow_schema=\"global-default\",priority_level=\"global-default\"} 5",
            "apiserver_flowcontrol_rejected_requests_total{flow_schema=\"own\",priority_level=\"small\",reason=\"concurrency-limit\"} 1",
            "apiserver_flowcontrol_nominal_limit_seats{priority_level=\"small\"} 3",
            "apiserver_flowcontrol_current_limit_seats{priority_level=\"small\"} 3",
        ] {
            assert!(text.contains(line), "no {line} in {text}");
        }
        drop(seat);
        source.change("flowschemas", "own", None);
        let after = class_of(&fairness, &alice);
        assert_eq!(after.level.level.usage().0.requests, 0);
    }

    #[tokio::test]
    async fn levels_lend_what_they_do_not_need() {
        let source = Source::default();
        let fairness = Fairness::follow(&source, 600);
        source.fill();
        let alice = UserInfo::authenticated("alice", &[]);
        let request = Attributes {
            user: &alice,
            verb: "get",
            path: "/version",
            resource: None,
        };
        let class = class_of(&fairness, &alice);
        let mut held = Vec::new();
        while class.level.level.usage().0.seats < class.level.level.usage().2 {
            held.push(class.admit(&request, 0).await.ok().unwrap());
        }
        let before = class.level.level.usage().2;
        fairness.plan().lend(600);
        let after = class.level.level.usage().2;
        assert!(after > before * 3 / 2, "{before} seats, then {after}");
        let least = fairness.plan().levels["system"].level.usage().2;
        assert!(least >= 50, "others keep what they do not lend: {least}");
    }
}
