//! Resolves `--disable` and the `--disable-*` flags against the component table.

use std::collections::BTreeSet;

use sampan_config::Settings;

use super::{COMPONENTS, Component, Disable};

/// Packaged components of k3s that have no entry in the table, with the message for a user who disables one.
const NOT_BUNDLED: &[(&str, &str)] = &[
    (
        "runtimes",
        "the RuntimeClasses crun and nvidia are always created",
    ),
    (
        "metrics-server",
        "the API server serves resource metrics until you install a metrics-server",
    ),
    // k3s accepts any name. These are found in published configurations, and disable nothing there either.
    (
        "flannel",
        "to turn off the pod network, use --flannel-backend=none",
    ),
    ("cloud-controller", NO_SUCH_COMPONENT),
    ("cloud-controller-manager", NO_SUCH_COMPONENT),
    ("ccm", NO_SUCH_COMPONENT),
    ("metallb", NO_SUCH_COMPONENT),
    ("ingress-nginx", NO_SUCH_COMPONENT),
    (
        "traefik-crd",
        "the CRDs come with the ingress; use --disable=traefik",
    ),
    ("klipper", "use --disable=servicelb"),
    ("klipper-lb", "use --disable=servicelb"),
    ("local-path", "use --disable=local-storage"),
    ("local-path-provisioner", "use --disable=local-storage"),
    ("scheduler", "use --disable-scheduler"),
];
const NO_SUCH_COMPONENT: &str = "there is no such component";

#[derive(Debug, thiserror::Error)]
#[error("option --disable={0}: unknown component; expected one of {names}", names = choices())]
pub struct UnknownComponent(String);

/// The names of the components that do not run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Disabled(BTreeSet<&'static str>);

impl Disabled {
    /// What this machine's own options disable.
    pub fn of(settings: &Settings) -> Result<Self, UnknownComponent> {
        let by_flag = COMPONENTS.iter().filter(
            |component| matches!(component.disable, Disable::ByFlag(is_set) if is_set(settings)),
        );
        let mut names: BTreeSet<_> = by_flag.map(|component| component.name).collect();
        for name in &settings.disable {
            match find(name) {
                Some(component) => names.extend([component.name]),
                None if not_bundled(name).is_some() => {}
                None => return Err(UnknownComponent(name.clone())),
            }
        }
        Ok(Self(names))
    }

    /// What is disabled on this machine, by its own options or by the server that it is or has joined. For commands that inspect a
    /// node: options that the node would refuse disable nothing.
    pub fn in_effect(settings: &Settings) -> Self {
        let cache = settings.agent_dir().join(sampan_data_dir::CLUSTER_FILE);
        let read = sampan_cluster::info::read_cache;
        let cluster = read(&crate::controlplane::cluster_file(settings)).or_else(|| read(&cache));
        let by_server = cluster.map(|info| info.disabled).unwrap_or_default();
        Self::of(settings)
            .unwrap_or_default()
            .with_cluster(&by_server)
    }

    /// Adds what the server disables. A newer server may name components that this version does not have.
    #[must_use]
    pub fn with_cluster(mut self, names: &[String]) -> Self {
        let known = names.iter().filter_map(|name| find(name));
        self.0.extend(known.map(|component| component.name));
        self
    }

    pub fn contains(&self, name: &str) -> bool {
        let with_other = COMPONENTS.iter().any(|one| {
            one.name == name && matches!(one.disable, Disable::With { component, .. } if self.0.contains(component))
        });
        with_other || self.0.contains(name)
    }

    /// [`Disabled::in_effect`] as a predicate, for the `ops` crate.
    pub fn lookup(settings: &Settings) -> impl Fn(&str) -> bool + Send + Sync + use<> {
        let disabled = Self::in_effect(settings);
        move |name| disabled.contains(name)
    }

    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        self.0.iter().copied()
    }

    /// What a server publishes for its agents.
    pub(crate) fn on_nodes(&self) -> Vec<String> {
        let on_nodes = COMPONENTS.iter().filter(|one| one.runs_on_nodes());
        let disabled = on_nodes.filter(|component| self.contains(component.name));
        disabled.map(|one| one.name.to_owned()).collect()
    }

    /// One log line for each `--disable` value that has nothing to disable.
    pub fn notes(settings: &Settings) -> impl Iterator<Item = String> {
        settings.disable.iter().filter_map(|name| {
            let reason = not_bundled(name)?;
            Some(format!("--disable={name} has no effect: {reason}"))
        })
    }
}

fn find(name: &str) -> Option<&'static Component> {
    COMPONENTS.iter().find(|component| match component.disable {
        Disable::ByName { aliases, .. } => component.name == name || aliases.contains(&name),
        Disable::Never | Disable::With { .. } | Disable::ByFlag(_) => false,
    })
}

fn not_bundled(name: &str) -> Option<&'static str> {
    let found = NOT_BUNDLED.iter().find(|(other, _)| *other == name);
    found.map(|(_, reason)| *reason)
}

fn choices() -> String {
    let choices = COMPONENTS.iter().filter_map(|one| match one.disable {
        Disable::ByName { aliases: [], .. } => Some(one.name.to_owned()),
        Disable::ByName { aliases, .. } => {
            Some(format!("{} (or {})", one.name, aliases.join(", ")))
        }
        Disable::Never | Disable::With { .. } | Disable::ByFlag(_) => None,
    });
    choices.collect::<Vec<_>>().join(", ")
}

/// The help text of `--disable`.
pub fn disable_help() -> String {
    let ignored: Vec<&str> = NOT_BUNDLED.iter().map(|(name, _)| *name).collect();
    format!(
        "Component to disable: {}. On a server this applies to all nodes. Accepted without effect: {}",
        choices(),
        ignored.join(", ")
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn settings(names: &[&str]) -> Settings {
        Settings {
            disable: names.iter().map(|&name| name.to_owned()).collect(),
            ..Settings::default()
        }
    }

    fn names(disabled: &Disabled) -> Vec<&str> {
        disabled.names().collect()
    }

    #[test]
    fn disabling_one_component_disables_no_other() {
        for name in ["dns", "kube-proxy", "network"] {
            assert_eq!(names(&Disabled::of(&settings(&[name])).unwrap()), [name]);
            assert!(disable_help().contains(name));
        }
    }

    #[test]
    fn names_of_k3s_are_aliases_or_logged() {
        let settings = settings(&["coredns", "runtimes"]);
        assert_eq!(names(&Disabled::of(&settings).unwrap()), ["dns"]);
        assert_eq!(
            Disabled::notes(&settings).collect::<Vec<_>>(),
            [
                "--disable=runtimes has no effect: the RuntimeClasses crun and nvidia are always created"
            ]
        );
        let published = self::settings(&["flannel", "cloud-controller"]);
        assert!(names(&Disabled::of(&published).unwrap()).is_empty());
        assert_eq!(Disabled::notes(&published).count(), 2);
        assert!(NOT_BUNDLED.iter().all(|(name, _)| find(name).is_none()));
    }

    #[test]
    fn both_halves_of_a_packaged_component_are_disabled_together() {
        let disabled = Disabled::of(&settings(&["traefik"])).unwrap();
        assert_eq!(disabled.on_nodes(), ["ingress"]);
        assert!(disabled.contains("ingress-controller"));
        assert!(!disabled.contains("servicelb-controller"));
    }

    #[test]
    fn unknown_and_required_components_are_refused() {
        for name in ["everything", "kubelet"] {
            let error = Disabled::of(&settings(&[name])).unwrap_err().to_string();
            assert!(error.contains(name), "{error}");
            assert!(error.contains("dns (or coredns)"), "{error}");
        }
    }

    #[test]
    fn agents_add_the_node_components_that_their_server_disables() {
        let mut server = settings(&["coredns"]);
        server.disable_scheduler = true;
        let server = Disabled::of(&server).unwrap();
        assert_eq!(names(&server), ["dns", "kube-scheduler"]);
        let mut published = server.on_nodes();
        assert_eq!(published, ["dns"]);
        published.push("from-a-newer-server".to_owned());
        let agent = Disabled::of(&settings(&["network"])).unwrap();
        assert_eq!(names(&agent.with_cluster(&published)), ["dns", "network"]);
    }
}
