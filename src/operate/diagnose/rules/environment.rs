//! Mistakes in a container's variables and command. No text here contains a Secret's value.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::Value;

use super::logs;
use crate::foreign::{self, Origin, Sign};
use crate::json::{Json, plain};
use crate::kind::Kind;
use crate::reader::Reader;

/// Shorter values are valid base64 by chance.
const MIN_ENCODED_BYTES: usize = 8;

/// A ConfigMap or Secret that a container reads.
pub(super) struct Source<'v> {
    pub(super) kind: Kind,
    pub(super) name: &'v str,
    /// Empty for all keys.
    pub(super) key: &'v str,
}

impl Source<'_> {
    /// `None` if it is missing or cannot be read.
    pub(super) fn object<'a>(&self, reader: &Reader<'a>, pod: &Value) -> Option<&'a Value> {
        reader.find(self.kind, pod.namespace(), self.name)
    }

    pub(super) fn has_key(&self, key: &str) -> bool {
        self.key.is_empty() || self.key == key
    }
}

/// The references of a container's variables to ConfigMaps and Secrets, in the order in which the kubelet reads them.
pub(super) fn references(container: &Value) -> impl Iterator<Item = (Kind, &Value)> {
    let fields = [
        ("envFrom", "configMapRef", Kind::ConfigMap),
        ("envFrom", "secretRef", Kind::Secret),
        ("env", "valueFrom.configMapKeyRef", Kind::ConfigMap),
        ("env", "valueFrom.secretKeyRef", Kind::Secret),
    ];
    let all = fields.into_iter().flat_map(|(list, path, kind)| {
        let entries = container.list(list).iter();
        entries.map(move |entry| (kind, entry.at(path)))
    });
    all.filter(|(_, reference)| reference.has("name"))
}

pub(super) fn sources(container: &Value) -> Vec<Source<'_>> {
    let all = references(container).map(|(kind, reference)| {
        let (name, key) = (reference.text("name"), reference.text("key"));
        Source { kind, name, key }
    });
    all.collect()
}

/// The first value that a container takes from a Secret and that has a flaw.
fn flawed_secret(
    reader: &Reader<'_>,
    pod: &Value,
    container: &Value,
    flaw: fn(&[u8]) -> Option<&'static str>,
) -> Option<String> {
    let all = sources(container);
    all.iter()
        .filter(|source| source.kind == Kind::Secret)
        .find_map(|source| {
            let data = source.object(reader, pod)?["data"].as_object()?;
            data.iter()
                .filter(|(key, _)| source.has_key(key))
                .find_map(|(key, value)| {
                    let what = flaw(&BASE64_STANDARD.decode(value.as_str()?).ok()?)?;
                    Some(format!(
                        "the value of {key} in Secret {} {what}",
                        source.name
                    ))
                })
        })
}

/// A value of several lines, such as a PEM key, is meant to end with a newline.
pub(super) fn stray_whitespace(
    reader: &Reader<'_>,
    pod: &Value,
    container: &Value,
) -> Option<String> {
    flawed_secret(reader, pod, container, |value| {
        let trimmed = value.trim_ascii();
        if trimmed.len() == value.len() || trimmed.contains(&b'\n') {
            None
        } else if value.ends_with(b"\n") {
            Some("ends with a newline, which becomes part of the variable (encode it with echo -n)")
        } else {
            Some("begins or ends with white space, which becomes part of the variable")
        }
    })
}

/// Either may be intended, so they count only for a container that fails.
pub(super) fn wrong_encoding(
    reader: &Reader<'_>,
    pod: &Value,
    container: &Value,
) -> Option<String> {
    flawed_secret(reader, pod, container, |value| {
        let is_text = |inner: Vec<u8>| inner.trim_ascii().iter().all(u8::is_ascii_graphic);
        if value.len() >= MIN_ENCODED_BYTES && BASE64_STANDARD.decode(value).is_ok_and(is_text) {
            Some("looks base64-encoded twice (stringData and --from-literal take plain text)")
        } else if matches!(value, [b'"', .., b'"'] | [b'\'', .., b'\'']) {
            Some("is in quotes, which become part of the variable")
        } else {
            None
        }
    })
}

/// `$(NAME)` expands only to a variable that is listed before it.
pub(super) fn forward_reference(container: &Value) -> Option<String> {
    let variables = container.list("env");
    variables.iter().enumerate().find_map(|(index, variable)| {
        let is_earlier = |name: &str| {
            variables[..index]
                .iter()
                .any(|one| one.text("name") == name)
        };
        let mut later = variables[index + 1..].iter().map(|one| one.text("name"));
        let name = later.find(|name| {
            variable.text("value").contains(&format!("$({name})")) && !is_earlier(name)
        })?;
        Some(format!(
            "$({name}) in the variable {} is not expanded, because {name} is listed after it",
            variable.text("name")
        ))
    })
}

/// Only a shell expands `$NAME` and `${NAME}`, though some programs do it themselves.
pub(super) fn shell_syntax(container: &Value) -> Option<String> {
    let words = container
        .list("command")
        .iter()
        .chain(container.list("args"));
    let mut texts: Vec<String> = words.map(plain).collect();
    let is_shell = |word: &String| {
        ["sh", "bash", "ash"].contains(&word.rsplit('/').next().unwrap_or_default()) || word == "-c"
    };
    if texts.iter().any(is_shell) {
        texts.clear();
    }
    let variables = container.list("env");
    texts.extend(variables.iter().map(|one| one.text("value").to_owned()));
    let mut names = variables
        .iter()
        .map(|one| one.text("name"))
        .filter(|name| !name.is_empty());
    let name = names.find(|name| {
        let spellings = [format!("${name}"), format!("${{{name}}}")];
        texts
            .iter()
            .any(|text| spellings.iter().any(|one| text.contains(one.as_str())))
    })?;
    Some(format!(
        "${name} in its arguments or variables stays as written, because Kubernetes expands only $({name})"
    ))
}

pub(super) fn unsplit_command(container: &Value) -> Option<String> {
    let program = container.list("command").first()?.as_str()?;
    program.contains(' ').then(|| "the first item of its command has spaces and is taken as one file name: make each word an item, or use sh -c".to_owned())
}

/// A Service whose `NAME_PORT=tcp://…` the container reads as its own setting, by the evidence of its log.
pub(super) fn service_link(
    reader: &Reader<'_>,
    pod: &Value,
    container: &Value,
    log: &[&str],
) -> Option<String> {
    if pod.at("spec.enableServiceLinks") == false {
        return None;
    }
    let lines: Vec<&str> = log
        .iter()
        .copied()
        .filter(|line| logs::sign(line) != Some(Sign::CannotConnect))
        .collect();
    let mut latest = lines.iter().rev();
    let complaint = latest.find(|line| foreign::recognize(Origin::BadPort, line).is_some());
    let mut found = Vec::new();
    for service in reader.list_detail(Kind::Service, pod.namespace()) {
        let (name, address) = (service.name(), service.text("spec.clusterIP"));
        let variable = format!("{}_PORT", name.to_uppercase().replace('-', "_"));
        let is_set = container
            .list("env")
            .iter()
            .any(|one| one.text("name") == variable);
        if is_set || ["", "None"].contains(&address) {
            continue;
        }
        let port = service
            .list("spec.ports")
            .first()
            .map_or(0, |port| port.int("port"));
        let value = format!("tcp://{address}:{port}");
        let is_quoted = lines.iter().any(|line| line.contains(&value))
            || complaint.is_some_and(|line| line.contains(&variable));
        let is_namesake = container.text("name") == name || image_name(container) == name;
        // A complaint that names another variable or value is about that one.
        let is_open =
            complaint.is_some_and(|line| !line.contains("_PORT") && !line.contains("://"));
        if is_quoted || (is_open && (is_namesake || super::service::selects_pod(service, pod))) {
            let text = format!(
                "Service {name} gives it the variable {variable}={value}, which it may read as a port number: set {variable} yourself, or enableServiceLinks: false"
            );
            found.push(((is_quoted, is_namesake), text));
        }
    }
    found.into_iter().max().map(|(_, text)| text)
}

/// Without registry, path, tag and digest.
pub(super) fn image_name(container: &Value) -> &str {
    let last = container
        .text("image")
        .rsplit('/')
        .next()
        .unwrap_or_default();
    last.split([':', '@']).next().unwrap_or_default()
}
