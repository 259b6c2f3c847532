//! Counts the bytes of a remote node's uplink by calendar month.
//!
//! The count is in annotations of the node's Lease, which no other node watches. It includes the last reading of the
//! interface's counter, so it continues over a restart without a file.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use sampan_client::traffic::Cause;
use sampan_client::{Client, Error, Patch};
use sampan_types::keys::{self, TRAFFIC_BYTES};
use sampan_util::Shutdown;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::Instant;

use super::lease::NAMESPACE;

const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// The first poll waits for the Lease, and is repeated at this interval until it gets it.
const FIRST_POLL: Duration = Duration::from_secs(5);
/// A report is due after this time or this many bytes, which is what a power cut can leave uncounted.
const REPORT_INTERVAL: Duration = Duration::from_secs(3600);
const REPORT_BYTES: u64 = 1_000_000;
/// A clock that shows an earlier month for this many polls is believed. After a boot, NTP corrects it sooner.
const POLLS_TO_GO_BACK: u32 = 5;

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
    /// The part of `bytes` that went to the servers. Version 0.4.0 reports none.
    pub causes: BTreeMap<Cause, u64>,
    last: Reading,
}

pub fn month_of(time: Timestamp) -> String {
    time.strftime("%Y-%m").to_string()
}

/// The node's `--link-allowance` in bytes.
pub fn allowance_of(lease: &Lease) -> Option<u64> {
    let annotations = lease.metadata.annotations.as_ref()?;
    annotations.get(keys::TRAFFIC_ALLOWANCE)?.parse().ok()
}

fn key_of(cause: Cause) -> String {
    format!("{TRAFFIC_BYTES}-{}", cause.key())
}

impl Traffic {
    pub fn of(lease: &Lease) -> Option<Self> {
        let annotations = lease.metadata.annotations.as_ref()?;
        let text = |key: &str| annotations.get(key).cloned();
        let count_of = |cause| Some((cause, text(&key_of(cause))?.parse().ok()?));
        Some(Self {
            causes: Cause::ALL.into_iter().filter_map(count_of).collect(),
            month: text(keys::TRAFFIC_MONTH)?,
            bytes: text(TRAFFIC_BYTES)?.parse().ok()?,
            last: Reading {
                boot_id: text(keys::TRAFFIC_BOOT_ID)?,
                interface: text(keys::TRAFFIC_INTERFACE)?,
                counter: text(keys::TRAFFIC_COUNTER)?.parse().ok()?,
            },
        })
    }

    pub fn interface(&self) -> &str {
        &self.last.interface
    }

    fn annotations(&self) -> BTreeMap<String, String> {
        let totals = [
            (keys::TRAFFIC_MONTH, self.month.clone()),
            (TRAFFIC_BYTES, self.bytes.to_string()),
            (keys::TRAFFIC_BOOT_ID, self.last.boot_id.clone()),
            (keys::TRAFFIC_INTERFACE, self.last.interface.clone()),
            (keys::TRAFFIC_COUNTER, self.last.counter.to_string()),
        ];
        let causes = self.causes.iter();
        let causes = causes.map(|(cause, bytes)| (key_of(*cause), bytes.to_string()));
        let totals = totals.map(|(key, value)| (key.to_owned(), value));
        causes.chain(totals).collect()
    }

    /// A count that begins at `last`.
    fn empty(month: String, last: Reading) -> Self {
        Self {
            month,
            bytes: 0,
            causes: Cause::ALL.map(|cause| (cause, 0)).into(),
            last,
        }
    }

    fn add(&mut self, bytes: u64, causes: &BTreeMap<Cause, u64>) {
        self.bytes = self.bytes.saturating_add(bytes);
        for (cause, bytes) in causes {
            let count = self.causes.entry(*cause).or_default();
            *count = count.saturating_add(*bytes);
        }
    }
}

impl Reading {
    fn bytes_since(&self, before: &Self) -> u64 {
        if before.boot_id != self.boot_id {
            self.counter
        } else if before.interface != self.interface {
            0
        } else {
            // A modem's interface is created anew for each connection.
            let grown = self.counter.checked_sub(before.counter);
            grown.unwrap_or(self.counter)
        }
    }
}

/// Keeps the count in the right month, whatever the clock does. Pure.
#[derive(Default)]
struct Meter {
    count: Option<Traffic>,
    /// The count that a later month has replaced. It continues if that was a jump of the clock.
    replaced: Option<Traffic>,
    /// For how many polls the clock has shown an earlier month than the count.
    polls_behind: u32,
}

impl Meter {
    /// Adds a reading, and the bytes by cause since the last one.
    fn record(
        &mut self,
        reading: Reading,
        causes: &BTreeMap<Cause, u64>,
        now: Timestamp,
    ) -> &Traffic {
        let month = month_of(now);
        let Some(mut count) = self.count.take() else {
            // What the counter holds may be from other months.
            return self.count.insert(Traffic::empty(month, reading));
        };

        // A board without an RTC boots in 1970.
        let is_plausible = SystemTime::from(now) >= sampan_util::clock::first_release();
        let is_behind = is_plausible && month < count.month;
        self.polls_behind = if is_behind { self.polls_behind + 1 } else { 0 };
        if month > count.month {
            let next = Traffic::empty(month, count.last.clone());
            self.replaced = Some(std::mem::replace(&mut count, next));
        } else if let Some(earlier) = self.replaced.take_if(|earlier| earlier.month == month) {
            count.add(earlier.bytes, &earlier.causes);
            count.month = month;
        } else if self.polls_behind >= POLLS_TO_GO_BACK {
            count.month = month;
        }

        count.add(reading.bytes_since(&count.last), causes);
        count.last = reading;
        self.count.insert(count)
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

/// Where a node's count goes.
pub struct Destinations {
    pub client: Client,
    pub node: String,
    /// Reported beside the count.
    pub allowance: Option<u64>,
    /// Gets the month's bytes at each poll.
    pub monthly_bytes: watch::Sender<Option<u64>>,
}

struct Reporter {
    to: Destinations,
    meter: Meter,
    has_read_lease: bool,
    /// When which count was last written.
    reported: Option<(Instant, Traffic)>,
}

impl Reporter {
    async fn poll(&mut self) -> Result<(), Error> {
        let Destinations { client, node, .. } = &self.to;
        if !self.has_read_lease {
            self.meter.count = Traffic::of(&client.get(Some(NAMESPACE), node).await?);
            self.has_read_lease = true;
        }
        let Some(reading) = read() else {
            let stored = self.meter.count.as_ref().map_or(0, |count| count.bytes);
            self.to.monthly_bytes.send_replace(Some(stored));
            return Ok(());
        };
        let causes = Cause::ALL.map(|cause| (cause, cause.take())).into();
        let count = self.meter.record(reading, &causes, Timestamp::now());
        self.to.monthly_bytes.send_replace(Some(count.bytes));

        let is_due = self.reported.as_ref().is_none_or(|(at, reported)| {
            at.elapsed() >= REPORT_INTERVAL
                // The very first report is empty, and would stand for an hour.
                || reported.bytes == 0
                || count.month != reported.month
                || count.bytes.abs_diff(reported.bytes) >= REPORT_BYTES
        });
        if is_due {
            let mut annotations = json!(count.annotations());
            annotations[keys::TRAFFIC_ALLOWANCE] =
                json!(self.to.allowance.map(|bytes| bytes.to_string()));
            let patch = Patch::Merge(json!({"metadata": {"annotations": annotations}}));
            client.patch::<Lease>(Some(NAMESPACE), node, &patch).await?;
            self.reported = Some((Instant::now(), count.clone()));
        }
        Ok(())
    }
}

/// Counts and reports until shutdown.
pub async fn run(to: Destinations, shutdown: Shutdown) {
    let mut reporter = Reporter {
        to,
        meter: Meter::default(),
        has_read_lease: false,
        reported: None,
    };
    let polling = async {
        tokio::time::sleep(FIRST_POLL).await;
        loop {
            if let Err(error) = reporter.poll().await {
                tracing::debug!(%error, "failed to report the uplink's traffic");
            }
            let pause = if reporter.has_read_lease {
                POLL_INTERVAL
            } else {
                FIRST_POLL
            };
            tokio::time::sleep(pause).await;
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

    /// Records a reading, and one byte of heartbeats.
    fn record(meter: &mut Meter, [boot_id, interface, month]: [&str; 3], counter: u64) -> Traffic {
        let reading = Reading {
            boot_id: boot_id.into(),
            interface: interface.into(),
            counter,
        };
        let now = format!("{month}-15T00:00:00Z").parse().unwrap();
        let causes = BTreeMap::from([(Cause::Heartbeats, 1)]);
        meter.record(reading, &causes, now).clone()
    }

    #[test]
    fn the_count_continues_over_reboots_and_starts_again_each_month() {
        let mut count = None;
        for (boot_id, interface, counter, month, expected) in [
            ("a", "eth0", 9000, "2026-11", [0, 0]),
            ("a", "eth0", 9100, "2026-11", [100, 1]),
            ("b", "eth0", 20, "1970-01", [120, 2]),
            ("b", "ppp0", 5000, "2026-11", [120, 3]),
            ("b", "ppp0", 3, "2026-11", [123, 4]),
            ("b", "ppp0", 10, "2026-12", [7, 1]),
        ] {
            let mut meter = Meter {
                count,
                ..Meter::default()
            };
            let next = record(&mut meter, [boot_id, interface, month], counter);
            let found = [next.bytes, next.causes[&Cause::Heartbeats]];
            assert_eq!(found, expected, "at {counter}");
            let lease = json!({"metadata": {"annotations": next.annotations()}});
            count = Traffic::of(&serde_json::from_value(lease).unwrap());
            assert_eq!(count, Some(next));
        }
    }

    #[test]
    fn a_jump_of_the_clock_neither_freezes_the_month_nor_loses_its_count() {
        // Each poll adds one byte. The first month is that of a stored count of 100.
        let then = |first: &'static str, month: &'static str, polls: usize| {
            [vec![first], vec![month; polls]].concat()
        };
        for (months, expected) in [
            (vec!["2026-11", "2031-01", "2026-11"], ("2026-11", 102)),
            (
                vec!["2026-11", "2031-01", "2026-11", "2026-12"],
                ("2026-12", 1),
            ),
            (
                vec!["2026-12", "2026-11", "2026-11", "2026-12"],
                ("2026-12", 103),
            ),
            (then("2031-01", "2026-11", 5), ("2026-11", 105)),
            (then("2026-11", "1970-01", 9), ("2026-11", 109)),
        ] {
            let mut meter = Meter::default();
            record(&mut meter, ["a", "eth0", months[0]], 0);
            let mut count = record(&mut meter, ["a", "eth0", months[0]], 100);
            for (month, counter) in months[1..].iter().zip(101..) {
                count = record(&mut meter, ["a", "eth0", month], counter);
            }
            assert_eq!((count.month.as_str(), count.bytes), expected, "{months:?}");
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
