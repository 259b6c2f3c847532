//! Decides when a server's own node runs.
//!
//! The node and the control plane of an HA member do not depend on each other: without a quorum the node starts from its
//! offline cache, and a node that cannot start does not end the process, whose vote the other servers may need.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use sampan_cluster::node_name::{self, NodeNameError};
use sampan_config::Settings;
use sampan_host::Journal;
use sampan_util::{ComponentSupervisor, Shutdown, task};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::controlplane::ControlPlane;
use crate::node::NodeIdentity;
use crate::{certificates, notify};

/// Under this name `/readyz` and `sampan check` show why the node does not run.
const COMPONENT: &str = "node";
const RETRY: Duration = Duration::from_secs(10);
/// As long as an agent waits for its server.
const QUORUM_WAIT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NameState {
    Unchecked,
    Usable,
    /// Another machine has it.
    Taken,
}

pub(super) struct OwnNode<'a> {
    settings: &'a Settings,
    plane: &'a Arc<ControlPlane>,
    identity: NodeIdentity,
    journal: Journal,
    parts: ComponentSupervisor,
    name: watch::Sender<NameState>,
}

impl<'a> OwnNode<'a> {
    pub(super) fn new(
        settings: &'a Settings,
        plane: &'a Arc<ControlPlane>,
        identity: NodeIdentity,
        journal: Journal,
        parts: ComponentSupervisor,
    ) -> Self {
        let name = watch::Sender::new(NameState::Unchecked);
        Self {
            settings,
            plane,
            identity,
            journal,
            parts,
            name,
        }
    }

    fn is_member(&self) -> bool {
        self.plane.datastore.member().is_some()
    }

    /// Claims the node name before any CSR is approved. A server with a full disk cannot write the claim, but must
    /// still serve, so that data can be deleted.
    pub(super) async fn take_name(
        &self,
        shutdown: &Shutdown,
        actors: &mut JoinSet<()>,
    ) -> anyhow::Result<()> {
        let (client, node) = (self.plane.setup_client(), self.identity.name.clone());
        let (directory, stop) = (self.settings.server_dir().join("tls"), shutdown.clone());
        let taken = match self.is_member() {
            true => node_name::take_as_member(&client, &node, &directory).await,
            false => node_name::take(&client, &node, &directory).await,
        };
        match taken {
            Ok(()) => {}
            Err(error @ NodeNameError::Taken(_)) if !self.is_member() => return Err(error.into()),
            Err(error @ (NodeNameError::Taken(_) | NodeNameError::BeingFreed(_))) => {
                let (name, parts) = (self.name.clone(), self.parts.clone());
                name.send_replace(NameState::Taken);
                parts.set_state(COMPONENT, Err(error.to_string()));
                actors.spawn(task::boxed(async move {
                    while tokio::time::timeout(RETRY, stop.wait()).await.is_err() {
                        if node_name::take_as_member(&client, &node, &directory)
                            .await
                            .is_ok()
                        {
                            parts.forget(COMPONENT);
                            name.send_replace(NameState::Usable);
                            return;
                        }
                    }
                }));
                return Ok(());
            }
            Err(error) => {
                tracing::warn!(%error, "cannot reserve the node name; starting anyway and retrying");
                actors.spawn(task::boxed(node_name::take_later(
                    client, node, directory, stop,
                )));
            }
        }
        self.name.send_replace(NameState::Usable);
        Ok(())
    }

    /// Runs the node until shutdown. On a full disk the node may stop while the server keeps running, since the API is
    /// needed to free space.
    pub(super) async fn run(&self, shutdown: &Shutdown) -> anyhow::Result<()> {
        loop {
            tokio::select! {
                biased;
                () = shutdown.wait() => return Ok(()),
                () = self.may_start() => {}
            }
            let Err(error) = self.run_while_named(shutdown).await else {
                continue;
            };
            let is_disk_full = certificates::is_disk_full(&error);
            if shutdown.is_triggered() || !(is_disk_full || self.is_member()) {
                return Err(error);
            }
            let error = sampan_util::chain(&*error);
            match is_disk_full {
                true => tracing::error!(
                    error,
                    "the disk is full; the node will start once there is free space"
                ),
                false => self.parts.set_state(COMPONENT, Err(error)),
            }
            let _ = tokio::time::timeout(RETRY, shutdown.wait()).await;
            if *self.name.borrow() != NameState::Taken {
                self.parts.forget(COMPONENT);
            }
        }
    }

    async fn may_start(&self) {
        let mut name = self.name.subscribe();
        let has_run =
            sampan_data_dir::stored_node_name(self.settings).as_ref() == Some(&self.identity.name);
        let checked = name
            .wait_for(|name| *name != NameState::Unchecked)
            .map(drop);
        if self.is_member() && has_run && tokio::time::timeout(QUORUM_WAIT, checked).await.is_err()
        {
            tracing::warn!(
                "the API is not ready yet; starting this server's node from its offline cache"
            );
            return notify::notify("READY=1");
        }
        self.name_is(NameState::Usable).await;
    }

    async fn name_is(&self, state: NameState) {
        self.name
            .subscribe()
            .wait_for(|name| *name == state)
            .map(drop)
            .await;
    }

    /// A node that started without a quorum may learn later that its name has gone to another machine.
    async fn run_while_named(&self, shutdown: &Shutdown) -> anyhow::Result<()> {
        let stop = shutdown.child();
        let mut running = Box::pin(crate::agent::run_beside(
            self.settings,
            self.plane,
            self.identity.clone(),
            self.journal.clone(),
            self.parts.clone(),
            stop.clone(),
        ));
        let ended = tokio::select! {
            ended = &mut running => Some(ended),
            () = self.name_is(NameState::Taken) => None,
        };
        stop.trigger();
        match ended {
            Some(ended) => ended,
            None => running.await,
        }
    }
}
