//! The sweep: each file that Sampan touches fails in turn, and no failure may decide anything.
//!
//! A [scene](scenes) is played once without a fault, which shows the paths and system calls that it uses. From those follow its
//! [`rows`]: one path and one fault each. The [`stage`] plays each row on a copy of the scene's [`machine`], and collects the
//! [`facts`] during the fault and after it, for the [`judge`].

mod facts;
mod idle;
mod judge;
mod machine;
mod rows;
mod scenes;
mod stage;
mod tables;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Mutex;
use std::time::Instant;

use self::judge::Verdict;
use self::machine::{Workspace, digest};
use self::rows::Fault;
use self::scenes::{Action, Images, SCENES, Scene};
use self::stage::Stage;
use crate::support::{in_time, long, seed_or};

/// Rows mostly wait, so this many run at once.
const WORKERS: usize = 8;
/// The number of rows that the sample draws from each scene.
const SAMPLED_PER_SCENE: usize = 2;
const DEFAULT_SEED: u64 = 1;

/// Rows that every sample has, because what they would cost is worst. They also show that the paths are still learned.
const WORST: &[&str] = &[
    "server /mnt/disk/sampan/server/db/state.db unreadable",
    "server /mnt/disk/sampan/server/token cut-half",
    "server /etc/sampan/config.yaml.d unreadable",
    "server /etc/sampan/config.yaml.d/closed.yaml empty",
    "trial /mnt/disk/sampan/server/trial unreadable",
    "no-disk /etc/sampan/installed unreadable",
    "purge /etc/sampan/installed cut-in-path",
    "purge-mounted /proc/*/mountinfo unreadable",
];

struct Row<'a> {
    /// `SCENE PATH FAULT`.
    name: String,
    stage: &'a Stage<'a>,
    path: String,
    fault: Fault,
}

/// `SAMPAN_TEST_ROWS`: alternatives between commas, each a scene or `*`, and then words that the row's name must hold.
struct Selection(Vec<Vec<String>>);

impl Selection {
    fn from_environment() -> Option<Self> {
        let text = std::env::var("SAMPAN_TEST_ROWS").ok()?;
        let words = |alternative: &str| alternative.split_whitespace().map(str::to_owned).collect();
        Some(Self(text.split(',').map(words).collect()))
    }

    /// The words of the alternatives that apply to a scene.
    fn of_scene(&self, scene: &Scene) -> impl Iterator<Item = &[String]> {
        let alternatives = self.0.iter().filter_map(|words| words.split_first());
        alternatives
            .filter(|(first, _)| *first == "*" || *first == scene.name)
            .map(|(_, words)| words)
    }

    fn has(&self, row: &Row<'_>) -> bool {
        let mut alternatives = self.of_scene(row.stage.scene);
        alternatives.any(|words| words.iter().all(|word| row.name.contains(word)))
    }

    fn needs(&self, scene: &Scene) -> bool {
        let is_selected = |scene: &Scene| self.of_scene(scene).next().is_some();
        let mut similar = SCENES.iter().filter(|other| other.like == Some(scene.name));
        is_selected(scene) || similar.any(is_selected)
    }
}

/// Maps the items on [`WORKERS`] threads. The results are in no order.
fn in_parallel<I: Send, T: Send>(
    items: impl IntoIterator<Item = I, IntoIter: Send>,
    work: impl Fn(I) -> T + Sync,
) -> Vec<T> {
    let queue = Mutex::new(items.into_iter());
    let next = || queue.lock().unwrap().next();
    std::thread::scope(|scope| {
        let worker = || Vec::from_iter(std::iter::from_fn(next).map(&work));
        let workers = Vec::from_iter((0..WORKERS).map(|_| scope.spawn(worker)));
        let results = workers.into_iter().map(|worker| worker.join().unwrap());
        results.flatten().collect()
    })
}

fn rows_of<'a>(stage: &'a Stage<'a>, stages: &[Stage<'_>]) -> Vec<Row<'a>> {
    let mut similar = stages.iter();
    let similar = similar.find(|other| Some(other.scene.name) == stage.scene.like);
    let mut planned = rows::plan(&stage.usages, similar.map(|other| &other.usages));
    if stage.scene.is_costly {
        planned.retain(|(_, fault)| !matches!(fault, Fault::Nth(_, 2..)));
    }
    let row = |(path, fault)| Row {
        name: format!("{} {path} {fault}", stage.scene.name),
        stage,
        path,
        fault,
    };
    planned.into_iter().map(row).collect()
}

/// Draws by the digest of each name, so that a new path leaves most of the sample as it is.
fn sample(mut rows: Vec<Row<'_>>, seed: u64) -> Vec<Row<'_>> {
    let is_worst = |row: &Row<'_>| WORST.contains(&row.name.as_str());
    // What else a running service does with its files depends on timing.
    rows.retain(|row| {
        let is_certain = row.fault.is_at_first_read() && row.stage.usages[&row.path].exists;
        is_certain || !matches!(row.stage.scene.action, Action::Start | Action::Upgrade)
    });
    rows.sort_by_key(|row| (!is_worst(row), digest((seed, &row.name))));
    rows.truncate(rows.iter().filter(|row| is_worst(row)).count() + SAMPLED_PER_SCENE);
    rows
}

/// Plays a row and prints its line.
fn play(row: &Row<'_>) -> Verdict {
    const MAX_QUOTED_LINES: usize = 3;
    let (verdict, changes, said) = row.stage.run(&row.path, row.fault);
    let mut text = format!("{}: {verdict:?} {changes}", row.name);
    if matches!(verdict, Verdict::Wrong | Verdict::FailedUnnamed) {
        for line in said.lines().take(MAX_QUOTED_LINES) {
            text = format!("{}\n    | {line:.400}", text.trim_end());
        }
    }
    println!("{}", text.trim_end());
    verdict
}

#[test]
fn a_file_that_fails_is_named_or_changes_nothing() {
    let started = Instant::now();
    let executable = std::env::var("SAMPAN_TEST_EXECUTABLE");
    let executable = executable.unwrap_or_else(|_| env!("CARGO_BIN_EXE_sampan").to_owned());
    let seed = seed_or(DEFAULT_SEED);
    let selection = Selection::from_environment();

    let workspace = Workspace::new(Path::new(&executable));
    let images = Images::new(&workspace);
    let mut scenes = Vec::from_iter(SCENES);
    scenes.retain(|scene| selection.as_ref().is_none_or(|it| it.needs(scene)));
    let mut stages = in_parallel(scenes, |scene| Stage::learn(scene, &images));
    stages.sort_by_key(|stage| SCENES.iter().position(|it| it.name == stage.scene.name));

    let mut chosen = Vec::new();
    for stage in &stages {
        let mut rows = rows_of(stage, &stages);
        let (scene, paths) = (stage.scene.name, stage.usages.len());
        println!("scene {scene}: {paths} paths, {} rows", rows.len());
        match &selection {
            Some(selection) => rows.retain(|row| selection.has(row)),
            None if long() => {}
            None => rows = sample(rows, seed),
        }
        chosen.extend(rows);
    }
    assert!(!chosen.is_empty(), "SAMPAN_TEST_ROWS selects no row");
    for name in WORST.iter().filter(|_| selection.is_none()) {
        let is_learned = chosen.iter().any(|row| row.name == *name);
        assert!(is_learned, "no run has shown the row {name}");
    }

    if long() {
        // A slice has no time for all rows, so each seed begins with others.
        chosen.sort_by_key(|row| digest((seed, &row.name)));
    }
    let verdicts = in_parallel(in_time(chosen), |row| (play(&row), row.name));
    let mut counts = BTreeMap::<Verdict, usize>::new();
    for (verdict, _) in &verdicts {
        *counts.entry(*verdict).or_default() += 1;
    }
    let (rows, seconds) = (verdicts.len(), started.elapsed().as_secs());
    println!("sweep: {rows} rows in {seconds} s, seed {seed}: {counts:?}");

    let wrong = verdicts.iter().filter(|row| row.0 == Verdict::Wrong);
    let wrong = Vec::from_iter(wrong.map(|(_, name)| name.as_str()));
    assert!(
        wrong.is_empty(),
        "wrong rows; to repeat them: SAMPAN_TEST_ROWS='{}'",
        wrong.join(",")
    );
}
