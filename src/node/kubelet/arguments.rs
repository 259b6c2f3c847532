//! The supported `--kubelet-arg` arguments, under upstream's names.

use crate::arguments_file;
use crate::eviction::Signal;
use crate::node::cloud::OPT_IN;
use crate::qos::Amounts;
use crate::settings::Settings;
use k8s_openapi::api::core::v1::Taint;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;
use sampan_api::kinds::node;
use sampan_api::names;
use sampan_api::quantity::Quantity;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("--kubelet-arg={name}={value}: {problem}")]
    Value {
        name: String,
        value: String,
        problem: String,
    },
    #[error(
        "--kubelet-arg={name}: unsupported kubelet argument; supported: {}",
        names().join(", ")
    )]
    Unknown { name: String },
}

const CONFIG: &str = "config";

pub struct KubeletArgument {
    pub name: &'static str,
    /// Placeholder for the value in the reference.
    pub value: &'static str,
    pub default: Option<&'static str>,
    pub meaning: &'static str,
    apply: fn(&mut Settings, &str) -> Result<(), String>,
}

pub const ARGUMENTS: &[KubeletArgument] = &[
    KubeletArgument {
        name: "allowed-unsafe-sysctls",
        value: "NAMES",
        default: None,
        meaning: "Unsafe sysctls that Pods may set, comma-separated; `net.*` matches a prefix",
        apply: |s, v| {
            s.unsafe_sysctls.get_or_insert_default().extend(words(v));
            Ok(())
        },
    },
    KubeletArgument {
        name: "cloud-provider",
        value: "NAME",
        default: None,
        meaning: "With `use-cloud-provider`, `external` taints a new Node until a cloud controller manager has initialized it, and leaves its addresses to that",
        apply: |s, v| {
            s.cloud.is_external = v == "external";
            Ok(())
        },
    },
    KubeletArgument {
        name: "cluster-dns",
        value: "IPS",
        default: None,
        meaning: "Name servers of Pods on this node (default: the cluster's DNS Service)",
        apply: |s, v| {
            let all: Result<Vec<_>, _> = words(v).map(|w| w.parse()).collect();
            s.cluster_dns = all.map_err(|_| "must be a list of IP addresses".to_owned())?;
            Ok(())
        },
    },
    KubeletArgument {
        name: "cluster-domain",
        value: "DOMAIN",
        default: None,
        meaning: "Search domain of Pods on this node (default: the cluster's domain)",
        apply: |s, v| {
            let domain = v.trim_end_matches('.');
            first(names::dns1123_subdomain(domain))?;
            domain.clone_into(&mut s.cluster_domain);
            Ok(())
        },
    },
    KubeletArgument {
        name: CONFIG,
        value: "FILE",
        default: None,
        meaning: "`KubeletConfiguration` file. Fields that match an argument of this table work, and arguments win; others are named in the log, except `seccompDefault`, `podPidsLimit` and `registerWithTaints`, which are refused",
        // `apply` has read it, before all other arguments.
        apply: |_, _| Ok(()),
    },
    KubeletArgument {
        name: "container-log-max-files",
        value: "COUNT",
        default: Some("5"),
        meaning: "Log files retained per container, including the current one; at least 2",
        apply: |s, v| {
            s.log_max_files = at_least(v, 2)?;
            Ok(())
        },
    },
    KubeletArgument {
        name: "container-log-max-size",
        value: "QUANTITY",
        default: Some("10Mi"),
        meaning: "Rotate a container's log at this size",
        apply: |s, v| {
            s.log_max_bytes = u64::try_from(quantity(v)?.value()).unwrap_or_default();
            if s.log_max_bytes == 0 {
                return Err("must be above zero".to_owned());
            }
            Ok(())
        },
    },
    KubeletArgument {
        name: "eviction-hard",
        value: "SIGNAL<QUANTITY,…",
        default: None,
        meaning: "Evict Pods at once below these thresholds; replaces all defaults (`nodefs.available` and `imagefs.available` below 5 % or 10 GiB, whichever is less)",
        apply: |s, v| {
            s.eviction.hard = by_signal(v, '<', str::parse)?;
            Ok(())
        },
    },
    KubeletArgument {
        name: "eviction-max-pod-grace-period",
        value: "SECONDS",
        default: Some("0"),
        meaning: "Max grace period of a Pod in a soft eviction; negative: the Pod's own",
        apply: |s, v| {
            s.eviction.max_pod_grace_seconds =
                v.parse().map_err(|_| "must be a number of seconds")?;
            Ok(())
        },
    },
    KubeletArgument {
        name: "eviction-minimum-reclaim",
        value: "SIGNAL=QUANTITY,…",
        default: None,
        meaning: "How much to free beyond a threshold once it was met",
        apply: |s, v| {
            s.eviction.minimum_reclaim = by_signal(v, '=', str::parse)?;
            Ok(())
        },
    },
    KubeletArgument {
        name: "eviction-pressure-transition-period",
        value: "DURATION",
        default: Some("5m"),
        meaning: "How long a pressure condition stays after its threshold was last met",
        apply: |s, v| {
            s.eviction.transition_period = duration_or_zero(v)?;
            Ok(())
        },
    },
    KubeletArgument {
        name: "eviction-soft",
        value: "SIGNAL<QUANTITY,…",
        default: None,
        meaning: "Evict Pods when these thresholds stay met for their grace periods",
        apply: |s, v| {
            s.eviction.soft = by_signal(v, '<', str::parse)?;
            Ok(())
        },
    },
    KubeletArgument {
        name: "eviction-soft-grace-period",
        value: "SIGNAL=DURATION,…",
        default: None,
        meaning: "Grace period of each soft threshold",
        apply: |s, v| {
            s.eviction.soft_grace = by_signal(v, '=', duration_or_zero)?;
            Ok(())
        },
    },
    KubeletArgument {
        name: "image-fallback",
        value: "BOOL",
        default: Some("true"),
        meaning: "Not upstream's: a cached image starts when its registry cannot be reached",
        apply: |s, v| {
            s.image_fallback = boolean(v)?;
            Ok(())
        },
    },
    KubeletArgument {
        name: "image-gc-high-threshold",
        value: "PERCENT",
        default: Some("85"),
        meaning: "Disk usage above which unused images are removed",
        apply: |s, v| {
            s.image_gc.high_percent = percent(v)?;
            Ok(())
        },
    },
    KubeletArgument {
        name: "image-gc-low-threshold",
        value: "PERCENT",
        default: Some("80"),
        meaning: "Disk usage at which image garbage collection stops",
        apply: |s, v| {
            s.image_gc.low_percent = percent(v)?;
            Ok(())
        },
    },
    KubeletArgument {
        name: "image-maximum-gc-age",
        value: "DURATION",
        default: None,
        meaning: "Running time after which an unused image is removed; `0s` is never (default: `720h` on `lan` nodes; `0s` on others, and in a cluster that is older than this default)",
        apply: |s, v| {
            s.image_gc.maximum_age = Some(duration_or_zero(v)?).filter(|age| !age.is_zero());
            Ok(())
        },
    },
    KubeletArgument {
        name: "image-sharing",
        value: "BOOL",
        default: Some("true"),
        meaning: "Not upstream's: the node exchanges layers with other nodes, and keeps images on standby",
        apply: |s, v| {
            s.image_sharing = boolean(v)?;
            Ok(())
        },
    },
    KubeletArgument {
        name: "kube-reserved",
        value: "NAME=QUANTITY,…",
        default: None,
        meaning: "`cpu`, `memory` and `ephemeral-storage` reserved for Kubernetes components",
        apply: |s, v| reserve(&mut s.reserved, v),
    },
    KubeletArgument {
        name: "max-pods",
        value: "COUNT",
        default: Some("110"),
        meaning: "Max Pods on this node",
        apply: |s, v| {
            s.max_pods = u32::try_from(at_least(v, 1)?).map_err(|_| "too large".to_owned())?;
            Ok(())
        },
    },
    KubeletArgument {
        name: "minimum-image-ttl-duration",
        value: "DURATION",
        default: Some("2m"),
        meaning: "Minimum age of an unused image before it is removed",
        apply: |s, v| {
            s.image_gc.minimum_age = duration(v)?;
            Ok(())
        },
    },
    KubeletArgument {
        name: "node-labels",
        value: "KEY=VALUE,…",
        default: None,
        meaning: "Labels to register the node with, like `--node-label`",
        apply: |s, v| {
            for word in words(v) {
                let (key, value) = word.split_once('=').unwrap_or((&word, ""));
                check_label(key, value)?;
                s.labels.insert(key.to_owned(), value.to_owned());
            }
            Ok(())
        },
    },
    KubeletArgument {
        name: "node-status-update-frequency",
        value: "DURATION",
        default: Some("10s"),
        meaning: "How often the node's status is checked for changes",
        apply: |s, v| {
            s.status_update_interval = duration(v)?;
            Ok(())
        },
    },
    KubeletArgument {
        name: "memory-guard",
        value: "BOOL",
        default: Some("true"),
        meaning: "Not upstream's: all Pods together get only the memory that the host can spare, so that a leak cannot freeze the node",
        apply: |s, v| {
            s.memory_guard = v
                .to_ascii_lowercase()
                .parse()
                .map_err(|_| "must be true or false")?;
            Ok(())
        },
    },
    KubeletArgument {
        name: "offline-cache",
        value: "BOOL",
        default: Some("true"),
        meaning: "Not upstream's: an agent or HA server keeps its Pods and their Secrets on disk, to start them without the API",
        apply: |s, v| {
            s.offline_cache = boolean(v)?;
            Ok(())
        },
    },
    KubeletArgument {
        name: "pods-per-shim",
        value: "N",
        default: Some("16"),
        meaning: "Not upstream's: how many Pods share one containerd shim; 1 gives each its own",
        apply: |s, v| {
            let count = v.parse().ok().filter(|count| (1..=64).contains(count));
            s.pods_per_shim = count.ok_or("must be a number from 1 to 64")?;
            Ok(())
        },
    },
    KubeletArgument {
        name: "pod-logs-dir",
        value: "DIR",
        default: Some("/var/log/pods"),
        meaning: "Where log collectors find container logs; empty disables it",
        apply: |s, v| {
            s.pod_logs_dir = optional_absolute(v)?;
            Ok(())
        },
    },
    KubeletArgument {
        name: "pod-manifest-path",
        value: "DIR",
        default: None,
        meaning: "Directory of static Pod manifests (default: `DATA-DIR/agent/pod-manifests`)",
        apply: |s, v| {
            s.static_pods = PathBuf::from(v);
            Ok(())
        },
    },
    KubeletArgument {
        name: "provider-id",
        value: "ID",
        default: None,
        meaning: "With `use-cloud-provider`, the Node's `spec.providerID`",
        apply: |s, v| {
            s.cloud.provider_id = (!v.is_empty()).then(|| v.to_owned());
            Ok(())
        },
    },
    KubeletArgument {
        name: "register-with-taints",
        value: "KEY=VALUE:EFFECT,…",
        default: None,
        meaning: "Taints to register the node with, like `--node-taint`",
        apply: |s, v| {
            let all: Result<Vec<Taint>, String> = words(v).map(|w| taint(&w)).collect();
            s.taints.extend(all?);
            Ok(())
        },
    },
    KubeletArgument {
        name: "registry-timeout",
        value: "DURATION",
        default: Some("8s"),
        meaning: "Not upstream's: how long a registry may stay silent before a cached image starts",
        apply: |s, v| {
            s.registry_timeout = duration(v)?;
            Ok(())
        },
    },
    KubeletArgument {
        name: "resolv-conf",
        value: "FILE",
        default: None,
        meaning: "resolv.conf for Pods that do not use cluster DNS (default: `--resolv-conf`); empty means none",
        apply: |s, v| {
            s.resolv_conf = (!v.is_empty()).then(|| PathBuf::from(v));
            Ok(())
        },
    },
    KubeletArgument {
        name: "root-dir-link",
        value: "DIR",
        default: None,
        meaning: "Not upstream's: made a link to `DATA-DIR/agent`, for CSI drivers and device plugins (default: `/var/lib/kubelet` with the default data directory); empty means none",
        apply: |s, v| {
            s.root_dir = optional_absolute(v)?;
            Ok(())
        },
    },
    KubeletArgument {
        name: "serialize-image-pulls",
        value: "BOOL",
        default: Some("false"),
        meaning: "Pull one image at a time",
        apply: |s, v| {
            let one = v
                .to_ascii_lowercase()
                .parse::<bool>()
                .map_err(|_| "must be true or false".to_owned())?;
            if one {
                s.parallel_pulls = 1;
            }
            Ok(())
        },
    },
    KubeletArgument {
        name: "max-parallel-image-pulls",
        value: "COUNT",
        default: Some("3"),
        meaning: "Max concurrent image pulls",
        apply: |s, v| {
            s.parallel_pulls = at_least(v, 1)?;
            Ok(())
        },
    },
    KubeletArgument {
        name: "shutdown-grace-period",
        value: "DURATION",
        default: Some("60s"),
        meaning: "Max time for all Pods to stop when the machine shuts down",
        apply: |s, v| {
            s.shutdown_grace = duration_or_zero(v)?;
            Ok(())
        },
    },
    KubeletArgument {
        name: "shutdown-grace-period-critical-pods",
        value: "DURATION",
        default: Some("10s"),
        meaning: "The last part of that time, for critical Pods; at most half of it",
        apply: |s, v| {
            s.shutdown_grace_critical = duration_or_zero(v)?;
            Ok(())
        },
    },
    KubeletArgument {
        name: "system-reserved",
        value: "NAME=QUANTITY,…",
        default: None,
        meaning: "`cpu`, `memory` and `ephemeral-storage` reserved for the host",
        apply: |s, v| reserve(&mut s.reserved, v),
    },
    KubeletArgument {
        name: OPT_IN,
        value: "BOOL",
        default: Some("false"),
        meaning: "Not upstream's: lets `cloud-provider` and `provider-id` take effect",
        apply: |s, v| {
            s.cloud.is_enabled = boolean(v)?;
            Ok(())
        },
    },
];

/// Every name in the table, sorted.
pub fn names() -> Vec<&'static str> {
    let mut names: Vec<_> = ARGUMENTS.iter().map(|row| row.name).collect();
    names.sort_unstable();
    names
}

/// Applies the arguments in the order they were given.
pub fn apply(settings: &mut Settings, arguments: &[(String, String)]) -> Result<(), Error> {
    let mut from_file = config_file(arguments)?.arguments;
    from_file.retain(|(name, _)| arguments.iter().all(|(given, _)| given != name));
    for (name, value) in from_file.iter().chain(arguments) {
        let name = name.trim_start_matches('-');
        let Some(row) = ARGUMENTS.iter().find(|row| row.name == name) else {
            let name = name.to_owned();
            return Err(Error::Unknown { name });
        };
        (row.apply)(settings, value.trim()).map_err(|problem| Error::Value {
            name: name.to_owned(),
            value: value.clone(),
            problem,
        })?;
    }
    let (soft, graces) = (&settings.eviction.soft, &settings.eviction.soft_grace);
    if let Some(signal) = soft.keys().find(|signal| !graces.contains_key(signal)) {
        return Err(Error::Value {
            name: "eviction-soft".to_owned(),
            value: signal.name().to_owned(),
            problem: "needs an entry in eviction-soft-grace-period".to_owned(),
        });
    }
    if settings.image_gc.low_percent >= settings.image_gc.high_percent {
        return Err(Error::Value {
            name: "image-gc-low-threshold".to_owned(),
            value: settings.image_gc.low_percent.to_string(),
            problem: format!(
                "must be below image-gc-high-threshold ({})",
                settings.image_gc.high_percent
            ),
        });
    }
    Ok(())
}

fn config_file(arguments: &[(String, String)]) -> Result<arguments_file::ConfigFile, Error> {
    let Some((name, path)) = arguments.iter().rfind(|(name, _)| name == CONFIG) else {
        return Ok(arguments_file::ConfigFile::default());
    };
    arguments_file::read(path).map_err(|problem| Error::Value {
        name: name.clone(),
        value: path.clone(),
        problem,
    })
}

/// One line for each argument, and each field of the configuration file, that has no effect.
pub fn warnings(arguments: &[(String, String)]) -> Vec<String> {
    let ignored = config_file(arguments).unwrap_or_default().ignored;
    let note = |field| format!("ignoring KubeletConfiguration field {field}: it is not supported");
    let mut warnings: Vec<String> = ignored.into_iter().map(note).collect();

    let opt_in = arguments.iter().rfind(|(name, _)| name == OPT_IN);
    let uses_cloud = opt_in.is_some_and(|(_, value)| boolean(value.trim()) == Ok(true));
    for (name, value) in arguments {
        let why = match (name.as_str(), value.trim()) {
            (_, "") => continue,
            ("cloud-provider", value) if value != "external" => {
                "the only provider is `external`".to_owned()
            }
            ("cloud-provider" | "provider-id", _) if !uses_cloud => format!(
                "if a cloud controller manager runs in this cluster, add --kubelet-arg={OPT_IN}=true"
            ),
            _ => continue,
        };
        warnings.push(format!("ignoring kubelet argument {name}: {why}"));
    }
    warnings
}

fn words(text: &str) -> impl Iterator<Item = String> + '_ {
    let words = text.split(',').map(str::trim);
    words.filter(|w| !w.is_empty()).map(str::to_owned)
}

fn optional_absolute(text: &str) -> Result<Option<PathBuf>, String> {
    match text {
        "" => Ok(None),
        _ if text.starts_with('/') => Ok(Some(PathBuf::from(text))),
        _ => Err("must be an absolute path or empty".to_owned()),
    }
}

fn at_least(text: &str, least: usize) -> Result<usize, String> {
    match text.parse::<usize>() {
        Ok(number) if number >= least => Ok(number),
        _ => Err(format!("must be a number of at least {least}")),
    }
}

fn boolean(text: &str) -> Result<bool, &'static str> {
    text.to_ascii_lowercase()
        .parse()
        .map_err(|_| "must be true or false")
}

fn percent(text: &str) -> Result<u8, String> {
    match text.parse::<u8>() {
        Ok(number) if number <= 100 => Ok(number),
        _ => Err("must be a number from 0 to 100".to_owned()),
    }
}

fn quantity(text: &str) -> Result<Quantity, String> {
    text.parse::<Quantity>()
        .map_err(|_| "must be a quantity such as 10Mi".to_owned())
}

/// `memory.available<100Mi,nodefs.available<5%`, or the same with `=`.
fn by_signal<T>(
    text: &str,
    separator: char,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<BTreeMap<Signal, T>, String> {
    let entry = |word: String| {
        let pair = word.split_once(separator);
        let (signal, value) = pair.ok_or_else(|| format!("must be SIGNAL{separator}VALUE,…"))?;
        Ok((signal.trim().parse()?, parse(value.trim())?))
    };
    words(text).map(entry).collect()
}

/// `cpu=100m,memory=200Mi`, added to what is reserved already.
fn reserve(reserved: &mut Amounts, text: &str) -> Result<(), String> {
    const KNOWN: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];
    for word in words(text) {
        let (name, value) = word.split_once('=').ok_or("must be NAME=QUANTITY,…")?;
        if !KNOWN.contains(&name) {
            return Err(format!("{name:?} is not one of {}", KNOWN.join(", ")));
        }
        let value = quantity(value)?;
        if value.milli_value() < 0 {
            return Err(format!("{name} must not be negative"));
        }
        let before = crate::qos::amount(Some(reserved), name);
        let sum = before.milli_value().saturating_add(value.milli_value());
        reserved.insert(name.to_owned(), Text(format!("{sum}m")));
    }
    Ok(())
}

/// `KEY=VALUE:EFFECT` or `KEY:EFFECT`.
fn taint(text: &str) -> Result<Taint, String> {
    let (pair, effect) = text
        .rsplit_once(':')
        .ok_or("must be KEY=VALUE:EFFECT".to_owned())?;
    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
    check_taint(key, value, effect)?;
    Ok(Taint {
        key: key.to_owned(),
        value: (!value.is_empty()).then(|| value.to_owned()),
        effect: effect.to_owned(),
        time_added: None,
    })
}

/// Validates a label that the kubelet sets on its own Node.
pub fn check_label(key: &str, value: &str) -> Result<(), String> {
    first(names::label_key(key))?;
    first(names::label_value(value))?;
    if node::kubelet_may_label(key) {
        return Ok(());
    }
    Err(format!(
        "the kubelet is not allowed to set the label {key}; set it with `kubectl label node`"
    ))
}

/// Validates a taint.
pub fn check_taint(key: &str, value: &str, effect: &str) -> Result<(), String> {
    const EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];
    first(names::label_key(key))?;
    first(names::label_value(value))?;
    if EFFECTS.contains(&effect) {
        return Ok(());
    }
    Err(format!("{effect:?} is not one of {}", EFFECTS.join(", ")))
}

fn first(messages: Vec<String>) -> Result<(), String> {
    messages.into_iter().next().map_or(Ok(()), Err)
}

/// Max duration, so that adding one to a timestamp cannot overflow.
const LONGEST: Duration = Duration::from_secs(8760 * 3600);

fn duration_or_zero(text: &str) -> Result<Duration, String> {
    match sampan_util::duration::parse(text, sampan_util::duration::Syntax::Go) {
        Ok(Duration::ZERO) => Ok(Duration::ZERO),
        _ => duration(text),
    }
}

/// Parses a Go duration: `10s`, `1m30s`, `500ms`.
fn duration(text: &str) -> Result<Duration, String> {
    let total = sampan_util::duration::parse(text, sampan_util::duration::Syntax::Go)
        .map_err(|_| "not a duration such as 1m30s".to_owned())?;
    if total.is_zero() || total > LONGEST {
        return Err("must be above zero and at most 8760h".to_owned());
    }
    Ok(total)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn applied(arguments: &[(&str, &str)]) -> Result<Settings, Error> {
        let mut settings = Settings::for_test();
        let owned: Vec<(String, String)> = arguments
            .iter()
            .map(|(n, v)| ((*n).to_owned(), (*v).to_owned()))
            .collect();
        apply(&mut settings, &owned).map(|()| settings)
    }

    #[test]
    fn arguments_reach_the_settings() {
        let settings = applied(&[
            ("max-pods", "20"),
            ("container-log-max-size", "64Ki"),
            ("system-reserved", "cpu=100m,memory=1Gi"),
            ("kube-reserved", "cpu=1"),
            ("allowed-unsafe-sysctls", "net.*,kernel.msgmax"),
            ("node-status-update-frequency", "1m30s"),
            ("register-with-taints", "a=b:NoSchedule,c:NoExecute"),
            ("serialize-image-pulls", "true"),
            (
                "eviction-hard",
                "memory.available<1Gi,nodefs.available<2.5%",
            ),
        ])
        .unwrap();
        assert_eq!(settings.max_pods, 20);
        assert_eq!(settings.log_max_bytes, 65_536);
        assert_eq!(settings.reserved["cpu"].0, "1100m");
        assert_eq!(
            settings.unsafe_sysctls.clone().unwrap_or_default(),
            ["net.*", "kernel.msgmax"]
        );
        assert_eq!(settings.status_update_interval, Duration::from_secs(90));
        assert_eq!(settings.taints[1].effect, "NoExecute");
        assert_eq!(settings.parallel_pulls, 1);
        let reserves = [Signal::Memory, Signal::NodeFs, Signal::ImageFs];
        assert_eq!(
            reserves.map(|signal| settings.eviction.reserve(signal, 1000)),
            [1 << 30, 25, 0]
        );
    }

    #[test]
    fn what_is_not_known_is_named_with_what_is() {
        let error = applied(&[("cgroups-per-qos", "false")]).unwrap_err();
        let text = error.to_string();
        assert!(
            text.contains("cgroups-per-qos") && text.contains("max-pods"),
            "{text}"
        );
    }

    #[test]
    fn bad_values_are_refused() {
        for (name, value) in [
            ("max-pods", "0"),
            ("container-log-max-size", "ten"),
            ("container-log-max-files", "1"),
            ("system-reserved", "gpu=1"),
            ("system-reserved", "cpu"),
            ("node-status-update-frequency", "10"),
            ("image-gc-high-threshold", "101"),
            ("eviction-hard", "pids.available<5"),
            ("eviction-soft", "memory.available<1Gi"),
            ("eviction-soft-grace-period", "memory.available=5"),
            ("eviction-hard", "memory.available<x%"),
            ("image-gc-low-threshold", "90"),
            ("cluster-dns", "x"),
            ("register-with-taints", "a"),
            ("register-with-taints", "a b:NoSchedule"),
            ("register-with-taints", "a=b:Never"),
            ("node-labels", "a b=c"),
            ("node-labels", "a=b c"),
            ("node-labels", "node-role.kubernetes.io/worker=true"),
            ("cluster-domain", "a..b"),
            ("cluster-domain", "Upper"),
            ("system-reserved", "cpu=-1"),
            ("kube-reserved", "memory=-1Gi"),
            ("kube-reserved", "memory=much"),
            ("container-log-max-size", "-1"),
            ("eviction-hard", "memory.available<-1"),
            ("eviction-hard", "nodefs.available<-5%"),
            ("node-status-update-frequency", "-10s"),
            ("node-status-update-frequency", "0s"),
            ("minimum-image-ttl-duration", "8761h"),
            (
                "minimum-image-ttl-duration",
                "18446744073709551615s18446744073709551615s",
            ),
            ("max-pods", "-1"),
        ] {
            let error = applied(&[(name, value)]).unwrap_err();
            assert!(
                error
                    .to_string()
                    .starts_with(&format!("--kubelet-arg={name}=")),
                "{error}"
            );
        }
    }

    #[test]
    fn documented_defaults_are_the_real_ones() {
        let unchanged = format!("{:?}", Settings::for_test());
        for row in ARGUMENTS {
            if let Some(default) = row.default {
                let settings = applied(&[(row.name, default)]).unwrap();
                assert_eq!(format!("{settings:?}"), unchanged, "{}", row.name);
            }
        }
    }
}
