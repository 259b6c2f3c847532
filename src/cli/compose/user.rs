//! Finds out whom `$USER` and `$HOME` describe, before the project's files are read.

use std::sync::Arc;
use std::time::Duration;

use sampan_compose::commands::Session;
use sampan_compose::load::{self, LoadOptions, User};

use super::{Action, Invocation};
use crate::volume::console::Terminal;
use crate::{cluster_access, connection, print};

/// How long a command that needs no cluster waits for one.
const OFFLINE_TIMEOUT: Duration = Duration::from_secs(3);

impl Invocation<'_> {
    /// Takes the user of the deployed project, if there is one, so that its paths stay.
    pub(super) fn find_user(&mut self) -> anyhow::Result<()> {
        if self.action == Action::List {
            return Ok(());
        }
        let [own, roots] = [User::AtKeyboard, User::Root].map(|user| self.config_for(user));
        let is_offline = self.action == Action::Config
            || (self.action == Action::Convert && !self.flag("inspect-images"));
        // The errors of a file come before those of the cluster.
        if (own.is_none() || is_offline) && own == roots {
            return Ok(());
        }

        let user = if is_offline {
            let limited = async { tokio::time::timeout(OFFLINE_TIMEOUT, self.look_up()).await? };
            connection::block_on(limited).unwrap_or_default()
        } else {
            connection::block_on(self.look_up())?
        };
        if self.action == Action::Up && self.config_for(user.clone()) != own {
            print::warn(
                "note: $USER and the like keep the values with which this project was first started; to change one, write it into the file",
            );
        }
        self.files.user = user;
        Ok(())
    }

    async fn look_up(&self) -> anyhow::Result<User> {
        // The project's name may have a variable too.
        let names =
            [User::AtKeyboard, User::Root].map(|user| load::project_name(&self.files_for(user)));
        let mut names = Vec::from_iter(names.into_iter().flatten());
        names.dedup();

        for name in names {
            let access = cluster_access::for_compose(self.arguments)?;
            let session = Session::new(access, &name, Arc::new(Terminal::new(false)));
            if let Some(user) = session.deployed_user().await? {
                return Ok(user);
            }
        }
        Ok(User::AtKeyboard)
    }

    /// The merged file as it reads for a user, or `None` if it has errors.
    fn config_for(&self, user: User) -> Option<String> {
        let loaded = load::load(&self.files_for(user)).ok()?;
        Some(loaded.config.to_json())
    }

    fn files_for(&self, user: User) -> LoadOptions {
        LoadOptions {
            user,
            services: self.services(),
            ..self.files.clone()
        }
    }
}
