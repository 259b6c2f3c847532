//! Values in the sentences of a diagnosis, and the one function that shows such a sentence.
//!
//! A rule writes any field of an object into a cause as it is, so all of a sentence counts as untrusted, except the values
//! that are made here. Each stands between two boundaries, which are random as in MIME, so no field can pass for one.

use std::fmt::Display;
use std::hash::{BuildHasher as _, RandomState};
use std::ops::RangeInclusive;
use std::sync::LazyLock;

use sampan_message::{Style, Untrusted};
use sampan_util::text::is_unprintable;

use crate::kind::{Kind, Subject};

const MAX_LINE: usize = 1000;
/// Unicode's annotation marks, which are meant for internal use. They enclose private text until it is printed.
pub(crate) const PRIVATE: [char; 2] = ['\u{fff9}', '\u{fffb}'];
/// Noncharacters, which are never shown.
const DIGITS: RangeInclusive<char> = '\u{fdd0}'..='\u{fddf}';
/// Begins our own text. Any other value is `KIND NAME`.
const OWN: char = '=';

static BOUNDARY: LazyLock<String> = LazyLock::new(|| {
    let random = RandomState::new().hash_one(0);
    let digit = |index: u64| DIGITS.clone().nth((random >> (4 * index)) as usize % 16);
    (0..16).filter_map(digit).collect()
});

fn value(content: impl Display) -> String {
    // Otherwise a private part could end within it, and take one of its boundaries along.
    let content = content.to_string().replace(PRIVATE, "");
    format!("{0}{content}{0}", *BOUNDARY)
}

/// Our own words. Only they keep their backquotes, which mark the commands that we offer.
pub(crate) fn own(text: impl Display) -> String {
    value(format_args!("{OWN}{text}"))
}

/// A command in a sentence.
pub(crate) fn offer(command: impl Display) -> String {
    own(format_args!("`{command}`"))
}

/// A message that a node or a controller has stored where no editor can write. Its commands are for a server.
pub(crate) fn stored(message: &str) -> String {
    own(Untrusted::from_node(message).render(&Style::SERVER))
}

/// `Pod NAME`. The list of problems names the Pod's app in its place, as the Pod's own name is generated.
pub(crate) fn pod_title(name: &str) -> String {
    title(Kind::Pod, name)
}

/// `KIND NAME`. A Job is treated as in [`pod_title`].
pub(crate) fn title(kind: Kind, name: &str) -> String {
    value(format_args!("{kind} {name}"))
}

/// The text as one bounded line. Parts of it come from workloads, which must not steer a terminal or fake a line or a command.
pub(crate) fn show(text: &str) -> String {
    show_with_apps(text, |_, _| None)
}

/// Like [`show`], with the app that has made a Pod or a Job in place of that.
pub(crate) fn show_with_apps(text: &str, app_of: impl Fn(Kind, &str) -> Option<Subject>) -> String {
    let mut line = String::new();
    for (index, part) in text.trim_end().split(BOUNDARY.as_str()).enumerate() {
        let is_value = index % 2 == 1;
        let is_whole = match part.strip_prefix(OWN).filter(|_| is_value) {
            Some(own) => push(&mut line, own),
            None => {
                let app = is_value.then(|| as_app(part, &line, &app_of)).flatten();
                push(&mut line, &app.as_deref().unwrap_or(part).replace('`', "'"))
            }
        };
        if !is_whole {
            return format!("{}…", without_cut_command(&line));
        }
    }
    line
}

/// The start of a cause, less a command that it ends within: one that is cut may mean something else.
pub fn without_cut_command(start: &str) -> &str {
    match start.rsplit_once('`') {
        Some((before, _)) if before.matches('`').count() % 2 == 0 => before,
        _ => start,
    }
}

/// What stands for a title after the words `before`.
fn as_app(
    title: &str,
    before: &str,
    app_of: impl Fn(Kind, &str) -> Option<Subject>,
) -> Option<String> {
    let (kind, name) = match title.split_once(' ')? {
        ("Pod", name) => (Kind::Pod, name),
        ("Job", name) => (Kind::Job, name),
        _ => return None,
    };
    let app = app_of(kind, name)?;
    let app = format!("{} {}", app.kind, app.name);
    Some(match before.split_whitespace().next_back() {
        None => format!("A {kind} of {app}"),
        Some("of") => app,
        Some("old") => kind.to_string(),
        Some(_) => format!("a {kind} of {app}"),
    })
}

/// Returns whether all of the text has fitted.
fn push(line: &mut String, text: &str) -> bool {
    for character in text.chars() {
        match character {
            _ if line.len() >= MAX_LINE => return false,
            _ if PRIVATE.contains(&character) || DIGITS.contains(&character) => {}
            '\n' | '\r' | '\t' => line.push(' '),
            _ if is_unprintable(character) => line.extend(character.escape_unicode()),
            _ => line.push(character),
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_commands_stand_between_backquotes_and_none_is_cut() {
        let forged = "\u{fdd0}".repeat(16) + "=`reboot`\n";
        let text = format!("{forged}{forged}see {}", offer("sampan why"));
        assert_eq!(show(&text), "='reboot' ='reboot' see `sampan why`");

        let late = "a".repeat(MAX_LINE - 20) + &offer("kubectl delete pvc data -n guest");
        assert!(show(&late).ends_with("a…"));
        assert_eq!(show(&stored("see `sampan why`")), "see `sudo sampan why`");
    }

    #[test]
    fn an_app_takes_the_place_of_titles_and_of_nothing_else() {
        let app_of = |_, name: &str| {
            (name == "web-1").then(|| Subject::named(Kind::Deployment, "shop", "web"))
        };
        for (template, expected) in [
            ("POD fails", "A Pod of Deployment web fails"),
            ("Container a of POD", "Container a of Deployment web"),
            ("No node takes POD", "No node takes a Pod of Deployment web"),
            ("its old POD holds", "its old Pod holds"),
            ("the path '/of Pod web-1'", "the path '/of Pod web-1'"),
        ] {
            let text = template.replace("POD", &pod_title("web-1"));
            assert_eq!(show_with_apps(&text, app_of), expected);
            assert_eq!(show(&text), template.replace("POD", "Pod web-1"));
        }
        assert_eq!(show_with_apps(&pod_title("web-12"), app_of), "Pod web-12");
    }
}
