//! `sampan restore`: brings a server back from a backup.

pub(crate) mod images;
mod living;
mod losses;
mod namespace;
mod stale;
pub(crate) mod trial;

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::{Arg, ArgAction, ArgMatches, Command};
use jiff::Timestamp;
use sampan_backup::{Restore, Restored, RestoredRevocations};
use sampan_cluster::backup::Manifest;
use sampan_config::Settings;
use sampan_installer::arguments::ARGUMENTS_FILE;
use sampan_message::command;
use sampan_pki::rotation::RestoredKeys;
use sampan_uninstall::DEFAULT_DATA_DIR;
use sampan_util::disk;
use sampan_volumes_backup_core::snapshot::{CLUSTER, Snapshot};
use sampan_volumes_backup_repository::cluster::{self, Download, Recovery};
use sampan_volumes_backup_repository::control::Control;
use sampan_volumes_backup_repository::restic::Restic;

use crate::backup::{
    FILE, describe, file_argument, no_volumes, passphrase, passphrase_argument, repository,
    scratch_parent,
};
use crate::options::local_command;
use crate::volume::{AT, at_argument};
use crate::{confirm, connection, print};
use images::{ImageRestore, MissingImages};
use trial::Trial;

const FROM: &str = "from";
const NO_START: &str = "no-start";
const AS_SERVER: &str = "as-server";
const NAMESPACE: &str = "namespace";
const YES: &str = "yes";
const FORCE: &str = "force";
const TRIAL: &str = "trial";
const SKIP_CONFIG: &str = "skip-config";

pub(crate) fn cli() -> Command {
    let switch = |name| Arg::new(name).long(name).action(ArgAction::SetTrue);
    local_command("restore", connection::SERVER_OPTIONS)
        .about("Restore this server, or one namespace, from a backup")
.long_about("Restore this server from a backup, and start it; replaced data is moved aside")
        .args([
            file_argument().required(false).required_unless_present_any([FROM, NAMESPACE]),
            Arg::new(FROM).long(FROM).value_name("REPOSITORY").conflicts_with(FILE).help("Restore the cluster and its volumes from the repository of `sampan backup setup`"),
            at_argument().conflicts_with(FILE),
            repository::branch_argument().conflicts_with_all([FILE, NAMESPACE]),
            passphrase_argument(),
            Arg::new(AS_SERVER).long(AS_SERVER).value_name("NODE").help("Restore this machine as the named server, with that server's volumes [default: the one that took the backup]"),
            Arg::new(NAMESPACE).long(NAMESPACE).short('n').value_name("NAMESPACE").conflicts_with_all([FROM, AS_SERVER, SKIP_CONFIG, FORCE, NO_START, TRIAL, repository::PASSWORD_FILE])
                .help("Recreate only this namespace's missing objects and claims in the running cluster, from FILE or the cluster's repository"),
            switch(TRIAL).help("Try the restore on a spare machine: only read the repository, start no Pod, accept no node and send nothing"),
            switch(YES).short('y').help("Do not ask for confirmation"),
            switch(SKIP_CONFIG).help("Do not restore the configuration, or any other file outside the data directory"),
            switch(FORCE).help("Restore a FILE even if other servers of the cluster are still running; this machine then becomes a separate cluster"),
            switch(NO_START).help("Do not install or start the service"),
        ]).args(repository::access_arguments("a prompt").map(|argument| argument.conflicts_with(FILE)))
}

pub(crate) fn run(matches: &ArgMatches) -> anyhow::Result<()> {
    if let Some(name) = matches.get_one::<String>(NAMESPACE) {
        let settings = connection::settings(matches)?;
        return connection::block_on(namespace::run(name, matches, &settings));
    }
    let settings = connection::settings_for_trial_too(matches)?;
    let remote = matches
        .get_one::<String>(FROM)
        .map(|address| Remote::fetch(address, matches, &settings));
    let remote = remote.transpose().context("nothing was changed")?;
    let file = remote
        .as_ref()
        .map(|remote| &remote.download.file)
        .or(matches.get_one(FILE))
        .context("no file")?;
    let is_named = matches.contains_id("data-dir") || std::env::var_os("SAMPAN_DATA_DIR").is_some();
    let request = Request {
        file,
        passphrase: match &remote {
            Some(remote) => Some(remote.restic.repository.password.clone()),
            None => passphrase(matches)?,
        },
        remote: remote.as_ref(),
        server: matches.get_one(AS_SERVER),
        is_data_dir_named: is_named,
        with_config: !matches.get_flag(SKIP_CONFIG),
        force: matches.get_flag(FORCE),
        start: !matches.get_flag(NO_START),
        is_trial: matches.get_flag(TRIAL),
        asks: !matches.get_flag(YES) && confirm::is_interactive(),
    };
    let missing = restore(&settings, &request)?;
    if let Some(Remote {
        claims: claims @ 1..,
        at,
        ..
    }) = request.remote.filter(|_| !request.is_trial)
    {
        print::say(format_args!(
            "The repository has snapshots of {claims} claims. Except for a bind mount with files, each volume whose directory is missing{} is restored on its node \
             before its Pods start; `{}` shows how far that is.\n\
             For a node that is gone: `{}`, or `{}`.",
            if at.is_none() { " or outdated" } else { "" },
            command!("sampan volume list"),
            command!("sampan app move APP --to NODE"),
            command!("sampan volume move --all-from OLD-NODE --to NODE")
        ));
    }
    missing.check()
}

/// The cluster's backup, fetched from a repository.
struct Remote {
    download: Download,
    /// With the owner's password.
    restic: Restic,
    at: Option<Timestamp>,
    recovery: Recovery,
    claims: usize,
    /// The snapshots of images.
    images: Vec<Snapshot>,
    /// The latest time of the cluster's snapshots.
    last_write: Option<Timestamp>,
}

impl Remote {
    fn fetch(address: &str, matches: &ArgMatches, settings: &Settings) -> anyhow::Result<Self> {
        let mut repository = repository::given(address, matches)?;
        if repository.password.is_empty() {
            repository.password = repository::prompt_password()?;
        }
        // With --etcd-s3 it is the server token, in its long or its short form.
        if let Ok(token) = sampan_pki::JoinToken::parse(&repository.password) {
            repository.password = token.password;
        }
        sampan_installer::ensure_restic(&mut |line| print::say(line))?;
        let at = matches.get_one(AT).copied();
        let mut restic = Restic::new(repository, settings, Control::default());
        restic.has_cache = false;
        let mut listing = restic.list()?;
        let images = std::mem::take(&mut listing.images);
        let all = listing.candidates(at.is_some(), repository::warn)?;
        let branch = matches.get_one::<String>(repository::BRANCH);
        let all = cluster::of_one_lineage(all, at, branch.map(String::as_str))?;
        let download = cluster::download(&restic, &all, at, &scratch_parent())?;
        let claims = std::collections::BTreeSet::from_iter(
            all.iter()
                .map(|one| &one.host)
                .filter(|host| *host != CLUSTER),
        )
        .len();
        let own = all
            .iter()
            .filter(|snapshot| snapshot.cluster == download.snapshot.cluster);
        Ok(Self {
            last_write: own.map(|snapshot| snapshot.time).max(),
            download,
            recovery: Recovery::new(&restic, at),
            restic,
            at,
            claims,
            images,
        })
    }
}

/// k3s's `server --cluster-reset --cluster-reset-restore-path=FILE`.
pub(crate) fn at_reset(settings: &Settings, file: &Path) -> anyhow::Result<()> {
    anyhow::ensure!(
        settings.cluster_reset,
        "option --cluster-reset-restore-path needs --cluster-reset; or use `{}`",
        command!("sampan restore FILE")
    );
    let request = Request {
        file,
        passphrase: None,
        remote: None,
        server: None,
        is_data_dir_named: true,
        with_config: false,
        force: false,
        start: false,
        is_trial: false,
        asks: false,
    };
    restore(settings, &request)?.check()
}

struct Request<'a> {
    file: &'a Path,
    passphrase: Option<String>,
    remote: Option<&'a Remote>,
    server: Option<&'a String>,
    is_data_dir_named: bool,
    with_config: bool,
    force: bool,
    start: bool,
    is_trial: bool,
    /// Whether to list what goes, and wait for the answer.
    asks: bool,
}

fn restore(settings: &Settings, request: &Request<'_>) -> anyhow::Result<MissingImages> {
    let (file, passphrase) = (request.file, request.passphrase.as_deref());
    let refused = || format!("nothing was changed: cannot restore {}", file.display());
    let manifest = sampan_backup::verify_checksums(file, passphrase).with_context(refused)?;
    if !request.force
        && !request.is_trial
        && request.remote.is_none()
        && let Some(peer) = sampan_backup::running_peers(settings, &manifest).first()
    {
        anyhow::bail!(
            "nothing was changed: the server at {peer} still runs, so a restore would split the cluster in two. Stop all servers \
             first. To replace one server, join it again instead. If that address is no server of this cluster any more, use \
             `{}`",
            command!("sampan restore --force")
        );
    }
    let installed = sampan_installer::Manifest::read()?;
    let data_dir = match request.is_data_dir_named || installed.is_some() {
        true => std::path::absolute(&settings.data_dir)?,
        false => unnamed_data_dir(settings, &manifest)?,
    };
    if request.is_trial {
        trial::check_is_spare(&data_dir)?;
    }
    let mut restore = Restore::prepare(file, passphrase, &data_dir).with_context(refused)?;
    describe(&restore.verified);
    for path in &restore.repaired {
        print::say(format_args!(
            "{} is damaged in the backup; this machine's copy stays",
            path.display()
        ));
    }
    let is_other_server =
        choose_server(settings, &mut restore, request.server).with_context(refused)?;
    let trial = stage(settings, &restore, request).with_context(refused)?;
    let service = installed.as_ref().filter(|it| it.data_dir == data_dir);
    // The configuration of a service with another data directory is not ours to replace.
    let with_config =
        request.with_config && !is_other_server && (service.is_some() || installed.is_none());
    restore.check(with_config).with_context(refused)?;
    if request.asks && disk::exists(&data_dir.join("server"))? {
        losses::confirm(&restore, &data_dir, request.with_config)?;
    }

    if let Some(service) = service {
        print::say("stopping the service; containers keep running");
        service.manager.stop()?;
    }
    trial::leave(&data_dir)?;
    let revision = restore.verified.revision;
    let stale = stale::StaleCheck::stage(&restore, request);
    let images = request
        .remote
        .map(|remote| ImageRestore::stage(&restore, remote));
    let restored = restore.apply(with_config)?;
    print::say(format_args!(
        "restored {} at revision {revision}",
        data_dir.display()
    ));
    report_files(&restored);
    if let Some(stale) = stale {
        stale.run(settings, &data_dir);
    }

    let missing = images.map(|images| images.run(settings, &data_dir, request.is_trial));

    let mut tried = Ok(());
    match trial {
        Some(trial) => tried = trial.run(request.remote, &data_dir),
        None => report_consequences(&restored, &manifest, settings),
    }
    let has_arguments = restored.config.iter().any(|path| path == ARGUMENTS_FILE);
    if service.is_none() && !has_arguments {
        print::say(format_args!(
            "Start the server with its usual options and --data-dir={}",
            data_dir.display()
        ));
    } else if request.start {
        let started = crate::install::install(None, &[]);
        started.with_context(|| {
            format!(
                "the backup is restored, but `{}` failed",
                command!("sampan install")
            )
        })?;
    } else {
        print::say(format_args!(
            "Start the server with `{}`.",
            command!("sampan install")
        ));
    }
    tried.map(|()| missing.unwrap_or_default())
}

/// Decides what the restored server does about its volumes.
fn stage(
    settings: &Settings,
    restore: &Restore,
    request: &Request<'_>,
) -> anyhow::Result<Option<Trial>> {
    if request.remote.is_none() {
        print::say(no_volumes());
    }
    if request.is_trial {
        return Trial::stage(restore, request.remote).map(Some);
    }
    if let Some(remote) = request.remote {
        living::warn(settings, restore, remote.last_write);
        restore.recover_volumes(&remote.recovery)?;
    }
    Ok(None)
}

fn report_files(restored: &Restored) {
    for path in &restored.config {
        print::say(format_args!("restored {}", path.display()));
    }
    if let Some(path) = &restored.replaced {
        print::say(format_args!(
            "what was replaced is kept in {}",
            path.display()
        ));
    }
    if let Some(path) = &restored.skipped_config {
        print::say(format_args!(
            "the backup's configuration files were not restored; they are in {}",
            path.display()
        ));
    }
}

/// What the owner has to check or do, now that the cluster is back in time.
fn report_consequences(restored: &Restored, manifest: &Manifest, settings: &Settings) {
    match restored.keys {
        RestoredKeys::OfBackup => {}
        RestoredKeys::OfLaterRotation => print::say(
            "the CAs were rotated after this backup, and stay as they are now; Secrets with a ServiceAccount token must be created again",
        ),
        RestoredKeys::PossiblyRetired => print::warn(format_args!(
            "sampan: warning: the files of this server's CA rotation are damaged, so the backup's CAs are in use. If they were rotated after the backup, credentials from before are valid again: run `{}` and join the other nodes again",
            command!("sampan certificate rotate-ca")
        )),
    }
    if let Some(path) = &restored.damaged_name_key {
        print::warn(format_args!(
            "sampan: warning: {} is damaged, and the backup has no key of this node: copy it from a backup of this server, or remove it and delete the Node",
            path.display()
        ));
    }
    report_revocations(&restored.revocations);
    for (secret, notice, list) in RESTORED_ACCESS {
        if restored.system_secrets.contains(secret) {
            print::say(format_args!(
                "{notice}: check `{}`",
                sampan_message::Command::from(list)
            ));
        }
    }
    if manifest.etcd || settings.etcd.is_set() {
        print::say(format_args!(
            "With --datastore-endpoint, the next start copies the restored objects to etcd, in place of the cluster there; without \
             it they stay on this machine. Run `{}` on each of the other servers before you start it.",
            command!("sampan member rejoin")
        ));
    } else if manifest.replicated {
        print::say(format_args!(
            "This server starts as the only member of its cluster. Then join the other servers to it; on one that still has its \
             data, stop sampan and run `{}` first.",
            command!("sampan member rejoin")
        ));
    }
}

/// Returns whether the machine becomes another server than the backup's, whose configuration then does not fit.
fn choose_server(
    settings: &Settings,
    restore: &mut Restore,
    wanted: Option<&String>,
) -> anyhow::Result<bool> {
    let own = sampan_data_dir::stored_node_name(settings);
    let taker = restore.verified.manifest.server.clone();
    let Some(wanted) = wanted else {
        let servers = Vec::from_iter(restore.servers().unwrap_or_default());
        if own.is_none() && servers.len() > 1 {
            print::say(format_args!(
                "this machine becomes server {taker}; on a new machine, --{AS_SERVER} chooses among {}",
                servers.join(", ")
            ));
        }
        return Ok(false);
    };
    if let Some(own) = own.filter(|own| own != wanted) {
        anyhow::bail!(
            "this machine is node {own} already; --{AS_SERVER} needs a new data directory"
        );
    }
    if *wanted != taker {
        restore.become_server(wanted)?;
        print::say(format_args!(
            "this machine becomes server {wanted}; give it the options of {taker}, except for that one's name and addresses"
        ));
    }
    Ok(*wanted != taker)
}

/// Secrets that decide who sees the cluster, what their restore lets back in, and the command that lists it.
const RESTORED_ACCESS: [(&str, &str, &str); 2] = [
    (
        sampan_dashboard::published::NAME,
        "dashboard devices that were revoked after the backup can log in again",
        "sampan dashboard devices",
    ),
    (
        sampan_notify::target::SECRET,
        "notification targets that were removed after the backup get messages again",
        "sampan notify list",
    ),
];

fn report_revocations(revocations: &RestoredRevocations) {
    let readmitted = format!(
        "nodes revoked and join tokens deleted or changed after the backup may be valid again: \
        check `{}` and `{}`, and repeat `{}`",
        command!("kubectl get nodes"),
        command!("sampan token list"),
        command!("sampan node revoke")
    );
    match revocations {
        RestoredRevocations::OfBackup => print::say(readmitted),
        RestoredRevocations::Kept(nodes) if nodes.is_empty() => {}
        RestoredRevocations::Kept(nodes) => print::say(format_args!(
            "these nodes were revoked after the backup, and stay revoked: {}. Secrets that you changed since have their old values again",
            nodes.join(", ")
        )),
        RestoredRevocations::Lost(error) => print::warn(format_args!(
            "sampan: warning: cannot read the replaced state ({error:#}), so {readmitted}"
        )),
    }
}

/// A machine without any trace of Sampan gets the backup's data directory, which its volumes' paths may name.
fn unnamed_data_dir(settings: &Settings, manifest: &Manifest) -> anyhow::Result<PathBuf> {
    let data_dir = &settings.data_dir;
    if data_dir == Path::new(DEFAULT_DATA_DIR) && !disk::exists(&data_dir.join("server"))? {
        Ok(manifest.data_dir.clone())
    } else {
        Ok(data_dir.clone())
    }
}
