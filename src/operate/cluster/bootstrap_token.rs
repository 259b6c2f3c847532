//! Expiring join tokens. They are Kubernetes bootstrap tokens, as in k3s and kubeadm: Secrets in `kube-system` that the API
//! server authenticates and the token cleaner removes once expired.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use rand::RngExt as _;
use sampan_client::{Client, DeleteOptions, Error, ListParams};
use sampan_pki::JoinToken;

const NAMESPACE: &str = "kube-system";
const SECRET_TYPE: &str = "bootstrap.kubernetes.io/token";
const NAME_PREFIX: &str = "bootstrap-token-";
const ALPHABET: &[u8] = b"abcdefghijklmnopqrstuvwxyz0123456789";
const ID_LENGTH: usize = 6;
const SECRET_LENGTH: usize = 16;

/// The displayable fields of a token: everything but its secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenInfo {
    pub id: String,
    /// `None` if it never expires.
    pub expires: Option<Timestamp>,
    pub description: String,
}

/// Stores a new token and returns it as `ID.SECRET`.
pub async fn create(
    client: &Client,
    expires: Option<Timestamp>,
    description: &str,
) -> Result<String, Error> {
    let (id, secret) = (random_text(ID_LENGTH), random_text(SECRET_LENGTH));
    let token = format!("{id}.{secret}");
    let info = TokenInfo {
        id,
        expires,
        description: description.to_owned(),
    };
    client.create(&to_secret(&info, &secret)).await?;
    Ok(token)
}

pub async fn list(client: &Client) -> Result<Vec<TokenInfo>, Error> {
    let params = ListParams::fields(format!("type={SECRET_TYPE}"));
    let secrets: Vec<Secret> = client.list(Some(NAMESPACE), &params).await?;
    Ok(secrets.iter().filter_map(from_secret).collect())
}

pub async fn delete(client: &Client, id: &str) -> Result<(), Error> {
    let (name, options) = (format!("{NAME_PREFIX}{id}"), DeleteOptions::default());
    let deleted = client.delete::<Secret>(Some(NAMESPACE), &name, &options);
    deleted.await.map(drop)
}

/// The ID in `ID`, `ID.SECRET` or a whole join token.
pub fn id_of(text: &str) -> Option<String> {
    let password = JoinToken::parse(text).ok()?.password;
    let id = password.split('.').next()?.to_ascii_lowercase();
    let is_id = id.len() == ID_LENGTH && id.bytes().all(|byte| ALPHABET.contains(&byte));
    is_id.then_some(id)
}

fn random_text(length: usize) -> String {
    // The thread's generator is a cryptographic one, seeded by the system.
    let mut random = rand::rng();
    let letter = |_| char::from(ALPHABET[random.random_range(0..ALPHABET.len())]);
    (0..length).map(letter).collect()
}

fn to_secret(info: &TokenInfo, secret: &str) -> Secret {
    let expiration = info.expires.map(sampan_api::time::format);
    let data: BTreeMap<String, ByteString> = [
        ("token-id", info.id.as_str()),
        ("token-secret", secret),
        ("usage-bootstrap-authentication", "true"),
        ("expiration", expiration.as_deref().unwrap_or_default()),
        ("description", info.description.as_str()),
    ]
    .into_iter()
    .filter(|(_, value)| !value.is_empty())
    .map(|(key, value)| (key.to_owned(), ByteString(value.into())))
    .collect();
    Secret {
        metadata: ObjectMeta {
            name: Some(format!("{NAME_PREFIX}{}", info.id)),
            namespace: Some(NAMESPACE.to_owned()),
            ..ObjectMeta::default()
        },
        type_: Some(SECRET_TYPE.to_owned()),
        data: Some(data),
        ..Secret::default()
    }
}

fn from_secret(secret: &Secret) -> Option<TokenInfo> {
    let id = secret.metadata.name.as_ref()?.strip_prefix(NAME_PREFIX)?;
    let text = |key: &str| {
        let value = secret.data.as_ref().and_then(|data| data.get(key));
        value.map_or_else(String::new, |value| {
            String::from_utf8_lossy(&value.0).into_owned()
        })
    };
    let expiration = text("expiration");
    // The API server rejects a token whose expiration it cannot parse.
    let parsed = || sampan_api::time::parse(&expiration).unwrap_or(Timestamp::UNIX_EPOCH);
    Some(TokenInfo {
        id: id.to_owned(),
        expires: (!expiration.is_empty()).then(parsed),
        description: text("description"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_reads_back_from_its_secret() {
        for expires in [None, Timestamp::from_second(1_800_000_000).ok()] {
            let info = TokenInfo {
                id: "abc123".to_owned(),
                expires,
                description: "the Pi in the shed".to_owned(),
            };
            assert_eq!(
                from_secret(&to_secret(&info, "0123456789abcdef")),
                Some(info)
            );
        }
    }

    #[test]
    fn the_id_is_found_in_every_form_of_a_token() {
        let whole = JoinToken::new("pem", "node", "abc123.0123456789abcdef").format();
        for text in ["abc123", "ABC123\r\n", "abc123.0123456789abcdef", &whole] {
            assert_eq!(id_of(text).as_deref(), Some("abc123"), "{text}");
        }
        for text in ["", "abc", "../abc", "abc/23", "abc1234.x"] {
            assert_eq!(id_of(text), None, "{text}");
        }
    }
}
