//! The results of a node's own checks, one per line in the message of its condition.

use std::fmt;

use crate::Template;

pub const CONDITION: &str = "NodeCheckFailed";

pub const IP_FORWARDING: &str = "IP forwarding";
pub const FIREWALL: &str = "firewall";
pub const IPTABLES_LEGACY: &str = "iptables-legacy";
pub const OTHER_NODES: &str = "other nodes";
pub const CNI_PLUGIN: &str = "CNI plugin";
pub const UPSTREAM_DNS: &str = "upstream DNS";

/// How the warning of a filling disk names the amount of data that was set aside on it.
pub const REPLACED_DATA: Template<1> =
    Template::new("replaced data takes {}, which `sudo sampan replaced --remove` frees");

/// How a result of [`OTHER_NODES`] names the other node.
const PEER: Template<1> = Template::new("the Pods of {}");

/// How a result of [`OTHER_NODES`] begins if no packet gets through: the [`peer`] with its range, and the advice.
pub const UNREACHABLE: Template<2> = Template::new("cannot reach {}; {}");

pub fn peer(node: &str) -> String {
    PEER.format([&node])
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Severity {
    /// Pods run, but some feature does not work.
    Warning,
    /// This node cannot run Pods properly.
    Error,
}

impl Severity {
    /// Whether a line has this severity. Unlike a [`CheckResult`], a warning about an option names no check.
    pub fn marks(self, line: &str) -> bool {
        line.split_once(": ")
            .is_some_and(|(label, _)| label == self.label())
    }

    fn label(self) -> &'static str {
        match self {
            Self::Warning => "warning",
            Self::Error => "problem",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckResult<'a> {
    pub severity: Severity,
    pub check: &'a str,
    pub message: &'a str,
}

impl<'a> CheckResult<'a> {
    pub fn parse(line: &'a str) -> Option<Self> {
        let (label, rest) = line.split_once(": ")?;
        let (check, message) = rest.split_once(": ")?;
        let mut severities = [Severity::Warning, Severity::Error].into_iter();
        Some(Self {
            severity: severities.find(|one| one.label() == label)?,
            check,
            message,
        })
    }

    pub fn is_about_pod_traffic(&self) -> bool {
        [IP_FORWARDING, FIREWALL, IPTABLES_LEGACY].contains(&self.check)
    }

    /// The node to which the path is broken.
    pub fn peer(&self) -> Option<&'a str> {
        let [rest] = PEER
            .find(self.message)
            .filter(|_| self.check == OTHER_NODES)?;
        rest.split([' ', ';']).next()
    }

    /// The node that no packet reaches. A path with a wrong MTU still carries small requests.
    pub fn unreachable_peer(&self) -> Option<&'a str> {
        self.peer().filter(|_| UNREACHABLE.begins(self.message))
    }
}

impl fmt::Display for CheckResult<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "{}: {}: {}",
            self.severity.label(),
            self.check,
            self.message
        )
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_a_path_without_any_answer_is_unreachable() {
        let written = UNREACHABLE.format([&peer("c"), &"check the node"]);
        for (message, expected) in [
            (written.as_str(), Some("c")),
            (
                "cannot reach the Pods of c (10.42.1.0/24); if the node is running, port 8472/udp is blocked",
                Some("c"),
            ),
            (
                "cannot probe the Pods of c (10.42.1.0/24): cannot reach the socket; retry",
                None,
            ),
            ("no route to the Pods of b; nodes need", None),
        ] {
            let line = format!("warning: other nodes: {message}");
            assert_eq!(
                CheckResult::parse(&line).unwrap().unreachable_peer(),
                expected
            );
        }
    }

    #[test]
    fn released_lines_are_read_and_written_unchanged() {
        for (line, severity, peer) in [
            ("problem: firewall: run: ufw allow", Severity::Error, None),
            (
                "warning: other nodes: no route to the Pods of b; nodes need",
                Severity::Warning,
                Some("b"),
            ),
            (
                "warning: other nodes: cannot reach the Pods of c (10.42.1.0/24)",
                Severity::Warning,
                Some("c"),
            ),
        ] {
            let result = CheckResult::parse(line).unwrap();
            assert_eq!((result.severity, result.peer()), (severity, peer));
            assert_eq!(result.to_string(), line);
        }
    }
}
