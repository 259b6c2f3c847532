//! `sampan undo`: brings back the images and the data of before a workload's last update.

use std::sync::Arc;

use anyhow::Context as _;
use clap::{Arg, ArgAction, ArgMatches, Command};
use sampan_client::Client;
use sampan_diagnose::Subject;
use sampan_diagnose::kind::{Kind, SubjectError, check_name};
use sampan_volumes_backup::operator::{Operator, UndoRequest};
use sampan_volumes_backup::update::undo::{UndoSubject, UpdateChoice};

use crate::connection::{self, SERVER_OPTIONS};
use crate::options::local_command;
use crate::volume::console::Terminal;
use crate::{print, volume};

const SUBJECT: &str = "KIND/NAME";
const NAMESPACE: &str = "namespace";
const REDO: &str = "redo";
const BEFORE: &str = "before";
const INCLUDE: &str = "include";
const YES: &str = "yes";

pub(crate) fn cli() -> Command {
    local_command("undo", SERVER_OPTIONS)
        .about("Bring back a workload's images and data from before its last update")
        .arg(
            Arg::new(SUBJECT)
                .required(true)
                .help("A Deployment, StatefulSet, DaemonSet or CronJob, or else pvc/NAME"),
        )
        .arg(
            name_option(NAMESPACE, "NAMESPACE")
                .short('n')
                .default_value("default")
                .help("The workload's namespace"),
        )
        .args(arguments())
}

fn name_option(id: &'static str, value_name: &'static str) -> Arg {
    Arg::new(id)
        .long(id)
        .value_name(value_name)
        .value_parser(|text: &str| check_name(text).map(str::to_owned))
}

/// The flags that `sampan compose undo` has too.
pub(crate) fn arguments() -> [Arg; 4] {
    let flag = |id: &'static str| Arg::new(id).long(id).action(ArgAction::SetTrue);
    [
        flag(REDO).help("Undo the last undo"),
        name_option(BEFORE, "UPDATE")
            .conflicts_with(REDO)
            .help("Return to before an earlier update, which the question names"),
        Arg::new(INCLUDE)
            .long(INCLUDE)
            .value_name("CLAIM|DIRECTORY")
            .action(ArgAction::Append)
            .value_parser(claim_or_directory)
            .help("Also take back this volume, although another app can write to it"),
        flag(YES).short('y').help("Do not ask for confirmation"),
    ]
}

/// Makes a directory absolute. The name of a claim has no slash.
fn claim_or_directory(text: &str) -> std::io::Result<String> {
    if !text.contains('/') {
        return Ok(text.to_owned());
    }
    let mut path = std::path::PathBuf::new();
    for name in &std::path::absolute(text)? {
        if name == ".." {
            path.pop();
        } else {
            path.push(name);
        }
    }
    Ok(path.display().to_string())
}

pub(crate) fn included(matches: &ArgMatches) -> Vec<String> {
    matches
        .get_many(INCLUDE)
        .into_iter()
        .flatten()
        .cloned()
        .collect()
}

pub(crate) fn choice(matches: &ArgMatches) -> UpdateChoice {
    match matches.get_one::<String>(BEFORE) {
        Some(id) => UpdateChoice::Named(id.clone()),
        None if matches.get_flag(REDO) => UpdateChoice::Redo,
        None => UpdateChoice::Last,
    }
}

fn request(matches: &ArgMatches) -> anyhow::Result<UndoRequest> {
    let text = |id| {
        matches
            .get_one::<String>(id)
            .context("an argument is missing")
    };
    let expected = "name a Deployment, StatefulSet, DaemonSet or CronJob, such as deployment/web, or else a claim as pvc/NAME";
    let named = match Subject::parse(text(SUBJECT)?, text(NAMESPACE)?) {
        Err(SubjectError::Format(_) | SubjectError::Kind(_)) => anyhow::bail!(expected),
        parsed => parsed?,
    };
    let subject = match named.kind {
        Kind::PersistentVolumeClaim => UndoSubject::Claim(named.name.clone()),
        Kind::Deployment | Kind::StatefulSet | Kind::DaemonSet | Kind::CronJob => {
            UndoSubject::Workload(format!("{}/{}", named.kind, named.name))
        }
        _ => anyhow::bail!(expected),
    };
    Ok(UndoRequest {
        command: format!("sampan undo {}", named.arguments()),
        namespace: named.namespace,
        subject,
        choice: choice(matches),
        included: included(matches),
    })
}

pub(crate) fn run(matches: &ArgMatches) -> anyhow::Result<()> {
    let request = request(matches)?;
    let settings = connection::settings(matches)?;
    let terminal = Arc::new(Terminal::new(matches.get_flag(YES)));
    connection::block_on(async {
        let client = Client::new(Arc::new(connection::admin(&settings, "undo")?));
        let operator = Operator::new(client, settings.clone(), terminal.clone());
        let undo = async {
            if let Some(confirmed) = operator.confirm_undo(&request).await? {
                let summary = request.choice.summary(&confirmed.plan);
                let restored = operator.undo(&request, confirmed).await?;
                operator.back_up_undone(&restored).await;
                terminal.clear();
                print::say(summary);
            }
            anyhow::Ok(())
        };
        volume::run_or_abandon(&operator, &terminal, undo).await
    })
}
