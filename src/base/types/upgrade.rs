//! The protocol between `sampan upgrade --cluster` and a machine, in two annotations.
//!
//! Any user who may write a Node can write an [`Order`], so it grants nothing: it only names a release, which the machine takes from
//! a server where root has put it. Both sides may run different versions; a change that the other would misread needs a new
//! [`FORMAT`].

use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

use crate::{annotation, keys};

pub const FORMAT: u32 = 1;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Order {
    format: u32,
    /// A machine makes one attempt for each.
    pub id: String,
    /// The SHA-256 of the release's `SHA256SUMS`.
    pub release: String,
    /// For the health gate.
    pub timeout_seconds: u64,
}

impl Order {
    pub fn new(release: &str, timeout_seconds: u64) -> Self {
        Self {
            format: FORMAT,
            id: format!("{:016x}", rand::random::<u64>()),
            release: release.to_owned(),
            timeout_seconds,
        }
    }

    pub fn of(metadata: &ObjectMeta) -> Option<Self> {
        let order: Self = serde_json::from_str(annotation(metadata, keys::UPGRADE)?).ok()?;
        (order.format == FORMAT && order.id.len() <= 64).then_some(order)
    }
}

/// For how long a node that is being upgraded may be unready before its rollback is complete.
pub fn rollback_window(node: &ObjectMeta) -> Option<Duration> {
    /// The new executable and then the old one each get two minutes to start.
    const RESTARTS_SECONDS: u64 = 300;
    const MAX_GATE_SECONDS: u64 = 20 * 60;

    // An order runs before its trial is marked, and the mark may fail to be written.
    let ordered = || {
        let is_running = Status::of(node)?.progress?.state == State::Running;
        Some(Order::of(node).filter(|_| is_running)?.timeout_seconds)
    };
    let marked = annotation(node, keys::UPGRADE_TRIAL_SECONDS).and_then(|text| text.parse().ok());
    let gate: u64 = marked.or_else(ordered)?;
    Some(Duration::from_secs(
        gate.min(MAX_GATE_SECONDS) + RESTARTS_SECONDS,
    ))
}

/// Present on every machine that takes orders.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Status {
    format: u32,
    pub version: String,
    pub architecture: String,
    /// While there is an order.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<Progress>,
}

impl Status {
    pub fn own(architecture: &str, progress: Option<Progress>) -> Self {
        Self {
            format: FORMAT,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            architecture: architecture.to_owned(),
            progress,
        }
    }

    pub fn of(metadata: &ObjectMeta) -> Option<Self> {
        let status: Self =
            serde_json::from_str(annotation(metadata, keys::UPGRADE_STATUS)?).ok()?;
        (status.format == FORMAT).then_some(status)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Progress {
    /// The order's.
    pub id: String,
    pub state: State,
    /// How many lines of output came before `lines`.
    pub skipped: usize,
    pub lines: Vec<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum State {
    #[default]
    Running,
    Succeeded,
    Failed,
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    const ORDER: &str = r#"{"format":1,"id":"7f","release":"ab12","timeoutSeconds":120}"#;
    const STATUS: &str = r#"{"format":1,"version":"0.2.0","architecture":"arm64","progress":{"id":"7f","state":"failed","skipped":2,"lines":["a"]}}"#;

    fn annotated(order: &str, status: &str) -> ObjectMeta {
        let annotations = json!({"sampan.io/upgrade": order, "sampan.io/upgrade-status": status});
        serde_json::from_value(json!({"annotations": annotations})).unwrap()
    }

    #[test]
    fn format_1_is_read_and_written_and_no_other() {
        let metadata = annotated(ORDER, STATUS);
        assert_eq!(serde_json::to_string(&Order::of(&metadata)).unwrap(), ORDER);
        assert_eq!(
            serde_json::to_string(&Status::of(&metadata)).unwrap(),
            STATUS
        );
        let next = |text: &str| text.replace(r#""format":1"#, r#""format":2"#);
        for metadata in [annotated(&next(ORDER), &next(STATUS)), annotated("{", "")] {
            assert_eq!((Order::of(&metadata), Status::of(&metadata)), (None, None));
        }
    }

    #[test]
    fn a_trial_or_a_running_order_has_a_rollback_window() {
        let window = |annotations: serde_json::Value| {
            let node = serde_json::from_value(json!({"annotations": annotations})).ok()?;
            Some(rollback_window(&node)?.as_secs())
        };
        assert_eq!(window(json!({})), None);
        assert_eq!(
            window(json!({keys::UPGRADE_TRIAL_SECONDS: "120"})),
            Some(420)
        );
        assert_eq!(
            window(json!({keys::UPGRADE_TRIAL_SECONDS: "99999"})),
            Some(1500)
        );
        for (state, expected) in [(State::Running, Some(360)), (State::Failed, None)] {
            let status = json!(Status::own(
                "arm64",
                Some(Progress {
                    state,
                    ..Progress::default()
                })
            ))
            .to_string();
            let order = json!(Order::new("release", 60)).to_string();
            assert_eq!(
                window(json!({keys::UPGRADE: order, keys::UPGRADE_STATUS: status})),
                expected
            );
        }
    }
}
