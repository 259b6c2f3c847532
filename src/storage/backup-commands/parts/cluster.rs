//! Reads the cluster and its repository. Nothing here changes either.

mod repository;
mod unused;

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use sampan_api::Target;
use sampan_client::nodes::{annotation, is_ready};
use sampan_client::{Client, Error, ListParams, ObjectKey, optional};
use sampan_config::Settings;
use sampan_message::{Title, command};
use sampan_types::keys;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::coverage::{self, UncoveredData};
use sampan_volumes_backup_core::plan::apps;
use sampan_volumes_backup_core::plan::titles::VolumeTitles;
use sampan_volumes_backup_core::plan::users::ClusterObjects;
use sampan_volumes_backup_core::schedule::Frequency;
use sampan_volumes_backup_core::workloads::{self, target};
use sampan_volumes_backup_repository::read::ServerReader;
use serde_json::Value;

use crate::parts::node::{NodeError, ready_node};
use crate::parts::pod_security::scopes_without_host_paths;
use crate::{AppContents, Dialog};

#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    #[error(transparent)]
    Api(#[from] Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Repository(anyhow::Error),
    #[error("there is no claim {} in namespace {}", title(.0), .0.namespace)]
    NoClaim(ObjectKey),
    #[error("claim {} has no volume yet", title(.0))]
    NoVolume(ObjectKey),
    #[error(
        "claim {} has no local-path volume, nor a replicated one, nor a static one that is backed up; see `{}`",
        title(.0),
        command!("sampan volume list")
    )]
    NotCovered(ObjectKey),
    #[error("there is no ready node {}", .0.as_deref().unwrap_or("at all"))]
    NoReadyNode(Option<String>),
}

fn title(claim: &ObjectKey) -> String {
    Title::of(&claim.namespace, &claim.name).to_string()
}

/// What a command can know without asking a node.
#[derive(Clone)]
pub struct Cluster {
    pub client: Client,
    pub(crate) settings: Settings,
    /// Reads the repository in place of this machine.
    pub server: Option<ServerReader>,
    dialog: Dialog,
    /// Answers in place of restic.
    #[cfg(test)]
    pub(crate) fake_listing: Option<repository::FakeListing>,
}

impl Cluster {
    pub fn new(client: Client, settings: Settings, dialog: Dialog) -> Self {
        Self {
            client,
            settings,
            server: None,
            dialog,
            #[cfg(test)]
            fake_listing: None,
        }
    }

    /// The volumes that are bound, and how often each is backed up.
    pub async fn volumes(&self) -> Result<Vec<(Volume, Frequency)>, ClusterError> {
        let claims: Vec<PersistentVolumeClaim> =
            self.client.list(None, &ListParams::default()).await?;
        let with_frequency = |volume: Volume| {
            let claim = claims
                .iter()
                .find(|claim| claim.metadata.uid == volume.claim_reference().uid)?;
            Some((volume, Frequency::of(claim).0))
        };
        Ok(Volume::list(&self.client)
            .await?
            .into_iter()
            .filter_map(with_frequency)
            .collect())
    }

    pub async fn uncovered(&self) -> Result<BTreeSet<UncoveredData>, ClusterError> {
        let all = ListParams::default();
        let claims: Vec<PersistentVolumeClaim> = self.client.list(None, &all).await?;
        let pods: Vec<Pod> = self.client.list(None, &all).await?;
        let volumes = self.client.list(None, &all).await?;
        let mut uncovered = coverage::uncovered(&claims, &volumes, &pods);
        uncovered.extend(self.gaps_of_projects().await?);
        Ok(uncovered)
    }

    pub(crate) async fn pods(&self, namespace: &str) -> Result<Vec<Pod>, Error> {
        self.client
            .list(Some(namespace), &ListParams::default())
            .await
    }

    pub(crate) async fn claim(
        &self,
        key: &ObjectKey,
    ) -> Result<Option<PersistentVolumeClaim>, Error> {
        self.client.get_opt(key.namespace(), &key.name).await
    }

    pub(crate) async fn volume_of(&self, key: &ObjectKey) -> Result<Volume, ClusterError> {
        let claim = self
            .claim(key)
            .await?
            .ok_or_else(|| ClusterError::NoClaim(key.clone()))?;
        let name = claim
            .spec
            .and_then(|spec| spec.volume_name)
            .filter(|name| !name.is_empty());
        let name = name.ok_or_else(|| ClusterError::NoVolume(key.clone()))?;
        let volume = Volume::get(&self.client, &name)
            .await?
            .filter(|volume| volume.claim == *key);
        volume.ok_or_else(|| ClusterError::NotCovered(key.clone()))
    }

    /// Whether there is no such claim, or only one whose restore was interrupted.
    pub(crate) async fn is_free(&self, key: &ObjectKey) -> Result<bool, ClusterError> {
        let Some(claim) = self.claim(key).await? else {
            return Ok(true);
        };
        let name = claim
            .spec
            .and_then(|spec| spec.volume_name)
            .filter(|_| annotation(&claim.metadata, keys::RESTORED_FROM).is_some());
        let Some(name) = name else { return Ok(false) };
        Ok(self
            .client
            .get_opt::<PersistentVolume>(None, &name)
            .await?
            .is_none())
    }

    /// Whether the claim is missing, waits for its first Pod, or has lost its PersistentVolume.
    pub(crate) async fn lacks_volume(&self, key: &ObjectKey) -> Result<bool, ClusterError> {
        let Some(claim) = self.claim(key).await? else {
            return Ok(true);
        };
        if claim.metadata.deletion_timestamp.is_some() {
            return Ok(false);
        }
        let name = claim.spec.and_then(|spec| spec.volume_name);
        let Some(name) = name.filter(|name| !name.is_empty()) else {
            return Ok(true);
        };
        Ok(self
            .client
            .get_opt::<PersistentVolume>(None, &name)
            .await?
            .is_none())
    }

    pub(crate) async fn node_names(&self) -> Result<Vec<String>, Error> {
        let nodes: Vec<Node> = self.client.list(None, &ListParams::default()).await?;
        Ok(nodes
            .into_iter()
            .filter_map(|node| node.metadata.name)
            .collect())
    }

    pub(crate) async fn ready_node(&self, name: &str) -> Result<Node, NodeError> {
        ready_node(&self.client, name).await
    }

    pub(crate) async fn nodes_not_ready(&self) -> Result<BTreeSet<String>, sampan_client::Error> {
        let nodes: Vec<Node> = self.client.list(None, &ListParams::default()).await?;
        let dead = nodes
            .into_iter()
            .filter(|node| !sampan_client::nodes::is_ready(node));
        Ok(dead.filter_map(|node| node.metadata.name).collect())
    }

    /// A ready node: `node` if that is given, and preferably `last_node`.
    pub(crate) async fn choose_node(
        &self,
        last_node: &str,
        node: Option<&str>,
    ) -> Result<Node, ClusterError> {
        let mut nodes: Vec<Node> = self.client.list(None, &ListParams::default()).await?;
        let is = |one: &Node, name: &str| one.metadata.name.as_deref() == Some(name);
        nodes.retain(|one| is_ready(one) && node.is_none_or(|name| is(one, name)));
        let chosen = nodes
            .iter()
            .find(|one| is(one, last_node))
            .or(nodes.first());
        chosen
            .cloned()
            .ok_or_else(|| ClusterError::NoReadyNode(node.map(str::to_owned)))
    }

    /// The apps of a namespace, or of all if that is empty.
    pub async fn apps(&self, namespace: &str) -> Result<Vec<AppContents>, ClusterError> {
        Ok(self.apps_with_workloads(namespace).await?.0)
    }

    /// Like [`Self::apps`], with all workloads and Pods.
    pub async fn apps_with_workloads(
        &self,
        namespace: &str,
    ) -> Result<(Vec<AppContents>, Vec<Value>), ClusterError> {
        let all = ListParams::default();
        let claims = self
            .list_json("PersistentVolumeClaim", namespace, &all)
            .await?;
        // The editor of a namespace may read that one, but list none.
        let namespaces = if namespace.is_empty() {
            self.list_json("Namespace", "", &all).await?
        } else {
            let named = self.get_named("Namespace", namespace).await?;
            named.into_iter().collect()
        };
        let workloads = self.workloads(namespace).await?;
        Ok((apps::of(&workloads, &claims, &namespaces), workloads))
    }

    /// What the owner calls the claims of all namespaces.
    pub async fn volume_titles(&self) -> Result<VolumeTitles, ClusterError> {
        let all = ListParams::default();
        Ok(VolumeTitles::of(
            &self.list_json("PersistentVolumeClaim", "", &all).await?,
            &self.list_json("Namespace", "", &all).await?,
        ))
    }

    /// The workloads and Pods of a namespace, or of all if that is empty.
    pub(crate) async fn workloads(&self, namespace: &str) -> Result<Vec<Value>, ClusterError> {
        Ok(workloads::list(&self.client, namespace).await?)
    }

    pub(crate) async fn list_json(
        &self,
        kind: &str,
        namespace: &str,
        params: &ListParams,
    ) -> Result<Vec<Value>, ClusterError> {
        Ok(workloads::list_kind(&self.client, kind, namespace, params).await?)
    }

    pub(crate) async fn get_json(&self, target: &Target) -> Result<Option<Value>, ClusterError> {
        let body = optional(self.client.get_raw(target).await)?;
        Ok(body.map(|body| serde_json::from_slice(&body)).transpose()?)
    }

    /// A cluster-wide object. An empty name is that of none.
    pub(crate) async fn get_named(
        &self,
        kind: &str,
        name: &str,
    ) -> Result<Option<Value>, ClusterError> {
        if name.is_empty() {
            return Ok(None);
        }
        self.get_json(&target(kind, "", Some(name))?).await
    }

    pub(crate) async fn cluster_objects(&self) -> Result<ClusterObjects, ClusterError> {
        let all = ListParams::default();
        let workloads = self.workloads("").await?;
        Ok(ClusterObjects {
            without_host_paths: scopes_without_host_paths(&self.client, &workloads).await,
            workloads,
            nodes: self.list_json("Node", "", &all).await?,
            claims: self.list_json("PersistentVolumeClaim", "", &all).await?,
            volumes: self.list_json("PersistentVolume", "", &all).await?,
        })
    }
}
