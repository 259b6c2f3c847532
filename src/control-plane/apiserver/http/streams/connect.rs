//! Admission for CONNECT requests, whose options are presented as an object.

use std::sync::Arc;

use sampan_api::resource::{GroupVersionKind, Name, Target};
use sampan_api::{Status, meta};
use serde_json::{Value, json};

use crate::http::query::Query;
use crate::http::{Context, Front};
use crate::request::Connection;

enum Kind {
    Text,
    Flag,
    Texts,
    Numbers,
}

/// The option fields taken from the query. A proxy path follows the subresource instead.
const FIELDS: &[(&str, Kind)] = &[
    ("stdin", Kind::Flag),
    ("stdout", Kind::Flag),
    ("stderr", Kind::Flag),
    ("tty", Kind::Flag),
    ("container", Kind::Text),
    ("command", Kind::Texts),
    ("ports", Kind::Numbers),
];

/// The connect options after admission.
#[derive(Debug, Default)]
pub(super) struct AdmittedConnect {
    pub options: Value,
    /// The path after `/proxy`, if admission changed it.
    pub path: Option<String>,
}

/// Runs admission; a denial ends the request.
pub(super) async fn admit(
    front: &Arc<Front>,
    context: &Context,
    kind: &GroupVersionKind,
) -> Result<AdmittedConnect, Status> {
    let info = &context.info;
    let owned = |text: &str| Name::Owned(text.to_owned());
    let target = Target {
        resource: sampan_api::resource::GroupVersionResource {
            group: owned(&info.group),
            version: owned(&info.version),
            resource: owned(&info.resource),
        },
        namespace: (!info.namespace.is_empty()).then(|| info.namespace.clone()),
        name: Some(info.name.clone()),
        subresource: Some(owned(&info.subresource)),
    };
    let options = options(kind, &context.query, &info.rest);
    let path = |options: &Value| meta::text(options, &["path"]).to_owned();
    let asked = path(&options);
    let connection = Connection {
        user: context.user.clone(),
        target,
        options,
        record: context.record.clone(),
    };
    let options = front.config.pipeline.connect(connection).await?;
    let path = Some(path(&options)).filter(|path| *path != asked);
    Ok(AdmittedConnect { options, path })
}

fn options(kind: &GroupVersionKind, query: &Query, rest: &[String]) -> Value {
    let api_version = sampan_api::resource::api_version(&kind.group, &kind.version);
    let mut options = json!({"kind": kind.kind, "apiVersion": api_version});
    if kind.kind.ends_with("ProxyOptions") {
        if !rest.is_empty() {
            options["path"] = json!(format!("/{}", rest.join("/")));
        }
        return options;
    }
    for (name, form) in FIELDS {
        if query.first(name).is_none() {
            continue;
        }
        options[*name] = match form {
            Kind::Text => json!(query.first(name)),
            Kind::Flag => json!(query.flag(name)),
            Kind::Texts => json!(query.all(name).collect::<Vec<_>>()),
            Kind::Numbers => {
                let all = query.all(name).flat_map(|list| list.split(','));
                json!(all.filter_map(|one| one.parse().ok()).collect::<Vec<i64>>())
            }
        };
    }
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_an_object() {
        let kind = |kind: &'static str| GroupVersionKind {
            group: Name::Borrowed(""),
            version: Name::Borrowed("v1"),
            kind: Name::Borrowed(kind),
        };
        let query = Query::parse("command=sh&command=-c&stdin=true&container=c&odd=1");
        assert_eq!(
            options(&kind("PodExecOptions"), &query, &[]),
            json!({"kind": "PodExecOptions", "apiVersion": "v1", "command": ["sh", "-c"], "stdin": true, "container": "c"})
        );
        let rest = ["a".to_owned(), "b".to_owned()];
        assert_eq!(
            options(&kind("NodeProxyOptions"), &query, &rest)["path"],
            "/a/b"
        );
    }
}
