//! Counts the bytes of a remote node's uplink by calendar month.
//!
//! The count is in annotations of the node's Lease, which no other node watches. It includes the last reading of the
//! interface's counter, so it continues over a restart without a file.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use sampan_client::{Client, Error, Patch};
use sampan_util::Shutdown;
use serde_json::json;
use tokio::time::Instant;

use super::lease::NAMESPACE;

const MONTH: &str = "sampan.io/traffic-month";
const BYTES: &str = "sampan.io/traffic-bytes";
const INTERFACE: &str = "sampan.io/traffic-interface";
const BOOT_ID: &str = "sampan.io/traffic-boot-id";
const COUNTER: &str = "sampan.io/traffic-counter";

const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// The first poll waits for the Lease.
const FIRST_POLL: Duration = Duration::from_secs(5);
/// A report is due after this time or this many bytes, which is what a power cut can leave uncounted.
const REPORT_INTERVAL: Duration = Duration::from_secs(3600);
const REPORT_BYTES: u64 = 1_000_000;

/// The bytes that an interface has sent and received since it was created.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Reading {
    boot_id: String,
    interface: String,
    counter: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Traffic {
    /// In UTC, such as `2026-12`.
    pub month: String,
    pub bytes: u64,
    last: Reading,
}

pub fn month_of(time: Timestamp) -> String {
    time.strftime("%Y-%m").to_string()
}

impl Traffic {
    pub fn of(lease: &Lease) -> Option<Self> {
        let annotations = lease.metadata.annotations.as_ref()?;
        let text = |key: &str| annotations.get(key).cloned();
        Some(Self {
            month: text(MONTH)?,
            bytes: text(BYTES)?.parse().ok()?,
            last: Reading {
                boot_id: text(BOOT_ID)?,
                interface: text(INTERFACE)?,
                counter: text(COUNTER)?.parse().ok()?,
            },
        })
    }

    pub fn interface(&self) -> &str {
        &self.last.interface
    }

    fn annotations(&self) -> BTreeMap<&'static str, String> {
        BTreeMap::from([
            (MONTH, self.month.clone()),
            (BYTES, self.bytes.to_string()),
            (BOOT_ID, self.last.boot_id.clone()),
            (INTERFACE, self.last.interface.clone()),
            (COUNTER, self.last.counter.to_string()),
        ])
    }

    /// The count after another reading. A clock that is behind, as after a boot without an RTC, starts no month.
    fn next(before: Option<&Self>, now: Reading, month: String) -> Self {
        let Some(before) = before else {
            // What the counter holds may be from other months.
            return Self {
                month,
                bytes: 0,
                last: now,
            };
        };
        let added = if before.last.boot_id != now.boot_id {
            now.counter
        } else if before.last.interface != now.interface {
            0
        } else {
            // A modem's interface is created anew for each connection.
            let grown = now.counter.checked_sub(before.last.counter);
            grown.unwrap_or(now.counter)
        };
        let carried = if month > before.month {
            0
        } else {
            before.bytes
        };
        Self {
            month: month.max(before.month.clone()),
            bytes: carried.saturating_add(added),
            last: now,
        }
    }
}

/// The interface of the default route with the lowest metric, from the kernel's tables for IPv4 and IPv6.
fn default_interface<'a>(ipv4: &'a str, ipv6: &'a str) -> Option<&'a str> {
    let columns = |line: &'a str| Vec::from_iter(line.split_whitespace());
    let of_ipv4 = ipv4
        .lines()
        .map(columns)
        .filter_map(|route| match route[..] {
            [name, "00000000", _, _, _, _, metric, "00000000", ..] => {
                Some((metric.parse().ok()?, name))
            }
            _ => None,
        });
    let of_ipv6 = ipv6
        .lines()
        .map(columns)
        .filter_map(|route| match route[..] {
            [_, "00", _, _, _, metric, _, _, _, name] if name != "lo" => {
                Some((u32::from_str_radix(metric, 16).ok()?, name))
            }
            _ => None,
        });
    let best: Option<(u32, &str)> = of_ipv4.min().or_else(|| of_ipv6.min());
    best.map(|(_, name)| name)
}

/// The received plus the sent bytes in `/proc/net/dev`.
fn counter(devices: &str, interface: &str) -> Option<u64> {
    let mut rows = devices.lines().filter_map(|line| line.rsplit_once(':'));
    let (_, counters) = rows.find(|(name, _)| name.trim() == interface)?;
    let column = |index| counters.split_whitespace().nth(index)?.parse::<u64>().ok();
    column(0)?.checked_add(column(8)?)
}

/// The name of the interface that leads out of this machine's network.
pub fn uplink() -> Option<String> {
    let table = |path| std::fs::read_to_string(path).unwrap_or_default();
    let ipv4 = table("/proc/thread-self/net/route");
    let ipv6 = table("/proc/thread-self/net/ipv6_route");
    default_interface(&ipv4, &ipv6).map(str::to_owned)
}

fn read() -> Option<Reading> {
    let interface = uplink()?;
    let devices = std::fs::read_to_string("/proc/thread-self/net/dev").ok()?;
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(Reading {
        boot_id: boot_id.trim().to_owned(),
        counter: counter(&devices, &interface)?,
        interface,
    })
}

struct Reporter {
    client: Client,
    node: String,
    count: Option<Traffic>,
    /// When which count was last written.
    reported: Option<(Instant, u64)>,
}

impl Reporter {
    async fn poll(&mut self) -> Result<(), Error> {
        let Some(reading) = read() else {
            return Ok(());
        };
        if self.count.is_none() {
            self.count = Traffic::of(&self.client.get(Some(NAMESPACE), &self.node).await?);
        }
        let count = Traffic::next(self.count.as_ref(), reading, month_of(Timestamp::now()));
        let count = self.count.insert(count);
        let is_due = self.reported.is_none_or(|(at, bytes)| {
            at.elapsed() >= REPORT_INTERVAL || count.bytes.abs_diff(bytes) >= REPORT_BYTES
        });
        if is_due {
            let patch = Patch::Merge(json!({"metadata": {"annotations": count.annotations()}}));
            self.client
                .patch::<Lease>(Some(NAMESPACE), &self.node, &patch)
                .await?;
            self.reported = Some((Instant::now(), count.bytes));
        }
        Ok(())
    }
}

/// Counts and reports until shutdown.
pub async fn run(client: Client, node: String, shutdown: Shutdown) {
    let mut reporter = Reporter {
        client,
        node,
        count: None,
        reported: None,
    };
    let polling = async {
        tokio::time::sleep(FIRST_POLL).await;
        loop {
            if let Err(error) = reporter.poll().await {
                tracing::debug!(%error, "failed to report the uplink's traffic");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        () = polling => {}
        () = shutdown.wait() => {}
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_count_continues_over_reboots_and_starts_again_each_month() {
        let mut count = None;
        for (boot_id, interface, counter, month, expected) in [
            ("a", "eth0", 9000, "2026-11", 0),
            ("a", "eth0", 9100, "2026-11", 100),
            ("b", "eth0", 20, "1970-01", 120),
            ("b", "ppp0", 5000, "2026-11", 120),
            ("b", "ppp0", 3, "2026-11", 123),
            ("b", "ppp0", 10, "2026-12", 7),
        ] {
            let reading = Reading {
                boot_id: boot_id.into(),
                interface: interface.into(),
                counter,
            };
            let next = Traffic::next(count.as_ref(), reading, month.into());
            assert_eq!(next.bytes, expected, "at {counter}");
            let lease = json!({"metadata": {"annotations": next.annotations()}});
            count = Traffic::of(&serde_json::from_value(lease).unwrap());
            assert_eq!(count, Some(next));
        }
    }

    #[test]
    fn the_uplink_is_the_preferred_default_route() {
        let ipv4 = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT
            wwan0 00000000 0100000A 0003 0 0 700 00000000 0 0 0
            eth0 00000000 0101A8C0 0003 0 0 100 00000000 0 0 0
            eth1 0001A8C0 00000000 0001 0 0 0 00FFFFFF 0 0 0";
        let ipv6 = "0 00 0 00 0 ffffffff 1 0 00200200 lo\n0 00 0 00 fe80 00000400 1 0 3 usb0";
        assert_eq!(default_interface(ipv4, ipv6), Some("eth0"));
        assert_eq!(default_interface("", ipv6), Some("usb0"));
        assert_eq!(default_interface("", ""), None);

        let devices = "veth0: 1 0 0 0 0 0 0 0 2 0\n  eth0:300 7 0 0 0 0 0 0 40 5";
        assert_eq!(counter(devices, "eth0"), Some(340));
    }

    #[test]
    fn the_annotations_of_version_0_4_are_read_and_written() {
        let stored = json!({
            "sampan.io/traffic-month": "2026-12",
            "sampan.io/traffic-bytes": "700",
            "sampan.io/traffic-interface": "wwan0",
            "sampan.io/traffic-boot-id": "b",
            "sampan.io/traffic-counter": "9000",
        });
        let lease = json!({"metadata": {"annotations": stored}});
        let traffic = Traffic::of(&serde_json::from_value(lease).unwrap()).unwrap();
        assert_eq!(traffic.bytes, 700);
        assert_eq!(traffic.interface(), "wwan0");
        assert_eq!(json!(traffic.annotations()), stored);
    }
}
