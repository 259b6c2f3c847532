//! `sampan backup rehearse`: reads all that a restore would, and writes neither to the repository nor to the cluster.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::Context as _;
use clap::{Arg, ArgMatches, Command};
use sampan_config::Settings;
use sampan_data_dir::Scratch;
use sampan_message::Untrusted;
use sampan_volumes_backup_commands::{Admin, Console as _};
use sampan_volumes_backup_core::schedule::Frequency;
use sampan_volumes_backup_core::snapshot::{self, CLUSTER};
use sampan_volumes_backup_repository::control::Control;
use sampan_volumes_backup_repository::images::saved::SavedImages;
use sampan_volumes_backup_repository::images::{ImageError, ImageSnapshots};
use sampan_volumes_backup_repository::restic::Restic;
use sampan_volumes_backup_repository::{Repository, cluster, owner_password};

use super::repository::{
    BRANCH, PASSWORD_FILE, access_arguments, branch_argument, client, given, prompt_password,
};
use super::{Action, describe, scratch_parent};
use crate::connection::SERVER_OPTIONS;
use crate::options::local_command;
use crate::print;
use crate::restore::images::left_out;
use crate::volume::console::Terminal;
use crate::volume::{AT, at_argument, warn_of_uncovered};

const FROM: &str = "from";

/// Pairs of `NAMESPACE/CLAIM` and the name of its volume.
type Volumes = BTreeSet<(String, String)>;

pub(super) fn cli() -> Command {
    local_command(Action::Rehearse.name(), SERVER_OPTIONS)
        .about("Prove that the cluster and each volume can be restored, without changing anything")
        .arg(Arg::new(FROM).long(FROM).value_name("REPOSITORY").help(
            "Test this repository; works without a cluster [default: the cluster's repository]",
        ))
        .arg(at_argument())
        .arg(branch_argument())
        .args(access_arguments("the stored one"))
}

pub(super) async fn run(matches: &ArgMatches, settings: &Settings) -> anyhow::Result<()> {
    let (mut repository, volumes) = match matches.get_one::<String>(FROM) {
        Some(address) => (given(address, matches)?, None),
        None => of_cluster(matches, settings)
            .await
            .map(|(repository, volumes)| (repository, Some(volumes)))?,
    };
    if repository.password.is_empty() {
        repository.password = prompt_password()?;
    }
    // With --etcd-s3 it is the server token, in its long or its short form.
    if let Ok(token) = sampan_pki::JoinToken::parse(&repository.password) {
        repository.password = token.password;
    }
    let mut restic = Restic::new(repository, settings, Control::default());
    restic.has_cache = false;

    let at = matches.get_one(AT).copied();
    let listing = restic.list()?;
    let images = ImageSnapshots::new(&restic, &restic.repository.password, listing.images.clone());
    let unreadable = listing.warning();
    let mut all = listing.snapshots;
    if volumes.is_some() {
        all.retain(|snapshot| !snapshot.is_foreign(&restic.repository.cluster));
    } else {
        let branch = matches.get_one::<String>(BRANCH);
        all = cluster::of_one_lineage(all, at, branch.map(String::as_str))?;
    }
    let volumes = volumes.unwrap_or_else(|| {
        let stored = all
            .iter()
            .filter(|one| one.host != CLUSTER && at.is_none_or(|at| one.time <= at));
        stored
            .map(|one| (one.host.clone(), one.volume.clone()))
            .collect()
    });

    let (terminal, mut failures) = (Terminal::new(false), 0);
    let mut report = |name: &str, result: anyhow::Result<String>| match result {
        Ok(snapshot) => print::say(format_args!("ok: {snapshot}")),
        Err(error) => {
            failures += 1;
            print::say(format_args!("FAILED: {name}: {error:#}"));
        }
    };
    let parent = scratch_parent();
    let mut saved = SavedImages::default();
    report(
        CLUSTER,
        cluster::download(&restic, &all, at, &parent).and_then(|download| {
            let (file, password) = (&download.file, Some(restic.repository.password.as_str()));
            describe(&sampan_backup::rehearse(file, password, &parent)?);
            saved = SavedImages::read(&|is_wanted| {
                sampan_backup::objects(file, password, &parent, is_wanted)
            })?;
            Ok(terminal.describe(&download.snapshot))
        }),
    );
    for (claim, volume) in &volumes {
        let last = snapshot::latest(&all, at, |one| one.volume == *volume && one.is_complete());
        report(
            claim,
            last.context("it has no complete snapshot")
                .and_then(|last| restic.read_through(last).map(|()| terminal.describe(last))),
        );
    }

    for image in &saved.used {
        let name = format!("image {}", Untrusted::new(&image.name));
        let scratch = Scratch::create(&parent, "sampan-verify")?;
        match images.verify(&image.version, &scratch.path) {
            Err(ImageError::NoSnapshot) if saved.are_left_out => print::say(left_out(image)),
            verified => report(&name, verified.map(|()| name.clone()).map_err(Into::into)),
        }
    }

    if let Some(warning) = &unreadable {
        print::say(format_args!("FAILED: {warning}"));
    }
    anyhow::ensure!(
        failures == 0,
        "{failures} of {} backups cannot be restored",
        volumes.len() + saved.used.len() + 1
    );
    anyhow::ensure!(
        unreadable.is_none(),
        "the snapshots above may not be the newest"
    );
    print::say("the cluster and each of these volumes can be restored");
    Ok(())
}

/// The cluster's repository with the owner's password, and the volumes that it should hold.
async fn of_cluster(
    matches: &ArgMatches,
    settings: &Settings,
) -> anyhow::Result<(Repository, Volumes)> {
    let client = client(settings)?;
    let mut repository = Repository::load(&client).await?;
    let typed = given(&repository.address, matches)?;
    repository.use_password(typed.password);
    if !typed.ca.is_empty() {
        repository.ca = typed.ca;
    }
    if repository.password.is_empty() {
        print::warn(format_args!(
            "using the password that the cluster stores; test your own copy with --{PASSWORD_FILE}"
        ));
        repository.password = owner_password(&client).await?;
    }

    let admin = Admin::new(client, settings.clone(), Arc::new(Terminal::new(false)));
    warn_of_uncovered(&admin, None).await?;
    let volumes = admin
        .cluster
        .volumes()
        .await?
        .into_iter()
        .filter(|(_, frequency)| *frequency != Frequency::Never);
    Ok((
        repository,
        volumes
            .map(|(volume, _)| (volume.claim_name(), volume.name))
            .collect(),
    ))
}
