//! Basic authentication against the users in a Secret.

use std::sync::Arc;

use http::StatusCode;
use k8s_openapi::api::core::v1::Secret;

use super::{Chain, ChainResult, Filter, FilterDefinition, Reply, Step, one};
use crate::class::Dialect;
use crate::compile::{Compiler, data, version};
use crate::fields::{Field, is_name};
use crate::htpasswd::{Users, credentials};
use crate::problem::Problem;
use crate::proxy::call::Call;
use crate::sources::annotations::Rule;

pub(super) const SPELLING: FilterDefinition = FilterDefinition {
    restricts: true,
    middlewares: &[("basicAuth", from_middleware)],
    annotations: from_annotations,
};

struct BasicAuth {
    users: Arc<Users>,
    challenge: String,
    removes_header: bool,
    /// The header that passes the authenticated user name to the backend.
    user_header: Option<String>,
}

impl Filter for BasicAuth {
    fn is_login(&self) -> bool {
        true
    }

    fn request<'a>(&'a self, call: &'a mut Call<'_>) -> Step<'a> {
        let headers = &mut call.request.headers;
        Step::Wait(Box::pin(async move {
            let given = headers.get("authorization").unwrap_or_default();
            if !self.users.admit(given).await {
                return Some(
                    Reply::new(StatusCode::UNAUTHORIZED).with("Www-Authenticate", &self.challenge),
                );
            }
            if let Some(name) = &self.user_header {
                let user = credentials(given).map(|(user, _)| user).unwrap_or_default();
                headers.set(name, user.replace(char::is_control, ""));
            }
            if self.removes_header {
                headers.remove("authorization");
            }
            None
        }))
    }
}

/// The Secret as an htpasswd file. `is_map` means that its keys are the users and its values their hashes.
fn file(secret: &Secret, is_map: bool) -> Vec<u8> {
    let entries = Vec::from_iter(secret.data.iter().flatten());
    let named = data(secret, "auth").or_else(|| data(secret, "users"));
    let clear = data(secret, "username").zip(data(secret, "password"));
    match (named, clear, &entries[..]) {
        _ if is_map => entries
            .iter()
            .flat_map(|(user, hash)| [user.as_bytes(), b":", &hash.0, b"\n"].concat())
            .collect(),
        (Some(file), ..) => file.to_vec(),
        (_, Some((user, password)), _) => Users::line(user, password),
        (.., [(_, only)]) => only.0.clone(),
        _ => Vec::new(),
    }
}

fn users(name: &str, is_map: bool, compiler: &mut Compiler<'_>) -> Result<Arc<Users>, Problem> {
    let secret = compiler.secret(name)?;
    compiler.retain(&format!("{} {is_map}", version(&secret)), || {
        let parsed = Users::parse(&file(&secret, is_map));
        parsed.map_err(|error| {
            Problem::Secret(name.to_owned(), format!("is not an htpasswd file: {error}"))
        })
    })
}

fn challenge(realm: Field<'_>, default: &str) -> Result<String, Problem> {
    let realm = realm.text()?.unwrap_or_else(|| default.to_owned());
    Ok(format!(
        "Basic realm=\"{}\"",
        realm.replace('\\', "\\\\").replace('"', "\\\"")
    ))
}

fn from_middleware(spec: Field<'_>, compiler: &mut Compiler<'_>) -> ChainResult {
    one(BasicAuth {
        challenge: challenge(spec.get("realm"), "traefik")?,
        removes_header: spec.get("removeHeader").is_on()?,
        user_header: spec.get("headerField").header_name()?,
        users: users(&spec.get("secret").required()?, false, compiler)?,
    })
}

fn from_annotations(rule: &Rule<'_>, compiler: &mut Compiler<'_>) -> ChainResult {
    let is_basic = rule.get("auth-type").parse("basic", |name| {
        name.eq_ignore_ascii_case("basic").then_some(())
    })?;
    let format = |name: &str| {
        ["auth-file", "auth-map"]
            .iter()
            .position(|one| *one == name)
    };
    let is_map = rule
        .get("auth-secret-type")
        .parse("auth-file or auth-map", format)?
        == Some(1);
    let challenge = challenge(rule.get("auth-realm"), "Authentication required")?;
    let (field, expected) = (
        rule.get("auth-secret"),
        "the name of a Secret in this namespace",
    );
    let name = field.parse(expected, |text| {
        let (namespace, name) = text.split_once('/').unwrap_or((&compiler.namespace, text));
        (namespace == compiler.namespace && is_name(name)).then(|| name.to_owned())
    })?;
    match (name, is_basic) {
        (None, None) => Ok(Chain::new()),
        (None, Some(())) => Err(Problem::invalid("annotation auth-secret", "", expected)),
        (Some(name), _) => one(BasicAuth {
            users: users(&name, is_map, compiler)?,
            challenge,
            removes_header: rule.dialect == Dialect::Nginx,
            user_header: None,
        }),
    }
}
