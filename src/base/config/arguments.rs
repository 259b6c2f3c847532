//! `--kube-*-arg` and `--kubelet-arg`: arguments under upstream's names.
//!
//! The tables of the controller manager, the scheduler and kube-proxy are here. The API server's is in
//! [`crate::apiserver`]; the kubelet's is in its own crate, which gets the arguments unparsed.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use crate::k3s::{self, Rule, Verdict};
use crate::settings::Settings;
use crate::values::{any_address, duration, non_empty};

/// One implemented argument, which sets a field of `T`.
pub struct ArgumentDef<T> {
    pub name: &'static str,
    /// Placeholder for the value in the reference.
    pub value: &'static str,
    pub default: Option<&'static str>,
    pub meaning: &'static str,
    /// Parses and stores the value; the error says what was expected. The last value of an argument wins.
    pub apply: fn(&mut T, &str) -> Result<(), String>,
}

/// The prefix lengths that a node's Pod CIDR may have. The longest leaves one address for a Pod.
const IPV4_MASKS: RangeInclusive<u8> = 8..=30;
const IPV6_MASKS: RangeInclusive<u8> = 32..=126;

pub static CONTROLLER_MANAGER: &[ArgumentDef<Settings>] = &[
    ArgumentDef {
        name: "bind-address",
        value: "IP",
        default: Some("127.0.0.1"),
        meaning: "Address of the HTTPS health and metrics endpoint (port 10257); `/metrics` requires authorization",
        apply: |s, v| bind_address(s, 10257, v),
    },
    ArgumentDef {
        name: "node-cidr-mask-size",
        value: "BITS",
        default: None,
        meaning: "Sets the IPv4 mask size if it is at most 30, and else the IPv6 one",
        apply: |s, v| {
            match mask(v, IPV4_MASKS) {
                Ok(bits) => s.node_masks.ipv4 = bits,
                Err(expected) => s.node_masks.ipv6 = mask(v, IPV6_MASKS).map_err(|_| expected)?,
            }
            Ok(())
        },
    },
    ArgumentDef {
        name: "node-cidr-mask-size-ipv4",
        value: "BITS",
        default: Some("24"),
        meaning: "Prefix length of a new node's IPv4 Pod CIDR, from 8 to 30; existing nodes keep theirs",
        apply: |s, v| {
            s.node_masks.ipv4 = mask(v, IPV4_MASKS)?;
            Ok(())
        },
    },
    ArgumentDef {
        name: "node-cidr-mask-size-ipv6",
        value: "BITS",
        default: Some("64"),
        meaning: "The same for IPv6, from 32 to 126",
        apply: |s, v| {
            s.node_masks.ipv6 = mask(v, IPV6_MASKS)?;
            Ok(())
        },
    },
    ArgumentDef {
        name: "node-monitor-grace-period",
        value: "DURATION",
        default: Some("50s"),
        meaning: "How long a node may miss its heartbeats (sent every 10s) before it is marked not ready; at least 15s. Unless it is set, an HA cluster uses 60s and heartbeats every 20s. More than 50s also turns off the fast detection of dead machines",
        apply: |s, v| {
            let period = duration(v)?;
            // Less would mark healthy nodes as lost between two heartbeats; more could overflow a timestamp.
            if !(15..=86_400).contains(&period.as_secs()) {
                return Err("expected a duration from 15s to 24h".to_owned());
            }
            s.node_monitor_grace_period = Some(period);
            Ok(())
        },
    },
    ArgumentDef {
        name: "terminated-pod-gc-threshold",
        value: "COUNT",
        default: None,
        meaning: "Max finished Pods, besides those that a Job has not counted and each workload's last failed one; 0 is no limit (default: 200, or 12500 in a cluster that is older than this default)",
        apply: |s, v| {
            let count: i32 = v.parse().map_err(|_| "expected a number".to_owned())?;
            // As upstream, a negative number is no limit either.
            s.max_finished_pods = Some(usize::try_from(count).unwrap_or(0));
            Ok(())
        },
    },
];

pub static SCHEDULER: &[ArgumentDef<Settings>] = &[
    ArgumentDef {
        name: "bind-address",
        value: "IP",
        default: Some("127.0.0.1"),
        meaning: "Address of the HTTPS health and metrics endpoint (port 10259); `/metrics` requires authorization",
        apply: |s, v| bind_address(s, 10259, v),
    },
    ArgumentDef {
        name: "config",
        value: "FILE",
        default: None,
        meaning: "`KubeSchedulerConfiguration` file",
        apply: |s, v| {
            s.scheduler_config = Some(PathBuf::from(non_empty(v)?));
            Ok(())
        },
    },
];

pub static KUBE_PROXY: &[ArgumentDef<Settings>] = &[
    ArgumentDef {
        name: "metrics-bind-address",
        value: "IP[:PORT]",
        default: Some("127.0.0.1:10249"),
        meaning: "Address of the metrics endpoint: plain HTTP without authentication",
        apply: |s, v| bind_address_and_port(s, 10249, v),
    },
    ArgumentDef {
        name: "healthz-bind-address",
        value: "IP[:PORT]",
        default: Some("127.0.0.1:10256"),
        meaning: "Address of the health endpoint, which serves the same pages",
        apply: |s, v| bind_address_and_port(s, 10256, v),
    },
];

fn mask(value: &str, allowed: RangeInclusive<u8>) -> Result<u8, String> {
    let bits = value.parse().ok().filter(|bits| allowed.contains(bits));
    bits.ok_or_else(|| {
        format!(
            "expected a prefix length from {} to {}",
            allowed.start(),
            allowed.end()
        )
    })
}

fn bind_address(settings: &mut Settings, port: u16, value: &str) -> Result<(), String> {
    let address = SocketAddr::new(any_address(value)?, port);
    settings.health_addresses.insert(port, address);
    Ok(())
}

fn bind_address_and_port(settings: &mut Settings, port: u16, value: &str) -> Result<(), String> {
    match value.parse::<SocketAddr>() {
        Ok(address) if address.port() != 0 => {
            settings.health_addresses.insert(port, address);
            Ok(())
        }
        _ => bind_address(settings, port, value).map_err(|_| "expected IP or IP:PORT".to_owned()),
    }
}

pub(crate) fn api_server(settings: &mut Settings, text: &str) -> Result<(), String> {
    // Each feature gate gets its own verdict.
    let ("feature-gates", list) = split(text)? else {
        return api_server_argument(settings, text);
    };
    for item in list.split(',').map(str::trim) {
        match item.split_once('=') {
            Some((gate, value)) if !crate::apiserver::features::is_in_effect(gate, value) => {
                settings.note(format!("ignoring feature gate {gate}: it cannot be set"));
            }
            _ => api_server_argument(settings, &format!("feature-gates={item}"))?,
        }
    }
    Ok(())
}

fn api_server_argument(settings: &mut Settings, text: &str) -> Result<(), String> {
    match screen(settings, "API server", k3s::API_SERVER, text)? {
        Some(argument) => {
            let rows = crate::apiserver::definitions();
            apply(&mut settings.apiserver, "API server", rows, argument)
        }
        None => Ok(()),
    }
}

pub(crate) fn controller_manager(settings: &mut Settings, text: &str) -> Result<(), String> {
    let rules = k3s::CONTROLLER_MANAGER;
    screen_and_apply(
        settings,
        "controller manager",
        rules,
        CONTROLLER_MANAGER,
        text,
    )
}

pub(crate) fn scheduler(settings: &mut Settings, text: &str) -> Result<(), String> {
    screen_and_apply(settings, "scheduler", k3s::SCHEDULER, SCHEDULER, text)
}

pub(crate) fn kube_proxy(settings: &mut Settings, text: &str) -> Result<(), String> {
    screen_and_apply(settings, "kube-proxy", k3s::KUBE_PROXY, KUBE_PROXY, text)
}

pub(crate) fn kubelet(settings: &mut Settings, text: &str) -> Result<(), String> {
    if let Some((name, value)) = screen(settings, "kubelet", k3s::KUBELET, text)? {
        let argument = (name.to_owned(), value.to_owned());
        settings.kubelet_args.push(argument);
    }
    Ok(())
}

fn screen_and_apply(
    settings: &mut Settings,
    component: &str,
    rules: &[Rule],
    rows: &'static [ArgumentDef<Settings>],
    text: &str,
) -> Result<(), String> {
    match screen(settings, component, rules, text)? {
        Some(argument) => apply(settings, component, rows.iter(), argument),
        None => Ok(()),
    }
}

/// As in k3s, a bare `NAME` means `NAME=true`.
fn split(text: &str) -> Result<(&str, &str), String> {
    let (name, value) = text.split_once('=').unwrap_or((text, "true"));
    let name = name.trim().trim_start_matches('-');
    // Later errors quote the name, so it must have no value in it.
    if name.is_empty() || name.contains([' ', ':']) {
        return Err("expected NAME=VALUE".to_owned());
    }
    Ok((name, value))
}

/// Returns the argument's name and value, unless a rule has dealt with it.
fn screen<'a>(
    settings: &mut Settings,
    component: &str,
    rules: &[Rule],
    text: &'a str,
) -> Result<Option<(&'a str, &'a str)>, String> {
    let (name, value) = split(text)?;
    let Some(rule) = rules.iter().find(|rule| rule.matches(name)) else {
        return Ok(Some((name, value)));
    };
    match rule.verdict(value) {
        Verdict::Ignored(reason) => {
            settings.note(format!("ignoring {component} argument {name}: {reason}"));
        }
        Verdict::Alias(option) => set_option(settings, option, value)?,
        Verdict::Refused(remedy) => return Err(remedy.to_owned()),
    }
    Ok(None)
}

/// As in k3s, the argument overrides the option, which is applied earlier.
fn set_option(settings: &mut Settings, option: &str, value: &str) -> Result<(), String> {
    let row = crate::options::find(option).ok_or("unknown option")?;
    if option != "node-ip" {
        return (row.apply)(settings, value);
    }
    settings.node_ips.clear();
    let mut addresses = value.split(',');
    addresses.try_for_each(|address| (row.apply)(settings, address.trim()))
}

fn apply<T: 'static>(
    target: &mut T,
    component: &str,
    rows: impl Iterator<Item = &'static ArgumentDef<T>>,
    (name, value): (&str, &str),
) -> Result<(), String> {
    let mut supported = Vec::new();
    for row in rows {
        if row.name == name {
            return (row.apply)(target, value).map_err(|expected| format!("{name}: {expected}"));
        }
        supported.push(row.name);
    }
    supported.sort_unstable();
    Err(format!(
        "unsupported {component} argument {name}; supported: {}",
        supported.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn no_rule_hides_an_implemented_argument() {
        let names = |rows: &[ArgumentDef<Settings>]| rows.iter().map(|row| row.name).collect();
        let tables: [(&[Rule], Vec<&str>); 4] = [
            (
                k3s::API_SERVER,
                crate::apiserver::definitions()
                    .map(|row| row.name)
                    .collect(),
            ),
            (k3s::CONTROLLER_MANAGER, names(CONTROLLER_MANAGER)),
            (k3s::SCHEDULER, names(SCHEDULER)),
            (k3s::KUBE_PROXY, names(KUBE_PROXY)),
        ];
        for (rules, names) in tables {
            for name in names {
                assert!(!rules.iter().any(|rule| rule.matches(name)), "{name}");
            }
        }
    }

    #[test]
    fn bind_addresses_move_one_endpoint_each() {
        let mut settings = Settings::default();
        controller_manager(&mut settings, "bind-address=0.0.0.0").unwrap();
        scheduler(&mut settings, "bind-address=192.0.2.1").unwrap();
        kube_proxy(&mut settings, "metrics-bind-address=[::]:9249").unwrap();
        let listeners = |port| format!("{:?}", settings.health_listeners(port));
        assert_eq!(listeners(10257), "[0.0.0.0:10257]");
        assert_eq!(listeners(10259), "[192.0.2.1:10259, 127.0.0.1:10259]");
        assert_eq!(listeners(10249), "[[::]:9249]");
        assert_eq!(listeners(10256), "[127.0.0.1:10256]");
        assert!(kube_proxy(&mut settings, "metrics-bind-address=host:1").is_err());
    }

    #[test]
    fn an_argument_is_applied_ignored_or_refused() {
        let mut settings = Settings::default();
        api_server(&mut settings, "--token-auth-file=/t").unwrap();
        api_server(&mut settings, "audit-log-compress").unwrap();
        api_server(&mut settings, "allow-privileged=True").unwrap();
        kubelet(&mut settings, "fail-swap-on=false").unwrap();
        kubelet(&mut settings, "max-pods=9").unwrap();
        kube_proxy(&mut settings, "ipvs-scheduler=lc").unwrap();
        let identity = &settings.apiserver.identity;
        assert_eq!(identity.token_auth_file, Some("/t".into()));
        assert!(settings.apiserver.audit.compress);
        assert_eq!(settings.kubelet_args, [("max-pods".into(), "9".into())]);
        assert_eq!(settings.notices.len(), 3, "{:?}", settings.notices);
        for (text, expected) in [
            ("service-cluster-ip-range=x", "use --service-cidr"),
            ("allow-privileged=false", "restrict privileged Pods"),
            ("token-auth-file=", "token-auth-file: expected a value"),
            (
                "bogus=1",
                "unsupported API server argument bogus; supported: ",
            ),
            ("=1", "expected NAME=VALUE"),
        ] {
            let error = api_server(&mut settings, text).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
