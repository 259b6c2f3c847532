//! EventRateLimit: rejects writes of Events above the configured rates. It is off by default.

use std::num::NonZeroU32;

use parking_lot::Mutex;
use sampan_api::meta::text;
use sampan_api::{Reason, Status};
use sampan_util::lru::Lru;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::Instant;

use super::{is, writes};
use crate::configuration;
use crate::registry::hooks::{Admission, AdmissionRequest, Operation};

pub const NAME: &str = "EventRateLimit";
const DEFAULT_CACHE_SIZE: usize = 4096;
/// The fields of an Event that make the key of a `SourceAndObject` limit.
const SOURCE_AND_OBJECT: [[&str; 2]; 7] = [
    ["source", "component"],
    ["source", "host"],
    ["involvedObject", "kind"],
    ["involvedObject", "namespace"],
    ["involvedObject", "name"],
    ["involvedObject", "uid"],
    ["involvedObject", "apiVersion"],
];

/// Which Events share a token bucket.
#[derive(Debug, Clone, Copy, Deserialize)]
enum LimitType {
    Server,
    Namespace,
    User,
    SourceAndObject,
}

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Limit {
    r#type: LimitType,
    qps: NonZeroU32,
    burst: NonZeroU32,
    /// The max number of buckets; 0 means the default.
    #[serde(default)]
    cache_size: usize,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Document {
    limits: Vec<Limit>,
}

/// Parses the plugin's `Configuration`.
pub(super) fn parse(text: &str) -> Result<Vec<Limit>, String> {
    let versions = ["eventratelimit.admission.k8s.io/v1alpha1"];
    let document: Document = configuration::strict(text, "Configuration", &versions)?;
    Ok(document.limits)
}

struct TokenBucket {
    tokens: f64,
    refilled_at: Instant,
}

impl TokenBucket {
    /// Takes a token if there is one.
    fn take(&mut self, limit: &Limit, now: Instant) -> bool {
        let elapsed = now.saturating_duration_since(self.refilled_at);
        let refill = elapsed.as_secs_f64() * f64::from(limit.qps.get());
        self.tokens = (self.tokens + refill).min(f64::from(limit.burst.get()));
        self.refilled_at = self.refilled_at.max(now);

        let has_token = self.tokens >= 1.0;
        if has_token {
            self.tokens -= 1.0;
        }
        has_token
    }
}

struct Limiter {
    limit: Limit,
    buckets: Mutex<Lru<String, TokenBucket>>,
}

pub(super) struct EventRateLimit(Vec<Limiter>);

impl EventRateLimit {
    pub(super) fn new(limits: &[Limit]) -> Self {
        let limiter = |limit: &Limit| {
            let capacity = match limit.cache_size {
                0 => DEFAULT_CACHE_SIZE,
                size => size,
            };
            Limiter {
                limit: *limit,
                buckets: Mutex::new(Lru::new(capacity)),
            }
        };
        Self(limits.iter().map(limiter).collect())
    }

    /// As upstream does, this charges every limit, also after one has been reached.
    fn admit(
        &self,
        event: &Value,
        namespace: &str,
        user: &str,
        now: Instant,
    ) -> Result<(), Status> {
        let mut result = Ok(());
        for Limiter { limit, buckets } in &self.0 {
            let key = match limit.r#type {
                LimitType::Server => String::new(),
                LimitType::Namespace => namespace.to_owned(),
                LimitType::User => user.to_owned(),
                LimitType::SourceAndObject => SOURCE_AND_OBJECT
                    .map(|path| text(event, &path).to_owned())
                    .concat(),
            };
            let full = || TokenBucket {
                tokens: f64::from(limit.burst.get()),
                refilled_at: now,
            };
            if !buckets
                .lock()
                .get_or_insert_with(key.clone(), full)
                .take(limit, now)
            {
                let message = format!("limit reached on type {:?} for key {key}", limit.r#type);
                result = Err(Status::new(Reason::TooManyRequests, message));
            }
        }
        result
    }
}

impl Admission for EventRateLimit {
    fn name(&self) -> &'static str {
        NAME
    }

    fn handles(&self, operation: Operation) -> bool {
        writes(operation)
    }

    fn validate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        if !is(request, "", "events") || request.dry_run {
            return Ok(());
        }
        self.admit(
            &request.object,
            request.namespace,
            &request.user.username,
            Instant::now(),
        )
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Duration;

    use serde_json::json;

    use super::*;

    fn plugin(limits: &str) -> Result<EventRateLimit, String> {
        let kind = "apiVersion: eventratelimit.admission.k8s.io/v1alpha1, kind: Configuration";
        Ok(EventRateLimit::new(&parse(&format!(
            "{{{kind}, limits: [{limits}]}}"
        ))?))
    }

    #[test]
    fn each_key_gets_its_burst_and_then_its_rate() {
        let start = Instant::now();
        // Whether another namespace, another user and another object have a bucket of their own.
        for (limit_type, expected) in [
            ("Server", [false, false, false]),
            ("Namespace", [true, false, false]),
            ("User", [false, true, false]),
            ("SourceAndObject", [false, false, true]),
        ] {
            let plugin = plugin(&format!(
                "{{type: {limit_type}, qps: 10, burst: 2, cacheSize: 9}}"
            ))
            .unwrap();
            let admits = |namespace: &str, user: &str, object: &str, millis: u64| {
                let event = json!({"involvedObject": {"name": object}});
                let now = start + Duration::from_millis(millis);
                plugin.admit(&event, namespace, user, now).is_ok()
            };
            let first = [0, 0, 0, 150, 150].map(|millis| admits("a", "a", "a", millis));
            assert_eq!(first, [true, true, false, true, false], "{limit_type}");
            let others = [
                admits("b", "a", "a", 150),
                admits("a", "b", "a", 150),
                admits("a", "a", "b", 150),
            ];
            assert_eq!(others, expected, "{limit_type}");
        }
    }

    #[test]
    fn a_limit_needs_a_known_type_and_positive_numbers() {
        for limit in [
            "{type: Pod, qps: 1, burst: 1}",
            "{type: User, qps: 0, burst: 1}",
            "{type: User, qps: 1}",
        ] {
            assert!(plugin(limit).is_err(), "{limit}");
        }
    }
}
