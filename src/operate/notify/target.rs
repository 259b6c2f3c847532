//! Where messages go. Each key of one Secret names a target, and its value is the URL.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Secret;
use sampan_util::encoding;
use url::Url;

use crate::SendError;
use crate::cluster::Cluster;
use crate::kinds::{Channel, KINDS, Kind, mail};
use crate::ledger::Names;
use crate::message::Message;
use crate::route::Route;

pub const NAMESPACE: &str = "kube-system";
pub const SECRET: &str = "sampan-notify";
pub const MAX_TARGETS: usize = 16;
pub const MAX_URL_BYTES: usize = 2048;
const MAX_NAME_BYTES: usize = 40;
/// Begins the fragment of a URL that has a bearer token. A fragment is no part of a request.
const BEARER: &str = "bearer=";

/// None of these quotes the URL.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TargetError {
    #[error("the kind must be one of {}", Vec::from_iter(KINDS.iter().map(|kind| kind.name)).join(", "))]
    Kind,
    #[error("a name has at most {MAX_NAME_BYTES} characters")]
    Name,
    #[error("a cluster has at most {MAX_TARGETS} targets")]
    TooMany,
    #[error("the URL {flaw}; it should look like {example}")]
    Url {
        flaw: &'static str,
        example: &'static str,
    },
}

/// It has no `Debug`, so that the URL cannot reach a log.
#[derive(Clone)]
pub struct Target {
    /// The kind, and optionally a dash and any suffix.
    pub name: String,
    pub kind: &'static Kind,
    pub(crate) url: Url,
}

impl Target {
    pub fn parse(name: &str, url: &[u8]) -> Result<Self, TargetError> {
        let kind = kind_of(name).ok_or(TargetError::Kind)?;
        if name.len() > MAX_NAME_BYTES {
            return Err(TargetError::Name);
        }
        let url = parse_url(url).and_then(|url| (kind.check)(&url).map(|()| url));
        let example = kind.example;
        Ok(Self {
            name: name.to_owned(),
            kind,
            url: url.map_err(|flaw| TargetError::Url { flaw, example })?,
        })
    }

    /// The value for the Secret.
    pub fn secret_url(&self) -> &str {
        self.url.as_str()
    }

    pub(crate) fn is_heartbeat(&self) -> bool {
        matches!(self.kind.channel, Channel::Ping)
    }

    pub async fn send_test(&self, cluster: &Cluster<'_>) -> Result<(), SendError> {
        let message = Message::test(&cluster.sender().await);
        self.send(&message, cluster).await
    }

    pub(crate) async fn send(
        &self,
        message: &Message,
        cluster: &Cluster<'_>,
    ) -> Result<(), SendError> {
        let route = Route::find(&self.url, cluster).await?;
        let result = match self.kind.channel {
            Channel::Post(render) => {
                let mut url = self.url.clone();
                let post = render(&mut url, message);
                crate::http::send(url, route, Some(post), self.kind.refusal).await
            }
            Channel::Ping => {
                crate::http::send(self.url.clone(), route, None, self.kind.refusal).await
            }
            Channel::Mail => mail::send(&self.url, route, message).await,
        };
        result.map_err(|error| error.redacted(&self.url, self.kind.example))
    }
}

fn kind_of(name: &str) -> Option<&'static Kind> {
    name.split('-').next().and_then(Kind::named)
}

/// By the name alone, since the URL may be invalid.
pub(crate) fn is_heartbeat(name: &str) -> bool {
    kind_of(name).is_some_and(|kind| matches!(kind.channel, Channel::Ping))
}

fn parse_url(bytes: &[u8]) -> Result<Url, &'static str> {
    if bytes.len() > MAX_URL_BYTES {
        return Err("is longer than 2048 bytes");
    }
    let text = encoding::utf8(bytes).ok_or("is not UTF-8")?.trim();
    if text.contains(char::is_whitespace) {
        return Err("has a space or a line break");
    }
    match Url::parse(text) {
        Ok(url) if url.fragment().is_some() && bearer_token(&url).is_none() => {
            Err("has a #, which must be written as %23")
        }
        Ok(url) if url.has_host() => Ok(url),
        _ => Err("is not valid"),
    }
}

/// Each entry of the Secret by its name.
pub fn entries(secret: &Secret) -> Vec<(&str, Result<Target, TargetError>)> {
    let all = secret.data.iter().flatten().enumerate();
    all.map(|(index, (name, url))| match index {
        MAX_TARGETS.. => (name.as_str(), Err(TargetError::TooMany)),
        _ => (name.as_str(), Target::parse(name, &url.0)),
    })
    .collect()
}

pub(crate) fn valid(secret: &Secret) -> Vec<Target> {
    let all = entries(secret).into_iter();
    all.filter_map(|(_, target)| target.ok()).collect()
}

/// The names of the targets that take messages.
pub(crate) fn recipients(targets: &[Target]) -> Names {
    let all = targets.iter().filter(|target| !target.is_heartbeat());
    all.map(|target| target.name.clone()).collect()
}

/// The entries of the Secret that are no target, each with its error.
pub(crate) fn invalid(secret: &Secret) -> BTreeMap<String, String> {
    let all = entries(secret).into_iter().take(2 * MAX_TARGETS);
    all.filter_map(|(name, target)| Some((name.to_owned(), target.err()?.to_string())))
        .collect()
}

pub(crate) fn decode(text: &str) -> String {
    let decoded = percent_encoding::percent_decode_str(text);
    decoded.decode_utf8_lossy().into_owned()
}

pub(crate) fn bearer_token(url: &Url) -> Option<String> {
    url.fragment()?.strip_prefix(BEARER).map(decode)
}

/// The user name and the password in a URL.
pub(crate) fn login(url: &Url) -> Option<(String, String)> {
    let is_given = !url.username().is_empty() || url.password().is_some();
    is_given.then(|| (decode(url.username()), decode(url.password().unwrap_or(""))))
}

pub(crate) fn parameter(url: &Url, name: &str) -> Option<String> {
    let found = url.query_pairs().find(|(key, _)| key == name);
    found.map(|(_, value)| value.into_owned())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_example_of_each_kind_is_valid_also_as_an_editor_saves_it() {
        for kind in KINDS {
            let saved = format!("\u{feff}{}\r\n", kind.example);
            let target = Target::parse(&format!("{}-2", kind.name), saved.as_bytes());
            assert_eq!(target.ok().unwrap().secret_url(), kind.example);
        }
    }

    #[test]
    fn bad_urls_are_refused_without_being_quoted() {
        let long = format!("https://a.test/hunter2{}", "x".repeat(MAX_URL_BYTES));
        for (name, url, expected) in [
            ("pager", "https://a.test/hunter2", "one of ntfy, webhook"),
            ("ntfy", "a.test/hunter2", "is not valid"),
            ("ntfy", "https://hunter2.test/", "no topic"),
            (
                "ntfy",
                "https://a.test/hunter2\nhttps://b.test/c",
                "line break",
            ),
            ("webhook", "ftp://a.test/hunter2", "must begin with http"),
            ("webhook", "https://a.test/#bearer=", "bearer token"),
            (
                "webhook",
                "https://a.test/#bearer=hunter2%0A",
                "bearer token",
            ),
            ("webhook", "https://me:p@a.test/#bearer=hunter2", "both"),
            ("mail", "smtps://a.test?to=a@b.test#bearer=hunter2", "%23"),
            ("gotify", "https://a.test/?token=hunter2", "/message"),
            ("gotify", "https://a.test/message?key=hunter2", "no token"),
            (
                "gotify",
                "https://a.test/message?token=hunter2%0A",
                "no token",
            ),
            (
                "pushover",
                "https://a.test/1/messages.json?token=hunter2",
                "no user",
            ),
            ("webhook", &long, "longer than"),
            (
                "telegram",
                "https://a.test/bothunter2/sendMessage",
                "no chat_id",
            ),
            (
                "telegram",
                "https://a.test/bothunter2?chat_id=1",
                "method sendMessage",
            ),
            ("mail", "smtps://me:hunter2@a.test", "no to="),
            ("mail", "smtps://a.test/#hunter2", "%23"),
            ("mail", "smtps://a.test?to=hunter2%0d%0a@b.test", "address"),
            ("mail", "smtps://a.test?to=a@b.test&cc=hunter2", "parameter"),
            (
                "mail",
                "smtp://me:hunter2@a.test?to=a@b.test&tls=none",
                "unencrypted",
            ),
        ] {
            let error = Target::parse(name, url.as_bytes())
                .err()
                .unwrap()
                .to_string();
            assert!(error.contains(expected), "{url}: {error}");
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
}
