//! The union of several authorizers, and the Forbidden message.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use parking_lot::RwLock;
use sampan_api::Status;
use sampan_api::status::Details;
use sampan_api::user::well_known;

use crate::auth::authorizer::{self, Attributes, Authorizer, Decision};

/// Members of `system:masters` may do everything, whatever the roles say.
pub struct Masters;

impl Authorizer for Masters {
    fn authorize(&self, attributes: &Attributes<'_>) -> Decision {
        if attributes.user.in_group(well_known::MASTERS) {
            Decision::Allow(String::new())
        } else {
            Decision::NoOpinion(String::new())
        }
    }
}

/// Returns the same decision for every request.
pub struct Always(Decision);

impl Always {
    pub fn allowed() -> Self {
        Self(Decision::Allow(String::new()))
    }

    pub fn forbidden() -> Self {
        Self(Decision::NoOpinion("Everything is forbidden.".to_owned()))
    }
}

impl Authorizer for Always {
    fn authorize(&self, _: &Attributes<'_>) -> Decision {
        self.0.clone()
    }
}

/// Tries each authorizer in order; the first that has an opinion decides.
pub struct Union(pub Vec<Arc<dyn Authorizer>>);

/// The reasons of the authorizers that had no opinion.
#[derive(Default)]
struct Reasons(Vec<String>);

impl Reasons {
    /// Returns an allow or deny decision; records the reason of any other.
    fn hear(&mut self, decision: Decision) -> Option<Decision> {
        match decision {
            Decision::NoOpinion(reason) => {
                self.0
                    .extend(Some(reason).filter(|reason| !reason.is_empty()));
                None
            }
            decided => Some(decided),
        }
    }

    fn no_opinion(self) -> Decision {
        Decision::NoOpinion(self.0.join("\n"))
    }
}

impl Authorizer for Union {
    fn authorize(&self, attributes: &Attributes<'_>) -> Decision {
        let mut reasons = Reasons::default();
        let mut all = self.0.iter();
        let decided = all.find_map(|one| reasons.hear(one.authorize(attributes)));
        decided.unwrap_or_else(|| reasons.no_opinion())
    }

    fn ask<'a>(&'a self, attributes: &'a Attributes<'a>) -> Option<BoxFuture<'a, Decision>> {
        let asks = self.0.iter().any(|one| one.ask(attributes).is_some());
        asks.then(|| {
            let answer = async {
                let mut reasons = Reasons::default();
                for one in &self.0 {
                    let decision = authorizer::decide(&**one, attributes).await;
                    if let Some(decided) = reasons.hear(decision) {
                        return decided;
                    }
                }
                reasons.no_opinion()
            };
            Box::pin(answer) as BoxFuture<'a, Decision>
        })
    }
}

/// An authorizer chain that can be replaced at runtime.
pub struct ReloadableAuthorizer(RwLock<Arc<Union>>);

impl ReloadableAuthorizer {
    pub fn new(union: Union) -> Self {
        Self(RwLock::new(Arc::new(union)))
    }

    pub fn replace(&self, union: Union) {
        *self.0.write() = Arc::new(union);
    }

    fn current(&self) -> Arc<Union> {
        Arc::clone(&self.0.read())
    }
}

impl Authorizer for ReloadableAuthorizer {
    fn authorize(&self, attributes: &Attributes<'_>) -> Decision {
        self.current().authorize(attributes)
    }

    fn ask<'a>(&'a self, attributes: &'a Attributes<'a>) -> Option<BoxFuture<'a, Decision>> {
        let current = self.current();
        let asks = current.ask(attributes).is_some();
        asks.then(|| {
            let answer = async move { authorizer::decide(&*current, attributes).await };
            Box::pin(answer) as BoxFuture<'a, Decision>
        })
    }
}

/// Returns a Forbidden status unless the request is allowed.
pub fn check(authorizer: &dyn Authorizer, attributes: &Attributes<'_>) -> Result<(), Status> {
    result(attributes, authorizer.authorize(attributes))
}

/// Like [`check`], for a decision that has already been made.
pub fn result(attributes: &Attributes<'_>, decision: Decision) -> Result<(), Status> {
    match decision {
        Decision::Allow(_) => Ok(()),
        Decision::Deny(reason) | Decision::NoOpinion(reason) => Err(refusal(attributes, &reason)),
    }
}

/// The Forbidden status for a denied request.
pub fn refusal(attributes: &Attributes<'_>, reason: &str) -> Status {
    let mut why = sentence(attributes);
    if !reason.is_empty() {
        why.push_str(": ");
        why.push_str(reason);
    }
    match &attributes.resource {
        Some(resource) if !resource.resource.is_empty() => {
            Status::forbidden(resource.group, resource.resource, resource.name, &why)
        }
        _ => Status::new(sampan_api::Reason::Forbidden, format!("forbidden: {why}"))
            .with_details(Details::default()),
    }
}

fn sentence(attributes: &Attributes<'_>) -> String {
    let user = &attributes.user.username;
    let verb = attributes.verb;
    let Some(resource) = &attributes.resource else {
        return format!("User {user:?} cannot {verb} path {:?}", attributes.path);
    };
    let mut what = resource.resource.to_owned();
    if !resource.subresource.is_empty() {
        what = format!("{what}/{}", resource.subresource);
    }
    let place = if resource.namespace.is_empty() {
        "at the cluster scope".to_owned()
    } else {
        format!("in the namespace {:?}", resource.namespace)
    };
    format!(
        "User {user:?} cannot {verb} resource {what:?} in API group {:?} {place}",
        resource.group
    )
}

#[cfg(test)]
mod tests {
    use sampan_api::UserInfo;

    use super::*;
    use crate::auth::authorizer::ResourceAttributes;

    #[test]
    fn refusals_are_worded_like_upstream() {
        let user = UserInfo::authenticated("alice", &[]);
        let mut attributes = Attributes {
            user: &user,
            verb: "get",
            resource: None,
            path: "/metrics",
        };
        assert_eq!(
            refusal(&attributes, "").message,
            "forbidden: User \"alice\" cannot get path \"/metrics\""
        );
        attributes.resource = Some(ResourceAttributes {
            group: "apps",
            resource: "deployments",
            subresource: "scale",
            namespace: "x",
            name: "d",
            ..ResourceAttributes::default()
        });
        assert_eq!(
            refusal(&attributes, "no").message,
            "deployments.apps \"d\" is forbidden: User \"alice\" cannot get resource \
             \"deployments/scale\" in API group \"apps\" in the namespace \"x\": no"
        );
    }
}
