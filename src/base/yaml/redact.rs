//! Takes passwords out of messages.

pub const HIDDEN: &str = "(hidden)";

/// Whether a key or option of this name holds a credential.
pub fn is_sensitive(name: &str) -> bool {
    const WORDS: [&str; 6] = ["pass", "token", "secret", "credential", "apikey", "api_key"];
    let name = name.to_ascii_lowercase();
    WORDS.iter().any(|word| name.contains(word)) || name.ends_with("-key") || name == "auth"
}

/// What may be shown of an unexpected key of `text`. A missing space or quote makes a key of a value: `{password:hunter2}`,
/// `{password: hunter,2}`.
pub fn key(name: &str, text: &str) -> String {
    if let Some(end) = name.find([':', '=', ' ', '@', ';']) {
        let (word, rest) = name.split_at(end);
        return match rest.starts_with('@') {
            true => HIDDEN.to_owned(),
            false => format!("{word}{}…", &rest[..1]),
        };
    }
    let has_colon = text.match_indices(name).any(|(at, _)| {
        let rest = text[at + name.len()..].trim_start_matches(['"', '\'', ' ']);
        rest.starts_with(':')
    });
    if has_colon { name } else { HIDDEN }.to_owned()
}

/// Hides the credentials and the query of each URL, and `user:password@` also without a scheme.
pub fn urls(message: &str) -> String {
    let mut result = String::with_capacity(message.len());
    for word in message.split_inclusive(char::is_whitespace) {
        let scheme = word.find("://").map(|at| at + 3);
        let quote = word.len() - word.trim_start_matches(['"', '\'', '`', '(']).len();
        let (head, mut rest) = word.split_at(scheme.unwrap_or(quote));
        result.push_str(head);
        // A password may have `/` and `@` in it. An image's `@sha256:` ends none.
        let at = rest.rmatch_indices('@').map(|(at, _)| at);
        let mut at = at.filter(|at| !rest[*at..].starts_with("@sha256:"));
        if let Some(at) = at.next() {
            let user = &rest[..at];
            if user.contains(':') || (scheme.is_some() && !user.contains('/')) {
                result.push_str(HIDDEN);
                rest = &rest[at..];
            }
        }
        match rest.split_once('?').filter(|_| scheme.is_some()) {
            Some((path, query)) => {
                let end = query.find(|c: char| c == '"' || c.is_whitespace());
                result.extend([path, "?", HIDDEN, &query[end.unwrap_or(query.len())..]]);
            }
            None => result.push_str(rest),
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_keep_their_host_and_path() {
        for (given, expected) in [
            ("at https://u:p/@w@h/x now", "at https://(hidden)@h/x now"),
            ("\"https://token@h\"", "\"https://(hidden)@h\""),
            ("\"u:p@h:5000\" is", "\"(hidden)@h:5000\" is"),
            ("\"http://h/x?sig=1\": no", "\"http://h/x?(hidden)\": no"),
            ("oci://h:1/a@sha256:0 a@b?", "oci://h:1/a@sha256:0 a@b?"),
        ] {
            assert_eq!(urls(given), expected);
        }
    }

    #[test]
    fn only_what_was_meant_as_a_key_is_shown() {
        let text = "{\"pasword\": x,hunter2, token:hunter2}";
        let shown = ["pasword", "hunter2", "token:hunter2"].map(|name| key(name, text));
        assert_eq!(shown, ["pasword", HIDDEN, "token:…"]);
    }
}
