//! Plays a scene: once without a fault to learn it, and then once for each row.

use std::collections::{BTreeSet, HashMap};
use std::sync::Mutex;
use std::time::Duration;

use super::facts::{self, DISK_GUARD, Facts, NEWEST_OBJECT, NO_ANSWER, OTHER_ADDRESS};
use super::idle::{IDLE_UNTIL_FLUSHED, IdleClock};
use super::judge::{self, Observation, Verdict};
use super::machine::{Boot, Files, INJECTOR, Machine, Process, checksum, digest};
use super::rows::{self, ALL_KINDS, Cut, Fault, Usages, normalize};
use super::scenes::{self, AGENTS_SERVER, Action, Image, Images, SERVICE_LOG, STORE, Scene};
use super::tables;

const CALLS_LOG: &str = "/var/log/calls";
const COMMAND_LOG: &str = "/var/log/command";

/// After its start and the fault, a service has done what follows from them.
const IDLE_UNTIL_SETTLED: Duration = Duration::from_millis(200);
/// A service that has named the file waits for the owner.
const IDLE_UNTIL_WAITING: Duration = Duration::from_secs(2);

/// Parts of the paths whose content does not bear on the next start.
const IRRELEVANT: &[&str] = &[
    "/var/log/",
    "/tmp/",
    "/restore-",
    "/backups/",
    "-shm",
    "/lock",
    AGENTS_SERVER,
];
/// Parts of the paths that every start changes.
const EVER_CHANGING: &[&str] = &[
    "/server/db/",
    "/agent/containerd/",
    "/agent/network/",
    "/agent/offline-cache/",
    "/agent/host-journal",
    "/agent/tunnels",
];
/// What the product says when it goes back to an older copy of the store.
const GOING_BACK: &[&str] = &["last good copy", "what was replaced"];

fn has_part(path: &str, parts: &[&str]) -> bool {
    parts.iter().any(|part| path.contains(part))
}

/// What a run leaves to be judged.
#[derive(Default)]
struct Run {
    /// Whether the process has succeeded; `None` if it still runs.
    result: Option<bool>,
    output: String,
    /// The log of the injector.
    calls: String,
    /// The responses of the service, if one should run.
    responses: Option<Facts>,
}

/// The fault of a run, and what the test knows about a run without it.
#[derive(Default)]
struct Conditions<'a> {
    /// The arguments PATTERN, KINDS and WHEN of the injector.
    injection: Option<String>,
    path: Option<&'a str>,
    healthy_output: &'a str,
    /// The responses that are worth waiting for.
    expected: Option<&'a Facts>,
    /// The idle time that a service gets for what it does after its start.
    extra_wait: Duration,
}

impl Conditions<'_> {
    fn wrap(&self, command: &str) -> String {
        match &self.injection {
            Some(injection) => format!("{INJECTOR} {CALLS_LOG} {injection} {command}"),
            None => command.to_owned(),
        }
    }

    fn is_named_in(&self, output: &str) -> bool {
        let complaints = judge::complaints(output, self.healthy_output);
        let is_named = |path| complaints.iter().any(|line| judge::names(line, path));
        self.path.is_some_and(is_named)
    }
}

/// Watches a service until it serves, ends or waits.
fn watch_service(
    boot: &mut Boot<'_>,
    image: Image,
    service: Process,
    conditions: &Conditions<'_>,
) -> Run {
    let mut clock = IdleClock::start();
    let mut next_request = None;
    loop {
        clock.tick(boot);
        let result = boot.result(service);
        let output = boot.machine.text(SERVICE_LOG);
        let calls = boot.machine.text(CALLS_LOG);
        let has_fired = conditions.injection.is_none() || !calls.is_empty();
        if has_fired && image.has_started(&output) {
            next_request.get_or_insert(clock.idle + conditions.extra_wait + IDLE_UNTIL_SETTLED);
        }

        let is_waiting = clock.idle >= IDLE_UNTIL_WAITING && conditions.is_named_in(&output);
        let is_over = result.is_some() || is_waiting || clock.is_stuck();
        if !is_over && next_request.is_none_or(|due| clock.idle < due) {
            continue;
        }
        let responses = facts::request(boot, image.probes());
        let expected = conditions.expected.unwrap_or(&responses);
        let is_late = |(name, value): (&String, &String)| {
            value == NO_ANSWER && expected.get(name) != Some(value)
        };
        if is_over || !responses.iter().any(is_late) {
            return Run {
                // It may have ended, and said why, during the requests.
                result: boot.result(service),
                output: boot.machine.text(SERVICE_LOG),
                calls: boot.machine.text(CALLS_LOG),
                responses: Some(responses),
            };
        }
        next_request = Some(clock.idle * 2);
    }
}

/// Boots a machine, and plays an action on it. `damage` is called just before the action.
fn play(
    machine: &Machine,
    image: Image,
    action: Action,
    conditions: &Conditions<'_>,
    damage: impl FnOnce(),
) -> Run {
    machine.write(CALLS_LOG, "");
    let mut boot = image.boot(machine);
    let Some(command) = action.command() else {
        let command = conditions.wrap(&scenes::service_command(machine));
        image.start_peers(&mut boot);
        damage();
        let service = scenes::start_service(&mut boot, &command);
        return watch_service(&mut boot, image, service, conditions);
    };

    if action == Action::Upgrade {
        scenes::run_service(&mut boot, image);
    }
    damage();
    let line = format!("SAMPAN_SKIP_START=1 exec {}", conditions.wrap(&command));
    let process = boot.spawn(&line, COMMAND_LOG);
    let mut clock = IdleClock::start();
    while boot.result(process).is_none() && !clock.is_stuck() {
        clock.tick(&boot);
    }
    let result = boot.result(process);
    let has_service = action == Action::Upgrade && result.is_some();
    Run {
        result,
        output: machine.text(COMMAND_LOG),
        calls: machine.text(CALLS_LOG),
        responses: has_service.then(|| facts::request(&boot, image.probes())),
    }
}

/// A scene with what its healthy run has shown.
pub struct Stage<'a> {
    pub scene: &'static Scene,
    images: &'a Images<'a>,
    pub usages: Usages,
    healthy: Run,
    /// The paths that the healthy run replaces or removes.
    replaced: BTreeSet<String>,
    /// The facts before the action, after it, and after a restore of the backup that it wrote.
    before: Facts,
    after: Facts,
    restored: Facts,
    /// The responses of a start without a fault, by the digest of the files that it began with.
    starts: Mutex<HashMap<u64, Facts>>,
}

impl<'a> Stage<'a> {
    pub fn learn(scene: &'static Scene, images: &'a Images<'a>) -> Self {
        let (original, machine) = (images.copy(scene.image), images.copy(scene.image));
        let files = machine.files(|_| true);
        let inodes = Vec::from_iter(files.keys().map(|path| (path, machine.inode(path))));
        let answered = scene.image.answered_probes();
        let conditions = Conditions {
            injection: Some(format!("'' {ALL_KINDS} never")),
            expected: Some(&answered),
            extra_wait: IDLE_UNTIL_FLUSHED,
            ..Conditions::default()
        };
        let healthy = play(&machine, scene.image, scene.action, &conditions, || {});
        let expected_result = scene
            .action
            .command()
            .map(|_| scene.image != Image::BindMount);
        let (name, output) = (scene.name, &healthy.output);
        assert_eq!(healthy.result, expected_result, "{name}: {output}");

        let mut usages = rows::parse_trace(&healthy.calls);
        for (path, usage) in &mut usages {
            let file = actual_path(&files, path);
            usage.exists = original.inode(&file).is_some();
            // The store of a running server is cut in the scenes that start one.
            let is_in_use = scene.action == Action::Upgrade && path.contains("/server/db/");
            let content = original.read(&file).filter(|_| !is_in_use);
            let content = content.unwrap_or_default();
            let cuts = [Cut::Empty, Cut::Half, Cut::AfterLine, Cut::InPath].into_iter();
            usage.cuts = cuts.filter(|cut| cut.length(&content).is_some()).collect();
        }
        let replaced = inodes.into_iter();
        let replaced = replaced.filter(|(path, inode)| machine.inode(path) != *inode);

        let mut stage = Self {
            scene,
            images,
            usages,
            replaced: replaced.map(|(path, _)| path.clone()).collect(),
            healthy,
            before: answered.clone(),
            after: Facts::new(),
            restored: Facts::new(),
            starts: Mutex::default(),
        };
        stage.before = stage.facts_at_next_start(&original, false);
        // A probe that fails without a fault would show nothing.
        for (probe, value) in stage.before.iter().filter(|_| scene.image != Image::NoDisk) {
            let is_left_out = scene.image == Image::Trial
                && [NEWEST_OBJECT, OTHER_ADDRESS].contains(&probe.as_str());
            let is_missing = value == NO_ANSWER || value == "404";
            assert_eq!(is_missing, is_left_out, "{name}: {probe}: {value}");
        }
        stage.after = stage.facts_at_next_start(&machine, stage.healthy.responses.is_some());
        if scene.action == Action::Backup {
            scenes::restore_new_backup(&machine).unwrap();
            stage.restored = stage.facts_at_next_start(&machine, false);
        }
        stage
    }

    /// The facts of a machine that starts without a fault. The start is saved if one with the same files was seen. With
    /// `has_sound_store`, the files that every start changes count as the same.
    fn facts_at_next_start(&self, machine: &Machine, has_sound_store: bool) -> Facts {
        if self.scene.action == Action::Purge {
            return facts::of_owners_files(machine);
        }
        let is_ignored = |path: &str| {
            has_part(path, IRRELEVANT) || has_sound_store && has_part(path, EVER_CHANGING)
        };
        let mut files = machine.files(|path| !is_ignored(path));
        // Merely opening a database changes its bytes.
        let is_database = |path: &&String| path.contains("/server/db/") && path.ends_with(".db");
        for path in Vec::from_iter(files.keys().filter(is_database).cloned()) {
            if let Ok(content) = tables::checksum_of(&machine.path(&path)) {
                files.remove(&format!("{path}-wal"));
                files.insert(path, content);
            }
        }
        let key = digest(files);
        if let Some(facts) = self.starts.lock().unwrap().get(&key) {
            return facts.clone();
        }

        let conditions = Conditions {
            expected: Some(&self.before),
            ..Conditions::default()
        };
        let run = play(machine, self.scene.image, Action::Start, &conditions, || {});
        let mut facts = facts::of_all_files(machine);
        facts.extend(run.responses.unwrap());
        self.starts.lock().unwrap().insert(key, facts.clone());
        facts
    }

    /// Plays one row. Returns the verdict, what has changed, and what the product said.
    pub fn run(&self, path: &str, fault: Fault) -> (Verdict, String, String) {
        let Scene { image, action, .. } = *self.scene;
        let machine = self.images.copy(image);
        let damage = Damage::plan(&machine, path, fault);
        let conditions = Conditions {
            injection: Some(format!("'{path}' {}", fault.injection())),
            path: Some(path),
            healthy_output: &self.healthy.output,
            expected: Some(&self.before),
            ..Conditions::default()
        };
        let mut store = None;
        let run = play(&machine, image, action, &conditions, || {
            if let Some(damage) = &damage {
                machine.write(&damage.file, damage.rest());
            }
            store = machine.read(STORE).as_deref().map(checksum);
        });

        let complaints = judge::complaints(&run.output, &self.healthy.output);
        let is_named = conditions.is_named_in(&run.output);
        let has_succeeded = run.result == Some(true);
        let is_kept = |(file, content): (String, u64)| file != STORE && Some(content) == store;
        let went_back =
            has_part(&run.output, GOING_BACK) && machine.files(|_| true).into_iter().any(is_kept);
        let during = self.changes_during(&machine, &run, damage.as_ref());

        if let Some(damage) = &damage {
            // What a command should have replaced, and silently has not, is its result.
            let is_result = has_succeeded && !is_named && self.replaced.contains(&damage.file);
            // Old content does not fit a store that has moved on, a certificate that was issued again, or a command's result.
            let has_run = image.has_started(&run.output);
            let may_move_on = action != Action::Start || has_run && !self.before.contains_key(path);
            if !is_result && (damage.is_in_place(&machine) || !may_move_on) {
                machine.write(&damage.file, &damage.original);
            }
        }
        let has_served = run.responses.is_some() && during.is_empty();
        let has_sound_store = has_served && !has_part(path, EVER_CHANGING);
        let found = self.facts_at_next_start(&machine, has_sound_store);
        let expected = if has_succeeded {
            &self.after
        } else {
            &self.before
        };
        let mut after = facts::changes(expected, &found);
        if action == Action::Backup && has_succeeded && !is_named && after.is_empty() {
            after = match scenes::restore_new_backup(&machine) {
                Ok(_) => facts::changes(&self.restored, &self.facts_at_next_start(&machine, false)),
                Err(error) => vec![facts::Change {
                    name: "the restore of the backup".to_owned(),
                    expected: "success".to_owned(),
                    found: error,
                }],
            };
        }

        let observation = Observation {
            has_fired: !run.calls.is_empty(),
            has_panicked: run.output.contains("panicked"),
            is_named,
            has_failed: run.result != self.healthy.result,
            went_back,
            during,
            after,
        };
        let (verdict, changes) = judge::judge(fault, action == Action::Restore, &observation);
        (verdict, changes, complaints.join("\n"))
    }

    /// What differs while the fault lasts, in a scene whose service runs then.
    fn changes_during(
        &self,
        machine: &Machine,
        run: &Run,
        damage: Option<&Damage>,
    ) -> Vec<facts::Change> {
        let Some(responses) = &run.responses else {
            return Vec::new();
        };
        let mut found = facts::of_all_files(machine);
        found.extend(responses.clone());
        let mut changes = facts::changes(&self.before, &found);

        // The damage itself is the test's doing.
        if let Some(damage) = damage.filter(|damage| damage.is_in_place(machine)) {
            let holds_guard = damage.file.ends_with("/installed");
            changes.retain(|change| change.name != normalize(&damage.file));
            changes.retain(|change| !holds_guard || change.name != DISK_GUARD);
        }
        changes
    }
}

/// The file that a normalized path stands for, or else the path itself.
fn actual_path(files: &Files, path: &str) -> String {
    let found = files.keys().find(|file| normalize(file) == path);
    found.map_or(path, String::as_str).to_owned()
}

/// A file that a row cuts.
struct Damage {
    file: String,
    original: Vec<u8>,
    length: usize,
}

impl Damage {
    fn plan(machine: &Machine, path: &str, fault: Fault) -> Option<Self> {
        let Fault::Cut(cut) = fault else {
            return None;
        };
        let file = actual_path(&machine.files(|_| true), path);
        let original = machine.read(&file).unwrap();
        Some(Self {
            length: cut.length(&original).unwrap(),
            file,
            original,
        })
    }

    fn rest(&self) -> &[u8] {
        &self.original[..self.length]
    }

    fn is_in_place(&self, machine: &Machine) -> bool {
        machine.read(&self.file).as_deref() == Some(self.rest())
    }
}
