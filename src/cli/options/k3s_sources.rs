//! k3s's variables and files as sources of options. In k3s mode they rank below all of ours; otherwise the variables are only named.

use std::path::{Path, PathBuf};

use sampan_config::file::{self, ConfigFile};
use sampan_config::{Arity, ConfigError, Role, Settings, k3s_variables, options};
use sampan_installer::environment::{self, Variables};
use sampan_installer::k3s::environment::ServiceEnvironment;
use sampan_installer::manifest::DEFAULT_DATA_DIR;
use sampan_installer::{Manifest, k3s};
use sampan_kubelet::runtime::FOR_CONTAINERD;
use sampan_util::disk;
use sampan_util::file_system::share_disk;

/// Below k3s's data directory: what k3s reads and Sampan does not, with the remedy.
const UNREAD: [(&str, &str); 5] = [
    (
        "agent/images",
        "import the archives with `sampan image import`",
    ),
    (
        "agent/pod-manifests",
        "name it with --kubelet-arg=pod-manifest-path=DIR",
    ),
    (
        "agent/etc/containerd",
        "run your own containerd, with --container-runtime-endpoint",
    ),
    ("agent/etc/kubelet.conf.d", "use --kubelet-arg"),
    (
        "server/static",
        "put the charts in server/static of Sampan's data directory",
    ),
];

const OTHER_TOKEN: &str = "ignoring environment variable K3S_TOKEN: a flag, SAMPAN_TOKEN or a configuration file sets another token; \
    `sampan install --token=` removes that of a previous run";

#[derive(Default)]
pub(crate) struct K3sSources {
    is_k3s_mode: bool,
    /// The `K3S_*` variables; in k3s mode, also those of the service's environment files.
    variables: Variables,
    /// The service's environment in k3s mode, without what is in `variables`.
    environment: ServiceEnvironment,
    /// The variables as a file, then k3s's configuration file and its drop-ins. Empty outside k3s mode.
    pub(crate) files: Vec<ConfigFile>,
}

impl K3sSources {
    /// As in k3s, `--config` takes the place of the default file. Another instance than the installed one does not share its mode.
    pub(crate) fn read(
        has_config_flag: bool,
        is_other_instance: bool,
    ) -> Result<Self, ConfigError> {
        let Some(service) = service_name(is_other_instance) else {
            let mut given = environment::current();
            given.retain(|name, _| name.starts_with("K3S_"));
            return Ok(Self {
                variables: given,
                ..Self::default()
            });
        };

        // Read here, because a service manager passes them on only to the service.
        let mut environment = read_environment(&service)?;
        let variables = std::mem::take(&mut environment.options);
        let path = k3s::environment_file(&service);
        let mut files = Vec::from_iter(k3s_variables::as_file(&variables, &path));

        let named = variables.get(k3s_variables::CONFIG_FILE);
        match named.filter(|path| !path.is_empty()) {
            Some(path) => files.extend(file::read(Path::new(path), true)?),
            None if has_config_flag => {}
            None => files.extend(file::read(Path::new(k3s::CONFIG_FILE), false)?),
        }
        Ok(Self {
            is_k3s_mode: true,
            variables,
            environment,
            files,
        })
    }

    /// In k3s, a flag adds to the list in the configuration file, where ours would replace it.
    pub(crate) fn extend_lists(&self, flags: &mut Vec<(String, String)>) {
        // An invalid file is reported when the options are resolved.
        let in_files = file::values(&self.files).unwrap_or_default();
        let mut extended = Vec::new();
        for (name, values) in in_files {
            let is_list = options::find(&name)
                .is_some_and(|option| matches!(option.arity, Arity::Many | Arity::List));
            if is_list && flags.iter().any(|(flag, _)| *flag == name) {
                extended.extend(values.into_iter().map(|value| (name.clone(), value)));
            }
        }
        extended.retain(|pair| !flags.contains(pair));
        extended.append(flags);
        *flags = extended;
    }

    /// Adds k3s's other files to the settings, and names what is not read.
    pub(crate) fn complete(&self, settings: &mut Settings) {
        let names = self
            .variables
            .keys()
            .filter(|name| name.starts_with("K3S_"));
        for name in names {
            let reason = if !self.is_k3s_mode {
                "this node is not in k3s mode"
            } else if k3s_variables::option_of(name).is_none() {
                "it sets no option"
            } else {
                continue;
            };
            let notice = format!("ignoring environment variable {name}: {reason}");
            settings.notices.push(notice);
        }
        if !self.is_k3s_mode {
            return;
        }

        settings.is_k3s_mode = true;
        settings.k3s_manifests_dir = Some(k3s::MANIFESTS_DIR.into());
        choose_registries(settings);
        let environment = &self.environment;
        let notices = environment.broken_lines.iter().chain(&environment.ignored);
        settings.notices.extend(notices.cloned());
        for path in &environment.files {
            if !settings.config_files.contains(path) {
                settings.config_files.push(path.clone());
            }
        }
        let token = self
            .variables
            .get("K3S_TOKEN")
            .filter(|token| !token.is_empty());
        if token.is_some_and(|token| settings.token.as_deref().map(str::trim) != Some(token.trim()))
        {
            settings.notices.push(OTHER_TOKEN.to_owned());
        }
        // The data directory may be k3s's, and then these paths are our own.
        if settings.data_dir != Path::new(k3s::DATA_DIR) {
            settings.notices.extend(unread_directories());
        }
        if settings.data_dir == Path::new(DEFAULT_DATA_DIR) {
            let notice = unused_disk(Path::new(k3s::DATA_DIR), &settings.data_dir);
            settings.notices.extend(notice);
        }
    }

    /// A node that has neither been installed nor run loses nothing by a refusal, and would take a random token or found a second
    /// cluster without one. Any other gets only the warnings.
    pub(crate) fn refuse_broken_environment(
        &self,
        role: Role,
        settings: &Settings,
    ) -> anyhow::Result<()> {
        let environment = &self.environment;
        let mut problems = environment.broken_lines.clone();
        if environment.has_ignored_url && role == Role::Server && settings.server.is_none() {
            problems.extend(environment.ignored.iter().cloned());
        }
        if problems.is_empty() || !environment.is_uninstalled {
            return Ok(());
        }
        let has_run = disk::exists(&settings.data_dir.join("lock"))?;
        anyhow::ensure!(has_run, "{}", problems.join("\nsampan: "));
        Ok(())
    }

    /// Outside k3s mode, a new server that ignored `K3S_URL` would found a cluster where it was meant to join one.
    pub(crate) fn refuse_second_cluster(
        &self,
        role: Role,
        settings: &Settings,
    ) -> anyhow::Result<()> {
        let url = self.variables.get(k3s_variables::URL);
        let is_ignored = !self.is_k3s_mode && url.is_some_and(|url| !url.is_empty());
        let would_found = is_ignored
            && role == Role::Server
            && settings.server.is_none()
            && !disk::exists(&settings.server_dir().join("tls"))?;
        anyhow::ensure!(
            !would_found,
            "K3S_URL is set, but only read in k3s mode, so this server would found a second cluster: \
             join with SAMPAN_URL and SAMPAN_TOKEN, or set {}=k3s",
            k3s::SERVICE_VARIABLE
        );
        Ok(())
    }
}

/// Playbooks name k3s's data directory, in which Sampan would write over k3s's files of the same names.
pub(crate) fn refuse_data_of_k3s(settings: &Settings) -> anyhow::Result<()> {
    if settings.is_k3s_mode
        && let Some(path) = k3s::real_data(&settings.data_dir)?
    {
        anyhow::bail!(
            "{} belongs to k3s: take its cluster over with `sampan migrate`, or give another --data-dir",
            path.display()
        );
    }
    Ok(())
}

/// The service's name in k3s mode. The service has it in a variable, and other commands take it from the installer's manifest.
fn service_name(is_other_instance: bool) -> Option<String> {
    match std::env::var(k3s::SERVICE_VARIABLE) {
        Ok(name) if name == k3s::DECLINED => None,
        Ok(name) if !name.is_empty() => Some(name),
        _ if is_other_instance => None,
        _ => Manifest::read().ok()??.k3s_service,
    }
}

fn read_environment(service: &str) -> Result<ServiceEnvironment, ConfigError> {
    ServiceEnvironment::read(service).map_err(|(path, error)| ConfigError::Unreadable {
        path,
        kind: error.kind(),
        problem: error.into_cause().to_string(),
    })
}

/// Gives a server or agent that is about to start the variables of k3s that set no option. It must have started no thread.
pub(crate) fn export_variables(settings: &Settings) -> Result<(), ConfigError> {
    let Some(service) = service_name(!settings.is_k3s_mode) else {
        return Ok(());
    };
    let mut environment = read_environment(&service)?;
    environment.exempt_cluster(settings);
    let containerd = environment.containerd.into_iter();
    let containerd = containerd.map(|(name, value)| (format!("{FOR_CONTAINERD}{name}"), value));
    for (name, value) in environment.exported.into_iter().chain(containerd) {
        // SAFETY: the caller has started no thread.
        unsafe { std::env::set_var(name, value) };
    }
    Ok(())
}

/// k3s's file is used unless ours exists or another is named.
fn choose_registries(settings: &mut Settings) {
    let theirs = PathBuf::from(k3s::REGISTRIES_FILE);
    // A file that cannot be examined may exist, and the runtime reports the one that it cannot read.
    let may_exist = |path: &Path| disk::exists(path).unwrap_or(true);
    if !may_exist(&theirs) || settings.private_registry == theirs {
        return;
    }
    let default = options::find("private-registry").and_then(|option| option.default);
    let is_named = default.map(Path::new) != Some(settings.private_registry.as_path());
    if is_named || may_exist(&settings.private_registry) {
        let ours = settings.private_registry.display();
        let notice = format!("ignoring {}: {ours} is read instead", theirs.display());
        settings.notices.push(notice);
    } else {
        settings.private_registry = theirs;
    }
}

/// Owners mount or link a disk at k3s's directory to keep the data off an SD card. `ours` need not exist yet.
fn unused_disk(theirs: &Path, ours: &Path) -> Option<String> {
    let is_apart = |other: &Path| {
        theirs.ancestors().find_map(|theirs| {
            other
                .ancestors()
                .find_map(|other| share_disk(theirs, other))
        }) == Some(false)
    };
    (is_apart(Path::new("/")) && is_apart(ours)).then(|| {
        format!(
            "{} is on another disk than the data, which is in {}: to use that disk, install with --data-dir",
            theirs.display(),
            ours.display()
        )
    })
}

fn unread_directories() -> impl Iterator<Item = String> {
    UNREAD.into_iter().filter_map(|(name, remedy)| {
        let path = Path::new(k3s::DATA_DIR).join(name);
        let has_entries = path.read_dir().is_ok_and(|mut all| all.next().is_some());
        has_entries.then(|| format!("ignoring {}: {remedy}", path.display()))
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_flag_adds_to_a_list_of_k3s_and_replaces_a_single_value() {
        let sources = K3sSources {
            files: vec![ConfigFile {
                path: "/k3s.yaml".into(),
                text: "tls-san: [a, b]\nnode-name: file\nnode-label: [x=y]\n".to_owned(),
            }],
            ..K3sSources::default()
        };
        let pair = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
        let mut flags = Vec::from([("tls-san", "b"), ("node-name", "flag")].map(pair));
        sources.extend_lists(&mut flags);
        let expected = [("tls-san", "a"), ("tls-san", "b"), ("node-name", "flag")];
        assert_eq!(flags, expected.map(pair));
    }

    #[test]
    fn outside_k3s_mode_k3s_url_is_named_and_stops_a_new_server() {
        let sources = K3sSources {
            variables: environment::parse("K3S_URL=https://first\n"),
            ..K3sSources::default()
        };
        let mut settings = Settings {
            data_dir: "/nonexistent".into(),
            ..Settings::default()
        };
        sources.complete(&mut settings);
        assert_eq!(
            settings.notices,
            ["ignoring environment variable K3S_URL: this node is not in k3s mode"]
        );
        assert_eq!(settings.k3s_manifests_dir, None);
        assert!(
            sources
                .refuse_second_cluster(Role::Server, &settings)
                .is_err()
        );
        settings.server = Some("https://first:6443".to_owned());
        assert!(
            sources
                .refuse_second_cluster(Role::Server, &settings)
                .is_ok()
        );
    }

    #[test]
    fn k3s_token_is_named_if_another_token_wins() {
        let sources = K3sSources {
            is_k3s_mode: true,
            variables: environment::parse("K3S_TOKEN=new\n"),
            ..K3sSources::default()
        };
        for (token, is_named) in [("old", true), ("new", false)] {
            let mut settings = Settings {
                token: Some(token.to_owned()),
                ..Settings::default()
            };
            sources.complete(&mut settings);
            assert_eq!(
                settings.notices.iter().any(|notice| notice == OTHER_TOKEN),
                is_named
            );
        }
    }

    #[test]
    fn a_data_directory_that_k3s_wrote_is_refused() {
        let name = format!("sampan-data-of-k3s-{}", std::process::id());
        let settings = Settings {
            data_dir: std::env::temp_dir().join(name),
            is_k3s_mode: true,
            ..Settings::default()
        };
        std::fs::create_dir_all(settings.data_dir.join("server/db")).unwrap();
        let refusal = refuse_data_of_k3s(&settings).unwrap_err().to_string();
        assert!(refusal.contains("`sampan migrate`"), "{refusal}");

        std::fs::write(settings.data_dir.join("lock"), "").unwrap();
        refuse_data_of_k3s(&settings).unwrap();
        std::fs::remove_dir_all(&settings.data_dir).unwrap();
    }

    #[test]
    fn a_disk_at_the_directory_of_k3s_is_named_unless_it_has_the_data() {
        let is_named =
            |theirs: &str, ours: &str| unused_disk(Path::new(theirs), Path::new(ours)).is_some();
        assert!(is_named("/proc/k3s", "/nonexistent"));
        assert!(!is_named("/proc/k3s", "/proc/sampan"));
        assert!(!is_named("/nonexistent", "/proc/sampan"));
    }
}
