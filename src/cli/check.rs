//! `sampan check`: finds problems on this machine that break a node, and prints the remedies.

use clap::{ArgMatches, Command};
use sampan_check::{Finding, Probes, Severity};
use sampan_daemon::components::Disabled;
use sampan_diagnose::disk::largest_paths;

use crate::options::{Installation, local_command};
use crate::{colour, format, print, problems};

/// The options that the checks depend on.
const SHOWN_OPTIONS: &[&str] = &[
    "data-dir",
    "cluster-cidr",
    "container-runtime-endpoint",
    "disable",
    "disable-agent",
    "https-listen-port",
    "resolv-conf",
];

pub(crate) fn cli() -> Command {
    format::with_json(local_command("check", SHOWN_OPTIONS))
        .about("Check this machine for problems, and print the remedies")
        .long_about(
            "Check this machine for problems that keep Pods from running, and print the remedies. On a server, also list the problems of the cluster",
        )
}

pub(crate) fn run(matches: &ArgMatches) -> anyhow::Result<()> {
    let Installation { settings, problems } = Installation::of(matches)?;

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let is_disabled = Disabled::lookup(&settings);
    let (probes, list) = runtime.block_on(async {
        tokio::join!(
            Probes::run(&settings, &is_disabled, sampan_check::ProbeScope::AllSites),
            problems::fetch(&settings)
        )
    });
    // A lookup of the server's name may still hang.
    runtime.shutdown_background();
    let mut report = sampan_check::run(&settings, &is_disabled, &probes, Some(largest_paths));

    let node = sampan_data_dir::stored_node_name(&settings).unwrap_or_default();
    let of_cluster = problems::lines(&list, &node, &report, false);
    let error = |subject, message| Finding {
        subject,
        severity: Severity::Error,
        message,
    };
    let outage = list.as_ref().ok().and_then(problems::store_outage);
    report.findings.extend(
        problems
            .into_iter()
            .map(|problem| error("settings", problem)),
    );
    report
        .findings
        .extend(outage.map(|outage| error("store", outage.detail.clone())));
    let problems = report.errors().count();

    if format::is_json(matches) {
        let mut json = problems::to_json(&list, &report);
        json["ok"] = (problems == 0).into();
        if let Some(status) = &report.default_runtime {
            json["defaultRuntime"] =
                serde_json::json!({"name": status.runtime(), "reason": status.to_string()});
        }
        format::show(matches, &json, &[]);
    } else {
        if print::is_terminal() {
            colour::say(format_args!(
                "ok: {} checks of this machine passed",
                report.passed.len()
            ));
        } else {
            for subject in &report.passed {
                print::say(format_args!("ok: {subject}"));
            }
        }
        if let Some(status) = &report.default_runtime {
            colour::say(format_args!(
                "ok: new Pods run on {}, because {status}",
                status.runtime()
            ));
        }
        report.findings.iter().for_each(colour::say);
        of_cluster.iter().for_each(colour::say);
    }
    if problems > 0 {
        let plural = if problems == 1 { "" } else { "s" };
        anyhow::bail!("{problems} problem{plural}");
    }
    Ok(())
}
