//! Puts fetched data in the place of a volume.

use anyhow::Context as _;
use sampan_client::Client;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::plan::source::Source;
use sampan_volumes_backup_core::task::Destination;
use sampan_volumes_backup_core::task::reply::Placed;

use crate::{AppContents, Dialog, RestoredVolume, Tasks};

pub(crate) async fn install(
    client: &Client,
    tasks: &Tasks,
    dialog: &Dialog,
    node: &str,
    destination: &Destination,
    source: &Source,
    app: Option<&AppContents>,
) -> anyhow::Result<RestoredVolume> {
    let action = source.install_action(destination.clone());
    let Placed { path, replaced } = tasks.run(node, action).await?;
    let path = path.filter(|path| {
        sampan_volumes::local_storage::directory::belongs_to(path, &destination.volume)
    });
    let known = Volume::get(client, &destination.volume)
        .await?
        .filter(|volume| volume.is_static || (volume.replicated().is_some() && path.is_none()));
    Ok(RestoredVolume {
        claim: destination.claim_name(),
        node: node.to_owned(),
        path: known
            .map(|volume| volume.path)
            .or(path)
            .with_context(|| format!("node {node} reports an invalid directory"))?
            .display()
            .to_string(),
        snapshot: source.snapshot().cloned(),
        source: dialog.describe(source, app),
        damage: None,
        replaced: replaced.map(|path| format!("{node}:{}", path.display())),
    })
}
