//! Diagnoses each object of an overview. One whose rules have had all their facts is not diagnosed again.

use serde_json::Value;

use super::{cluster, conclude, examine, objects_in};
use crate::facts::Query;
use crate::json::Json as _;
use crate::kind::{Kind, Subject};
use crate::reader::{Need, Omissions, Pending, Reader};
use crate::report::Diagnosis;

/// The rules of nearly every object read these lists. Requested first, each replaces a request for every namespace.
const SHARED_LISTS: [Kind; 3] = [Kind::Pod, Kind::ReplicaSet, Kind::EndpointSlice];

/// An object's diagnosis, and what it leaves out.
pub(crate) type Examination = (Diagnosis, Omissions);

/// What the diagnoses leave out becomes the reader's.
pub(super) fn diagnose_all(reader: &Reader<'_>, namespace: &str) -> Vec<Diagnosis> {
    let mut has_shared_lists = true;
    for kind in SHARED_LISTS.into_iter().filter(|_| namespace.is_empty()) {
        let list = reader.fact(&Query::List(kind, String::new()), Need::Detail);
        has_shared_lists &= list.is_ok();
    }

    let serving_pending = Pending::default();
    let serving = Reader::new(reader.facts, &serving_pending, namespace);
    serving.apply(cluster::SERVING, &Value::Null);

    let mut diagnoses = Vec::new();
    for (kind, object) in objects_in(reader, namespace) {
        // The kubelets are asked while the lists arrive.
        if !has_shared_lists && kind != Kind::Node {
            continue;
        }
        let (diagnosis, omissions) = reader.once(&reader.facts.examinations, object, |pending| {
            let own = serving.continued(pending, object.namespace());
            let finding = examine(&own, kind, object);
            let omissions = own.omissions();
            (conclude(own, Subject::of(kind, object), finding), omissions)
        });
        reader.inherit(omissions);
        diagnoses.push(diagnosis);
    }
    diagnoses
}
