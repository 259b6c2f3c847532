//! Audit arguments: the policy, the log and the webhook.

use std::path::PathBuf;
use std::time::Duration;

use super::{ApiServerArgument, file, number};
use crate::values::{boolean, duration};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Audit {
    /// Without a policy nothing is audited.
    pub policy_file: Option<PathBuf>,
    /// `-` is the standard output.
    pub log_path: Option<PathBuf>,
    pub mode: Mode,
    /// Max buffered events in batch mode.
    pub buffer: usize,
    pub max_age_days: u32,
    pub max_backups: usize,
    pub max_megabytes: u64,
    pub compress: bool,
    pub truncate: bool,
    pub max_event_bytes: usize,
    pub webhook: Webhook,
}

/// The audit webhook.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Webhook {
    pub kubeconfig: Option<PathBuf>,
    pub mode: Mode,
    pub initial_backoff: Duration,
    /// Max buffered events, in any mode.
    pub buffer: usize,
    pub batch: Batch,
    pub throttle: bool,
    /// The time between two batches, if they are throttled.
    pub interval: Duration,
    pub burst: u32,
    pub truncate: bool,
    pub max_event_bytes: usize,
}

/// The limits of one batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Batch {
    pub events: usize,
    pub bytes: usize,
    pub max_wait: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Batch,
    Blocking,
    BlockingStrict,
}

impl Mode {
    const ALL: [(&'static str, Self); 3] = [
        ("batch", Self::Batch),
        ("blocking", Self::Blocking),
        ("blocking-strict", Self::BlockingStrict),
    ];
}

impl Default for Audit {
    fn default() -> Self {
        Self {
            policy_file: None,
            log_path: None,
            mode: Mode::Blocking,
            buffer: 10_000,
            max_age_days: 366,
            max_backups: 100,
            max_megabytes: 100,
            compress: false,
            truncate: false,
            max_event_bytes: 102_400,
            webhook: Webhook::default(),
        }
    }
}

impl Default for Webhook {
    fn default() -> Self {
        Self {
            kubeconfig: None,
            mode: Mode::Batch,
            initial_backoff: Duration::from_secs(10),
            buffer: 10_000,
            batch: Batch {
                events: 400,
                bytes: 10 << 20,
                max_wait: Duration::from_secs(30),
            },
            throttle: true,
            interval: Duration::from_millis(100),
            burst: 15,
            truncate: false,
            max_event_bytes: 102_400,
        }
    }
}

fn mode(value: &str) -> Result<Mode, String> {
    let found = Mode::ALL.iter().find(|(name, _)| *name == value);
    found
        .map(|(_, mode)| *mode)
        .ok_or_else(|| "expected batch, blocking or blocking-strict".to_owned())
}

fn positive(value: &str) -> Result<usize, String> {
    let count = value.parse().ok().filter(|count| *count > 0);
    count.ok_or_else(|| "expected a number above 0".to_owned())
}

/// Converts a rate per second to an interval.
fn interval(value: &str) -> Result<Duration, String> {
    let rate: Option<f64> = value.parse().ok();
    let rate = rate.filter(|rate| (0.001..=1e6).contains(rate));
    let rate = rate.ok_or("expected a number from 0.001 to 1000000")?;
    Ok(Duration::from_secs_f64(1.0 / rate))
}

/// Audit events have only one version.
fn version(value: &str) -> Result<(), String> {
    match value {
        "audit.k8s.io/v1" => Ok(()),
        _ => Err("expected audit.k8s.io/v1".to_owned()),
    }
}

/// A table entry for a webhook argument.
macro_rules! webhook {
    ($name:literal, $value:literal, $default:expr, $meaning:literal, $parse:expr, $($field:ident).+) => {
        ApiServerArgument {
            name: $name,
            value: $value,
            default: $default,
            meaning: $meaning,
            apply: |a, v| {
                a.audit.webhook.$($field).+ = $parse(v)?;
                Ok(())
            },
        }
    };
}

pub(super) const ARGUMENTS: &[ApiServerArgument] = &[
    ApiServerArgument {
        name: "audit-policy-file",
        value: "FILE",
        default: None,
        meaning: "Audit `Policy` file (`audit.k8s.io/v1`)",
        apply: |a, v| {
            a.audit.policy_file = file(v)?;
            Ok(())
        },
    },
    ApiServerArgument {
        name: "audit-log-path",
        value: "FILE",
        default: None,
        meaning: "Audit log file, one event per line; `-` is standard output",
        apply: |a, v| {
            a.audit.log_path = file(v)?;
            Ok(())
        },
    },
    ApiServerArgument {
        name: "audit-log-maxage",
        value: "DAYS",
        default: Some("366"),
        meaning: "Days to retain rotated audit logs; 0 is unlimited",
        apply: |a, v| {
            a.audit.max_age_days = number(v)?;
            Ok(())
        },
    },
    ApiServerArgument {
        name: "audit-log-maxbackup",
        value: "COUNT",
        default: Some("100"),
        meaning: "Number of rotated audit logs to retain; 0 is unlimited",
        apply: |a, v| {
            a.audit.max_backups = number(v)?;
            Ok(())
        },
    },
    ApiServerArgument {
        name: "audit-log-maxsize",
        value: "MEGABYTES",
        default: Some("100"),
        meaning: "Rotate the audit log at this size in MB; 0 disables rotation",
        apply: |a, v| {
            a.audit.max_megabytes = number(v)?;
            Ok(())
        },
    },
    ApiServerArgument {
        name: "audit-log-compress",
        value: "BOOL",
        default: Some("false"),
        meaning: "Compress rotated audit logs with gzip",
        apply: |a, v| {
            a.audit.compress = boolean(v)?;
            Ok(())
        },
    },
    ApiServerArgument {
        name: "audit-log-mode",
        value: "MODE",
        default: Some("blocking"),
        meaning: "`blocking` responds after the event is written; `blocking-strict` also fails the request if it cannot be written; `batch` writes asynchronously",
        apply: |a, v| {
            a.audit.mode = mode(v)?;
            Ok(())
        },
    },
    ApiServerArgument {
        name: "audit-log-batch-buffer-size",
        value: "COUNT",
        default: Some("10000"),
        meaning: "Events buffered in `batch` mode; further ones are dropped, counted and logged",
        apply: |a, v| {
            a.audit.buffer = number(v)?;
            Ok(())
        },
    },
    ApiServerArgument {
        name: "audit-log-truncate-enabled",
        value: "BOOL",
        default: Some("false"),
        meaning: "Drop the request and response objects of oversized events",
        apply: |a, v| {
            a.audit.truncate = boolean(v)?;
            Ok(())
        },
    },
    ApiServerArgument {
        name: "audit-log-truncate-max-event-size",
        value: "BYTES",
        default: Some("102400"),
        meaning: "Size above which an event is truncated",
        apply: |a, v| {
            a.audit.max_event_bytes = number(v)?;
            Ok(())
        },
    },
    webhook!(
        "audit-webhook-config-file",
        "FILE",
        None,
        "Kubeconfig of the webhook that receives audit events",
        file,
        kubeconfig
    ),
    ApiServerArgument {
        name: "audit-webhook-version",
        value: "VERSION",
        default: Some("audit.k8s.io/v1"),
        meaning: "`EventList` version sent to the webhook; only the default exists",
        apply: |_, v| version(v),
    },
    webhook!(
        "audit-webhook-mode",
        "MODE",
        Some("batch"),
        "Like `audit-log-mode`, but requests never wait for an unresponsive webhook; `blocking-strict` fails them instead",
        mode,
        mode
    ),
    webhook!(
        "audit-webhook-initial-backoff",
        "DURATION",
        Some("10s"),
        "Delay before the first retry; there are five attempts, and the delay grows by half each time",
        duration,
        initial_backoff
    ),
    webhook!(
        "audit-webhook-batch-buffer-size",
        "COUNT",
        Some("10000"),
        "Events buffered for sending or retrying (at most 32 MiB); further ones are dropped, counted and logged",
        positive,
        buffer
    ),
    webhook!(
        "audit-webhook-batch-max-size",
        "COUNT",
        Some("400"),
        "Max events per batch",
        positive,
        batch.events
    ),
    webhook!(
        "audit-webhook-batch-max-wait",
        "DURATION",
        Some("30s"),
        "Max time an event waits for its batch to fill in `batch` mode",
        duration,
        batch.max_wait
    ),
    webhook!(
        "audit-webhook-batch-throttle-enable",
        "BOOL",
        Some("true"),
        "Rate-limit batches in `batch` mode",
        boolean,
        throttle
    ),
    webhook!(
        "audit-webhook-batch-throttle-qps",
        "NUMBER",
        Some("10"),
        "Average batches per second when throttling",
        interval,
        interval
    ),
    webhook!(
        "audit-webhook-batch-throttle-burst",
        "COUNT",
        Some("15"),
        "Max burst of batches when throttling",
        number,
        burst
    ),
    webhook!(
        "audit-webhook-truncate-enabled",
        "BOOL",
        Some("false"),
        "Drop the request and response objects of oversized events",
        boolean,
        truncate
    ),
    webhook!(
        "audit-webhook-truncate-max-event-size",
        "BYTES",
        Some("102400"),
        "Size above which an event is truncated",
        positive,
        max_event_bytes
    ),
    webhook!(
        "audit-webhook-truncate-max-batch-size",
        "BYTES",
        Some("10485760"),
        "Size above which a batch is split",
        positive,
        batch.bytes
    ),
];
