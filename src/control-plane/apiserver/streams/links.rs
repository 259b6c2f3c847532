//! Rewrites links in a proxied response so that they go through the proxy.
//!
//! Only redirects and HTML attributes that hold URLs are changed. A page is processed as a stream, so at most one
//! unfinished tag is buffered. Upstream counterpart: the transport in apimachinery's `util/proxy`.

use std::ops::Range;

/// Attributes that hold URLs, by tag.
const URLS: &[(&str, &[&str])] = &[
    ("a", &["href"]),
    ("applet", &["codebase"]),
    ("area", &["href"]),
    ("audio", &["src"]),
    ("base", &["href"]),
    ("blockquote", &["cite"]),
    ("body", &["background"]),
    ("button", &["formaction"]),
    ("command", &["icon"]),
    ("del", &["cite"]),
    ("embed", &["src"]),
    ("form", &["action"]),
    ("frame", &["longdesc", "src"]),
    ("head", &["profile"]),
    ("html", &["manifest"]),
    ("iframe", &["longdesc", "src"]),
    ("img", &["longdesc", "src", "usemap"]),
    ("input", &["src", "usemap", "formaction"]),
    ("ins", &["cite"]),
    ("link", &["href"]),
    ("object", &["classid", "codebase", "data", "usemap"]),
    ("q", &["cite"]),
    ("script", &["src"]),
    ("source", &["src"]),
    ("video", &["poster", "src"]),
];

/// Elements whose content is text, whatever it looks like.
const OPAQUE: &[&str] = &["script", "style", "textarea", "title"];

/// An unfinished tag that is longer than this is passed on as it is.
const MAX_TAG: usize = 64 << 10;

/// Where a page comes from.
#[derive(Debug, Clone, Default)]
pub struct Origin {
    /// `host:port` of the backend.
    pub backend: String,
    /// The host that the client requested.
    pub requested_host: String,
    /// The prefix before the backend's own paths: `…/proxy`.
    pub prefix: String,
}

impl Origin {
    /// The URL rewritten for a client of the proxy; `None` if it is unchanged.
    pub fn rewrite(&self, url: &str) -> Option<String> {
        let (host, path) = split(url);
        let is_here =
            |host: &str| !host.is_empty() && (host == self.backend || host == self.requested_host);
        let is_elsewhere = host.is_some_and(|host| !is_here(host));
        if is_elsewhere || !path.starts_with('/') {
            return None;
        }
        // Keep the host if the backend already uses its public name.
        let keeps_host = host.is_some_and(|host| host == self.requested_host);
        let start = if keeps_host {
            &url[..url.len() - path.len()]
        } else {
            ""
        };
        let is_done = path.starts_with(&self.prefix);
        let prefix = if is_done { "" } else { &self.prefix };
        let new = format!("{start}{prefix}{path}");
        (new != url).then_some(new)
    }
}

/// Host and what follows it.
fn split(url: &str) -> (Option<&str>, &str) {
    let is_scheme = |text: &str| {
        let mut bytes = text.bytes();
        bytes
            .next()
            .is_some_and(|first| first.is_ascii_alphabetic())
            && bytes.all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte))
    };
    let rest = match url.split_once(':') {
        // `mailto:` and the like have no host.
        Some((scheme, rest)) if is_scheme(scheme) => match rest.strip_prefix("//") {
            Some(rest) => rest,
            None => return (Some(""), rest),
        },
        _ => match url.strip_prefix("//") {
            Some(rest) => rest,
            None => return (None, url),
        },
    };
    let end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
    (Some(&rest[..end]), &rest[end..])
}

/// A streaming link rewriter for one page.
pub struct LinkRewriter {
    origin: Origin,
    /// An unfinished tag.
    kept: Vec<u8>,
    /// The opaque element whose text is being skipped.
    inside: Option<&'static str>,
}

impl LinkRewriter {
    pub fn new(origin: Origin) -> Self {
        Self {
            origin,
            kept: Vec::new(),
            inside: None,
        }
    }

    /// Rewrites the next chunk.
    pub fn feed(&mut self, piece: &[u8]) -> Vec<u8> {
        let mut text = std::mem::take(&mut self.kept);
        text.extend_from_slice(piece);
        let mut out = Vec::with_capacity(text.len());
        let mut rest = text.as_slice();
        while let Some(start) = rest.iter().position(|byte| *byte == b'<') {
            out.extend_from_slice(&rest[..start]);
            rest = &rest[start..];
            match token(rest, self.inside) {
                Some(length) => {
                    self.pass(&rest[..length], &mut out);
                    rest = &rest[length..];
                }
                None if rest.len() > MAX_TAG => break,
                None => {
                    self.kept = rest.to_vec();
                    return out;
                }
            }
        }
        out.extend_from_slice(rest);
        out
    }

    /// Flushes the buffered bytes at the end of the page.
    pub fn finish(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.kept)
    }

    fn pass(&mut self, tag: &[u8], out: &mut Vec<u8>) {
        if self.inside.is_some() {
            if tag.starts_with(b"</") {
                self.inside = None;
            }
            return out.extend_from_slice(tag);
        }
        let name = name_of(&tag[1..]).to_ascii_lowercase();
        let mut done = 0;
        if let Some((_, wanted)) = URLS.iter().find(|(known, _)| known.as_bytes() == name) {
            for (attribute, value) in attributes(tag, 1 + name.len()) {
                let attribute = attribute.to_ascii_lowercase();
                let old = std::str::from_utf8(&tag[value.clone()]).unwrap_or_default();
                if wanted.iter().any(|one| one.as_bytes() == attribute)
                    && let Some(new) = self.origin.rewrite(old)
                {
                    out.extend_from_slice(&tag[done..value.start]);
                    out.extend_from_slice(new.as_bytes());
                    done = value.end;
                }
            }
        }
        out.extend_from_slice(&tag[done..]);
        self.inside = OPAQUE
            .iter()
            .copied()
            .find(|known| known.as_bytes() == name && !tag.ends_with(b"/>"));
    }
}

/// The length of the tag, comment or lone `<` at the start; `None` if its end has not come yet.
fn token(text: &[u8], inside: Option<&str>) -> Option<usize> {
    if let Some(element) = inside {
        let end = element.len() + 2;
        let is_end = text.len() >= end
            && text.starts_with(b"</")
            && text[2..end].eq_ignore_ascii_case(element.as_bytes());
        let may_be_end = text.len() < end && b"</".starts_with(&text[..text.len().min(2)]);
        return match (is_end, may_be_end) {
            (true, _) => Some(end),
            (false, true) => None,
            (false, false) => Some(1),
        };
    }
    if text.starts_with(b"<!--") {
        let end = text.windows(3).skip(4).position(|three| three == b"-->")?;
        return Some(end + 4 + 3);
    }
    match text.get(1)? {
        b'!' if text.len() < 4 => None,
        b'!' | b'?' | b'/' => text
            .iter()
            .position(|byte| *byte == b'>')
            .map(|end| end + 1),
        first if first.is_ascii_alphabetic() => tag_length(text),
        _ => Some(1),
    }
}

/// The length up to the first unquoted `>`.
fn tag_length(text: &[u8]) -> Option<usize> {
    let mut quote = None;
    let mut after_equals = false;
    for (index, &byte) in text.iter().enumerate() {
        match quote {
            Some(open) if byte == open => quote = None,
            Some(_) => {}
            None if byte == b'>' => return Some(index + 1),
            None if after_equals && matches!(byte, b'"' | b'\'') => quote = Some(byte),
            None => {}
        }
        after_equals = byte == b'=' || (after_equals && byte.is_ascii_whitespace());
    }
    None
}

fn name_of(text: &[u8]) -> &[u8] {
    let ends = |byte: &u8| byte.is_ascii_whitespace() || matches!(byte, b'/' | b'>' | b'=');
    &text[..text.iter().position(ends).unwrap_or(text.len())]
}

/// The attribute names, with the ranges of their values.
fn attributes(tag: &[u8], from: usize) -> Vec<(&[u8], Range<usize>)> {
    let skip = |mut at: usize, more: &[u8]| {
        while at < tag.len() && (tag[at].is_ascii_whitespace() || more.contains(&tag[at])) {
            at += 1;
        }
        at
    };
    let mut found = Vec::new();
    let mut at = skip(from, b"/");
    while at < tag.len() && tag[at] != b'>' {
        let name = name_of(&tag[at..]);
        // Skip a stray `=`.
        at = skip(at + name.len().max(1), b"");
        if tag.get(at) == Some(&b'=') {
            at = skip(at + 1, b"");
            let value = value_at(tag, at);
            at = value.end + usize::from(value.start > at);
            found.push((name, value));
        }
        at = skip(at, b"/");
    }
    found
}

fn value_at(tag: &[u8], at: usize) -> Range<usize> {
    let quote = tag.get(at).filter(|byte| matches!(byte, b'"' | b'\''));
    let start = at + usize::from(quote.is_some());
    let is_end = |byte: &u8| match quote {
        Some(quote) => byte == quote,
        None => byte.is_ascii_whitespace() || *byte == b'>',
    };
    let length = tag[start..].iter().position(is_end);
    start..length.map_or(tag.len(), |length| start + length)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn origin() -> Origin {
        Origin {
            backend: "10.0.0.1:80".to_owned(),
            requested_host: "api:6443".to_owned(),
            prefix: "/p/proxy".to_owned(),
        }
    }

    #[test]
    fn urls() {
        let check = |url: &str, expected: &str| {
            let found = origin().rewrite(url);
            assert_eq!(found.as_deref().unwrap_or(url), expected, "{url}");
        };
        check("/a/?q=/b#c", "/p/proxy/a/?q=/b#c");
        check("http://10.0.0.1:80/b", "/p/proxy/b");
        check("//10.0.0.1:80/b", "/p/proxy/b");
        check("https://api:6443/b", "https://api:6443/p/proxy/b");
        for url in [
            "https://elsewhere/",
            "//elsewhere/x",
            "a/b",
            "?a",
            "#a",
            "",
            "mailto:/a",
            "http://10.0.0.1:80",
            "/p/proxy/a",
        ] {
            check(url, url);
        }
    }

    const PAGE: &str = r#"<!DOCTYPE html><!-- <a href="/no"> --><HTML lang=en><a class="x>y" HREF='/a' id=1>a < b</a>
        <img src=/i.png alt><img src="/j.png"/><script src="/s.js">if (a</b/) "<a href='/no'>"</script>
        <a href="https://elsewhere/">é</a><p title="/no" href="/no"><a href=""></a><a"#;

    const EXPECTED: &str = r#"<!DOCTYPE html><!-- <a href="/no"> --><HTML lang=en><a class="x>y" HREF='/p/proxy/a' id=1>a < b</a>
        <img src=/p/proxy/i.png alt><img src="/p/proxy/j.png"/><script src="/p/proxy/s.js">if (a</b/) "<a href='/no'>"</script>
        <a href="https://elsewhere/">é</a><p title="/no" href="/no"><a href=""></a><a"#;

    #[test]
    fn pages_in_pieces_of_any_size() {
        for size in 1..PAGE.len() {
            let mut page = LinkRewriter::new(origin());
            let mut out = Vec::new();
            for piece in PAGE.as_bytes().chunks(size) {
                out.extend(page.feed(piece));
            }
            out.extend(page.finish());
            assert_eq!(String::from_utf8(out).unwrap(), EXPECTED, "{size}");
        }
    }

    #[test]
    fn a_tag_without_end_is_not_kept_for_ever() {
        let mut page = LinkRewriter::new(origin());
        let piece = [b"<a x='".as_slice(), &[b'x'; 4096]].concat();
        let mut passed = 0;
        for _ in 0..64 {
            passed += page.feed(&piece).len();
            assert!(page.kept.len() <= MAX_TAG + piece.len());
        }
        assert_eq!(passed + page.finish().len(), 64 * piece.len());
    }
}
