//! `sampan replaced`: lists and removes the data that was set aside on this machine.

mod expiring;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Arg, ArgAction, ArgMatches, Command};
use jiff::Timestamp;
use sampan_backup::replaced::{self, ClusterVolumes, Kind, Listing, Needs, ReplacedData, Size};
use sampan_client::Client;
use sampan_config::Settings;
use sampan_message::command;
use sampan_types::inventory::Inventory;
use sampan_util::text::is_unprintable;
use sampan_volumes::local_storage::inventory;
use sampan_volumes::local_storage::trash::Trash;
use sampan_volumes_backup_commands::{Cluster, Dialog};
use sampan_volumes_backup_core::plan::apps::AppContents;
use serde_json::{Value, json};

use crate::format;
use crate::options::{Installation, local_command};
use crate::status::ClientConfig;
use crate::volume::console::Terminal;
use crate::{confirm, connection, print};

const PATHS: &str = "PATH";
const REMOVE: &str = "remove";
const YES: &str = "yes";
const API_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn cli() -> Command {
    let switch = |name: &'static str| Arg::new(name).long(name).action(ArgAction::SetTrue);
    format::with_json(local_command("replaced", connection::SERVER_OPTIONS))
        .about("List or remove the data that restores have set aside")
        .arg(
            Arg::new(PATHS)
                .num_args(1..)
                .value_parser(clap::value_parser!(PathBuf))
                .help("Act only on these paths from the list"),
        )
        .arg(
            switch(REMOVE)
                .help("Permanently delete the replaced data, except what is still needed"),
        )
        .arg(
            switch(YES)
                .short('y')
                .requires(REMOVE)
                .help("Do not ask for confirmation"),
        )
}

pub(crate) fn run(matches: &ArgMatches) -> anyhow::Result<()> {
    let settings = &Installation::complete(matches)?.settings;
    let data_dir = &settings.data_dir;
    data_dir
        .metadata()
        .with_context(|| format!("cannot read {}", data_dir.display()))?;
    let cluster = cluster_volumes(settings);
    let volumes = cluster.as_ref().map_or(&[][..], |cluster| &cluster.paths);
    let Listing { mut found, errors } = Listing::take(settings, volumes);
    for error in &errors {
        print::warn(format_args!("sampan: warning: {error}"));
    }
    let agent_dir = settings.agent_dir();
    let mut copies = expiring::update_copies(&agent_dir)?;
    if let Some(paths) = matches.get_many::<PathBuf>(PATHS) {
        copies.retain(|copy| paths.clone().any(|path| *path == copy.directory));
        select(
            &mut found,
            paths.filter(|path| copies.iter().all(|copy| copy.directory != **path)),
        )?;
    }

    let is_json = format::is_json(matches) && !matches.get_flag(REMOVE);
    // With JSON, the lists go here instead of being printed.
    let mut objects = is_json.then(Vec::new);
    if !found.is_empty() {
        let removable = list(
            objects.as_mut(),
            &found,
            &Needs::observe(settings, cluster.as_ref())?,
            &own_inventory(settings, cluster.is_some()),
        );
        if matches.get_flag(REMOVE) {
            anyhow::ensure!(
                !removable.is_empty(),
                "nothing was removed: all of it is still needed"
            );
            if !matches.get_flag(YES) {
                anyhow::ensure!(confirm::is_interactive(), "nothing was removed; add --yes");
                confirm::ask(
                    "This deletes for good:",
                    &Vec::from_iter(removable.iter().map(shown)),
                )?;
            }
            remove(settings, &removable)?;
        } else if !removable.is_empty() {
            print::warn("To delete them: sudo sampan replaced --remove [PATH...]");
        }
    } else if !is_json && errors.is_empty() && !matches.contains_id(PATHS) {
        print::say("No replaced data was found on this machine.");
    }
    let apps = match copies.is_empty() {
        true => Vec::new(),
        false => apps(settings).unwrap_or_default(),
    };
    expiring::list(
        objects.as_mut(),
        &copies,
        &apps,
        (!matches.contains_id(PATHS)).then(|| Trash::new(&agent_dir)),
    );
    if let Some(objects) = objects {
        format::show(matches, &objects.into(), &[]);
    }
    if matches.get_flag(REMOVE) && matches.contains_id(PATHS) && !copies.is_empty() {
        anyhow::ensure!(
            cluster.is_some_and(|cluster| !cluster.has_hold),
            "the copies stay, because an undo may be using them"
        );
        expiring::remove(&agent_dir, copies, matches.get_flag(YES))?;
    }
    anyhow::ensure!(errors.is_empty(), "the list may be incomplete");
    Ok(())
}

/// Reduces the list to the named entries, all of which must be in it.
fn select<'a>(
    found: &mut Vec<ReplacedData>,
    paths: impl Iterator<Item = &'a PathBuf>,
) -> anyhow::Result<()> {
    let paths = paths
        .map(std::path::absolute)
        .collect::<Result<Vec<_>, _>>()?;
    for path in &paths {
        anyhow::ensure!(
            found.iter().any(|data| data.path == *path),
            "{} is not in the list of `{}`",
            path.display(),
            command!("sampan replaced")
        );
    }
    found.retain(|data| paths.contains(&data.path));
    Ok(())
}

fn shown(data: &ReplacedData) -> String {
    data.path.to_string_lossy().replace(is_unprintable, "?")
}

/// Empty if the cluster does not respond.
fn own_inventory(settings: &Settings, is_reachable: bool) -> Inventory {
    let name = sampan_data_dir::stored_node_name(settings).filter(|_| is_reachable);
    let node = name.and_then(|name| {
        request(ClientConfig::of(settings), async |client| {
            client.get(None, &name).await
        })
        .ok()
    });
    node.as_ref().map(Inventory::of).unwrap_or_default()
}

fn way_back(data: &ReplacedData, inventory: &Inventory) -> String {
    if let Some(listed) = inventory
        .volumes
        .iter()
        .find(|listed| listed.path.file_name() == data.path.file_name())
    {
        return listed.command().to_string();
    }
    let advice = match data.kind {
        Kind::Volume => "stop its app, and `mv` the entries back into the volume's directory",
        Kind::Replica => "mount its image read-only, and copy the files",
        Kind::Server | Kind::Store | Kind::Keys => {
            return format!(
                "only by hand; prefer `{}` with a backup of that time",
                command!("sampan restore")
            );
        }
        Kind::Damaged => "none; it is kept for inspection",
    };
    advice.to_owned()
}

/// Prints the table or fills `objects`, and returns the entries that may be removed.
fn list(
    mut objects: Option<&mut Vec<Value>>,
    found: &[ReplacedData],
    needs: &Needs<'_>,
    inventory: &Inventory,
) -> Vec<ReplacedData> {
    let mut rows = vec![["KIND", "SIZE", "AGE", "PATH", "STATUS", "WAY BACK"].map(String::from)];
    let mut removable = Vec::new();
    for data in found {
        let size = Size::of(data, None);
        let bound = if size.is_partial { ">" } else { "" };
        let age = Timestamp::now().duration_since(data.since).as_secs();
        let reason = needs.reason_to_keep(data);
        if reason.is_none() {
            removable.push(data.clone());
        }
        let mut status = reason.map_or("removable".to_owned(), |reason| format!("stays: {reason}"));
        if size.was_written_later(data) {
            status +=
                "; written to after it was set aside, so it may hold data that is nowhere else";
        }
        if let Some(objects) = &mut objects {
            objects.push(json!({
                "kind": data.kind.name(),
                "path": data.path.to_string_lossy(),
                "since": data.since,
                "bytes": size.bytes,
                "status": status,
                "wayBack": way_back(data, inventory),
            }));
        }
        rows.push([
            data.kind.name().to_owned(),
            format!("{bound}{}", crate::backup::size(size.bytes)),
            sampan_api::table::human_duration(age),
            shown(data),
            status,
            way_back(data, inventory),
        ]);
    }
    if objects.is_none() {
        print::table(&rows).into_iter().for_each(print::say);
    }
    removable
}

fn remove(settings: &Settings, confirmed: &[ReplacedData]) -> anyhow::Result<()> {
    // A restore may have begun while the question was open.
    let cluster = cluster_volumes(settings);
    let needs = Needs::observe(settings, cluster.as_ref())?;
    let mut removed = Vec::new();
    for data in confirmed {
        let failure = needs
            .reason_to_keep(data)
            .or_else(|| replaced::remove(data).err().map(|error| error.to_string()));
        if let Some(reason) = failure {
            print::warn(format_args!(
                "sampan: cannot remove {}: {reason}",
                shown(data)
            ));
        } else {
            print::say(format_args!("removed {}", shown(data)));
            removed.push(data.path.clone());
        }
    }

    if confirmed.iter().any(|data| data.kind == Kind::Volume)
        && let Some(node) = sampan_data_dir::stored_node_name(settings)
    {
        // If this fails, the node's next survey corrects its list.
        drop(request(ClientConfig::of(settings), async |client| {
            inventory::forget(client, &node, &removed).await
        }));
    }
    anyhow::ensure!(removed.len() == confirmed.len(), "not all was removed");
    Ok(())
}

/// `None`, after a warning, if the cluster does not respond.
fn cluster_volumes(settings: &Settings) -> Option<ClusterVolumes> {
    if settings.witness {
        return None;
    }
    // A kubelet may not list volumes, but its node's provisioner may.
    let config = ClientConfig::with_agent_identity(settings, "client-local-storage");
    let warn = |error| {
        print::warn(format_args!(
            "sampan: warning: cannot list the cluster's volumes: {error:#}"
        ))
    };
    request(config, ClusterVolumes::read).map_err(warn).ok()
}

/// Only a server may list them.
fn apps(settings: &Settings) -> anyhow::Result<Vec<AppContents>> {
    connection::block_on(async {
        let client = Client::new(Arc::new(connection::admin(settings, "replaced")?));
        let dialog = Dialog::new(Arc::new(Terminal::new(false)));
        let cluster = Cluster::new(client, settings.clone(), dialog);
        Ok(tokio::time::timeout(API_TIMEOUT, cluster.apps("")).await??)
    })
}

fn request<T>(
    config: anyhow::Result<ClientConfig>,
    send: impl AsyncFnOnce(&Client) -> Result<T, sampan_client::Error>,
) -> anyhow::Result<T> {
    connection::block_on(async {
        let client = Client::new(Arc::new(config?.transport("sampan-replaced")?));
        Ok(tokio::time::timeout(API_TIMEOUT, send(&client)).await??)
    })
}
