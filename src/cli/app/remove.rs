//! `sampan app remove`.
//!
//! The way back is a backup of the cluster that stays in the backup directory, since the repository's retention would soon replace
//! its own copy with a later one. That file also lets an interrupted removal go on when the app can no longer be found.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::{Arg, ArgAction, ArgMatches};
use jiff::Timestamp;
use sampan_backup::Capture;
use sampan_config::Settings;
use sampan_data_dir::Scratch;
use sampan_message::Title;
use sampan_util::disk;
use sampan_volumes_backup_commands::{
    self as data, Admin, AppContents, BACKUP_FAILED, RemovalRequest,
};
use sampan_volumes_backup_core::plan::apps::LookupError;
use sampan_volumes_backup_core::plan::removal::space::{ALLOW_DATA_LOSS, Backups};
use sampan_volumes_backup_core::plan::removal::{RemovalPlan, StoredCluster};
use sampan_volumes_backup_repository::branch::await_branch;
use sampan_volumes_backup_repository::config::Config;

use crate::backup::{self, scratch_parent};
use crate::{style, volume};

const NO_BACKUP: &str = "no-backup";
const PREFIX: &str = "removed.";
const SUFFIX: &str = ".tar.gz";
/// Leaves room for the namespace in the name of a file.
const MAX_TITLE_LENGTH: usize = 100;

pub(super) fn arguments() -> [Arg; 3] {
    let no_backup = Arg::new(NO_BACKUP)
        .long(NO_BACKUP)
        .action(ArgAction::SetTrue)
        .help("Write nothing to the repository, as when it is unreachable; only the trash then has the latest data");
    let allow_data_loss = Arg::new(ALLOW_DATA_LOSS)
        .long(ALLOW_DATA_LOSS)
        .action(ArgAction::SetTrue)
        .help("Go on even if a volume gets no backup and its disk is too full for the trash");
    [no_backup, allow_data_loss, volume::yes_argument()]
}

/// A backup of the cluster as it is now, in a temporary file.
struct ClusterBackup {
    capture: Capture,
    cluster: StoredCluster,
    file: PathBuf,
    _scratch: Scratch,
}

impl ClusterBackup {
    async fn take(settings: &Settings) -> anyhow::Result<Self> {
        let capture = backup::capture(settings).await?;
        if let Some(problem) = capture.problem() {
            anyhow::bail!("no backup could bring the app back, because {problem}");
        }
        let scratch = Scratch::create(&scratch_parent(), "sampan-removal")?;
        let file = scratch.path.join("cluster.tar.gz");
        capture.write(&file, None)?;
        Ok(Self {
            capture,
            cluster: read(&file)?,
            file,
            _scratch: scratch,
        })
    }
}

fn read(file: &Path) -> anyhow::Result<StoredCluster> {
    let stored = sampan_backup::objects(file, None, &scratch_parent(), &StoredCluster::needs);
    let stored = stored.with_context(|| format!("cannot read {}", file.display()))?;
    Ok(StoredCluster::of(stored))
}

/// An app's name as a part of a file's.
fn file_title(name: &str) -> String {
    let title = name.rsplit('/').next().unwrap_or_default().chars();
    let plain = title.filter(|letter| letter.is_ascii_alphanumeric() || "-_.".contains(*letter));
    String::from_iter(plain.take(MAX_TITLE_LENGTH)).to_ascii_lowercase()
}

/// The backups from earlier removals of an app, the newest first. An empty namespace stands for all.
fn earlier_files(
    settings: &Settings,
    name: &str,
    namespace: &str,
) -> anyhow::Result<Vec<(i64, PathBuf)>> {
    let time_of = |file: &Path| {
        let parts = file.file_name()?.to_str()?.strip_prefix(PREFIX)?;
        let (own_namespace, rest) = parts.strip_suffix(SUFFIX)?.split_once('.')?;
        let (title, seconds) = rest.rsplit_once('.')?;
        let is_own = title == file_title(name) && ["", own_namespace].contains(&namespace);
        seconds.parse().ok().filter(|_| is_own)
    };
    let all = disk::list(&settings.backup_dir())?
        .unwrap_or_default()
        .into_iter();
    let mut files = Vec::from_iter(all.filter_map(|file| Some((time_of(&file)?, file))));
    files.sort_by(|one, other| other.cmp(one));
    Ok(files)
}

pub(super) struct Removal<'a> {
    pub(super) admin: &'a Admin,
    pub(super) settings: &'a Settings,
    pub(super) matches: &'a ArgMatches,
}

impl Removal<'_> {
    /// Returns the lines of the summary. An empty namespace stands for all.
    pub(super) async fn run(&self, name: &str, namespace: &str) -> anyhow::Result<Vec<String>> {
        let policy = Config::load(&self.admin.cluster.client).await?.policy();
        let (backups, snapshot_days) = match policy {
            None => (Backups::NotSetUp, None),
            Some(_) if self.matches.get_flag(NO_BACKUP) => (Backups::Skipped, None),
            Some(policy) => (Backups::Taken, Some(policy.keep_deleted_days)),
        };

        let present = ClusterBackup::take(self.settings).await;
        let present = present.context("nothing was changed")?.cluster;
        let (plan, begun) = self.plan(&present, name, namespace).await?;
        let request = RemovalRequest {
            remaining: present.remaining(&plan),
            plan,
            begun,
            backups,
            snapshot_days,
            allows_loss: self.matches.get_flag(ALLOW_DATA_LOSS),
        };
        let save = async || self.save(&request.plan, backups == Backups::Taken).await;
        data::remove(self.admin, &request, save).await
    }

    /// Also returns the backup of an earlier run, if this one continues that.
    async fn plan(
        &self,
        present: &StoredCluster,
        name: &str,
        namespace: &str,
    ) -> anyhow::Result<(RemovalPlan, Option<PathBuf>)> {
        style::add_titles(&present.titles());
        let found = present.find_app(name, namespace);
        let (name, namespace) = match &found {
            Ok(AppContents { app, title, .. }) => (title.as_str(), app.namespace.as_str()),
            Err(LookupError::Unknown(_)) => (name, namespace),
            Err(ambiguous) => anyhow::bail!("{ambiguous}"),
        };

        Title::set_home(namespace);

        for (_, file) in earlier_files(self.settings, name, namespace)? {
            let earlier =
                read(&file).context("nothing was changed; move that file away if it is damaged")?;
            let exact_name = found.as_ref().map_or(name, |found| &found.app.name);
            let Ok(app) = earlier.find_app(exact_name, namespace) else {
                continue;
            };
            let shared = data::shared_by_path(
                &self.admin.cluster,
                &self.admin.tasks,
                &self.admin.dialog,
                &app,
            )
            .await?;
            if let Ok(plan) = earlier.plan(&app.app, &shared)
                && present.continues(&plan, &shared)
            {
                style::add_titles(&earlier.titles());
                return Ok((plan, Some(file)));
            }
        }

        let app = found?;
        let shared = data::shared_by_path(
            &self.admin.cluster,
            &self.admin.tasks,
            &self.admin.dialog,
            &app,
        )
        .await?;
        Ok((present.plan(&app.app, &shared)?, None))
    }

    /// Returns the file that brings the app back.
    async fn save(&self, plan: &RemovalPlan, uses_repository: bool) -> anyhow::Result<PathBuf> {
        if uses_repository {
            await_branch(self.settings).await.context(BACKUP_FAILED)?;
        }

        // The question and the upload may have taken hours.
        let backup = ClusterBackup::take(self.settings).await?;
        let shared = data::shared_by_path(
            &self.admin.cluster,
            &self.admin.tasks,
            &self.admin.dialog,
            &plan.app,
        )
        .await?;
        anyhow::ensure!(
            backup.cluster.plan(&plan.app.app, &shared)?.is_same(plan),
            "the app has changed meanwhile; run this again"
        );
        if uses_repository {
            let uploaded = backup::repository::upload(self.settings, backup.capture).await;
            uploaded.context(BACKUP_FAILED)?;
        }

        let directory = std::path::absolute(self.settings.backup_dir())?;
        let file = directory.join(format!(
            "{PREFIX}{}.{}.{}{SUFFIX}",
            plan.app.app.namespace,
            file_title(&plan.app.title),
            Timestamp::now().as_second()
        ));
        sampan_pki::files::create_private_dir(&directory)?;
        disk::write(&file, disk::PRIVATE, File::open(&backup.file)?)?;
        Ok(file)
    }
}
