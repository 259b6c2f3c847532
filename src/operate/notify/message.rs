//! Turns notices into the text of a message.

use std::fmt::Write as _;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use sampan_util::text::one_line;

use crate::ledger::{Notice, Outcome};

const MAX_TITLE_BYTES: usize = 120;
const SEPARATOR: &str = "\n\n";

/// The cluster that a message comes from.
#[derive(Debug, Clone, Default)]
pub(crate) struct Sender {
    pub(crate) cluster: Option<String>,
    /// The URL, if the dashboard is enabled.
    pub(crate) dashboard: Option<String>,
}

pub(crate) struct Message {
    /// Printable ASCII, so that it is safe in a header.
    pub(crate) title: String,
    /// Without the link, which must stay outside of preformatted text.
    pub(crate) text: String,
    pub(crate) cluster: Option<String>,
    /// To the dashboard.
    pub(crate) link: Option<String>,
    /// Empty in a test message.
    pub(crate) notices: Vec<Notice>,
    /// For a mail that is sent again: the positions of the recipients that lack it, from 1. Empty means all.
    pub(crate) recipients: Vec<usize>,
}

impl Message {
    /// Takes the first notices, as many as fit into `max_bytes` of text with the link.
    pub(crate) fn compose<'a>(
        waiting: impl Iterator<Item = &'a Notice>,
        sender: &Sender,
        max_bytes: usize,
        zone: &TimeZone,
    ) -> Option<Self> {
        let footer = Self::new("", "", sender).text_with_link();
        let max_bytes = max_bytes - footer.len();
        let (mut text, mut notices) = (String::new(), Vec::new());
        for notice in waiting {
            let paragraph = paragraph(notice, zone);
            if notices.is_empty() {
                text = shortened(paragraph, max_bytes);
            } else if text.len() + SEPARATOR.len() + paragraph.len() <= max_bytes {
                text = text + SEPARATOR + &paragraph;
            } else {
                break;
            }
            notices.push(notice.clone());
        }

        let mut title = shortened(headline(notices.first()?), MAX_TITLE_BYTES);
        if notices.len() > 1 {
            let _ = write!(title, " (and {} more)", notices.len() - 1);
        }
        Some(Self {
            notices,
            ..Self::new(&title, &text, sender)
        })
    }

    pub(crate) fn test(sender: &Sender) -> Self {
        let text = "This is a test message from Sampan. The cluster's problems will arrive here.";
        Self::new("Sampan: test message", text, sender)
    }

    fn new(title: &str, text: &str, sender: &Sender) -> Self {
        let mut title = title.to_owned();
        let mut text = text.to_owned();
        if let Some(cluster) = &sender.cluster {
            let _ = write!(title, " [{cluster}]");
            let _ = write!(text, "{SEPARATOR}Cluster: {cluster}");
        }
        // Mail programs and ntfy decode what follows `=?` in a header.
        let title = title.replace(|c: char| !c.is_ascii(), "?");
        Self {
            title: title.replace("=?", "= ?"),
            text,
            cluster: sender.cluster.clone(),
            link: sender.dashboard.clone(),
            notices: Vec::new(),
            recipients: Vec::new(),
        }
    }

    pub(crate) fn text_with_link(&self) -> String {
        match &self.link {
            Some(link) => format!("{}\nDashboard: {link}", self.text),
            None => self.text.clone(),
        }
    }

    pub(crate) fn is_urgent(&self) -> bool {
        let mut notices = self.notices.iter();
        notices.any(|one| one.problem.critical && one.resolved_at.is_none() && !one.is_update)
    }
}

fn headline(notice: &Notice) -> String {
    let problem = &notice.problem;
    let label = match (notice.resolved_at, notice.outcome) {
        (Some(_), None | Some(Outcome::Works)) => "Resolved",
        (Some(_), Some(Outcome::Stopped | Outcome::Removed)) => "Closed",
        (None, _) if problem.key.starts_with(crate::weekly::KEY_PREFIX) => "Updates",
        (None, _) if problem.critical => "Critical",
        (None, _) => "Warning",
    };
    let update = if notice.is_update { " (update)" } else { "" };
    let cause = &problem.cause;
    let headline = match (&problem.effect, &problem.app) {
        (Some(effect), app) if notice.resolved_at.is_none() => {
            format!("{effect}{update}: {}", as_clause(cause, app.as_deref()))
        }
        (_, Some(app)) if !has_word(cause, app) => format!("{label}{update}: {app}: {cause}"),
        _ => format!("{label}{update}: {cause}"),
    };
    // The stored ledger may have been edited.
    one_line(&headline)
}

/// The cause as it reads after its app: `Container main of Deployment web exits` becomes `its container main exits`.
fn as_clause(cause: &str, app: Option<&str>) -> String {
    const MAX_PART_WORDS: usize = 3;
    const COMMON_WORDS: [&str; 7] = ["A", "The", "Container", "Init", "Image", "Visitors", "No"];

    let (first, rest) = cause.split_once(' ').unwrap_or_default();
    if !COMMON_WORDS.contains(&first) {
        return cause.to_owned();
    }
    let clause = format!("{} {rest}", first.to_lowercase());
    let without_owner = clause.split_once(" of ").and_then(|(part, owner)| {
        let (_kind, owner) = owner.split_once(' ')?;
        let predicate = owner.strip_prefix(app?)?.strip_prefix(' ')?;
        let part = part.trim_start_matches("the ").trim_start_matches("a ");
        (part.split(' ').count() <= MAX_PART_WORDS).then(|| format!("its {part} {predicate}"))
    });
    without_owner.unwrap_or(clause)
}

fn has_word(text: &str, word: &str) -> bool {
    let mut words = text.split(|c: char| !c.is_alphanumeric() && c != '-');
    words.any(|candidate| candidate == word)
}

fn paragraph(notice: &Notice, zone: &TimeZone) -> String {
    let time = |seconds| {
        let time = timestamp(seconds).to_zoned(zone.clone());
        time.strftime("%b %-d %H:%M %Z").to_string()
    };
    let (problem, mut text) = (&notice.problem, headline(notice));
    let since = time(problem.since);
    if let Some(end) = notice.resolved_at {
        let remark = match notice.outcome {
            Some(Outcome::Stopped) => " The app was stopped, and has not been seen to work.",
            Some(Outcome::Removed) => " The app was deleted.",
            Some(Outcome::Works) | None => "",
        };
        return format!("{text}\nIt lasted from {since} to {}.{remark}", time(end));
    }

    let _ = write!(text, "\nSince: {since}\nNext: {}", problem.next);
    if !problem.affects.is_empty() {
        let _ = write!(text, "\nAffects: {}", problem.affects.join(", "));
    }
    if problem.affects_more > 0 {
        let _ = write!(text, " and {} more", problem.affects_more);
    }
    for line in &problem.log {
        let _ = write!(text, "\nLog: {}", one_line(line));
    }
    text
}

pub(crate) fn timestamp(seconds: i64) -> Timestamp {
    Timestamp::from_second(seconds).unwrap_or_default()
}

fn shortened(mut text: String, max_bytes: usize) -> String {
    const ELLIPSIS: &str = "...";
    if text.len() > max_bytes {
        text.truncate(text.floor_char_boundary(max_bytes - ELLIPSIS.len()));
        text.push_str(ELLIPSIS);
    }
    text
}

#[cfg(test)]
pub(crate) mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::ledger::Summary;

    pub(crate) fn notice(cause: &str) -> Notice {
        let problem = Summary {
            key: "node/b/down".to_owned(),
            critical: true,
            cause: cause.to_owned(),
            affects: vec!["deployment/web -n shop".to_owned()],
            affects_more: 2,
            since: 86_400,
            next: "sampan why node/b".to_owned(),
            ..Summary::default()
        };
        Notice {
            problem,
            targets: ["phone".to_owned()].into(),
            ..Notice::default()
        }
    }

    fn compose(notices: &[Notice], max_bytes: usize) -> Message {
        Message::compose(
            notices.iter(),
            &Sender::default(),
            max_bytes,
            &TimeZone::UTC,
        )
        .unwrap()
    }

    #[test]
    fn a_message_names_the_app_once_and_the_cluster_and_links_to_the_dashboard() {
        let sender = Sender {
            cluster: Some("home".to_owned()),
            dashboard: Some("https://sampan.local/".to_owned()),
        };
        for (cause, title) in [
            (
                "The webhook refuses.",
                "Critical: web: The webhook refuses. [home]",
            ),
            (
                "Deployment web crashes.",
                "Critical: Deployment web crashes. [home]",
            ),
        ] {
            let mut notice = notice(cause);
            notice.problem.app = Some("web".to_owned());
            let message = Message::compose([notice].iter(), &sender, 100, &TimeZone::UTC).unwrap();
            let text = message.text_with_link();
            assert_eq!(message.title, title);
            assert_eq!(text.len(), 100);
            assert!(text.ends_with("...\n\nCluster: home\nDashboard: https://sampan.local/"));
        }
    }

    #[test]
    fn a_message_begins_with_the_app_and_what_its_users_notice() {
        for (cause, clause) in [
            (
                "The login service of Ingress tv does not answer.",
                "its login service does not answer.",
            ),
            (
                "Container main of Deployment tv exits.",
                "its container main exits.",
            ),
            (
                "Container main of Pod tv-0 exits.",
                "container main of Pod tv-0 exits.",
            ),
            ("Service tv has no Pods.", "Service tv has no Pods."),
        ] {
            let mut notice = notice(cause);
            notice.problem.app = Some("tv".to_owned());
            notice.problem.effect = Some("tv is down".to_owned());
            assert_eq!(headline(&notice), format!("tv is down: {clause}"));
            notice.is_update = true;
            assert_eq!(headline(&notice), format!("tv is down (update): {clause}"));
            notice.is_update = false;
            notice.resolved_at = Some(90_000);
            assert!(headline(&notice).starts_with("Resolved: "));
        }
    }

    #[test]
    fn the_problem_of_a_deleted_app_is_closed_and_not_resolved() {
        let mut notice = notice("It crashes.");
        notice.resolved_at = Some(90_000);
        notice.outcome = Some(Outcome::Removed);
        let message = compose(&[notice], 1000);
        assert_eq!(message.title, "Closed: It crashes.");
        assert!(message.text.ends_with("01:00 UTC. The app was deleted."));
    }

    #[test]
    fn a_message_has_the_cause_the_time_and_the_next_command() {
        let mut notices = [notice("Node b is down."), notice("Node b is down.")];
        notices[1].resolved_at = Some(90_000);
        let message = compose(&notices, 1000);
        assert_eq!(message.title, "Critical: Node b is down. (and 1 more)");
        assert_eq!(
            message.text,
            "Critical: Node b is down.\nSince: Jan 2 00:00 UTC\nNext: sampan why node/b\n\
             Affects: deployment/web -n shop and 2 more\n\n\
             Resolved: Node b is down.\nIt lasted from Jan 2 00:00 UTC to Jan 2 01:00 UTC."
        );
        assert!(message.is_urgent() && !compose(&notices[1..], 1000).is_urgent());
    }

    #[test]
    fn what_does_not_fit_is_left_for_the_next_message() {
        let notices = vec![notice(&"ä".repeat(100)); 5];
        for max_bytes in 100..1000 {
            let message = compose(&notices, max_bytes);
            assert!(message.text.len() <= max_bytes);
            let count = message.text.matches("Critical").count();
            assert_eq!(message.notices.len(), count);
        }
        assert_eq!(compose(&notices, 1000).notices.len(), 3);
    }

    #[test]
    fn users_text_adds_no_line_and_no_header() {
        let message = compose(&[notice("a\r\nBcc: b =?utf-8?q?c?= \u{202e}=é")], 1000);
        assert_eq!(message.title, "Critical: a  Bcc: b = ?utf-8?q?c?=  = ?");
        assert_eq!(message.text.lines().count(), 4);
    }
}
