//! `sampan app`: the commands for volumes and updates, for all of an app at once.

mod list;
mod remove;
mod updates;

use std::path::PathBuf;
use std::sync::Arc;

use clap::{Arg, ArgAction, ArgMatches, Command};
use k8s_openapi::api::core::v1::Namespace;
use sampan_compose::commands::{ClusterAccess, Session, StartOptions};
use sampan_message::{Title, command};
use sampan_types::app::AppKind;
use sampan_types::project_start::project_flags;
use sampan_volumes_backup_commands::{
    self as data, Admin, AppContents, MoveRequest, RestoreRequest,
};
use sampan_volumes_backup_core::plan::apps::LookupError;
use sampan_volumes_backup_core::snapshot::Snapshot;
use sampan_volumes_backup_node::relative_path;
use sampan_volumes_backup_repository::restic::Restic;
use serde_json::{Value, json};

use crate::action::actions;
use crate::volume::console::Terminal;
use crate::{compose, connection, print, remote, style, undo, volume};

const NAME: &str = "NAME";
const NAMESPACE: &str = "namespace";
const OUTPUT: &str = "output";
const FILES: &str = "files";
const TO: &str = "to";
const SHARED: &str = "shared";
const LEAVE_BEHIND: &str = "leave-behind";

actions! {
    enum Action {
        List = "list",
        Logs = "logs",
        Restart = "restart",
        Backup = "backup",
        Snapshots = "snapshots",
        Restore = "restore",
        Undo = "undo",
        Move = "move",
        Remove = "remove",
    }
}

pub(crate) fn cli() -> Command {
    let subcommand = |action: Action, about: &'static str| {
        volume::command_with_options(action.name())
            .about(about)
            .mut_arg(NAMESPACE, |argument| {
                argument.help("Look only in this namespace")
            })
    };
    let of_app = |action, about| {
        subcommand(action, about).arg(
            Arg::new(NAME)
                .required(true)
                .help("The app, as `sampan app list` names it"),
        )
    };
    let without_json = |action, about| {
        of_app(action, about).mut_arg(OUTPUT, |argument| {
            argument.value_parser(["text"]).hide(true)
        })
    };
    Command::new("app")
        .about("List, back up, restore, undo, move and remove whole apps")
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommands([
            subcommand(
                Action::List,
                "Show each app's state, address, memory, disk, last backup and volumes",
            )
            .mut_arg(OUTPUT, |argument| {
                argument.value_parser(["text", "wide", "json"])
            }),
            // Here -n is the namespace, and -t is not k3s's --token.
            without_json(
                Action::Logs,
                "Print the logs of an app, or of some of its services, workloads or containers",
            )
            .mut_arg("token", |argument| argument.short(None))
            .args(compose::log_arguments().map(
                |argument| match argument.get_short() {
                    Some('n') => argument.short(None),
                    _ => argument,
                },
            )),
            without_json(
                Action::Restart,
                "Restart an app, and wait until it is ready",
            )
            .args([compose::fresh(), volume::yes_argument()]),
            of_app(Action::Backup, "Back up an app's volumes now"),
            of_app(Action::Snapshots, "List the snapshots of an app's volumes"),
            without_json(
                Action::Restore,
                "Restore an app's data from the last backup, and set the current data aside",
            )
            .args(restore_arguments()),
            without_json(
                Action::Undo,
                "Bring back an app's images and data from before its last update",
            )
            .args(undo::arguments()),
            without_json(
                Action::Move,
                "Stop an app, and start it on another node with its data and files; the originals stay",
            )
            .args(move_arguments()),
            without_json(
                Action::Remove,
                "Back up an app and remove it; its volumes go to the trash",
            )
            .args(remove::arguments()),
        ])
        .subcommand(updates::cli())
}

fn move_arguments() -> [Arg; 4] {
    let paths = |name: &'static str| {
        Arg::new(name)
            .long(name)
            .value_name("PATH")
            .action(ArgAction::Append)
            .value_parser(clap::value_parser!(PathBuf))
    };
    [
        Arg::new(TO).long(TO).value_name("NODE").required(true).help("The node to move to"),
        paths(LEAVE_BEHIND).help("Move although backups leave out this path or a part of it; the app gets what the other node has there"),
        paths(SHARED).help("Do not copy this directory, because both nodes have the same one, as on a NAS"),
        volume::yes_argument(),
    ]
}

fn move_request(matches: &ArgMatches) -> std::io::Result<MoveRequest> {
    let paths = |name: &str| {
        let given = matches.get_many::<PathBuf>(name).into_iter().flatten();
        given.map(std::path::absolute).collect::<Result<_, _>>()
    };
    Ok(MoveRequest {
        to: matches.get_one::<String>(TO).cloned().unwrap_or_default(),
        left_behind: paths(LEAVE_BEHIND)?,
        shared: paths(SHARED)?,
    })
}

/// The flags that `sampan compose restore` has too.
pub(crate) fn restore_arguments() -> [Arg; 6] {
    [
        volume::at_argument(),
        Arg::new(volume::PATH)
            .long(volume::PATH)
            .value_name("PATH")
            .conflicts_with("include")
            .help("Restore only this file, directory or volume, such as ./data/notes.txt or photos/2026"),
        volume::force_argument(),
        Arg::new(FILES)
            .long(FILES)
            .action(ArgAction::SetTrue)
            .conflicts_with_all([volume::PATH, "include"])
            .help("Restore only a Compose project's own files, such as compose.yaml and .env: the missing ones, or with --at all"),
        undo::include_argument(),
        volume::yes_argument(),
    ]
}

pub(crate) async fn restore_request(
    admin: &Admin,
    matches: &ArgMatches,
    app: &AppContents,
) -> anyhow::Result<RestoreRequest> {
    let mut part = None;
    if let Some(text) = matches.get_one::<String>(volume::PATH) {
        let titles = admin.cluster.volume_titles().await?;
        let (claim, path) = titles.locate(app, text, &volume::claims::working_dir())?;
        let path = Some(path.to_string_lossy()).filter(|path| !path.is_empty());
        part = Some((claim, path.as_deref().map(relative_path).transpose()?));
    }
    Ok(RestoreRequest {
        part,
        is_forced: matches.get_flag(volume::FORCE),
        only_files: matches.get_flag(FILES),
        at: matches.get_one(volume::AT).copied(),
        included: undo::included(matches, Some(app))?,
    })
}

pub(crate) fn run(matches: &ArgMatches) -> anyhow::Result<()> {
    if let Some(matches) = matches.subcommand_matches(updates::COMMAND) {
        return updates::run(matches);
    }
    let (action, matches) = Action::of(matches)?;
    let settings = connection::settings(matches)?;
    let terminal = Arc::new(
        Terminal::new(
            matches
                .try_get_one("yes")
                .is_ok_and(|yes| yes == Some(&true)),
        )
        .without_pipe(),
    );
    let text = |id: &str| matches.get_one::<String>(id).map_or("", String::as_str);
    connection::block_on(async {
        let transport = connection::admin(&settings, "app")?;
        let admin = connection::for_data(&transport, &settings, terminal.clone());
        if action == Action::Remove {
            let removal = remove::Removal {
                admin: &admin,
                settings: &settings,
                matches,
            };
            let work = async {
                let lines = removal.run(text(NAME), text(NAMESPACE)).await?;
                terminal.clear();
                lines.iter().for_each(print::say);
                Ok(())
            };
            return volume::run_or_abandon(&admin, &terminal, Box::pin(work)).await;
        }

        let namespace = match text(NAMESPACE) {
            "" => remote::visible_namespace(&admin.cluster.client).await?,
            given => given,
        };
        let (apps, workloads) = admin.cluster.apps_with_workloads(namespace).await?;
        style::load_titles(&admin).await;
        let mut invocation = Invocation {
            matches,
            admin: &admin,
            terminal: &terminal,
            project: None,
        };
        if action == Action::List {
            let rows = list::rows(&admin, transport, namespace, &apps, workloads).await?;
            let lines = match text(OUTPUT) {
                "wide" => list::wide_table(&rows),
                _ => list::table(&rows),
            };
            invocation.show(&rows.iter().map(list::Row::json).collect(), lines);
            return Ok(());
        }
        drop(workloads);

        let app = match AppContents::find(apps, text(NAME)) {
            Err(LookupError::Unknown(name)) if !text(NAMESPACE).is_empty() => {
                let visible = remote::visible_namespace(&admin.cluster.client).await?;
                let elsewhere = AppContents::find(admin.cluster.apps(visible).await?, &name)?;
                let lines = if action == Action::Logs {
                    ", and --tail the number of lines"
                } else {
                    ""
                };
                anyhow::bail!(
                    "namespace {} has no such app, but namespace {} has: -n names a namespace{lines}",
                    text(NAMESPACE),
                    elsewhere.app.namespace
                );
            }
            found => found?,
        };
        Title::set_home(&app.app.namespace);
        // A project's services start in their order, and `up` has to know of an undo.
        let is_for_compose = app.app.kind == AppKind::ComposeProject
            && matches!(action, Action::Restore | Action::Undo | Action::Restart);
        let access = ClusterAccess {
            repository_reader: connection::repository_reader(&transport),
            transport,
            server: String::new(),
            local: None,
            settings: settings.clone(),
        };
        if action == Action::Logs {
            let session = Session::for_app(access, &app, terminal.clone());
            let options = compose::log_options(matches);
            match app.app.kind {
                AppKind::ComposeProject => session.logs(None, &options).await?,
                _ => session.app_logs(&app, &options).await?,
            }
            return Ok(());
        }
        let project = is_for_compose.then(|| Session::for_app(access, &app, terminal.clone()));
        if app.app.kind == AppKind::ComposeProject {
            let namespace: Namespace = admin.cluster.client.get(None, &app.app.namespace).await?;
            style::set_project(project_flags(&json!(namespace), &app.title));
        }
        invocation.project = project.as_ref();
        volume::run_or_abandon(
            project.as_ref().map_or(&admin, Session::admin),
            &terminal,
            Box::pin(invocation.run(action, &app)),
        )
        .await
    })
}

struct Invocation<'a> {
    matches: &'a ArgMatches,
    admin: &'a Admin,
    terminal: &'a Terminal,
    project: Option<&'a Session>,
}

impl Invocation<'_> {
    async fn run(&self, action: Action, app: &AppContents) -> anyhow::Result<()> {
        match action {
            Action::List | Action::Logs | Action::Remove => {
                anyhow::bail!("{} does not run here", action.name())
            }
            Action::Restart => {
                let options = StartOptions {
                    restarts: true,
                    newer_data: Some(compose::data_choice(self.matches)),
                    ..StartOptions::default()
                };
                match self.project {
                    Some(session) => session.start_services(None, &options).await?,
                    None => data::restart_app(&self.admin.cluster, &self.admin.dialog, app).await?,
                }
                self.say(vec![format!("Restarted {}.", app.title)]);
            }
            Action::Snapshots => self.show_snapshots(
                app,
                self.admin
                    .cluster
                    .listed_by(Restic::list_with_updates)
                    .await?,
            ),
            Action::Backup => {
                let (captured, errors) = data::back_up_app(
                    &self.admin.cluster,
                    &self.admin.tasks,
                    &self.admin.dialog,
                    app,
                )
                .await?;
                self.show_snapshots(
                    app,
                    captured
                        .iter()
                        .map(|taken| taken.snapshot.clone())
                        .collect(),
                );
                volume::warn_of_doubtful(&captured);
                anyhow::ensure!(errors.is_empty(), errors.join("\n"));
            }
            Action::Restore => {
                let request = restore_request(self.admin, self.matches, app).await?;
                self.say(match self.project {
                    Some(session) => session.restore(None, &request).await?,
                    None => data::restore_app(self.admin, app, &request).await?,
                });
            }
            Action::Move => {
                self.say(data::move_app(self.admin, app, &move_request(self.matches)?).await?)
            }
            Action::Undo => {
                let request = undo::request_for_app(
                    self.matches,
                    app,
                    command!("sampan app undo").about(&app.app.namespace, &app.app.name),
                )?;
                match self.project {
                    Some(session) => self.say(session.undo(None, request).await?),
                    None => undo::execute(self.admin, self.terminal, &request).await?,
                }
            }
        }
        Ok(())
    }

    fn show_snapshots(&self, app: &AppContents, mut snapshots: Vec<Snapshot>) {
        snapshots.retain(|snapshot| app.title_of(&snapshot.host).is_some());
        snapshots.sort_by_key(|snapshot| snapshot.time);
        let objects = json!(snapshots);
        for snapshot in &mut snapshots {
            snapshot.host = app.title_of(&snapshot.host).cloned().unwrap_or_default();
        }
        self.show(&objects, volume::report::snapshot_table(&snapshots));
    }

    fn show(&self, json: &Value, lines: Vec<String>) {
        let is_json = self
            .matches
            .get_one::<String>(OUTPUT)
            .is_some_and(|format| format == "json");
        self.say(if is_json {
            vec![format!("{json:#}")]
        } else {
            lines
        });
    }

    fn say(&self, lines: Vec<String>) {
        self.terminal.clear();
        for line in lines {
            print::say(line);
        }
    }
}
