//! Converts a project to Kubernetes objects. Pure.
//!
//! The services are grouped into Pods. Their storage, routes and ports are decided next, since these say where a Pod
//! may run. The objects are written last. Only an exceeded limit ends this early, so that all other refusals are reported at once.

mod binds;
mod container;
mod context;
mod groups;
mod health;
mod hosts;
mod keys;
mod limits;
mod mounts;
pub mod names;
pub(crate) mod networks;
mod placement;
mod ports;
mod render;
mod resolver;
mod secrets;
mod security;
mod storage;
mod tasks;
#[cfg(test)]
mod tests;
mod traefik;
mod volumes;
mod vpn;
mod workload;

pub use self::binds::claim_name as claim_of_directory;

use std::collections::BTreeSet;

use sampan_types::keys::COMPOSE_NAME;
use serde_json::json;

use self::context::Context;
use self::storage::Storage;
use self::workload::Draft;
use crate::diagnostic::Diagnostic;
use crate::model::Project;
use crate::plan::{Facts, Options, PathQuery, Plan};

pub use self::render::render;

/// Returns the objects of a project, or every reason why it is refused.
pub fn convert(
    project: &Project,
    options: &Options,
    facts: &Facts,
) -> Result<Plan, Vec<Diagnostic>> {
    let context = Context::new(project, options, facts);
    if !limits::check(&context) {
        return context.conclude(Plan::default());
    }
    keys::check(&context);
    warn_of_images(&context);

    let mut drafts = Vec::from_iter(
        groups::in_dependency_order(&context)
            .into_iter()
            .map(Draft::new),
    );
    let mut storage = Storage::new(&context);
    let shared = traefik::add_routes(&context, &mut drafts);
    hosts::add_routes(&context, &mut drafts);
    for draft in &mut drafts {
        storage.add_volumes(draft);
        ports::publish(draft);
        vpn::warn_of_firewall(&draft.group);
    }
    ports::check_conflicts(&drafts);
    placement::pin(&context, &mut drafts, &mut storage);

    let mut namespace_object = context.cluster_object("Namespace", &context.namespace);
    namespace_object["metadata"]["annotations"] = json!({COMPOSE_NAME: project.name});
    let plan = Plan {
        namespace: context.namespace.clone(),
        namespace_object,
        policies: networks::policies(&context, &drafts),
        claims: storage.claims.into_values().collect(),
        left_out: storage.left_out.into_values().collect(),
        shared,
        unread_settings: traefik::unread_settings(&context),
        workloads: drafts.into_iter().map(Draft::finish).collect(),
        replaced: context
            .replaced()
            .map(|service| service.name.to_owned())
            .collect(),
        ..Plan::default()
    };
    check_names(&context, &plan);
    context.conclude(plan)
}

/// Returns the images of the services that will run.
pub fn images(project: &Project) -> BTreeSet<String> {
    let running = project
        .services
        .values()
        .filter(|service| !traefik::is_proxy(service));
    running
        .filter_map(|service| service.image.clone())
        .collect()
}

/// Returns the host paths on which the conversion depends.
pub fn host_paths(project: &Project, options: &Options) -> Vec<PathQuery> {
    let facts = Facts::default();
    let context = Context::new(project, options, &facts);
    if !limits::check(&context) {
        return Vec::new();
    }
    let binds = binds::all(&context);

    let sources = project.secrets.values().chain(project.configs.values());
    let mut copied = BTreeSet::from_iter(sources.filter_map(|source| source.file.clone()));
    copied.extend(context.replaced().filter_map(traefik::configuration_file));
    let copyable = binds
        .iter()
        .filter(|bind| bind.may_be_copied(&context, &binds));
    copied.extend(copyable.map(|bind| bind.path.clone()));

    let paths = BTreeSet::from_iter(binds.iter().map(|bind| &bind.path).chain(&copied));
    let queries = paths.into_iter().map(|path| PathQuery {
        path: path.clone(),
        needs_content: copied.contains(path),
    });
    queries.collect()
}

fn warn_of_images(context: &Context) {
    let unseen = context
        .services()
        .filter(|service| service.image_facts().is_none());
    let unseen = Vec::from_iter(unseen.map(|service| service.name)).join(", ");
    if !unseen.is_empty() {
        context.warn(&[], format!("the images of {unseen} were not inspected: their VOLUME gets no claim, and their HEALTHCHECK no probe"));
    }
}

/// Refuses two objects of one name, which a service that is named like another's generated name would cause.
fn check_names(context: &Context, plan: &Plan) {
    let mut seen = BTreeSet::new();
    for (kind, name) in plan.objects().map(context::identity) {
        if !seen.insert((kind.clone(), name.clone())) {
            context.refuse(
                &["services"],
                format!("two objects would be the {kind} {name}; rename one"),
            );
        }
    }
}
