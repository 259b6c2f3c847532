//! Sorts labels such as `traefik.http.routers.NAME.rule` by what they define.

use std::collections::BTreeMap;
use std::fmt::Display;

use crate::convert::context::NamedService;

/// The labels that need nothing done: a Pod has one address, whatever its networks.
const SETTLED: [&str; 2] = ["traefik.enable", "traefik.docker.network"];

/// The routers, services and middlewares of a project, by protocol, kind and lower-case name.
pub(super) struct Labels<'a>(BTreeMap<(&'static str, &'static str, String), Section<'a>>);

/// The labels of one router, service or middleware.
pub(super) struct Section<'a> {
    /// The service that has the labels.
    pub service: NamedService<'a>,
    /// `http`, `tcp` or `udp`.
    pub protocol: &'static str,
    pub name: String,
    /// The labels, by their lower-case key after the name.
    pub options: BTreeMap<String, Label<'a>>,
}

pub(super) struct Label<'a> {
    pub key: &'a str,
    pub value: &'a str,
}

impl<'a> Labels<'a> {
    pub fn read(services: impl Iterator<Item = NamedService<'a>>) -> Self {
        let mut sections = BTreeMap::new();
        for service in services {
            for (key, value) in &service.spec.labels {
                let lower = key.to_ascii_lowercase();
                let Some((protocol, kind, name, option)) = split(&lower) else {
                    report_unknown(service, key, &lower);
                    continue;
                };
                let section = sections
                    .entry((protocol, kind, name.to_owned()))
                    .or_insert_with(|| Section {
                        service,
                        protocol,
                        name: name.to_owned(),
                        options: BTreeMap::new(),
                    });
                let first = section.service.name;
                if first == service.name {
                    section
                        .options
                        .insert(option.to_owned(), Label { key, value });
                } else if section.get(option) != Some(value.trim()) {
                    service.refuse(
                        &["labels", key],
                        format!("{first} defines {name} differently"),
                    );
                } else if kind == "services" {
                    service.warn(
                        &["labels", key],
                        format!("ignored: only {first} gets the requests"),
                    );
                }
            }
        }
        Self(sections)
    }

    pub fn all(&self, kind: &'static str) -> impl Iterator<Item = &Section<'a>> {
        self.0
            .iter()
            .filter(move |((_, own, _), _)| *own == kind)
            .map(|(_, section)| section)
    }

    /// Returns what `NAME` or `NAME@docker` refers to.
    pub fn find(
        &self,
        protocol: &'static str,
        kind: &'static str,
        reference: &str,
    ) -> Option<&Section<'a>> {
        self.0.get(&(protocol, kind, local_name(reference)))
    }
}

impl<'a> Section<'a> {
    pub fn get(&self, option: &str) -> Option<&'a str> {
        self.options.get(option).map(|label| label.value.trim())
    }

    pub fn list(&self, option: &str) -> Vec<String> {
        list(self.get(option).unwrap_or_default())
    }

    /// Whether a router's rule has one of these lower-case words outside its arguments.
    pub fn rule_has(&self, words: &[&str]) -> bool {
        let rule = self.get("rule").unwrap_or_default().to_ascii_lowercase();
        rule.split(['`', '"'])
            .step_by(2)
            .any(|part| words.iter().any(|word| part.contains(word)))
    }

    /// Returns the kind of its object, such as `MiddlewareTCP` for `Middleware`.
    pub fn object_kind(&self, base: &str) -> String {
        format!(
            "{base}{}",
            self.protocol
                .trim_start_matches("http")
                .to_ascii_uppercase()
        )
    }

    pub fn warn(&self, option: &str, message: impl Display) {
        self.service.warn(&["labels", self.key(option)], message);
    }

    pub fn refuse(&self, option: &str, message: impl Display) {
        self.service.refuse(&["labels", self.key(option)], message);
    }

    /// Returns the label of an option, or else the first.
    fn key(&self, option: &str) -> &'a str {
        self.options
            .get(option)
            .or(self.options.values().next())
            .map_or("", |label| label.key)
    }
}

/// Returns a label's protocol, kind, name and option.
fn split(label: &str) -> Option<(&'static str, &'static str, &str, &str)> {
    let mut parts = label.strip_prefix("traefik.")?.splitn(4, '.');
    let mut one_of = |words: [&'static str; 3]| {
        let part = parts.next()?;
        words.into_iter().find(|word| *word == part)
    };
    let protocol = one_of(["http", "tcp", "udp"])?;
    let kind = one_of(["routers", "services", "middlewares"])?;
    Some((protocol, kind, parts.next()?, parts.next()?))
}

fn report_unknown(service: NamedService, key: &str, lower: &str) {
    if !lower.starts_with("traefik.") || SETTLED.contains(&lower) {
        return;
    }
    if ["middleware", "auth", "whitelist", "allowlist"]
        .iter()
        .any(|word| lower.contains(word))
    {
        service.refuse(
            &["labels", key],
            "it may restrict access, but is no label of Traefik 2 or 3",
        );
    } else {
        service.warn(
            &["labels", key],
            "ignored: only routers, services and middlewares are read",
        );
    }
}

/// Returns a reference in lower case, and without the provider if that is Docker.
pub(super) fn local_name(reference: &str) -> String {
    reference.trim_end_matches("@docker").to_ascii_lowercase()
}

pub(super) fn list(text: &str) -> Vec<String> {
    text.split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
        .map(str::to_owned)
        .collect()
}

pub(super) fn is_true(text: &str) -> bool {
    ["true", "t", "1"]
        .iter()
        .any(|word| word.eq_ignore_ascii_case(text.trim()))
}
