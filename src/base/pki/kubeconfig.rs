//! Kubeconfig files with embedded credentials.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::{Identity, PrivateKey};

pub enum Credentials<'a> {
    Certificate(&'a Identity),
    Token(&'a str),
}

/// One cluster, one user, one context, all called `name`.
pub struct Kubeconfig<'a> {
    pub name: &'a str,
    /// `https://host:port`
    pub server: &'a str,
    pub authority_pem: &'a str,
    pub credentials: Credentials<'a>,
}

impl Kubeconfig<'_> {
    pub fn render(&self) -> String {
        let name = scalar(self.name);
        let user = match self.credentials {
            Credentials::Certificate(identity) => format!(
                "    client-certificate-data: {}\n    client-key-data: {}\n",
                STANDARD.encode(&identity.certificate_pem),
                STANDARD.encode(portable_key(&identity.key_pem))
            ),
            Credentials::Token(token) => format!("    token: {}\n", quoted(token)),
        };
        format!(
            "apiVersion: v1\n\
             kind: Config\n\
             clusters:\n\
             - name: {name}\n\
             \x20 cluster:\n\
             \x20   certificate-authority-data: {authority}\n\
             \x20   server: {server}\n\
             contexts:\n\
             - name: {name}\n\
             \x20 context:\n\
             \x20   cluster: {name}\n\
             \x20   user: {name}\n\
             current-context: {name}\n\
             users:\n\
             - name: {name}\n\
             \x20 user:\n{user}",
            authority = STANDARD.encode(self.authority_pem),
            server = self.server,
        )
    }
}

/// Whether two values of `certificate-authority-data` have a CA in common, as those of two phases of a rotation do.
pub fn shares_authority(one: &str, other: &str) -> bool {
    let decode = |data: &str| {
        let pem = String::from_utf8(STANDARD.decode(data).ok()?).ok()?;
        crate::certificate::certificates_from_pem(&pem).ok()
    };
    let both = decode(one).zip(decode(other));
    both.is_some_and(|(one, other)| one.iter().any(|ca| other.contains(ca)))
}

/// The key in a format that all clients read. Java clients take the algorithm from the PEM label, and assume RSA for PKCS#8.
fn portable_key(pem: &str) -> String {
    let sec1 = PrivateKey::from_pem(pem)
        .ok()
        .and_then(|key| key.sec1_pem());
    sec1.unwrap_or_else(|| pem.to_owned())
}

/// A YAML scalar that is read as this string, without quotes where it needs none.
fn scalar(text: &str) -> String {
    const KEYWORDS: [&str; 9] = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];
    let is_plain = text.starts_with(|c: char| c.is_ascii_lowercase())
        && text
            .chars()
            .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-')
        && !KEYWORDS.contains(&text);
    if is_plain {
        text.to_owned()
    } else {
        quoted(text)
    }
}

/// A double-quoted YAML scalar; every JSON string is one.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn an_ecdsa_key_names_its_algorithm_and_its_curve() {
        const P256: [u8; 12] = [0xa0, 10, 6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7];
        let key = PrivateKey::generate().unwrap();
        let pem = portable_key(key.pem());
        assert!(pem.starts_with("-----BEGIN EC PRIVATE KEY-----\n"));

        let read = PrivateKey::from_pem(&pem).unwrap();
        assert_eq!(read.public_key(), key.public_key());
        assert_eq!(read.der().unwrap().secret_der()[39..51], P256);
        assert_eq!(portable_key(&pem), pem);
    }

    #[test]
    fn names_stay_strings() {
        let written = ["default", "sampan-pi4", "no", "2024", "my: home"].map(scalar);
        assert_eq!(
            written,
            [
                "default",
                "sampan-pi4",
                "\"no\"",
                "\"2024\"",
                "\"my: home\""
            ]
        );
    }

    #[test]
    fn renders_a_token_user() {
        let text = Kubeconfig {
            name: "default",
            server: "https://127.0.0.1:6443",
            authority_pem: "CA",
            credentials: Credentials::Token("t\"x"),
        }
        .render();
        assert!(text.contains("\n    certificate-authority-data: Q0E=\n"));
        assert!(text.ends_with("users:\n- name: default\n  user:\n    token: \"t\\\"x\"\n"));
    }
}
