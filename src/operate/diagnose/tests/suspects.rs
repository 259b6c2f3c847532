//! Settings that are valid but rarely meant.

use base64::prelude::{BASE64_STANDARD, Engine as _};

use super::logs::crashed;
use super::*;

fn configured(world: World, mut container: Value, volumes: Value) -> World {
    container["name"] = "main".into();
    world.pod(json!({"spec": {"containers": [container], "volumes": volumes}}))
}

fn with_password(world: World, value: &str) -> World {
    let container = json!({"envFrom": [{"secretRef": {"name": "db"}}]});
    configured(world, container, Value::Null).with(
        Kind::Secret,
        "db",
        json!({"data": {"password": BASE64_STANDARD.encode(value)}}),
    )
}

fn with_files(world: World, mount: Value) -> World {
    let volumes = json!([{"name": "files", "configMap": {"name": "files"}}]);
    configured(world, json!({"volumeMounts": [mount]}), volumes).with(
        Kind::ConfigMap,
        "files",
        json!({"data": {"app.conf": "a"}}),
    )
}

#[tokio::test(start_paused = true)]
async fn a_flaw_of_a_secret_is_named_without_its_value() {
    for (value, words) in [
        ("hunter2\n", "ends with a newline"),
        ("hunter2 ", "white space"),
        ("\"hunter2\"", "in quotes"),
        ("aHVudGVyMg==", "encoded twice"),
    ] {
        let world = with_password(crashed("login refused"), value);
        world.expect("pod/web", Layer::Container, words).await;
        let text = world.why("pod/web").await.to_string();
        assert!(
            !text.contains("hunter2") && !text.contains("aHVud"),
            "{text}"
        );
    }
    for (value, words) in [
        ("hunter2\n", "ends with a newline"),
        ("hunter2", "is healthy"),
        ("BEGIN\nkey\nEND\n", "is healthy"),
    ] {
        with_password(World::healthy(), value)
            .expect("pod/web", Layer::None, words)
            .await;
    }
    let query = Query::Get(Kind::Secret, "shop".into(), "db".into());
    with_password(crashed("login refused"), "hunter2\n")
        .responding(query, Err(Failure::Status(403, "forbidden".into())))
        .expect("pod/web", Layer::Container, "\"login refused\".")
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_service_link_is_blamed_only_if_the_log_is_about_a_port() {
    let world = crashed("'tcp' is not a valid port number");
    world
        .expect("pod/web", Layer::Container, "WEB_PORT=tcp://10.43.0.9:80")
        .await;
    let unlinked = world.pod(json!({"spec": {"enableServiceLinks": false}}));
    let unrelated = [
        "no licence",
        "Listening on tcp://0.0.0.0:80",
        "SMTP_PORT: bad port",
    ];
    let namesake = json!({"name": "main", "image": "web"});
    let worlds = unrelated.map(|line| crashed(line).running(namesake.clone()));
    for world in worlds.into_iter().chain([unlinked]) {
        let cause = world.why("pod/web").await.to_string();
        assert!(!cause.contains("WEB_PORT"), "{cause}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_change_after_the_start_does_not_reach_a_sub_path() {
    let (own, other) = (json!({"f:app.conf": {}}), json!({"f:other": {}}));
    let both = json!({"f:app.conf": {}, "f:other": {}});
    for (sub_path, age, keys, layer, words) in [
        ("app.conf", 60, &own, Layer::Config, "changed 840 s after"),
        ("app.conf", 60, &both, Layer::None, "changed 840 s after"),
        ("app.conf", 60, &other, Layer::None, "is healthy"),
        ("app.conf", 2000, &own, Layer::None, "is healthy"),
        ("", 60, &own, Layer::None, "is healthy"),
    ] {
        let entry = json!({"time": ago(age), "fieldsV1": {"f:data": keys}});
        with_files(
            World::healthy(),
            json!({"name": "files", "mountPath": "/etc/app", "subPath": sub_path}),
        )
        .with(
            Kind::ConfigMap,
            "files",
            json!({"metadata": {"managedFields": [entry]}}),
        )
        .expect("pod/web", layer, words)
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_mount_explains_a_file_that_is_missing_or_unusable() {
    for (path, sub_path, line, words) in [
        (
            "/etc/app",
            "",
            "open /etc/app/mime.types: no such file",
            "hides what the image has there, and has only app.conf",
        ),
        (
            "/config",
            "",
            "open /config/app.yaml: no such file",
            "at /config lacks that file, and has only app.conf",
        ),
        ("/etc/app.conf", "", "bad config", "add subPath: app.conf"),
        (
            "/etc/app.conf",
            "app.cnf",
            "bad config",
            "subPath app.cnf is no key",
        ),
        ("/scripts", "", "/scripts/run: Permission denied", "0755"),
    ] {
        with_files(
            crashed(line),
            json!({"name": "files", "mountPath": path, "subPath": sub_path}),
        )
        .expect("pod/web", Layer::Container, words)
        .await;
    }
    with_files(
        crashed("syntax error"),
        json!({"name": "files", "mountPath": "/scripts"}),
    )
    .with(
        Kind::ConfigMap,
        "files",
        json!({"data": {"run.sh": "true\r\n"}}),
    )
    .expect("pod/web", Layer::Container, "CRLF")
    .await;
}

#[tokio::test(start_paused = true)]
async fn variables_and_commands_that_need_a_shell_are_named() {
    let host = json!({"name": "HOST", "value": "db"});
    for (container, words) in [
        (
            json!({"env": [{"name": "URL", "value": "$(HOST)"}, host]}),
            "listed after it",
        ),
        (
            json!({"env": [host], "args": ["--host=${HOST}"]}),
            "expands only $(HOST)",
        ),
        (json!({"command": ["sleep 5"]}), "one file name"),
        (
            json!({"env": [host], "command": ["sh", "-c", "run $HOST"]}),
            "\"failed\".",
        ),
    ] {
        configured(crashed("failed"), container, Value::Null)
            .expect("pod/web", Layer::Container, words)
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn data_outside_of_a_persistent_volume_casts_doubt() {
    let claim = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data"}});
    let scratch = json!({"name": "data", "emptyDir": {}});
    for (image, path, volume, words) in [
        (
            "postgres:17",
            "/data",
            &claim,
            "/var/lib/postgresql is on no persistent volume",
        ),
        (
            "postgres:17",
            "/var/lib/postgresql/data",
            &claim,
            "is healthy",
        ),
        ("app", "/data", &scratch, "/data is on no persistent volume"),
        ("app", "/tmp", &scratch, "is healthy"),
    ] {
        let container =
            json!({"image": image, "volumeMounts": [{"name": "data", "mountPath": path}]});
        configured(World::healthy(), container, json!([volume]))
            .expect("pod/web", Layer::None, words)
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn errors_of_common_applications_come_with_their_remedy() {
    for (line, words) in [
        (
            "Operation not permitted, cannot open /dev/ttyUSB0",
            "device plugin",
        ),
        ("RTNETLINK answers: Operation not permitted", "NET_ADMIN"),
        ("It contains a lost+found directory", "PGDATA"),
        (
            "write /dev/shm/a: no space left on device",
            "medium: Memory",
        ),
        ("Permissions 0644 for 'id' are too open", "0400"),
    ] {
        crashed(line)
            .expect("pod/web", Layer::Container, words)
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_memory_limit_in_millibytes_is_not_blamed_on_the_node() {
    for (limit, layer, words) in [
        ("256m", Layer::Config, "limits.memory is 256m"),
        ("256Mi", Layer::Node, "cannot set up"),
    ] {
        let container = json!({"name": "main", "resources": {"limits": {"memory": limit}}});
        World::healthy()
            .pod(super::problems::pending(20))
            .running(container)
            .event("Pod-web", 1, "FailedCreatePodSandBox", "runc create failed")
            .expect("pod/web", layer, words)
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_wildcard_under_the_search_domain_is_named_on_a_node() {
    let log = log_query("web");
    let mut world = World::healthy()
        .exited()
        .responding(
            log,
            Ok("certificate is valid for nas.home.test, not example.org".into()),
        )
        .responding(
            Query::SearchWildcard,
            Ok(json!({"domain": "home.test", "address": "192.0.2.9"})),
        );
    let is_named = async |world: &World| {
        let cause = world.why("pod/web").await.finding.cause;
        cause.contains("home.test resolves to 192.0.2.9")
    };
    assert!(!is_named(&world).await);
    world.local = Some(LocalNode::default());
    assert!(is_named(&world).await);
    let options = json!({"spec": {"dnsConfig": {"options": [{"name": "ndots", "value": "1"}]}}});
    assert!(!is_named(&world.pod(options)).await);
}

/// The causes of the overview's problems.
pub(super) async fn problems(world: World) -> String {
    let problems = world.overview(false).await.list.problems;
    let causes = problems.iter().map(|problem| problem.cause.as_str());
    causes.collect()
}

#[tokio::test(start_paused = true)]
async fn a_running_pod_is_named_if_its_sub_path_has_an_empty_variable() {
    let label = |key: &str| json!({"fieldRef": {"fieldPath": format!("metadata.labels['{key}']")}});
    let key = json!({"configMapKeyRef": {"name": "files", "key": "blank"}});
    for (env, is_named) in [
        (json!([{"name": "P_blank", "value": "a"}]), false),
        (
            json!([{"name": "P_blank", "valueFrom": label("app")}]),
            false,
        ),
        (
            json!([{"name": "P_blank", "valueFrom": label("none")}]),
            true,
        ),
        (json!([{"name": "P_blank", "valueFrom": key}]), true),
        (
            json!([{"name": "A"}, {"name": "P_blank", "value": "$(A)"}]),
            true,
        ),
        (json!([]), true),
    ] {
        let container = json!({"env": env, "envFrom": [{"prefix": "P_", "configMapRef": {"name": "files"}}],
            "volumeMounts": [{"name": "v", "subPathExpr": "logs/$(P_blank)"}]});
        let world = configured(
            World::healthy(),
            container,
            json!([{"name": "v", "emptyDir": {}}]),
        );
        let found =
            problems(world.with(Kind::ConfigMap, "files", json!({"data": {"blank": ""}}))).await;
        assert_eq!(
            found.contains("Pod web cannot start again"),
            is_named,
            "{env}: {found}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_running_pod_is_named_if_it_may_write_to_a_volume_with_the_option_ro() {
    for (read_only, option, is_named) in [
        (false, "ro", true),
        (true, "ro", false),
        (false, "noatime", false),
    ] {
        let container =
            json!({"volumeMounts": [{"name": "v", "mountPath": "/v", "readOnly": read_only}]});
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
        let claim = json!({"spec": {"volumeName": "disk"}, "status": {"phase": "Bound"}});
        let volume = json!({"spec": {"local": {"path": "/srv"}, "mountOptions": [option]}, "status": {"phase": "Bound"}});
        let world = configured(World::healthy(), container, volumes)
            .with(Kind::PersistentVolumeClaim, "data", claim)
            .with(Kind::PersistentVolume, "disk", volume);
        let found = problems(world).await;
        assert_eq!(
            found.contains("Pod web cannot write to /v"),
            is_named,
            "{option}: {found}"
        );
    }
}
