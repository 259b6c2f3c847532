//! What a user typed into a browser.

use std::fmt;
use std::net::IpAddr;

use crate::kind::SubjectError;

/// Without credentials, query and fragment, which may hold secrets and play no part in routing.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Url {
    pub is_tls: bool,
    /// In lower case, without brackets and final dot.
    pub host: String,
    pub port: u16,
    pub path: String,
}

impl Url {
    /// Whether an argument is meant as a URL rather than as `KIND/NAME`, whose kind may have dots too.
    pub fn is_meant(text: &str) -> bool {
        match text.split_once('/') {
            Some((head, _)) => head.contains(':') || head.parse::<IpAddr>().is_ok(),
            None => text.contains(['.', ':']),
        }
    }

    /// The scheme defaults to `http`.
    pub fn parse(text: &str) -> Result<Self, SubjectError> {
        Self::read(text.trim()).ok_or(SubjectError::Url)
    }

    fn read(text: &str) -> Option<Self> {
        let text = text.split(['?', '#']).next()?.replace(' ', "%20");
        let (scheme, rest) = text.split_once("://").unwrap_or(("http", &text));
        let is_tls = match scheme.to_ascii_lowercase().as_str() {
            "http" | "ws" => false,
            "https" | "wss" => true,
            _ => return None,
        };
        let uri: http::Uri = format!("http://{rest}").parse().ok()?;
        let host = uri.host()?;
        let port = match uri.authority()?.as_str().rsplit_once(host)?.1 {
            "" | ":" => default_port(is_tls),
            port => port.strip_prefix(':')?.parse().ok()?,
        };
        let host = host
            .trim_matches(['[', ']'])
            .trim_end_matches('.')
            .to_ascii_lowercase();
        let url = Self {
            is_tls,
            host,
            port,
            path: uri.path().to_owned(),
        };
        url.is_valid().then_some(url)
    }

    /// Hosts and paths also come from objects, and end up in requests.
    pub(crate) fn is_valid(&self) -> bool {
        let is_legal = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        let is_name = (1..=253).contains(&self.host.len()) && self.host.chars().all(is_legal);
        (is_name || self.address().is_some())
            && self.path.starts_with('/')
            && !self.path.contains(|c: char| c.is_control() || c == ' ')
    }

    pub(crate) fn address(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }

    /// The `Host` header.
    pub(crate) fn authority(&self) -> String {
        let host = match self.host.contains(':') {
            true => format!("[{}]", self.host),
            false => self.host.clone(),
        };
        match self.port == default_port(self.is_tls) {
            true => host,
            false => format!("{host}:{}", self.port),
        }
    }

    /// Where a `Location` header leads.
    pub(crate) fn join(&self, location: &str) -> Option<Self> {
        let (scheme, authority) = (self.scheme(), self.authority());
        let head = location.split(['?', '#']).next()?;
        Self::read(&match head {
            _ if head.starts_with("//") => format!("{scheme}:{head}"),
            _ if head.starts_with('/') => format!("{scheme}://{authority}{head}"),
            _ if head.contains("://") => head.to_owned(),
            "" => self.to_string(),
            _ => format!(
                "{scheme}://{authority}{}/{}",
                self.path.rsplit_once('/')?.0,
                head.trim_start_matches("./")
            ),
        })
    }

    fn scheme(&self) -> &'static str {
        if self.is_tls { "https" } else { "http" }
    }
}

pub(crate) fn default_port(is_tls: bool) -> u16 {
    if is_tls { 443 } else { 80 }
}

impl fmt::Display for Url {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}://{}{}", self.scheme(), self.authority(), self.path)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn urls_are_read_as_a_browser_reads_them_and_lose_their_secrets() {
        for (text, wanted) in [
            ("Shop.Lab.test", "http://shop.lab.test/"),
            (
                "HTTPS://me:secret@shop.test.:443/a b?token=1#top",
                "https://shop.test/a%20b",
            ),
            ("192.0.2.1:30080/x", "http://192.0.2.1:30080/x"),
            ("http://[2001:db8::1]:81", "http://[2001:db8::1]:81/"),
        ] {
            assert!(Url::is_meant(text), "{text}");
            assert_eq!(Url::parse(text).unwrap().to_string(), wanted);
        }
        for text in [
            "ftp://a.test",
            "http://",
            "http://a.test:70000",
            "http://a.test/\r\nX: y",
            "http://a;b.test",
        ] {
            assert_eq!(Url::parse(text), Err(SubjectError::Url), "{text}");
        }
        assert!(!Url::is_meant("deployments.apps/web") && !Url::is_meant("web"));
        let base = Url::parse("https://a.test/x/y").unwrap();
        for (location, wanted) in [
            ("z", "https://a.test/x/z"),
            ("/z?to=http://b", "https://a.test/z"),
            ("//b.test", "https://b.test/"),
        ] {
            assert_eq!(base.join(location).unwrap().to_string(), wanted);
        }
    }
}
