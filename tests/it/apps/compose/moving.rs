//! A project moves from a real Docker, and nothing changes but the engine.

use std::path::PathBuf;

use serde_json::json;

use super::assert_has;
use super::host::{Host, write_image};

/// `app` comes from the registry and notes each version that ran on its bind mount. The image of `worker` was built in Docker.
const PROJECT: &str = r#"
services:
  app:
    image: ${REGISTRY}/notes:latest
    restart: always
    command: [sh, -c, 'echo $$VERSION >>/config/versions; exec serve']
    volumes: ["data:/data", "./config:/config"]
  worker:
    build: {context: worker, args: [REGISTRY]}
    restart: always
  admin:
    image: ${REGISTRY}/admin:latest
    profiles: [tools]
    restart: always
    volumes: ["./config:/config"]
volumes:
  data:
"#;
const DOCKERFILE: &str = "ARG REGISTRY\nFROM $REGISTRY/notes:latest\nCOPY built /\nVOLUME /queue";

#[test]
fn a_project_moves_with_dockers_images_and_volumes() {
    let host = &Host::start(|_| {});
    host.write_file("notes/compose.yaml", PROJECT);
    host.write_file("notes/worker/Dockerfile", DOCKERFILE);
    host.write_file("notes/worker/built", "built in Docker\n");

    let registry = host.serve_image(&write_version(host, "first"));
    run_under_docker(host);
    drop(registry);
    // The tag moves on in the registry, which forgets the first version, and in Docker, whose container keeps it.
    let _registry = host.serve_image(&write_version(host, "second"));
    host.run("notes", "docker pull --quiet $REGISTRY/notes:latest");

    data_that_docker_uses_is_refused(host);
    the_first_up_takes_dockers_images_and_volumes(host);
    only_a_pull_updates_the_app(host);
    a_later_profile_waits_for_dockers_version(host);
}

fn write_version(host: &Host, version: &str) -> PathBuf {
    let environment = json!(["PATH=/bin", format!("VERSION={version}")]);
    write_image(
        host.scratch.path(),
        version,
        &[("Env", environment)],
        |_| {},
    )
}

fn run_under_docker(host: &Host) {
    host.run(
        "notes",
        "DOCKER_BUILDKIT=0 docker-compose up -d
        docker exec notes-app-1 sh -c 'echo named >/data/note; chown 33:44 /data/note; chmod 640 /data/note'
        docker exec notes-worker-1 sh -c 'echo anonymous >/queue/job; chown 33:44 /queue; chmod 750 /queue'
        docker tag $REGISTRY/notes:latest $REGISTRY/admin:latest
        docker-compose run -T worker sh -c 'echo one-off >/queue/job'",
    );
}

fn data_that_docker_uses_is_refused(host: &Host) {
    let refusal = host.refusal("notes", "sampan compose up --yes");
    assert_has(&refusal, &["notes-app-1", "notes_data", "notes/config"]);

    // Docker lists the mount of an anonymous volume without its path.
    let refusal = host.refusal(
        "notes",
        "docker stop notes-app-1 >/dev/null; sampan compose up --yes",
    );
    assert_has(&refusal, &["notes-worker-1"]);
    assert!(!refusal.contains("notes-app-1"), "{refusal}");

    for resource in ["pods", "persistentvolumeclaims"] {
        let list = host
            .server
            .get_json(&format!("/api/v1/namespaces/notes/{resource}"));
        assert_eq!(list.unwrap()["items"], json!([]));
    }
}

fn the_first_up_takes_dockers_images_and_volumes(host: &Host) {
    host.run(
        "notes",
        "docker stop notes-worker-1; sampan compose up --yes",
    );

    let script =
        "cat /config/versions /data/note; stat -c \"%a %u:%g\" /data/note; echo edited >/data/note";
    assert_eq!(exec(host, "app", script), "first\nfirst\nnamed\n640 33:44");
    let script = "cat /built /queue/job; stat -c \"%a %u:%g\" /queue";
    assert_eq!(
        exec(host, "worker", script),
        "built in Docker\nanonymous\n750 33:44"
    );

    let original = "cat $(docker volume inspect -f {{.Mountpoint}} notes_data)/note";
    assert_eq!(host.run("notes", original), "named");
}

fn only_a_pull_updates_the_app(host: &Host) {
    host.run(
        "notes",
        "docker-compose down --remove-orphans; sampan compose up",
    );
    assert_eq!(host.run("notes", "cat config/versions"), "first\nfirst");

    // A registry may have a stranger's image under the name of one that Docker has built.
    assert_has(
        &host.run("notes", "sampan app updates"),
        &["notes-worker: imported"],
    );

    host.run("notes", "sampan compose pull app; sampan compose up");
    assert_eq!(
        exec(host, "app", "echo $VERSION; cat /data/note"),
        "second\nedited"
    );
}

fn a_later_profile_waits_for_dockers_version(host: &Host) {
    let up = "sampan compose --profile tools up --yes";
    let without_docker = format!("export DOCKER_HOST=unix://$PWD/missing; {up}");
    let refusal = host.refusal("notes", &without_docker);
    assert_has(
        &refusal,
        &["cannot ask Docker for its version of", "admin:latest"],
    );

    host.run("notes", up);
    assert_eq!(exec(host, "admin", "echo $VERSION"), "first");
    host.run("notes", &without_docker);
}

fn exec(host: &Host, service: &str, script: &str) -> String {
    host.run(
        "notes",
        &format!("sampan compose exec -T {service} sh -ec '{script}'"),
    )
}
