//! `sampan certificate adopt`: lists the Secrets that cert-manager has written, and takes over their renewal.

use anyhow::{Context as _, ensure};
use clap::{Arg, ArgAction, ArgMatches, Command};
use jiff::Timestamp;
use sampan_config::Settings;
use sampan_issuer::adoption::{self, Candidate, Verdict};
use sampan_message::Untrusted;

use crate::backup::relative;
use crate::options::local_command;
use crate::{connection, print};

pub(super) const NAME: &str = "adopt";
const SECRETS: &str = "secrets";
const DRY_RUN: &str = "dry-run";

pub(super) fn cli() -> Command {
    local_command(NAME, connection::SERVER_OPTIONS)
        .about("Take over the renewal of the certificates that cert-manager has issued")
        .arg(
            Arg::new(SECRETS)
                .value_name("NAMESPACE/NAME")
                .action(ArgAction::Append)
                .help("Adopt only these Secrets, even if a private CA signed them"),
        )
        .arg(
            Arg::new(DRY_RUN)
                .long(DRY_RUN)
                .action(ArgAction::SetTrue)
                .help("List the Secrets and change nothing"),
        )
}

fn row(candidate: &Candidate, status: &str) -> [String; 4] {
    let names = Vec::from_iter(candidate.names.iter().map(String::as_str)).join(",");
    let end = (candidate.not_after).and_then(|end| Timestamp::from_second(end).ok());
    [
        candidate.key.to_string(),
        // A certificate may hold any text.
        Untrusted::new(&names).to_string(),
        end.map_or_else(|| "-".to_owned(), |end| relative(end, Timestamp::now())),
        status.to_owned(),
    ]
}

pub(super) fn run(settings: &Settings, matches: &ArgMatches) -> anyhow::Result<()> {
    let client = super::hosts::client(settings)?;
    let named = Vec::from_iter(matches.get_many::<String>(SECRETS).into_iter().flatten());
    let is_dry_run = matches.get_flag(DRY_RUN);
    connection::block_on(async {
        let survey = adoption::survey(&client).await;
        let mut survey = survey.context("failed to list cert-manager's Secrets")?;
        for name in &named {
            ensure!(
                (survey.candidates.iter()).any(|one| one.key.to_string() == **name),
                "{name} is no Secret of cert-manager's; --dry-run alone lists them as NAMESPACE/NAME"
            );
        }
        (survey.candidates).retain(|one| named.is_empty() || named.contains(&&one.key.to_string()));
        if survey.candidates.is_empty() {
            print::say("cert-manager has left no Secret.");
            return Ok(());
        }

        let mut rows = vec![["SECRET", "NAMES", "EXPIRES", "STATUS"].map(str::to_owned)];
        let (mut reasons, mut failures) = (Vec::new(), 0);
        for candidate in &survey.candidates {
            let (status, reason, fails) = match &candidate.verdict {
                Verdict::Adopted => ("adopted", None, false),
                Verdict::Blocked(why) => ("blocked", Some(why.clone()), true),
                Verdict::Unsuitable(why) => ("left", Some((*why).to_owned()), !named.is_empty()),
                Verdict::FromPrivateCa if named.is_empty() => {
                    let why =
                        "a private CA signed it; to change its CA, name it on the command line";
                    ("left", Some(why.to_owned()), false)
                }
                _ if is_dry_run => ("would be adopted", None, false),
                _ => match candidate.adopt(&client).await {
                    Ok(()) => ("adopted", None, false),
                    Err(error) => ("failed", Some(error.to_string()), true),
                },
            };
            rows.push(row(candidate, status));
            reasons.extend(reason.map(|why| format!("{}: {why}", candidate.key)));
            if !status.ends_with("adopted") && candidate.has_owner() {
                reasons.push(format!("{}: warning: deleting its Certificate or cert-manager's CRDs deletes it too; remove its ownerReferences first", candidate.key));
            }
            failures += usize::from(fails);
        }

        print::table(&rows).iter().for_each(print::say);
        if !reasons.is_empty() {
            print::say(format_args!("\n{}", reasons.join("\n")));
        }
        ensure!(failures == 0, "Secrets that cannot be adopted: {failures}");
        if survey.has_crds && !is_dry_run {
            print::say(
                "\nUntil cert-manager's CRDs are deleted, new routes with its annotations are left to it.",
            );
        }
        Ok(())
    })
}
