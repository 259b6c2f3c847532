//! Authorization arguments.

use std::path::PathBuf;
use std::time::Duration;

use super::{ApiServerArgument, file, review_version};
use crate::values::{duration, non_empty};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Access {
    /// An `AuthorizationConfiguration`.
    pub configuration_file: Option<PathBuf>,
    /// Names of the authorizers, in evaluation order.
    pub modes: Vec<String>,
    pub webhook: AccessWebhook,
}

/// The authorization webhook.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccessWebhook {
    pub kubeconfig: Option<PathBuf>,
    pub version: String,
    pub authorized_ttl: Duration,
    pub unauthorized_ttl: Duration,
}

impl Default for Access {
    fn default() -> Self {
        Self {
            configuration_file: None,
            modes: vec!["Node".to_owned(), "RBAC".to_owned()],
            webhook: AccessWebhook {
                kubeconfig: None,
                version: "v1beta1".to_owned(),
                authorized_ttl: Duration::from_secs(300),
                unauthorized_ttl: Duration::from_secs(30),
            },
        }
    }
}

pub(super) const ARGUMENTS: &[ApiServerArgument] = &[
    ApiServerArgument {
        name: "authorization-mode",
        value: "NAMES",
        default: Some("Node,RBAC"),
        meaning: "Ordered list of authorizers: `Node`, `RBAC`, `Webhook`, `AlwaysAllow`, `AlwaysDeny`",
        apply: |a, v| {
            let names = v.split(',').map(|name| non_empty(name.trim()));
            a.access.modes = names.collect::<Result<_, _>>()?;
            Ok(())
        },
    },
    ApiServerArgument {
        name: "authorization-config",
        value: "FILE",
        default: None,
        meaning: "`AuthorizationConfiguration` file (`apiserver.config.k8s.io/v1`), for any number of webhooks; reloaded when it changes",
        apply: |a, v| {
            a.access.configuration_file = file(v)?;
            Ok(())
        },
    },
    ApiServerArgument {
        name: "authorization-webhook-config-file",
        value: "FILE",
        default: None,
        meaning: "Kubeconfig of the `Webhook` authorizer",
        apply: |a, v| {
            a.access.webhook.kubeconfig = file(v)?;
            Ok(())
        },
    },
    ApiServerArgument {
        name: "authorization-webhook-version",
        value: "VERSION",
        default: Some("v1beta1"),
        meaning: "`SubjectAccessReview` version sent to the webhook: `v1` or `v1beta1`",
        apply: |a, v| {
            a.access.webhook.version = review_version(v)?;
            Ok(())
        },
    },
    ApiServerArgument {
        name: "authorization-webhook-cache-authorized-ttl",
        value: "DURATION",
        default: Some("5m0s"),
        meaning: "How long the webhook's authorized responses are cached",
        apply: |a, v| {
            a.access.webhook.authorized_ttl = duration(v)?;
            Ok(())
        },
    },
    ApiServerArgument {
        name: "authorization-webhook-cache-unauthorized-ttl",
        value: "DURATION",
        default: Some("30s"),
        meaning: "How long the webhook's unauthorized responses are cached",
        apply: |a, v| {
            a.access.webhook.unauthorized_ttl = duration(v)?;
            Ok(())
        },
    },
];
