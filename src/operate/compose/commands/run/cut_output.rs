//! Tells which runtimes drop the end of a container's output: what is still buffered when the container exits.

use sampan_api::json::Json as _;
use sampan_message::Untrusted;
use serde_json::Value;

/// The first of these nodes' runtimes that does, as its node names it, and safe to print.
pub(super) fn affected_runtime(nodes: &[Value]) -> Option<String> {
    nodes
        .iter()
        .map(|node| node.text("status.nodeInfo.containerRuntimeVersion"))
        .find(|runtime| is_affected(runtime))
        .map(|runtime| Untrusted::from_node(runtime).to_string())
}

/// containerd mended it in 1.6.22 and 1.7.3. One whose version cannot be read may be older.
fn is_affected(runtime: &str) -> bool {
    let Some(version) = runtime.strip_prefix("containerd://") else {
        return false;
    };
    // Distributions add suffixes that are not SemVer, as in `1.6.20~ds1`.
    let mut numbers = version
        .trim_start_matches('v')
        .split(|char: char| !char.is_ascii_digit())
        .map(|number| number.parse::<u32>().unwrap_or(0));
    let version = [(); 3].map(|()| numbers.next().unwrap_or(0));
    version < [1, 6, 22] || ([1, 7, 0]..[1, 7, 3]).contains(&version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_old_patch_releases_of_containerd_are_affected() {
        for (runtime, expected) in [
            ("containerd://1.5.13", true),
            ("containerd://1.6.20~ds1", true),
            ("containerd://1.6.22", false),
            ("containerd://v1.7.2-k3s1", true),
            ("containerd://1.7.24~ds1", false),
            ("containerd://2.0.0", false),
            ("containerd://unknown", true),
            ("cri-o://1.6.0", false),
            ("", false),
        ] {
            assert_eq!(is_affected(runtime), expected, "{runtime}");
        }
    }
}
