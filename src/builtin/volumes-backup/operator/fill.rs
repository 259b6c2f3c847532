//! Fills a new volume from a directory of this machine, such as a volume of Docker.

use std::path::Path;

use sampan_client::ObjectKey;

use super::{Operator, POLL_INTERVAL};
use crate::fetch::Directory;
use crate::repository::blocking;
use crate::repository::control::{Control, Reserve};
use crate::uses_any;

impl Operator {
    /// Gives an unused `local-path` claim a verified copy of `source`, with its owners. This machine must be `node`.
    pub async fn fill_from_directory(
        &self,
        claim: &ObjectKey,
        node: &str,
        source: &Path,
    ) -> anyhow::Result<()> {
        let volume = self.volume_of(claim).await?;
        anyhow::ensure!(
            volume.node == node
                && !volume.is_static
                && volume.replicated().is_none()
                && volume.path.try_exists()?,
            "claim {} has no local-path volume on this machine",
            claim.name
        );
        let pods = self.pods(&claim.namespace).await?;
        anyhow::ensure!(
            !pods
                .iter()
                .any(|pod| uses_any(pod, std::slice::from_ref(&volume))),
            "a Pod uses claim {}",
            claim.name
        );

        let control = Control::default();
        let observer = control.clone();
        let reserve = Reserve::of(&self.settings);
        let source = source.to_owned();
        let mut copy = std::pin::pin!(blocking(move || {
            let directory = Directory::new(&volume.name, &volume.path);
            if let Some(replaced) =
                directory.copy_from(&source, &volume.node, &reserve, &control)?
            {
                // This removes only an empty directory, which would be listed as unclaimed data.
                drop(std::fs::remove_dir(replaced));
            }
            Ok(())
        }));
        loop {
            match tokio::time::timeout(POLL_INTERVAL * 5, &mut copy).await {
                Ok(result) => return result,
                Err(_) => self.console.progress(&observer.progress()),
            }
        }
    }
}
