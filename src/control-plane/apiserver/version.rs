//! `/version`.

use serde_json::{Value, json};

pub const MAJOR: &str = "1";
pub const MINOR: u32 = sampan_api::kubernetes_version!(minor);
/// The served Kubernetes version, with Sampan's version as build metadata.
pub const GIT_VERSION: &str = sampan_api::kubernetes_version!(full);

pub fn document() -> Value {
    let platform = format!(
        "linux/{}",
        match std::env::consts::ARCH {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        }
    );
    json!({
        "major": MAJOR,
        "minor": MINOR.to_string(),
        "emulationMajor": MAJOR,
        "emulationMinor": MINOR.to_string(),
        "minCompatibilityMajor": "1",
        "minCompatibilityMinor": (MINOR - 1).to_string(),
        "gitVersion": GIT_VERSION,
        "gitCommit": "unknown",
        "gitTreeState": "clean",
        "buildDate": "1970-01-01T00:00:00Z",
        "goVersion": "none",
        "compiler": "rustc",
        "platform": platform,
    })
}
