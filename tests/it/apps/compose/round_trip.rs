//! An nginx front and two apps with PostgreSQL, in three projects on a shared network, move to Sampan, back to Docker, and again.

use std::fs;
use std::os::unix::fs::chown;
use std::path::Path;

use serde_json::json;

use super::assert_has;
use super::host::{Host, WWW, add_nginx, add_script, write_image};
use super::project::curl;
use crate::support::registry::Registry;
use crate::support::{eventually, image};

const APPS: [&str; 2] = ["wiki", "blog"];

const FRONT: &str = r#"
services:
  nginx:
    image: sampan.test/nginx:1
    restart: unless-stopped
    command: proxy
    ports: ["8080:80"]
    volumes: ["./site.conf:/etc/nginx/site.conf:ro"]
    networks: [proxy]
networks:
  proxy: {external: true}
"#;
/// nginx resolves `wiki` once, at its start, and `blog` for each request.
const SITE: &str = r#"
resolver 127.0.0.11 valid=1s;
location /wiki { proxy_pass http://wiki:8080/cgi-bin/rows; }
location /blog { set $app blog; proxy_pass http://$app:8080/cgi-bin/rows?$args; }
"#;
/// Both apps have the same service names.
const APP: &str = r#"
services:
  app:
    image: ${REGISTRY}/app:latest
    restart: unless-stopped
    depends_on:
      db: {condition: service_healthy}
    networks:
      default:
      proxy: {aliases: ["${COMPOSE_PROJECT_NAME}"]}
  db:
    image: sampan.test/postgres:1
    restart: unless-stopped
    command: database
    user: www
    healthcheck: {test: [CMD, sql, select 1], interval: 2s, retries: 90}
networks:
  proxy: {external: true}
"#;
/// Only the wiki names its volume. The blog has the image's anonymous one.
const NAMED_VOLUME: &str = "{services: {db: {volumes: ['database:/pg']}}, volumes: {database: {}}}";

const DATABASE: &str = r#"
if [ ! -e /pg/data/PG_VERSION ]; then
    initdb --no-sync --locale=C --wal-segsize=1 -A trust /pg/data
    echo 'host all all all trust' >>/pg/data/pg_hba.conf
    echo 'create table notes(id serial, note text)' | postgres --single -D /pg/data postgres
fi
exec postgres -D /pg/data -h 0.0.0.0 -k /pg -c shared_buffers=8MB -c jit=off"#;
/// Adds the query string as a row, if there is one, and prints the app's version and all rows.
const ROWS_PAGE: &str = r#"
export PGHOST=db
[ -z "$QUERY_STRING" ] || sql "insert into notes(note) values ('$QUERY_STRING')"
echo; echo $VERSION $(sql 'select note from notes order by id')"#;

#[test]
#[ignore = "runs with --long"]
fn three_projects_move_go_back_and_move_again_with_every_row() {
    let host = &Host::start(|_| {});
    let mut rows = Vec::new();
    write_projects(host);

    let registry = publish(host, "first");
    host.run("", "docker network create proxy");
    in_each_project(host, "docker compose up -d");
    add_and_check_rows(host, &mut rows, "docker", "first");
    drop(registry);

    let _registry = publish(host, "second");
    move_to_sampan(host, "--yes");
    add_and_check_rows(host, &mut rows, "moved", "first");

    for app in APPS {
        host.run(app, "sampan compose pull app; sampan compose up");
    }
    add_and_check_rows(host, &mut rows, "updated", "second");

    go_back_to_docker(host);
    add_and_check_rows(host, &mut rows, "returned", "second");

    outdated_copies_are_kept_only_on_request(host);
    move_to_sampan(host, "--yes --copy-again");
    add_and_check_rows(host, &mut rows, "moved-again", "second");
}

fn write_projects(host: &Host) {
    host.write_file("front/compose.yaml", FRONT);
    host.write_file("front/site.conf", SITE);
    for app in APPS {
        host.write_file(&format!("{app}/compose.yaml"), APP);
    }
    host.write_file("wiki/compose.override.yaml", NAMED_VOLUME);

    // No registry has these two images.
    let directory = host.scratch.path();
    write_image(directory, "nginx", &[], add_nginx);
    write_image(
        directory,
        "postgres",
        &[("Volumes", json!({"/pg": {}}))],
        |root| {
            add_postgres(root, "bin/database", DATABASE);
            fs::create_dir(root.join("pg")).unwrap();
            chown(root.join("pg"), Some(WWW), Some(WWW)).unwrap();
        },
    );
    host.run(
        "",
        "docker load --quiet --input nginx.tar; docker load --quiet --input postgres.tar",
    );
}

/// Adds PostgreSQL, the command `sql`, and a script that can call both.
fn add_postgres(root: &Path, name: &str, script: &str) {
    image::add_postgres(root);
    let programs = image::postgres_directory().join("bin");
    let prelude = format!("set -e; export TZ=UTC PATH=/bin:{}\n", programs.display());
    let sql = "exec psql -h ${PGHOST:-127.0.0.1} -U www -d postgres -qAtc \"$1\"";
    add_script(root, "bin/sql", &format!("{prelude}{sql}"));
    add_script(root, name, &format!("{prelude}{script}"));
}

/// Serves this version of the apps' image.
fn publish(host: &Host, version: &str) -> Registry {
    let environment = json!(["PATH=/bin", format!("VERSION={version}")]);
    let add_page = |root: &Path| add_postgres(root, "www/cgi-bin/rows", ROWS_PAGE);
    host.serve_image(&write_image(
        host.scratch.path(),
        version,
        &[("Env", environment)],
        add_page,
    ))
}

/// The front comes last, since nginx does not start while a name is unknown.
fn in_each_project(host: &Host, script: &str) {
    for project in APPS.into_iter().chain(["front"]) {
        host.run(project, script);
    }
}

fn move_to_sampan(host: &Host, flags: &str) {
    in_each_project(
        host,
        &format!("docker compose stop; sampan compose up {flags}; docker compose down"),
    );
}

fn go_back_to_docker(host: &Host) {
    let guide = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/compose.md");
    let guide = fs::read_to_string(guide).unwrap();
    let section = guide.split_once("## Going back to Docker").unwrap().1;
    let commands = section
        .split("```")
        .nth(1)
        .unwrap()
        .trim_start_matches("sh");
    in_each_project(host, &commands.replace("sudo ", ""));
}

fn outdated_copies_are_kept_only_on_request(host: &Host) {
    for app in APPS {
        let refusal = host.refusal(app, "docker compose stop; sampan compose down --copy-back");
        assert_has(&refusal, &["may have newer data"]);
        let refusal = host.refusal(app, "sampan compose up --yes");
        assert_has(&refusal, &["--copy-again", "--fresh"]);
        host.run(app, "sampan compose up --yes --fresh");
        let rows = host.run(
            app,
            "sampan compose exec -T db sql 'select count(*) from notes'",
        );
        assert_eq!(rows, "3");
    }
}

/// Adds a row to each app from the LAN, through the front. Each must run this version, and have exactly its own rows.
fn add_and_check_rows(host: &Host, rows: &mut Vec<&str>, row: &'static str, version: &str) {
    for app in APPS {
        let url = format!("{}:8080/{app}", host.node.address);
        let page = |rows: &[&str]| {
            let notes = String::from_iter(rows.iter().map(|row| format!(" {app}-{row}")));
            format!("{version}{notes}\n 200")
        };
        let before = eventually(&url, || {
            let response = curl(&host.laptop, &url)?;
            response
                .ends_with(" 200")
                .then(|| response.clone())
                .ok_or(response)
        });
        assert_eq!(before, page(rows));

        let after = curl(&host.laptop, &format!("--max-time 120 {url}?{app}-{row}"));
        assert_eq!(after.unwrap(), page(&[&rows[..], &[row]].concat()));
    }
    rows.push(row);
}
