//! The metrics that every Prometheus client library exports for its process, and those of the heap.

use super::family::Family;

/// `USER_HZ`, which Linux fixes for `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;

pub fn render(out: &mut String) {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The second field is the program's name in parentheses, which may contain anything.
    let after_name = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
    let field = |number: usize| -> f64 {
        let text = after_name.split_whitespace().nth(number - 3);
        text.and_then(|text| text.parse().ok()).unwrap_or_default()
    };
    // In kB, unlike the field of `stat`, which counts pages: those have 16 KiB on a Raspberry Pi 5.
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let bytes = |key: &str| -> f64 {
        let value = status.lines().find_map(|line| line.strip_prefix(key));
        let kilobytes = value.and_then(|value| value.trim_end_matches("kB").trim().parse().ok());
        kilobytes.unwrap_or(0.0) * 1024.0
    };
    let open = std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
    for (name, kind, help, value) in [
        (
            "process_cpu_seconds_total",
            "counter",
            "User and system CPU time in seconds.",
            (field(14) + field(15)) / TICKS_PER_SECOND,
        ),
        (
            "process_resident_memory_bytes",
            "gauge",
            "Resident memory in bytes.",
            bytes("VmRSS:"),
        ),
        (
            "sampan_heap_live_bytes",
            "gauge",
            "Bytes that are allocated and not freed.",
            crate::allocator::live_bytes() as f64,
        ),
        (
            "sampan_heap_committed_bytes",
            "gauge",
            "Private memory in bytes, resident or swapped: the heap with its gaps, stacks and relocated data.",
            bytes("RssAnon:") + bytes("VmSwap:"),
        ),
        (
            "process_virtual_memory_bytes",
            "gauge",
            "Virtual memory in bytes.",
            field(23),
        ),
        (
            "process_open_fds",
            "gauge",
            "Open file descriptors.",
            open as f64,
        ),
    ] {
        Family::new(out, name, kind, help).sample(&[], value);
    }
}
