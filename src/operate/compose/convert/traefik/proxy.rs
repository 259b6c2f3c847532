//! Reads the static configuration of the project's own Traefik, whose entry points may restrict every route.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::labels::{self, Section};
use crate::convert::context::{Context, NamedService};
use crate::convert::{binds, names};
use crate::model::{MountKind, Service};

/// Where Traefik looks for its static configuration.
const CONFIGURATION_DIRECTORIES: [&str; 3] = ["/etc/traefik", "/", "/root/.config"];
const CONFIGURATION_FILES: [&str; 3] = ["traefik.yml", "traefik.yaml", "traefik.toml"];

/// The project's Traefik, if it has one.
#[derive(Default)]
pub(super) struct Proxy<'a> {
    service: Option<NamedService<'a>>,
    /// The options, by their lower-case names with dots.
    settings: BTreeMap<String, String>,
    /// Whether [`Self::settings`] come from its configuration. If not, entry points go by their usual names.
    has_settings: bool,
}

/// An entry point of the ingress, with what Traefik's would have added to its routes.
#[derive(Clone, Default, PartialEq)]
pub(super) struct EntryPoint {
    pub name: String,
    pub middlewares: Vec<String>,
    pub has_tls: bool,
    pub tls_options: Option<String>,
    pub redirects: bool,
}

/// Whether a service is a Traefik that reads Docker's labels.
pub fn is_proxy(service: &Service) -> bool {
    let image = service.image.as_deref().unwrap_or_default();
    let name = image
        .rsplit('/')
        .next()
        .and_then(|name| name.split([':', '@']).next());
    name == Some("traefik")
        && (service
            .volumes
            .iter()
            .any(|mount| binds::is_docker_socket(Path::new(&mount.target)))
            || inline_settings(service)
                .keys()
                .any(|key| key.starts_with("providers.docker")))
}

/// Returns the mounted file or directory that may hold Traefik's static configuration.
pub fn configuration_file(service: NamedService) -> Option<PathBuf> {
    let candidates = candidates(&service);
    let binds = service
        .volumes
        .iter()
        .filter(|mount| mount.kind == MountKind::Bind);
    let holders = binds.filter(|mount| {
        candidates
            .iter()
            .any(|file| file.starts_with(&mount.target))
    });
    holders
        .max_by_key(|mount| mount.target.len())?
        .source
        .as_ref()
        .map(PathBuf::from)
}

impl<'a> Proxy<'a> {
    pub fn read(context: &'a Context<'a>) -> Self {
        let mut proxies = context.replaced();
        let Some(service) = proxies.next() else {
            return Self::default();
        };
        if let Some(second) = proxies.next() {
            second.refuse(&[], "the ingress can replace only one Traefik of a project");
        }
        service.warn(&[], "not started: the ingress serves its routes, with certificates of its own. Of its settings, only the entry points carry over");

        let settings = settings(service);
        let has_settings = settings.is_some();
        let settings = settings.unwrap_or_default();
        if settings.contains_key("providers.docker.constraints") {
            service.refuse(
                &["command"],
                "providers.docker.constraints cannot be enforced",
            );
        }
        if settings.keys().any(|key| key.starts_with("providers.file")) {
            service.warn(&["command"], "the routers, middlewares and default TLS options of its file provider do not carry over");
        }
        Self {
            service: Some(service),
            settings,
            has_settings,
        }
    }

    /// Returns where a login or allow-list for the routes may lie unread, as a phrase.
    pub fn unread_settings(&self) -> Option<String> {
        let Some(service) = self.service else {
            return Some("a Traefik outside this project".to_owned());
        };
        let is_other_provider =
            |key: &String| key.starts_with("providers.") && !key.starts_with("providers.docker");
        if !self.has_settings || has_unread_mount(service) {
            Some(format!(
                "the static configuration of {}, which is no readable, bind-mounted YAML file",
                service.name
            ))
        } else if self.settings.keys().any(is_other_provider) {
            Some(format!(
                "the file provider of {}, or another one besides Docker",
                service.name
            ))
        } else {
            None
        }
    }

    pub fn exposes_by_default(&self) -> bool {
        let setting = self.settings.get("providers.docker.exposedbydefault");
        self.has_settings && setting.is_none_or(|value| labels::is_true(value))
    }

    /// Whether its rules have the syntax of Traefik 2.
    pub fn has_v2_rules(&self) -> bool {
        let image = self.service.and_then(|service| service.spec.image.as_ref());
        image.is_some_and(|image| image.contains("traefik:v2") || image.contains("traefik:2"))
            || self
                .settings
                .get("core.defaultrulesyntax")
                .is_some_and(|syntax| syntax == "v2")
    }

    /// Returns the entry points that serve a router.
    pub fn entry_points(&self, router: &Section) -> Vec<EntryPoint> {
        let mut names = router.list("entrypoints");
        if names.is_empty() {
            names = self.default_names();
        }
        let names = BTreeSet::from_iter(names.iter().map(|name| name.to_ascii_lowercase()));
        names.iter().map(|name| self.entry_point(name)).collect()
    }

    /// Returns the ingress's entry point for port 80, if Traefik's redirects to HTTPS.
    pub fn redirection(&self) -> Option<EntryPoint> {
        let mut all = self.names().map(|name| self.entry_point(name));
        all.find(|entry_point| entry_point.redirects && entry_point.name == "web")
    }

    fn names(&self) -> impl Iterator<Item = &str> {
        self.settings
            .keys()
            .filter_map(|key| key.strip_prefix("entrypoints.")?.strip_suffix(".address"))
    }

    fn default_names(&self) -> Vec<String> {
        let mut names = Vec::from_iter(
            self.names()
                .filter(|name| *name != "traefik")
                .map(str::to_owned),
        );
        let is_default =
            |name: &String| self.option(name, "asdefault").is_some_and(labels::is_true);
        if names.iter().any(is_default) {
            names.retain(is_default);
        }
        if names.is_empty() {
            names.push("http".to_owned());
            names.extend((!self.has_settings).then(|| "https".to_owned()));
        }
        names
    }

    fn option(&self, entry_point: &str, option: &str) -> Option<&str> {
        self.settings
            .get(&format!("entrypoints.{entry_point}.{option}"))
            .map(String::as_str)
    }

    fn entry_point(&self, name: &str) -> EntryPoint {
        let has = |option| {
            let prefix = format!("entrypoints.{name}.{option}");
            self.settings
                .iter()
                .any(|(key, value)| key.starts_with(&prefix) && value != "false")
        };
        let own_name = match (self.public_port(name), self.service) {
            (Some(80), _) => "web".to_owned(),
            (Some(443), _) => "websecure".to_owned(),
            // It may be private, so it must not be mistaken for one that the ingress has.
            (_, Some(service)) => names::label(&format!("{}-{name}", service.context.namespace)),
            (_, None) => name.to_owned(),
        };
        EntryPoint {
            name: own_name,
            middlewares: labels::list(self.option(name, "http.middlewares").unwrap_or_default()),
            has_tls: has("http.tls"),
            tls_options: self.option(name, "http.tls.options").map(str::to_owned),
            redirects: has("http.redirections"),
        }
    }

    /// Returns the port at which an entry point is open on all of the host's addresses.
    fn public_port(&self, name: &str) -> Option<u16> {
        let usual = match name {
            "web" | "http" => Some(":80"),
            "websecure" | "web-secure" | "https" => Some(":443"),
            _ => None,
        };
        let is_implicit = !self.has_settings || (name == "http" && self.names().next().is_none());
        let implicit = usual.filter(|_| is_implicit);
        let address = self.option(name, "address").or(implicit)?;
        let port = address
            .trim_start_matches("0.0.0.0")
            .strip_prefix(':')?
            .trim_end_matches("/tcp")
            .parse()
            .ok()?;
        let on_bridge = |service: &NamedService| service.network_mode.as_deref() != Some("host");
        let Some(service) = self.service.filter(on_bridge) else {
            return Some(port);
        };

        let open = service
            .ports
            .iter()
            .filter(|entry| entry.host_ip.is_none_or(|address| address.is_unspecified()));
        let matching = open.filter(|entry| entry.target == port && entry.protocol == "tcp");
        matching
            .filter_map(|entry| entry.published.as_ref()?.parse().ok())
            .min()
    }
}

fn candidates(service: &Service) -> Vec<PathBuf> {
    match inline_settings(service).get("configfile") {
        Some(file) => vec![Path::new(service.working_dir.as_deref().unwrap_or("/")).join(file)],
        None => {
            let in_directory =
                |directory| CONFIGURATION_FILES.map(|file| Path::new(directory).join(file));
            let working_dir = service.working_dir.as_deref();
            CONFIGURATION_DIRECTORIES
                .into_iter()
                .chain(working_dir)
                .flat_map(in_directory)
                .collect()
        }
    }
}

/// Whether the static configuration may be in another mount than that of [`configuration_file`].
fn has_unread_mount(service: NamedService) -> bool {
    let mut targets = Vec::new();
    for mount in &service.volumes {
        if mount.kind != MountKind::Tmpfs {
            targets.push(PathBuf::from(&mount.target));
        }
    }
    for (entries, directory) in [(&service.configs, "/"), (&service.secrets, "/run/secrets")] {
        let names = entries
            .iter()
            .map(|entry| entry.target.as_ref().unwrap_or(&entry.source));
        targets.extend(names.map(|name| Path::new(directory).join(name)));
    }

    let candidates = candidates(&service);
    targets.retain(|target| candidates.iter().any(|file| file.starts_with(target)));
    let read_count = usize::from(configuration_file(service).is_some());
    targets.len() > read_count || !service.volumes_from.is_empty()
}

/// Returns the static configuration, or `None` if it cannot be read. As in Traefik, a file replaces all other sources.
fn settings(service: NamedService) -> Option<BTreeMap<String, String>> {
    let candidates = candidates(&service);
    let inline = Some(inline_settings(&service))
        .filter(|settings| settings.keys().any(|key| key.starts_with("providers.")));
    let Some(path) = configuration_file(service) else {
        return inline;
    };
    let files = service.context.facts.contents.get(&path)?;
    let is_candidate =
        |name: &str| name.is_empty() || candidates.iter().any(|file| file.ends_with(name));
    let Some(file) = files.iter().find(|file| is_candidate(&file.relative_path)) else {
        return inline;
    };

    let text = sampan_yaml::decode(file.bytes.clone()).ok()?;
    let document = serde_saphyr::from_str(&text)
        .ok()
        .filter(Value::is_object)?;
    let mut settings = BTreeMap::new();
    flatten("", &document, &mut settings);
    Some(settings)
}

fn flatten(key: &str, value: &Value, settings: &mut BTreeMap<String, String>) {
    let text = |value: &Value| {
        value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned)
    };
    let setting = match value {
        Value::Object(fields) if !fields.is_empty() => {
            for (name, field) in fields {
                flatten(
                    format!("{key}.{name}").trim_start_matches('.'),
                    field,
                    settings,
                );
            }
            return;
        }
        Value::Array(items) => Vec::from_iter(items.iter().map(text)).join(","),
        other => text(other),
    };
    settings.insert(key.to_ascii_lowercase(), setting);
}

/// Returns the options in the environment and the command.
fn inline_settings(service: &Service) -> BTreeMap<String, String> {
    let variables = service.environment.iter();
    let mut options = Vec::from_iter(variables.filter_map(|(name, value)| {
        Some((
            name.strip_prefix("TRAEFIK_")?.replace('_', "."),
            value.as_deref()?,
        ))
    }));
    let mut words = service
        .entrypoint
        .iter()
        .chain(&service.command)
        .flatten()
        .peekable();
    while let Some(word) = words.next() {
        if word.starts_with('-') {
            let mut next_value = || {
                words
                    .next_if(|next| !next.starts_with('-'))
                    .map_or("true", String::as_str)
            };
            let (name, value) = word.split_once('=').unwrap_or_else(|| (word, next_value()));
            options.push((name.trim_start_matches('-').to_owned(), value));
        }
    }

    let mut settings = BTreeMap::<String, String>::new();
    for (name, value) in options {
        let name = name
            .split('[')
            .next()
            .unwrap_or_default()
            .to_ascii_lowercase();
        // A list of middlewares may be given in several options.
        let earlier = settings
            .get(&name)
            .filter(|_| name.ends_with(".middlewares"));
        let value =
            earlier.map_or_else(|| value.to_owned(), |earlier| format!("{earlier},{value}"));
        settings.insert(name, value);
    }
    settings
}
