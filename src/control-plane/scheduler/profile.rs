//! Scheduler profiles: the enabled plugins, their weights and their arguments for each scheduler name.
//!
//! Read from a `KubeSchedulerConfiguration` of `kubescheduler.config.k8s.io/v1`. Settings that would have no effect are
//! rejected, so that users do not rely on them; the API connection and reporting are not configured by this file.

mod arguments;

use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use sampan_api::is_extended_resource;
use sampan_api::meta::{at, get, integer, items, text};
use serde_json::Value;

use crate::extender;
use crate::plugins::{MAX_SCORE, PLUGINS, PluginSet};
use crate::pod_info::{DEFAULT_SCHEDULER, PodInfo, SpreadConstraint};
use crate::selector::NodeTerm;

const API_VERSION: &str = "kubescheduler.config.k8s.io/v1";
const KIND: &str = "KubeSchedulerConfiguration";
const PREEMPTION: &str = "DefaultPreemption";
/// Upstream plugins that cannot be disabled.
const ALWAYS: &[&str] = &["PrioritySort", "SchedulingGates", "DefaultBinder"];
/// The extension points at which plugins can be enabled or disabled. PreFilter and PreScore always follow Filter and
/// Score, whatever the file says.
const POINTS: &[&str] = &[
    "multiPoint",
    "preFilter",
    "filter",
    "postFilter",
    "preScore",
    "score",
];

/// The scoring strategy: how utilization maps to a score.
#[derive(Debug, Clone, PartialEq)]
pub enum Strategy {
    LeastAllocated,
    MostAllocated,
    /// Points of utilization in percent and score, interpolated linearly.
    RequestedToCapacityRatio(Vec<(i64, i64)>),
}

impl Strategy {
    /// The score, from 0 to 100, of a node with `used` allocated.
    pub fn score(&self, used: i64, capacity: i64) -> i64 {
        let percent = |part: i64| part.saturating_mul(MAX_SCORE) / capacity;
        match self {
            Self::LeastAllocated => percent((capacity - used).max(0)),
            Self::MostAllocated => percent(used.min(capacity)),
            Self::RequestedToCapacityRatio(shape) => along(shape, percent(used.min(capacity))),
        }
    }
}

/// Interpolates a piecewise linear function, which is constant beyond its ends.
fn along(shape: &[(i64, i64)], at: i64) -> i64 {
    let after = shape.iter().position(|(place, _)| *place >= at);
    match after {
        Some(0) => shape[0].1,
        Some(next) => {
            let ((from, low), (to, high)) = (shape[next - 1], shape[next]);
            low + (high - low) * (at - from) / (to - from)
        }
        None => shape.last().map_or(0, |(_, score)| *score),
    }
}

/// How `NodeResourcesFit` compares nodes.
#[derive(Debug, Clone, PartialEq)]
pub struct Fit {
    pub strategy: Strategy,
    /// Resources and their weights.
    pub resources: Vec<(String, i64)>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Profile {
    /// The scheduler name that selects this profile.
    pub name: String,
    filters: PluginSet,
    /// By index in [`PLUGINS`]; zero disables scoring.
    weights: Vec<i64>,
    pub preempts: bool,
    /// `minCandidateNodesAbsolute` of preemption; the next field is `minCandidateNodesPercentage`.
    pub candidates: usize,
    pub candidates_percent: usize,
    pub fit: Fit,
    /// The resources of `NodeResourcesBalancedAllocation`.
    pub balanced: Vec<String>,
    /// `addedAffinity`: node affinity that applies to every pod in addition to its own.
    enforced_nodes: Option<Arc<[NodeTerm]>>,
    preferred_nodes: Vec<(i64, NodeTerm)>,
    /// Replaces the system defaults for pods without spread constraints.
    pub default_spread: Option<Vec<SpreadConstraint>>,
    /// Ignore the terms of existing pods when scoring a pod without preferred terms of its own.
    pub ignores_preferred_terms_of_existing_pods: bool,
    /// The score weight of an existing pod's required affinity term.
    pub hard_pod_affinity_weight: i64,
    /// The percentage of nodes to score in large clusters; zero adapts to the cluster size.
    pub percentage_of_nodes: usize,
    /// Timeout for binding a pod's PVCs.
    pub bind_timeout: Duration,
    /// Extended resources, and groups of them, that the fit filter ignores.
    ignored: Vec<String>,
    ignored_groups: Vec<String>,
}

/// Upstream's default profile.
pub static DEFAULT: LazyLock<Profile> = LazyLock::new(Profile::default);

impl Default for Profile {
    fn default() -> Self {
        let mut filters = PluginSet::default();
        (0..PLUGINS.len()).for_each(|row| filters.insert(row));
        Self {
            name: DEFAULT_SCHEDULER.to_owned(),
            filters,
            weights: PLUGINS.iter().map(|plugin| plugin.weight).collect(),
            preempts: true,
            candidates: 100,
            candidates_percent: 10,
            balanced: vec!["cpu".to_owned(), "memory".to_owned()],
            enforced_nodes: None,
            preferred_nodes: Vec::new(),
            default_spread: None,
            ignores_preferred_terms_of_existing_pods: false,
            fit: Fit {
                strategy: Strategy::LeastAllocated,
                resources: vec![("cpu".to_owned(), 1), ("memory".to_owned(), 1)],
            },
            hard_pod_affinity_weight: 1,
            percentage_of_nodes: 0,
            bind_timeout: Duration::from_secs(600),
            ignored: Vec::new(),
            ignored_groups: Vec::new(),
        }
    }
}

impl Profile {
    pub fn filters(&self, row: usize) -> bool {
        self.filters.contains(row)
    }

    pub fn weight(&self, row: usize) -> i64 {
        self.weights.get(row).copied().unwrap_or_default()
    }

    /// Applies this profile's ignored resources and added affinity to a pod.
    pub fn adapt(&self, pod: &mut PodInfo) {
        pod.requests.ignore(|resource| self.ignores(resource));
        if pod.node_name.is_none() {
            let pending = pod.pending_mut();
            pending.enforced_nodes.clone_from(&self.enforced_nodes);
            pending
                .preferred_nodes
                .extend_from_slice(&self.preferred_nodes);
        }
    }

    pub fn ignores(&self, resource: &str) -> bool {
        let group = resource.split('/').next().unwrap_or_default();
        let is = |one: &String, name: &str| one == name;
        let is_named = self.ignored.iter().any(|one| is(one, resource))
            || self.ignored_groups.iter().any(|one| is(one, group));
        is_named && is_extended_resource(resource)
    }

    fn parse(object: &Value, path: &str) -> Result<Self, String> {
        let mut profile = Self::default();
        match text(object, &["schedulerName"]) {
            "" => {}
            name => name.clone_into(&mut profile.name),
        }
        if let Some(percent) = integer(object, &["percentageOfNodesToScore"]) {
            profile.percentage_of_nodes = usize::try_from(percent).unwrap_or(0).min(100);
        }
        let plugins = get(object, "plugins");
        let unknown = entries(plugins).find(|(point, _)| !POINTS.contains(point));
        if let Some((point, _)) = unknown {
            return Err(format!(
                "{path}.plugins.{point}: plugins can be enabled or disabled only at {}",
                POINTS.join(", ")
            ));
        }
        for point in POINTS {
            let path = format!("{path}.plugins.{point}");
            profile.switch(get(plugins, point), point, &path)?;
        }
        for (index, config) in items(object, &["pluginConfig"]).iter().enumerate() {
            let path = format!("{path}.pluginConfig[{index}]");
            profile.configure(text(config, &["name"]), get(config, "args"), &path)?;
        }
        Ok(profile)
    }

    /// Applies `disabled` before `enabled`, so disabling `*` leaves only the enabled plugins.
    fn switch(&mut self, set: &Value, point: &str, path: &str) -> Result<(), String> {
        for (list, on) in [("disabled", false), ("enabled", true)] {
            for (index, plugin) in items(set, &[list]).iter().enumerate() {
                let name = text(plugin, &["name"]);
                let path = format!("{path}.{list}[{index}]");
                let weight = integer(plugin, &["weight"]).filter(|weight| *weight > 0);
                self.switch_one(name, on, weight, point)
                    .map_err(|why| format!("{path}: {why}"))?;
            }
        }
        Ok(())
    }

    fn switch_one(
        &mut self,
        name: &str,
        on: bool,
        weight: Option<i64>,
        point: &str,
    ) -> Result<(), String> {
        let is_at = |other: &str| point == "multiPoint" || point == other;
        let all = name == "*" && !on;
        if is_at("postFilter") && (all || name == PREEMPTION) {
            self.preempts = on;
        }
        let rows = PLUGINS.iter().enumerate();
        let rows: Vec<_> = rows.filter(|(_, row)| all || row.name == name).collect();
        if rows.is_empty() && !all {
            return match name {
                PREEMPTION => Ok(()),
                _ if ALWAYS.contains(&name) && on => Ok(()),
                _ if ALWAYS.contains(&name) => Err(format!("{name} cannot be disabled")),
                _ => Err(format!("unknown plugin {name:?}")),
            };
        }
        for (row, plugin) in rows {
            if is_at("filter") {
                self.filters.set(row, on);
            }
            if is_at("score") {
                let usual = if plugin.score.is_some() {
                    plugin.weight.max(1)
                } else {
                    0
                };
                self.weights[row] = if on { weight.unwrap_or(usual) } else { 0 };
            }
        }
        Ok(())
    }
}

fn entries(object: &Value) -> impl Iterator<Item = (&str, &Value)> {
    let entries = object.as_object().into_iter().flatten();
    entries.map(|(name, value)| (name.as_str(), value))
}

fn fit(object: &Value) -> Result<Fit, String> {
    let strategy = match text(object, &["type"]) {
        "" | "LeastAllocated" => Strategy::LeastAllocated,
        "MostAllocated" => Strategy::MostAllocated,
        "RequestedToCapacityRatio" => {
            let shape = items(object, &["requestedToCapacityRatio", "shape"]).iter();
            let number = |point, key: &str| integer(point, &[key]).unwrap_or_default();
            let shape: Vec<(i64, i64)> = shape
                // Scores run from 0 to 10 there.
                .map(|point| (number(point, "utilization"), number(point, "score") * 10))
                .collect();
            if shape.is_empty() || !shape.is_sorted_by(|a, b| a.0 < b.0) {
                return Err(
                    "requestedToCapacityRatio.shape needs points in ascending order".to_owned(),
                );
            }
            Strategy::RequestedToCapacityRatio(shape)
        }
        other => return Err(format!("unknown strategy {other:?}")),
    };
    let resources = items(object, &["resources"]).iter();
    let resources: Vec<(String, i64)> = resources
        .map(|one| {
            let weight = integer(one, &["weight"]).filter(|weight| *weight > 0);
            (text(one, &["name"]).to_owned(), weight.unwrap_or(1))
        })
        .collect();
    Ok(Fit {
        strategy,
        resources: match resources.is_empty() {
            true => Profile::default().fit.resources,
            false => resources,
        },
    })
}

/// The whole file.
#[derive(Debug, Clone, PartialEq)]
pub struct Configuration {
    pub profiles: Vec<Profile>,
    /// A pod's initial and max back-off.
    pub backoff: (Duration, Duration),
    pub extenders: Vec<extender::Settings>,
}

impl Default for Configuration {
    fn default() -> Self {
        Self {
            profiles: vec![Profile::default()],
            backoff: (Duration::from_secs(1), Duration::from_secs(10)),
            extenders: Vec::new(),
        }
    }
}

impl Configuration {
    /// Parses YAML, and reads the files that it references.
    pub fn read(text: &str) -> Result<Self, String> {
        let object: Value = serde_saphyr::from_str(text).map_err(|error| error.to_string())?;
        Self::parse(&object, &|path: &Path| sampan_util::file::read_text(path))
    }

    /// An error names the invalid field's path and the reason.
    pub fn parse(object: &Value, read: extender::Read<'_>) -> Result<Self, String> {
        if text(object, &["apiVersion"]) != API_VERSION || text(object, &["kind"]) != KIND {
            return Err(format!("expected apiVersion {API_VERSION} and kind {KIND}"));
        }
        let mut configuration = Self::default();
        let seconds = |key: &str, usual: Duration| {
            let given = integer(object, &[key]).and_then(|count| u64::try_from(count).ok());
            given.map_or(usual, Duration::from_secs)
        };
        let (first, most) = configuration.backoff;
        configuration.backoff = (
            seconds("podInitialBackoffSeconds", first),
            seconds("podMaxBackoffSeconds", most),
        );
        let profiles = items(object, &["profiles"]).iter().enumerate();
        let profiles: Result<Vec<Profile>, String> = profiles
            .map(|(index, profile)| Profile::parse(profile, &format!("profiles[{index}]")))
            .collect();
        let mut profiles = profiles?;
        if profiles.is_empty() {
            profiles.push(Profile::default());
        }
        for (index, profile) in profiles.iter().enumerate() {
            if profiles[..index]
                .iter()
                .any(|other| other.name == profile.name)
            {
                return Err(format!(
                    "profiles[{index}].schedulerName: duplicate name {:?}",
                    profile.name
                ));
            }
        }
        if let Some(percent) = at(object, &["percentageOfNodesToScore"]).as_u64() {
            let percent = usize::try_from(percent).unwrap_or(0).min(100);
            let open = profiles.iter_mut();
            open.filter(|profile| profile.percentage_of_nodes == 0)
                .for_each(|profile| profile.percentage_of_nodes = percent);
        }
        configuration.extenders = extenders(object, read)?;
        let ignored = configuration.extenders.iter();
        let ignored: Vec<String> = ignored.flat_map(|one| one.ignored.clone()).collect();
        if !ignored.is_empty() {
            let all = profiles.iter_mut();
            all.for_each(|profile| profile.ignored.clone_from(&ignored));
        }
        configuration.profiles = profiles;
        Ok(configuration)
    }
}

fn extenders(object: &Value, read: extender::Read<'_>) -> Result<Vec<extender::Settings>, String> {
    let entries = items(object, &["extenders"]).iter().enumerate();
    let all: Result<Vec<extender::Settings>, String> = entries
        .map(|(index, entry)| {
            extender::Settings::parse(entry, &format!("extenders[{index}]"), read)
        })
        .collect();
    let all = all?;
    let binders = all.iter().filter(|one| !one.bind.is_empty()).count();
    if binders > 1 {
        return Err(format!(
            "extenders: Invalid value: \"found {binders} extenders implementing bind\": only one extender can implement bind"
        ));
    }
    let managed = || all.iter().flat_map(|one| &one.resources);
    let doubled = managed().find(|name| managed().filter(|other| other == name).count() > 1);
    match doubled {
        Some(name) => Err(format!(
            "extenders: Invalid value: {name:?}: duplicate extender managed resource name"
        )),
        None => Ok(all),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    fn parse(rest: Value) -> Result<Configuration, String> {
        let mut object = json!({"apiVersion": API_VERSION, "kind": KIND});
        for (key, value) in rest.as_object().unwrap() {
            object[key] = value.clone();
        }
        Configuration::parse(&object, &|_| Err(std::io::ErrorKind::NotFound.into()))
    }

    fn row(name: &str) -> usize {
        PLUGINS.iter().position(|row| row.name == name).unwrap()
    }

    #[test]
    fn without_profiles_all_is_as_usual() {
        assert_eq!(parse(json!({})), Ok(Configuration::default()));
        let kept = json!({"parallelism": 4, "leaderElection": {"leaderElect": false}});
        assert_eq!(parse(kept), Ok(Configuration::default()));
        assert!(parse(json!({"apiVersion": "v1"})).is_err());
    }

    #[test]
    fn plugins_are_switched_and_weighed() {
        let profiles = json!({"profiles": [{"schedulerName": "packer",
            "plugins": {"multiPoint": {"disabled": [{"name": "ImageLocality"}], "enabled": [{"name": "NodeAffinity", "weight": 7}]},
                "score": {"disabled": [{"name": "*"}], "enabled": [{"name": "NodeResourcesFit", "weight": 5}]},
                "postFilter": {"disabled": [{"name": "DefaultPreemption"}]}},
            "pluginConfig": [{"name": "NodeResourcesFit", "args": {"scoringStrategy":
                {"type": "MostAllocated", "resources": [{"name": "memory", "weight": 3}]}}}]}]});
        let packer = &parse(profiles).unwrap().profiles[0];
        assert_eq!((packer.name.as_str(), packer.preempts), ("packer", false));
        assert!(packer.filters(row("NodeAffinity")) && !packer.filters(row("ImageLocality")));
        assert_eq!(packer.weight(row("NodeAffinity")), 0);
        assert_eq!(packer.weight(row("NodeResourcesFit")), 5);
        assert_eq!(packer.fit.strategy, Strategy::MostAllocated);
        assert_eq!(packer.fit.resources, [("memory".to_owned(), 3)]);
    }

    #[test]
    fn strategies() {
        let score = |strategy: &Strategy, used| strategy.score(used, 200);
        assert_eq!(score(&Strategy::LeastAllocated, 50), 75);
        assert_eq!(score(&Strategy::LeastAllocated, 300), 0);
        assert_eq!(score(&Strategy::MostAllocated, 50), 25);
        let ratio = Strategy::RequestedToCapacityRatio(vec![(0, 0), (50, 100), (100, 20)]);
        let scores = [0, 50, 100, 150, 400].map(|used| score(&ratio, used));
        assert_eq!(scores, [0, 50, 100, 60, 20]);
    }

    #[test]
    fn what_has_no_effect_is_refused() {
        let refused = |rest| parse(rest).unwrap_err();
        let plugin = |set: Value| json!({"profiles": [{"plugins": set}]});
        assert_eq!(
            refused(plugin(json!({"score": {"enabled": [{"name": "Mine"}]}}))),
            "profiles[0].plugins.score.enabled[0]: unknown plugin \"Mine\""
        );
        assert_eq!(
            refused(plugin(
                json!({"multiPoint": {"disabled": [{"name": "PrioritySort"}]}})
            )),
            "profiles[0].plugins.multiPoint.disabled[0]: PrioritySort cannot be disabled"
        );
        assert!(refused(plugin(json!({"bind": {}}))).starts_with("profiles[0].plugins.bind: "));
        assert_eq!(
            refused(json!({"extenders": [{"urlPrefix": "http://a", "prioritizeVerb": "p"}]})),
            "extenders[0].weight: Invalid value: 0: must have a positive weight applied to it"
        );
        let tls =
            json!({"extenders": [{"urlPrefix": "https://a", "tlsConfig": {"caFile": "/none"}}]});
        assert!(refused(tls).starts_with("extenders[0].tlsConfig.caFile: /none: "));
        let binder = json!({"urlPrefix": "http://a", "bindVerb": "b"});
        assert!(refused(json!({"extenders": [binder, binder]})).ends_with("can implement bind"));
        assert!(refused(json!({"profiles": [{}, {}]})).contains("duplicate name"));
        let args = |name: &str, args: Value| {
            refused(json!({"profiles": [{"pluginConfig": [{"name": name, "args": args}]}]}))
        };
        assert!(
            args("VolumeBinding", json!({"shape": []}))
                .starts_with("profiles[0].pluginConfig[0].args.shape: ")
        );
        assert!(
            args("PodTopologySpread", json!({"defaultConstraints": [{}]}))
                .ends_with("needs defaultingType: List")
        );
        assert!(
            args(
                "DefaultPreemption",
                json!({"minCandidateNodesPercentage": 101})
            )
            .ends_with("[0, 100]")
        );
    }
}
