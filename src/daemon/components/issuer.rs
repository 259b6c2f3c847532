//! Certificates for the ingress's hosts.

use super::addon::{self, EVENTS};
use super::{Cleanup, Component, Disable, Grant, Identity, Role, ingress};

pub(super) const COMPONENT: Component = Component {
    name: "issuer",
    role: Role::Leader(|context| Box::pin(addon::start(context, sampan_issuer::run))),
    identity: Identity::Own(&[
        Grant {
            namespace: None,
            rules: &[
                EVENTS,
                // Routes choose the names, and RBAC cannot limit `create` to any.
                "get,list,watch,create,update - secrets",
                "list cert-manager.io certificates",
            ],
        },
        Grant {
            namespace: Some(sampan_ingress::issuing::NAMESPACE),
            rules: &[
                "get,list,watch,patch - configmaps sampan-certificates",
                "patch - secrets sampan-acme-account",
            ],
        },
    ]),
    disable: Disable::With {
        component: ingress::COMPONENT.name,
        cleanup: Cleanup::Nothing,
    },
    bootstrap: None,
    health: None,
};
