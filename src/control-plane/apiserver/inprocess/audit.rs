//! Audit records for requests of in-process components.

use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::stream;
use jiff::Timestamp;
use sampan_api::{Status, UserInfo};
use sampan_client::https::render;
use sampan_client::{Request, WatchStream};

use crate::audit::event::ResponseStatus;
use crate::audit::policy::{Level, Stage};
use crate::audit::{Auditor, Record, RequestMetadata};
use crate::request::{Attributes, Reply, ResourceAttributes};
use crate::uid::new_uid;

/// Begins the audit record of an in-process request.
pub(super) fn begin(
    auditor: &Arc<Auditor>,
    user: &Arc<UserInfo>,
    request: &Request,
    agent: &str,
) -> Record {
    let target = &request.target;
    let attributes = Attributes {
        user,
        verb: request.verb.as_str(),
        path: "",
        resource: Some(ResourceAttributes {
            group: &target.resource.group,
            version: &target.resource.version,
            resource: &target.resource.resource,
            subresource: target.subresource.as_deref().unwrap_or_default(),
            namespace: target.scope(),
            name: target.name.as_deref().unwrap_or_default(),
            label_selector: "",
            field_selector: request
                .options
                .field_selector
                .as_deref()
                .unwrap_or_default(),
        }),
    };
    let path = render::path(target);
    let received = RequestMetadata {
        at: Timestamp::now(),
        audit_id: &new_uid(),
        uri: &format!("{path}{}", render::query(&request.options)),
        source_ips: vec!["127.0.0.1".to_owned()],
        user_agent: agent,
    };
    auditor.begin(user, &attributes, received)
}

/// Audits a reply. A watch holds its record until it ends.
pub(super) async fn answered(
    record: Record,
    answer: Result<Reply, Status>,
) -> Result<Reply, Status> {
    match &answer {
        Ok(Reply::Object { code, object, .. }) => {
            record.response_status(ResponseStatus::of_code(*code));
            record.response_object(object);
        }
        Ok(Reply::List {
            kind,
            api_version,
            list,
            ..
        }) => {
            record.response_status(ResponseStatus::of_code(200));
            if record.level() == Level::RequestResponse {
                record.response_object(&super::render(kind, api_version, list));
            }
        }
        Ok(Reply::Watch(_)) => record.response_status(ResponseStatus::of_code(200)),
        Err(status) => record.refused(status),
    }
    match answer {
        Ok(Reply::Watch(events)) => {
            record.started();
            Ok(Reply::Watch(holding(events, record)))
        }
        answer => {
            record.end(Stage::ResponseComplete).await;
            answer
        }
    }
}

fn holding(events: WatchStream, record: Record) -> WatchStream {
    let next = |(mut events, record): (WatchStream, Record)| async move {
        let event = events.next().await?;
        Some((event, (events, record)))
    };
    stream::unfold((events, record), next).boxed()
}
