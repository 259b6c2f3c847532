//! The environment variables that k3s reads, and the options that they set.

use std::collections::BTreeMap;
use std::path::Path;

use crate::file::ConfigFile;

/// Names the configuration file, and so is no key in it.
pub const CONFIG_FILE: &str = "K3S_CONFIG_FILE";
pub const URL: &str = "K3S_URL";

/// Variables that are not named `K3S_` and their option.
const RENAMED: &[(&str, &str)] = &[
    (URL, "server"),
    (CONFIG_FILE, "config"),
    ("K3S_KUBECONFIG_OUTPUT", "write-kubeconfig"),
    ("K3S_KUBECONFIG_MODE", "write-kubeconfig-mode"),
    ("K3S_KUBECONFIG_GROUP", "write-kubeconfig-group"),
    ("AWS_ACCESS_KEY_ID", "etcd-s3-access-key"),
    ("AWS_SECRET_ACCESS_KEY", "etcd-s3-secret-key"),
    ("AWS_SESSION_TOKEN", "etcd-s3-session-token"),
];
/// k3s ignores the variables of other options.
const WITH_VARIABLE: &str = "token token-file agent-token agent-token-file node-name data-dir resolv-conf cluster-init debug selinux \
    datastore-endpoint datastore-cafile datastore-certfile datastore-keyfile vpn-auth vpn-auth-file system-default-registry";

/// The option that a variable sets in k3s.
pub fn option_of(variable: &str) -> Option<String> {
    if let Some((_, name)) = RENAMED.iter().find(|(known, _)| *known == variable) {
        return Some((*name).to_owned());
    }
    let name = variable
        .strip_prefix("K3S_")?
        .to_lowercase()
        .replace('_', "-");
    WITH_VARIABLE
        .split(' ')
        .any(|known| known == name)
        .then_some(name)
}

/// The options that `variables` set, as a configuration file called `path`. Merged before all other files, it has the precedence that
/// variables have in k3s. `None` if they set no option.
pub fn as_file(variables: &BTreeMap<String, String>, path: &Path) -> Option<ConfigFile> {
    let keys: serde_json::Map<String, serde_json::Value> = variables
        .iter()
        .filter(|(name, value)| *name != CONFIG_FILE && !value.is_empty())
        .filter_map(|(name, value)| Some((option_of(name)?, value.as_str().into())))
        .collect();
    (!keys.is_empty()).then(|| ConfigFile {
        path: path.to_owned(),
        text: serde_json::Value::Object(keys).to_string(),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::{Role, Sources, resolve};

    #[test]
    fn variables_set_options_unless_a_file_does() {
        let variables = [
            (URL, "https://first"),
            (CONFIG_FILE, "/c.yaml"),
            ("K3S_TOKEN", "a\"b: #c\\"),
            ("K3S_KUBECONFIG_MODE", "0644"),
            ("K3S_NODE_NAME", "variable"),
            ("K3S_DATA_DIR", ""),
            ("K3S_NODE_IP", "192.0.2.1"),
            ("K3S_SYSTEM_DEFAULT_REGISTRY", "registry.test"),
        ];
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let file = ConfigFile {
            path: "/c.yaml".into(),
            text: "node-name: file\n".to_owned(),
        };
        let sources = Sources {
            flags: &[],
            environment: &|_| None,
            files: &[as_file(&variables.into(), Path::new("/e")).unwrap(), file],
        };

        let settings = resolve(Role::Server, &sources).unwrap();
        assert_eq!(settings.server.as_deref(), Some("https://first:6443"));
        assert_eq!(settings.token.as_deref(), Some("a\"b: #c\\"));
        assert_eq!(settings.write_kubeconfig_mode, 0o644);
        assert_eq!(settings.node_name.as_deref(), Some("file"));
        assert_eq!(settings.data_dir, Path::new("/var/lib/sampan"));
        assert!(settings.node_ips.is_empty());
        assert!(
            settings
                .notices
                .concat()
                .contains("system-default-registry")
        );
    }
}
