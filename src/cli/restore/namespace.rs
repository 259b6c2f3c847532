//! `sampan restore --namespace`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use clap::ArgMatches;
use sampan_config::Settings;
use sampan_message::{Title, command};
use sampan_volumes_backup_commands::{self as data, Admin, Console as _, SavedNamespace};
use sampan_volumes_backup_core::plan::titles::VolumeTitles;
use sampan_volumes_backup_core::snapshot::{self, CLUSTER};
use sampan_volumes_backup_repository::{cluster, owner_password};

use crate::backup::{FILE, passphrase, repository, scratch_parent};
use crate::print;
use crate::volume::AT;
use crate::volume::console::Terminal;

pub(super) async fn run(
    name: &str,
    matches: &ArgMatches,
    settings: &Settings,
) -> anyhow::Result<()> {
    let (client, terminal) = (
        repository::client(settings)?,
        Arc::new(Terminal::new(matches.get_flag(super::YES))),
    );
    let admin = Admin::new(client.clone(), settings.clone(), terminal.clone());

    let (saved, origin) = if let Some(file) = matches.get_one::<PathBuf>(FILE) {
        let origin = file.display().to_string();
        let saved = read(name, file, passphrase(matches)?.as_deref())
            .with_context(|| format!("cannot read {origin}"))?;
        (
            saved.with_context(|| format!("{origin} holds nothing of namespace {name}"))?,
            origin,
        )
    } else {
        let restic = admin.cluster.restic().await.with_context(|| {
            format!(
                "without a repository, name a file of `{}`",
                command!("sampan backup list")
            )
        })?;
        let password = owner_password(&client).await?;
        let mut all = restic
            .list()?
            .candidates(matches.contains_id(AT), repository::warn)?;
        all.retain(|one| one.host == CLUSTER && !one.is_foreign(&restic.repository.cluster));
        // The deletion of a volume is itself followed by a backup.
        loop {
            let last = snapshot::latest(&all, matches.get_one(AT).copied(), |_| true);
            let last = last.with_context(|| {
                format!(
                    "no backup holds anything of namespace {name}; see `{}`",
                    command!("sampan backup list")
                )
            })?;
            let only = std::slice::from_ref(last);
            let download = cluster::download(&restic, only, None, &scratch_parent())?;
            let origin = terminal.describe(&download.snapshot);
            if let Some(saved) = read(name, &download.file, Some(&password))? {
                break (saved, origin);
            }
            terminal.note(&format!("nothing of namespace {name} is in {origin}"));
            all.retain(|one| one.id != download.snapshot.id);
        }
    };

    let of_kind = |kind: &str| {
        let all = saved.objects.iter().map(|object| &object.saved);
        Vec::from_iter(all.filter(|object| object["kind"] == kind).cloned())
    };
    crate::style::add_titles(&VolumeTitles::of(
        &of_kind("PersistentVolumeClaim"),
        &of_kind("Namespace"),
    ));
    Title::set_home(name);
    let restored = data::restore_namespace(&admin, &saved, &origin).await;
    terminal.clear();
    let restored = restored?;
    match restored.objects {
        0 if !restored.earlier_data.is_empty() => print::say(format_args!(
            "namespace {name} has every object of {origin}"
        )),
        0 => print::say(format_args!(
            "No object of namespace {name} is missing, compared with {origin}.\nFor files, use `{}`. For an object that was deleted earlier, choose an older backup with --at.",
            command!("sampan app restore")
        )),
        count => print::say(format_args!("restored {count} objects of namespace {name}")),
    }
    if !restored.earlier_data.is_empty() {
        print::say("Its claims do NOT have this earlier data:");
        for line in &restored.earlier_data {
            print::say(format_args!("  {line}"));
        }
    }
    Ok(())
}

fn read(
    name: &str,
    file: &Path,
    passphrase: Option<&str>,
) -> anyhow::Result<Option<SavedNamespace>> {
    let stored = sampan_backup::objects(file, passphrase, &scratch_parent(), &|key| {
        SavedNamespace::may_hold(name, key)
    })?;
    Ok(SavedNamespace::of(name, stored))
}
