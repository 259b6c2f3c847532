//! An update runs a destructive migration on PostgreSQL, and the owner undoes it: once in peace, and once through a power cut.

use std::path::Path;
use std::process::Stdio;

use serde_json::json;

use super::checks::{containing, poll};
use super::events::{power_off_all, power_on_all};
use super::messages;
use super::setup::{AGENT, House, KUBECTL};
use crate::support::power::Unsynced;
use crate::support::{image, tools};

const DATABASE: &str = r#"
if [ ! -e /pg/db ]; then
    rm -rf /pg/new; initdb --no-sync --locale=C --wal-segsize=1 -A trust /pg/new
    echo 'host all all all trust' >>/pg/new/pg_hba.conf
    echo 'create table entries(n int)' | postgres --single -D /pg/new postgres
    mv /pg/new /pg/db; sync -f /pg
fi
rm -f /pg/db/postmaster.pid
exec postgres -D /pg/db -h 0.0.0.0 -k '' -c shared_buffers=8MB -c jit=off"#;
/// Any version but the first loses rows, leaves a table that the first cannot read, and crashes.
const APP: &str = r#"
trap exit TERM
until sh /sql 'select 1'; do sleep 1; done
if [ "$(cat /version)" = 1 ]; then sleep 99999 & wait; fi
sh /sql 'delete from entries where n % 2 = 0; alter table entries rename to migrated'
exit 1"#;
const SQL: &str = r#"exec psql -h ${PGHOST:-127.0.0.1} -U postgres -qAtc "$1""#;
const ROWS_PER_ROUND: u32 = 500;

/// One way to run and update the app. Its containers are `db` and `app`.
struct Installation {
    namespace: &'static str,
    /// The workload of the container `db`.
    database: &'static str,
    /// Installs or updates to `$VERSION`.
    apply: String,
    undo: &'static str,
}

pub(super) fn by_manifest(house: &mut House) {
    let pod = json!({
        "nodeSelector": {"kubernetes.io/hostname": house.machines[AGENT].name},
        "securityContext": {"runAsUser": 70},
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
        "containers": [
            {"name": "db", "image": "registry.test/diary:1", "command": ["sh", "/database"], "volumeMounts": [{"name": "data", "mountPath": "/pg"}]},
            {"name": "app", "image": "registry.test/diary:VERSION", "command": ["sh", "/app"]},
        ],
    });
    let labels = json!({"app": "diary"});
    let manifest = json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "diary"}},
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}},
        {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "app"},
            "spec": {"strategy": {"type": "Recreate"}, "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}},
    ]});
    let installation = Installation {
        namespace: "diary",
        database: "deployment/app",
        apply: format!(
            "sed s/VERSION/$VERSION/ <<<'{manifest}' | {KUBECTL} apply --validate=false -n diary -f -"
        ),
        undo: "sampan undo deployment/app -n diary --yes",
    };
    installation.run(house);
}

/// The service that changes has no volume, and migrates the database of one that does not change.
pub(super) fn by_compose(house: &mut House) {
    let project = json!({"name": "journal", "volumes": {"data": {}}, "services": {
        "db": {"image": "registry.test/journal:1", "command": "sh /database", "user": "70", "restart": "always", "volumes": ["data:/pg"]},
        "app": {"image": "registry.test/journal:${VERSION:-1}", "command": "sh /app", "restart": "always", "environment": {"PGHOST": "db"}, "depends_on": ["db"]},
    }});
    std::fs::write(house.nas.path().join("journal.yaml"), project.to_string()).unwrap();
    let node = &house.machines[AGENT].name;
    let installation = Installation {
        namespace: "journal",
        database: "statefulset/db",
        apply: format!("sampan compose -f journal.yaml up --fresh --no-docker-check --node={node}"),
        undo: "sampan compose -p journal undo --yes",
    };
    installation.run(house);
}

/// PostgreSQL is a StatefulSet of its own, on another machine than the app, which has no volume.
pub(super) fn by_helm(house: &mut House) {
    let workload = |kind: &str, node: usize, container: serde_json::Value| {
        let labels = json!({"app.kubernetes.io/instance": "ledger", "app": container["name"]});
        let pod = json!({"nodeSelector": {"kubernetes.io/hostname": house.machines[node].name}, "securityContext": {"runAsUser": 70}, "containers": [container]});
        json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": container["name"]},
            "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}})
    };
    let mut database = workload(
        "StatefulSet",
        0,
        json!({"name": "db", "image": "registry.test/ledger:1", "command": ["sh", "/database"], "volumeMounts": [{"name": "data", "mountPath": "/pg"}]}),
    );
    database["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}]);
    let mut app = workload(
        "Deployment",
        AGENT,
        json!({"name": "app", "image": "registry.test/ledger:{{ .Values.version }}", "command": ["sh", "/app"], "env": [{"name": "PGHOST", "value": "db"}]}),
    );
    app["spec"]["strategy"] = json!({"type": "Recreate"});
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "db"}, "spec": {"selector": {"app": "db"}, "ports": [{"port": 5432}]}});

    let chart = house.nas.path().join("ledger");
    std::fs::create_dir_all(chart.join("templates")).unwrap();
    std::fs::write(
        chart.join("Chart.yaml"),
        "apiVersion: v2\nname: ledger\nversion: 1.0.0\n",
    )
    .unwrap();
    std::fs::write(
        chart.join("templates/all.yaml"),
        format!("{database}\n---\n{app}\n---\n{service}\n"),
    )
    .unwrap();
    let installation = Installation {
        namespace: "ledger",
        database: "statefulset/db",
        // Like kubectl's, Helm's clock is not the house's, so it cannot check a certificate's dates.
        apply: format!(
            "{}/bin/helm upgrade --install ledger ./ledger -n ledger --create-namespace --set version=$VERSION --kubeconfig=/etc/sampan/sampan.yaml --kube-insecure-skip-tls-verify",
            tools().display()
        ),
        undo: "sampan app undo ledger -n ledger --yes",
    };
    installation.run(house);
}

/// Two projects share a media folder. Each is updated, ruins its own data, and is undone.
pub(super) fn beside_another_project(house: &mut House) {
    const PROJECTS: [&str; 2] = ["player", "archive"];
    let node = &house.machines[AGENT];
    node.shell("mkdir -p /var/lib/media; : >/var/lib/media/records");
    let compose = |project: &str, version: u32, command: &str| {
        shell(
            house,
            &format!("VERSION={version} sampan compose -f {project}.yaml {command}"),
        )
    };
    let deploy = |project: &str, version: u32| {
        push_version(house, project, version);
        compose(
            project,
            version,
            &format!("up --fresh --no-docker-check --node={}", node.name),
        )
        .unwrap();
    };
    let exec = |project: &str, script: &str| {
        poll("the service runs", || {
            compose(project, 1, &format!("exec -T web sh -c '{script}'"))
        })
    };
    for project in PROJECTS {
        let web = json!({"image": format!("registry.test/{project}:${{VERSION}}"), "command": "sh -c 'trap exit TERM; sleep 99999 & wait'", "restart": "always", "volumes": ["data:/data", "/var/lib/media:/media"]});
        let file = json!({"name": project, "volumes": {"data": {}}, "services": {"web": web}});
        std::fs::write(
            house.nas.path().join(format!("{project}.yaml")),
            file.to_string(),
        )
        .unwrap();
        deploy(project, 1);
        exec(project, "printf a | tee -a /data/records /media/records");
    }

    for [updated, other] in [PROJECTS, [PROJECTS[1], PROJECTS[0]]] {
        deploy(updated, 2);
        exec(updated, "echo ruined >/data/records");
        exec(other, "printf b | tee -a /data/records /media/records");
        containing(
            &format!("project {other} can write to it too"),
            compose(updated, 2, "undo --yes").unwrap(),
        )
        .unwrap();
    }

    for project in PROJECTS {
        assert_eq!(
            exec(project, "paste /version /data/records /media/records").trim(),
            "1\tab\taabb"
        );
        compose(project, 1, "down").unwrap();
        house.machines[0].shell(&format!("{KUBECTL} delete namespace {project}"));
    }
    house.start_registry();
}

fn push_version(house: &House, name: &str, version: u32) {
    let [archive, base] = ["version.tar", "postgres.tar"].map(|name| house.nas.path().join(name));
    if !base.exists() {
        image::write_with(&base, &["postgres:1"], add_programs);
    }
    image::write_derived(&archive, &base, "version", &version.to_string());
    house.registry.as_ref().unwrap().push(name, &archive);
}

impl Installation {
    fn run(&self, house: &mut House) {
        let namespace = self.namespace;
        self.update(house, 1).unwrap();

        self.add_rows_and_break(house, 1);
        let key = format!("deployment/{namespace}/app");
        messages::wait_for(house, &key, "firing");
        let received = json!(house.ntfy.messages(messages::TOPIC)).to_string();
        let command = self.undo.replace(" --yes", "");
        for part in [
            format!("from registry.test/{namespace}:1"),
            format!("to registry.test/{namespace}:2"),
            command,
        ] {
            assert!(received.contains(&part), "no {part:?} in {received}");
        }
        println!("{}", shell(house, self.undo).unwrap());
        self.expect_rows(house, 1);

        self.add_rows_and_break(house, 2);
        self.undo_until_power_cut(house);
        let output = poll("the undo continues", || shell(house, self.undo));
        println!("{output}");
        self.expect_rows(house, 2);

        house.machines[0].shell(&format!("{KUBECTL} delete namespace {namespace}"));
        house.start_registry();
    }

    fn update(&self, house: &House, version: u32) -> Result<String, String> {
        push_version(house, self.namespace, version);
        shell(house, &format!("export VERSION={version}; {}", self.apply))
    }

    fn sql(&self, house: &House, statement: &str) -> Result<String, String> {
        let Self {
            namespace,
            database,
            ..
        } = self;
        shell(
            house,
            &format!("{KUBECTL} exec -n {namespace} {database} -c db -- sh /sql '{statement}'"),
        )
    }

    fn add_rows_and_break(&self, house: &House, round: u32) {
        let insert = format!(
            "insert into entries select generate_series(1, {}) except select n from entries",
            round * ROWS_PER_ROUND
        );
        poll("PostgreSQL takes the rows", || self.sql(house, &insert));
        self.expect_rows(house, round);
        // `compose up` may or may not see the crash.
        let (Ok(output) | Err(output)) = self.update(house, round + 1);
        println!("{output}");
        poll("the migration has run", || {
            self.sql(house, "select count(*) from migrated")
        });
    }

    /// The first version runs, and has every row.
    fn expect_rows(&self, house: &House, round: u32) {
        let read = format!(
            "{KUBECTL} exec -n {} deployment/app -c app -- sh -c 'echo version $(cat /version); sh /sql \"select count(distinct n) from entries\"'",
            self.namespace
        );
        let expected = format!("version 1\n{}\n", round * ROWS_PER_ROUND);
        poll("the old version has every row", || {
            containing(&expected, shell(house, &read)?)
        });
    }

    /// Cuts the power of all machines while the data is exchanged, before the images are back.
    fn undo_until_power_cut(&self, house: &mut House) {
        let script = format!(
            "cd {}; mkfifo /run/undo; {} 2>/run/undo & exec 3</run/undo; rm /run/undo
            grep -qm1 'putting the data in place\\|the replaced data' <&3; kill -KILL $!",
            house.nas.path().display(),
            self.undo
        );
        let mut command = house.machines[0].command("bash");
        assert!(
            command
                .args(["-ec", &script])
                .stdin(Stdio::null())
                .status()
                .unwrap()
                .success()
        );
        power_off_all(house, Unsynced::Lost);
        power_on_all(house);
        poll("the volume is still held", || {
            let volumes = house.read_api("/api/v1/persistentvolumes")?;
            containing("is under way", volumes.to_string())
        });
    }
}

fn shell(house: &House, line: &str) -> Result<String, String> {
    let nas = house.nas.path().display();
    house.machines[0].try_shell(&format!(
        "cd {nas}; export DOCKER_HOST=unix://$PWD/no-docker.sock; {line} 2>&1"
    ))
}

fn add_programs(root: &Path) {
    image::add_postgres(root);
    std::fs::write(
        root.join("etc/passwd"),
        "root:x:0:0::/:/bin/sh\npostgres:x:70:70::/pg:/bin/sh\n",
    )
    .unwrap();
    std::fs::create_dir(root.join("pg")).unwrap();
    std::os::unix::fs::chown(root.join("pg"), Some(70), Some(70)).unwrap();
    let programs = image::postgres_directory().join("bin");
    for (name, script) in [("database", DATABASE), ("app", APP), ("sql", SQL)] {
        let text = format!(
            "set -e; export TZ=UTC PATH=/bin:{}\n{script}\n",
            programs.display()
        );
        std::fs::write(root.join(name), text).unwrap();
    }
}
