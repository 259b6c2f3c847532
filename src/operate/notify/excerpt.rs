//! The end of a failed program's log, which messages have only after `sampan notify log-lines on`.

use k8s_openapi::api::core::v1::Secret;
use sampan_client::nodes::annotation;
use sampan_diagnose::problems::Problem;
use sampan_types::keys;
use sampan_util::text::bounded;

const MAX_LINES: usize = 4;
const MAX_LINE_BYTES: usize = 220;
const MASK: &str = "***";
/// A value is masked if its name ends with one of these.
const SENSITIVE_NAMES: [&str; 7] = [
    "password", "passwd", "pass", "pwd", "secret", "token", "key",
];

pub fn is_enabled(targets: &Secret) -> bool {
    annotation(&targets.metadata, keys::LOG_LINES) == Some("true")
}

/// The last distinct lines, the oldest first.
pub(crate) fn of(problem: &Problem) -> Vec<String> {
    // Repeats differ in their timestamps, and the rules of a banner have no letters.
    let letters = |line: &str| String::from_iter(line.matches(char::is_alphabetic));
    let mut lines = Vec::<String>::new();
    for line in problem.error_output().rev() {
        let line = bounded(&masked(line), MAX_LINE_BYTES);
        let is_repeat = lines.iter().any(|other| letters(other) == letters(&line));
        if lines.len() < MAX_LINES && !is_repeat && !letters(&line).is_empty() {
            lines.push(line);
        }
    }
    lines.reverse();
    lines
}

/// Hides the credentials that can be told by their form. A log can hold others, which is why sending it is a choice.
fn masked(line: &str) -> String {
    let mut words = Vec::new();
    let mut is_value = false;
    for word in line.split_whitespace() {
        let word = without_login(word);
        let value_start = sensitive_value(&word);
        words.push(match value_start {
            _ if is_value => MASK.to_owned(),
            Some(start) if start < word.len() => format!("{}{MASK}", &word[..start]),
            _ => word.clone(),
        });
        is_value =
            value_start == Some(word.len()) || word.ends_with("Bearer") || word.ends_with("Basic");
    }
    words.join(" ")
}

/// Masks the user and password of a URL.
fn without_login(word: &str) -> String {
    let parts = word
        .split_once("://")
        .and_then(|(scheme, rest)| Some((scheme, rest.rsplit_once('@')?.1)));
    parts.map_or_else(
        || word.to_owned(),
        |(scheme, host)| format!("{scheme}://{MASK}@{host}"),
    )
}

/// Where the value begins in a word such as `DB_PASSWORD=…` or `"token":…`.
fn sensitive_value(word: &str) -> Option<usize> {
    let (separator, _) = word.match_indices(['=', ':']).find(|(index, _)| {
        let name = word[..*index]
            .trim_end_matches(['"', '\'', '\\'])
            .to_lowercase();
        SENSITIVE_NAMES.iter().any(|end| name.ends_with(end))
    })?;
    Some(separator + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_masked_and_the_error_stays() {
        for (line, expected) in [
            (
                "dial postgres://app:hun@ter2@db/app failed",
                "dial postgres://***@db/app failed",
            ),
            ("bad DB_PASSWORD=hunter2 given", "bad DB_PASSWORD=*** given"),
            ("GET /é?apiKey=hunter2: 401", "GET /é?apiKey=*** 401"),
            (
                r#"{"token": "hunter2"} refused"#,
                r#"{"token": *** refused"#,
            ),
            ("Authorization: Bearer hunter2", "Authorization: Bearer ***"),
            ("password is too short: 3", "password is too short: 3"),
        ] {
            assert_eq!(masked(line), expected);
        }
    }
}
