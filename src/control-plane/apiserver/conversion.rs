//! Conversion of custom resources between versions: by changing only `apiVersion`, or through the CRD's webhook.
//!
//! Upstream counterpart: `apiextensions-apiserver/pkg/apiserver/conversion`. Every read or write of a custom resource
//! in a version other than its stored one passes through here; no webhook is called for the others.

use std::sync::Arc;
use std::time::{Duration, Instant};

use sampan_api::meta::{get, text};
use sampan_api::registry::ServedVersion;
use sampan_api::schema::CustomSchema;
use sampan_api::{Reason, ResourceDef, Status, custom};
use sampan_util::metrics::series::{Counter, Histogram};
use serde_json::Value;

use crate::uid::new_uid;
use crate::webhook::{WebhookEndpoint, Webhooks};

mod cache;
mod review;

pub(crate) use cache::ConversionCache;
use review::{ConversionFailure, Review, described};

/// The timeout of a webhook call.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of objects in one review.
const MAX_OBJECTS: usize = 500;

/// Upper bounds of `apiserver_conversion_webhook_duration_seconds`.
const BOUNDS: &[f64] = &[
    0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 20.0, 30.0, 45.0, 60.0,
];
const BOUNDS_OF_DEFINITION: &[f64] = &[
    0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 4.096,
    8.192, 16.384,
];

/// Converts custom resources.
pub struct Converter {
    webhooks: Option<Arc<Webhooks>>,
    pub(crate) cache: ConversionCache,
    requests: Counter,
    took: Histogram,
    by_definition: Histogram,
}

impl Default for Converter {
    /// A converter without a webhook client.
    fn default() -> Self {
        Self::new(None)
    }
}

impl Converter {
    pub fn new(webhooks: Option<Arc<Webhooks>>) -> Self {
        Self {
            webhooks,
            cache: ConversionCache::default(),
            requests: Counter::new(
                "apiserver_conversion_webhook_request_total",
                "[ALPHA] Requests to conversion webhooks, by result and kind of failure.",
            ),
            took: Histogram::new(
                "apiserver_conversion_webhook_duration_seconds",
                "[ALPHA] Conversion webhook latency in seconds.",
                BOUNDS,
            ),
            by_definition: Histogram::new(
                "apiserver_crd_conversion_webhook_duration_seconds",
                "[ALPHA] Conversion latency in seconds, by CRD and versions.",
                BOUNDS_OF_DEFINITION,
            ),
        }
    }

    /// Writes the metrics.
    pub fn measure(&self, out: &mut String) {
        self.requests.render(out);
        self.took.render(out);
        self.by_definition.render(out);
    }

    /// Converts objects to the version `to`, preserving their order. Built-in kinds must be in their storage version.
    pub async fn convert(
        &self,
        def: &ResourceDef,
        to: &ServedVersion,
        mut objects: Vec<Value>,
    ) -> Result<Vec<Value>, Status> {
        let Some(definition) = &def.custom else {
            objects.iter_mut().for_each(|object| def.encode(to, object));
            return Ok(objects);
        };
        let wanted = to.api_version();
        if definition.webhook.is_null() {
            for object in &mut objects {
                custom::convert(definition, &to.group, &to.version, object);
            }
            return Ok(objects);
        }
        let others: Vec<usize> = (0..objects.len())
            .filter(|index| text(&objects[*index], &["apiVersion"]) != wanted)
            .collect();
        for part in others.chunks(MAX_OBJECTS) {
            let sent: Vec<Value> = part.iter().map(|index| objects[*index].take()).collect();
            let converted = self.ask(def, definition, to, sent).await?;
            for (index, mut object) in part.iter().zip(converted) {
                custom::prune(definition, &to.version, &mut object);
                objects[*index] = object;
            }
        }
        Ok(objects)
    }

    /// Converts one object.
    pub async fn convert_one(
        &self,
        def: &ResourceDef,
        to: &ServedVersion,
        object: Value,
    ) -> Result<Value, Status> {
        let mut converted = self.convert(def, to, vec![object]).await?;
        Ok(converted.pop().unwrap_or_default())
    }

    async fn ask(
        &self,
        def: &ResourceDef,
        definition: &CustomSchema,
        to: &ServedVersion,
        sent: Vec<Value>,
    ) -> Result<Vec<Value>, Status> {
        let Some(first) = sent.first() else {
            return Ok(sent);
        };
        let started = Instant::now();
        let what = described(def, first);
        let from = text(first, &["apiVersion"]).rsplit('/').next();
        let from = from.unwrap_or_default().to_owned();
        let result = self.exchange(&definition.webhook, to, &sent).await;
        let (told, failure) = match &result {
            Ok(_) => ("success", ""),
            Err((failure, _)) => ("failure", *failure),
        };
        let labels = [("result", told), ("failure_type", failure)];
        self.requests.count(&labels);
        self.took.observe(&labels, started.elapsed());
        let name = format!("{}.{}", def.plural, def.group());
        let succeeded = if result.is_ok() { "true" } else { "false" };
        let labels = [
            ("crd_name", name.as_str()),
            ("from_version", &from),
            ("to_version", &to.version),
            ("succeeded", succeeded),
        ];
        self.by_definition.observe(&labels, started.elapsed());
        result.map_err(|(_, why)| {
            let message = format!("conversion webhook for {what}{why}");
            tracing::warn!(definition = name, %message, "cannot convert");
            Status::new(Reason::Unknown, message)
        })
    }

    async fn exchange(
        &self,
        webhook: &Value,
        to: &ServedVersion,
        sent: &[Value],
    ) -> Result<Vec<Value>, ConversionFailure> {
        let wrong = |why: String| {
            let failure = "conversion_webhook_call_failure";
            (failure, format!(" failed: {why}"))
        };
        let review = Review::new(webhook, to, new_uid())
            .ok_or_else(|| wrong("no supported conversion review versions".to_owned()))?;
        let webhooks = self.webhooks.as_ref();
        let webhooks =
            webhooks.ok_or_else(|| wrong("no webhook client is configured".to_owned()))?;
        let place = WebhookEndpoint::of(get(webhook, "clientConfig"));
        let question = review.request(sent);
        let answer = webhooks.call(&place, &question, TIMEOUT).await;
        let answer = answer.map_err(|failure| wrong(failure.message))?;
        review.read(answer, sent)
    }
}
