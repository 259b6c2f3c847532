//! Scenarios that share one expensive fixture, yet are selected and reported as separate tests.
//!
//! libtest has no shared fixtures, and `--test-threads` would keep scenarios that mostly wait from overlapping. So the first
//! test of a table to start runs a [`Batch`]: it starts the fixture, runs every scenario that the command line selects and
//! stops the fixture again. Each test then reports its own outcome. No fixture is left in a static when the process exits.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{self, AssertUnwindSafe};
use std::process::Command;
use std::sync::{Mutex, Once, OnceLock};
use std::time::Instant;

/// Declares tables of `(name, function)` and a test `scenario::NAME` for each entry. `$run` takes a `&Batch`.
macro_rules! scenarios {
    (run with $run:ident; $(
        $(#[$doc:meta])* const $table:ident: [$type:ty] = [$($name:ident => $function:path,)*];
    )*) => {
        $($(#[$doc])* const $table: &[(&str, $type)] = &[$((stringify!($name), $function)),*];)*

        mod scenario {
            use std::sync::OnceLock;

            static BATCH: OnceLock<crate::support::scenarios::Batch> = OnceLock::new();

            $($(#[test]
            fn $name() {
                crate::support::scenarios::report(&BATCH, module_path!(), stringify!($name), super::$run);
            })*)*
        }
    };
}
pub(crate) use scenarios;

/// The selected scenarios of one module, and their outcomes.
pub struct Batch {
    selected: BTreeSet<String>,
    outcomes: Mutex<BTreeMap<&'static str, Result<String, String>>>,
    /// A failure outside of any scenario: while the fixture started or stopped.
    fixture_error: Option<String>,
}

impl Batch {
    /// The entries of a table that are to run.
    pub fn selected<S: Copy>(&self, table: &[(&'static str, S)]) -> Vec<(&'static str, S)> {
        let entries = table.iter().copied();
        entries
            .filter(|(name, _)| self.selected.contains(*name))
            .collect()
    }

    /// Calls `run` for each selected entry, in table order and at most `concurrency` at a time.
    pub fn run<S: Copy + Send>(
        &self,
        table: &[(&'static str, S)],
        concurrency: usize,
        run: impl Fn(&str, S) -> Result<String, String> + Sync,
    ) {
        let queue = Mutex::new(self.selected(table).into_iter());
        let next = || queue.lock().unwrap().next();
        std::thread::scope(|scope| {
            for _ in 0..concurrency {
                scope.spawn(|| {
                    while let Some((name, scenario)) = next() {
                        self.record(name, || run(name, scenario));
                    }
                });
            }
        });
    }

    /// Runs one scenario, which returns what it counted. An error or a panic fails that scenario only.
    pub fn record(&self, name: &'static str, scenario: impl FnOnce() -> Result<String, String>) {
        let started = Instant::now();
        let outcome = catch(scenario).and_then(|outcome| outcome);
        let seconds = started.elapsed().as_secs_f64();
        let outcome = outcome.map(|counts| format!("{counts}; {seconds:.1} s"));
        self.outcomes.lock().unwrap().insert(name, outcome);
    }

    /// Unwinds if a scenario failed. Call it while the fixture is alive, which then prints its logs and honours
    /// `SAMPAN_TEST_KEEP` as in any failed test.
    pub fn finish(&self) {
        if self.any_failed() {
            panic::resume_unwind(Box::new("a scenario failed"));
        }
    }

    fn any_failed(&self) -> bool {
        self.outcomes.lock().unwrap().values().any(Result::is_err)
    }
}

/// The body of each test that [`scenarios!`] declares.
pub fn report(shared: &OnceLock<Batch>, module: &str, name: &str, run: fn(&Batch)) {
    let mut ran_here = false;
    let batch = shared.get_or_init(|| {
        ran_here = true;
        run_batch(selected_tests(module), run)
    });
    let outcome = batch.outcomes.lock().unwrap().get(name).cloned();
    match (outcome, &batch.fixture_error) {
        (Some(Err(failure)), _) => panic!("{failure}"),
        (Some(Ok(_)), Some(error)) if ran_here => panic!("the shared fixture failed: {error}"),
        (Some(Ok(counts)), _) => println!("{name}: {counts}"),
        (None, Some(error)) => panic!("the shared fixture failed: {error}"),
        (None, None) => panic!("{name} was not run"),
    }
}

fn run_batch(selected: BTreeSet<String>, run: fn(&Batch)) -> Batch {
    let mut batch = Batch {
        selected,
        outcomes: Mutex::default(),
        fixture_error: None,
    };
    batch.fixture_error = catch(|| run(&batch)).err().filter(|_| !batch.any_failed());
    batch
}

/// The tests in `module` that this process will run. libtest itself applies the filters, `--exact` and `--skip`.
fn selected_tests(module: &str) -> BTreeSet<String> {
    let (_crate, module) = module.split_once("::").unwrap();
    let mut command = Command::new(std::env::current_exe().unwrap());
    let list = super::run(command.arg("--list").args(std::env::args_os().skip(1)));
    let prefix = format!("{module}::");
    list.lines()
        .filter_map(|line| line.strip_prefix(&prefix)?.strip_suffix(": test"))
        .map(str::to_owned)
        .collect()
}

/// Turns a panic into its message, with the source location: the panic's own output goes to the test that runs the batch.
pub fn catch<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    thread_local!(static LAST_PANIC: RefCell<Option<String>> = const { RefCell::new(None) });
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let previous = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            LAST_PANIC.set(Some(info.to_string()));
            previous(info);
        }));
    });
    LAST_PANIC.set(None);
    panic::catch_unwind(AssertUnwindSafe(work))
        .map_err(|_| LAST_PANIC.take().unwrap_or_else(|| "panicked".to_owned()))
}

#[test]
fn a_failing_scenario_fails_only_its_own_test() {
    fn run(batch: &Batch) {
        let table = [("good", true), ("bad", false), ("unselected", true)];
        batch.run(&table, 2, |_, passes| {
            assert!(passes, "as intended");
            Ok(String::new())
        });
        batch.finish();
    }
    let shared = OnceLock::from(run_batch(["good", "bad"].map(String::from).into(), run));
    let outcome = |name| catch(|| report(&shared, module_path!(), name, run));
    assert_eq!(outcome("good"), Ok(()));
    assert!(outcome("bad").unwrap_err().contains("as intended"));
    assert!(outcome("unselected").unwrap_err().contains("was not run"));
}
