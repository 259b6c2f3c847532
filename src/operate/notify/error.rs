//! Why a message was not delivered, in the service's own words but without the secrets of the target's URL.

use std::fmt::Display;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine as _};
use http::StatusCode;
use url::{Position, Url};

use sampan_util::text::bounded;

use crate::target::{bearer_token, decode, login};

const MASK: &str = "***";
const MAX_TEXT_BYTES: usize = 200;
/// A shorter part of a URL is a word or a number rather than a secret. A password is masked at any length.
const MIN_SECRET_BYTES: usize = 4;
/// Words of our own URL syntax that no kind's example has.
const KEYWORDS: [&str; 3] = ["bearer", "from", "none"];

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    #[error("the connection failed: {0}")]
    Unreachable(String),
    #[error("the service did not respond in time")]
    Timeout,
    #[error("the service responded with {status}{}", quoted(.text))]
    Http {
        status: StatusCode,
        retry_after: Option<Duration>,
        text: String,
    },
    /// The status was a success, and the body says otherwise.
    #[error("the service refused the request{}", quoted(.text))]
    Refused { is_temporary: bool, text: String },
    #[error("the mail server responded with code {code}{}", quoted(.text))]
    Smtp { code: u16, text: String },
    /// The other recipients have the mail.
    #[error("the mail server refused recipient {position} with code {code}{}", quoted(.text))]
    Recipient {
        /// In the URL, from 1.
        position: usize,
        code: u16,
        text: String,
        /// The positions of the recipients that it has refused only for now.
        deferred: Vec<usize>,
    },
}

fn quoted(text: &str) -> String {
    match text {
        "" => String::new(),
        text => format!(": {text}"),
    }
}

impl SendError {
    pub(crate) fn unreachable(why: impl Display) -> Self {
        Self::Unreachable(why.to_string())
    }

    /// Whether the service has said no, which waiting will not change.
    pub(crate) fn is_refusal(&self) -> bool {
        const BUSY: [StatusCode; 2] = [StatusCode::REQUEST_TIMEOUT, StatusCode::TOO_MANY_REQUESTS];
        match self {
            Self::Http { status, .. } => !status.is_server_error() && !BUSY.contains(status),
            Self::Refused { is_temporary, .. } => !is_temporary,
            Self::Smtp { code, .. } => *code >= 500,
            Self::Unreachable(_) | Self::Timeout | Self::Recipient { .. } => false,
        }
    }

    /// Masks what the text repeats of `url`, since it is stored, logged and sent to the other targets. The parts that
    /// `example` has too are no secret.
    pub(crate) fn redacted(mut self, url: &Url, example: &str) -> Self {
        match &mut self {
            Self::Timeout => {}
            Self::Unreachable(text)
            | Self::Http { text, .. }
            | Self::Refused { text, .. }
            | Self::Smtp { text, .. }
            | Self::Recipient { text, .. } => {
                for secret in secrets(url, example) {
                    *text = masked(text, &secret);
                }
                *text = bounded(text.trim(), MAX_TEXT_BYTES);
            }
        }
        self
    }
}

/// Each part of the URL in the encodings in which a service gets it. The longest come first, as they contain others.
fn secrets(url: &Url, example: &str) -> Vec<String> {
    // Some services put the secret into the host name, which TLS errors quote.
    let mut all = Vec::from_iter(url.domain().map(str::to_owned));
    for part in url[Position::BeforePath..].split(['/', '?', '&', '#', '=', ':', ',']) {
        all.push(decode(part));
        all.push(part.to_owned());
    }
    all.push(decode(url.username()));
    all.retain(|part| part.len() >= MIN_SECRET_BYTES && !example.contains(part.as_str()));
    all.retain(|part| !KEYWORDS.contains(&part.as_str()));

    all.extend(bearer_token(url));
    if let Some((user, password)) = login(url) {
        let logins = [
            format!("{user}:{password}"),
            format!("\0{user}\0{password}"),
            password.clone(),
        ];
        all.extend(logins.map(|login| BASE64_STANDARD_NO_PAD.encode(login)));
        all.push(password);
    }
    all.retain(|secret| !secret.is_empty());
    all.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
    all
}

/// Ignores the case, which proxies and mail servers change.
fn masked(text: &str, secret: &str) -> String {
    let lowercase = text.to_ascii_lowercase();
    let mut result = String::new();
    let mut end = 0;
    for (start, _) in lowercase.match_indices(&secret.to_ascii_lowercase()) {
        result.push_str(&text[end..start]);
        result.push_str(MASK);
        end = start + secret.len();
    }
    result + &text[end..]
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_services_text_is_shown_without_what_it_repeats_of_the_url() {
        let example = "https://a.test/botTOKEN/sendMessage?chat_id=ID";
        let long = format!("{} hunter2", "x".repeat(192));
        for (url, text, expected) in [
            (
                "https://a.test/bot1:hunter2/sendMessage?chat_id=7",
                "chat_id: no chat 7",
                "chat_id: no chat 7",
            ),
            (
                "https://a.test/bot1:hunter2/sendMessage",
                "bad token 1:HUNTER2\n",
                "bad token 1:***",
            ),
            (
                "https://a.test/x?key=h%C3%BCnter2",
                "hünter2 or h%c3%bcnter2",
                "*** or ***",
            ),
            (
                "https://hunter2.test/",
                "not valid for hunter2.test",
                "not valid for ***",
            ),
            (
                "https://a.test/#bearer=a%2Bb==",
                "Bearer a+b== is wrong",
                "Bearer *** is wrong",
            ),
            (
                "https://me:p%40s@a.test/",
                "p@s, Basic bWU6cEBz",
                "***, Basic ***",
            ),
            (
                "smtps://me:p%40s@a.test",
                "AUTH PLAIN AG1lAHBAcw==",
                "AUTH PLAIN ***==",
            ),
            (
                "https://a.test/hunter2",
                &long,
                &long.replace("hunter2", "***"),
            ),
        ] {
            let error = SendError::unreachable(text).redacted(&url.parse().unwrap(), example);
            assert_eq!(error, SendError::unreachable(expected), "{url}");
        }
    }
}
