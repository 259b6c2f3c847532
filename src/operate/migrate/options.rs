//! Merges k3s's options from its three sources, and translates them into Sampan's. Pure.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use sampan_config::file::ConfigFile;
use sampan_config::k3s_variables::option_of;
use sampan_config::{Arity, ConfigError, Role, Settings, Sources, options};
use sampan_installer::environment::Variables;
use sampan_installer::k3s::MIGRATION_HEADER;

use crate::{Report, Service};

const CONFIG: &str = "config";
pub(crate) const K3S_CONFIG_DIR: &str = "/etc/rancher/k3s";
const K3S_DATA_DIR: &str = "/var/lib/rancher/k3s";

const PROXY_VARIABLES: [&str; 3] = ["HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"];
/// They describe k3s's own state, which stays k3s's. The node's name is set in full instead of `with-node-id`.
const OF_K3S_ALONE: &str = "config data-dir with-node-id cluster-reset cluster-reset-restore-path \
    datastore-endpoint datastore-cafile datastore-certfile datastore-keyfile";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Options(pub(crate) BTreeMap<String, Vec<String>>);

fn arity(name: &str) -> Option<Arity> {
    let mut all = options::flags(Role::Server).chain(options::flags(Role::Agent));
    all.find(|(known, _)| *known == name)
        .map(|(_, arity)| arity)
}

/// As Go's parser reads them: one dash or two, and a value after `=` or as the next word.
fn flags(arguments: &[String]) -> Vec<(String, String)> {
    let (mut flags, mut words) = (Vec::new(), arguments.iter().peekable());
    while let Some(word) = words.next() {
        let Some(flag) = word
            .strip_prefix('-')
            .map(|flag| flag.trim_start_matches('-'))
        else {
            continue;
        };
        let (name, value) = flag
            .split_once('=')
            .map_or((flag, None), |(name, value)| (name, Some(value)));
        let mut names = options::flags(Role::Server)
            .map(|(name, _)| name)
            .chain([CONFIG]);
        let long =
            names.find(|long| options::short(long).is_some_and(|short| name == short.to_string()));
        let name = long.unwrap_or(name);
        let value = value.or_else(|| match arity(name) {
            Some(Arity::Switch) => None,
            Some(_) => words.next().map(String::as_str),
            None => words
                .next_if(|next| !next.starts_with('-'))
                .map(String::as_str),
        });
        flags.push((name.to_owned(), value.unwrap_or("true").to_owned()));
    }
    flags
}

/// The configuration file, and whether it was named.
pub(crate) fn config_file(service: &Service) -> (PathBuf, bool) {
    let flag = flags(&service.arguments)
        .into_iter()
        .find(|(name, _)| name == CONFIG);
    let variable = service
        .variables
        .get("K3S_CONFIG_FILE")
        .filter(|path| !path.is_empty());
    match variable.cloned().or(flag.map(|(_, path)| path)) {
        Some(path) => (Path::new("/").join(path), true),
        None => (Path::new(K3S_CONFIG_DIR).join("config.yaml"), false),
    }
}

/// The variables that Sampan's service gets too. Others that k3s or its containerd read are reported.
pub(crate) fn environment(service: &Service, report: &mut Report) -> Variables {
    let mut variables = service.variables.clone();
    let is_lost = |name: &&String| {
        (name.starts_with("K3S_") || name.starts_with("CONTAINERD_")) && option_of(name).is_none()
    };
    let lost = Vec::from_iter(variables.keys().filter(is_lost).cloned());
    report.warn_of("the variables", &lost, "Sampan does not read them; a proxy for containerd is set with HTTPS_PROXY in /etc/sampan/sampan.env");
    variables.retain(|name, _| PROXY_VARIABLES.contains(&name.to_uppercase().as_str()));
    variables
}

impl Options {
    /// In k3s the files beat the variables, and a flag beats the files or adds to their list.
    pub(crate) fn of_k3s(service: &Service, files: &[ConfigFile]) -> Result<Self, ConfigError> {
        let mut all = sampan_config::file::values(files)?;
        for (name, value) in flags(&service.arguments) {
            let is_list = matches!(arity(&name), Some(Arity::Many | Arity::List));
            let values = all.entry(name).or_default();
            values.retain(|_| is_list);
            values.push(value);
        }
        all.values_mut()
            .for_each(|values| values.retain(|value| !value.is_empty()));
        all.retain(|_, values| !values.is_empty());
        for (variable, value) in service
            .variables
            .iter()
            .filter(|(_, value)| !value.is_empty())
        {
            if let Some(name) = option_of(variable) {
                all.entry(name).or_insert_with(|| vec![value.clone()]);
            }
        }
        Ok(Self(all))
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.last().map(String::as_str)
    }

    pub(crate) fn is_on(&self, name: &str) -> bool {
        self.get(name)
            .is_some_and(|value| sampan_config::values::boolean(value) == Ok(true))
    }

    /// The items of an option that takes a comma-separated list.
    pub(crate) fn list(&self, name: &str) -> Vec<String> {
        let items = self
            .0
            .get(name)
            .into_iter()
            .flatten()
            .flat_map(|list| list.split(','));
        items
            .map(|item| item.trim().to_owned())
            .filter(|item| !item.is_empty())
            .collect()
    }

    /// Without values the option is removed.
    pub(crate) fn set(&mut self, name: &str, values: impl IntoIterator<Item = String>) {
        self.0.insert(name.to_owned(), values.into_iter().collect());
        self.0.retain(|_, values| !values.is_empty());
    }

    pub(crate) fn add(&mut self, name: &str, value: &str) {
        if !self.list(name).iter().any(|known| known == value) {
            self.0
                .entry(name.to_owned())
                .or_default()
                .push(value.to_owned());
        }
    }

    pub(crate) fn k3s_data_dir(&self) -> PathBuf {
        Path::new("/").join(self.get("data-dir").unwrap_or(K3S_DATA_DIR))
    }

    /// Leaves out what only k3s needs and what k3s itself has skipped.
    pub(crate) fn for_sampan(
        &self,
        role: Role,
        is_component: fn(&str) -> bool,
        report: &mut Report,
    ) -> Self {
        let mut own = self.clone();
        if self.get("datastore-endpoint").is_some() {
            report.warn("the external datastore: it stays k3s's, unchanged. The objects are copied into Sampan's own datastore");
        }
        own.0
            .retain(|name, _| !OF_K3S_ALONE.split(' ').any(|other| other == name));
        // Its counterpart would be in the datastore's directory, which a restore replaces.
        if self
            .get("etcd-snapshot-dir")
            .is_some_and(|path| Path::new(path).starts_with(self.k3s_data_dir()))
        {
            own.set("etcd-snapshot-dir", None);
        }
        let unknown = own.0.extract_if(.., |name, _| arity(name).is_none());
        // A key that is none may be part of a password.
        let shown = |name: String| {
            name.split([':', '=', ' ', '@'])
                .next()
                .unwrap_or_default()
                .to_owned()
        };
        let unknown = Vec::from_iter(unknown.map(|(name, _)| shown(name)));
        report.warn_of("the options", &unknown, "Sampan does not know them, and leaves them out; correct a misspelt one with --set NAME=VALUE");
        own.0
            .retain(|name, _| options::flags(role).any(|(known, _)| known == name));
        let (components, files): (Vec<_>, Vec<_>) = own
            .list("disable")
            .into_iter()
            .partition(|name| is_component(name));
        report.warn_of(
            "`disable` of",
            &files,
            "Sampan has no such component; to skip a manifest, create NAME.yaml.skip beside it",
        );
        own.set("disable", components);
        own
    }

    /// The user's `--set`: all values of a name replace k3s's, and an empty one removes the option.
    pub(crate) fn replace(&mut self, given: &[(String, String)]) {
        for (name, _) in given {
            let values = given
                .iter()
                .filter(|(other, value)| other == name && !value.is_empty());
            self.set(name, values.map(|(_, value)| value.clone()));
        }
    }

    /// As a configuration file. A string of JSON is one of YAML.
    pub(crate) fn render(&self) -> String {
        let mut text = String::from(MIGRATION_HEADER);
        for (name, values) in &self.0 {
            let quoted = Vec::from_iter(
                values
                    .iter()
                    .map(|value| serde_json::Value::from(value.as_str()).to_string()),
            );
            match &quoted[..] {
                [one] => text += &format!("{name}: {one}\n"),
                _ => text += &format!("{name}:\n  - {}\n", quoted.join("\n  - ")),
            }
        }
        text
    }

    /// The settings as far as they are valid, and a message for each that is not.
    pub(crate) fn resolve(&self, role: Role) -> (Settings, Vec<String>) {
        let each = self
            .0
            .iter()
            .flat_map(|(name, values)| values.iter().map(|value| (name.clone(), value.clone())));
        let sources = Sources {
            flags: &Vec::from_iter(each),
            environment: &|_| None,
            files: &[],
        };
        match sampan_config::resolve(role, &sources) {
            Ok(settings) => (settings, Vec::new()),
            Err(errors) => {
                let texts = errors
                    .iter()
                    .map(|error| error.to_string().replacen(" (flag)", "", 1));
                (
                    sampan_config::resolve_leniently(role, &sources).0,
                    texts.collect(),
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn file(text: &str) -> ConfigFile {
        ConfigFile {
            path: "/c.yaml".into(),
            text: text.to_owned(),
        }
    }

    fn service(arguments: &str, variables: &str) -> Service {
        Service {
            arguments: arguments.split_whitespace().map(str::to_owned).collect(),
            variables: sampan_installer::environment::parse(&variables.replace(' ', "\n")),
            ..Service::unknown()
        }
    }

    #[test]
    fn sources_have_k3s_s_precedence() {
        let service = service(
            "--disable servicelb -tls-san=c --node-name flag --debug -d /ssd/k3s --kubelet-arg --max-pods=9 --selinux=false",
            "K3S_TOKEN=variable K3S_KUBECONFIG_MODE=644 K3S_NODE_IP=192.0.2.1",
        );
        let files = [
            file("disable: traefik\ntls-san: [a]\nnode-name: file\ntoken: file\nnode-ip:\n"),
            file("tls-san+: b\n"),
        ];
        let options = Options::of_k3s(&service, &files).unwrap();
        let lines = Vec::from_iter(
            options
                .0
                .iter()
                .map(|(name, values)| format!("{name}={}", values.join(","))),
        );
        let expected = "data-dir=/ssd/k3s debug=true disable=traefik,servicelb kubelet-arg=--max-pods=9 node-name=flag \
            selinux=false tls-san=a,b,c token=file write-kubeconfig-mode=644";
        assert_eq!(lines.join(" "), expected);
        let mut report = Report::default();
        assert!(environment(&service, &mut report).is_empty());
        assert!(report.warnings[0].starts_with("the variables K3S_NODE_IP: "));
    }

    #[test]
    fn the_configuration_file_may_be_named() {
        assert_eq!(
            config_file(&service("-c /a.yaml", "")),
            ("/a.yaml".into(), true)
        );
        assert_eq!(
            config_file(&service("--config=/a", "K3S_CONFIG_FILE=/b")).0,
            Path::new("/b")
        );
        assert!(!config_file(&service("", "")).1);
    }

    #[test]
    fn what_sampan_refuses_is_named_and_can_be_overridden() {
        let text = "docker: true\ndatastore-endpoint: mysql://u:hunter2@db\ndisable: traefik,my-app\nnode-nmae: x\ntoken=hunter2: y\n";
        let mut report = Report::default();
        let k3s = Options::of_k3s(&service("", ""), &[file(text)]).unwrap();
        let mut own = k3s.for_sampan(Role::Server, |name| name == "traefik", &mut report);
        let shown = report.to_string();
        for part in [
            "external datastore",
            "node-nmae, token: ",
            "`disable` of my-app",
        ] {
            assert!(
                shown.contains(part) && !shown.contains("hunter2"),
                "{shown}"
            );
        }
        let (_, errors) = own.resolve(Role::Server);
        assert!(
            matches!(&errors[..], [one] if one.starts_with("option --docker: ")),
            "{errors:?}"
        );
        own.replace(&[("docker".into(), String::new())]);
        let (settings, errors) = own.resolve(Role::Server);
        assert_eq!(
            (settings.disable, errors),
            (vec!["traefik".to_owned()], Vec::new())
        );
    }

    #[test]
    fn the_written_file_reads_back() {
        let mut options = Options::default();
        options.set("token", ["a\"b: #c\\\n".to_owned()]);
        options.set("write-kubeconfig-mode", ["0644".to_owned()]);
        options.set("node-label", ["a=null".to_owned(), "b=- x".to_owned()]);
        assert_eq!(
            sampan_config::file::values(&[file(&options.render())]).unwrap(),
            options.0
        );
    }
}
