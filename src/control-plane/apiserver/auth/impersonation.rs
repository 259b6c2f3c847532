//! User impersonation with the `Impersonate-*` headers.
//!
//! The request is authorized in several modes, constrained ones first ([`MODES`]): for example `impersonate:user-info`
//! for the identity together with `impersonate-on:user-info:list` for the action. The last is the unconstrained
//! `impersonate`, which grants all of the impersonated user's permissions. Upstream counterpart:
//! `staging/src/k8s.io/apiserver/pkg/endpoints/filters/impersonation`.

use std::collections::BTreeMap;
use std::sync::Arc;

use http::HeaderMap;
use sampan_api::user::well_known;
use sampan_api::{Status, UserInfo, names};

use super::authenticator::{all, text, with_prefix};
use super::union;
use crate::auth::authorizer::{Attributes, Authorizer, ResourceAttributes};

const GROUP: &str = "authentication.k8s.io";
const NODE_NAME: &str = "authentication.kubernetes.io/node-name";

/// The identity requested in the `Impersonate-*` headers.
#[derive(Debug, Default)]
struct RequestedIdentity {
    name: String,
    uid: String,
    groups: Vec<String>,
    extra: BTreeMap<String, Vec<String>>,
}

/// An authorized impersonation.
#[derive(Debug)]
pub struct Impersonation {
    pub user: Arc<UserInfo>,
    /// The verb of the constrained mode that allowed it, if any.
    pub constraint: Option<&'static str>,
}

struct Mode {
    /// `None` for unconstrained impersonation.
    verb: Option<&'static str>,
    name: &'static str,
    fits: fn(&RequestedIdentity, &UserInfo) -> bool,
}

const MODES: &[Mode] = &[
    Mode {
        verb: Some("impersonate:associated-node"),
        name: "associated-node",
        fits: |wanted, user| {
            let own = user.extra.get(NODE_NAME).map(Vec::as_slice);
            let node = wanted.node().filter(|_| wanted.is_name_only());
            service_account(&user.username).is_some()
                && node.is_some_and(|node| own == Some(&[node.to_owned()]))
        },
    },
    Mode {
        verb: Some("impersonate:arbitrary-node"),
        name: "arbitrary-node",
        fits: |wanted, _| wanted.is_name_only() && wanted.node().is_some(),
    },
    Mode {
        verb: Some("impersonate:serviceaccount"),
        name: "serviceaccount",
        fits: |wanted, _| wanted.is_name_only() && service_account(&wanted.name).is_some(),
    },
    Mode {
        verb: Some("impersonate:user-info"),
        name: "user-info",
        fits: |wanted, _| wanted.node().is_none() && service_account(&wanted.name).is_none(),
    },
    Mode {
        verb: None,
        name: "",
        fits: |_, _| true,
    },
];

/// Authorizes the impersonation headers for the action in `request`. Returns `None` if there are none.
pub fn impersonate(
    headers: &HeaderMap,
    request: &Attributes<'_>,
    authorizer: &dyn Authorizer,
) -> Result<Option<Impersonation>, Status> {
    let Some(wanted) = RequestedIdentity::of(headers)? else {
        return Ok(None);
    };
    let mut refusal = None;
    for mode in MODES
        .iter()
        .filter(|mode| (mode.fits)(&wanted, request.user))
    {
        match mode.check(&wanted, request, authorizer) {
            Ok(()) => {
                let user = Arc::new(wanted.user(mode.verb.is_some()));
                return Ok(Some(Impersonation {
                    user,
                    constraint: mode.verb,
                }));
            }
            Err(status) => drop(refusal.get_or_insert(status)),
        }
    }
    Err(refusal.unwrap_or_else(|| Status::internal("all impersonation modes failed")))
}

impl RequestedIdentity {
    fn of(headers: &HeaderMap) -> Result<Option<Self>, Status> {
        // Ignoring an undecodable header would run the request with the sender's own permissions.
        for (name, value) in headers {
            if name.as_str().starts_with("impersonate-")
                && str::from_utf8(value.as_bytes()).is_err()
            {
                return Err(Status::bad_request(format!(
                    "the header {name} is not UTF-8"
                )));
            }
        }
        let mut wanted = Self {
            name: text(headers, "impersonate-user")
                .unwrap_or_default()
                .to_owned(),
            uid: text(headers, "impersonate-uid")
                .unwrap_or_default()
                .to_owned(),
            groups: all(headers, "impersonate-group")
                .map(str::to_owned)
                .collect(),
            extra: BTreeMap::new(),
        };
        for (key, value) in with_prefix(headers, "impersonate-extra-") {
            wanted.extra.entry(key).or_default().push(value);
        }
        if !wanted.name.is_empty() {
            return Ok(Some(wanted));
        }
        if wanted.is_name_only() {
            return Ok(None);
        }
        Err(Status::bad_request(format!(
            "requested {} without impersonating a user name",
            wanted.parts()
        )))
    }

    fn parts(&self) -> String {
        let groups = self.groups.iter().map(|group| format!("group {group}"));
        let extra = self.extra.keys().map(|key| format!("extra {key}"));
        let uid = (!self.uid.is_empty()).then(|| format!("uid {}", self.uid));
        let all: Vec<String> = groups.chain(extra).chain(uid).collect();
        format!("[{}]", all.join(" "))
    }

    fn is_name_only(&self) -> bool {
        self.uid.is_empty() && self.groups.is_empty() && self.extra.is_empty()
    }

    fn node(&self) -> Option<&str> {
        let node = self.name.strip_prefix(well_known::NODE_USER_PREFIX)?;
        names::dns1123_subdomain(node).is_empty().then_some(node)
    }

    /// The impersonated user. In constrained modes a node gets the nodes group.
    fn user(self, narrow: bool) -> UserInfo {
        let mut groups = self.groups.clone();
        if narrow && self.node().is_some() {
            groups = vec![well_known::NODES.to_owned()];
        }
        if let (Some((namespace, _)), true) = (service_account(&self.name), groups.is_empty()) {
            groups.push(well_known::SERVICE_ACCOUNTS.to_owned());
            groups.push(format!("{}:{namespace}", well_known::SERVICE_ACCOUNTS));
        }
        let special = match self.name.as_str() {
            well_known::ANONYMOUS => well_known::UNAUTHENTICATED,
            _ => well_known::AUTHENTICATED,
        };
        let has = |wanted: &str| groups.iter().any(|group| group == wanted);
        if !has(special) && !has(well_known::UNAUTHENTICATED) {
            groups.push(special.to_owned());
        }
        UserInfo {
            username: self.name,
            uid: self.uid,
            groups,
            extra: self.extra,
        }
    }
}

fn service_account(name: &str) -> Option<(&str, &str)> {
    let account = name.strip_prefix(well_known::SERVICE_ACCOUNT_USER_PREFIX)?;
    account
        .split_once(':')
        .filter(|(_, name)| !name.contains(':'))
}

impl Mode {
    fn check(
        &self,
        wanted: &RequestedIdentity,
        request: &Attributes<'_>,
        authorizer: &dyn Authorizer,
    ) -> Result<(), Status> {
        let user = match self.name {
            // Authorize by the association with the node, not by the values of the user's extra fields.
            "associated-node" => &without_node(request.user),
            _ => request.user,
        };
        if self.verb.is_some() {
            let verb = format!("impersonate-on:{}:{}", self.name, request.verb);
            let on = Attributes {
                user,
                verb: &verb,
                ..*request
            };
            union::check(authorizer, &on)?;
        }
        let check = IdentityCheck {
            user,
            verb: self.verb.unwrap_or("impersonate"),
            narrow: self.verb.is_some(),
            authorizer,
        };
        check.name(wanted, self.name == "associated-node")?;
        if !wanted.uid.is_empty() {
            check.part(GROUP, "uids", "", &wanted.uid)?;
        }
        check.groups(&wanted.groups)?;
        check.extra(&wanted.extra)
    }
}

fn without_node(user: &UserInfo) -> UserInfo {
    let keys = user.extra.keys().cloned().collect();
    let key = "authentication.kubernetes.io/associated-node-keys".to_owned();
    UserInfo {
        extra: BTreeMap::from([(key, keys)]),
        ..user.clone()
    }
}

/// Authorizes each attribute of the requested identity.
struct IdentityCheck<'a> {
    user: &'a UserInfo,
    verb: &'a str,
    narrow: bool,
    authorizer: &'a dyn Authorizer,
}

impl IdentityCheck<'_> {
    fn attributes<'b>(&'b self, resource: ResourceAttributes<'b>) -> Attributes<'b> {
        Attributes {
            user: self.user,
            verb: self.verb,
            path: "",
            resource: Some(ResourceAttributes {
                version: "v1",
                ..resource
            }),
        }
    }

    fn part(
        &self,
        group: &str,
        resource: &str,
        subresource: &str,
        name: &str,
    ) -> Result<(), Status> {
        let attributes = self.attributes(ResourceAttributes {
            group,
            resource,
            subresource,
            name,
            ..ResourceAttributes::default()
        });
        union::check(self.authorizer, &attributes)
    }

    /// The API group of the `users` and `groups` resources.
    fn group(&self) -> &'static str {
        if self.narrow { GROUP } else { "" }
    }

    fn name(&self, wanted: &RequestedIdentity, any_node: bool) -> Result<(), Status> {
        if let Some(node) = wanted.node().filter(|_| self.narrow) {
            let node = if any_node { "*" } else { node };
            return self.part(self.group(), "nodes", "", node);
        }
        let Some((namespace, name)) = service_account(&wanted.name) else {
            return self.part(self.group(), "users", "", &wanted.name);
        };
        let attributes = self.attributes(ResourceAttributes {
            group: self.group(),
            resource: "serviceaccounts",
            namespace,
            name,
            ..ResourceAttributes::default()
        });
        union::check(self.authorizer, &attributes)
    }

    fn refuse(&self, resource: &str, name: &str, why: &str) -> Status {
        let attributes = self.attributes(ResourceAttributes {
            group: GROUP,
            resource,
            name,
            ..ResourceAttributes::default()
        });
        union::refusal(&attributes, why)
    }

    fn groups(&self, groups: &[String]) -> Result<(), Status> {
        for group in groups {
            if self.narrow && group.is_empty() {
                let why = "impersonating the empty string group is not allowed";
                return Err(self.refuse("groups", "", why));
            }
            if self.narrow && group == well_known::MASTERS {
                let why = "impersonating the system:masters group is not allowed";
                return Err(self.refuse("groups", group, why));
            }
        }
        let mut groups = groups.iter();
        groups.try_for_each(|group| self.part(self.group(), "groups", "", group))
    }

    fn extra(&self, extra: &BTreeMap<String, Vec<String>>) -> Result<(), Status> {
        for (key, values) in extra {
            if self.narrow
                && let Some(why) = fault(key, values)
            {
                return Err(self.refuse("userextras", "", &why));
            }
            let mut values = values.iter();
            values.try_for_each(|value| self.part(GROUP, "userextras", key, value))?;
        }
        Ok(())
    }
}

/// Why constrained modes reject this extra field, if they do.
fn fault(key: &str, values: &[String]) -> Option<String> {
    let (domain, path) = key.split_once('/').unwrap_or((key, ""));
    if key.is_empty() {
        return Some("impersonating the empty string key in extra is not allowed".to_owned());
    }
    if path.is_empty() || !names::dns1123_subdomain(domain).is_empty() {
        return Some(format!(
            "impersonating an invalid key in extra is not allowed: extra.key: Invalid value: {key:?}: \
             must be a domain-prefixed path (such as \"acme.io/foo\")"
        ));
    }
    if key != key.to_lowercase() {
        return Some(format!(
            "impersonating a non-lowercase key in extra is not allowed: {key:?}"
        ));
    }
    let empty = values.iter().any(String::is_empty);
    empty.then(|| "impersonating the empty string value in extra is not allowed".to_owned())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use http::HeaderValue;

    use super::*;
    use crate::auth::authorizer::Decision;

    /// Allows what is listed: verb, group and resource, name.
    struct Only(&'static [(&'static str, &'static str, &'static str)]);

    impl Authorizer for Only {
        fn authorize(&self, attributes: &Attributes<'_>) -> Decision {
            let resource = attributes.resource.unwrap_or_default();
            let what = format!("{}/{}", resource.group, resource.resource);
            let asked = (attributes.verb, what.as_str(), resource.name);
            match self.0.contains(&asked) {
                true => Decision::Allow(String::new()),
                false => Decision::NoOpinion(String::new()),
            }
        }
    }

    fn ask(
        allowed: &'static [(&'static str, &'static str, &'static str)],
        headers: &[(&'static str, &str)],
    ) -> Result<Option<(String, Option<&'static str>)>, Status> {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.append(*name, HeaderValue::from_str(value).unwrap());
        }
        let mut user = UserInfo::authenticated("system:serviceaccount:a:agent", &[]);
        user.extra
            .insert(NODE_NAME.to_owned(), vec!["n1".to_owned()]);
        let request = Attributes {
            user: &user,
            verb: "list",
            path: "",
            resource: Some(ResourceAttributes {
                resource: "pods",
                namespace: "x",
                ..ResourceAttributes::default()
            }),
        };
        let found = impersonate(&map, &request, &Only(allowed))?;
        Ok(found.map(|acting| {
            let user = acting.user;
            let name = format!("{} {}", user.username, user.groups.join(","));
            (name, acting.constraint)
        }))
    }

    const WIDE: &[(&str, &str, &str)] = &[
        ("impersonate", "/users", "carol"),
        ("impersonate", "/serviceaccounts", "b"),
        ("impersonate", "/users", "system:node:n1"),
    ];

    #[test]
    fn every_part_is_asked_for() {
        assert_eq!(ask(WIDE, &[]).unwrap(), None);
        let carol = ("impersonate-user", "carol");
        let wide = |name: &str| Some((name.to_owned(), None));
        assert_eq!(
            ask(WIDE, &[carol]).unwrap(),
            wide("carol system:authenticated")
        );
        for more in [
            "impersonate-group",
            "impersonate-uid",
            "impersonate-extra-a",
        ] {
            assert_eq!(ask(WIDE, &[carol, (more, "g")]).unwrap_err().code, 403);
            assert_eq!(ask(WIDE, &[(more, "g")]).unwrap_err().code, 400);
        }
        let account = [("impersonate-user", "system:serviceaccount:a:b")];
        let groups = "system:serviceaccounts,system:serviceaccounts:a,system:authenticated";
        let expected = format!("system:serviceaccount:a:b {groups}");
        assert_eq!(ask(WIDE, &account).unwrap(), wide(&expected));
        let node = [("impersonate-user", "system:node:n1")];
        assert_eq!(
            ask(WIDE, &node).unwrap(),
            wide("system:node:n1 system:authenticated")
        );
        let refused = ask(&[], &[carol]).unwrap_err().message;
        assert_eq!(
            refused,
            "pods is forbidden: User \"system:serviceaccount:a:agent\" cannot impersonate-on:user-info:list resource \"pods\" \
             in API group \"\" in the namespace \"x\""
        );
    }

    #[test]
    fn narrow_ways_allow_one_thing_as_one_user() {
        const USERS: &[(&str, &str, &str)] = &[
            ("impersonate-on:user-info:list", "/pods", ""),
            (
                "impersonate:user-info",
                "authentication.k8s.io/users",
                "carol",
            ),
            (
                "impersonate:user-info",
                "authentication.k8s.io/groups",
                "dev",
            ),
            (
                "impersonate:user-info",
                "authentication.k8s.io/groups",
                "system:masters",
            ),
        ];
        let carol = ("impersonate-user", "carol");
        let found = ask(USERS, &[carol, ("impersonate-group", "dev")]).unwrap();
        let name = "carol dev,system:authenticated".to_owned();
        assert_eq!(found, Some((name, Some("impersonate:user-info"))));
        assert!(ask(USERS, &[carol, ("impersonate-group", "system:masters")]).is_err());
        assert!(ask(USERS, &[("impersonate-user", "system:node:n1")]).is_err());
        const NODES: &[(&str, &str, &str)] = &[
            ("impersonate-on:associated-node:list", "/pods", ""),
            (
                "impersonate:associated-node",
                "authentication.k8s.io/nodes",
                "*",
            ),
        ];
        let found = ask(NODES, &[("impersonate-user", "system:node:n1")]).unwrap();
        let name = "system:node:n1 system:nodes,system:authenticated".to_owned();
        assert_eq!(found, Some((name, Some("impersonate:associated-node"))));
        assert!(ask(NODES, &[("impersonate-user", "system:node:n2")]).is_err());
    }
}
