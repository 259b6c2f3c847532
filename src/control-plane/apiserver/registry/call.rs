//! The state of one request in the registry: user, target, resource definition, version and time.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, MutexGuard};
use sampan_api::registry::ServedVersion;
use sampan_api::schema::{EmptyFields, Schema, SchemaRef};
use sampan_api::strategy::Context;
use sampan_api::{FieldSelector, Options, ResourceDef, Status, Target, UserInfo, Verb};
use sampan_client::Body;
use sampan_store::Term;
use tokio::time::Instant;

use super::cache::Bucket;
use super::hooks::Rider;
use super::server::ApiServer;
use crate::audit::Record;
use crate::limits::MAX_TIMEOUT;
use crate::request::{self, ApiRequest, Attributes, Decision, ResourceAttributes, enforced};

pub struct Call {
    pub server: ApiServer,
    pub user: Arc<UserInfo>,
    pub user_agent: String,
    pub verb: Verb,
    pub target: Target,
    pub options: Options,
    pub body: Body,
    pub strict_errors: Vec<String>,
    pub record: Record,
    pub def: Arc<ResourceDef>,
    /// The API version of the request.
    pub version: ServedVersion,
    /// The schema of that version, once it is needed.
    schema: OnceLock<Option<SchemaRef>>,
    pub now: jiff::Timestamp,
    /// When the request times out.
    pub deadline: Instant,
    pub warnings: Warnings,
    /// Additions to the transaction of the current write.
    pub riders: Vec<Box<dyn Rider>>,
    pub fence: Option<Term>,
    /// The empty lists and maps in the body.
    pub empties: EmptyFields,
    /// Whether the request that caused this one has already passed admission.
    pub admitted: bool,
}

/// Texts for `Warning` headers. Shared, so that the caller can also attach them to an error.
#[derive(Debug, Clone, Default)]
pub struct Warnings(Arc<Mutex<Vec<String>>>);

impl Warnings {
    /// More than fit in the headers.
    const MAX: usize = 512;

    fn list(&self) -> MutexGuard<'_, Vec<String>> {
        self.0.lock()
    }

    /// Adds warnings, skipping duplicates.
    pub fn extend(&self, texts: impl IntoIterator<Item = String>) {
        let mut list = self.list();
        for text in texts {
            if list.len() < Self::MAX && !list.contains(&text) {
                list.push(text);
            }
        }
    }

    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut *self.list())
    }
}

impl Call {
    pub fn new(
        server: ApiServer,
        request: ApiRequest,
        def: Arc<ResourceDef>,
        version: ServedVersion,
    ) -> Self {
        Self {
            now: server.core().now(),
            deadline: Instant::now() + MAX_TIMEOUT,
            server,
            user: request.user,
            user_agent: request.user_agent,
            verb: request.request.verb,
            target: request.request.target,
            options: request.request.options,
            body: request.request.body,
            strict_errors: request.strict_errors,
            record: request.record,
            fence: request.fence,
            def,
            version,
            schema: OnceLock::new(),
            warnings: Warnings::default(),
            riders: Vec::new(),
            empties: EmptyFields::default(),
            admitted: false,
        }
    }

    /// A copy of the call without its body, for one object of a collection.
    pub fn without_body(&self) -> Self {
        Self {
            server: self.server.clone(),
            user: self.user.clone(),
            user_agent: self.user_agent.clone(),
            verb: self.verb,
            target: self.target.clone(),
            options: self.options.clone(),
            body: Body::None,
            strict_errors: Vec::new(),
            record: self.record.clone(),
            fence: self.fence,
            def: self.def.clone(),
            version: self.version.clone(),
            schema: self.schema.clone(),
            now: self.now,
            deadline: self.deadline,
            warnings: self.warnings.clone(),
            riders: Vec::new(),
            empties: self.empties.clone(),
            admitted: self.admitted,
        }
    }

    /// The schema of the request's version; `None` if it preserves all fields.
    pub fn schema(&self) -> Option<&Schema> {
        self.schema
            .get_or_init(|| self.def.schema(&self.version))
            .as_deref()
    }

    pub fn bucket(&self) -> Arc<Bucket> {
        self.server.core().cache.bucket(&self.def)
    }

    pub fn name(&self) -> &str {
        self.target.name.as_deref().unwrap_or_default()
    }

    /// Empty for cluster-scoped resources and for requests across all namespaces.
    pub fn namespace(&self) -> &str {
        self.target.namespace.as_deref().unwrap_or_default()
    }

    /// The namespace an object must have.
    pub fn object_namespace(&self) -> &str {
        if self.def.is_namespaced() {
            self.namespace()
        } else {
            ""
        }
    }

    pub fn subresource(&self) -> &str {
        self.target.subresource.as_deref().unwrap_or_default()
    }

    pub fn key(&self, name: &str) -> String {
        self.def.key(self.target.namespace.as_deref(), name)
    }

    pub fn context(&self) -> Context<'_> {
        Context {
            def: &self.def,
            group: &self.version.group,
            subresource: self.target.subresource.as_deref().unwrap_or_default(),
            user: Some(&self.user),
            now: self.now,
            empties: &self.empties,
        }
    }

    /// The request's group, as used in messages.
    pub fn group(&self) -> &str {
        &self.version.group
    }

    pub fn not_found(&self, name: &str) -> Status {
        Status::not_found(self.group(), &self.def.plural, name)
    }

    pub fn already_exists(&self, name: &str) -> Status {
        Status::already_exists(self.group(), &self.def.plural, name)
    }

    pub fn conflict(&self, name: &str, why: &str) -> Status {
        Status::conflict(self.group(), &self.def.plural, name, why)
    }

    /// The explicit field manager, or else the program name from the user agent.
    pub fn manager(&self) -> &str {
        match self.options.field_manager.as_deref() {
            Some(manager) if !manager.is_empty() => manager,
            _ => program(&self.user_agent),
        }
    }

    pub fn authorize(&self, verb: &str) -> Result<(), Status> {
        authorize(&self.server, &self.user, verb, &self.target, &self.options)
    }
}

pub fn authorize(
    server: &ApiServer,
    user: &UserInfo,
    verb: &str,
    target: &Target,
    options: &Options,
) -> Result<(), Status> {
    let name = name_of(verb, target, options);
    let attributes = attributes(user, verb, target, options, &name);
    let decision = server.authorizer().authorize(&attributes);
    result(user, verb, target, options, decision)
}

/// The name to authorize. A field selector for one name counts as a request for that object.
fn name_of<'a>(verb: &str, target: &'a Target, options: &Options) -> Cow<'a, str> {
    let selected = || match verb {
        "list" | "watch" | "deletecollection" => {
            let selector = FieldSelector::parse(options.field_selector.as_deref()?).ok()?;
            selector.exact("metadata.name").map(str::to_owned)
        }
        _ => None,
    };
    match &target.name {
        Some(name) => Cow::Borrowed(name),
        None => Cow::Owned(selected().unwrap_or_default()),
    }
}

/// Authorizes a request, awaiting remote authorizers.
pub async fn decide(
    server: &ApiServer,
    user: &UserInfo,
    verb: &str,
    target: &Target,
    options: &Options,
) -> Decision {
    let name = name_of(verb, target, options);
    let attributes = attributes(user, verb, target, options, &name);
    request::decide(server.authorizer(), &attributes).await
}

fn attributes<'a>(
    user: &'a UserInfo,
    verb: &'a str,
    target: &'a Target,
    options: &'a Options,
    name: &'a str,
) -> Attributes<'a> {
    Attributes {
        user,
        verb,
        path: "",
        resource: Some(ResourceAttributes {
            group: &target.resource.group,
            version: &target.resource.version,
            resource: &target.resource.resource,
            subresource: target.subresource.as_deref().unwrap_or_default(),
            namespace: target.scope(),
            name,
            label_selector: enforced(verb, options.label_selector.as_deref()),
            field_selector: enforced(verb, options.field_selector.as_deref()),
        }),
    }
}

/// Converts a denial to a Forbidden status.
pub fn result(
    user: &UserInfo,
    verb: &str,
    target: &Target,
    options: &Options,
    decision: Decision,
) -> Result<(), Status> {
    let why = match decision {
        Decision::Allow(_) => return Ok(()),
        Decision::Deny(why) | Decision::NoOpinion(why) => why,
    };
    let resource = match target.subresource.as_deref().unwrap_or_default() {
        "" => target.resource.resource.to_string(),
        sub => format!("{}/{sub}", target.resource.resource),
    };
    let place = match target.scope() {
        "" => "at the cluster scope".to_owned(),
        namespace => format!("in the namespace {namespace:?}"),
    };
    let mut text = format!(
        "User {:?} cannot {verb} resource {resource:?} in API group {:?} {place}",
        user.username, &*target.resource.group
    );
    if !why.is_empty() {
        text = format!("{text}: {why}");
    }
    Err(Status::forbidden(
        &target.resource.group,
        &target.resource.resource,
        &name_of(verb, target, options),
        &text,
    ))
}

/// The user agent's program name, truncated to a valid field manager.
fn program(user_agent: &str) -> &str {
    const MAX_BYTES: usize = 128;
    let mut words = user_agent.split(|c: char| c == '/' || c.is_control());
    match words.next().unwrap_or_default() {
        "" => "unknown",
        name => &name[..name.floor_char_boundary(MAX_BYTES)],
    }
}

#[cfg(test)]
mod tests {
    use super::program;

    #[test]
    fn any_user_agent_gives_a_valid_field_manager() {
        assert_eq!(program("kubectl/v1.36.2 (linux)"), "kubectl");
        assert_eq!(program("tool\t1"), "tool");
        assert_eq!(program("/1"), "unknown");
        assert_eq!(program(&"a".repeat(200)), "a".repeat(128));
    }
}
