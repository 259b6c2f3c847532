//! Reads and edits an environment file, which owners edit too and which both systemd and `sh` load.

use std::path::Path;

use sampan_util::encoding;

use crate::environment::{Variables, is_name};

/// These need a backslash between double quotes.
const ESCAPED: [char; 4] = ['\\', '"', '$', '`'];
const BLANKS: [char; 2] = [' ', '\t'];
/// A byte that is not UTF-8 is held as the private-use character at this offset, so that an edit writes it back unchanged.
const RAW_BYTES: u32 = 0x10_fe00;

/// One line, with the lines that continue it.
struct Line {
    text: String,
    /// `None` for a comment, an empty line, and a line that is not understood.
    assignment: Option<Assignment>,
}

struct Assignment {
    name: String,
    value: String,
    /// The comment after the value, from its `#` on.
    comment: Option<String>,
}

/// The text of a file in UTF-8 or, as PowerShell writes it, UTF-16. Other bytes do no harm in a comment, and invalidate any other line.
pub(crate) fn decode(bytes: &[u8]) -> String {
    let raw = |byte: u8| char::from_u32(RAW_BYTES + u32::from(byte));
    if let Some(text) = raw(0xff).and_then(|invalid| encoding::utf16_or(bytes, invalid)) {
        return text;
    }
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().copied().filter_map(raw));
    }
    text
}

/// UTF-8, which alone systemd and `sh` read, with the invalid bytes that [`decode`] found.
pub(crate) fn encode(text: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    for letter in text.chars() {
        match raw_byte(letter) {
            Some(byte) => bytes.push(byte),
            None => bytes.extend(letter.encode_utf8(&mut [0; 4]).bytes()),
        }
    }
    bytes
}

fn raw_byte(letter: char) -> Option<u8> {
    u8::try_from(u32::from(letter).checked_sub(RAW_BYTES)?).ok()
}

/// Whether a variable can hold the text.
fn is_text(text: &str) -> bool {
    !text.contains(|letter| letter == '\0' || raw_byte(letter).is_some())
}

/// The variables of a file. Of two assignments to one name, the last counts.
pub fn parse(text: &str) -> Variables {
    let assignments = lines(text).into_iter().filter_map(|line| line.assignment);
    assignments
        .map(|assignment| (assignment.name, assignment.value))
        .collect()
}

/// Edits `text` so that it sets exactly `variables`. Comments, unknown lines and the order stay. An assignment is rewritten only if
/// its value changes, or if systemd and `sh` would read it differently.
pub fn update(text: &str, variables: &Variables) -> String {
    let before = parse(text);
    let mut output = Vec::new();
    for line in lines(text) {
        let Some(assignment) = line.assignment else {
            // An open quote would swallow the lines that are added below.
            let has_quote = is_invalid(&line.text) && line.text.contains(['"', '\'']);
            let prefix = if has_quote { "# " } else { "" };
            output.push(format!("{prefix}{}", line.text));
            continue;
        };
        let name = &assignment.name;
        let is_unchanged = before.get(name) == variables.get(name);
        if is_unchanged && is_portable(&line.text, &assignment) {
            output.push(line.text);
            continue;
        }

        // systemd would take a comment after the value for a part of it.
        output.extend(assignment.comment);
        if is_unchanged {
            output.push(render(name, &assignment.value));
        } else {
            output.extend(variables.get(name).map(|value| render(name, value)));
        }
    }

    let added = variables
        .iter()
        .filter(|(name, _)| !before.contains_key(*name));
    output.extend(added.map(|(name, value)| render(name, value)));
    output.into_iter().map(|line| line + "\n").collect()
}

/// One message for each broken line of the file at `path`. None quotes the line, which may hold a token.
pub(crate) fn warnings(path: &Path, text: &str) -> Vec<String> {
    let describe = |number| {
        format!(
            "line {number} of {} is broken: expected NAME=VALUE in UTF-8, with every quote closed",
            path.display()
        )
    };
    invalid_lines(text).into_iter().map(describe).collect()
}

/// Whether a quote was left open, and the one of a later assignment has closed it.
fn swallows_assignment(value: &str) -> bool {
    let assignments = value
        .lines()
        .skip(1)
        .filter_map(|line| line.split_once('='));
    let mut names = assignments.map(|(name, _)| name.trim().trim_start_matches("export "));
    // A line of Base64 has no underscore.
    names.any(|name| is_name(name) && name.contains('_'))
}

/// The numbers of the lines that are neither sound assignments nor comments.
fn invalid_lines(text: &str) -> Vec<usize> {
    let mut invalid = Vec::new();
    let mut number = 1;
    for line in lines(text) {
        let is_broken = match &line.assignment {
            Some(assignment) => swallows_assignment(&assignment.value),
            None => is_invalid(&line.text),
        };
        if is_broken {
            invalid.push(number);
        }
        number += line.text.split('\n').count();
    }
    invalid
}

/// For a line that is no assignment: whether it is more than a comment.
fn is_invalid(line: &str) -> bool {
    let content = line.trim();
    !content.is_empty() && !content.starts_with(['#', ';'])
}

fn render(name: &str, value: &str) -> String {
    let escape = |value: String, letter: &char| value.replace(*letter, &format!("\\{letter}"));
    let value = ESCAPED.iter().fold(value.to_owned(), escape);
    format!("{name}=\"{value}\"")
}

fn is_portable(text: &str, assignment: &Assignment) -> bool {
    let Some(written) = text.strip_prefix(&format!("{}=", assignment.name)) else {
        return false;
    };
    let is_one_word = written.starts_with(['"', '\'']) || !written.contains(BLANKS);
    is_one_word && assignment.comment.is_none()
}

fn lines(text: &str) -> Vec<Line> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let mut rest = encoding::without_bom(&text);
    let mut lines = Vec::new();
    while !rest.is_empty() {
        let parsed = assignment(rest);
        let length = match &parsed {
            Some((_, after)) => rest.len() - after.len(),
            None => line_length(rest),
        };
        lines.push(Line {
            text: rest[..length].to_owned(),
            assignment: parsed.map(|(assignment, _)| assignment),
        });
        rest = rest.get(length + 1..).unwrap_or_default();
    }
    lines
}

fn line_length(text: &str) -> usize {
    text.find('\n').unwrap_or(text.len())
}

/// The assignment that `text` starts with, and the text from its final line break on.
fn assignment(text: &str) -> Option<(Assignment, &str)> {
    let equals = text[..line_length(text)].find('=')?;
    let name = text[..equals].trim();
    let name = name.strip_prefix("export ").unwrap_or(name).trim_start();
    if !is_name(name) {
        return None;
    }

    let (value, after) = value(&text[equals + 1..])?;
    if !is_text(&value) {
        return None;
    }
    let (comment, rest) = after.split_at(line_length(after));
    let assignment = Assignment {
        name: name.to_owned(),
        value,
        comment: (!comment.is_empty()).then(|| comment.to_owned()),
    };
    Some((assignment, rest))
}

/// The value that `rest` starts with, and the text from its comment or line break on. `None` if a quote is not closed.
fn value(mut rest: &str) -> Option<(String, &str)> {
    let mut value = String::new();
    // As in systemd, a quote after unquoted text is an ordinary character.
    let mut is_bare = false;
    loop {
        let word = rest.trim_start_matches(BLANKS);
        let blanks = &rest[..rest.len() - word.len()];
        let mut letters = word.chars();
        let letter = match letters.next() {
            None | Some('\n') => return Some((value, word)),
            Some('#') if !blanks.is_empty() => return Some((value, word)),
            Some(letter) => letter,
        };
        if !value.is_empty() {
            value.push_str(blanks);
        }
        match letter {
            '\'' | '"' if !is_bare => read_quoted(&mut letters, letter, &mut value)?,
            '\\' => value.extend(letters.next().filter(|next| *next != '\n')),
            _ => {
                is_bare = true;
                value.push(letter);
            }
        }
        rest = letters.as_str();
    }
}

/// Appends the text up to the closing `quote` to `value`.
fn read_quoted(letters: &mut std::str::Chars<'_>, quote: char, value: &mut String) -> Option<()> {
    loop {
        match letters.next()? {
            letter if letter == quote => return Some(()),
            '\\' if quote == '"' => match letters.next()? {
                '\n' => {}
                next if ESCAPED.contains(&next) => value.push(next),
                next => value.extend(['\\', next]),
            },
            letter => value.push(letter),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn value_in_shell(text: &str) -> String {
        let script = format!("{text}printf %s \"$A\"");
        let mut shell = std::process::Command::new("sh");
        crate::programs::capture(shell.args(["-c", &script])).unwrap()
    }

    #[test]
    fn a_value_survives_our_parser_and_a_shell() {
        let value = r#"a "b" $HOME `id` \n 'c' # \"#;
        let variables = Variables::from([("A".to_owned(), value.to_owned())]);
        let text = update("", &variables);
        assert_eq!(parse(&text), variables);
        assert_eq!(value_in_shell(&text), value);
    }

    #[test]
    fn hand_written_assignments_keep_their_value_and_become_portable() {
        // As written, its value, and as stored.
        const ROWS: &[[&str; 3]] = &[
            ["A=1", "1", "A=1\n"],
            ["\u{feff}A=1\r\n", "1", "A=1\n"],
            ["A = b c \n", "b c", "A=\"b c\"\n"],
            ["  export A='x y'\n", "x y", "A=\"x y\"\n"],
            ["A=b # it's why\n", "b", "# it's why\nA=\"b\"\n"],
            ["A=\"b # c\"\t# why\n", "b # c", "# why\nA=\"b # c\"\n"],
            ["A= # unset\n", "", "# unset\nA=\"\"\n"],
            ["A=#b#c\n", "#b#c", "A=#b#c\n"],
            ["A=a,\\\nb\n", "a,b", "A=a,\\\nb\n"],
            ["A=a \\\nb\n", "a b", "A=\"a b\"\n"],
            ["A=\"a\\\nb\nc\"\n", "ab\nc", "A=\"a\\\nb\nc\"\n"],
            ["A='it'\\''s'\n", "it's", "A='it'\\''s'\n"],
            ["A=1\nA=é\n", "é", "A=1\nA=é\n"],
        ];
        for [written, value, stored] in ROWS {
            let variables = parse(written);
            assert_eq!(variables["A"], *value, "{written:?}");
            assert_eq!(update(written, &variables), *stored, "{written:?}");
            assert_eq!(update(stored, &variables), *stored, "{written:?}");
            assert_eq!(value_in_shell(stored), *value, "{written:?}");
        }
    }

    #[test]
    fn other_encodings_are_read_and_a_broken_line_has_its_number() {
        let legacy = b"# K\xfcche\nA=1 # gr\xf6\xdfer\nB=\xfc\nC=\0\nK_D=\"open\nK_E=\"e\"\n";
        let text = decode(legacy);
        assert_eq!(parse(&text)["A"], "1");
        assert!(!parse(&text).contains_key("B"));
        assert_eq!(invalid_lines(&text), [3, 4, 5]);
        assert_eq!(encode(&text), legacy);

        for unit in [u16::to_le_bytes, u16::to_be_bytes] {
            let wide = Vec::from_iter("\u{feff}A=é\r\n".encode_utf16().flat_map(unit));
            let text = decode(&wide);
            assert_eq!(encode(&update(&text, &parse(&text))), "A=é\n".as_bytes());
        }
    }

    #[test]
    fn an_edit_keeps_every_other_line_in_its_place() {
        let text = "# A=0\nZ=a\\\nb\n\nB=1 # mine\nnonsense\nC=gone\n=2\nD='open\n";
        let mut variables = parse(text);
        assert_eq!(Vec::from_iter(variables.keys()), ["B", "C", "Z"]);
        variables.remove("C");
        variables.insert("B".to_owned(), "2".to_owned());
        variables.insert("A".to_owned(), "3".to_owned());
        assert_eq!(
            update(text, &variables),
            "# A=0\nZ=a\\\nb\n\n# mine\nB=\"2\"\nnonsense\n=2\n# D='open\nA=\"3\"\n"
        );
        assert_eq!(invalid_lines(text), [6, 8, 9]);
    }
}
