//! Parsers for option values. Errors say what is allowed; the caller adds the option's name.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use ipnet::IpNet;
use sampan_util::duration::Syntax;

use crate::settings::Taint;

/// The validity of the cluster's CAs: no certificate may outlive its issuer.
const MAX_VALIDITY: Duration = Duration::from_secs(3650 * 86_400);
const MIN_VALIDITY: Duration = Duration::from_secs(10);
/// The max length of a label value, since the name is used for `kubernetes.io/hostname`.
const LONGEST_NODE_NAME: usize = 63;
/// A DNS name has at most 253 characters, of which a Service's name and namespace take up to 132.
const LONGEST_DOMAIN: usize = 120;
/// The max lengths of a DNS name and label.
const MAX_NAME_LENGTH: usize = 253;
const LONGEST_LABEL: usize = 63;
/// A smaller range cannot hold the `kubernetes` Service, cluster DNS and one more.
const MIN_HOST_BITS: u8 = 3;

/// Ranges that no Pod, Service or machine can use.
const UNUSABLE: &[(&str, &str)] = &[
    ("0.0.0.0/8", "this network"),
    ("127.0.0.0/8", "loopback"),
    ("169.254.0.0/16", "link-local"),
    ("224.0.0.0/4", "multicast"),
    ("240.0.0.0/4", "reserved"),
    ("::/127", "unspecified and loopback"),
    ("::ffff:0:0/96", "IPv4-mapped IPv6"),
    ("fe80::/10", "link-local"),
    ("ff00::/8", "multicast"),
];

/// The API server's default port.
const API_PORT: u16 = 6443;

/// Ports that the node and server components listen on.
const OWN_PORTS: &[(u16, &str)] = &[
    (10248, "the kubelet's health endpoint"),
    (10249, "kube-proxy"),
    (10250, "the kubelet"),
    (10256, "kube-proxy"),
    (10257, "the controller manager"),
    (10259, "the scheduler"),
];

pub(crate) fn set(field: &mut PathBuf, value: &str) -> Result<(), String> {
    *field = PathBuf::from(non_empty(value)?);
    Ok(())
}

pub(crate) fn non_empty(value: &str) -> Result<String, String> {
    if value.is_empty() {
        return Err("expected a value, got an empty one".to_owned());
    }
    Ok(value.to_owned())
}

fn parse<T: FromStr>(value: &str, expected: &str) -> Result<T, String> {
    value.parse().map_err(|_| format!("expected {expected}"))
}

/// A dedicated directory: everything in it may be deleted.
pub(crate) fn data_dir(value: &str) -> Result<PathBuf, String> {
    let path = PathBuf::from(non_empty(value)?);
    match path.file_name() {
        Some(_) => Ok(path),
        None => Err("expected a dedicated directory, such as /var/lib/sampan".to_owned()),
    }
}

/// A directory that means the same on every node, whatever its working directory.
pub(crate) fn absolute_directory(value: &str) -> Result<PathBuf, String> {
    let path = PathBuf::from(non_empty(value)?);
    let climbs = path.components().any(|part| part.as_os_str() == "..");
    match path.is_absolute() && path.file_name().is_some() && !climbs {
        true => Ok(path.components().collect()),
        false => Err("expected an absolute path without .., such as /mnt/ssd/volumes".to_owned()),
    }
}

// === addresses and ports ===

/// An address to listen on: unicast or unspecified.
pub(crate) fn any_address(value: &str) -> Result<IpAddr, String> {
    let address: IpAddr = parse(value, "an IP address")?;
    if address.is_unspecified() {
        return Ok(address);
    }
    unicast_address(value)
}

/// A unicast address.
pub(crate) fn unicast_address(value: &str) -> Result<IpAddr, String> {
    let address: IpAddr = parse(value, "an IP address")?;
    let plain = address.to_canonical();
    let what = if plain.is_unspecified() {
        "the unspecified address"
    } else if plain.is_multicast() {
        "a multicast address"
    } else if plain == Ipv4Addr::BROADCAST {
        "the broadcast address"
    } else if plain != address {
        return Err(format!("expected an IP address in canonical form: {plain}"));
    } else {
        return Ok(address);
    };
    Err(format!("this is {what}; expected a unicast IP address"))
}

/// An address at which other nodes and Pods can reach a node.
pub(crate) fn node_address(value: &str) -> Result<IpAddr, String> {
    let address = unicast_address(value)?;
    let what = if address.is_loopback() {
        "a loopback address"
    } else if is_link_local(address) {
        "a link-local address"
    } else {
        return Ok(address);
    };
    Err(format!(
        "this is {what}, which other machines cannot reach; expected an address of this machine in your network"
    ))
}

/// `FIRST-LAST`, one address, or a CIDR. An IPv4 CIDR loses the addresses that end in .0 and .255 at its edges.
pub(crate) fn address_range(value: &str) -> Result<std::ops::RangeInclusive<IpAddr>, String> {
    let (first, last) = match (value.parse::<IpNet>(), value.split_once('-')) {
        (Ok(IpNet::V4(range)), _) => {
            let (first, last) = (range.network().to_bits(), range.broadcast().to_bits());
            let first = first + u32::from(first & 0xff == 0 && first < last);
            let last = last - u32::from(last & 0xff == 0xff && first < last);
            (IpAddr::V4(first.into()), IpAddr::V4(last.into()))
        }
        (Ok(range), _) => (range.network(), range.broadcast()),
        (_, ends) => {
            let (first, last) = ends.unwrap_or((value, value));
            let expected = "a range such as 192.168.1.240-192.168.1.250 or 192.168.1.240/28";
            (
                parse(first.trim(), expected)?,
                parse(last.trim(), expected)?,
            )
        }
    };
    for end in [first, last] {
        node_address(&end.to_string()).map_err(|_| format!("{end} cannot be used on a network"))?;
    }
    if first.is_ipv4() != last.is_ipv4() || first > last {
        return Err("expected two addresses of one family, the lower one first".to_owned());
    }
    Ok(first..=last)
}

fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    }
}

/// A range for Pods or Services.
pub(crate) fn net(value: &str) -> Result<IpNet, String> {
    let range: IpNet = parse(value, "a CIDR such as 10.42.0.0/16")?;
    let host_bits = range.max_prefix_len() - range.prefix_len();
    if host_bits < MIN_HOST_BITS {
        let longest = range.max_prefix_len() - MIN_HOST_BITS;
        return Err(format!(
            "the CIDR is too small; expected a prefix length of at most /{longest}"
        ));
    }
    for (text, what) in UNUSABLE {
        let Ok(other) = text.parse::<IpNet>() else {
            continue;
        };
        if range.contains(&other.network()) || other.contains(&range.network()) {
            return Err(format!(
                "it overlaps {text} ({what}), which Pods and Services cannot use; expected a CIDR \
                 such as 10.42.0.0/16"
            ));
        }
    }
    Ok(range)
}

pub(crate) fn port(value: &str) -> Result<u16, String> {
    let port: u16 = parse(value, "a port number from 1 to 65535")?;
    if port == 0 {
        return Err("expected a port number from 1 to 65535".to_owned());
    }
    match OWN_PORTS.iter().find(|(own, _)| *own == port) {
        None => Ok(port),
        Some((_, who)) => {
            let all: Vec<String> = OWN_PORTS.iter().map(|(own, _)| own.to_string()).collect();
            Err(format!(
                "this port is used by {who}; expected a port other than {}",
                all.join(", ")
            ))
        }
    }
}

pub(crate) fn port_range(value: &str) -> Result<(u16, u16), String> {
    const EXPECTED: &str = "expected a port range such as 30000-32767";
    let expected = || EXPECTED.to_owned();
    let (first, last) = value.split_once('-').ok_or_else(expected)?;
    let number = |text: &str| text.parse::<u16>().map_err(|_| expected());
    let range = (number(first)?, number(last)?);
    if range.0 == 0 || range.0 > range.1 {
        return Err(expected());
    }
    Ok(range)
}

/// `https://HOST[:PORT]` and nothing else. The default port is the API server's, so 443 must be written explicitly.
pub(crate) fn server_url(value: &str) -> Result<String, String> {
    let rest = value.strip_prefix("https://");
    let authority = rest.and_then(|rest| host_and_port(rest, API_PORT));
    let url = authority.map(|authority| format!("https://{authority}"));
    url.ok_or_else(|| "expected a URL such as https://192.168.1.10:6443".to_owned())
}

/// An item of `--datastore-endpoint`; an empty one is none.
pub(crate) fn etcd_url(value: &str) -> Result<Option<String>, String> {
    const ETCD_PORT: u16 = 2379;
    const NOT_ETCD: [&str; 7] = [
        "mysql",
        "postgres",
        "postgresql",
        "sqlite",
        "litestream",
        "nats",
        "jetstream",
    ];
    let (scheme, rest) = value.split_once("://").unwrap_or_default();
    let scheme = scheme.to_ascii_lowercase();
    let problem = match (scheme.as_str(), host_and_port(rest, ETCD_PORT)) {
        _ if value.is_empty() => return Ok(None),
        ("http" | "https", Some(authority)) => return Ok(Some(format!("{scheme}://{authority}"))),
        ("http" | "https", None) if rest.contains('@') => {
            "etcd's passwords are not supported; use --datastore-certfile and --datastore-keyfile"
                .to_owned()
        }
        (scheme, _) if NOT_ETCD.contains(&scheme) => format!(
            "{scheme} is not supported: the only external datastore is etcd. Remove the option to use the built-in SQLite, and add \
             --cluster-init for several servers"
        ),
        _ => "expected URLs of etcd, such as https://192.168.1.10:2379".to_owned(),
    };
    Err(problem)
}

fn host_and_port(rest: &str, default_port: u16) -> Option<String> {
    let place = rest.trim_end_matches('/');
    let (host, port) = match place.strip_prefix('[') {
        Some(rest) => {
            let (host, rest) = rest.split_once(']')?;
            host.parse::<std::net::Ipv6Addr>().ok()?;
            (
                None,
                rest.strip_prefix(':').or((!rest.is_empty()).then_some("")),
            )
        }
        None => match place.split_once(':') {
            Some((host, port)) => (Some(host), Some(port)),
            None => (Some(place), None),
        },
    };
    let host_fits = host.is_none_or(|host| is_host_name(host) || host.parse::<IpAddr>().is_ok());
    let port_fits = port.is_none_or(|port| port.parse::<u16>().is_ok_and(|port| port > 0));
    match port {
        _ if !host_fits || !port_fits => None,
        Some(_) => Some(place.to_owned()),
        None => Some(format!("{place}:{default_port}")),
    }
}

// === names ===

/// Whether the value consists of dot-separated DNS labels: letters, digits and inner `-`.
fn is_name(value: &str, longest: usize, letter: fn(u8) -> bool) -> bool {
    let is_label = |label: &str| {
        let bytes = label.as_bytes();
        let ends = |byte: Option<&u8>| byte.is_some_and(|byte| letter(*byte));
        ends(bytes.first())
            && ends(bytes.last())
            && bytes.iter().all(|byte| letter(*byte) || *byte == b'-')
            && bytes.len() <= LONGEST_LABEL
    };
    value.len() <= longest && value.split('.').all(is_label)
}

fn lower_or_digit(byte: u8) -> bool {
    byte.is_ascii_lowercase() || byte.is_ascii_digit()
}

/// Host names may contain `_`, which DNS does not forbid.
fn is_host_name(value: &str) -> bool {
    is_name(value, MAX_NAME_LENGTH, |byte| {
        byte.is_ascii_alphanumeric() || byte == b'_'
    })
}

pub(crate) fn host_name(value: &str) -> Result<String, String> {
    if is_host_name(value) {
        return Ok(value.to_owned());
    }
    Err("expected a host name such as node-1.example.org".to_owned())
}

/// Whether a node can have this name.
pub fn is_node_name(value: &str) -> bool {
    is_name(value, LONGEST_NODE_NAME, lower_or_digit)
}

pub(crate) fn node_name(value: &str) -> Result<String, String> {
    if is_node_name(value) {
        return Ok(value.to_owned());
    }
    Err(format!(
        "expected lower-case letters, digits, '-' and '.', such as node-1, at most {LONGEST_NODE_NAME} characters"
    ))
}

pub(crate) fn domain(value: &str) -> Result<String, String> {
    if is_name(value, LONGEST_DOMAIN, lower_or_digit) {
        return Ok(value.to_owned());
    }
    Err(format!(
        "expected a domain such as cluster.local: lower-case letters, digits and '-', at most {LONGEST_LABEL} \
         characters per label and {LONGEST_DOMAIN} in total"
    ))
}

/// A name or an address in a certificate.
pub(crate) fn subject_name(value: &str) -> Result<String, String> {
    let name = value.strip_prefix("*.").unwrap_or(value);
    if is_name(name, MAX_NAME_LENGTH, |byte| byte.is_ascii_alphanumeric())
        || value.parse::<IpAddr>().is_ok()
    {
        return Ok(value.to_owned());
    }
    Err(
        "expected an IP address or a host name such as node-1.example.org or *.example.org"
            .to_owned(),
    )
}

// === everything else ===

/// A Go duration, or a number of days.
pub(crate) fn lifetime(value: &str) -> Result<Duration, String> {
    crate::units::duration(value)
        .filter(|life| (MIN_VALIDITY..=MAX_VALIDITY).contains(life))
        .ok_or_else(|| {
            "expected a duration such as 12h or 365d, at least 10s and at most 3650d".to_owned()
        })
}

/// Bytes as a data plan states them: `500MB`, `1.5 GB`, `2Gi`.
pub(crate) fn data_volume(value: &str) -> Result<u64, String> {
    crate::units::size(value)
        .filter(|bytes| *bytes >= 1_000_000)
        .ok_or_else(|| "expected a size such as 500MB or 2GB, at least 1MB".to_owned())
}

/// A Go duration: `2m0s`, `1.5m`, `0`.
pub(crate) fn duration(value: &str) -> Result<Duration, String> {
    if value.is_empty() {
        return Err("expected a duration, got an empty value".to_owned());
    }
    sampan_util::duration::parse(value, Syntax::Go)
        .map_err(|_| "expected a duration such as 2m30s".to_owned())
}

pub fn boolean(value: &str) -> Result<bool, String> {
    // Go's spellings and YAML 1.1's, all of which k3s takes.
    match value.to_ascii_lowercase().as_str() {
        "true" | "t" | "1" | "yes" | "y" | "on" => Ok(true),
        "false" | "f" | "0" | "no" | "n" | "off" => Ok(false),
        _ => Err("expected true or false".to_owned()),
    }
}

pub(crate) fn key_value(value: &str) -> Result<(String, String), String> {
    match value.split_once('=') {
        Some((key, rest)) if !key.is_empty() => {
            Ok((key.trim_start_matches("--").to_owned(), rest.to_owned()))
        }
        _ => Err("expected NAME=VALUE".to_owned()),
    }
}

pub(crate) fn taint(value: &str) -> Result<Taint, String> {
    const EXPECTED: &str =
        "expected KEY=VALUE:EFFECT with effect NoSchedule, PreferNoSchedule or NoExecute";
    let (pair, effect) = value.rsplit_once(':').ok_or(EXPECTED)?;
    let (key, text) = pair.split_once('=').unwrap_or((pair, ""));
    if key.is_empty() || !["NoSchedule", "PreferNoSchedule", "NoExecute"].contains(&effect) {
        return Err(EXPECTED.to_owned());
    }
    Ok(Taint {
        key: key.to_owned(),
        value: text.to_owned(),
        effect: effect.to_owned(),
    })
}

pub(crate) fn file_mode(value: &str) -> Result<u32, String> {
    let digits = value.strip_prefix("0o").unwrap_or(value);
    u32::from_str_radix(digits, 8)
        .ok()
        .filter(|mode| *mode <= 0o777)
        .ok_or_else(|| "expected an octal file mode such as 600 or 644".to_owned())
}

/// One that is built into containerd and needs no further configuration.
pub(crate) fn snapshotter(value: &str) -> Result<String, String> {
    let name = value.to_ascii_lowercase();
    if ["overlayfs", "native", "btrfs", "zfs"].contains(&name.as_str()) {
        return Ok(name);
    }
    Err("expected overlayfs, native, btrfs or zfs; for others, configure your own containerd and use --container-runtime-endpoint".to_owned())
}

pub(crate) fn socket_path(value: &str) -> Result<PathBuf, String> {
    let path = value.strip_prefix("unix://").unwrap_or(value);
    if !path.starts_with('/') {
        return Err("expected the absolute path of a socket".to_owned());
    }
    Ok(PathBuf::from(path))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_data_volume_needs_its_unit() {
        for (text, expected) in [
            ("500MB", Some(500_000_000)),
            ("1.5 gb", Some(1_500_000_000)),
            ("2G", Some(2_000_000_000)),
            ("1GiB", Some(1 << 30)),
            ("500", None),
            ("0MB", None),
            ("-1GB", None),
            ("infGB", None),
            ("1,5GB", None),
        ] {
            assert_eq!(data_volume(text).ok(), expected, "{text}");
        }
    }

    #[test]
    fn address_ranges_are_read_in_every_notation() {
        for (text, expected) in [
            ("10.0.0.5 - 10.0.0.9", "10.0.0.5..=10.0.0.9"),
            ("10.0.0.5", "10.0.0.5..=10.0.0.5"),
            ("10.0.0.16/28", "10.0.0.16..=10.0.0.31"),
            ("10.0.0.0/24", "10.0.0.1..=10.0.0.254"),
            ("FD00::10/126", "fd00::10..=fd00::13"),
        ] {
            assert_eq!(format!("{:?}", address_range(text).unwrap()), expected);
        }
        for text in [
            "",
            "10.0.0.9-10.0.0.5",
            "10.0.0.5-9",
            "10.0.0.5-fd00::1",
            "127.0.0.0/8",
        ] {
            assert!(address_range(text).is_err(), "{text}");
        }
    }

    /// `check` accepts all of the first and none of the second.
    fn hold<T: std::fmt::Debug>(check: fn(&str) -> Result<T, String>, good: &[&str], bad: &[&str]) {
        for value in good {
            assert!(check(value).is_ok(), "{value}: {:?}", check(value));
        }
        for value in bad {
            let told = check(value).unwrap_err();
            assert!(told.contains("expected"), "{value}: {told}");
        }
    }

    #[test]
    fn durations_of_arguments() {
        let seconds = |value: &str| duration(value).unwrap().as_secs_f64();
        assert_eq!(
            (seconds("2m0s"), seconds("1h1ms"), seconds("0")),
            (120.0, 3600.001, 0.0)
        );
        assert_eq!(seconds("1.5m"), 90.0);
        let odd = [
            "",
            "5",
            "m",
            "-2s",
            "2d",
            "99999999999999999999h",
            "9999999999999999h",
        ];
        hold(duration, &["30s"], &odd);
    }

    #[test]
    fn addresses() {
        let never = [
            "",
            "host",
            "224.0.0.1",
            "255.255.255.255",
            "ff02::1",
            "::ffff:10.0.0.1",
        ];
        hold(
            any_address,
            &["0.0.0.0", "::", "127.0.0.1", "10.0.0.1"],
            &never,
        );
        let nobody = [&never[..], &["0.0.0.0", "::", "::ffff:0.0.0.0"]].concat();
        hold(
            unicast_address,
            &["127.0.0.1", "10.0.0.1", "fd00::1"],
            &nobody,
        );
        let far = [&nobody[..], &["127.0.0.1", "::1", "169.254.1.1", "fe80::1"]].concat();
        hold(node_address, &["10.0.0.1", "192.0.2.1", "fd00::1"], &far);
    }

    #[test]
    fn ranges() {
        hold(
            net,
            &[
                "10.42.0.0/16",
                "10.0.0.0/8",
                "fd42::/48",
                "10.43.0.0/29",
                "192.168.1.7/24",
            ],
            &[
                "10.42.0.0",
                "127.0.0.0/8",
                "127.1.0.0/16",
                "224.0.0.0/4",
                "239.1.0.0/16",
                "250.0.0.0/8",
                "169.254.1.0/24",
                "0.0.0.0/0",
                "::/0",
                "fe80::/64",
                "ff00::/16",
                "::ffff:10.0.0.0/112",
                "10.43.0.0/30",
                "10.43.0.0/32",
                "fd43::/126",
            ],
        );
        for (text, _) in UNUSABLE {
            assert!(text.parse::<IpNet>().is_ok(), "{text}");
        }
    }

    #[test]
    fn ports_and_urls() {
        hold(
            port,
            &["1", "443", "6443", "65535"],
            &["0", "65536", "-1", "x", "10250", "10256", "10257", "10259"],
        );
        assert!(port("10250").unwrap_err().contains("the kubelet;"));
        hold(
            port_range,
            &["30000-32767", "1-1"],
            &["200-100", "0-5", "5", "a-b"],
        );
        hold(
            server_url,
            &[
                "https://10.0.0.1:6443",
                "https://host/",
                "https://my_host.lan:1",
                "https://[fd00::1]:6443",
                "https://[::1]",
            ],
            &[
                "http://x",
                "https://",
                "https://a b",
                "https://:6443",
                "https://x:0",
                "https://x:y",
                "https://x/path",
                "https://[x]:1",
                "https://[::1]x",
            ],
        );
        assert_eq!(server_url("https://a:1//").unwrap(), "https://a:1");
        assert_eq!(server_url("https://a/").unwrap(), "https://a:6443");
        assert_eq!(server_url("https://[::1]").unwrap(), "https://[::1]:6443");
    }

    #[test]
    fn names() {
        let long = |label: usize, count: usize| vec!["a".repeat(label); count].join(".");
        hold(
            domain,
            &["cluster.local", "1.10", "a", "x-y.z", &long(59, 2)],
            &[
                "",
                ".",
                "a..b",
                "a b",
                "Cluster.Local",
                "a.",
                ".a",
                "-a",
                "a-",
                "a_b",
                &long(64, 1),
                &long(60, 2),
            ],
        );
        hold(
            node_name,
            &["node-1", "pi.home", "007", &long(63, 1)],
            &[
                "",
                "Upper",
                "a..b",
                "a b",
                "a_b",
                "-a",
                &long(31, 2).repeat(2),
                &long(64, 1),
            ],
        );
        hold(
            subject_name,
            &[
                "a",
                "Node-1.Example.org",
                "*.example.org",
                "10.0.0.1",
                "fd00::1",
                "1e3",
            ],
            &[
                "",
                " ",
                "a b",
                "*",
                "*.",
                "a.*.b",
                "https://a",
                "a:6443",
                "a/b",
                "a..b",
                "a.",
            ],
        );
    }

    #[test]
    fn the_rest() {
        hold(
            lifetime,
            &["10s", "12h", "365d", "3650d"],
            &[
                "",
                "d",
                "9s",
                "3651d",
                "3000000d",
                "99999999999999999999d",
                "5",
                "1dd",
                "-1d",
                "long",
            ],
        );
        hold(
            data_dir,
            &["/var/lib/sampan", "relative", "/a/"],
            &["", "/", "..", "/a/.."],
        );
        hold(file_mode, &["600", "0644", "0o640"], &["999", "1777", ""]);
        hold(
            taint,
            &["a=b:NoSchedule", "a:NoExecute"],
            &["a=b:Nonsense", "a", ":NoSchedule"],
        );
    }
}
