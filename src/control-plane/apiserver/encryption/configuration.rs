//! Parses and validates an `EncryptionConfiguration`, which maps resources to keys. Pure.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use sampan_api::field::{ErrorList, Path};
use sampan_duration::{Syntax, parse_nanos};
use sampan_util::encoding::lenient_base64;
use serde::Deserialize;

use super::cipher::Kind;
use super::kms::Kms;
use super::{Key, ResourcePattern};
use crate::configuration;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Document {
    resources: Vec<Entry>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Entry {
    resources: Vec<String>,
    providers: Vec<Provider>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Provider {
    aesgcm: Option<Keys>,
    aescbc: Option<Keys>,
    secretbox: Option<Keys>,
    identity: Option<Nothing>,
    kms: Option<Plugin>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Keys {
    keys: Vec<NamedSecret>,
}

/// A KMS plugin.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Plugin {
    api_version: String,
    name: String,
    endpoint: String,
    timeout: String,
    cachesize: Option<i64>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct NamedSecret {
    name: String,
    secret: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Nothing {}

/// The providers for one resource, one group, or all resources.
pub(super) struct Rule {
    /// `*` as the group or plural matches any.
    pub(super) pattern: ResourcePattern,
    /// In file order. The first provider encrypts; `None` is the identity provider.
    pub(super) providers: Vec<Option<Vec<Key>>>,
}

/// The rules of a configuration. If several match a resource, the most specific one applies.
#[derive(Default)]
pub struct Rules(pub(super) Vec<Rule>);

impl Rules {
    /// Parses and validates a configuration file.
    pub fn parse(text: &str) -> Result<Self, String> {
        let versions = ["apiserver.config.k8s.io/v1"];
        let found: Document = configuration::strict(text, "EncryptionConfiguration", &versions)?;
        let errors = check(&found);
        if !errors.is_empty() {
            return Err(errors.aggregate());
        }
        // One client per plugin, shared by all of its resources.
        let plugins = found
            .plugins()
            .map(|(_, plugin)| (&*plugin.name, plugin.client()));
        let plugins: HashMap<&str, Arc<Kms>> = plugins.collect();
        let mut rules: Vec<Rule> = Vec::new();
        for entry in &found.resources {
            for name in &entry.resources {
                let place = ResourcePattern::parse(name);
                let masks = |rule: &&Rule| {
                    rule.pattern.plural == "*"
                        && (rule.pattern.group == "*" || rule.pattern.group == place.group)
                };
                if let Some(earlier) = rules.iter().find(masks) {
                    let earlier = &earlier.pattern;
                    return Err(format!(
                        "resource {:?} is masked by earlier rule {:?}",
                        place.to_string(),
                        earlier.to_string()
                    ));
                }
                let providers = entry.providers.iter();
                let providers = providers.map(|provider| provider.keys(&plugins));
                match rules.iter_mut().find(|rule| rule.pattern == place) {
                    Some(rule) => rule.providers.extend(providers),
                    None => rules.push(Rule {
                        pattern: place,
                        providers: providers.collect(),
                    }),
                }
            }
        }
        Ok(Self(rules))
    }

    /// The rule for a resource: its own, its group's, or the wildcard rule.
    pub(super) fn of(&self, group: &str, plural: &str) -> Option<&Rule> {
        let find = |group: &str, plural: &str| {
            let mut rules = self.0.iter();
            rules.find(|rule| rule.pattern.group == group && rule.pattern.plural == plural)
        };
        find(group, plural)
            .or_else(|| find(group, "*"))
            .or_else(|| find("*", "*"))
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Key> {
        let providers = self.0.iter().flat_map(|rule| &rule.providers);
        providers.flatten().flatten()
    }
}

impl Provider {
    fn ciphers(&self) -> [(&'static str, Kind, Option<&Keys>); 3] {
        [
            ("aesgcm", Kind::AesGcm, self.aesgcm.as_ref()),
            ("aescbc", Kind::AesCbc, self.aescbc.as_ref()),
            ("secretbox", Kind::SecretBox, self.secretbox.as_ref()),
        ]
    }

    /// The keys of a validated provider.
    fn keys(&self, plugins: &HashMap<&str, Arc<Kms>>) -> Option<Vec<Key>> {
        if let Some(plugin) = &self.kms {
            let kms = Box::new(Arc::clone(plugins.get(&*plugin.name)?));
            return Some(vec![Key::with(Kind::Kms, &plugin.name, kms)]);
        }
        let mut ciphers = self.ciphers().into_iter();
        let (kind, keys) = ciphers.find_map(|(_, kind, keys)| Some((kind, keys?)))?;
        let key = |one: &NamedSecret| {
            let secret = lenient_base64::decode(&one.secret).ok()?;
            Key::new(kind, &one.name, &secret)
        };
        Some(keys.keys.iter().filter_map(key).collect())
    }

    fn check(&self, path: &Path<'_>, errors: &mut ErrorList) {
        let ciphers = self.ciphers();
        let given = ciphers.iter().filter(|(_, _, keys)| keys.is_some()).count()
            + usize::from(self.identity.is_some())
            + usize::from(self.kms.is_some());
        match given {
            0 => errors.invalid(path, "{}", "provider does not contain any of the expected providers: KMS, AESGCM, AESCBC, Secretbox, Identity"),
            1 => {}
            _ => errors.invalid(path, "{...}", "more than one provider specified in a single element, should split into different list elements"),
        }
        if let Some(plugin) = &self.kms {
            plugin.check(&path.child("kms"), errors);
        }
        for (name, kind, keys) in ciphers {
            let Some(keys) = keys else { continue };
            let path = path.child(name);
            let path = path.child("keys");
            if keys.keys.is_empty() {
                errors.required(&path, "at least one keys is required");
            }
            for (index, key) in keys.keys.iter().enumerate() {
                key.check(kind, &path.index(index), errors);
            }
        }
    }
}

impl Document {
    /// All KMS plugins, each with its entry and provider index.
    fn plugins(&self) -> impl Iterator<Item = ((usize, usize), &Plugin)> {
        self.resources.iter().enumerate().flat_map(|(at, entry)| {
            let providers = entry.providers.iter().enumerate();
            providers.filter_map(move |(index, one)| Some(((at, index), one.kms.as_ref()?)))
        })
    }
}

impl Plugin {
    fn parsed_timeout(&self) -> Result<Duration, String> {
        if self.timeout.is_empty() {
            return Ok(Duration::from_secs(3));
        }
        match parse_nanos(&self.timeout, Syntax::Go).map_err(|why| why.to_string())? {
            nanos if nanos > 0 => Ok(Duration::from_nanos(nanos.unsigned_abs())),
            _ => Err("timeout should be a positive value".to_owned()),
        }
    }

    /// The client for a validated plugin.
    fn client(&self) -> Arc<Kms> {
        let socket = self.endpoint.trim_start_matches("unix://");
        let patience = self.parsed_timeout().unwrap_or_default();
        Arc::new(Kms::new(&self.name, socket.into(), patience))
    }

    fn check(&self, path: &Path<'_>, errors: &mut ErrorList) {
        match self.api_version.as_str() {
            "v2" => {}
            "" | "v1" => {
                let why = "KMSv1 is deprecated and not supported. Use KMSv2 instead";
                errors.forbidden(&path.child("apiVersion"), why);
            }
            other => {
                let why = "unsupported apiVersion apiVersion for KMS provider, only v1 and v2 are supported";
                errors.invalid(&path.child("apiVersion"), other, why);
            }
        }
        if self.name.is_empty() {
            let why = "name is a mandatory field for a provider";
            errors.required(&path.child("name"), why);
        }
        if self.name.contains(':') {
            let why = format!(
                "invalid KMS provider name {}, must not contain ':'",
                self.name
            );
            errors.invalid(&path.child("name"), self.name.as_str(), why);
        }
        if let Err(why) = self.parsed_timeout() {
            errors.invalid(&path.child("timeout"), self.timeout.as_str(), why);
        }
        let endpoint = self.endpoint.as_str();
        let scheme = endpoint.split_once("://").map_or("", |(scheme, _)| scheme);
        let path_of = path.child("endpoint");
        if endpoint.is_empty() {
            errors.invalid(&path_of, "", "endpoint is a mandatory field for a kms");
        } else if scheme != "unix" {
            let why =
                format!("unsupported scheme {scheme:?} for KMS provider, only unix is supported");
            errors.invalid(&path_of, endpoint, why);
        }
        if let Some(size) = self.cachesize {
            let why = "cachesize is not supported in v2";
            errors.invalid(&path.child("cachesize"), size, why);
        }
    }
}

impl NamedSecret {
    fn check(&self, kind: Kind, path: &Path<'_>, errors: &mut ErrorList) {
        if self.name.is_empty() {
            errors.required(&path.child("name"), "name is a mandatory field for a key");
        }
        let path = path.child("secret");
        if self.secret.is_empty() {
            errors.required(&path, "secret is a mandatory field for a key");
            return;
        }
        let allowed = kind.key_lengths();
        match lenient_base64::decode(&self.secret) {
            Err(_) => errors.invalid(&path, "REDACTED", "secrets must be base64 encoded"),
            Ok(secret) if !allowed.contains(&secret.len()) => {
                let allowed: Vec<String> = allowed.iter().map(ToString::to_string).collect();
                let why = format!(
                    "secret is not of the expected length, got {}, expected one of [{}]",
                    secret.len(),
                    allowed.join(" ")
                );
                errors.invalid(&path, "REDACTED", why);
            }
            Ok(_) => {}
        }
    }
}

fn check(document: &Document) -> ErrorList {
    let mut errors = ErrorList::new();
    let root = Path::new("resources");
    if document.resources.is_empty() {
        errors.required(&root, "at least one resources is required");
    }
    for (index, entry) in document.resources.iter().enumerate() {
        let path = root.index(index);
        check_names(&entry.resources, &path.child("resources"), &mut errors);
        let path = path.child("providers");
        if entry.providers.is_empty() {
            errors.required(&path, format!("at least one {path} is required"));
        }
        for (index, provider) in entry.providers.iter().enumerate() {
            provider.check(&path.index(index), &mut errors);
        }
    }
    let mut names = HashSet::new();
    for ((entry, provider), plugin) in document.plugins() {
        if !names.insert(&*plugin.name) {
            let path = root.index(entry);
            let path = path.child("providers");
            let path = path.index(provider);
            let path = path.child("kms");
            let why = format!(
                "duplicate KMS provider name {}, names must be unique",
                plugin.name
            );
            errors.invalid(&path.child("name"), plugin.name.as_str(), why);
        }
    }
    errors
}

fn check_names(names: &[String], path: &Path<'_>, errors: &mut ErrorList) {
    if names.is_empty() {
        errors.required(path, format!("at least one {path} is required"));
    }
    let places: Vec<ResourcePattern> = names
        .iter()
        .map(|name| ResourcePattern::parse(name))
        .collect();
    let (mut twice, mut overlap) = (false, false);
    for (index, one) in places.iter().enumerate() {
        for other in &places[index + 1..] {
            twice |= one == other;
            overlap |= one != other && (one.covers(other) || other.covers(one));
        }
    }
    if twice {
        let why = "the same resource cannot be specified multiple times";
        errors.invalid(path, names.to_vec(), why);
    }
    if overlap {
        let why = "using overlapping resources such as 'secrets' and '*.' in the same resource list is not allowed as they will be masked";
        errors.invalid(path, names.to_vec(), why);
    }
    for (index, (name, place)) in names.iter().zip(&places).enumerate() {
        if let Some(why) = bad_name(name, place) {
            errors.invalid(&path.index(index), name.as_str(), why);
        }
    }
}

fn bad_name(name: &str, place: &ResourcePattern) -> Option<&'static str> {
    Some(match (name, place.group.as_str()) {
        _ if name.chars().any(char::is_uppercase) => {
            "resource name should not contain capital letters"
        }
        ("*", _) => {
            "use '*.' to encrypt all the resources from core API group or *.* to encrypt all resources"
        }
        ("apiserveripinfo" | "serviceipallocations" | "servicenodeportallocations", _) => {
            "resources which do not have REST API/s cannot be encrypted"
        }
        (_, "events.k8s.io") => {
            "'*.events.k8s.io' objects are stored using the 'events' API group in etcd. Use 'events' instead in the config file"
        }
        (_, "extensions") => {
            "'extensions' group has been removed and cannot be used for encryption"
        }
        (_, "*") if place.plural != "*" => {
            "encrypting the same resource across groups is not supported"
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn read(resources: &str) -> Result<Rules, String> {
        Rules::parse(&format!(
            "{{kind: EncryptionConfiguration, apiVersion: apiserver.config.k8s.io/v1, resources: {resources}}}"
        ))
    }

    #[test]
    fn the_most_specific_rule_holds() {
        let rules = read(
            "[{resources: [secrets], providers: [{aescbc: {keys: [{name: a, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}}, {identity: {}}]},
              {resources: ['*.apps'], providers: [{identity: {}}]},
              {resources: ['*.*'], providers: [{identity: {}}, {identity: {}}, {identity: {}}]}]",
        )
        .unwrap();
        let count = |group, plural| rules.of(group, plural).unwrap().providers.len();
        assert_eq!(count("", "secrets"), 2);
        assert_eq!(count("apps", "deployments"), 1);
        assert_eq!(count("", "pods"), 3);
        let names: Vec<&str> = rules.keys().map(|key| &*key.name).collect();
        assert_eq!(names, ["a"]);
        let one = read("[{resources: [configmaps], providers: [{identity: {}}]}]").unwrap();
        assert!(one.of("", "secrets").is_none());
    }

    #[test]
    fn what_cannot_be_is_told_as_upstream_tells_it() {
        for (resources, expected) in [
            (
                "[]",
                "resources: Required value: at least one resources is required",
            ),
            (
                "[{resources: [], providers: []}]",
                "resources[0].providers: Required value: at least one resources[0].providers is required",
            ),
            (
                "[{resources: [secrets, '*.'], providers: [{identity: {}}]}]",
                "resources[0].resources: Invalid value: [\"secrets\",\"*.\"]: using overlapping resources",
            ),
            (
                "[{resources: [secrets, secrets], providers: [{identity: {}}]}]",
                "the same resource cannot be specified multiple times",
            ),
            (
                "[{resources: ['*'], providers: [{identity: {}}]}]",
                "resources[0].resources[0]: Invalid value: \"*\": use '*.' to encrypt",
            ),
            (
                "[{resources: [secrets], providers: [{}]}]",
                "provider does not contain any of the expected providers",
            ),
            (
                "[{resources: [secrets], providers: [{identity: {}, aescbc: {}}]}]",
                "more than one provider specified in a single element",
            ),
            (
                "[{resources: [secrets], providers: [{kms: {name: a, endpoint: 'unix:///s'}}]}]",
                "resources[0].providers[0].kms.apiVersion: Forbidden: KMSv1 is deprecated",
            ),
            (
                "[{resources: [secrets], providers: [{kms: {apiVersion: v2, name: a, endpoint: 'tcp://s', timeout: 0s}}]}]",
                "resources[0].providers[0].kms.endpoint: Invalid value: \"tcp://s\": unsupported scheme \"tcp\" for KMS provider, only unix is supported",
            ),
            (
                "[{resources: [secrets], providers: [{kms: {apiVersion: v2, name: a, endpoint: 'unix:///s'}}, {kms: {apiVersion: v2, name: a, endpoint: 'unix:///s'}}]}]",
                "duplicate KMS provider name a, names must be unique",
            ),
            (
                "[{resources: [secrets], providers: [{aesgcm: {keys: [{name: a, secret: YWJj}]}}]}]",
                "resources[0].providers[0].aesgcm.keys[0].secret: Invalid value: \"REDACTED\": secret is not of the expected length, got 3, expected one of [16 24 32]",
            ),
            (
                "[{resources: ['*.*'], providers: [{identity: {}}]}, {resources: [secrets], providers: [{identity: {}}]}]",
                "resource \"secrets\" is masked by earlier rule \"*.*\"",
            ),
        ] {
            let refused = read(resources).err().unwrap();
            assert!(refused.contains(expected), "{refused}\n{expected}");
        }
    }
}
