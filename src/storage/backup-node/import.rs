//! The task that copies the volume of another provisioner, which a reader Pod has mounted.

use std::path::PathBuf;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::Pod;
use sampan_client::pod;
use sampan_kubelet::dirs::{Dirs, PodDirs};
use sampan_kubelet::volumes::mount::is_mount_point;
use sampan_volumes_backup_core::task::Destination;
use sampan_volumes_backup_core::task::reply::Placed;
use sampan_volumes_backup_core::{Volume, foreign};
use sampan_volumes_backup_repository::NAMESPACE;

use crate::TaskRun;

impl TaskRun<'_> {
    pub(super) async fn import(
        &self,
        name: &str,
        destination: Destination,
    ) -> anyhow::Result<Placed> {
        let mut source = foreign::volume(self.client.get(None, name).await?, &self.worker.name)
            .context("the volume has no claim")?;
        source.path = self.reader_path(&source).await?;
        let reply = self.copy(source.clone(), destination).await?;
        // The empty directory below a mount that has gone would equal its copy.
        self.reader_path(&source).await?;
        Ok(reply)
    }

    /// Where the files of a foreign volume are while its reader runs on this node.
    async fn reader_path(&self, source: &Volume) -> anyhow::Result<PathBuf> {
        let name = foreign::reader_name(&source.claim);
        let reader: Pod = self.worker.node_client.get(Some(NAMESPACE), &name).await?;
        anyhow::ensure!(
            foreign::has_mounted(&reader) && !pod::is_being_deleted(&reader),
            "Pod {NAMESPACE}/{name} has stopped"
        );

        let directories = Dirs::new(&self.worker.settings.agent_dir()).of(&reader);
        for path in mount_points(&directories, &name) {
            if is_mount_point(&path)? {
                return Ok(path);
            }
        }
        foreign::host_path(&source.object).context("the volume is not mounted")
    }
}

/// Where the kubelet mounts the reader's volume, for each type that needs a mount.
fn mount_points(reader: &PodDirs, name: &str) -> [PathBuf; 3] {
    [
        reader.volume("kubernetes.io~csi", name).join("mount"),
        reader.volume("kubernetes.io~nfs", foreign::READER_VOLUME),
        reader.volume("kubernetes.io~local-device", foreign::READER_VOLUME),
    ]
}
