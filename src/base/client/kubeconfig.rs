//! Reads kubeconfig files as kubectl does: of several, the first to define a name wins.

mod exec;

use std::path::{Path, PathBuf};

use sampan_net::Trust;
use sampan_pki::Identity;
use sampan_util::encoding::lenient_base64;
use serde_json::Value;

pub use self::exec::ExecError;
use self::exec::ExecPlugin;
use crate::Credentials;

const MAX_BYTES: u64 = 4 << 20;
/// Ignoring one of these would act as another user, or bypass a proxy.
const UNSUPPORTED: [&str; 4] = ["auth-provider", "as", "as-groups", "proxy-url"];

#[derive(Debug, thiserror::Error)]
pub enum KubeconfigError {
    #[error("cannot read {0}: {1}")]
    Read(PathBuf, std::io::Error),
    #[error("{0} is not a kubeconfig: {1}")]
    Parse(PathBuf, String),
    #[error("the kubeconfig has no {0} named {1:?}")]
    Missing(&'static str, String),
    #[error("the kubeconfig has no current-context")]
    NoContext,
    #[error("the kubeconfig's cluster has no server")]
    NoServer,
    #[error("the kubeconfig's {0}-data is not base64 of PEM")]
    Data(&'static str),
    #[error(
        "the kubeconfig uses `{0}`, which is not supported: use a client certificate, a token or an exec plugin"
    )]
    Unsupported(&'static str),
    #[error(transparent)]
    Exec(#[from] ExecError),
}

/// The chosen context.
pub struct Connection {
    /// The context's name.
    pub context: String,
    pub server: String,
    pub trust: Trust,
    pub namespace: Option<String>,
    /// The client certificate.
    pub identity: Option<Identity>,
    /// The token or password.
    secret: Credentials,
    plugin: Option<ExecPlugin>,
    unsupported: Option<&'static str>,
}

type ReadFile<'a> = &'a dyn Fn(&Path) -> Result<String, KubeconfigError>;

/// A cluster, user or context, the directory that its paths are relative to, and the reader of those files.
struct Entry<'a>(&'a Value, &'a Path, ReadFile<'a>);

impl Connection {
    /// Files that do not exist are skipped, unless none does.
    pub fn load(paths: &[PathBuf], context: Option<&str>) -> Result<Self, KubeconfigError> {
        Self::load_with(paths, context, &read)
    }

    /// Like [`Self::load`], with files that the caller supplies.
    pub fn load_with(
        paths: &[PathBuf],
        context: Option<&str>,
        read: ReadFile<'_>,
    ) -> Result<Self, KubeconfigError> {
        let any_exists = paths.iter().any(|path| path.exists());
        let mut files = Vec::new();
        for path in paths.iter().filter(|path| !any_exists || path.exists()) {
            files.push((
                parse(path, &read(path)?)?,
                path.parent().unwrap_or(Path::new("")),
            ));
        }
        let named = |kind: &'static str, name: String| {
            let found = files.iter().find_map(|(file, directory)| {
                let mut entries = file[format!("{kind}s")].as_array()?.iter();
                let entry = entries.find(|one| name_in(&one["name"]) == name)?;
                Some(Entry(&entry[kind], directory, read))
            });
            found.ok_or(KubeconfigError::Missing(kind, name))
        };
        let mut current = files
            .iter()
            .map(|(file, _)| name_in(&file["current-context"]));
        let name = context
            .map(str::to_owned)
            .or_else(|| current.find(|name| !name.is_empty()));
        let context_name = name.ok_or(KubeconfigError::NoContext)?;
        let context = named("context", context_name.clone())?;
        let cluster = named("cluster", name_in(&context.0["cluster"]))?;
        let user = match name_in(&context.0["user"]) {
            name if name.is_empty() => Entry(&Value::Null, cluster.1, read),
            name => named("user", name)?,
        };
        let trust = match cluster.pem("certificate-authority")? {
            _ if cluster.0["insecure-skip-tls-verify"] == true => Trust::Anything,
            Some(authority) => Trust::Authorities(authority),
            None => Trust::Machine,
        };
        let server = match cluster.field("server").ok_or(KubeconfigError::NoServer)? {
            server if server.contains("://") => server.to_owned(),
            server => format!("https://{server}"),
        };
        let pair = user.pem("client-certificate")?.zip(user.pem("client-key")?);
        let is_used = |key: &&str| !user.0[*key].is_null() || !cluster.0[*key].is_null();
        Ok(Self {
            context: context_name,
            server,
            trust,
            namespace: context.field("namespace").map(str::to_owned),
            identity: pair.map(|(certificate_pem, key_pem)| Identity {
                certificate_pem,
                key_pem,
            }),
            secret: user.secret()?,
            plugin: ExecPlugin::of(&user.0["exec"], user.1),
            unsupported: UNSUPPORTED.into_iter().find(is_used),
        })
    }

    /// The credentials for a command. Runs the exec plugin if the user has no others, which may prompt at the terminal.
    pub fn credentials(&self) -> Result<Credentials, KubeconfigError> {
        if let Some(key) = self.unsupported {
            return Err(KubeconfigError::Unsupported(key));
        }
        Ok(match (&self.identity, &self.secret, &self.plugin) {
            // Like kubectl, send no credential without TLS.
            _ if self.server.starts_with("http://") => Credentials::Anonymous,
            (Some(identity), ..) => Credentials::Certificate(identity.clone()),
            (None, Credentials::Anonymous, Some(plugin)) => {
                plugin.run(&self.server, &self.trust)?
            }
            (None, secret, _) => secret.clone(),
        })
    }

    /// The `Authorization` header for the token or password in the file.
    pub fn authorization(&self) -> Option<String> {
        self.secret.authorization()
    }

    /// A key of the context that [`Self::identity`] and [`Self::authorization`] do not carry out.
    pub fn beyond_static(&self) -> Option<&'static str> {
        self.unsupported.or(self.plugin.as_ref().map(|_| "exec"))
    }
}

impl Entry<'_> {
    fn field(&self, key: &str) -> Option<&str> {
        self.0[key].as_str().filter(|text| !text.is_empty())
    }

    /// `KEY-data`, or the file that `KEY` names.
    fn pem(&self, key: &'static str) -> Result<Option<String>, KubeconfigError> {
        let Some(data) = self.field(&format!("{key}-data")) else {
            let path = self.field(key).map(|path| self.1.join(path));
            return path.map(|path| (self.2)(&path)).transpose();
        };
        let bytes = lenient_base64::decode(&data.split_whitespace().collect::<String>());
        let text = bytes.ok().and_then(|bytes| String::from_utf8(bytes).ok());
        text.map(Some).ok_or(KubeconfigError::Data(key))
    }

    fn secret(&self) -> Result<Credentials, KubeconfigError> {
        let file = self
            .field("tokenFile")
            .map(|path| (self.2)(&self.1.join(path)));
        let basic = self.field("username").zip(self.field("password"));
        Ok(match (file, self.field("token"), basic) {
            // As in client-go, `token` serves while the file is unreadable.
            (None | Some(Err(_)), Some(token), _) => Credentials::Token(token.to_owned()),
            (Some(file), ..) => Credentials::Token(file?),
            (None, None, Some((name, password))) => Credentials::Basic {
                name: name.to_owned(),
                password: password.to_owned(),
            },
            (None, None, None) => Credentials::Anonymous,
        })
    }
}

/// YAML reads an unquoted name such as `2024` as a number.
fn name_in(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(name) => name.clone(),
        other => other.to_string(),
    }
}

fn parse(path: &Path, text: &str) -> Result<Value, KubeconfigError> {
    let Some((line, document)) = sampan_yaml::documents(text).next() else {
        return Ok(Value::Null);
    };
    let mut options = serde_saphyr::Options::default();
    options.duplicate_keys = serde_saphyr::DuplicateKeyPolicy::LastWins;
    let document = "\n".repeat(line - 1) + document;
    // The parser's own message quotes the file, which holds keys.
    serde_saphyr::from_str_with_options(&document, options).map_err(|error: serde_saphyr::Error| {
        let line = error.location().map(|at| format!(" in line {}", at.line()));
        let why = format!("invalid YAML{}", line.unwrap_or_default());
        KubeconfigError::Parse(path.to_owned(), why)
    })
}

fn read(path: &Path) -> Result<String, KubeconfigError> {
    let bytes = sampan_util::file::read_at_most(path, MAX_BYTES);
    let bytes = bytes.map_err(|error| KubeconfigError::Read(path.to_owned(), error))?;
    sampan_yaml::decode(bytes)
        .map_err(|why| KubeconfigError::Parse(path.to_owned(), why.to_owned()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const CLEAN: &str = "current-context: c\ncontexts:\n- name: c\n  context: {cluster: k, user: u, namespace: shop}\n\
        clusters:\n- name: k\n  cluster: {server: 'https://pi:6443'}\nusers:\n- name: u\n  user: {token: secret}\n";

    fn load(test: &str, files: &[&[u8]]) -> Result<Connection, KubeconfigError> {
        let directory = std::env::temp_dir().join(format!("sampan-{test}-{}", std::process::id()));
        std::fs::create_dir_all(&directory).unwrap();
        let mut paths = vec![directory.join("missing")];
        for (index, content) in files.iter().enumerate() {
            paths.push(directory.join(index.to_string()));
            std::fs::write(&paths[index + 1], content).unwrap();
        }
        let loaded = Connection::load(&paths, None);
        std::fs::remove_dir_all(directory).unwrap();
        loaded
    }

    #[test]
    fn files_as_people_save_them_read_alike() {
        let windows = format!("\u{feff}{}", CLEAN.replace('\n', "\r\n"));
        let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for file in [CLEAN.as_bytes(), windows.as_bytes(), &utf16] {
            let loaded = load("saved", &[file]).unwrap();
            assert_eq!(loaded.server, "https://pi:6443");
            assert_eq!(loaded.namespace.as_deref(), Some("shop"));
            assert!(
                matches!(loaded.credentials().unwrap(), Credentials::Token(token) if token == "secret")
            );
        }
    }

    #[test]
    fn the_first_file_to_define_a_name_wins() {
        let first = b"clusters: [{name: k, cluster: {server: 'http://first'}}]";
        let loaded = load("merged", &[b"", first, CLEAN.as_bytes()]).unwrap();
        assert_eq!(loaded.server, "http://first");
        assert!(matches!(
            loaded.credentials().unwrap(),
            Credentials::Anonymous
        ));
    }

    fn plugin(script: &str) -> String {
        let exec = serde_json::json!({"apiVersion": "client.authentication.k8s.io/v1", "command": "/bin/sh", "args": ["-c", script],
            "env": [{"name": "WHO", "value": "me"}], "installHint": "install it", "interactiveMode": "Never", "provideClusterInfo": true});
        CLEAN.replace("token: secret", &format!("exec: {exec}"))
    }

    #[test]
    fn an_exec_plugin_gets_its_environment_and_supplies_the_token() {
        let file = plugin(
            r#"case $KUBERNETES_EXEC_INFO in *pi:6443*) echo "{\"status\": {\"token\": \"$WHO\"}}";; esac"#,
        );
        let loaded = load("exec", &[file.as_bytes()]).unwrap();
        assert_eq!(loaded.beyond_static(), Some("exec"));
        assert!(
            matches!(loaded.credentials().unwrap(), Credentials::Token(token) if token == "me")
        );
    }

    #[test]
    fn a_certificate_and_a_token_are_both_read_and_paths_are_relative_to_the_file() {
        let file = CLEAN.replace(
            "token: secret",
            "token: t, client-certificate-data: Q0VSVA==, client-key: '1'",
        );
        let loaded = load("both", &[file.as_bytes(), b"KEY"]).unwrap();
        assert_eq!(loaded.authorization().as_deref(), Some("Bearer t"));
        let identity = loaded.identity.unwrap();
        assert_eq!(
            (&*identity.certificate_pem, &*identity.key_pem),
            ("CERT", "KEY")
        );
    }

    #[test]
    fn errors_say_what_is_wrong_and_quote_no_secret() {
        let rows = [
            (CLEAN.replace("secret}", "secret"), "invalid YAML"),
            (CLEAN.replace("token:", "as: admin, token:"), "uses `as`"),
            (CLEAN.replace("user: u", "user: x"), "no user named \"x\""),
            ("just text".to_owned(), "no current-context"),
            (" ".repeat(5 << 20), "larger than 4096 KiB"),
            (CLEAN.replace("server:", "url:"), "has no server"),
            (plugin("echo secret"), "no ExecCredential"),
            (plugin("exit 3"), "exit status: 3"),
            (plugin("").replace("/bin/sh", "./absent"), "install it"),
        ];
        for (file, expected) in rows {
            let loaded = load("bad", &[file.as_bytes()]);
            let error = loaded
                .and_then(|loaded| loaded.credentials())
                .err()
                .unwrap()
                .to_string();
            assert!(
                error.contains(expected) && !error.contains("secret"),
                "{error}"
            );
        }
        assert!(matches!(load("none", &[]), Err(KubeconfigError::Read(..))));
    }
}
