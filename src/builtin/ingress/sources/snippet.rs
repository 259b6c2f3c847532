//! Recognises an nginx snippet that only passes headers on, as charts have for WebSockets. This proxy does that anyway.

use sampan_util::encoding;

/// The headers that a snippet may set, each with the values that only describe the request.
const FORWARDED: &[(&str, &[&str])] = &[
    ("connection", &["upgrade", "$connection_upgrade"]),
    ("host", &["$host"]),
    (
        "x-forwarded-for",
        &["$remote_addr", "$proxy_add_x_forwarded_for"],
    ),
    ("x-forwarded-host", &["$host", "$http_host"]),
    ("x-forwarded-port", &["$server_port"]),
    ("x-forwarded-proto", &["$scheme"]),
    ("x-real-ip", &["$remote_addr"]),
];

/// Whether leaving the snippet out lets no more requests pass, and no more of a request. Anything unknown says no.
pub(crate) fn only_passes_headers(snippet: &str) -> bool {
    let lines = encoding::without_bom(snippet).lines();
    // As in nginx, only a word can begin a comment.
    let words = lines.flat_map(|line| {
        line.split_whitespace()
            .take_while(|word| !word.starts_with('#'))
    });
    let code = Vec::from_iter(words).join(" ");

    // How many directives the open `location` has.
    let mut location: Option<usize> = None;
    for statement in code.split_inclusive([';', '{', '}']) {
        let words = statement.trim_end_matches([';', '{', '}']);
        let words = Vec::from_iter(words.split_whitespace());
        location = match (statement.chars().last(), words.as_slice(), location) {
            (Some('{'), ["location", path], None) if path.starts_with('/') => Some(0),
            // An empty one would take its path away from the app.
            (Some('}'), [], Some(1..)) => None,
            (Some(';'), words, _) if is_passing(words) => location.map(|count| count + 1),
            _ => return false,
        };
    }
    // An empty snippet may be a template's mistake.
    location.is_none() && !code.is_empty()
}

fn is_passing(directive: &[&str]) -> bool {
    match directive {
        ["proxy_http_version", "1.1"] | ["proxy_cache_bypass", "$http_upgrade"] => true,
        ["proxy_set_header", name, value] => {
            let name = name.to_ascii_lowercase();
            let value = unquoted(value).to_ascii_lowercase();
            let is_known = |(known, values): &(&str, &[&str])| {
                *known == name && values.contains(&value.as_str())
            };
            value == format!("$http_{}", name.replace('-', "_")) || FORWARDED.iter().any(is_known)
        }
        _ => false,
    }
}

fn unquoted(word: &str) -> &str {
    let inner = |quote: char| word.strip_prefix(quote)?.strip_suffix(quote);
    inner('"').or_else(|| inner('\'')).unwrap_or(word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_may_be_passed_on() {
        for snippet in [
            "location / {\r\n  proxy_http_version 1.1; # for WebSockets\r\n  proxy_set_header   Upgrade $http_upgrade;\r\n}\r\n",
            "location /ws{proxy_set_header Connection \"Upgrade\";proxy_cache_bypass $http_upgrade;}",
            "proxy_set_header X-Real-IP $remote_addr; proxy_set_header Host '$host';",
            "proxy_set_header Sec-WebSocket-Key $http_sec_websocket_key;",
        ] {
            assert!(only_passes_headers(snippet), "{snippet}");
        }
    }

    #[test]
    fn anything_else_may_restrict() {
        for snippet in [
            "",
            "deny",
            "deny all;",
            "location / { proxy_http_version 1.1; deny all; }",
            "location /admin { }",
            "location /admin { return 403; }",
            "location / { proxy_http_version 1.1;",
            "proxy_http_version 1.1; }",
            "if ($http_x) { proxy_http_version 1.1; }",
            "proxy_set_header Authorization \"\";",
            "proxy_set_header Remote-User $remote_user;",
            "proxy_set_header Host internal;",
            "proxy_set_header Host $host#; deny all;\n;",
            "proxy_set_header Host $host\ndeny all;",
        ] {
            assert!(!only_passes_headers(snippet), "{snippet}");
        }
    }
}
