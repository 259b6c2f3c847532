//! Where a program listens that refuses connections, by its settings and its log.

use serde_json::Value;

use super::{logs, mounts};
use crate::foreign::{self, Origin};
use crate::json::{Json, plain};
use crate::reader::Reader;

const LOOPBACK: [&str; 2] = ["127.0.0.1", "localhost"];
const BIND_FLAGS: [&str; 4] = ["--host", "--bind", "--listen", "--address"];

pub(super) enum Listener {
    /// With what says so.
    Loopback(String),
    OtherPort(i64),
}

impl Listener {
    pub(super) fn describe(&self) -> String {
        match self {
            Self::Loopback(witness) => format!(
                "its program listens on 127.0.0.1 only, as {witness} says; make it listen on 0.0.0.0"
            ),
            Self::OtherPort(port) => format!("its log says that it listens on port {port}"),
        }
    }
}

/// A URL names a server to connect to, not an address to listen on.
fn has_loopback(text: &str, port: i64) -> bool {
    let text = text.replace("://", "_");
    logs::endpoints(&text).any(|(host, found)| LOOPBACK.contains(&host) && found == Some(port))
}

fn by_settings(reader: &Reader<'_>, pod: &Value, container: &Value, port: i64) -> Option<String> {
    let words = container
        .list("command")
        .iter()
        .chain(container.list("args"));
    let command = words
        .map(plain)
        .collect::<Vec<_>>()
        .join(" ")
        .replace('=', " ");
    let words: Vec<&str> = command.split_whitespace().collect();
    let has_flag = words
        .windows(2)
        .any(|pair| BIND_FLAGS.contains(&pair[0]) && LOOPBACK.contains(&pair[1]));
    if has_flag || has_loopback(&command, port) {
        return Some("its command".to_owned());
    }
    for variable in container.list("env") {
        let (name, value) = (variable.text("name"), variable.text("value"));
        let is_bind = ["HOST", "SERVER_HOST"].contains(&name)
            || name.contains("BIND")
            || name.contains("LISTEN");
        if has_loopback(value, port) || (is_bind && LOOPBACK.contains(&value)) {
            return Some(format!("its variable {name}"));
        }
    }
    let binds = |line: &str| {
        let line = line.trim();
        (line.starts_with("listen") && has_loopback(line, port))
            || (line.starts_with("bind") && line.contains(LOOPBACK[0]))
    };
    let mut files = mounts::config_files(reader, pod, container).into_iter();
    let (name, key, _) = files.find(|(_, _, text)| text.lines().any(binds))?;
    Some(format!("{key} in ConfigMap {name}"))
}

pub(super) fn find(
    reader: &Reader<'_>,
    pod: &Value,
    container: &Value,
    log: &[&str],
    port: i64,
) -> Option<Listener> {
    let mut announced: Vec<i64> = Vec::new();
    for line in log
        .iter()
        .filter(|line| foreign::recognize(Origin::Listening, line).is_some())
    {
        for (host, found) in logs::endpoints(line) {
            if LOOPBACK.contains(&host) && found == Some(port) {
                return Some(Listener::Loopback("its log".to_owned()));
            }
            // Other words with a colon are times.
            if LOOPBACK.contains(&host) || ["", "0.0.0.0"].contains(&host) {
                announced.extend(found);
            }
        }
        let number = line
            .split_once(" port ")
            .and_then(|(_, rest)| rest.split(|c: char| !c.is_ascii_digit()).next());
        announced.extend(number.and_then(|number| number.parse::<i64>().ok()));
    }
    if let Some(witness) = by_settings(reader, pod, container, port) {
        return Some(Listener::Loopback(witness));
    }
    let other = announced
        .last()
        .copied()
        .filter(|_| !announced.contains(&port));
    other.map(Listener::OtherPort)
}
