//! Gathers what an app's [`Inventory`] is taken from, and names its gaps.

use sampan_client::ListParams;
use sampan_message::Untrusted;
use sampan_types::app::AppKind;
use sampan_types::keys;
use sampan_volumes_backup_core::coverage::UncoveredData;
use sampan_volumes_backup_core::file_snapshot::FileCoverage;
use sampan_volumes_backup_core::images::ImageCoverage;
use sampan_volumes_backup_core::inventory::{Access, Inventory, InventoryFacts};
use sampan_volumes_backup_core::plan::apps;
use sampan_volumes_backup_core::project_files::{ProjectFiles, RecordError, RecordLocation};
use sampan_volumes_backup_core::update::workload;
use sampan_volumes_backup_repository::config::Config;
use sampan_volumes_backup_repository::images::cluster as images;
use serde_json::Value;

use crate::{AppContents, Cluster, ClusterError};

impl Cluster {
    /// `found` is what the project's node has just reported of its files. Without it, their last backup counts.
    pub(crate) async fn inventory(
        &self,
        app: &AppContents,
        found: Option<FileCoverage>,
    ) -> Result<Inventory, ClusterError> {
        let name = &app.app.namespace;
        let mut namespace = Value::Null;
        let mut files = None;
        let mut coverage = found;
        if app.app.kind == AppKind::ComposeProject {
            namespace = self.get_named("Namespace", name).await?.unwrap_or_default();
            files = self.files_at_home(name).await?;
            if coverage.is_none() {
                coverage = Config::load(&self.client).await?.file_status(name).coverage;
            }
        }

        let mut workloads = self.workloads(name).await?;
        workloads.retain(|object| workload::is_top(object) && app.has_pod(object));
        let all = ListParams::default();
        Ok(Inventory::of(&InventoryFacts {
            app,
            workloads: &Vec::from_iter(&workloads),
            namespace: &namespace,
            persistent_volumes: &self.list_json("PersistentVolume", "", &all).await?,
            volumes: &self.volumes().await?,
            files: files.as_ref(),
            coverage: coverage.as_ref(),
            images: &images::facts(&self.client).await?,
        }))
    }

    /// The built and imported images that backups lack, each with a namespace that uses it.
    pub async fn missing_images(
        &self,
    ) -> Result<Vec<(ImageCoverage, UncoveredData)>, ClusterError> {
        let facts = images::facts(&self.client).await?;
        let mut missing = Vec::new();
        for (namespace, used) in images::used(&self.client, &facts).await? {
            for (name, coverage) in facts.coverage_by_name(&used) {
                if let Some(description) = coverage.describe(&name) {
                    let data = UncoveredData {
                        namespace: namespace.clone(),
                        description: format!("in namespace {namespace}, {description}"),
                    };
                    missing.push((coverage, data));
                }
            }
        }
        Ok(missing)
    }

    /// A damaged record covers nothing.
    async fn files_at_home(&self, project: &str) -> Result<Option<ProjectFiles>, ClusterError> {
        let Some(record) = RecordLocation::at_home(&self.client, project).await? else {
            return Ok(None);
        };
        match ProjectFiles::load(&self.client, &record.name).await {
            Err(RecordError::Api(error)) => Err(error.into()),
            loaded => Ok(loaded.unwrap_or_default()),
        }
    }

    /// What backups lack of each Compose project, apart from the writable paths of running Pods, which have lines of their own.
    pub(crate) async fn gaps_of_projects(&self) -> Result<Vec<UncoveredData>, ClusterError> {
        let config = Config::load(&self.client).await?;
        let own = ListParams::labels(keys::COMPOSE_PROJECT.to_owned());
        let mut gaps = Vec::new();
        for namespace in self.list_json("Namespace", "", &own).await? {
            let app = apps::project(&namespace, &[]);
            let name = &app.app.namespace;
            let title = Untrusted::new(&app.title);
            let mut lines = Vec::new();

            let status = config.file_status(name).status;
            if let Some(reason) = status.error.or(status.warning) {
                lines.push(format!(
                    "the files of project {title} are not read at its backups: {}",
                    Untrusted::from_node(&reason)
                ));
            }

            let claims = self.list_json("PersistentVolumeClaim", name, &own).await?;
            let inventory = self
                .inventory(&apps::project(&namespace, &claims), None)
                .await?;
            let has_pods = !self.pods(name).await?.is_empty();
            for (path, item, reason) in inventory.gaps() {
                if !has_pods || item.access != Some(Access::Write) {
                    lines.push(format!(
                        "{} of project {title} is not backed up: {}",
                        Untrusted::new(&path.to_string_lossy()),
                        Untrusted::from_node(reason)
                    ));
                }
            }
            gaps.extend(lines.into_iter().map(|description| UncoveredData {
                namespace: name.clone(),
                description,
            }));
        }
        Ok(gaps)
    }
}
