#![allow(clippy::unwrap_used)]

use sampan_diagnose::apps::{App, AppState};
use sampan_diagnose::{Layer, Subject};

use super::*;

fn problem(key: &str) -> Problem {
    let cause = format!("{key} is down");
    Problem::new(key, Severity::Critical, Layer::Node, cause, "sampan why")
}

fn complete(problems: Vec<Problem>) -> ProblemList {
    ProblemList {
        problems,
        is_complete: true,
        ..ProblemList::default()
    }
}

/// Polls every ten seconds, each time as a new leader that has only the stored ledger.
struct Run {
    ledger: Ledger,
    targets: Names,
    now: i64,
    is_online: bool,
    writes: usize,
    /// Of the target `phone`: the time, then `+key` or `-key` for each notice.
    messages: Vec<String>,
}

impl Run {
    fn new() -> Self {
        Self {
            ledger: Ledger::default(),
            targets: ["phone".to_owned()].into(),
            now: 0,
            is_online: true,
            writes: 0,
            messages: Vec::new(),
        }
    }

    fn see(&mut self, keys: &[&str], seconds: i64) -> &mut Self {
        let problems = keys.iter().map(|key| problem(key)).collect();
        self.see_list(&complete(problems), seconds)
    }

    fn see_list(&mut self, list: &ProblemList, seconds: i64) -> &mut Self {
        for _ in 0..seconds / 10 {
            let stored = serde_json::to_string(&self.ledger).unwrap();
            self.ledger = Ledger {
                jumped_at: self.ledger.jumped_at,
                ..serde_json::from_str(&stored).unwrap()
            };
            self.ledger.observe(list, &self.targets, self.now);
            let notices = Vec::from_iter(self.ledger.waiting_for("phone").map(|one| {
                let sign = if one.resolved_at.is_some() { '-' } else { '+' };
                format!("{sign}{}", one.problem.key)
            }));
            if self.is_online && !notices.is_empty() {
                self.ledger.delivered("phone", notices.len());
                let message = format!("{} {}", self.now, notices.join(" "));
                self.messages.push(message);
            }
            self.writes += usize::from(serde_json::to_string(&self.ledger).unwrap() != stored);
            self.now += 10;
        }
        self
    }
}

#[test]
fn a_lasting_problem_gives_one_message_and_one_when_it_is_over() {
    let mut run = Run::new();
    run.see(&["a"], 1000).see(&[], 1000);
    assert_eq!(run.messages, ["60 +a", "1030 -a"]);
}

#[test]
fn a_problem_that_began_earlier_is_still_watched_for_half_the_hold() {
    for (since, expected) in [(990, "1050 +a"), (0, "1030 +a"), (5000, "1060 +a")] {
        let (mut run, mut old) = (Run::new(), problem("a"));
        old.since = jiff::Timestamp::from_second(since).ok();
        run.now = 1000;
        assert_eq!(run.see_list(&complete(vec![old]), 100).messages, [expected]);
    }
}

#[test]
fn a_jump_of_the_clock_neither_raises_an_alarm_nor_hides_one() {
    for (jump, key, lasts, expected) in [
        (100_000, "a", 30, None),
        (100_000, "a", 100, Some("100060 +a")),
        (-100_000, "a", 100, Some("-99940 +a")),
        (100_000, OVERDUE_BACKUP, 600, None),
        (
            100_000,
            OVERDUE_BACKUP,
            4000,
            Some("103670 +backup/overdue"),
        ),
    ] {
        let mut run = Run::new();
        run.see(&["a"], 10);
        run.now += jump;
        run.ledger.follow_jump(jump, run.now);
        run.see(&[key], lasts);
        assert_eq!(run.messages, Vec::from_iter(expected), "{jump} {key}");
    }
}

#[test]
fn a_lease_that_looks_old_after_each_jump_gives_no_message() {
    let mut stale = problem("a");
    stale.since = Some(jiff::Timestamp::UNIX_EPOCH);
    let list = complete(vec![stale]);
    let mut run = Run::new();
    for _ in 0..3 {
        run.now += 100_000;
        run.ledger.follow_jump(100_000, run.now);
        run.see_list(&list, 40).see(&[], 10);
    }
    assert_eq!(run.messages, [""; 0]);
}

#[test]
fn a_new_leader_continues_only_a_hold_that_was_just_running() {
    for (gone_for, outage, messages) in [(0, 60, 1), (10, 60, 0), (0, 86_400, 0)] {
        let mut run = Run::new();
        run.see(&["a"], 10).see(&[], gone_for);
        run.now += outage;
        run.ledger.resume(run.now);
        assert_eq!(
            run.see(&["a"], 20).messages.len(),
            messages,
            "{gone_for} {outage}"
        );
    }
}

#[test]
fn a_rolling_restart_gives_no_message() {
    let mut run = Run::new();
    run.see(&["a"], 50).see(&["b"], 50).see(&["c"], 50);
    run.see(&["a"], 50).see(&[], 100);
    assert_eq!(run.messages, [""; 0]);
    assert_eq!(run.ledger, Ledger::default());
}

#[test]
fn problems_that_begin_and_end_together_share_their_messages() {
    let mut run = Run::new();
    run.see(&["a"], 30).see(&["a", "b"], 170);
    run.see(&["b"], 20).see(&[], 100);
    assert_eq!(run.messages, ["60 +a +b", "230 -a -b"]);
}

#[test]
fn a_problem_with_short_gaps_is_announced_and_stays() {
    let mut run = Run::new();
    for _ in 0..20 {
        run.see(&["a"], 20).see(&[], 20);
    }
    assert_eq!(run.messages, ["80 +a"]);
}

#[test]
fn flapping_is_damped_and_still_ends() {
    let mut run = Run::new();
    for _ in 0..50 {
        run.see(&["a"], 100).see(&[], 200);
    }
    run.see(&[], 1000);
    assert_eq!(run.messages, ["60 +a", "130 -a", "360 +a", "15400 -a"]);

    run.see(&[], RELAPSE_WINDOW);
    assert!(run.ledger.resolved.is_empty());
}

#[test]
fn nothing_is_written_while_only_the_wording_changes() {
    let mut run = Run::new();
    assert_eq!(run.see(&[], 1000).writes, 0);
    let writes = run.see(&["a"], 100).writes;
    let mut reworded = problem("a");
    reworded.cause = "a is 93% full".to_owned();
    assert_eq!(run.see_list(&complete(vec![reworded]), 1000).writes, writes);
}

#[test]
fn a_cause_that_is_found_late_is_sent_once() {
    let mut symptom = problem("a");
    symptom.is_symptom = true;
    let symptom = complete(vec![symptom]);
    let mut run = Run::new();
    run.see_list(&symptom, 200).see(&["a"], 100);
    run.see_list(&symptom, 100).see(&["a"], 100);
    assert_eq!(run.messages, ["60 +a", "200 +a"]);

    let mut early = Run::new();
    early.see_list(&symptom, 30).see(&["a"], 100);
    early.see_list(&symptom, 100).see(&["a"], 100);
    assert_eq!(early.messages, ["60 +a"]);
}

#[test]
fn an_incomplete_list_ends_no_problem() {
    let mut run = Run::new();
    run.see(&["a"], 100).see_list(&ProblemList::default(), 500);
    assert_eq!(run.see(&["a"], 100).messages, ["60 +a"]);
}

#[test]
fn an_incomplete_list_ends_the_outage_of_an_examined_node() {
    let incomplete = |keys: &[&str]| ProblemList {
        problems: keys.iter().map(|key| problem(key)).collect(),
        examined_nodes: ["b".to_owned()].into(),
        ..ProblemList::default()
    };
    let down = incomplete(&["node/b/disk", "node/b/down", "node/c/down"]);
    let mut run = Run::new();
    run.see_list(&down, 100).see_list(&incomplete(&[]), 100);
    assert_eq!(
        run.see_list(&down, 100).messages[1..],
        ["130 -node/b/down", "260 +node/b/down"]
    );
}

#[test]
fn a_problem_is_not_over_while_its_app_starts_or_its_node_is_down() {
    let mut starting = complete(Vec::new());
    starting.in_progress.push(problem("a"));
    let mut run = Run::new();
    run.see_list(&starting, 100).see(&["a"], 100);
    run.see_list(&starting, 100).see(&[], 100);
    assert_eq!(run.messages, ["160 +a", "330 -a"]);

    let mut run = Run::new();
    run.see(&["node/b/disk", "node/b2/disk"], 100);
    assert_eq!(
        run.see(&["node/b/down"], 100).messages[1..],
        ["130 -node/b2/disk", "160 +node/b/down"]
    );
}

#[test]
fn a_warning_is_announced_again_when_it_turns_critical() {
    let mut warning = problem("a");
    warning.severity = Severity::Warning;
    let (mut run, warning) = (Run::new(), complete(vec![warning]));
    run.see_list(&warning, 100).see(&["a"], 100);
    run.see_list(&warning, 100).see(&["a"], 100);
    assert_eq!(run.messages, ["60 +a", "100 +a"]);
}

#[test]
fn a_silenced_problem_gives_no_message() {
    let mut silenced = problem("a");
    silenced.silenced = true;
    let (mut run, silenced) = (Run::new(), complete(vec![silenced]));
    run.see_list(&silenced, 200).see(&["a"], 100);
    run.see_list(&silenced, 100).see(&[], 100);
    assert_eq!(run.messages, ["260 +a"]);
}

#[test]
fn messages_wait_out_an_outage_in_order_and_within_a_limit() {
    let mut run = Run::new();
    run.is_online = false;
    run.see(&["a"], 100).see(&["b"], 900);
    run.is_online = true;
    assert_eq!(run.see(&["b"], 100).messages, ["1000 +a -a +b"]);

    let keys = Vec::from_iter((0..300).map(|number| number.to_string()));
    let keys = Vec::from_iter(keys.iter().map(String::as_str));
    run.is_online = false;
    run.see(&keys, 70).see(&[], 40);
    assert_eq!(run.ledger.outbox.len(), MAX_OUTBOX);
}

#[test]
fn a_full_outbox_keeps_the_problem_that_is_still_open() {
    let keys = Vec::from_iter((0..150).map(|number| number.to_string()));
    let keys = Vec::from_iter(keys.iter().map(String::as_str).chain(["disk"]));
    let mut run = Run::new();
    run.is_online = false;
    run.see(&["disk"], 100).see(&keys, 70).see(&["disk"], 40);
    assert_eq!(run.ledger.outbox.len(), MAX_OUTBOX);
    assert_eq!(run.ledger.outbox[0].problem.key, "disk");
}

#[test]
fn a_new_target_learns_of_open_problems_and_a_removed_one_is_forgotten() {
    let mut run = Run::new();
    run.targets = ["old".to_owned()].into();
    assert_eq!(run.see(&["a"], 100).ledger.count_waiting("old"), 1);
    run.targets = ["phone".to_owned()].into();
    assert_eq!(run.see(&["a"], 100).messages, ["100 +a"]);
    assert_eq!(run.ledger.outbox, []);
}

#[test]
fn a_withdrawn_announcement_has_no_end() {
    let mut run = Run::new();
    run.is_online = false;
    run.see(&["a"], 100).ledger.withdraw("a");
    run.is_online = true;
    assert_eq!(run.see(&[], 100).messages, [""; 0]);
}

#[test]
fn a_clock_that_is_set_back_delays_a_message_by_one_hold() {
    let mut run = Run::new();
    run.now = 100_000;
    run.see(&["a"], 30).now = 0;
    assert_eq!(run.see(&["a"], 100).messages, ["60 +a"]);
}

#[test]
fn log_lines_are_not_stored() {
    let mut crash = problem("a");
    crash.detail = "password=hunter2".to_owned();
    crash.evidence = vec![crash.detail.clone()];
    let mut run = Run::new();
    run.is_online = false;
    run.see_list(&complete(vec![crash]), 100);
    let stored = serde_json::to_string(&run.ledger).unwrap();
    assert!(stored.contains("a is down") && !stored.contains("hunter2"));
}

fn app(name: &str, state: AppState) -> App {
    App {
        subject: Subject::parse(&format!("deployment/{name}"), "shop").unwrap(),
        name: name.to_owned(),
        state,
        problem: None,
        restarts: 0,
        has_evidence: false,
        last_success: None,
    }
}

fn affecting(key: &str, names: &[&str]) -> Problem {
    let mut problem = problem(key);
    problem.affects = Vec::from_iter(names.iter().map(|name| app(name, AppState::Down).subject));
    problem.apps = Vec::from_iter(names.iter().map(|name| (*name).to_owned()));
    problem
}

#[test]
fn a_problem_that_leaves_the_list_is_resolved_only_if_its_app_works() {
    use AppState::{Down, Starting, Stopped, Up};
    for (key, names, states, expected) in [
        ("a", &["web"][..], &[Up][..], Some(Outcome::Works)),
        ("a", &["web"], &[Starting], None),
        ("a", &["web"], &[Down], None),
        ("a", &["web"], &[Stopped], Some(Outcome::Stopped)),
        ("a", &["web"], &[], Some(Outcome::Removed)),
        ("a", &["web", "db"], &[Starting], None),
        ("a", &["web", "db"], &[Down, Up], Some(Outcome::Works)),
        ("node/b/down", &["web"], &[Down], Some(Outcome::Works)),
    ] {
        let mut later = complete(Vec::new());
        later.apps = Vec::from_iter(
            names
                .iter()
                .zip(states)
                .map(|(name, state)| app(name, *state)),
        );
        let mut run = Run::new();
        run.see_list(&complete(vec![affecting(key, names)]), 100);
        run.is_online = false;
        run.see_list(&later, 5000);

        let outcome = run.ledger.outbox.first().and_then(|notice| notice.outcome);
        assert_eq!(outcome, expected, "{key} {states:?}");
        assert_eq!(run.ledger.problems.is_empty(), expected.is_some());
    }
}

#[test]
fn the_effect_names_the_apps_that_are_down() {
    use AppState::{Degraded, Down, Up};
    let names = ["web", "db", "wiki", "shop"];
    for (key, states, expected) in [
        ("a", &[Down][..], Some("web is down")),
        ("a", &[Degraded], Some("web is degraded")),
        ("a", &[Up, Down], Some("db is down")),
        ("a", &[Down, Down], Some("web and db are down")),
        (
            "node/b/down",
            &[Down; 4],
            Some("web, db and 2 more are down"),
        ),
        ("node/b/down", &[Up], None),
    ] {
        let apps = Vec::from_iter(
            names
                .iter()
                .zip(states)
                .map(|(name, state)| app(name, *state)),
        );
        let problem = affecting(key, &names[..states.len()]);
        assert_eq!(effect(&problem, &apps).as_deref(), expected);
    }

    let mut namesakes = [app("web", Down), app("web", Up)];
    namesakes[1].subject.namespace = "other".to_owned();
    let expected = format!("web ({}) is down", namesakes[0].subject.namespace);
    assert_eq!(
        effect(&affecting("a", &["web"]), &namesakes),
        Some(expected)
    );
}

#[test]
fn the_next_command_names_no_pod_of_a_deployment() {
    for (next, expected) in [
        (
            "kubectl logs web-5d8f7-x2k9q -n shop",
            "sudo sampan why deployment/web -n shop",
        ),
        (
            "kubectl describe pod/web-5d8f7-x2k9q -n shop",
            "sudo sampan why deployment/web -n shop",
        ),
        (
            "kubectl edit deployment/web -n shop",
            "kubectl edit deployment/web -n shop",
        ),
    ] {
        let mut problem = affecting("a", &["web"]);
        problem.next = next.into();
        let summary = Summary::of(&problem, &[], 0);
        assert_eq!(summary.next, expected);
        assert_eq!(summary.app.as_deref(), Some("web"));
    }
}

#[test]
fn only_a_lasting_failure_of_a_target_is_announced_and_only_to_those_that_work() {
    for (extent, for_phone, for_mail) in [
        (None, 0, 0),
        (Some(Extent::Total), 2, 0),
        (Some(Extent::Partial), 2, 2),
    ] {
        let mut run = Run::new();
        run.targets.insert("mail".to_owned());
        run.ledger
            .lasting_failures
            .extend(extent.map(|extent| ("mail".to_owned(), extent)));
        run.see(&["notify/mail"], 1000)
            .ledger
            .lasting_failures
            .clear();
        run.see(&[], 100);
        assert_eq!(run.messages.len(), for_phone);
        assert_eq!(run.ledger.count_waiting("mail"), for_mail);
    }
}

#[test]
fn log_lines_are_stored_and_sent_only_while_the_owner_asks_for_them() {
    let mut crash = problem("a");
    crash.is_symptom = true;
    crash.evidence = [
        "log: INFO started",
        "log: 1 no tenant",
        "log: no tenant",
        "log: ###",
        "phase Running",
    ]
    .map(str::to_owned)
    .into();
    let list = complete(vec![crash]);
    let has_line = |run: &Run| {
        serde_json::to_string(&run.ledger)
            .unwrap()
            .contains("no tenant")
    };

    let mut run = Run::new();
    assert!(!has_line(run.see_list(&list, 100)));

    run.is_online = false;
    run.ledger.set_log_lines(true);
    run.see_list(&list, 100);
    let message = crate::message::Message::compose(
        run.ledger.waiting_for("phone"),
        &Default::default(),
        1000,
        &jiff::tz::TimeZone::UTC,
    )
    .unwrap();
    assert_eq!(message.title, "Critical (update): a is down");
    assert!(
        message.text.ends_with("sampan why\nLog: no tenant"),
        "{}",
        message.text
    );

    run.ledger.set_log_lines(false);
    assert!(!has_line(&run));
}
