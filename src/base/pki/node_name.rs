//! Ownership of node names: a Secret holds the hash of the key that first joined under the name.

use std::path::Path;

use ring::digest;

use crate::certificate::hex;
use crate::files::{self, PRIVATE};
use crate::{Error, PrivateKey};

/// The Secrets' namespace; their type and data key follow.
pub const NAMESPACE: &str = "kube-system";
pub const SECRET_TYPE: &str = "sampan.io/node-password";
pub const DATA_KEY: &str = "public-key-sha256";

const SUFFIX: &str = ".node-password.sampan";
const MAX_SECRET_NAME_LEN: usize = 253;

/// The name of a node's Secret; `None` if the node name is not a DNS subdomain or is too long.
pub fn secret_name(node: &str) -> Option<String> {
    let name = format!("{node}{SUFFIX}");
    (node.split('.').all(is_label) && name.len() <= MAX_SECRET_NAME_LEN).then_some(name)
}

fn is_label(text: &str) -> bool {
    let end = |byte: Option<&u8>| {
        byte.is_some_and(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
    };
    let bytes = text.as_bytes();
    end(bytes.first())
        && end(bytes.last())
        && bytes.iter().all(|byte| end(Some(byte)) || *byte == b'-')
}

/// The node name in a Secret's name.
pub fn node_of(secret_name: &str) -> Option<&str> {
    secret_name.strip_suffix(SUFFIX)
}

/// SHA-256 (hex) of a `SubjectPublicKeyInfo`.
pub fn key_hash(spki: &[u8]) -> String {
    hex(digest::digest(&digest::SHA256, spki).as_ref())
}

fn impossible(node: &str) -> String {
    let longest = MAX_SECRET_NAME_LEN - SUFFIX.len();
    format!(
        "invalid node name {node:?}: expected lower-case letters, digits, '-' and '.', such as node-1, at most {longest} \
         characters; choose another --node-name"
    )
}

/// The error message for a name that belongs to another machine, with the steps to release it.
pub fn refusal(node: &str) -> String {
    let Some(secret) = secret_name(node) else {
        return impossible(node);
    };
    format!(
        "the node name {node} belongs to another machine of this cluster, or to this one before its data was lost: choose \
         another --node-name, or set the name free with `kubectl delete node {node}` (if there is no such node: \
         `kubectl -n {NAMESPACE} delete secret {secret}`)"
    )
}

/// The error message for an unregistered name whose Node was deleted while its machine is still running.
pub fn refusal_in_use(node: &str) -> String {
    format!(
        "another machine of this cluster runs under the node name {node} right now (it renews its Lease), though its Node was \
         deleted: choose another --node-name, or stop sampan on that machine and try again half a minute later"
    )
}

/// The error message for a server whose own node name is taken. Its API is down, so it cannot release the name itself.
pub fn refusal_of_server(node: &str) -> String {
    let Some(secret) = secret_name(node) else {
        return impossible(node);
    };
    format!(
        "the name {node} of this server's node belongs to another machine of this cluster, or to this one before its key was \
         lost: choose another --node-name; or set the name free with `kubectl delete node {node}` (if there is no such \
         node: `kubectl -n {NAMESPACE} delete secret {secret}`). If no other server is up for that, start this one with \
         --disable-agent meanwhile"
    )
}

/// The key at `path`, if there is one. A damaged key is an error, because the name belongs to it.
pub fn load_key(path: &Path) -> Result<Option<PrivateKey>, Error> {
    const REMEDY: &str = "It proves that this machine owns its node name: restore it, or remove it and set the name free with \
                          `kubectl delete node NAME`";
    let key = files::read_private(path)?.map(|text| PrivateKey::from_pem(&text));
    key.transpose()
        .map_err(|error| error.in_identity(path, REMEDY))
}

/// Loads the key at `path`. Generates and saves a new one if it is missing.
pub fn ensure_key(path: &Path) -> Result<PrivateKey, Error> {
    if let Some(key) = load_key(path)? {
        return Ok(key);
    }
    let key = PrivateKey::generate()?;
    files::write_atomic(path, key.pem().as_bytes(), PRIVATE)?;
    Ok(key)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::{CertificateRequest, RequestSpec};

    #[test]
    fn a_key_is_made_once() {
        let path = std::env::temp_dir().join(format!("sampan-node-key-{}", std::process::id()));
        let first = ensure_key(&path).unwrap();
        assert_eq!(ensure_key(&path).unwrap().pem(), first.pem());
        std::fs::write(&path, "half a k").unwrap();
        let error = ensure_key(&path).unwrap_err().to_string();
        assert!(error.starts_with(path.to_str().unwrap()), "{error}");
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "half a k");
        std::fs::remove_file(&path).unwrap();
    }

    #[test]
    fn a_request_has_the_hash_of_its_key() {
        let key = PrivateKey::generate().unwrap();
        let pem = RequestSpec::default().encode(&key).unwrap();
        let request = CertificateRequest::from_pem(&pem).unwrap();
        assert_eq!(request.key_hash(), key_hash(&key.spki()));
    }

    #[test]
    fn names_of_secrets() {
        let name = secret_name("pi-4.home").unwrap();
        assert_eq!(name, "pi-4.home.node-password.sampan");
        assert_eq!(node_of(&name), Some("pi-4.home"));
        let long = "a".repeat(233);
        for name in [
            "", ".", "a..b", "A", "a b", "a_b", "-a", "a/b", "a\n", "\u{e4}", &long,
        ] {
            assert_eq!(secret_name(name), None, "{name:?}");
            assert!(refusal(name).starts_with("invalid node name"));
        }
        assert!(refusal("a").contains("kubectl delete node a"));
        assert!(refusal_in_use("a").contains("runs under the node name a "));
    }

    #[test]
    fn a_server_is_told_how_to_start_without_its_node() {
        let told = refusal_of_server("a");
        assert!(told.contains("kubectl delete node a"), "{told}");
        assert!(told.contains("start this one with --disable-agent"));
        assert!(told.contains("delete secret a.node-password.sampan"));
        assert!(refusal_of_server("a b").contains("invalid node name"));
    }
}
