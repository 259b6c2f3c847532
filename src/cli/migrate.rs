//! `sampan migrate`: takes over the k3s of this machine.

use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Arg, ArgAction, ArgMatches, Command, ValueHint, value_parser};
use sampan_config::{Role, Settings};
use sampan_daemon::components::Disabled;
use sampan_installer::environment;
use sampan_migrate::{Checks, Migration, Request, steps};
use sampan_uninstall::DEFAULT_DATA_DIR;
use tokio::signal::unix::{SignalKind, signal};

use crate::{connection, print};

const CHECK: &str = "check";
const NO_START: &str = "no-start";
const SKIP_IMAGES: &str = "skip-images";
const DATA_DIR: &str = "data-dir";
const SET: &str = "set";
const JOIN: &str = "join";
/// The installer's. Those of options would make the service differ from what was checked.
const PASSED_VARIABLES: [&str; 4] = [
    "SAMPAN_BIN_DIR",
    "SAMPAN_CRICTL_BINARY",
    "SAMPAN_KUBECTL_BINARY",
    "SAMPAN_RELEASE_KEY",
];

const CHECKS: Checks = Checks {
    is_component: |name| {
        Disabled::of(&Settings {
            disable: vec![name.to_owned()],
            ..Settings::default()
        })
        .is_ok()
    },
    can_start: |role, settings| {
        let check = if role == Role::Agent {
            sampan_daemon::check_agent
        } else {
            sampan_daemon::check_server
        };
        check(settings).map_err(|error| sampan_util::chain(&*error))
    },
};

pub(crate) fn cli() -> Command {
    let switch = |name| Arg::new(name).long(name).action(ArgAction::SetTrue);
    let valued = |name, value| Arg::new(name).long(name).value_name(value);
    Command::new("migrate")
        .about("Take over this machine's k3s")
.long_about("Take over this machine's k3s with its objects, credentials, volumes and images; k3s's files stay untouched")
        .args([
            crate::options::dry_run(CHECK).help("List what carries over and what does not, and change nothing"),
            switch(NO_START).help("Write Sampan's files, leave k3s running, and print the remaining steps"),
            switch(SKIP_IMAGES).help("Do not copy images; they are pulled again"),
            valued(SET, "NAME=VALUE").action(ArgAction::Append).value_parser(assignment).help("Override an option taken from k3s; NAME= removes it. Repeat the flag to give several values"),
            valued(JOIN, "URL").help("On the other servers and on agents: URL of the first server, which takes over the cluster"),
            valued(DATA_DIR, "DIR").value_hint(ValueHint::DirPath).value_parser(value_parser!(PathBuf)).default_value(DEFAULT_DATA_DIR).help("Sampan's data directory"),
        ])
}

fn assignment(text: &str) -> Result<(String, String), &'static str> {
    match text.trim_start_matches('-').split_once('=') {
        Some((DATA_DIR, _)) => Err("use --data-dir"),
        Some((name, value)) => Ok((name.to_owned(), value.to_owned())),
        None => Err("expected NAME=VALUE, or NAME= to remove the option"),
    }
}

pub(crate) fn run(matches: &ArgMatches) -> anyhow::Result<()> {
    sampan_installer::restrict_umask();
    let request = Request {
        data_dir: std::path::absolute(
            matches
                .get_one::<PathBuf>(DATA_DIR)
                .context("no data directory")?,
        )?,
        set: matches
            .get_many(SET)
            .into_iter()
            .flatten()
            .cloned()
            .collect(),
        join: matches.get_one(JOIN).cloned(),
        skip_images: matches.get_flag(SKIP_IMAGES),
        no_start: matches.get_flag(NO_START),
    };
    let inspected =
        connection::block_on(async { Ok(Migration::inspect(&request, &CHECKS).await?) });
    let mut migration = inspected.context("nothing was changed")?;
    print::say(&migration.report);
    print::say(steps::uninstaller_warning(&migration));
    let needs_steps = migration.has_other_nodes() && !request.no_start;
    if needs_steps {
        print::say(format_args!("\n{}", steps::several_nodes(&migration)));
    }
    anyhow::ensure!(
        !migration.report.is_blocked(),
        "nothing was changed: see \"Prevents the migration\" above"
    );
    if matches.get_flag(CHECK) {
        print::say("\nNothing prevents the migration. Nothing was changed.");
        return Ok(());
    }
    anyhow::ensure!(!needs_steps, "nothing was changed: follow the steps above");

    print::say("");
    let mut say = |line: String| print::say(format_args!("sampan: {line}"));
    let staged = connection::block_on(async { Ok(migration.stage(&mut say).await?) });
    let staged = staged.context("the migration failed, and k3s runs on")?;
    let going_back = steps::going_back(&migration);
    if request.no_start {
        staged.commit()?;
        print::say(format_args!(
            "\n{}\n{going_back}",
            steps::remaining(&migration)
        ));
        return Ok(());
    }
    // The SSH session may go through one of k3s's Pods. Its end must not leave the machine with neither cluster.
    connection::block_on(async { Ok(signal(SignalKind::hangup()).map(drop)?) })?;
    let switched = connection::block_on(async { Ok(migration.service.stop(&mut say).await?) })
        .and_then(|()| Ok(staged.commit()?));
    switched.with_context(|| {
        format!(
            "Sampan was not started; start k3s again with `{}`",
            migration.service.enable_line()
        )
    })?;
    let installed = install();
    print::say(format_args!(
        "\n{going_back}\n{}",
        steps::uninstaller_warning(&migration)
    ));
    installed.context("the cluster is copied and k3s is stopped, but Sampan is not ready; `sampan install` tries again")
}

/// In a process of its own, since the installer reads its environment, and out of reach of the terminal's hangup.
fn install() -> anyhow::Result<()> {
    let mut installer = std::process::Command::new(std::env::current_exe()?);
    let is_foreign = |name: &String| {
        ["SAMPAN_", "K3S_", "INSTALL_K3S_"]
            .iter()
            .any(|prefix| name.starts_with(prefix))
    };
    for name in environment::current().into_keys().filter(is_foreign) {
        if !PASSED_VARIABLES.contains(&name.as_str()) {
            installer.env_remove(name);
        }
    }
    let status = installer
        .args(["install", "server"])
        .process_group(0)
        .status()?;
    anyhow::ensure!(status.success(), "the installer ended with {status}");
    Ok(())
}
