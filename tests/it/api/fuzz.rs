//! The fuzz targets over the committed corpus, the sample objects of all rows, and many mutations of both.

#[path = "../../fuzz/targets.rs"]
mod targets;

use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use base64::Engine as _;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use rustix::time::{ClockId, clock_gettime};
use sampan_api::{protobuf, schema};
use serde_json::Value;

use crate::api::abuse::mutate;
use crate::api::rows;
use crate::support::{long, output, repeat_limit, seed_or};
use targets::{TARGETS, Target};

/// So much processor time may one input take in a build without optimisation.
const PATIENCE: Duration = Duration::from_secs(3);
/// The stack of the server's threads.
const STACK: usize = 2 << 20;

/// What the process may hold at its peak, in MiB.
const MEMORY: u64 = 512;
/// Set for the process that runs nothing else.
const ALONE: &str = "SAMPAN_TEST_ALONE";

/// Inputs of the long form, of all targets together.
const LONG: usize = 10_000_000;

fn corpus(name: &str) -> Vec<Vec<u8>> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/fuzz/corpus")
        .join(name);
    let mut files: Vec<_> = std::fs::read_dir(&folder)
        .unwrap_or_else(|error| panic!("{}: {error}", folder.display()))
        .map(|entry| entry.unwrap().path())
        .collect();
    files.sort();
    let mut seeds: Vec<_> = files
        .iter()
        .map(|file| std::fs::read(file).unwrap())
        .collect();
    seeds.extend(samples(name));
    assert!(!seeds.is_empty(), "{} is empty", folder.display());
    seeds
}

/// The objects of all rows in the encoding of the target.
fn samples(name: &str) -> Vec<Vec<u8>> {
    let objects = rows::objects();
    let mut seeds = Vec::new();
    for row in rows::stored_rows() {
        let object = rows::sample(&objects, &row);
        let text = object.to_string();
        let gvk = row.storage_gvk();
        match name {
            "json" | "yaml" => seeds.push(format!("\0{text}").into_bytes()),
            "json-text" | "kinds" => seeds.push(text.into_bytes()),
            "protobuf" => {
                if let Some(schema) = schema::of_kind(&gvk.group, &gvk.version, &gvk.kind) {
                    let raw = protobuf::encode(schema, &object);
                    let wire = protobuf::wrap(&gvk.api_version(), &gvk.kind, &raw);
                    seeds.push([&[0], &wire[..]].concat());
                }
            }
            "merge-patch" | "strategic-patch" | "apply" => {
                seeds.push(format!("{text}\n{text}").into_bytes());
            }
            _ => return seeds,
        }
    }
    seeds
}

struct Outcome {
    name: &'static str,
    inputs: usize,
    took: Duration,
    faults: Vec<String>,
}

/// The processor time of this thread: what else the machine does is no hang.
fn worked() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap()
}

fn run(name: &'static str, target: Target, inputs: usize, seed: u64) -> Outcome {
    let seeds = corpus(name);
    let mut random = SmallRng::seed_from_u64(seed);
    let mut faults = Vec::new();
    let begun = Instant::now();
    // Two targets run at a time.
    let limit = repeat_limit() / u32::try_from(TARGETS.len().div_ceil(2)).unwrap();
    let mut tried = 0;
    for number in (0..inputs).take_while(|_| begun.elapsed() < limit) {
        tried += 1;
        let first = &seeds[number % seeds.len()];
        let input = match number / seeds.len() {
            0 => first.clone(),
            _ => mutated(first, &seeds, &mut random),
        };
        let start = worked();
        let result = std::panic::catch_unwind(AssertUnwindSafe(|| target(&input)));
        let slow = worked() - start > PATIENCE;
        if result.is_err() || slow {
            let shown =
                base64::engine::general_purpose::STANDARD.encode(&input[..input.len().min(3_000)]);
            let what = if slow { "takes too long" } else { "panics" };
            faults.push(format!("{name} {what} on {} bytes: {shown}", input.len()));
        }
        if faults.len() >= 5 {
            break;
        }
    }
    Outcome {
        name,
        inputs: tried,
        took: begun.elapsed(),
        faults,
    }
}

fn mutated(first: &[u8], seeds: &[Vec<u8>], random: &mut SmallRng) -> Vec<u8> {
    if random.random_bool(0.5)
        && let Some(input) = with_other_value(first, random)
    {
        return input;
    }
    let mut input = first.to_vec();
    if random.random_bool(0.002) {
        // Deep nesting, or a huge number.
        let piece = ["[", "{\"a\":", "(", "- ", "!", "9"][random.random_range(0..6)];
        let at = random.random_range(0..=input.len());
        input.splice(at..at, piece.repeat(5_000).into_bytes());
    }
    if random.random_bool(0.1) {
        // The beginning of one, the end of another.
        let second = &seeds[random.random_range(0..seeds.len())];
        input.truncate(random.random_range(0..=input.len()));
        input.extend_from_slice(&second[random.random_range(0..=second.len())..]);
    }
    mutate::scrambled(&input, random)
}

/// JSON that stays JSON, and so gets to what reads the texts in it.
fn with_other_value(input: &[u8], random: &mut SmallRng) -> Option<Vec<u8>> {
    let mut tree: Value = serde_json::from_slice(input).ok()?;
    let places = mutate::places(&tree);
    let value = tree.pointer_mut(&places[random.random_range(0..places.len())])?;
    *value = match &*value {
        Value::String(text) => {
            String::from_utf8_lossy(&mutate::scrambled(text.as_bytes(), random)).into()
        }
        Value::Number(_) => (random.random::<i64>() >> random.random_range(0..64)).into(),
        _ => Value::Null,
    };
    serde_json::to_vec(&tree).ok()
}

fn peak_mib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kib: u64 = line.unwrap().trim_end_matches("kB").trim().parse().unwrap();
    kib >> 10
}

/// In a process of its own, so that the memory is that of the parsers.
#[test]
fn no_parser_panics() {
    if std::env::var_os(ALONE).is_some() {
        return fuzz();
    }
    let mut again = Command::new(std::env::current_exe().unwrap());
    again.args(["--exact", "api::fuzz::no_parser_panics", "--nocapture"]);
    let ended = output(again.env(ALONE, "1"));
    let said = [&ended.stdout, &ended.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(ended.status.success(), "{}{}", said[0], said[1]);
    let counts = said[0]
        .find("fuzz: ")
        .and_then(|at| said[0][at..].lines().next());
    println!("{}", counts.unwrap());
}

fn fuzz() {
    let seed = seed_or(20_260_601);
    let inputs = if long() {
        LONG.div_ceil(TARGETS.len())
    } else {
        800
    };
    // Two at a time, each on a stack like the server's.
    let (left, outcomes) = (Mutex::new(TARGETS.iter()), Mutex::new(Vec::new()));
    // The slowest stand last.
    let next = || left.lock().unwrap().next_back();
    let work = || {
        while let Some((name, target)) = next() {
            let outcome = run(name, *target, inputs, seed);
            outcomes.lock().unwrap().push(outcome);
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..2 {
            let builder = std::thread::Builder::new().stack_size(STACK);
            builder.spawn_scoped(scope, work).unwrap();
        }
    });
    let outcomes = outcomes.into_inner().unwrap();
    let total: usize = outcomes.iter().map(|outcome| outcome.inputs).sum();
    let faults: Vec<_> = outcomes
        .iter()
        .flat_map(|outcome| &outcome.faults)
        .collect();
    let names: Vec<_> = outcomes
        .iter()
        .map(|one| format!("{} {:.1?}", one.name, one.took))
        .collect();
    let peak = peak_mib();
    println!(
        "fuzz: {} parsers and laws ({}), {total} inputs, panics and hangs {}, at most {peak} MiB (seed {seed})",
        names.len(),
        names.join(", "),
        faults.len()
    );
    assert!(faults.is_empty(), "{faults:#?}");
    assert!(peak <= MEMORY, "{peak} MiB");
}
