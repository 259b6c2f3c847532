#![allow(clippy::unwrap_used)]

use sampan_api::Registry;
use sampan_api::deflated::Deflated;
use sampan_api::protobuf::wire::put_bytes;

use std::sync::Arc;

use super::*;

/// Every reference resolves.
fn check_references(document: &Value, root: &Value, prefix: &str) {
    match document {
        Value::Object(map) => {
            if let Some(Value::String(target)) = map.get("$ref")
                && !target.starts_with("#/parameters/")
            {
                let name = target.strip_prefix(prefix).unwrap();
                assert!(root.get(name).is_some(), "{target}");
            }
            map.values()
                .for_each(|value| check_references(value, root, prefix));
        }
        Value::Array(items) => items
            .iter()
            .for_each(|value| check_references(value, root, prefix)),
        _ => {}
    }
}

fn inflate(document: Blocks) -> Vec<u8> {
    Vec::from_iter(document.finish().iter().map(Deflated::inflate)).concat()
}

fn version_3(rows: &Snapshot, key: &str) -> Value {
    let document = document_v3(rows, key, DocumentFormat::Json).unwrap();
    let document: Value = serde_json::from_slice(&inflate(document)).unwrap();
    let schemas = &document["components"]["schemas"];
    check_references(&document, schemas, "#/components/schemas/");
    document
}

fn version_2(rows: &Snapshot, others: &[Swagger]) -> Value {
    let document = document_v2(rows, DocumentFormat::Json, others);
    let document: Value = serde_json::from_slice(&inflate(document)).unwrap();
    check_references(&document, &document["definitions"], "#/definitions/");
    document
}

#[test]
fn a_version_of_a_group() {
    let registry = Registry::builtin();
    let document = version_3(&registry.snapshot(), "apis/apps/v1");
    let schemas = &document["components"]["schemas"];
    let deployment = &schemas["io.k8s.api.apps.v1.Deployment"];
    assert_eq!(
        deployment["x-kubernetes-group-version-kind"],
        json!([{"group": "apps", "kind": "Deployment", "version": "v1"}])
    );
    let spec = &schemas["io.k8s.api.apps.v1.DeploymentSpec"];
    assert_eq!(spec["required"], json!(["selector", "template"]));
    assert_eq!(
        spec["properties"]["strategy"]["x-kubernetes-patch-strategy"],
        "retainKeys"
    );
    let path = "/apis/apps/v1/namespaces/{namespace}/deployments/{name}";
    let patch = &document["paths"][path]["patch"];
    assert_eq!(patch["x-kubernetes-action"], "patch");
    assert_eq!(patch["operationId"], "patchAppsV1NamespacedDeployment");
    assert!(patch.to_string().contains("fieldValidation"));
}

/// A new kind needs a line in the build script to get its descriptions.
#[test]
fn every_type_is_described() {
    let registry = Registry::builtin();
    let document = version_2(&registry.snapshot(), &[]);
    let types = document["definitions"].as_object().unwrap();
    let silent = |(_, ty): &(&String, &Value)| ty["description"].is_null();
    let silent: Vec<_> = types.iter().filter(silent).map(|(name, _)| name).collect();
    assert!(silent.is_empty(), "{silent:?}");
    let pod = &types["io.k8s.api.core.v1.PodSpec"];
    assert_eq!(pod["required"], json!(["containers"]));
    assert!(pod["properties"]["nodeName"]["description"].is_string());
    let port = &types["io.k8s.api.core.v1.ContainerPort"]["properties"]["protocol"];
    assert!(port["default"].is_null(), "version 2 has none");
    let ids: Vec<&Value> = document["paths"]
        .as_object()
        .unwrap()
        .values()
        .flat_map(|item| item.as_object().unwrap().values())
        .map(|operation| &operation["operationId"])
        .filter(|id| id.is_string())
        .collect();
    let distinct: std::collections::HashSet<_> = ids.iter().map(|id| id.as_str()).collect();
    assert_eq!(
        distinct.len(),
        ids.len(),
        "operations have names of their own"
    );
}

#[test]
fn all_of_the_index_is_there() {
    let registry = Registry::builtin();
    let rows = registry.snapshot();
    let index = index(&rows, &AggregationSnapshot::default());
    for (key, entry) in index["paths"].as_object().unwrap() {
        assert!(
            !version_3(&rows, key)["paths"]
                .as_object()
                .unwrap()
                .is_empty()
        );
        assert!(document_v3(&rows, key, DocumentFormat::Binary).is_some());
        let url = entry["serverRelativeURL"].as_str().unwrap();
        assert!(url.starts_with(&format!("/openapi/v3/{key}?hash=")));
    }
    assert!(document_v3(&rows, "apis/apps/v9", DocumentFormat::Json).is_none());
}

fn boats() -> Arc<Registry> {
    let schema = json!({"type": "object", "description": "A boat.", "properties": {"spec": {
        "type": "object", "properties": {"oars": {"type": "integer", "description": "How many."},
        "any": {"type": "object", "nullable": true, "properties": {"a": {"type": "string"}}}}}}});
    let mut definition = json!({"metadata": {"uid": "u"}, "spec": {"group": "sea.example", "scope": "Namespaced",
        "names": {"plural": "boats", "singular": "boat", "kind": "Boat", "listKind": "BoatList"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}]}});
    definition["status"] =
        sampan_api::custom::names::status(&definition, &[], jiff::Timestamp::UNIX_EPOCH).unwrap();
    let registry = Registry::builtin();
    registry.insert(Arc::new(
        sampan_api::custom::resource_def(&definition).unwrap(),
    ));
    Arc::new(registry)
}

#[test]
fn custom_resources() {
    let rows = boats().snapshot();
    let document = version_3(&rows, "apis/sea.example/v1");
    let schemas = &document["components"]["schemas"];
    let boat = &schemas["example.sea.v1.Boat"];
    assert_eq!(boat["description"], "A boat.");
    assert_eq!(boat["x-kubernetes-group-version-kind"][0]["kind"], "Boat");
    let text = |name: &str| boat["properties"][name]["description"].to_string();
    assert!(text("apiVersion").contains("APIVersion defines"));
    assert!(text("metadata").contains("Standard object's metadata"));
    let spec = |boat: &Value| boat["properties"]["spec"]["properties"].clone();
    assert_eq!(spec(boat)["oars"]["description"], "How many.");
    assert!(spec(boat)["any"]["properties"].is_object());
    let document = version_2(&rows, &[]);
    let boat = &document["definitions"]["example.sea.v1.Boat"];
    assert_eq!(spec(boat)["any"], json!({}));

    let boats = rows.by_kind("sea.example", "v1", "Boat").unwrap();
    let schema = &boats.custom.as_ref().unwrap().versions[0].schema;
    assert!(!schema.is_compiled(), "publishing is not a use");
}

#[test]
fn protobuf_in_blocks_equals_protobuf_in_one_piece() {
    let paths = b"path".repeat(20_000);
    let types = b"types".repeat(20_000);
    let blocks = |bytes: &[u8]| {
        let mut blocks = Blocks::default();
        blocks.write(bytes);
        blocks
    };
    let document = |flavor| binary::document(flavor, &json!({}), blocks(&paths), blocks(&types));
    let field = |number, bytes: &[u8]| {
        let mut out = Vec::new();
        put_bytes(&mut out, number, bytes);
        out
    };

    let v2 = [field(8, &paths), field(9, &types)];
    assert_eq!(inflate(document(Flavor::V2)), v2.concat());
    let v3 = [field(4, &paths), field(5, &field(1, &types))];
    assert_eq!(inflate(document(Flavor::V3)), v3.concat());
}

#[test]
fn others_are_put_in_between() {
    let registry = Registry::builtin();
    let text = json!({
        "paths": {
            "/apis/m.example/v1/boats": {"get": {"parameters": [{"$ref": "#/parameters/pretty"}],
                "responses": {"200": {"schema": {"$ref": "#/definitions/m.Boat"}}}}},
            "/healthz": {"get": {}},
        },
        "parameters": {"pretty": {"name": "theirs", "in": "query"}},
        "definitions": {
            "m.Boat": {"properties": {"metadata": {"$ref": "#/definitions/io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"},
                "sail": {"$ref": "#/definitions/m.Sail"}}},
            "m.Sail": {"type": "string"},
            "m.Unused": {"type": "string"},
            "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta": {"type": "integer"},
        },
    });
    let other = Swagger {
        prefix: "/apis/m.example/v1/".to_owned(),
        tag: String::new(),
        text: text.to_string().into(),
    };
    let document = version_2(&registry.snapshot(), &[other]);
    let boats = &document["paths"]["/apis/m.example/v1/boats"]["get"];
    assert_eq!(boats["parameters"][0]["name"], "theirs");
    assert!(document["paths"].get("/healthz").is_none());
    let types = &document["definitions"];
    assert_eq!(types["m.Sail"]["type"], "string");
    assert!(types.get("m.Unused").is_none());
    let metadata = &types["io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"];
    assert_eq!(metadata["type"], "object");
}
