//! The conntrack table size and timeouts. The values are kube-proxy's defaults.

use sampan_host::{Error, Journal, sysctl};

const SYSCTL_PREFIX: &str = "net.netfilter";
/// An expired conntrack entry is no longer translated. Servers may keep a half-closed connection
/// open for long, and the kernel's default of a minute would cut it off.
const CLOSE_WAIT_SECS: u64 = 3600;
const ESTABLISHED_SECS: u64 = 24 * 3600;
const MIN_ENTRIES: u64 = 128 * 1024;
const PER_PROCESSOR: u64 = 32 * 1024;
const MAX_ENTRIES: u64 = 1024 * 1024;

/// (setting, value, whether a higher one stays)
fn settings(processors: u64) -> [(&'static str, u64, bool); 3] {
    let most = (processors * PER_PROCESSOR).clamp(MIN_ENTRIES, MAX_ENTRIES);
    [
        (
            "nf_conntrack_tcp_timeout_close_wait",
            CLOSE_WAIT_SECS,
            false,
        ),
        (
            "nf_conntrack_tcp_timeout_established",
            ESTABLISHED_SECS,
            false,
        ),
        ("nf_conntrack_max", most, true),
    ]
}

fn is_enough(current: &str, wanted: u64, higher_stays: bool) -> bool {
    let current = current.parse::<u64>();
    current.is_ok_and(|current| current == wanted || higher_stays && current > wanted)
}

/// Best effort: Services work without these sysctls, and a container may lack permission to set
/// them.
pub(crate) fn set(journal: &Journal) {
    let processors = std::thread::available_parallelism().map_or(1, |count| count.get() as u64);
    for (name, value, higher_stays) in settings(processors) {
        let key = format!("{SYSCTL_PREFIX}.{name}");
        let set = || -> Result<(), Error> {
            let current = sysctl::read(&key).unwrap_or_default();
            if is_enough(&current, value, higher_stays) {
                return Ok(());
            }
            sysctl::set(journal, &key, &value.to_string())
        };
        if let Err(error) = set() {
            tracing::debug!(%error, "connections are tracked as the kernel does by itself");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_of_connections_grows_with_the_machine_and_never_shrinks() {
        let most = |processors| settings(processors)[2].1;
        assert_eq!([1, 8, 1000].map(most), [131_072, 262_144, 1_048_576]);
        assert!(is_enough("262144", 131_072, true) && is_enough("3600", 3600, false));
        assert!(!is_enough("65536", 131_072, true) && !is_enough("432000", 86_400, false));
        assert!(!is_enough("", 3600, false));
    }
}
