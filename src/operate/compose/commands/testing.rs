//! Projects and plans for the tests of the commands.

#![allow(clippy::unwrap_used)]

use serde_json::Value;

use super::api::title;
use crate::model::Project;
use crate::plan::{Facts, Options, PathKind, Plan};

pub(super) const STACK: &str = "
services:
  web: {image: web, restart: always, ports: ['8080:80'], depends_on: {db: {condition: service_healthy}}}
  db: {image: db, restart: always, volumes: ['data:/data', './files:/files'], healthcheck: {test: 'true'}}
volumes: {data: {}}
";

/// The project `app` in `/srv/app` on the node `pi`.
pub(super) fn planned(yaml: &str) -> (Project, Plan) {
    planned_with(yaml, Facts::default())
}

pub(super) fn planned_with(yaml: &str, mut facts: Facts) -> (Project, Plan) {
    let project = crate::load::from_text(yaml, &[]).unwrap().project;
    let options = Options {
        home_node: Some("pi".to_owned()),
        ..Options::default()
    };
    facts
        .paths
        .insert("/srv/app/files".into(), PathKind::Directory);
    let plan = crate::convert::convert(&project, &options, &facts).unwrap();
    (project, plan)
}

/// What `Session::live_objects` finds after `up`.
pub(super) fn deployed(yaml: &str) -> Vec<Value> {
    let mut plan = planned(yaml).1;
    plan.claims.clear();
    plan.objects().skip(1).cloned().collect()
}

pub(super) fn titles(objects: &[&Value]) -> Vec<String> {
    objects.iter().copied().map(title).collect()
}
