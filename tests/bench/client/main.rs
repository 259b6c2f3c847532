//! Measures a Kubernetes API and the processes behind it.
//!
//! `sampan-bench MEASUREMENT (--kubeconfig FILE | --server URL --ca FILE (--token T | --cert FILE --key FILE)) [NAME=VALUE …]`
//!
//! A measurement is one file and one entry in [`MEASUREMENTS`]. Every one prints one line a figure; figures of two
//! products count as ratios, taken in the same hour on the same machine.
#![expect(clippy::print_stdout, reason = "printing is what a benchmark is for")]

mod arguments;
mod beside;
mod create;
mod crud;
mod failover;
mod fleet;
mod floor;
mod hollow;
mod idle;
mod list;
mod podstart;
mod process;
mod raw;
mod stats;
mod watch;

use anyhow::bail;

use arguments::Arguments;

/// What the generator spends is missing for the server, on a small machine.
#[global_allocator]
static ALLOCATOR: sampan_util::allocator::Allocator = sampan_util::allocator::Allocator;

type Run = fn(&Arguments) -> anyhow::Result<()>;

const MEASUREMENTS: &[(&str, &str, Run)] = &[
    (
        "idle",
        "pid=PID[,PID…] [seconds=60] [pods=0] [nodes=100]: memory, processor, context switches, bytes written, beside so many Pods",
        idle::run,
    ),
    (
        "create",
        "[count=2000] [clients=8] [size=1024] [pid=PID]: ConfigMaps created per second",
        create::run,
    ),
    (
        "failover",
        "kill=PID: kills the process, and times the first write that succeeds afterwards",
        failover::run,
    ),
    (
        "crud",
        "[count=500] [pid=PID]: one connection, percentiles of create, get, update, patch, apply, delete",
        crud::run,
    ),
    (
        "list",
        "[count=10000] [pid=PID]: lists of Pods in JSON and protobuf, in pages, by label, and the memory they take",
        list::run,
    ),
    (
        "watch",
        "[watchers=100] [events=1000] [writers=1] [pid=PID]: fan-out, and GETs beside it",
        watch::run,
    ),
    (
        "fleet",
        "join=URL join-token=TOKEN dir=DIRECTORY like=NODE [count=50] [first=0]: runs simulated idle agents until it is stopped",
        fleet::run,
    ),
    (
        "podstart",
        "[single=15] [batch=30] [rounds=3] [image=IMAGE] [runtime=SOCKET] [pid=PID]: create to Ready, in turn with bare calls of the runtime",
        podstart::run,
    ),
];

fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse(std::env::args().skip(1))?;
    let Some((_, _, run)) = MEASUREMENTS
        .iter()
        .find(|(name, _, _)| *name == arguments.measurement)
    else {
        for (name, usage, _) in MEASUREMENTS {
            println!("{name}  {usage}");
        }
        bail!("no measurement {:?}", arguments.measurement);
    };
    run(&arguments)
}
