//! Makes text that others have chosen safe to show: names, labels, annotations, images, paths and messages.
//!
//! Such text must not drive a terminal, forge or reverse a line, or run when the owner pastes a command that contains it.

use std::fmt::Write as _;

const ELLIPSIS: &str = "...";

/// Whether a terminal acts on the character instead of showing it. That includes line separators and bidirectional overrides.
pub fn is_unprintable(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// The text on one line, with a space for each unprintable character.
pub fn one_line(text: &str) -> String {
    text.replace(is_unprintable, " ")
}

/// Like [`one_line`], and cut to `max_bytes`, which includes an ellipsis.
pub fn bounded(text: &str, max_bytes: usize) -> String {
    let mut line = one_line(text);
    if line.len() > max_bytes {
        line.truncate(line.floor_char_boundary(max_bytes.saturating_sub(ELLIPSIS.len())));
        line.push_str(ELLIPSIS);
    }
    line
}

/// The text with its lines and tabs, and an escape such as `\u001b` for each other unprintable character.
///
/// JSON and YAML have the same escapes, so their strings keep their values.
pub fn printable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for character in text.replace("\r\n", "\n").chars() {
        if is_unprintable(character) && !['\n', '\t'].contains(&character) {
            let _ = write!(shown, "\\u{:04x}", u32::from(character));
        } else {
            shown.push(character);
        }
    }
    shown
}

/// The text as one word of a shell command that is printed for the owner. A plain word stays as it is.
///
/// Messages put commands between backquotes, so the result has none, and no unprintable character either.
pub fn shell_word(text: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-/:@,+".contains(&byte);
    if !text.is_empty() && text.bytes().all(is_plain) {
        return text.to_owned();
    }
    if !text.contains(|character| character == '`' || is_unprintable(character)) {
        return format!("'{}'", text.replace('\'', r"'\''"));
    }

    // A shell that lacks this quoting takes it for single quotes, and so runs nothing either.
    let mut word = "$'".to_owned();
    for byte in text.bytes() {
        if is_plain(byte) {
            word.push(char::from(byte));
        } else {
            let _ = write!(word, "\\{byte:03o}");
        }
    }
    word + "'"
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::process::Command;

    use super::*;

    const HOSTILE: [&str; 10] = [
        "",
        "two words",
        "$(echo run)",
        "`echo run`",
        "it's `here'; echo run",
        "a\nforged: row",
        "\x1b]0;title\x07\x1b[2J",
        "\u{9b}2J \u{202e}txt",
        "~/*;#\\",
        "Müller\t7",
    ];

    #[test]
    fn a_shell_reads_each_word_back_and_runs_nothing() {
        for text in HOSTILE {
            let word = shell_word(text);
            assert!(!word.contains(|c| c == '`' || is_unprintable(c)), "{word}");
            let print = |shell: &str| {
                let script = format!("printf '<%s>' {word}");
                let output = Command::new(shell).args(["-c", &script]).output().unwrap();
                String::from_utf8(output.stdout).unwrap()
            };
            assert_eq!(print("bash"), format!("<{text}>"));
            let literal = format!("<{}>", word.replace('\'', ""));
            assert!(
                [format!("<{text}>"), literal].contains(&print("sh")),
                "{word}"
            );
        }
        assert_eq!(shell_word("Deployment/web-1"), "Deployment/web-1");
    }

    #[test]
    fn nothing_unprintable_is_left_and_json_keeps_its_value() {
        for text in HOSTILE {
            assert!(!one_line(text).contains(is_unprintable));
            assert!(
                !printable(text)
                    .replace(['\n', '\t'], "")
                    .contains(is_unprintable)
            );
            let json = printable(&serde_json::to_string(text).unwrap());
            assert_eq!(serde_json::from_str::<String>(&json).unwrap(), text);
        }
    }

    #[test]
    fn a_long_text_is_cut_between_characters() {
        assert_eq!(bounded("äöüäöü", 8), "äö...");
        assert_eq!(bounded("a\nb", 3), "a b");
    }
}
