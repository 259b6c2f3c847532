//! `sampan why`: names the first broken layer behind an object, or behind all that are unhealthy.

use clap::{Arg, ArgMatches, Command};
use sampan_diagnose::report::Finding;
use sampan_diagnose::{Diagnosis, Layer, Subject};
use serde_json::json;

use crate::cluster_access::{self, Access, NAMESPACE};
use crate::print;

const OBJECT: &str = "KIND/NAME";
const OUTPUT: &str = "output";

pub(crate) fn cli() -> Command {
    Command::new("why")
        .about("Explain why an object is unhealthy: the broken layer, the cause, the evidence and what to run next")
        .arg(Arg::new(OBJECT).num_args(1..).help(
            "A pod, deployment, statefulset, daemonset, job, service, ingress, gateway, httproute, grpcroute, tlsroute, pvc or node [default: all that are unhealthy]",
        ))
        .arg(
            Arg::new(OUTPUT)
                .long(OUTPUT)
                .short('o')
                .value_name("FORMAT")
                .value_parser(["text", "json"])
                .default_value("text")
                .help("Output format"),
        )
        .args(cluster_access::arguments())
}

pub(crate) fn run(matches: &ArgMatches) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let is_healthy = runtime.block_on(explain(matches));
    // A name lookup or a scan of the disk may still hang.
    runtime.shutdown_background();
    match is_healthy? {
        true => Ok(()),
        false => Err(crate::Reported.into()),
    }
}

async fn explain(matches: &ArgMatches) -> anyhow::Result<bool> {
    let is_json = matches
        .get_one::<String>(OUTPUT)
        .is_some_and(|format| format == "json");
    let show = |text: String, json: serde_json::Value| match is_json {
        true => print::say(format_args!("{json:#}")),
        false => print::say(text),
    };
    let namespace = matches.get_one::<String>(NAMESPACE);
    let words = matches.get_many::<String>(OBJECT);
    let words = words.map(|words| words.map(String::as_str).collect::<Vec<_>>());
    let access = Access::of(matches);
    let default = access
        .as_ref()
        .map_or("default", |access| &access.default_namespace);
    let subject =
        words.map(|words| Subject::from_words(&words, namespace.map_or(default, |one| one)));
    let diagnosis = match (access, subject.transpose()) {
        (_, Err(error)) if is_json => Diagnosis::new(None, Finding::from(&error), Vec::new()),
        (_, Err(error)) => return Err(error.into()),
        (Err(error), Ok(subject)) => Diagnosis::new(subject, no_access(&error), Vec::new()),
        (Ok(access), Ok(Some(subject))) => access.source.why(&subject).await,
        (Ok(access), Ok(None)) => {
            let overview = access
                .source
                .overview(namespace.map_or("", |one| one))
                .await;
            show(overview.to_string(), overview.to_json());
            return Ok(overview.is_healthy());
        }
    };
    show(diagnosis.to_string(), json!(diagnosis.finding));
    Ok(diagnosis.is_healthy())
}

fn no_access(error: &anyhow::Error) -> Finding {
    let cause = format!("Cannot tell without a usable kubeconfig: {error}");
    let mut finding = Finding::new(
        Layer::Api,
        cause,
        "sudo sampan why   # on a server, or set KUBECONFIG",
    );
    finding.evidence.push("not seen: anything".to_owned());
    finding
}
