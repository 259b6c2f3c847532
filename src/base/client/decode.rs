//! Decodes served objects into `k8s-openapi` types.
//!
//! The API serves what Go would: a zero time, and a nil list, map or byte string inside another list or map, are `null`.
//! `k8s-openapi` refuses some of those, and an object that cannot be decoded would be invisible to every controller.

use sampan_api::schema::{self, Schema, Shape};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// Go's zero time, which it reads like `null`.
const ZERO_TIME: &str = "0001-01-01T00:00:00.000000Z";

/// Nearly every object decodes at once; only the others are parsed into a tree.
pub(crate) fn from_str<T: DeserializeOwned>(text: &str) -> Result<T, serde_json::Error> {
    serde_json::from_str(text).or_else(|error| {
        let mut object: Value = serde_json::from_str(text)?;
        fill_zero_values(schema_of(&object).ok_or(error)?, &mut object);
        serde_json::from_str(&object.to_string())
    })
}

fn schema_of(object: &Value) -> Option<&'static Schema> {
    let api_version = object["apiVersion"].as_str()?;
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    schema::of_kind(group, version, object["kind"].as_str()?)
}

fn fill_zero_values(schema: &Schema, value: &mut Value) {
    match (&schema.shape, value) {
        (Shape::Time | Shape::MicroTime, value @ Value::Null) => *value = json!(ZERO_TIME),
        (Shape::Bytes, value @ Value::Null) => *value = json!(""),
        (Shape::List(_), value @ Value::Null) => *value = json!([]),
        (Shape::Map(_), value @ Value::Null) => *value = json!({}),
        (Shape::List(list), Value::Array(items)) => {
            for item in items {
                fill_zero_values(&list.item, item);
            }
        }
        (Shape::Map(map), Value::Object(members)) => {
            for member in members.values_mut() {
                fill_zero_values(&map.value, member);
            }
        }
        (Shape::Struct(structure), Value::Object(members)) => {
            // The API does not validate the type fields of an embedded object, such as a claim template.
            if members.contains_key("metadata") {
                members.retain(|name, _| name != "apiVersion" && name != "kind");
            }
            for field in structure.fields.iter() {
                let is_time = matches!(field.schema.shape, Shape::Time | Shape::MicroTime);
                if is_time && field.required {
                    let member = members.entry(field.name.as_ref()).or_insert(Value::Null);
                    fill_zero_values(&field.schema, member);
                } else if let Some(member) = members.get_mut(field.name.as_ref())
                    && !member.is_null()
                {
                    fill_zero_values(&field.schema, member);
                }
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use k8s_openapi::api;
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom;
    use rand::{RngExt, SeedableRng};
    use sampan_api::schema::Origin;

    use super::*;
    use crate::Resource;
    use crate::cache::Meta;

    const SEEDS: u64 = 60;

    /// Any value that the API's decoder takes for this type, with a bias towards nulls and limits.
    fn arbitrary(schema: &Schema, rng: &mut StdRng, depth: u32) -> Value {
        if depth > 12 || depth > 1 && rng.random_ratio(1, 6) {
            return Value::Null;
        }
        let mut inner = |schema: &Schema| arbitrary(schema, rng, depth + 1);
        let choices = match &schema.shape {
            Shape::Struct(structure) => {
                let fields = structure.fields.iter();
                return fields
                    .map(|f| (f.name.to_string(), inner(&f.schema)))
                    .collect();
            }
            Shape::List(list) => json!([[], [inner(&list.item)], [null]]),
            Shape::Map(map) => json!([{}, {"k": inner(&map.value)}, {"k": null}]),
            Shape::String | Shape::Duration => json!(["", "a", "\u{0}\u{fffd}\""]),
            Shape::Bytes => json!(["", "YQ==", "YW\nJj"]),
            Shape::Boolean => json!([true, false]),
            Shape::Int32 => json!([0, -0.0, i32::MIN, i32::MAX]),
            Shape::Int64 => json!([0, i64::MIN, i64::MAX]),
            Shape::Double => json!([0, 1, 1e300, u64::MAX]),
            Shape::Time | Shape::MicroTime => json!([
                "0000-01-01T00:00:00.000000+01:00",
                ZERO_TIME,
                "2016-12-31T23:59:60.500000Z",
                "9999-12-31T23:59:59.999999Z"
            ]),
            Shape::Quantity => json!([0, 1.5, " 1Gi", "1e30"]),
            Shape::IntOrString => json!([0, i32::MIN, "", "1%"]),
            _ => json!([{}, {"a": [null]}]),
        };
        choices.as_array().unwrap().choose(rng).unwrap().clone()
    }

    fn check<K: Resource>() {
        let schema = schema::of_kind(K::GROUP, K::VERSION, K::KIND).unwrap();
        for seed in 0..SEEDS {
            let mut object = arbitrary(schema, &mut StdRng::seed_from_u64(seed), 0);
            object["apiVersion"] = json!(K::API_VERSION);
            object["kind"] = json!(K::KIND);
            schema.decode_from(Origin::Text, &mut object).unwrap();
            schema.forget_empty(&mut object);
            let text = object.to_string();
            let cached = Meta::parse(text.as_bytes())
                .and_then(|meta| meta.decode(text.as_bytes(), K::from_json));
            for decoded in [from_str::<K>(&text), cached] {
                // Controllers also write back what they have read.
                if let Err(error) = decoded.and_then(serde_json::to_value) {
                    panic!("{} with seed {seed}: {error}\n{text}", K::KIND);
                }
            }
        }
    }

    #[test]
    fn whatever_the_api_accepts_can_be_decoded() {
        macro_rules! check {
            ($($group:ident::$version:ident: $($kind:ident)+;)+) => {$($(check::<api::$group::$version::$kind>();)+)+};
        }
        check! {
            admissionregistration::v1: ValidatingAdmissionPolicy;
            apps::v1: ControllerRevision DaemonSet Deployment ReplicaSet StatefulSet;
            autoscaling::v2: HorizontalPodAutoscaler;
            batch::v1: CronJob Job;
            certificates::v1: CertificateSigningRequest;
            coordination::v1: Lease;
            core::v1: ConfigMap Endpoints Event LimitRange Namespace Node PersistentVolume PersistentVolumeClaim Pod
                ReplicationController ResourceQuota Secret Service ServiceAccount;
            discovery::v1: EndpointSlice;
            events::v1: Event;
            networking::v1: IPAddress Ingress IngressClass NetworkPolicy ServiceCIDR;
            node::v1: RuntimeClass;
            policy::v1: PodDisruptionBudget;
            rbac::v1: ClusterRole ClusterRoleBinding Role RoleBinding;
            resource::v1: DeviceClass DeviceTaintRule ResourceClaim ResourceClaimTemplate ResourceSlice;
            scheduling::v1: PriorityClass;
            storage::v1: CSIDriver CSINode CSIStorageCapacity StorageClass VolumeAttachment VolumeAttributesClass;
        }
    }

    #[test]
    fn a_condition_without_a_time_has_the_zero_time() {
        let condition = json!({"type": "Seen", "status": "True", "lastTransitionTime": null});
        let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"creationTimestamp": null},
            "status": {"conditions": [condition]}});
        let service: api::core::v1::Service = from_str(&service.to_string()).unwrap();
        assert_eq!(service.metadata.creation_timestamp, None);
        let condition = service.status.unwrap().conditions.unwrap().remove(0);
        assert_eq!(
            condition.last_transition_time.0.to_string(),
            "0001-01-01T00:00:00Z"
        );
    }
}
