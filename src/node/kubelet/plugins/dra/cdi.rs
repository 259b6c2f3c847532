//! Copies of the CDI specifications that a driver wrote for a claim.
//!
//! A reboot clears their directory, and drivers read the claim from the API before they write them again. So a node that
//! boots without a server puts the copies back.

use super::Error;
use super::api::Device;
use sampan_pki::files;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

const DIRECTORY: &str = "/var/run/cdi";
const MAX_SPEC_BYTES: u64 = 1 << 20;

/// Their text, by file name.
pub type Specs = BTreeMap<String, String>;

#[derive(Deserialize)]
struct Spec {
    kind: String,
    devices: Vec<SpecDevice>,
}

#[derive(Deserialize)]
struct SpecDevice {
    name: String,
}

/// The specifications that define any of these devices.
pub fn capture(devices: &[Device]) -> Specs {
    let read = |entry: fs::DirEntry| {
        entry
            .metadata()
            .ok()
            .filter(|file| file.is_file() && file.len() <= MAX_SPEC_BYTES)?;
        let text = fs::read_to_string(entry.path()).ok()?;
        let spec: Spec = serde_saphyr::from_str(&text).ok()?;
        let mut ids = spec
            .devices
            .iter()
            .map(|device| format!("{}={}", spec.kind, device.name));
        let is_used = ids.any(|id| {
            devices
                .iter()
                .any(|device| device.cdi_device_ids.contains(&id))
        });
        is_used.then_some((entry.file_name().into_string().ok()?, text))
    };
    fs::read_dir(DIRECTORY)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(read)
        .collect()
}

/// Leaves alone what the driver has written since.
pub fn restore(specs: &Specs) -> Result<(), Error> {
    for (name, text) in specs {
        let path = Path::new(DIRECTORY).join(name);
        if !path.exists() {
            files::write_atomic(&path, text.as_bytes(), files::PRIVATE)?;
        }
    }
    Ok(())
}
