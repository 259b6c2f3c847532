//! Signs the tokens in Secrets of type `kubernetes.io/service-account-token` again, with the new key of a rotation.

use anyhow::Context as _;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use sampan_client::{Client, ListParams};
use sampan_pki::rotation::Rotation;
use sampan_pki::{TokenSigner, TokenVerifier};

use crate::print;

const KEY: &str = "token";

/// Names each Secret, since its token has usually been copied to somewhere outside the cluster.
pub(super) async fn reissue(client: &Client, record: &Rotation) -> anyhow::Result<()> {
    let Some([old, new]) = record.service_keys() else {
        return Ok(());
    };
    let (old, new) = (TokenVerifier::new([&old]), TokenSigner::new(new));
    let of_type = ListParams::fields("type=kubernetes.io/service-account-token");
    for mut secret in client.list::<Secret>(None, &of_type).await? {
        let data = secret.data.get_or_insert_default();
        let token = data.get(KEY).map(|token| String::from_utf8_lossy(&token.0));
        let Some(Ok(claims)) = token.map(|token| old.verify(&token)) else {
            continue;
        };
        data.insert(KEY.to_owned(), ByteString(new.sign(&claims)?.into_bytes()));
        let metadata = &secret.metadata;
        let parts =
            [&metadata.namespace, &metadata.name].map(|part| part.as_deref().unwrap_or_default());
        let name = parts.join("/");
        match client.update(&secret).await {
            Ok(_) => print::say(format_args!(
                "    Secret {name} has a new token; replace any copy of the old one"
            )),
            // Immutable, or an admission policy forbids it.
            Err(error)
                if error
                    .status()
                    .is_some_and(|status| matches!(status.code, 400 | 403 | 422)) =>
            {
                print::warn(format_args!(
                    "sampan: warning: the token in Secret {name} no longer works; create the Secret again: {error}"
                ));
            }
            Err(error) => return Err(error).context(format!("Secret {name}")),
        }
    }
    Ok(())
}
