//! Where a webhook of identity is asked, and as whom: the kubeconfig that an argument names.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sampan_net::Trust;
use sampan_pki::Identity;
use serde_json::Value;

use crate::yaml::yaml_to_json;

/// The current context of a kubeconfig.
#[derive(Debug)]
pub struct Remote {
    pub url: String,
    pub trust: Trust,
    pub identity: Option<Identity>,
    /// What the `Authorization` header says.
    pub authorization: Option<String>,
}

/// Reads a file; tests bring their own.
pub type Read<'a> = &'a dyn Fn(&Path) -> std::io::Result<String>;

impl Remote {
    /// Files that it names lie beside it, if their paths are relative.
    pub fn parse(text: &str, folder: &Path, read: Read<'_>) -> Result<Self, String> {
        let json = yaml_to_json(text.as_bytes())?;
        let document: Value = serde_json::from_slice(&json).map_err(|error| error.to_string())?;
        let named = |list: &str, field: &str, name: &str| -> Result<Value, String> {
            let all = document[list]
                .as_array()
                .map(Vec::as_slice)
                .unwrap_or_default();
            let found = all.iter().find(|one| one["name"] == name);
            found
                .map(|one| one[field].clone())
                .ok_or_else(|| format!("no {field} named {name:?}"))
        };
        let text = |value: &Value, key: &str| value[key].as_str().unwrap_or_default().to_owned();
        let context = named("contexts", "context", &text(&document, "current-context"))?;
        let cluster = named("clusters", "cluster", &text(&context, "cluster"))?;
        let user = match text(&context, "user") {
            name if name.is_empty() => Value::Null,
            name => named("users", "user", &name)?,
        };
        let files = Files { folder, read };
        let authority = files.content(&cluster, "certificate-authority")?;
        let trust = match (cluster["insecure-skip-tls-verify"] == true, authority) {
            (true, _) => Trust::Anything,
            (false, Some(authority)) => Trust::Authorities(authority),
            (false, None) => Trust::Machine,
        };
        let certificate = files.content(&user, "client-certificate")?;
        let key = files.content(&user, "client-key")?;
        let identity = certificate
            .zip(key)
            .map(|(certificate_pem, key_pem)| Identity {
                certificate_pem,
                key_pem,
            });
        let url = text(&cluster, "server");
        if url.is_empty() {
            return Err("its cluster has no server".to_owned());
        }
        Ok(Self {
            url,
            trust,
            identity,
            authorization: files.authorization(&user)?,
        })
    }
}

struct Files<'a> {
    folder: &'a Path,
    read: Read<'a>,
}

impl Files<'_> {
    fn read(&self, path: &str) -> Result<String, String> {
        let path = self.folder.join(path);
        (self.read)(&path).map_err(|error| format!("{}: {error}", path.display()))
    }

    /// `KEY-data` in base64, or the file that `KEY` names.
    fn content(&self, holder: &Value, key: &str) -> Result<Option<String>, String> {
        let data = &holder[format!("{key}-data")];
        if let Some(data) = data.as_str().filter(|data| !data.is_empty()) {
            let bytes = STANDARD
                .decode(data)
                .map_err(|_| format!("{key}-data is not base64"))?;
            let text = String::from_utf8(bytes).map_err(|_| format!("{key}-data is not UTF-8"))?;
            return Ok(Some(text));
        }
        let path = holder[key].as_str().filter(|path| !path.is_empty());
        path.map(|path| self.read(path)).transpose()
    }

    fn authorization(&self, user: &Value) -> Result<Option<String>, String> {
        let text = |key: &str| user[key].as_str().filter(|text| !text.is_empty());
        if let Some(token) = text("token") {
            return Ok(Some(format!("Bearer {token}")));
        }
        if let Some(path) = text("tokenFile") {
            return Ok(Some(format!("Bearer {}", self.read(path)?.trim())));
        }
        let pair = text("username").zip(text("password"));
        let pair = pair.map(|(name, password)| STANDARD.encode(format!("{name}:{password}")));
        Ok(pair.map(|pair| format!("Basic {pair}")))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const CONFIG: &str = r#"
apiVersion: v1
kind: Config
current-context: c
contexts: [{name: c, context: {cluster: x, user: u}}]
clusters:
- name: x
  cluster: {server: "https://h.test/authn", certificate-authority: ca.pem}
users:
- name: u
  user: {client-certificate-data: Q0VSVA==, client-key: /k.pem, token: t}
"#;

    #[test]
    fn the_current_context_is_read() {
        let read = |path: &Path| Ok(format!("<{}>", path.display()));
        let found = Remote::parse(CONFIG, Path::new("/etc"), &read).unwrap();
        assert_eq!(found.url, "https://h.test/authn");
        assert!(matches!(found.trust, Trust::Authorities(pem) if pem == "</etc/ca.pem>"));
        let identity = found.identity.unwrap();
        assert_eq!(
            (identity.certificate_pem.as_str(), identity.key_pem.as_str()),
            ("CERT", "</k.pem>")
        );
        assert_eq!(found.authorization.as_deref(), Some("Bearer t"));
        let odd = CONFIG.replace("current-context: c", "current-context: d");
        let refused = Remote::parse(&odd, Path::new("/"), &read).unwrap_err();
        assert_eq!(refused, "no context named \"d\"");
    }
}
