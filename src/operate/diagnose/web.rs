//! The web ports of apps, and what they answer to `GET /`. A container can keep running while the app in it is dead.
//!
//! The request goes through the API server and leaves from the Pod's own node, so no NetworkPolicy or route is in its way.

pub mod record;

use std::fmt;

use sampan_reasons::api_server::ProxyFailure;

use crate::facts::{Fact, Failure, Query};
use crate::kind::Subject;

/// On a workload, its Pods or its namespace: `false` stops the requests.
pub const HTTP_CHECK: &str = "sampan.io/http-check";
/// The container ports that are web ports whatever their names.
pub const USUAL_PORTS: [i64; 4] = [80, 3000, 8000, 8080];

/// A port of a workload that is routed, is named `http`, or has one of the usual numbers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebPort {
    pub workload: Subject,
    /// The container port.
    pub number: i64,
    /// The names of the first ready Pods. Another is tried only if the one before it fails.
    pub pods: Vec<String>,
    /// Identifies the first Pod and its current containers.
    pub run: String,
    /// Seconds since the first Pod became ready.
    pub ready_seconds: i64,
    pub is_tls: bool,
    pub is_routed: bool,
    /// The port that clients outside the cluster use, unless they come through a route.
    pub published: Option<i64>,
    /// Whether the port's container has a readiness or liveness probe.
    pub has_health_check: bool,
}

impl WebPort {
    /// The key of its workload's problems.
    pub fn workload_key(&self) -> String {
        crate::rules::key_of(&self.workload)
    }

    /// Its key in the [`record`].
    pub fn key(&self) -> String {
        format!("{}:{}", self.workload_key(), self.number)
    }

    /// The request to one of its Pods.
    pub fn query(&self, pod: &str, is_tls: bool) -> Query {
        Query::FrontPage {
            namespace: self.workload.namespace.clone(),
            pod: pod.to_owned(),
            port: self.number,
            is_tls,
        }
    }

    /// `8080`, or `8080 (published as 8081)`.
    pub fn title(&self) -> String {
        match self.published.filter(|port| *port != self.number) {
            Some(published) => format!("{} (published as {published})", self.number),
            None => self.number.to_string(),
        }
    }
}

/// The web ports that the periodic check may request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Survey {
    pub ports: Vec<WebPort>,
    /// The [keys](WebPort::workload_key) of all workloads, also of those that have no ready Pod.
    pub workloads: std::collections::BTreeSet<String>,
}

/// The result of one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Answer {
    Status(u16),
    Refused,
    /// The connection ended without a response.
    Closed,
    /// No response came in time.
    Silent,
    /// The response is of another protocol.
    NotHttp,
    /// The request did not reach the Pod.
    Unknown,
}

impl Answer {
    /// Reads the result of [`Query::FrontPage`].
    pub fn of(fact: &Fact) -> Self {
        let (code, text) = match fact {
            Ok(status) => {
                let status = status.as_u64().and_then(|code| u16::try_from(code).ok());
                return status.map_or(Self::Unknown, Self::Status);
            }
            Err(Failure::Timeout(_)) => return Self::Silent,
            Err(Failure::Unreachable(_) | Failure::Abandoned(_) | Failure::TooLarge) => {
                return Self::Unknown;
            }
            Err(Failure::Status(code, text)) => (*code, text),
        };
        match ProxyFailure::parse(text) {
            Some(ProxyFailure::ErrorResponse) => Self::Status(code),
            Some(ProxyFailure::Refused) => Self::Refused,
            Some(ProxyFailure::NotHttp) if text.contains("closed") || text.contains("reset") => {
                Self::Closed
            }
            Some(ProxyFailure::NotHttp) => Self::NotHttp,
            // The client takes an app's error page in JSON for the API server's own.
            None if (502..=504).contains(&code) => Self::Status(code),
            Some(ProxyFailure::NotConnected) | None => Self::Unknown,
        }
    }

    /// Whether it is 502 to 504, or no answer at all.
    pub fn is_failure(self) -> bool {
        matches!(
            self,
            Self::Status(502..=504) | Self::Refused | Self::Closed | Self::Silent
        )
    }

    /// Whether it is 2xx or 3xx.
    pub fn is_success(self) -> bool {
        matches!(self, Self::Status(200..400))
    }

    /// Whether it shows that the app works. A login or a missing front page does, and an internal error does not.
    pub fn shows_life(self) -> bool {
        matches!(self, Self::Status(..500))
    }

    /// Whether a server that expects TLS may react like this to plain HTTP.
    pub fn may_want_tls(self) -> bool {
        matches!(self, Self::Closed | Self::NotHttp)
    }
}

/// What the port does, for a sentence.
impl fmt::Display for Answer {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Status(status) => write!(out, "answers GET / with {status}"),
            Self::Refused => out.write_str("refuses connections"),
            Self::Closed => out.write_str("closes the connection without an answer"),
            Self::Silent => out.write_str("does not answer GET / in time"),
            Self::NotHttp => out.write_str("does not speak HTTP"),
            Self::Unknown => out.write_str("could not be requested"),
        }
    }
}

/// What an [`Answer`] means for the app.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Works,
    /// Nothing listens, and the app seems not to need the port.
    Unused,
    /// Neither a failure, nor evidence that the app works.
    Unclear,
    /// It fails, while another port or replica works.
    Degraded,
    Down,
}

/// A web port with its answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortCheck {
    pub port: WebPort,
    pub answer: Answer,
    pub verdict: Verdict,
}

impl PortCheck {
    pub fn fails(&self) -> bool {
        matches!(self.verdict, Verdict::Degraded | Verdict::Down)
    }
}

impl fmt::Display for PortCheck {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Subject { kind, name, .. } = &self.port.workload;
        let (port, answer) = (self.port.title(), self.answer);
        write!(out, "port {port} of {kind} {name} {answer}")?;
        if self.verdict == Verdict::Unused {
            out.write_str(", and seems unused")?;
        }
        Ok(())
    }
}
