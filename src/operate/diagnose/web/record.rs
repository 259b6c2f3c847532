//! What the periodic check has learned, as the leader stores it in a ConfigMap. Every list of problems reads it there.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Answer;

pub const NAMESPACE: &str = "kube-system";
pub const CONFIG_MAP: &str = "sampan-http-checks";
/// The key in the ConfigMap. Its number is that of the format: another format gets another key.
const DATA_KEY: &str = "ports.v1.json";

/// The ports that have answered with 2xx or 3xx, by their [keys](super::WebPort::key).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub ports: BTreeMap<String, PortRecord>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortRecord {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outage: Option<Outage>,
}

/// Enough failures in a row to be a problem.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outage {
    pub answer: Answer,
    /// The time of the first failure, in seconds since 1970.
    pub since: i64,
    /// The [run](super::WebPort::run) that has failed. It says nothing about the Pod that replaces it.
    pub run: String,
}

impl Record {
    /// Reads the `data` of the ConfigMap. What cannot be read is learned again.
    pub fn from_data(data: &Value) -> Self {
        serde_json::from_str(data[DATA_KEY].as_str().unwrap_or_default()).unwrap_or_default()
    }

    pub fn to_data(&self) -> Value {
        json!({DATA_KEY: json!(self).to_string()})
    }

    /// Whether a port of the workload with this key has answered, and is not known to have failed since.
    pub fn answers(&self, workload: &str) -> bool {
        let prefix = format!("{workload}:");
        let following = self.ports.range(prefix.clone()..);
        let mut own = following.take_while(|(key, _)| key.starts_with(&prefix));
        own.any(|(_, port)| port.outage.is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_read_and_written() {
        let text = r#"{"ports":{"deployment/a/web:80":{},"statefulset/a/db:8080":{"outage":{"answer":{"status":502},"run":"u/0","since":7}}}}"#;
        let record = Record::from_data(&json!({"ports.v1.json": text}));
        let outage = Outage {
            answer: Answer::Status(502),
            since: 7,
            run: "u/0".to_owned(),
        };
        assert_eq!(record.ports["statefulset/a/db:8080"].outage, Some(outage));
        assert_eq!(
            ["deployment/a/web", "deployment/a/we", "statefulset/a/db"]
                .map(|workload| record.answers(workload)),
            [true, false, false]
        );
        assert_eq!(Record::from_data(&record.to_data()), record);
        assert_eq!(
            Record::from_data(&json!({"ports.v1.json": "{"})),
            Record::default()
        );
    }
}
