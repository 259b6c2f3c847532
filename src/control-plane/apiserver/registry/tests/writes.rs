//! Creations, updates, patches and deletions, and admission on their way.

use super::*;

#[tokio::test]
async fn objects_live_and_die() {
    let bed = bed();
    let made = bed.config("a", json!({})).await;
    assert_eq!(made["kind"], "ConfigMap");
    assert_eq!(made["metadata"]["namespace"], "default");
    assert_eq!(made["metadata"]["uid"].as_str().unwrap().len(), 36);
    assert_eq!(made["metadata"]["managedFields"][0]["manager"], "tester");
    assert_eq!(
        bed.get("v1/configmaps", "default", "a").await.unwrap(),
        made
    );
    let again = bed
        .create(
            "v1/configmaps",
            "default",
            json!({"metadata": {"name": "a"}}),
        )
        .await
        .unwrap_err();
    assert_eq!(again.message, "configmaps \"a\" already exists");

    let mut changed = made.clone();
    changed["data"]["k"] = json!("w");
    let changed = bed
        .update("v1/configmaps", "default", changed)
        .await
        .unwrap();
    assert!(revision(&changed) > revision(&made));
    let mut stale = made.clone();
    stale["data"]["k"] = json!("x");
    let conflict = bed
        .update("v1/configmaps", "default", stale)
        .await
        .unwrap_err();
    assert_eq!(
        conflict.message,
        "Operation cannot be fulfilled on configmaps \"a\": the object has been modified; please apply your changes to the latest version and try again"
    );
    let same = bed
        .update("v1/configmaps", "default", changed.clone())
        .await
        .unwrap();
    assert_eq!(
        same, changed,
        "an update that changes nothing writes nothing"
    );
    let patched = bed
        .patch(
            "v1/configmaps",
            "default",
            "a",
            json!({"data": {"k": null, "l": "1"}}),
        )
        .await
        .unwrap();
    assert_eq!(patched["data"], json!({"l": "1"}));

    let gone = bed
        .delete("v1/configmaps", "default", "a", json!({}))
        .await
        .unwrap();
    assert_eq!(gone["status"], "Success");
    assert_eq!(gone["details"]["uid"], made["metadata"]["uid"]);
    assert!(
        bed.get("v1/configmaps", "default", "a")
            .await
            .unwrap_err()
            .is(Reason::NotFound)
    );
    assert!(
        bed.delete("v1/configmaps", "default", "a", json!({}))
            .await
            .unwrap_err()
            .is(Reason::NotFound)
    );
}

#[tokio::test]
async fn state_survives_a_restart_and_secrets_are_sealed() {
    let bed = bed();
    bed.config("a", json!({})).await;
    let secret = json!({"metadata": {"name": "s"}, "data": {"password": "c3VwZXJzZWNyZXQ="}});
    let made = bed.create("v1/secrets", "default", secret).await.unwrap();
    bed.server.core().store.close();
    for entry in std::fs::read_dir(bed.directory.join("db")).unwrap() {
        let bytes = std::fs::read(entry.unwrap().path()).unwrap();
        assert!(
            !bytes
                .windows(16)
                .any(|window| window == b"c3VwZXJzZWNyZXQ=")
        );
    }
    let directory = bed.directory.with_extension("moved");
    let _ = std::fs::remove_dir_all(&directory);
    std::fs::rename(&bed.directory, &directory).unwrap();
    drop(bed);
    let bed = open(directory, |_| Hooks::default());
    assert_eq!(bed.get("v1/secrets", "default", "s").await.unwrap(), made);
    assert_eq!(bed.list(Options::default()).await.unwrap().items.len(), 1);
}

#[tokio::test]
async fn wrong_requests_are_told_why() {
    let bed = bed();
    let message = |result: Result<Value, Status>| result.unwrap_err().message;
    let elsewhere = json!({"metadata": {"name": "a", "namespace": "other"}});
    assert_eq!(
        message(bed.create("v1/configmaps", "default", elsewhere).await),
        "the namespace of the provided object does not match the namespace sent on the request"
    );
    let bad = json!({"metadata": {"name": "A_b", "labels": {"-": "x"}}});
    let bad = bed
        .create("v1/configmaps", "default", bad)
        .await
        .unwrap_err();
    assert_eq!(bad.code, 422);
    assert!(
        bad.message
            .starts_with("ConfigMap \"A_b\" is invalid: [metadata.name: Invalid value: \"A_b\": "),
        "{bad}"
    );
    let mut wrong = request(
        Verb::Update,
        target("v1/configmaps", "default", "b"),
        Body::Object(json!({"metadata": {"name": "a"}})),
    );
    bed.config("b", json!({})).await;
    assert_eq!(
        message(bed.send(wrong.clone()).await),
        "the name of the object (a) does not match the name on the URL (b)"
    );
    wrong.target.resource.resource = "things".into();
    assert_eq!(
        message(bed.send(wrong).await),
        "the server could not find the requested resource"
    );
    let nobody = bed.server.transport(UserInfo::authenticated("nobody", &[]));
    let refused = nobody
        .send(request(
            Verb::Get,
            target("v1/configmaps", "default", "b"),
            Body::None,
        ))
        .await;
    assert_eq!(
        status(refused.unwrap_err()).message,
        "configmaps \"b\" is forbidden: User \"nobody\" cannot get resource \"configmaps\" in API group \"\" in the namespace \"default\""
    );
    let mut selector = Options {
        field_selector: Some("spec.x=1".into()),
        ..Options::default()
    };
    assert!(
        bed.list(selector.clone())
            .await
            .unwrap_err()
            .message
            .contains("spec.x")
    );
    selector.field_selector = Some("metadata.name=b".into());
    assert_eq!(names(&bed.list(selector).await.unwrap()), ["b"]);
}

#[tokio::test]
async fn names_are_generated() {
    let bed = bed();
    let object = json!({"metadata": {"generateName": "web-"}});
    let one = bed
        .create("v1/configmaps", "default", object.clone())
        .await
        .unwrap();
    let two = bed
        .create("v1/configmaps", "default", object)
        .await
        .unwrap();
    assert!(
        one["metadata"]["name"]
            .as_str()
            .unwrap()
            .starts_with("web-")
    );
    assert_ne!(one["metadata"]["name"], two["metadata"]["name"]);
}

#[tokio::test]
async fn dry_runs_change_nothing() {
    let bed = bed();
    let mut create = request(
        Verb::Create,
        target("v1/configmaps", "default", "-"),
        Body::Object(json!({"metadata": {"name": "a"}})),
    );
    create.options.dry_run = vec!["All".into()];
    let shown = bed.send(create).await.unwrap();
    assert!(shown["metadata"]["uid"].is_string());
    assert!(shown["metadata"].get("resourceVersion").is_none());
    assert!(bed.get("v1/configmaps", "default", "a").await.is_err());
    let made = bed.config("a", json!({})).await;
    let mut patch = request(
        Verb::Patch,
        target("v1/configmaps", "default", "a"),
        Body::Patch(PatchType::Merge, json!({"data": {"k": "z"}})),
    );
    patch.options.dry_run = vec!["All".into()];
    assert_eq!(bed.send(patch).await.unwrap()["data"]["k"], "z");
    bed.delete("v1/configmaps", "default", "a", json!({"dryRun": ["All"]}))
        .await
        .unwrap();
    assert_eq!(
        bed.get("v1/configmaps", "default", "a").await.unwrap(),
        made
    );
}

#[tokio::test]
async fn finalizers_and_preconditions_hold_objects() {
    let bed = bed();
    let object = json!({"metadata": {"name": "a", "finalizers": ["example.com/hold"]}});
    let made = bed
        .create("v1/configmaps", "default", object)
        .await
        .unwrap();
    let wrong = bed
        .delete(
            "v1/configmaps",
            "default",
            "a",
            json!({"preconditions": {"uid": "x"}}),
        )
        .await;
    assert!(wrong.unwrap_err().is(Reason::Conflict));
    let mut by_query = request(
        Verb::Delete,
        target("v1/configmaps", "default", "a"),
        Body::None,
    );
    by_query.options.resource_version = Some("99".into());
    let wrong = bed.send(by_query).await;
    assert!(wrong.unwrap_err().is(Reason::Conflict));
    let marked = bed
        .delete(
            "v1/configmaps",
            "default",
            "a",
            json!({"propagationPolicy": "Foreground"}),
        )
        .await
        .unwrap();
    assert!(marked["metadata"]["deletionTimestamp"].is_string());
    assert_eq!(
        marked["metadata"]["finalizers"],
        json!(["example.com/hold", "foregroundDeletion"])
    );
    let refused = bed
        .patch(
            "v1/configmaps",
            "default",
            "a",
            json!({"metadata": {"finalizers": ["x/y"]}}),
        )
        .await;
    assert!(
        refused
            .unwrap_err()
            .message
            .contains("no new finalizers can be added")
    );
    let kept = bed
        .patch(
            "v1/configmaps",
            "default",
            "a",
            json!({"metadata": {"finalizers": ["foregroundDeletion"]}}),
        )
        .await
        .unwrap();
    assert_eq!(kept["metadata"]["uid"], made["metadata"]["uid"]);
    bed.patch(
        "v1/configmaps",
        "default",
        "a",
        json!({"metadata": {"finalizers": null}}),
    )
    .await
    .unwrap();
    assert!(bed.get("v1/configmaps", "default", "a").await.is_err());
}

#[tokio::test]
async fn a_pod_may_have_more_grace_than_there_is_time() {
    let bed = bed();
    let pod = json!({"metadata": {"name": "patient"}, "spec": {"nodeName": "n",
        "terminationGracePeriodSeconds": i64::MAX, "containers": [{"name": "c", "image": "i"}]}});
    bed.create("v1/pods", "default", pod).await.unwrap();
    let place = ("v1/pods", "default", "patient");
    let deleted = bed.delete(place.0, place.1, place.2, json!({})).await;
    let end = deleted.unwrap()["metadata"]["deletionTimestamp"].clone();
    assert!(end.as_str().unwrap().starts_with("9999-"), "{end}");
    let sooner = json!({"gracePeriodSeconds": 5});
    let sooner = bed.delete(place.0, place.1, place.2, sooner).await.unwrap();
    assert_eq!(sooner["metadata"]["deletionGracePeriodSeconds"], 5);
}

#[tokio::test]
async fn status_and_spec_are_written_through_their_own_doors() {
    let bed = bed();
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let object = json!({"metadata": {"name": "d"}, "status": {"replicas": 9},
        "spec": {"selector": {"matchLabels": {"a": "b"}}, "template": template}});
    let made = bed
        .create("apps/v1/deployments", "default", object)
        .await
        .unwrap();
    assert!(made["status"].get("replicas").is_none());
    assert_eq!(made["metadata"]["generation"], 1);
    let mut door = target("apps/v1/deployments", "default", "d");
    door.subresource = Some("status".into());
    let patch = json!({"status": {"replicas": 3}, "spec": {"replicas": 7}});
    let patched = bed
        .send(request(
            Verb::Patch,
            door,
            Body::Patch(PatchType::Merge, patch),
        ))
        .await
        .unwrap();
    assert_eq!(patched["status"]["replicas"], 3);
    assert_eq!(patched["spec"]["replicas"], made["spec"]["replicas"]);
    assert_eq!(patched["metadata"]["generation"], 1);
    let patch = json!({"status": {"replicas": 5}, "spec": {"replicas": 2}});
    let patched = bed
        .patch("apps/v1/deployments", "default", "d", patch)
        .await
        .unwrap();
    assert_eq!(patched["status"]["replicas"], 3);
    assert_eq!(patched["metadata"]["generation"], 2);
}

#[tokio::test]
async fn empty_lists_that_are_written_have_an_owner_and_may_count() {
    let bed = bed();
    let role = json!({"metadata": {"name": "r"}, "rules": []});
    let role = bed
        .create("rbac.authorization.k8s.io/v1/clusterroles", "-", role)
        .await
        .unwrap();
    let fields = &role["metadata"]["managedFields"][0]["fieldsV1"];
    assert_eq!(*fields, json!({"f:rules": {}}));
    assert_eq!(role["rules"], Value::Null);
    let policies = "networking.k8s.io/v1/networkpolicies";
    let policy = json!({"metadata": {"name": "n"}, "spec": {"podSelector": {}}});
    bed.create(policies, "default", policy).await.unwrap();
    for (patch, generation) in [
        (json!({"metadata": {"labels": {}}}), 1),
        (json!({"spec": {"egress": []}}), 2),
    ] {
        let patched = bed.patch(policies, "default", "n", patch).await.unwrap();
        assert_eq!(patched["metadata"]["generation"], generation);
    }
}

#[tokio::test]
async fn collections_are_deleted_by_selector() {
    let bed = bed();
    for index in 0..4 {
        bed.config(
            &format!("c{index}"),
            json!({"odd": (index % 2).to_string()}),
        )
        .await;
    }
    let mut delete = request(
        Verb::DeleteCollection,
        target("v1/configmaps", "default", "-"),
        Body::None,
    );
    delete.options.label_selector = Some("odd=0".into());
    let answer = bed.send(delete).await.unwrap();
    assert_eq!(answer["kind"], "ConfigMapList");
    assert_eq!(answer["items"].as_array().unwrap().len(), 2);
    assert_eq!(
        names(&bed.list(Options::default()).await.unwrap()),
        ["c1", "c3"]
    );
}

struct Marker;

impl Admission for Marker {
    fn name(&self) -> &'static str {
        "Marker"
    }

    fn handles(&self, _: Operation) -> bool {
        true
    }

    fn mutate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        if request.operation == Operation::Create {
            request.object["metadata"]["labels"] = json!({"seen": "yes"});
        }
        if request.operation == Operation::Connect {
            request.object["command"] = json!(["true"]);
        }
        Ok(())
    }

    fn validate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        request.warnings.push("looked at".into());
        if request.operation == Operation::Delete {
            return Err(Status::forbidden(
                "",
                "configmaps",
                request.name,
                "it stays",
            ));
        }
        Ok(())
    }
}

#[tokio::test]
async fn admission_changes_and_refuses() {
    let bed = bed_with(vec![Arc::new(Marker)]);
    let made = bed.config("a", json!({})).await;
    assert_eq!(made["metadata"]["labels"]["seen"], "yes");
    let refused = bed
        .delete("v1/configmaps", "default", "a", json!({}))
        .await
        .unwrap_err();
    assert_eq!(refused.message, "configmaps \"a\" is forbidden: it stays");
}

#[tokio::test]
async fn admission_changes_what_is_wanted_of_a_connection() {
    let bed = bed_with(vec![Arc::new(Marker)]);
    let mut target = target("v1/pods", "default", "p");
    target.subresource = Some("exec".into());
    let wanted = Connection {
        user: Arc::default(),
        target,
        options: json!({"kind": "PodExecOptions", "command": ["sh"], "stdin": true}),
        record: Record::default(),
    };
    let got = bed.server.connect(wanted).await.unwrap();
    let expected = json!({"kind": "PodExecOptions", "command": ["true"], "stdin": true});
    assert_eq!(got, expected);
}

#[tokio::test]
async fn appliers_share_an_object() {
    let bed = bed();
    let apply = |manager: &str, config: Value| {
        let mut request = request(
            Verb::Patch,
            target("v1/configmaps", "default", "a"),
            Body::Patch(PatchType::Apply, config),
        );
        request.options.field_manager = Some(manager.to_owned());
        request
    };
    let config = |data: Value| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": data});
    bed.send(apply("one", config(json!({"x": "1", "y": "1"}))))
        .await
        .unwrap();
    let two = apply("two", config(json!({"x": "2"})));
    let conflict = bed.send(two.clone()).await.unwrap_err();
    assert!(conflict.is(Reason::Conflict), "{conflict}");
    let mut forced = two;
    forced.options.force = Some(true);
    bed.send(forced).await.unwrap();
    let left = bed.send(apply("one", config(json!({})))).await.unwrap();
    assert_eq!(
        left["data"],
        json!({"x": "2"}),
        "what nobody applies any more goes"
    );
    let other = apply(
        "one",
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "a"}}),
    );
    assert_eq!(
        bed.send(other).await.unwrap_err().message,
        "invalid object type: /v1, Kind=Secret"
    );
}

#[tokio::test]
async fn what_is_too_large_is_refused() {
    let bed = bed();
    let object = json!({"metadata": {"name": "a"}, "data": {"k": "x".repeat(2 << 20)}});
    let refused = bed
        .create("v1/configmaps", "default", object)
        .await
        .unwrap_err();
    assert!(refused.code >= 400, "{refused}");
    assert!(bed.get("v1/configmaps", "default", "a").await.is_err());
}

#[tokio::test]
async fn what_is_too_deep_to_be_read_again_is_refused() {
    let bed = bed();
    let nest = |depth| (0..depth).fold(json!({}), |below, _| json!({"f:a": below}));
    let revision =
        |depth: usize| json!({"metadata": {"name": "deep"}, "revision": 1, "data": nest(depth)});
    let resource = "apps/v1/controllerrevisions";
    let refused = bed.create(resource, "default", revision(140)).await;
    assert_eq!(refused.unwrap_err().code, 400);
    let owned = json!({
        "metadata": {"name": "owned", "managedFields": [{
            "manager": "m", "operation": "Update", "apiVersion": "v1",
            "fieldsType": "FieldsV1", "fieldsV1": nest(140),
        }]},
    });
    let refused = bed.create("v1/configmaps", "default", owned).await;
    assert_eq!(refused.unwrap_err().code, 400);
    // What is accepted can be changed and deleted.
    bed.create(resource, "default", revision(100))
        .await
        .unwrap();
    bed.patch(resource, "default", "deep", json!({"revision": 2}))
        .await
        .unwrap();
    bed.delete(resource, "default", "deep", json!({}))
        .await
        .unwrap();
    assert!(bed.get(resource, "default", "deep").await.is_err());
}

#[tokio::test]
async fn a_bug_ends_one_request_and_not_who_asked() {
    let bed = bed();
    let client = bed.server.transport(UserInfo::authenticated("bug", &[]));
    let list = request(
        Verb::List,
        target("v1/configmaps", "default", "-"),
        Body::None,
    );
    assert_eq!(status(client.list(list).await.unwrap_err()).code, 500);
    let object = Body::Object(json!({"metadata": {"name": "a"}}));
    let create = request(
        Verb::Create,
        target("v1/configmaps", "default", "-"),
        object,
    );
    assert_eq!(status(client.send(create).await.unwrap_err()).code, 500);
}

#[tokio::test]
async fn a_component_cannot_update_without_a_resource_version() {
    let bed = bed();
    let component = bed
        .server
        .transport(UserInfo::authenticated("component", &[]));
    let component = sampan_client::Client::new(component);
    let mut target = Target {
        resource: GroupVersionResource {
            group: "".into(),
            version: "v1".into(),
            resource: "configmaps".into(),
        },
        namespace: Some("default".to_owned()),
        name: None,
        subresource: None,
    };
    let created = component.create_raw(&target, json!({"metadata": {"name": "a"}}));
    let created: Value = serde_json::from_slice(&created.await.unwrap()).unwrap();
    target.name = Some("a".to_owned());
    let update = |version: &Value| {
        let object =
            json!({"metadata": {"name": "a", "resourceVersion": version}, "data": {"k": "v"}});
        component.update_raw(&target, object)
    };
    for version in [Value::Null, json!(""), json!("0")] {
        let refusal = update(&version).await.unwrap_err().to_string();
        assert!(
            refusal.contains("must name the resourceVersion"),
            "{refusal}"
        );
    }
    let version = &created["metadata"]["resourceVersion"];
    update(version).await.unwrap();
    assert!(update(version).await.unwrap_err().is_conflict());
}
