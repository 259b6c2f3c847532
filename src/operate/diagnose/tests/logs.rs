//! Causes that show only in a log or in the output of a probe.

use super::*;

pub(super) fn crashed(line: &str) -> World {
    let log = log_query("web");
    let container =
        json!({"name": "main", "volumeMounts": [{"name": "files", "mountPath": "/data"}]});
    World::healthy()
        .pod(json!({"spec": {"containers": [container], "volumes": [{"name": "files"}], "securityContext": {"runAsUser": 1000}}}))
        .with(Kind::Service, "db", json!({"spec": {"clusterIP": "10.43.0.5", "selector": {"app": "db"}, "ports": [{"port": 5432}]}}))
        .with(Kind::Service, "cache", json!({"metadata": {"namespace": "data"}}))
        .exited()
        .responding(log, Ok(line.into()))
}

#[tokio::test(start_paused = true)]
async fn the_log_of_a_crash_is_checked_against_the_cluster() {
    for (line, layer, words) in [
        (
            "exec /app: exec format error",
            Layer::Container,
            "another CPU architecture",
        ),
        (
            "mkdir /data/db: Permission denied",
            Layer::Container,
            "volume files at /data is not accessible to user 1000: set securityContext.fsGroup",
        ),
        (
            "bind() to 0.0.0.0:80 failed (13: Permission denied)",
            Layer::Container,
            "below 1024",
        ),
        (
            "dial tcp: lookup cache on 10.43.0.10:53: no such host",
            Layer::Container,
            "its name is cache.data",
        ),
        (
            "dial tcp db:5433: i/o timeout",
            Layer::Service,
            "has only port 5432",
        ),
        (
            "dial tcp 10.43.0.5:5432: connection refused",
            Layer::Service,
            "Service db matches no Pod",
        ),
        (
            "connect ECONNREFUSED 127.0.0.1:5432",
            Layer::Container,
            "localhost is the Pod itself",
        ),
        (
            "TOKEN is required",
            Layer::Container,
            "last log line: \"TOKEN is required\"",
        ),
    ] {
        crashed(line).expect("pod/web", layer, words).await;
    }
    let policy = json!({"spec": {"podSelector": {}, "policyTypes": ["Egress"]}});
    crashed("wget: bad address 'db'")
        .with(Kind::NetworkPolicy, "mute", policy)
        .expect("pod/web", Layer::Policy, "from cluster DNS")
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_ready_pod_with_signs_of_trouble_is_not_called_healthy() {
    let log = Query::RecentLog {
        namespace: "shop".into(),
        pod: "web".into(),
        container: "main".into(),
    };
    let forbidden = r#"pods is forbidden: User "system:serviceaccount:shop:default" cannot list resource "pods""#;
    for (text, layer, words) in [
        (forbidden, Layer::Config, "RBAC forbids"),
        (
            "write: read-only file system\nwrite: read-only file system",
            Layer::Container,
            "read-only",
        ),
        (
            "connection refused",
            Layer::None,
            "No cause was found, but the log",
        ),
        (
            "connection refused\nconnected\nready\nserving",
            Layer::None,
            "is healthy",
        ),
    ] {
        World::healthy()
            .responding(log.clone(), Ok(text.into()))
            .expect("pod/web", layer, words)
            .await;
    }
    let last = json!({"reason": "OOMKilled", "exitCode": 137, "startedAt": ago(920), "finishedAt": ago(900)});
    World::healthy()
        .container(json!({"restartCount": 4, "state": {"running": {"startedAt": ago(900)}}, "lastState": {"terminated": last}}))
        .expect("pod/web", Layer::None, "restarted 4 times, last 900 s ago (OOMKilled")
        .await;
    World::healthy()
        .event("Pod-web", 10, "Odd", "strange")
        .with(Kind::Event, "Odd", json!({"count": 3}))
        .expect("pod/web", Layer::None, "warning Odd: strange")
        .await;
}

#[tokio::test(start_paused = true)]
async fn the_output_of_a_probe_says_what_is_wrong_with_it() {
    for (port, output, words) in [
        (
            8080,
            "HTTP probe failed with statuscode: 404",
            "path is wrong",
        ),
        (80, "connect: connection refused", "declares port 8080"),
        (
            8080,
            "connect: connection refused",
            "within the 6 s that the probe allows; a slow start needs a startupProbe",
        ),
    ] {
        let probe = json!({"httpGet": {"port": port}, "periodSeconds": 2, "failureThreshold": 3});
        let container =
            json!({"name": "main", "ports": [{"containerPort": 8080}], "livenessProbe": probe});
        World::healthy()
            .running(container)
            .event(
                "Pod-web",
                1,
                "Unhealthy",
                &format!("Liveness probe failed: {output}"),
            )
            .expect("pod/web", Layer::Probe, words)
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_client_is_checked_against_the_services_in_its_variables() {
    let container = json!({"name": "main", "env": [{"name": "API", "value": "http://api:80/v1"}]});
    let policy =
        json!({"podSelector": {"matchLabels": {"app": "api"}}, "policyTypes": ["Ingress"]});
    let world = World::healthy()
        .replica_on("api")
        .with(Kind::Pod, "api", json!({"metadata": {"labels": {"app": "api"}}}))
        .with(Kind::Service, "api", json!({"spec": {"selector": {"app": "api"}, "ports": [{"port": 80, "targetPort": 8080}]}}))
        .running(container);
    world.expect("pod/web", Layer::None, "is healthy").await;
    world
        .with(Kind::NetworkPolicy, "closed", json!({"spec": policy}))
        .expect("pod/web", Layer::Policy, "blocks Pod web from Service api")
        .await;
}

#[tokio::test(start_paused = true)]
async fn an_imported_image_and_a_newline_in_a_password_are_noticed() {
    let variable = json!({"valueFrom": {"secretKeyRef": {"name": "db", "key": "password"}}});
    let container =
        json!({"name": "main", "image": "app", "imagePullPolicy": "Always", "env": [variable]});
    let world = crashed("password authentication failed")
        .running(container)
        .with(Kind::Secret, "db", json!({"data": {"password": "eAo="}}))
        .pi(json!({"status": {"images": [{"names": ["library/app:latest"]}]}}));
    world
        .expect("pod/web", Layer::Container, "ends with a newline")
        .await;
    let waiting = json!({"state": {"waiting": {"reason": "ErrImagePull"}}});
    world
        .container(waiting)
        .expect("pod/web", Layer::Image, "imagePullPolicy is Always")
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_forbidden_request_is_compared_with_the_bindings() {
    let line = r#"User \"system:serviceaccount:shop:app\" cannot list resource \"pods\" in API group \"\""#;
    let local = format!(r#"{line} in the namespace \"shop\""#);
    let global = format!("{line} at the cluster scope");
    for (line, (namespace, name), role, verb, words) in [
        (
            &local,
            ("shop", "app"),
            "raeder",
            "list",
            "Role raeder, which does not exist",
        ),
        (
            &local,
            ("shop", "app"),
            "reader",
            "get",
            r#"the verbs ["get"], without "list""#,
        ),
        (
            &global,
            ("shop", "app"),
            "reader",
            "list",
            "takes a ClusterRole",
        ),
        (
            &local,
            ("default", "app"),
            "reader",
            "list",
            "in namespace default, but this Pod is in shop",
        ),
        (
            &local,
            ("shop", "bot"),
            "reader",
            "list",
            "serviceAccountName is app",
        ),
        (&local, ("other", "bot"), "reader", "list", "bind a Role"),
    ] {
        let subject = json!({"kind": "ServiceAccount", "namespace": namespace, "name": name});
        let binding = json!({"roleRef": {"kind": "Role", "name": role}, "subjects": [subject]});
        let rule = json!({"apiGroups": [""], "resources": ["pods"], "verbs": [verb]});
        crashed(line)
            .pod(json!({"spec": {"serviceAccountName": "app"}}))
            .with(Kind::Role, "reader", json!({"rules": [rule]}))
            .with(Kind::RoleBinding, "read", binding)
            .expect("pod/web", Layer::Config, words)
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_name_that_the_log_does_not_give_is_not_called_missing() {
    let world = crashed("Failed to connect: [Errno -2] Name does not resolve");
    world
        .expect("pod/web", Layer::Container, "no existing Service is named")
        .await;
    world
        .pod(json!({"spec": {"hostNetwork": true}}))
        .expect("pod/web", Layer::Container, "ClusterFirstWithHostNet")
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_cause_is_a_whole_sentence_without_its_log_line() {
    for (line, end) in [
        ("hunter2 is odd", "exited with code 1."),
        (
            "hunter2: exec format error",
            "a script without #!; node pi is",
        ),
    ] {
        let diagnosis = crashed(&format!("{line}\n{line}")).why("pod/web").await;
        let public = &diagnosis.public_cause;
        assert!(
            public.contains(end) && !public.contains("hunter2"),
            "{public}"
        );
        assert!(diagnosis.finding.cause.contains(line), "{diagnosis}");

        let evidence = diagnosis.finding.evidence.iter();
        assert_eq!(evidence.filter(|text| text.contains(line)).count(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_names_the_cause_behind_a_log_a_probe_or_a_pull() {
    let probed = json!({"name": "main", "livenessProbe": {"exec": {"command": ["ping"]}, "periodSeconds": 2}});
    let timed_out = r#"Liveness probe failed: command timed out: "ping" timed out after 1s"#;
    let hanging = World::healthy()
        .running(probed)
        .event("Pod-web", 1, "Unhealthy", timed_out);

    let waiting =
        json!({"reason": "ErrImagePull", "message": "dial tcp: lookup hub.lan: no such host"});
    let unresolved = World::healthy()
        .pod(json!({"spec": {"containers": [{"name": "main", "image": "hub.lan/app"}]}}))
        .container(json!({"state": {"waiting": waiting}}));

    let trace = format!("OutOfMemoryError{}", "\n\tat Main.run".repeat(30));
    let aborted = json!({"state": {"terminated": {"exitCode": 134}}});
    for (world, words) in [
        (
            crashed("error: Adapter disconnected\ninfo: Stopped"),
            "radio adapter",
        ),
        (crashed("RTNETLINK answers: File exists"), "exists already"),
        (
            crashed("upload: InvalidAccessKeyId"),
            "rejects its credentials",
        ),
        (
            crashed("db:5432 - no response"),
            "Service db matches no Pod",
        ),
        (crashed("page corrupt\nmigration failed"), "damaged data"),
        (crashed("level=warn corrupt cache"), "with code 1."),
        (crashed(&trace), "heap is full"),
        (crashed("").container(aborted), "code 134 (SIGABRT"),
        (hanging, "(exec): its command hangs"),
        (unresolved, "whose name does not resolve"),
    ] {
        let public = world.why("pod/web").await.public_cause;
        assert!(public.contains(words), "{public}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_bare_name_selects_only_its_own_problems() {
    let world = crashed("panic").with(
        Kind::Service,
        "outside",
        json!({"spec": {"type": "ExternalName", "externalName": "a.example"}}),
    );
    let overview = world
        .gather(|facts: &Facts, pending: &_| (false, rules::overview(facts, pending, "")))
        .await;
    let health = |name| overview.clone().of_app(name).map(|part| part.is_healthy());
    assert_eq!(
        ["web", "outside", "typo"].map(health),
        [Some(false), Some(true), None]
    );

    let mut unexplained = overview.clone();
    unexplained.diagnoses.clear();
    assert!(!unexplained.clone().of_app("web").unwrap().is_healthy());
    unexplained.list.is_complete = false;
    assert!(!unexplained.of_app("typo").unwrap().is_healthy());
}

#[tokio::test(start_paused = true)]
async fn a_compose_service_is_told_of_its_directory() {
    let volume = json!({"name": "files", "persistentVolumeClaim": {"claimName": "data-59ce22"}});
    let claim = json!({"metadata": {"annotations": {"compose.sampan.io/source": "/srv/git/data"}}, "status": {"phase": "Bound"}});
    for (project, words) in [
        ("shop", "user 1000 cannot write to /srv/git/data"),
        // A copy in another namespace gets no command for the original's directory.
        ("git", "is not accessible to user 1000"),
    ] {
        let labels =
            json!({"compose.sampan.io/service": "git", "compose.sampan.io/project": project});
        crashed("mkdir /data/db: Permission denied")
            .pod(json!({"metadata": {"labels": labels}, "spec": {"volumes": [volume]}}))
            .with(Kind::PersistentVolumeClaim, "data-59ce22", claim.clone())
            .expect("pod/web", Layer::Container, words)
            .await;
    }
}
