//! The table of `sampan compose ps`. Pure.

use sampan_compose::commands::{ContainerRow, ContainerState};
use sampan_message::Untrusted;

use crate::print;

const MAX_WIDTH: usize = 100;
const GAP: usize = 3;
const ELLIPSIS: &str = "...";
const SERVICE: usize = 0;
const IMAGE: usize = 1;
const NODE: usize = 4;
/// The columns that may be cut, in that order, each with the width that it keeps.
const CUTS: [(usize, usize); 6] = [
    (IMAGE, 20),
    (NODE, 12),
    (SERVICE, 20),
    (IMAGE, 8),
    (NODE, 6),
    (SERVICE, 8),
];

/// Returns the table with every column in full, or else one that fits a terminal.
pub(super) fn table(rows: Vec<ContainerRow>, is_whole: bool) -> Vec<String> {
    let header = [
        "NAME", "SERVICE", "IMAGE", "STATUS", "RESTARTS", "NODE", "PORTS",
    ];
    let mut table = vec![header.map(str::to_owned)];
    for row in rows {
        let status = match (row.state, row.health) {
            (ContainerState::Exited, _) => format!("exited ({})", row.exit_code),
            (state, "") => state.to_string(),
            (state, health) => format!("{state} ({health})"),
        };
        let cells = [
            row.name,
            row.service,
            row.image,
            status,
            row.restarts.to_string(),
            row.node,
            row.ports,
        ];
        table.push(cells.map(|cell| Untrusted::new(&cell).to_string()));
    }
    if is_whole {
        print::table(&table)
    } else {
        print::table(&fitted(table))
    }
}

/// Leaves out the Pod's name and the digest, gives each port a line, and cuts the names that are still too long.
fn fitted(whole: Vec<[String; 7]>) -> Vec<[String; 6]> {
    let mut table = Vec::new();
    for [_, service, image, status, restarts, node, ports] in whole {
        let image = image.split('@').next().unwrap_or_default().to_owned();
        let mut ports = ports
            .split(", ")
            .map(|port| port.strip_prefix("0.0.0.0:").unwrap_or(port).to_owned());
        let first = ports.next().unwrap_or_default();
        table.push([service, image, status, restarts, node, first]);
        table.extend(ports.map(|port| ["", "", "", "", "", &port].map(str::to_owned)));
    }

    for (column, min_width) in CUTS {
        let width = |column: usize| table.iter().map(|row| row[column].len()).max();
        let widths = Vec::from_iter((0..6).filter_map(width));
        let total = widths.iter().sum::<usize>() + GAP * (widths.len() - 1);
        let excess = total.saturating_sub(MAX_WIDTH);
        let limit = widths[column].saturating_sub(excess).max(min_width);
        for row in &mut table {
            cut_start(&mut row[column], limit);
        }
    }
    table
}

/// Keeps the end, which has an image's name and tag, and mostly tells services and nodes apart.
fn cut_start(cell: &mut String, max_bytes: usize) {
    if cell.len() > max_bytes {
        let start = cell.ceil_char_boundary(cell.len() + ELLIPSIS.len() - max_bytes);
        cell.replace_range(..start, ELLIPSIS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(service: &str, image: &str, node: &str, ports: &str) -> Vec<String> {
        let status = "running (unhealthy)";
        let row = ["pod-1", service, image, status, "12345678", node, ports];
        print::table(&fitted(vec![row.map(str::to_owned)]))
    }

    #[test]
    fn a_table_that_fits_loses_only_the_digest() {
        let image = format!("redis:7@sha256:{}", "a".repeat(64));
        assert_eq!(
            lines("db", &image, "pi", "0.0.0.0:6379->6379/tcp"),
            ["db   redis:7   running (unhealthy)   12345678   pi   6379->6379/tcp"]
        );
    }

    #[test]
    fn long_names_are_cut_and_no_port_is_lost() {
        let image = "registry.example/immich-app/immich-machine-learning:v1.2";
        let ports = "0.0.0.0:53->53/udp, 192.168.100.200:65000->65000/tcp";
        for service in ["learning", &"s".repeat(63)] {
            let lines = lines(service, image, "raspberrypi-in-the-cellar", ports);
            assert!(lines.iter().all(|line| line.len() <= 100), "{lines:#?}");
            assert!(lines[0].contains(":v1.2 ") && lines[0].ends_with(" 53->53/udp"));
            assert_eq!(lines[1].trim(), "192.168.100.200:65000->65000/tcp");
        }
    }
}
