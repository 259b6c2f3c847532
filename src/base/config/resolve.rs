//! Resolves flags, environment and configuration files into [`Settings`], without I/O.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use sampan_yaml::redact;

use crate::conflicts::{self, Conflict};
use crate::file::{self, ConfigFile, Entry};
use crate::k3s::{self, K3sOption, Verdict};
use crate::options::{self, Arity, OPTIONS, OptionDef, Role};
use crate::settings::Settings;
use crate::values::boolean;

/// k3s skips the keys that it does not know, so the files in its directory often have some.
const K3S_CONFIG_DIR: &str = "/etc/rancher/k3s";

/// Where values come from, in order of precedence. The first source that sets an option provides all of its values.
pub struct Sources<'a> {
    /// In the order given; a switch has the value `true`.
    pub flags: &'a [(String, String)],
    pub environment: &'a dyn Fn(&str) -> Option<String>,
    /// The configuration file and its drop-ins, in the order they are merged.
    pub files: &'a [ConfigFile],
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    Flag,
    Environment,
    File(PathBuf),
    Default,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Flag => f.write_str("flag"),
            Self::Environment => f.write_str("environment"),
            Self::File(path) => write!(f, "configuration file {}", path.display()),
            Self::Default => f.write_str("default"),
        }
    }
}

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum ConfigError {
    #[error("unknown option --{name} ({origin}){}", advice.as_ref().map(|text| format!(": {text}")).unwrap_or_default())]
    Unknown {
        name: String,
        origin: Origin,
        advice: Option<String>,
    },
    #[error("option --{name} ({origin}) only applies to `sampan server`")]
    ServerOnly { name: String, origin: Origin },
    #[error("option --{name} ({origin}): {remedy}")]
    Refused {
        name: &'static str,
        origin: Origin,
        remedy: &'static str,
    },
    #[error("option --{name} ({origin}): {value:?}: {expected}")]
    Value {
        name: &'static str,
        origin: Origin,
        value: String,
        expected: String,
    },
    #[error("option --{name} ({origin}) takes one value, got {count}")]
    TooMany {
        name: &'static str,
        origin: Origin,
        count: usize,
    },
    #[error(transparent)]
    Conflict(#[from] Conflict),
    #[error("invalid configuration file {}: {problem}", path.display())]
    File { path: PathBuf, problem: String },
    #[error("cannot read the configuration file {}: {problem}", path.display())]
    Unreadable {
        path: PathBuf,
        kind: std::io::ErrorKind,
        problem: String,
    },
}

impl ConfigError {
    /// Whether the error is in a command-line flag, rather than in a file or the environment.
    pub fn is_of_flag(&self) -> bool {
        match self {
            Self::Unknown { origin, .. }
            | Self::ServerOnly { origin, .. }
            | Self::Refused { origin, .. }
            | Self::Value { origin, .. }
            | Self::TooMany { origin, .. } => *origin == Origin::Flag,
            Self::Conflict(_) | Self::File { .. } | Self::Unreadable { .. } => false,
        }
    }
}

/// The settings, or every error in them.
pub fn resolve(role: Role, sources: &Sources<'_>) -> Result<Settings, Vec<ConfigError>> {
    let (settings, mut errors) = read(role, sources);
    if errors.is_empty() && role == Role::Server {
        let found = conflicts::of_settings(&settings).into_iter();
        errors.extend(found.map(ConfigError::from));
    }
    if errors.is_empty() {
        Ok(settings)
    } else {
        Err(errors)
    }
}

/// For commands that inspect a node of either role: an invalid option keeps its default and is reported. `server` is not
/// an error here, because the file may be an agent's.
pub fn resolve_leniently(role: Role, sources: &Sources<'_>) -> (Settings, Vec<ConfigError>) {
    let (settings, mut errors) = read(role, sources);
    errors.retain(|error| !matches!(error, ConfigError::Refused { name: "server", .. }));
    (settings, errors)
}

type Values = Vec<(String, Origin)>;

struct Resolver<'a> {
    sources: &'a Sources<'a>,
    file: BTreeMap<String, Entry<'a>>,
    settings: Settings,
    errors: Vec<ConfigError>,
}

fn read(role: Role, sources: &Sources<'_>) -> (Settings, Vec<ConfigError>) {
    let mut errors = Vec::new();
    let mut resolver = Resolver {
        sources,
        file: file::merge(sources.files, &mut errors),
        settings: Settings::default(),
        errors,
    };
    resolver.check_names(role);
    let mut given = Vec::new();
    for row in OPTIONS {
        let is_set = row.role.covers(role) && resolver.apply_given(row);
        given.extend(is_set.then_some(row.name));
        if let Some(default) = row.default.filter(|_| !is_set) {
            resolver.apply(row, vec![(default.to_owned(), Origin::Default)]);
        }
    }
    for option in k3s::OPTIONS.iter().filter(|o| o.role.covers(role)) {
        resolver.judge(option);
    }
    for name in given {
        if let Some(reason) = crate::inapplicable::reason(name, &resolver.settings) {
            resolver
                .settings
                .note(format!("ignoring option --{name}: {reason}"));
        }
    }
    if resolver.settings.etcd.is_set() && std::mem::take(&mut resolver.settings.cluster_init) {
        let notice = "ignoring option --cluster-init: the servers share the external etcd";
        resolver.settings.note(notice.to_owned());
    }
    resolver.settings.default_bind_address();
    resolver.settings.disable_agent |= resolver.settings.witness;
    resolver.settings.config_files = sources.files.iter().map(|file| file.path.clone()).collect();
    (resolver.settings, resolver.errors)
}

impl Resolver<'_> {
    /// Every name must be an option of the role. An agent skips a server's keys, so that all nodes can share one file.
    fn check_names(&mut self, role: Role) {
        let flags = self.sources.flags.iter();
        let flags = flags.map(|(name, _)| (name, Origin::Flag));
        let keys = self.file.iter();
        let keys = keys.map(|(name, entry)| (name, Origin::File(entry.path.to_owned())));
        for (name, origin) in flags.chain(keys) {
            if options::flags(role).any(|(known, _)| known == name) {
                continue;
            }
            let name = name.clone();
            if options::arity(&name).is_none() {
                let mut files = self.sources.files.iter();
                let file = files.find(|file| origin == Origin::File(file.path.clone()));
                // The key may have been written with a `+`.
                let text = file.map(|file| file.text.replace("+:", ":"));
                let is_of_k3s =
                    matches!(&origin, Origin::File(path) if path.starts_with(K3S_CONFIG_DIR));
                let error = ConfigError::Unknown {
                    advice: crate::environment::suggest_option(&name),
                    name: text.map_or(name.clone(), |text| redact::key(&name, &text)),
                    origin,
                };
                if is_of_k3s {
                    self.settings.note(format!("ignoring {error}"));
                } else {
                    self.errors.push(error);
                }
            } else if origin == Origin::Flag {
                self.errors.push(ConfigError::ServerOnly { name, origin });
            } else {
                let notice = format!("ignoring option --{name}: it only applies to a server");
                self.settings.note(notice);
            }
        }
    }

    /// The values of the first source that sets the option, with lists split.
    fn values(&mut self, name: &'static str, arity: Arity, variables: &[String]) -> Values {
        let flags = self.sources.flags.iter().filter(|(flag, _)| flag == name);
        let flags: Values = flags.map(|(_, v)| (v.clone(), Origin::Flag)).collect();
        let variable = variables.iter().find_map(|v| (self.sources.environment)(v));
        let mut values = match (variable, self.file.get(name)) {
            _ if !flags.is_empty() => flags,
            // An empty variable is an empty list.
            (Some(value), _) if value.is_empty() && arity == Arity::List => Vec::new(),
            (Some(value), _) => vec![(value, Origin::Environment)],
            (None, Some(entry)) if arity == Arity::One && entry.values.len() > 1 => {
                self.errors.push(ConfigError::TooMany {
                    name,
                    origin: Origin::File(entry.path.to_owned()),
                    count: entry.values.len(),
                });
                Vec::new()
            }
            (None, Some(entry)) => {
                let values = entry.values.iter();
                values
                    .map(|(value, path)| (value.clone(), Origin::File(path.to_path_buf())))
                    .collect()
            }
            (None, None) => Vec::new(),
        };
        match arity {
            // The last flag wins.
            Arity::Switch | Arity::One => values.pop().into_iter().collect(),
            Arity::Many => values,
            Arity::List => values
                .iter()
                .flat_map(|(list, origin)| {
                    let items = list.split(',');
                    items.map(|item| (item.trim().to_owned(), origin.clone()))
                })
                .collect(),
        }
    }

    /// Returns whether the option is set and valid.
    fn apply_given(&mut self, row: &'static OptionDef) -> bool {
        let values = self.values(row.name, row.arity, &row.variables());
        !values.is_empty() && self.apply(row, values)
    }

    /// Applies all values, or none if one is invalid.
    fn apply(&mut self, row: &'static OptionDef, values: Values) -> bool {
        let (mut changed, errors_before) = (self.settings.clone(), self.errors.len());
        for (value, origin) in values {
            if let Err(expected) = (row.apply)(&mut changed, &value) {
                self.errors.push(ConfigError::Value {
                    name: row.name,
                    origin,
                    value: shown(row.name, &value),
                    expected: redact::urls(&expected),
                });
            }
        }
        let is_valid = self.errors.len() == errors_before;
        if is_valid {
            self.settings = changed;
        }
        is_valid
    }

    /// Messages leave out the value: several of these options hold passwords.
    fn judge(&mut self, option: &'static K3sOption) {
        let name = option.rule.name;
        for (value, origin) in self.values(name, option.arity, &[]) {
            if let (Arity::Switch, Err(expected)) = (option.arity, boolean(&value)) {
                self.errors.push(ConfigError::Value {
                    name,
                    origin,
                    value: shown(name, &value),
                    expected,
                });
                continue;
            }
            match option.rule.verdict(&value) {
                Verdict::Ignored(reason) => {
                    let notice = format!("ignoring option --{name}: {reason}");
                    self.settings.note(notice);
                }
                Verdict::Alias(other) => {
                    if let Some(row) = options::find(other) {
                        self.apply(row, vec![(value, origin)]);
                    }
                }
                Verdict::Refused(remedy) => self.errors.push(ConfigError::Refused {
                    name,
                    origin,
                    remedy,
                }),
            }
        }
    }
}

/// Redacts a value for an error message.
fn shown(option: &str, value: &str) -> String {
    let value = redact::urls(value);
    // An argument's name, or a line that YAML has joined to the value because it is indented.
    let mut words = value.match_indices(['=', ':', ' ']);
    let label = words.find(|(at, _)| redact::is_sensitive(&value[..*at]));
    match label {
        // The connection string of a database can hold a password anywhere.
        _ if option == "datastore-endpoint" => redact::HIDDEN.to_owned(),
        _ if redact::is_sensitive(option) && !option.ends_with("-file") => {
            redact::HIDDEN.to_owned()
        }
        Some((at, _)) => format!("{}{}", &value[..=at], redact::HIDDEN),
        None => value,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::settings::nth_address;

    fn files(text: Option<&str>) -> Vec<ConfigFile> {
        let file = text.map(|text| ConfigFile {
            path: "/c.yaml".into(),
            text: text.to_owned(),
        });
        file.into_iter().collect()
    }

    fn run(
        role: Role,
        flags: &[(&str, &str)],
        env: &[(&str, &str)],
        file: Option<&str>,
    ) -> Result<Settings, Vec<ConfigError>> {
        let flags: Vec<(String, String)> = flags
            .iter()
            .map(|(n, v)| ((*n).to_owned(), (*v).to_owned()))
            .collect();
        let env: BTreeMap<String, String> = env
            .iter()
            .map(|(n, v)| ((*n).to_owned(), (*v).to_owned()))
            .collect();
        resolve(
            role,
            &Sources {
                flags: &flags,
                environment: &|name| env.get(name).cloned(),
                files: &files(file),
            },
        )
    }

    #[test]
    fn defaults() {
        let settings = run(Role::Server, &[], &[], None).unwrap();
        assert_eq!(settings.https_listen_port, 6443);
        assert_eq!(
            settings.cluster_dns_address().unwrap().to_string(),
            "10.43.0.10"
        );
        assert_eq!(
            settings.kubernetes_service_address().unwrap().to_string(),
            "10.43.0.1"
        );
        assert_eq!(settings.write_kubeconfig_mode, 0o600);
    }

    #[test]
    fn flag_beats_environment_beats_file() {
        let file = "node-name: from-file\ntls-san:\n  - a\n  - b\nhttps-listen-port: 7443\n";
        let env = [("SAMPAN_NODE_NAME", "from-env"), ("SAMPAN_TLS_SAN", "c, d")];
        let settings = run(
            Role::Server,
            &[("node-name", "from-flag")],
            &env,
            Some(file),
        )
        .unwrap();
        assert_eq!(settings.node_name.as_deref(), Some("from-flag"));
        assert_eq!(settings.tls_sans, ["c", "d"]);
        assert_eq!(settings.https_listen_port, 7443);
    }

    #[test]
    fn every_error_is_reported() {
        let errors = run(
            Role::Agent,
            &[
                ("node-nmae", "a"),
                ("cluster-cidr", "1.2.3.0/24"),
                ("node-ip", "x"),
            ],
            &[],
            None,
        )
        .unwrap_err();
        let texts: Vec<String> = errors.iter().map(ToString::to_string).collect();
        assert_eq!(texts.len(), 3, "{texts:?}");
        assert!(texts[0].contains("unknown option --node-nmae (flag): did you mean --node-name?"));
        assert!(texts[1].contains("only applies to `sampan server`"));
        assert!(texts[2].contains("expected an IP address"));
    }

    /// YAML has an opinion on what is a number; the file means what stands in it.
    #[test]
    fn values_of_the_file_are_taken_as_they_are_written() {
        for mode in ["644", "0644", "\"0644\"", "0o644", "'644'"] {
            let text = format!("write-kubeconfig-mode: {mode}\nnode-label:\n");
            let settings = run(Role::Server, &[], &[], Some(&text)).unwrap();
            assert_eq!(settings.write_kubeconfig_mode, 0o644, "{mode}");
        }
        let text =
            "cluster-domain: 1.10\nnode-name: 007\ntls-san: [1e3, 0x10, true]\ndebug: true\n";
        let settings = run(Role::Server, &[], &[], Some(text)).unwrap();
        assert_eq!(settings.cluster_domain, "1.10");
        assert_eq!(settings.node_name.as_deref(), Some("007"));
        assert_eq!(settings.tls_sans, ["1e3", "0x10", "true"]);
        assert!(settings.debug);
        for refused in [
            "tls-san: {a: b}",
            "tls-san: [[a]]",
            "write-kubeconfig-mode: 0.5",
        ] {
            assert!(
                run(Role::Server, &[], &[], Some(refused)).is_err(),
                "{refused}"
            );
        }
    }

    #[test]
    fn impossible_settings_are_refused() {
        let flags = [("cluster-cidr", "10.0.0.0/8"), ("cluster-dns", "10.1.0.1")];
        let told = run(Role::Server, &flags, &[], None).unwrap_err();
        assert_eq!(told.len(), 2, "{told:?}");
        assert!(told[0].to_string().contains("--service-cidr=10.43.0.0/16"));
    }

    #[test]
    fn a_mask_size_decides_how_small_the_pod_range_may_be() {
        let with = |argument| {
            let flags = [
                ("cluster-cidr", "10.42.0.0/16,fd42::/104"),
                ("kube-controller-manager-arg", argument),
            ];
            run(Role::Server, &flags, &[], None)
        };
        for argument in ["node-cidr-mask-size-ipv6=112", "node-cidr-mask-size=112"] {
            let masks = with(argument).unwrap().node_masks;
            assert_eq!((masks.ipv4, masks.ipv6), (24, 112));
        }
        for (argument, expected) in [
            ("node-cidr-mask-size=22", "smaller than the /64"),
            ("node-cidr-mask-size-ipv6=128", "from 32 to 126"),
            ("node-cidr-mask-size-ipv4=31", "from 8 to 30"),
        ] {
            let error = with(argument).unwrap_err()[0].to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn an_empty_element_of_a_list_is_one() {
        for (name, value) in [("tls-san", ""), ("tls-san", "a,,b"), ("node-ip", " ")] {
            let told = run(Role::Server, &[(name, value)], &[], None).unwrap_err();
            assert_eq!(told.len(), 1, "{told:?}");
        }
        let empty = [("SAMPAN_TLS_SAN", "")];
        let settings = run(Role::Server, &[], &empty, Some("tls-san: a\nnode-ip:\n")).unwrap();
        assert!(settings.tls_sans.is_empty() && settings.node_ips.is_empty());
    }

    /// Each invalid value is reported with its option, its origin and the allowed values.
    #[test]
    fn values_that_cannot_work_are_refused() {
        for (name, value) in [
            ("certificate-lifetime", "3000000d"),
            ("advertise-address", "0.0.0.0"),
            ("advertise-address", "::"),
            ("advertise-address", "255.255.255.255"),
            ("node-ip", "224.0.0.1"),
            ("node-ip", "127.0.0.1"),
            ("https-listen-port", "0"),
            ("https-listen-port", "10250"),
            ("data-dir", "/"),
            ("service-cidr", "127.0.0.0/8"),
            ("cluster-cidr", "::/0"),
            ("cluster-domain", "a..b"),
            ("tls-san", "a b"),
        ] {
            let told = run(
                Role::Server,
                &[],
                &[],
                Some(&format!("{name}: \"{value}\"")),
            );
            let told = told.unwrap_err();
            let text = told[0].to_string();
            let start = format!("option --{name} (configuration file /c.yaml): {value:?}: ");
            assert!(text.starts_with(&start), "{text}");
            assert!(text.contains("expected"), "{text}");
            assert_eq!(told.len(), 1, "{told:?}");
        }
    }

    #[test]
    fn who_only_looks_gets_what_can_be_understood() {
        let lenient = |file: &str| {
            let environment = |_: &str| None;
            let sources = Sources {
                flags: &[],
                environment: &environment,
                files: &files(Some(file)),
            };
            resolve_leniently(Role::Server, &sources)
        };
        let (settings, told) =
            lenient("https-listen-port: 7443\nnode-ip: x\ndata-dir: /\nbogus: 1\n");
        assert_eq!(settings.https_listen_port, 7443);
        assert_eq!(settings.data_dir.to_str(), Some("/var/lib/sampan"));
        assert_eq!(told.len(), 3, "{told:?}");
        let (settings, told) = lenient("{ not yaml");
        assert_eq!((settings.https_listen_port, told.len()), (6443, 1));
        let (_, told) = lenient("server: https://10.0.0.1:6443\n");
        assert!(told.is_empty(), "an agent's file: {told:?}");
    }

    #[test]
    fn a_file_that_is_no_mapping_is_refused() {
        assert!(matches!(
            run(Role::Server, &[], &[], Some("- a\n")).unwrap_err()[0],
            ConfigError::File { .. }
        ));
        assert!(run(Role::Server, &[], &[], Some("# nothing\n\n")).is_ok());
    }

    #[test]
    fn addresses_outside_a_range_are_not_made_up() {
        assert_eq!(nth_address(&"10.0.0.0/30".parse().unwrap(), 10), None);
    }

    #[test]
    fn an_empty_key_means_the_default() {
        let file = "data-dir:\ncluster-cidr: []\nnode-ip: \"\"\ndatastore-endpoint: ''\n";
        let settings = run(Role::Server, &[], &[], Some(file)).unwrap();
        assert_eq!(settings.data_dir.to_str(), Some("/var/lib/sampan"));
        assert_eq!(settings.cluster_cidrs[0].to_string(), "10.42.0.0/16");
    }

    #[test]
    fn sampan_url_is_the_server_of_an_agent() {
        let server = |env| run(Role::Agent, &[], env, None).unwrap().server.unwrap();
        let env = [("SAMPAN_URL", "https://a"), ("SAMPAN_SERVER", "https://b")];
        assert_eq!(server(&env[..1]), "https://a:6443");
        assert_eq!(server(&env), "https://b:6443");
    }

    #[test]
    fn a_usual_k3s_file_is_accepted_with_one_notice_per_ignored_key() {
        let file = "disable: [traefik]\ndocker: no\nsecrets-encryption: TRUE\nflannel-backend: host-gw\n\
                    etcd-arg: [a=1, b=2]\ndisable-kube-proxy: true\nv: 2\ndebug: True\n";
        let settings = run(Role::Server, &[], &[], Some(file)).unwrap();
        assert!(settings.debug);
        assert_eq!(settings.disable, ["traefik", "kube-proxy"]);
        let names = settings.notices.iter();
        let names: Vec<_> = names.filter_map(|n| n.split([' ', ':']).nth(2)).collect();
        let expected = "--etcd-arg --secrets-encryption --docker --v";
        assert_eq!(names.join(" "), expected);
    }

    #[test]
    fn the_datastore_endpoint_is_a_list_of_etcd_urls() {
        for file in [
            "datastore-endpoint: 'https://a:2379/, HTTP://[::1],'",
            "datastore-endpoint: ['https://a', 'http://[::1]:2379']\ncluster-init: true",
        ] {
            let settings = run(Role::Server, &[], &[], Some(file)).unwrap();
            assert_eq!(
                settings.etcd.endpoints,
                ["https://a:2379", "http://[::1]:2379"]
            );
            assert!(!settings.cluster_init);
        }
        let unused = run(Role::Server, &[("datastore-keyfile", "k")], &[], None).unwrap();
        assert!(unused.notices[0].contains("--datastore-keyfile"));
        for (value, expected) in [
            ("postgres://db/k3s?x=hunter2", "postgres is not supported"),
            (
                "MySQL://u:a,hunter2@tcp(db:3306)/k",
                "mysql is not supported",
            ),
            ("https://u:hunter2@a", "--datastore-certfile"),
            ("a:2379", "expected URLs"),
            ("https://a/path", "expected URLs"),
            ("https://a\nwitness: true", "exclude each other"),
            ("https://a\ndatastore-certfile: c", "--datastore-keyfile"),
        ] {
            let file = format!("datastore-endpoint: {value}");
            let errors = run(Role::Server, &[], &[], Some(&file)).unwrap_err();
            assert!(errors[0].to_string().contains(expected), "{errors:?}");
            assert!(!format!("{errors:?}").contains("hunter2"), "{errors:?}");
        }
    }

    #[test]
    fn flannel_backend_none_disables_the_pod_network() {
        let settings = run(Role::Server, &[("flannel-backend", "none")], &[], None).unwrap();
        assert_eq!(settings.disable, ["network"]);
    }

    #[test]
    fn harmful_k3s_options_are_refused_without_their_values() {
        for (line, expected) in [
            ("disable-etcd: true", "remove the option"),
            ("disable-etcd: perhaps", "expected true or false"),
            ("datastore-endpoint: mysql://u:hunter2@db", "SQLite"),
            ("flannel-backend: ipsec", "expected vxlan, host-gw"),
            ("rootless: Yes", "needs root"),
            ("kubelet-arg: root-dir=/x", "use --data-dir"),
        ] {
            let errors = run(Role::Server, &[], &[], Some(line)).unwrap_err();
            let text = errors[0].to_string();
            assert!(text.contains(expected), "{text}");
            assert!(!text.contains("hunter2"), "{text}");
        }
    }

    #[test]
    fn errors_quote_no_password() {
        for file in [
            "{token:hunter2}",
            "{token: a,hunter2}",
            "token hunter2: x",
            "token=hunter2: {a: b}",
            "token: [hunter2, b]",
            "server: https://admin:hunter2@192.0.2.1",
            "node-name: a\n  token:hunter2",
            "debug: true\n  agent-token=hunter2",
            "kube-apiserver-arg: oidc-client-secret=hunter2",
            "kube-apiserver-arg: oidc-client-secret hunter2",
            "kube-apiserver-arg: etcd-servers=https://u:hunter2@db",
            "etcd-s3: true\netcd-s3-endpoint: ftp://key:hunter2@s3\nbogus: 1",
        ] {
            for error in run(Role::Server, &[], &[], Some(file)).unwrap_err() {
                assert!(!error.to_string().contains("hunter2"), "{error}");
            }
        }
    }

    /// Of the kinds that published k3s clusters run with.
    #[test]
    fn common_component_arguments_are_carried_out_or_named() {
        let file = "node-ip: 192.0.2.1\nkube-controller-arg: [node-monitor-grace-period=20s]\n\
            kubelet-arg: [node-ip=192.0.2.2, pod-infra-container-image=pause.test/pause:1]\n\
            kube-apiserver-arg: [service-node-port-range=80-32767, 'feature-gates=ImageVolume=true,MaxUnavailableStatefulSet=true']\n";
        let settings = run(Role::Server, &[], &[], Some(file)).unwrap();
        assert_eq!(settings.service_node_ports, (80, 32767));
        assert_eq!(format!("{:?}", settings.node_ips), "[192.0.2.2]");
        assert_eq!(settings.pause_image.as_deref(), Some("pause.test/pause:1"));
        assert_eq!(settings.node_monitor_grace_period.unwrap().as_secs(), 20);
        assert!(matches!(&settings.notices[..], [one] if one.contains("ImageVolume")));

        for (option, argument) in [
            ("kubelet", "containerd=/run/k3s/containerd/containerd.sock"),
            ("kube-controller-manager", "cloud-provider=external"),
            ("kubelet", "feature-gates=NodeSwap=true"),
            ("kubelet", "node-ip=0.0.0.0"),
            ("kubelet", "read-only-port=10255"),
            ("kube-apiserver", "event-ttl=72h"),
            ("kube-controller-manager", "pod-eviction-timeout=20s"),
            ("kube-controller-manager", "allocate-node-cidrs=false"),
            ("kube-scheduler", "address=0.0.0.0"),
            ("kube-proxy", "nodeport-addresses=0.0.0.0/0"),
        ] {
            let option = format!("{option}-arg");
            let settings = run(Role::Server, &[(&option, argument)], &[], None).unwrap();
            let name = argument.split('=').next().unwrap();
            assert!(settings.notices[0].contains(name), "{argument}");
            assert!(settings.kubelet_args.is_empty());
        }
        let hardened =
            "kube-apiserver-arg: enable-admission-plugins=NodeRestriction,EventRateLimit";
        let admission = run(Role::Server, &[], &[], Some(hardened))
            .unwrap()
            .apiserver
            .admission;
        assert_eq!(
            admission.enabled_plugins,
            ["NodeRestriction", "EventRateLimit"]
        );
        let restriction =
            "kube-apiserver-arg: enable-admission-plugins=NodeRestriction,AlwaysPullImages";
        assert!(run(Role::Server, &[], &[], Some(restriction)).is_err());
    }

    #[test]
    fn s3_details_without_etcd_s3_are_accepted_and_named() {
        let file = "etcd-s3-bucket: b\netcd-s3-endpoint-ca: ca.crt\netcd-s3-proxy: http://p\netcd-s3-config-secret: s\n";
        let notices = |file: &str| run(Role::Server, &[], &[], Some(file)).unwrap().notices;
        assert_eq!(notices(file).len(), 4, "{:?}", notices(file));
        assert_eq!(notices("etcd-s3: true\netcd-s3-bucket: b\n"), [""; 0]);
    }

    #[test]
    fn an_option_that_another_leaves_without_effect_is_named() {
        for (line, other) in [
            ("node-label: a=b", "disable-agent: true"),
            (
                "snapshotter: native",
                "container-runtime-endpoint: /run/c.sock",
            ),
            ("flannel-external-ip: true", "flannel-backend: host-gw"),
            (
                "default-local-storage-path: /srv",
                "no-deploy: local-storage",
            ),
        ] {
            let notices = |file: &str| run(Role::Server, &[], &[], Some(file)).unwrap().notices;
            assert_eq!(notices(line), [""; 0]);
            let named = notices(&format!("{line}\n{other}"));
            assert!(
                named[0].contains(line.split(':').next().unwrap()),
                "{named:?}"
            );
        }
    }

    #[test]
    fn an_unknown_key_in_a_file_of_k3s_is_only_named() {
        let file = ConfigFile {
            path: "/etc/rancher/k3s/config.yaml.d/old.yaml".into(),
            text: "no-flannel: true\n".to_owned(),
        };
        let sources = Sources {
            flags: &[],
            environment: &|_| None,
            files: &[file],
        };
        let notices = resolve(Role::Server, &sources).unwrap().notices;
        assert!(
            notices[0].starts_with("ignoring unknown option --no-flannel"),
            "{notices:?}"
        );
    }

    #[test]
    fn an_agent_skips_the_server_keys_of_a_shared_file() {
        let file = "server: https://a\ntls-san: [b]\ncluster-init: true\ndisable-agent: true\n";
        let settings = run(Role::Agent, &[], &[], Some(file)).unwrap();
        assert!(settings.tls_sans.is_empty() && !settings.disable_agent);
        assert_eq!(settings.notices.len(), 3, "{:?}", settings.notices);
    }
}
