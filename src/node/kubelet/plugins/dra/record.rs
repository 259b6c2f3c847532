//! The on-disk record of a Pod's claims. It is written before a driver is called, so that the claims are unprepared after
//! any restart, even when the Pod and its claims are gone.

use super::api::{Claim, Device};
use super::{Error, cdi, extended};
use k8s_openapi::api::core::v1::{Container, Pod, ResourceClaim};
use sampan_pki::files;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::{fs, io};

const FILE: &str = "resource-claims.json";
const FORMAT: u32 = 1;

/// The share of one driver in one claim.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClaimRecord {
    /// Its name in the Pod's `spec.resourceClaims`; empty for the claim of its extended resources.
    pub pod_claim: String,
    pub claim: Claim,
    pub driver: String,
    /// `None` until the driver has prepared it.
    pub devices: Option<Vec<Device>>,
    pub cdi_specs: cdi::Specs,
}

#[derive(Serialize, Deserialize)]
struct RecordFile {
    format: u32,
    claims: Vec<ClaimRecord>,
}

impl ClaimRecord {
    /// The devices that a container refers to, or that back its extended resources.
    pub fn devices_of<'a>(
        &'a self,
        pod: &'a Pod,
        container: &'a Container,
    ) -> impl Iterator<Item = &'a Device> {
        let requests: Vec<&str> = if self.pod_claim == extended::POD_CLAIM {
            let mappings = extended::mappings(pod).iter();
            mappings
                .filter(|mapping| mapping.container_name == container.name)
                .map(|mapping| mapping.request_name.as_str())
                .collect()
        } else {
            references(container)
                .filter(|reference| reference.name == self.pod_claim)
                .map(|reference| reference.request.as_deref().unwrap_or_default())
                .collect()
        };
        let devices = self.devices.iter().flatten();
        devices.filter(move |device| requests.iter().any(|request| serves(device, request)))
    }
}

/// The entries of a container's `resources.claims`.
pub(super) fn references(container: &Container) -> impl Iterator<Item = &ResourceClaim> {
    container
        .resources
        .iter()
        .flat_map(|resources| resources.claims.iter().flatten())
}

/// An empty name on either side stands for all requests. A subrequest (`gpu/small`) counts as its request.
pub(super) fn serves(device: &Device, request: &str) -> bool {
    let mut names = device.request_names.iter();
    request.is_empty()
        || device.request_names.is_empty()
        || names.any(|name| name.split('/').next() == Some(request))
}

/// Empty if the Pod of this directory has no record.
pub fn load(pod_dir: &Path) -> Result<Vec<ClaimRecord>, Error> {
    let path = pod_dir.join(FILE);
    match fs::read(&path).and_then(|bytes| parse(&bytes)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        loaded => loaded.map_err(|source| Error::File { path, source }),
    }
}

/// For a record that cannot be read, before it is made again. Until then it stays, and protects the Pod's claims.
pub fn copy_aside(pod_dir: &Path, error: &Error) {
    let aside = pod_dir.join(FILE).with_extension("unreadable");
    if let Err(error) = fs::copy(pod_dir.join(FILE), &aside) {
        tracing::warn!(%error, "cannot save the unreadable record");
    }
    tracing::warn!(%error, copy = %aside.display(), "rebuilding a Pod's record of its ResourceClaims from the API");
}

fn parse(bytes: &[u8]) -> io::Result<Vec<ClaimRecord>> {
    match serde_json::from_slice(bytes)? {
        RecordFile {
            format: FORMAT,
            claims,
        } => Ok(claims),
        _ => Err(io::Error::other("its format is unknown")),
    }
}

pub fn save(pod_dir: &Path, claims: &[ClaimRecord]) -> Result<(), Error> {
    let file = RecordFile {
        format: FORMAT,
        claims: claims.to_vec(),
    };
    let json = serde_json::to_vec(&file).unwrap_or_default();
    Ok(files::write_atomic(
        &pod_dir.join(FILE),
        &json,
        files::PRIVATE,
    )?)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn a_container_gets_the_devices_that_it_names_from_a_record_of_format_1() {
        const STORED: &str = r#"{"format":1,"claims":[{"podClaim":"gpus","claim":{"namespace":"n","uid":"u","name":"c"},
            "driver":"gpu.test","cdiSpecs":{"a.json":"{}"},"devices":[
            {"requestNames":["video/small"],"poolName":"p","deviceName":"0","cdiDeviceIds":["gpu.test/gpu=0"],"shareId":null},
            {"requestNames":["compute"],"poolName":"p","deviceName":"1","cdiDeviceIds":[],"shareId":null}]}]}"#;
        let mut records = parse(STORED.as_bytes()).unwrap();
        let pod = json!({"status": {"extendedResourceClaimStatus": {"resourceClaimName": "c",
            "requestMappings": [{"containerName": "a", "resourceName": "gpu.test/gpu", "requestName": "compute"}]}}});
        let pod = serde_json::from_value(pod).unwrap();
        for (reference, expected) in [
            (json!({"name": "gpus"}), "01"),
            (json!({"name": "gpus", "request": "video"}), "0"),
            (json!({"name": "other"}), ""),
        ] {
            let container =
                serde_json::from_value(json!({"resources": {"claims": [reference]}})).unwrap();
            let names = records[0]
                .devices_of(&pod, &container)
                .map(|device| &*device.device_name);
            assert_eq!(String::from_iter(names), expected);
        }

        records[0].pod_claim = extended::POD_CLAIM.to_owned();
        for (name, expected) in [("a", "1"), ("b", "")] {
            let container = serde_json::from_value(json!({"name": name})).unwrap();
            let devices = records[0].devices_of(&pod, &container);
            assert_eq!(
                String::from_iter(devices.map(|device| &*device.device_name)),
                expected
            );
        }
        assert!(parse(br#"{"format":2,"claims":[]}"#).is_err());
    }
}
