//! Authentication arguments.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use super::{ApiServerArgument, file, review_version};
use crate::values::{boolean, duration, key_value, non_empty};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    pub token_auth_file: Option<PathBuf>,
    /// An `AuthenticationConfiguration`.
    pub configuration_file: Option<PathBuf>,
    pub anonymous: bool,
    pub bootstrap_tokens: bool,
    pub oidc: Oidc,
    pub webhook: TokenWebhook,
}

impl Default for Identity {
    fn default() -> Self {
        Self {
            token_auth_file: None,
            configuration_file: None,
            anonymous: true,
            bootstrap_tokens: true,
            oidc: Oidc::default(),
            webhook: TokenWebhook::default(),
        }
    }
}

/// One identity provider, described by arguments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Oidc {
    pub issuer_url: String,
    pub client_id: String,
    pub ca_file: Option<PathBuf>,
    pub username_claim: String,
    pub username_prefix: String,
    pub groups_claim: String,
    pub groups_prefix: String,
    pub required_claims: BTreeMap<String, String>,
    pub signing_algorithms: Vec<String>,
}

impl Default for Oidc {
    fn default() -> Self {
        Self {
            issuer_url: String::new(),
            client_id: String::new(),
            ca_file: None,
            username_claim: "sub".to_owned(),
            username_prefix: String::new(),
            groups_claim: String::new(),
            groups_prefix: String::new(),
            required_claims: BTreeMap::new(),
            signing_algorithms: vec!["RS256".to_owned()],
        }
    }
}

/// The token authentication webhook.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenWebhook {
    pub kubeconfig: Option<PathBuf>,
    pub version: String,
    pub cache_ttl: Duration,
}

impl Default for TokenWebhook {
    fn default() -> Self {
        Self {
            kubeconfig: None,
            version: "v1beta1".to_owned(),
            cache_ttl: Duration::from_secs(120),
        }
    }
}

/// A table entry for an OIDC argument whose value is stored verbatim.
macro_rules! text {
    ($name:literal, $value:literal, $default:expr, $meaning:literal, $field:ident) => {
        ApiServerArgument {
            name: $name,
            value: $value,
            default: $default,
            meaning: $meaning,
            apply: |a, v| {
                a.identity.oidc.$field = non_empty(v)?;
                Ok(())
            },
        }
    };
}

pub(super) const ARGUMENTS: &[ApiServerArgument] = &[
    ApiServerArgument {
        name: "token-auth-file",
        value: "FILE",
        default: None,
        meaning: "CSV file of static bearer tokens: token, user, UID, groups",
        apply: |a, v| {
            a.identity.token_auth_file = file(v)?;
            Ok(())
        },
    },
    ApiServerArgument {
        name: "anonymous-auth",
        value: "BOOL",
        default: Some("true"),
        meaning: "Authenticate requests without credentials as `system:anonymous`",
        apply: |a, v| {
            a.identity.anonymous = boolean(v)?;
            Ok(())
        },
    },
    ApiServerArgument {
        name: "enable-bootstrap-token-auth",
        value: "BOOL",
        default: Some("true"),
        meaning: "Authenticate bootstrap tokens (Secrets of type `bootstrap.kubernetes.io/token` in `kube-system`)",
        apply: |a, v| {
            a.identity.bootstrap_tokens = boolean(v)?;
            Ok(())
        },
    },
    ApiServerArgument {
        name: "authentication-config",
        value: "FILE",
        default: None,
        meaning: "`AuthenticationConfiguration` file (`apiserver.config.k8s.io/v1`); reloaded when it changes",
        apply: |a, v| {
            a.identity.configuration_file = file(v)?;
            Ok(())
        },
    },
    text!(
        "oidc-issuer-url",
        "URL",
        None,
        "URL of the OpenID Connect issuer",
        issuer_url
    ),
    text!(
        "oidc-client-id",
        "ID",
        None,
        "Client ID that ID tokens must be issued for",
        client_id
    ),
    ApiServerArgument {
        name: "oidc-ca-file",
        value: "FILE",
        default: None,
        meaning: "CA that signed the issuer's certificate (default: the host's trust store)",
        apply: |a, v| {
            a.identity.oidc.ca_file = file(v)?;
            Ok(())
        },
    },
    text!(
        "oidc-username-claim",
        "CLAIM",
        Some("sub"),
        "Claim to use as the user name",
        username_claim
    ),
    text!(
        "oidc-username-prefix",
        "TEXT",
        None,
        "Prefix for user names; `-` disables it (default: the issuer URL and `#`, except for the `email` claim)",
        username_prefix
    ),
    text!(
        "oidc-groups-claim",
        "CLAIM",
        None,
        "Claim to use as the user's groups",
        groups_claim
    ),
    text!(
        "oidc-groups-prefix",
        "TEXT",
        None,
        "Prefix for group names",
        groups_prefix
    ),
    ApiServerArgument {
        name: "oidc-required-claim",
        value: "CLAIM=VALUE",
        default: None,
        meaning: "Claim that ID tokens must contain; may be repeated",
        apply: |a, v| {
            let (claim, value) = key_value(v)?;
            a.identity.oidc.required_claims.insert(claim, value);
            Ok(())
        },
    },
    ApiServerArgument {
        name: "oidc-signing-algs",
        value: "NAMES",
        default: Some("RS256"),
        meaning: "Accepted signing algorithms, comma-separated",
        apply: |a, v| {
            let names = v.split(',').map(|name| non_empty(name.trim()));
            a.identity.oidc.signing_algorithms = names.collect::<Result<_, _>>()?;
            Ok(())
        },
    },
    ApiServerArgument {
        name: "authentication-token-webhook-config-file",
        value: "FILE",
        default: None,
        meaning: "Kubeconfig of the webhook that authenticates bearer tokens",
        apply: |a, v| {
            a.identity.webhook.kubeconfig = file(v)?;
            Ok(())
        },
    },
    ApiServerArgument {
        name: "authentication-token-webhook-version",
        value: "VERSION",
        default: Some("v1beta1"),
        meaning: "`TokenReview` version sent to the webhook: `v1` or `v1beta1`",
        apply: |a, v| {
            a.identity.webhook.version = review_version(v)?;
            Ok(())
        },
    },
    ApiServerArgument {
        name: "authentication-token-webhook-cache-ttl",
        value: "DURATION",
        default: Some("2m0s"),
        meaning: "How long the webhook's responses are cached",
        apply: |a, v| {
            a.identity.webhook.cache_ttl = duration(v)?;
            Ok(())
        },
    },
];
