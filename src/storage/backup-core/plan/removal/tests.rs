#![allow(clippy::unwrap_used)]

use sampan_volumes::local_storage::PROVISIONED_BY;
use serde_json::json;

use super::*;

/// An object of namespace `home`, unless its kind has none. Its UID is its title.
fn object(kind: &str, name: &str, spec: Value) -> Value {
    let version = match kind {
        "Deployment" | "StatefulSet" => "apps/v1",
        "CustomResourceDefinition" => "apiextensions.k8s.io/v1",
        "Ingress" | "NetworkPolicy" | "HelmChart" | "ClusterRole" => "other.test/v1",
        _ => "v1",
    };
    let mut metadata = json!({"name": name, "uid": format!("{kind} {name}")});
    if ![
        VOLUME,
        "Namespace",
        "ClusterRole",
        "CustomResourceDefinition",
    ]
    .contains(&kind)
    {
        metadata["namespace"] = "home".into();
    }
    json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec})
}

fn annotated(mut object: Value, key: &str, value: &str) -> Value {
    object["metadata"]["annotations"][key] = value.into();
    object
}

fn released(object: Value) -> Value {
    let object = annotated(object, "meta.helm.sh/release-name", "wiki");
    annotated(object, "meta.helm.sh/release-namespace", "home")
}

fn deployment(name: &str, volumes: Value) -> Value {
    let template = json!({"metadata": {"labels": {"app": name}}, "spec": {"volumes": volumes}});
    object("Deployment", name, json!({"template": template}))
}

fn mounts(claims: &[&str]) -> Value {
    let volumes = claims.iter();
    Value::from_iter(volumes.map(|name| json!({"persistentVolumeClaim": {"claimName": name}})))
}

/// A claim with its `local-path` volume.
fn volume(name: &str) -> [Value; 2] {
    let spec = json!({"persistentVolumeReclaimPolicy": "Delete", "local": {"path": "/v"}, "claimRef": {"namespace": "home", "name": name}});
    let volume = annotated(object(VOLUME, name, spec), keys::VOLUME_NODE, "pi");
    [
        object(CLAIM, name, json!({"volumeName": name})),
        annotated(volume, PROVISIONED_BY, keys::LOCAL_PATH_PROVISIONER),
    ]
}

fn cluster(objects: &[Value]) -> StoredCluster {
    let keyed = objects.iter().map(|object| {
        let plural = object.text("kind").to_lowercase() + "s";
        let key = format!("/registry/core/{plural}/{}", object.name());
        (key, object.clone())
    });
    StoredCluster::of(keyed.collect())
}

fn plan(objects: &[Value], name: &str) -> Result<RemovalPlan, RemovalError> {
    let cluster = cluster(objects);
    cluster.plan(&cluster.find_app(name, "").unwrap().app, &BTreeMap::new())
}

fn deleted(plan: &RemovalPlan) -> String {
    Vec::from_iter(plan.deleted.iter().map(|(_, object)| object.title())).join(", ")
}

#[test]
fn the_plan_does_not_depend_on_which_object_was_written_last() {
    for names in [["db", "web"], ["web", "db"]] {
        let objects = names.map(|name| released(deployment(name, json!([]))));
        assert_eq!(
            deleted(&plan(&objects, "wiki").unwrap()),
            "Deployment db, Deployment web"
        );
    }
}

#[test]
fn a_claim_goes_only_if_its_data_goes_to_the_trash() {
    let names = [
        "plain",
        "opted-out",
        "retained",
        "foreign",
        "lost",
        "kept",
        "shared",
    ];
    let mut objects = Vec::from_iter(names.into_iter().flat_map(volume));
    objects[3]["metadata"]["annotations"][keys::TRASH] = "false".into();
    objects[5]["spec"]["persistentVolumeReclaimPolicy"] = "Retain".into();
    objects[7]["metadata"]["annotations"][PROVISIONED_BY] = "nfs.test".into();
    objects[8]["spec"]["volumeName"] = "missing".into();
    objects[10]["metadata"]["annotations"]["helm.sh/resource-policy"] = "keep".into();
    objects.push(deployment("web", mounts(&names)));
    objects.push(deployment("other", mounts(&["shared"])));

    let planned = plan(&objects, "web").unwrap();
    assert_eq!(
        deleted(&planned),
        "Deployment web, PersistentVolumeClaim plain"
    );
    assert_eq!(
        planned.claims,
        [("plain".to_owned(), Disposal::Trash)].into()
    );
    assert_eq!(planned.kept.len(), 6);
    assert_eq!(
        planned.kept["PersistentVolumeClaim shared"],
        "Deployment/other in namespace home uses it"
    );

    let by_path = [("plain".to_owned(), "project files".to_owned())].into();
    let planned = cluster(&objects).plan(&planned.app.app, &by_path).unwrap();
    assert_eq!(deleted(&planned), "Deployment web");

    objects[2]["metadata"]["ownerReferences"] =
        json!([{"uid": "Deployment web", "controller": true}]);
    assert!(matches!(
        plan(&objects, "web"),
        Err(RemovalError::GoesWithOwner { .. })
    ));
}

#[test]
fn a_release_leaves_its_crds_and_what_others_use_and_names_its_installers() {
    let own = [
        deployment("web", json!([])),
        object("Secret", "own", json!({})),
        object("Secret", "shared", json!({})),
        object("ClusterRole", "reader", json!({})),
        object("CustomResourceDefinition", "pages", json!({})),
    ];
    let mut objects = Vec::from(own.map(released));
    objects[0]["metadata"]["annotations"]["argocd.argoproj.io/tracking-id"] = "pages:x".into();
    let mut record = object("Secret", "sh.helm.release.v1.wiki.v1", json!({}));
    record["type"] = "helm.sh/release.v1".into();
    record["metadata"]["labels"] = json!({"name": "wiki"});
    let mut inventory = object("ConfigMap", "manifests-pi", json!({}));
    inventory["metadata"]["namespace"] = "kube-system".into();
    inventory["metadata"]["labels"] = json!({keys::MANIFESTS: "inventory"});
    inventory["data"]["objects.json"] =
        r#"[[{}, {"file": "wiki.yaml", "uid": "HelmChart wiki"}]]"#.into();
    objects.extend([
        record,
        inventory,
        object("HelmChart", "wiki", json!({})),
        deployment("other", json!([{"secret": {"secretName": "shared"}}])),
    ]);

    let planned = plan(&objects, "wiki").unwrap();
    assert_eq!(
        deleted(&planned),
        "Deployment web, ClusterRole reader, Secret own, Secret sh.helm.release.v1.wiki.v1"
    );
    assert_eq!(
        Vec::from_iter(planned.kept.keys()),
        ["CustomResourceDefinition pages", "Secret shared"]
    );
    let installers = String::from_iter(planned.installers);
    for name in [
        "argocd app set pages",
        "HelmChart wiki",
        "wiki.yaml on server pi",
    ] {
        assert!(installers.contains(name), "{installers}");
    }
}

#[test]
fn a_workload_takes_along_only_the_routes_that_lead_nowhere_else() {
    let service =
        |name: &str, app: &str| object("Service", name, json!({"selector": {"app": app}}));
    let ingress = |name: &str, services: &[&str]| {
        let paths = services
            .iter()
            .map(|name| json!({"backend": {"service": {"name": name}}}));
        object(
            "Ingress",
            name,
            json!({"rules": [{"http": {"paths": Vec::from_iter(paths)}}]}),
        )
    };
    let objects = [
        deployment("web", json!([{"configMap": {"name": "settings"}}])),
        deployment("other", json!([])),
        object("ConfigMap", "settings", json!({})),
        service("web", "web"),
        service("api", "web"),
        service("other", "other"),
        ingress("own", &["web"]),
        ingress("both", &["api", "other"]),
    ];
    let planned = plan(&objects, "web").unwrap();
    assert_eq!(
        deleted(&planned),
        "Deployment web, Service web, Ingress own"
    );
    assert_eq!(
        Vec::from_iter(planned.kept.keys()),
        ["ConfigMap settings", "Service api"]
    );
}

#[test]
fn a_project_takes_its_namespace_only_if_that_has_nothing_else() {
    let bind =
        json!({"persistentVolumeReclaimPolicy": "Retain", "hostPath": {"path": "/srv/data"}});
    let mut objects = vec![
        object("Namespace", "home", json!({})),
        object(VOLUME, "home--data", bind),
        object(CLAIM, "data", json!({"volumeName": "home--data"})),
    ];
    for object in &mut objects {
        object["metadata"]["labels"] = json!({keys::COMPOSE_PROJECT: "home"});
    }
    objects.push(object("Secret", COMPOSE_KEY, json!({})));
    let planned = plan(&objects, "home").unwrap();
    assert_eq!(
        deleted(&planned),
        "PersistentVolumeClaim data, PersistentVolume home--data, Namespace home"
    );
    assert_eq!(
        planned.claims["data"],
        Disposal::Directory("/srv/data".to_owned())
    );

    objects.push(deployment("guest", mounts(&["data"])));
    assert_eq!(deleted(&plan(&objects, "home").unwrap()), "");
}

#[test]
fn only_a_removal_that_has_begun_on_these_very_objects_is_continued() {
    let mut objects = vec![deployment("web", mounts(&["a", "b"]))];
    objects.extend(["a", "b"].into_iter().flat_map(volume));
    let earlier = plan(&objects, "web").unwrap();
    let continues = |objects: &[Value]| cluster(objects).continues(&earlier, &BTreeMap::new());
    assert!(!continues(&objects));
    for gone in [1, 3, 5] {
        assert!(continues(&objects[gone..]), "{gone}");
    }

    objects[0]["metadata"]["deletionTimestamp"] = "2026-07-01T00:00:00Z".into();
    assert!(continues(&objects));
    objects[3]["metadata"]["uid"] = "created again".into();
    assert!(!continues(&objects[1..]));
}

#[test]
fn a_policy_that_protects_another_app_stays() {
    let policy = |name: &str, selector: Value| {
        released(object(
            "NetworkPolicy",
            name,
            json!({"podSelector": selector}),
        ))
    };
    let objects = [
        released(deployment("wiki", json!([]))),
        deployment("other", json!([])),
        policy("all", json!({})),
        policy("own", json!({"matchLabels": {"app": "wiki"}})),
    ];

    let planned = plan(&objects, "wiki").unwrap();
    assert!(deleted(&planned).contains("NetworkPolicy own"));
    assert_eq!(Vec::from_iter(planned.kept.keys()), ["NetworkPolicy all"]);
}

#[test]
fn a_removal_goes_on_with_a_claim_that_only_its_owner_tied_to_the_app() {
    let mut objects = vec![deployment("web", json!([]))];
    objects.extend(volume("data"));
    objects[1]["metadata"]["ownerReferences"] =
        json!([{"uid": "Deployment web", "controller": true}]);
    let earlier = plan(&objects, "web").unwrap();
    assert_eq!(earlier.claims["data"], Disposal::Trash);

    objects[1]["metadata"]["ownerReferences"].take();
    assert!(cluster(&objects[1..]).continues(&earlier, &BTreeMap::new()));
}

#[test]
fn a_service_that_another_app_names_as_a_host_stays() {
    let env = |value: &str| json!({"env": [{"name": "DB", "value": value}]});
    for (namespace, container, is_used) in [
        ("home", env("postgres://me@db:5432/x"), true),
        ("home", json!({"args": ["--host=db.home"]}), true),
        ("shop", env("db.home.svc.cluster.local."), true),
        ("shop", env("db"), false),
        ("home", env("db.example.org db.home.test my-db db_1"), false),
    ] {
        let mut other = deployment("other", json!([]));
        other["metadata"]["namespace"] = namespace.into();
        other["spec"]["template"]["spec"]["containers"] = json!([container]);
        let service = object("Service", "db", json!({"selector": {"app": "db"}}));
        let planned = plan(&[deployment("db", json!([])), service, other], "db").unwrap();
        assert_eq!(
            planned.kept.contains_key("Service db"),
            is_used,
            "{container}"
        );
    }
}

#[test]
fn a_label_does_not_make_the_volume_of_another_namespace_a_projects_own() {
    let of_project = |mut object: Value| {
        object["metadata"]["labels"][keys::COMPOSE_PROJECT] = "home".into();
        object
    };
    let directory = |name: &str, namespace: &str| {
        let claim = json!({"namespace": namespace, "name": name});
        let spec = json!({"persistentVolumeReclaimPolicy": "Retain", "hostPath": {"path": "/v"}, "claimRef": claim});
        of_project(object(VOLUME, name, spec))
    };
    let objects = [
        of_project(deployment("web", json!([]))),
        directory("own", "home"),
        directory("other", "shop"),
    ];
    assert_eq!(
        deleted(&plan(&objects, "home").unwrap()),
        "Deployment web, PersistentVolume own"
    );
}
