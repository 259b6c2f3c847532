//! The JSON documents of an image archive, with the fields that import needs.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
pub const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
pub const OCI_CONFIG: &str = "application/vnd.oci.image.config.v1+json";
pub const OCI_LAYER: &str = "application/vnd.oci.image.layer.v1.tar";
pub const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
pub const DOCKER_INDEX: &str = "application/vnd.docker.distribution.manifest.list.v2+json";
pub const DOCKER_CONFIG: &str = "application/vnd.docker.container.image.v1+json";
pub const DOCKER_LAYER: &str = "application/vnd.docker.image.rootfs.diff.tar";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    #[serde(default)]
    pub media_type: String,
    pub digest: String,
    pub size: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platform: Option<Platform>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Platform {
    pub architecture: String,
    pub os: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub variant: String,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Index {
    #[serde(default)]
    pub manifests: Vec<Descriptor>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ManifestDocument {
    pub schema_version: u32,
    #[serde(default)]
    pub media_type: String,
    pub config: Descriptor,
    #[serde(default)]
    pub layers: Vec<Descriptor>,
}

/// An image configuration, reduced to the platform and the digests of the uncompressed layers.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct ConfigDocument {
    #[serde(default)]
    pub architecture: String,
    #[serde(default)]
    pub os: String,
    #[serde(default)]
    pub rootfs: RootFs,
}

#[derive(Debug, Clone, Default, Deserialize)]
pub struct RootFs {
    #[serde(default)]
    pub diff_ids: Vec<String>,
}

/// One element of `manifest.json` as `docker save` writes it.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DockerImage {
    pub config: String,
    #[serde(default)]
    pub repo_tags: Option<Vec<String>>,
    #[serde(default)]
    pub layers: Vec<String>,
}

/// This machine's architecture, as OCI platforms name it.
pub fn host_architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        other => other,
    }
}

impl Platform {
    /// How well the platform suits a Linux machine of this architecture: lower is better, and `None` does not run.
    fn rank(&self, architecture: &str) -> Option<u8> {
        if self.os != "linux" || self.architecture != architecture {
            return None;
        }
        match (architecture, self.variant.trim_start_matches('v')) {
            // Our 32-bit ARM nodes are ARMv7, which also runs the code of earlier versions.
            (_, "") | ("arm", "7") | ("arm64", "8" | "8.0") | ("amd64", "1") => Some(0),
            ("arm", "6") => Some(1),
            ("arm", "5") => Some(2),
            ("arm", _) => None,
            // Such as amd64/v3, which only newer CPUs run.
            _ => Some(3),
        }
    }
}

/// The entries of an index that a machine of this architecture can use, the best first, as containerd chooses.
pub fn candidates<'a>(manifests: &'a [Descriptor], architecture: &str) -> Vec<&'a Descriptor> {
    let mut usable = Vec::from_iter(
        manifests
            .iter()
            .filter(|entry| entry.rank(architecture).is_some()),
    );
    usable.sort_by_key(|entry| entry.rank(architecture));
    usable
}

impl Descriptor {
    /// As [`Platform::rank`]. An entry without a platform may suit any machine, and comes last.
    pub(crate) fn rank(&self, architecture: &str) -> Option<u8> {
        let platform = self.platform.as_ref();
        platform.map_or(Some(u8::MAX), |platform| platform.rank(architecture))
    }

    pub fn is_index(&self) -> bool {
        self.media_type == OCI_INDEX || self.media_type == DOCKER_INDEX
    }

    pub fn is_manifest(&self) -> bool {
        self.media_type == OCI_MANIFEST || self.media_type == DOCKER_MANIFEST
    }
}

/// `sha256:…` of bytes in memory.
pub fn digest(bytes: &[u8]) -> String {
    format_digest(&ring::digest::digest(&ring::digest::SHA256, bytes))
}

/// Whether the text is a SHA-256 digest, and therefore safe in a path.
pub fn is_digest(text: &str) -> bool {
    text.strip_prefix("sha256:")
        .is_some_and(|hex| hex.len() == 64 && hex.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

pub(crate) fn format_digest(digest: &ring::digest::Digest) -> String {
    use std::fmt::Write as _;
    let mut text = String::with_capacity(71);
    text.push_str("sha256:");
    for byte in digest.as_ref() {
        // Writing to a String cannot fail.
        write!(text, "{byte:02x}").ok();
    }
    text
}

/// The chain IDs of a stack of layers, which name their snapshots; each depends on all layers below it.
pub fn chain_ids(diff_ids: &[String]) -> Vec<String> {
    let mut chain: Vec<String> = Vec::with_capacity(diff_ids.len());
    for diff_id in diff_ids {
        let next = match chain.last() {
            None => diff_id.clone(),
            Some(parent) => digest(format!("{parent} {diff_id}").as_bytes()),
        };
        chain.push(next);
    }
    chain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_best_variant_comes_first_and_one_for_a_newer_arm_never() {
        let entry = |name: &str| {
            let mut parts = name.split('/').map(str::to_owned);
            let mut next = || parts.next().unwrap_or_default();
            Descriptor {
                digest: name.to_owned(),
                platform: Some(Platform {
                    os: next(),
                    architecture: next(),
                    variant: next(),
                }),
                ..Descriptor::default()
            }
        };
        let index = "linux/amd64/v3 windows/amd64 linux/amd64 linux/arm/v5 linux/arm/v6 linux/arm/v8 linux/arm/v7 linux/arm64/v8";
        let index = Vec::from_iter(index.split(' ').map(entry));
        for (architecture, expected) in [
            ("arm", "linux/arm/v7 linux/arm/v6 linux/arm/v5"),
            ("arm64", "linux/arm64/v8"),
            ("amd64", "linux/amd64 linux/amd64/v3"),
            ("riscv64", ""),
        ] {
            let found = candidates(&index, architecture);
            let found = Vec::from_iter(found.iter().map(|entry| entry.digest.as_str()));
            assert_eq!(found.join(" "), expected);
        }
    }

    #[test]
    fn chain_of_one_is_the_layer_and_of_two_a_digest_of_both() {
        let layers = ["sha256:aa".to_owned(), "sha256:bb".to_owned()];
        let chain = chain_ids(&layers);
        assert_eq!(chain[0], "sha256:aa");
        assert_eq!(chain[1], digest(b"sha256:aa sha256:bb"));
    }

    #[test]
    fn digest_of_nothing_is_the_known_one() {
        assert_eq!(
            digest(b""),
            "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"
        );
    }
}
