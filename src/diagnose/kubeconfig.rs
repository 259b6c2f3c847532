//! Reads the caller's kubeconfig files as kubectl does: of several, the first to define a name wins.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sampan_client::Credentials;
use sampan_net::Trust;
use sampan_pki::Identity;
use serde_json::Value;

use crate::json::Json;

const MAX_BYTES: u64 = 4 << 20;
/// Ignoring one of these would act as somebody else, or bypass a proxy.
const UNSUPPORTED: [&str; 5] = ["exec", "auth-provider", "as", "as-groups", "proxy-url"];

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
    #[error("the kubeconfig's {0}-data is not base64 of PEM")]
    Data(&'static str),
    #[error(
        "the kubeconfig uses `{0}`, which is not supported: use a client certificate or a token"
    )]
    Unsupported(&'static str),
}

/// The chosen context.
pub struct Connection {
    pub server: String,
    pub trust: Trust,
    pub credentials: Credentials,
    pub namespace: Option<String>,
}

/// A cluster, user or context, and the directory that its paths are relative to.
struct Entry<'a>(&'a Value, &'a Path);

impl Connection {
    /// Files that do not exist are skipped, unless none does.
    pub fn load(paths: &[PathBuf], context: Option<&str>) -> Result<Self, KubeconfigError> {
        let any_exists = paths.iter().any(|path| path.exists());
        let mut files = Vec::new();
        for path in paths.iter().filter(|path| !any_exists || path.exists()) {
            files.push((parse(path)?, path.parent().unwrap_or(Path::new(""))));
        }
        let named = |kind: &'static str, name: &str| {
            let found = files.iter().find_map(|(file, directory)| {
                let mut entries = file.list(&format!("{kind}s")).iter();
                let entry = entries.find(|one| crate::json::plain(&one["name"]) == name)?;
                Some(Entry(&entry[kind], directory))
            });
            found.ok_or_else(|| KubeconfigError::Missing(kind, name.to_owned()))
        };
        let mut current = files.iter().map(|(file, _)| file.text("current-context"));
        let name = context.or_else(|| current.find(|name| !name.is_empty()));
        let context = named("context", name.ok_or(KubeconfigError::NoContext)?)?;
        let cluster = named("cluster", context.0.text("cluster"))?;
        let user = match context.0.text("user") {
            "" => Entry(&Value::Null, cluster.1),
            name => named("user", name)?,
        };
        let is_used = |key: &&str| user.0.has(key) || cluster.0.has(key);
        if let Some(key) = UNSUPPORTED.into_iter().find(is_used) {
            return Err(KubeconfigError::Unsupported(key));
        }
        let trust = match cluster.pem("certificate-authority")? {
            _ if cluster.0["insecure-skip-tls-verify"] == true => Trust::Anything,
            Some(authority) => Trust::Authorities(authority),
            None => Trust::Machine,
        };
        let server = match cluster.0.text("server") {
            server if server.contains("://") => server.to_owned(),
            server => format!("https://{server}"),
        };
        // As kubectl does, no credential is sent without TLS.
        let credentials = match server.starts_with("http://") {
            true => Credentials::Anonymous,
            false => user.credentials()?,
        };
        Ok(Self {
            server,
            trust,
            credentials,
            namespace: context.field("namespace").map(str::to_owned),
        })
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
            return path.map(|path| read(&path)).transpose();
        };
        let bytes = STANDARD.decode(data.split_whitespace().collect::<String>());
        let text = bytes.ok().and_then(|bytes| String::from_utf8(bytes).ok());
        text.map(Some).ok_or(KubeconfigError::Data(key))
    }

    fn credentials(&self) -> Result<Credentials, KubeconfigError> {
        let pair = self.pem("client-certificate")?.zip(self.pem("client-key")?);
        let basic = self.field("username").zip(self.field("password"));
        Ok(if let Some((certificate_pem, key_pem)) = pair {
            Credentials::Certificate(Identity {
                certificate_pem,
                key_pem,
            })
        } else if let Some(path) = self.field("tokenFile") {
            Credentials::Token(read(&self.1.join(path))?)
        } else if let Some(token) = self.field("token") {
            Credentials::Token(token.to_owned())
        } else if let Some((name, password)) = basic {
            let (name, password) = (name.to_owned(), password.to_owned());
            Credentials::Basic { name, password }
        } else {
            Credentials::Anonymous
        })
    }
}

fn parse(path: &Path) -> Result<Value, KubeconfigError> {
    let text = read(path)?;
    if text.trim().is_empty() {
        return Ok(Value::Null);
    }
    // The parser's own message quotes the file, which holds keys.
    serde_saphyr::from_str(&text).map_err(|error: serde_saphyr::Error| {
        let line = error.location().map(|at| format!(" in line {}", at.line()));
        let why = format!("invalid YAML{}", line.unwrap_or_default());
        KubeconfigError::Parse(path.to_owned(), why)
    })
}

/// Also reads UTF-16, which is what PowerShell's `>` writes.
fn read(path: &Path) -> Result<String, KubeconfigError> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(MAX_BYTES + 1).read_to_end(&mut bytes))
        .map_err(|error| KubeconfigError::Read(path.to_owned(), error))?;
    if bytes.len() as u64 > MAX_BYTES {
        let why = "it is larger than 4 MiB".to_owned();
        return Err(KubeconfigError::Parse(path.to_owned(), why));
    }
    let utf16 = |decode: fn([u8; 2]) -> u16| {
        let units = bytes.as_chunks().0.iter().map(|&pair| decode(pair));
        String::from_utf16_lossy(&units.collect::<Vec<_>>())
    };
    let text = match bytes[..] {
        [0xff, 0xfe, ..] => utf16(u16::from_le_bytes),
        [0xfe, 0xff, ..] => utf16(u16::from_be_bytes),
        _ => String::from_utf8_lossy(&bytes).into_owned(),
    };
    Ok(text.trim_start_matches('\u{feff}').to_owned())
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
            assert!(matches!(loaded.credentials, Credentials::Token(token) if token == "secret"));
        }
    }

    #[test]
    fn the_first_file_to_define_a_name_wins() {
        let first = b"clusters: [{name: k, cluster: {server: 'http://first'}}]";
        let loaded = load("merged", &[b"", first, CLEAN.as_bytes()]).unwrap();
        assert_eq!(loaded.server, "http://first");
        assert!(matches!(loaded.credentials, Credentials::Anonymous));
    }

    #[test]
    fn errors_say_what_is_wrong_and_quote_no_secret() {
        let rows = [
            (CLEAN.replace("secret}", "secret"), "invalid YAML"),
            (CLEAN.replace("token:", "as: admin, token:"), "uses `as`"),
            (CLEAN.replace("user: u", "user: x"), "no user named \"x\""),
            ("just text".to_owned(), "no current-context"),
            (" ".repeat(5 << 20), "larger than 4 MiB"),
        ];
        for (file, expected) in rows {
            let error = load("bad", &[file.as_bytes()]).err().unwrap().to_string();
            assert!(
                error.contains(expected) && !error.contains("secret"),
                "{error}"
            );
        }
        assert!(matches!(load("none", &[]), Err(KubeconfigError::Read(..))));
    }
}
