//! Adds the body of a request to its audit record.

use sampan_api::{ResourceDef, Verb};
use sampan_client::Body;

use super::codec;
use crate::audit::policy::Level;
use crate::request::ApiRequest;

/// The type of a deletion's body in upstream's audit log.
const DELETE_OPTIONS: [(&str, &str); 2] = [
    ("kind", "DeleteOptions"),
    ("apiVersion", "meta.k8s.io/__internal"),
];

/// Records the body, once the request's resource has been resolved.
pub(super) fn record_body(request: &ApiRequest, def: &ResourceDef) {
    let record = &request.record;
    if record.level() == Level::None {
        return;
    }
    match &request.request.body {
        Body::None => {}
        Body::Object(object) => {
            let writes = matches!(request.request.verb, Verb::Create | Verb::Update);
            if writes {
                record.sends(object);
            }
            let whole = writes && request.request.target.subresource.is_none();
            record.request_object(|| {
                let mut shown = object.clone();
                if whole {
                    codec::default(def, &mut shown);
                    codec::fill(def, &mut shown);
                } else if !writes {
                    for (key, value) in DELETE_OPTIONS {
                        shown[key] = value.into();
                    }
                }
                shown
            });
        }
        Body::Patch(_, patch) => record.request_object(|| patch.clone()),
    }
}
