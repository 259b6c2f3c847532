//! Traefik's dialect: what its routes refer to, and the settings that k3s users give it.

pub(crate) mod chart;
pub(crate) mod definitions;
pub(crate) mod entry_points;
pub(crate) mod middleware;
pub(crate) mod rule;
pub(crate) mod services;
pub(crate) mod tls;

use std::sync::Arc;

use sampan_client::ObjectKey;

use crate::compile::Compiler;
use crate::objects::{CustomObject, Kind};
use crate::problem::Problem;

const PROVIDER: &str = "@kubernetescrd";

/// Finds an object by `NAME`, or by `NAMESPACE-NAME@kubernetescrd`.
pub(crate) fn find(
    kind: Kind,
    name: &str,
    namespace: Option<&str>,
    compiler: &mut Compiler<'_>,
) -> Result<Arc<CustomObject>, Problem> {
    let wanted = ObjectKey::new(namespace.unwrap_or(&compiler.namespace), name);
    let qualified = name
        .strip_suffix(PROVIDER)
        .map(|rest| rest.replace('.', "-"));
    if qualified.is_none() && name.contains('@') {
        return Err(Problem::Restriction(format!(
            "{} {name} of another provider",
            kind.name()
        )));
    }
    let is_meant = |object: &&Arc<CustomObject>| {
        let key = ObjectKey::of(&object.metadata);
        match &qualified {
            Some(qualified) => {
                format!("{}-{}", key.namespace, key.name).replace('.', "-") == *qualified
            }
            None => key == wanted,
        }
    };
    let all = compiler.list(kind);
    let mut found = all.iter().filter(is_meant);
    match (found.next(), found.next()) {
        (Some(only), None) => Ok(Arc::clone(only)),
        (None, _) => {
            let hint = match qualified {
                Some(_) => format!("; the format is NAMESPACE-NAME{PROVIDER}"),
                None => format!(" in namespace {}", wanted.namespace),
            };
            Err(Problem::Missing(kind.name(), name.to_owned(), hint))
        }
        // `a-b` in `c` and `b` in `c-a`: one namespace must not be able to replace another's.
        _ => Err(Problem::invalid(
            kind.name(),
            name,
            "a name that only one object has",
        )),
    }
}
