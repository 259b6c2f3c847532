//! The signals with which containers want to be stopped. PostgreSQL's image has SIGINT, since SIGTERM waits for all clients.

use std::collections::BTreeMap;
use std::path::Path;

use sampan_cri::runtime::v1::{ImageSpec, ImageStatusRequest, ListContainersRequest};
use sampan_cri::{Error, Images, Runtime};
use serde_json::Value;

/// The images' `STOPSIGNAL`, by container ID.
pub type StopSignals = BTreeMap<String, String>;

/// Asks the runtime at `socket`.
pub async fn read(socket: &Path) -> Result<StopSignals, Error> {
    let channel = sampan_cri::connect(socket).await?;
    let images = Images::new(channel.clone());
    let mut signals = StopSignals::new();
    for container in Runtime::new(channel)
        .list_containers(ListContainersRequest::default())
        .await?
        .containers
    {
        let image = Some(ImageSpec {
            image: container.image_ref,
            ..ImageSpec::default()
        });
        let status = images
            .image_status(ImageStatusRequest {
                image,
                verbose: true,
            })
            .await?;
        let info: Value = status
            .info
            .get("info")
            .and_then(|text| serde_json::from_str(text).ok())
            .unwrap_or_default();
        if let Some(signal) = info["imageSpec"]["config"]["StopSignal"].as_str() {
            signals.insert(container.id, signal.to_owned());
        }
    }
    Ok(signals)
}
