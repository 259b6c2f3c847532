//! The series of CoreDNS that its dashboards read. Counting a query takes no lock and allocates nothing.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use sampan_util::metrics::family::{Family, Histogram};

use crate::message::DnsTransport;

const HEADER_BYTES: usize = 12;
const SECONDS: &[f64; 16] = &[
    0.00025, 0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024,
    2.048, 4.096, 8.192,
];
const BYTES: &[f64; 10] = &[
    100.0, 200.0, 300.0, 400.0, 511.0, 1023.0, 2047.0, 4095.0, 16000.0, 64000.0,
];

/// In these two tables the last entry stands for all other codes.
#[rustfmt::skip]
const TYPES: [(u16, &str); 11] = [
    (1, "A"), (28, "AAAA"), (5, "CNAME"), (65, "HTTPS"), (15, "MX"), (2, "NS"), (12, "PTR"), (6, "SOA"), (33, "SRV"), (16, "TXT"),
    (0, "other"),
];
#[rustfmt::skip]
const RCODES: [(u16, &str); 7] = [
    (0, "NOERROR"), (1, "FORMERR"), (2, "SERVFAIL"), (3, "NXDOMAIN"), (4, "NOTIMP"), (5, "REFUSED"), (15, "other"),
];

pub static METRICS: Metrics = Metrics::new();

struct TransportMetrics {
    requests: [AtomicU64; TYPES.len()],
    request_bytes: Histogram<10>,
    response_bytes: Histogram<10>,
}

pub struct Metrics {
    udp: TransportMetrics,
    tcp: TransportMetrics,
    responses: [AtomicU64; RCODES.len()],
    durations: Histogram<16>,
    cached_answers: AtomicU64,
    cached_denials: AtomicU64,
    cache_misses: AtomicU64,
}

impl TransportMetrics {
    const fn new() -> Self {
        Self {
            requests: [const { AtomicU64::new(0) }; TYPES.len()],
            request_bytes: Histogram::new(BYTES),
            response_bytes: Histogram::new(BYTES),
        }
    }
}

impl Metrics {
    const fn new() -> Self {
        Self {
            udp: TransportMetrics::new(),
            tcp: TransportMetrics::new(),
            responses: [const { AtomicU64::new(0) }; RCODES.len()],
            durations: Histogram::new(SECONDS),
            cached_answers: AtomicU64::new(0),
            cached_denials: AtomicU64::new(0),
            cache_misses: AtomicU64::new(0),
        }
    }

    pub(crate) fn answered(&self, via: DnsTransport, query: &[u8], reply: &[u8], took: Duration) {
        let transport = match via {
            DnsTransport::Udp => &self.udp,
            DnsTransport::Tcp => &self.tcp,
        };
        add(&transport.requests[index(&TYPES, query_type(query))]);
        transport.request_bytes.observe_count(query.len() as u64);
        transport.response_bytes.observe_count(reply.len() as u64);

        add(&self.responses[index(&RCODES, rcode(reply))]);
        self.durations.observe(took);
    }

    pub(crate) fn cache_hit(&self, reply: &[u8]) {
        match reply.get(6..8) {
            Some([0, 0]) => add(&self.cached_denials),
            _ => add(&self.cached_answers),
        }
    }

    pub(crate) fn cache_miss(&self) {
        add(&self.cache_misses);
    }

    /// Nothing until the first query, so that a node with another DNS server has no such series.
    pub fn render(&self, out: &mut String) {
        if self.durations.count() == 0 {
            return;
        }
        let transports = [
            (r#"proto="udp",zone=".""#, &self.udp),
            (r#"proto="tcp",zone=".""#, &self.tcp),
        ];

        let help = "Queries that were answered, by protocol and type.";
        let mut family = Family::new(out, "coredns_dns_requests_total", "counter", help);
        for (labels, transport) in transports {
            for ((_, name), count) in TYPES.iter().zip(&transport.requests) {
                family.series(&format!(r#"{labels},type="{name}""#), read(count));
            }
        }
        let help = "Responses by code.";
        let mut family = Family::new(out, "coredns_dns_responses_total", "counter", help);
        for ((_, name), count) in RCODES.iter().zip(&self.responses) {
            family.sample(&[("rcode", name), ("zone", ".")], read(count));
        }

        let name = "coredns_dns_request_duration_seconds";
        Family::new(out, name, "histogram", "Time to answer a query.")
            .histogram(r#"zone=".""#, &self.durations);
        let name = "coredns_dns_request_size_bytes";
        let mut family = Family::new(out, name, "histogram", "Size of the queries.");
        for (labels, transport) in transports {
            family.histogram(labels, &transport.request_bytes);
        }
        let name = "coredns_dns_response_size_bytes";
        let mut family = Family::new(out, name, "histogram", "Size of the responses.");
        for (labels, transport) in transports {
            family.histogram(labels, &transport.response_bytes);
        }

        let help = "Queries that were answered from a cache.";
        let mut family = Family::new(out, "coredns_cache_hits_total", "counter", help);
        family.sample(&[("type", "success")], read(&self.cached_answers));
        family.sample(&[("type", "denial")], read(&self.cached_denials));
        let help = "Queries that went to an upstream resolver.";
        Family::new(out, "coredns_cache_misses_total", "counter", help)
            .sample(&[], read(&self.cache_misses));
    }
}

fn add(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

fn read(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}

fn index(table: &[(u16, &str)], code: Option<u16>) -> usize {
    let found = table.iter().position(|(one, _)| Some(*one) == code);
    found.unwrap_or(table.len() - 1)
}

fn rcode(reply: &[u8]) -> Option<u16> {
    reply.get(3).map(|flags| u16::from(flags & 0xf))
}

/// Read from the bytes, because a repeated query is never parsed.
fn query_type(query: &[u8]) -> Option<u16> {
    let mut rest = query.get(HEADER_BYTES..)?;
    loop {
        match *rest {
            [0, high, low, ..] => return Some(u16::from_be_bytes([high, low])),
            [length @ 1..64, ..] => rest = rest.get(usize::from(length) + 1..)?,
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_are_counted_by_type_code_and_size() {
        let query = b"\0\0\x01\0\0\x01\0\0\0\0\0\0\x03web\x05local\0\0\x1c\0\x01";
        let no_such_name = b"\0\0\x81\x83\0\x01\0\0\0\0\0\0";
        let (metrics, mut text) = (Metrics::new(), String::new());
        metrics.render(&mut text);
        assert_eq!(text, "");

        let took = Duration::from_millis(3);
        metrics.answered(DnsTransport::Udp, query, no_such_name, took);
        metrics.answered(DnsTransport::Tcp, &query[..15], no_such_name, took);
        metrics.cache_hit(no_such_name);
        metrics.render(&mut text);
        for line in [
            r#"coredns_dns_requests_total{proto="udp",zone=".",type="AAAA"} 1"#,
            r#"coredns_dns_requests_total{proto="tcp",zone=".",type="other"} 1"#,
            r#"coredns_dns_responses_total{rcode="NXDOMAIN",zone="."} 2"#,
            r#"coredns_dns_request_duration_seconds_bucket{zone=".",le="0.002"} 0"#,
            r#"coredns_dns_request_duration_seconds_bucket{zone=".",le="0.004"} 2"#,
            r#"coredns_dns_request_size_bytes_sum{proto="udp",zone="."} 27"#,
            r#"coredns_cache_hits_total{type="denial"} 1"#,
        ] {
            assert!(text.lines().any(|one| one == line), "{line} in {text}");
        }
    }
}
