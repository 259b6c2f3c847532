//! Reports component failures: in the log, in `/readyz?verbose`, in the metrics `sampan_part_up` and
//! `sampan_part_restarts_total`, in an event about the node, and in the file [`FAILING`], which `sampan check` reads.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use k8s_openapi::api::core::v1::ObjectReference;
use sampan_apiserver::metrics::Metrics;
use sampan_client::{Client, Recorder};
use sampan_data_dir::FAILING;
use sampan_net::health::Health;
use sampan_reasons::components;
use sampan_util::metrics::family::Family;
use sampan_util::part::ComponentReport;
use sampan_util::{ComponentSupervisor, Shutdown, task};

const UP: &str = components::UP_METRIC;
const UP_HELP: &str = "1 if the component is running, 0 if it failed and is waiting to restart.";
const RESTARTS: &str = "sampan_part_restarts_total";
const RESTARTS_HELP: &str = "Restarts of the component after a failure.";

/// Exposes all components in `/metrics` and `/readyz?verbose`. They do not affect readiness: the API must not lose its
/// traffic because another component restarts.
pub(crate) fn expose(parts: &ComponentSupervisor, health: &Health, metrics: &Metrics) {
    let told = parts.clone();
    health.add_reporter(Arc::new(move || {
        let line = |report: ComponentReport| {
            let state = report.state.map_err(without_panic);
            (
                format!("{}{}", components::CHECK_PREFIX, report.name),
                state,
            )
        };
        told.reports().into_iter().map(line).collect()
    }));
    let counted = parts.clone();
    metrics.add_extra(Arc::new(move |out| render_metrics(&counted, out)));
}

/// Removes the panic text, which may contain anything, because `/readyz` is public. Reports say
/// `<task> panicked: <text>`; an error that a component passes on may use tokio's wording
/// (`task 7 panicked with message "<text>"`).
pub(crate) fn without_panic(reason: String) -> String {
    match reason.split_once(" panicked") {
        Some((task, _)) => format!("{task} panicked; the log says more"),
        None => reason,
    }
}

/// All parts and their controllers, for the `/metrics` of an API server or a kubelet.
pub(crate) fn render_metrics(parts: &ComponentSupervisor, text: &mut String) {
    let reports = parts.reports();
    let mut family = Family::new(text, UP, "gauge", UP_HELP);
    for report in &reports {
        family.sample(
            &[(components::LABEL, report.name)],
            u8::from(report.state.is_ok()),
        );
    }
    let mut family = Family::new(text, RESTARTS, "counter", RESTARTS_HELP);
    for report in &reports {
        family.sample(&[(components::LABEL, report.name)], report.restarts);
    }
    sampan_client::runtime::metrics::Metrics::of_process().render(text);
}

/// Records every failure and recovery as an event on the Node, or on `kube-system` if there is no node.
pub(crate) fn record_failures(parts: &ComponentSupervisor, client: Client, node: Option<&str>) {
    let recorder = Recorder::new(client, "sampan", node.unwrap_or_default());
    let about = subject(node);
    parts.on_change(move |report| {
        let part = report.name;
        let (warning, reason, message) = match &report.state {
            Err(why) => {
                let message = components::FAILED.format([&part, why]);
                (true, components::FAILED_REASON, message)
            }
            Ok(()) => (
                false,
                components::RESTARTED_REASON,
                components::RESTARTED.format([&part]),
            ),
        };
        recorder.record(about.clone(), warning, reason, message);
    });
}

/// What events about this process refer to.
pub(crate) fn subject(node: Option<&str>) -> ObjectReference {
    match node {
        Some(name) => ObjectReference {
            kind: Some("Node".to_owned()),
            name: Some(name.to_owned()),
            uid: Some(name.to_owned()),
            ..ObjectReference::default()
        },
        None => ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Namespace".to_owned()),
            name: Some("kube-system".to_owned()),
            ..ObjectReference::default()
        },
    }
}

/// Reports a component as failed for as long as its state holds an error. For components that retry by themselves
/// instead of exiting. Never returns.
pub(crate) async fn report_errors<T>(
    parts: &ComponentSupervisor,
    name: &'static str,
    mut states: tokio::sync::watch::Receiver<T>,
    error_of: impl Fn(&T) -> Option<String>,
) -> std::convert::Infallible {
    let mut reported = None;
    loop {
        let error = error_of(&states.borrow_and_update());
        if error != reported {
            parts.set_state(name, error.clone().map_or(Ok(()), Err));
            reported = error;
        }
        if states.changed().await.is_err() {
            std::future::pending::<!>().await;
        }
    }
}

/// Keeps [`FAILING`] in the data directory up to date.
pub(crate) fn follow(
    parts: &ComponentSupervisor,
    data_dir: &Path,
    shutdown: &Shutdown,
) -> anyhow::Result<()> {
    let (mut reports, path) = (parts.follow(), data_dir.join(FAILING));
    let stop = shutdown.clone();
    drop(task::spawn("failing-parts", async move {
        let mut written = None;
        loop {
            let text = failing(&reports.borrow_and_update());
            if written.as_ref() != Some(&text) {
                write_failing(&path, &text);
                written = Some(text);
            }
            tokio::select! {
                Ok(()) = reports.changed() => {}
                () = stop.wait() => return,
                else => return,
            }
        }
    }));
    crate::faults::follow(parts, shutdown)?;
    Ok(())
}

fn failing(reports: &BTreeMap<&'static str, ComponentReport>) -> String {
    let down = reports.values().filter_map(|report| {
        let why = report.state.as_ref().err()?;
        Some(format!("{}: {}\n", report.name, why.replace('\n', " ")))
    });
    down.collect()
}

/// An absent file means that all components are healthy; it is written only on failure and recovery.
fn write_failing(path: &Path, text: &str) {
    let done = match text {
        "" => match std::fs::remove_file(path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        },
        text => std::fs::write(path, text),
    };
    if let Err(error) = done {
        tracing::warn!(path = %path.display(), %error, "cannot record the failed components");
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn what_a_panic_says_is_not_shown_to_everybody() {
        let cases = [
            (
                "kubelet panicked: a secret",
                "kubelet panicked; the log says more",
            ),
            (
                "kubelet panicked: it panicked: a secret",
                "kubelet panicked; the log says more",
            ),
            (
                "cannot serve: task 7 panicked with message \"a secret\"",
                "cannot serve: task 7 panicked; the log says more",
            ),
            ("it exited unexpectedly", "it exited unexpectedly"),
        ];
        for (reason, shown) in cases {
            assert_eq!(without_panic(reason.to_owned()), shown);
        }
    }

    /// A panic in a component's main task reaches `/readyz` without its text.
    #[tokio::test]
    async fn a_panic_of_a_parts_main_task_is_cut() {
        let (parts, shutdown) = (ComponentSupervisor::default(), Shutdown::new());
        let (own, outer) = (parts.clone(), shutdown.clone());
        let running = tokio::spawn(async move { own.run("dns", outer, |_| panics()).await });
        let mut reports = parts.follow();
        let failed = reports.wait_for(|all| all.values().any(|report| report.state.is_err()));
        let all = failed.await.unwrap().clone();
        let told = all["dns"].state.clone().map_err(without_panic);
        assert_eq!(told, Err("dns panicked; the log says more".to_owned()));
        shutdown.trigger();
        assert!(running.await.is_ok());
    }

    async fn panics() -> Result<(), String> {
        tokio::task::yield_now().await;
        panic!("a secret");
    }
}
