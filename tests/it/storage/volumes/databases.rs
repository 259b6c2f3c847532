//! A Pod that runs PostgreSQL under pgbench on one claim, and a SQLite writer on another.

use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::{claim, exec};
use crate::support::process::Sampan;
use crate::support::{eventually, image, run};

const IMAGE: &str = "sampan.test/db:1";
/// Each turn writes its number to one claim and then to the other, so a snapshot of one instant has them at most one apart.
const WORKLOAD: &str = r#"
    if [ ! -e /pg/ready ]; then
        rm -rf /pg/data/*; initdb --no-sync --locale=C --wal-segsize=1 -A trust >/dev/null
        pg_ctl -w -t 600 start; pgbench -i -q; psql -c 'create extension amcheck'; pg_ctl -w -t 600 stop
        sqlite3 /lite/db 'pragma journal_mode=wal; create table if not exists t(n integer primary key, data blob)'; touch /pg/ready
    fi
    eval "$START"
    pgbench -n -c 2 -R 100 -T 100000 &
    while :; do echo 'insert into t(data) values(randomblob(3000));'; sleep 0.05; done | sqlite3 -cmd '.timeout 100000' -cmd 'pragma mmap_size=100000000' /lite/db &
    n=0; while :; do n=$((n + 1)); echo $n >>/pg/turns; echo $n >>/lite/turns; sleep 0.02; done"#;
const START: &str = "rm -f /pg/data/postmaster.pid; pg_ctl -w -t 600 -o '-c shared_buffers=8MB -c max_wal_size=8MB -c min_wal_size=2MB -c jit=off' start";
const COUNT: &str = "psql -Atc 'select count(*) from pgbench_history'; sqlite3 -cmd '.timeout 100000' /lite/db 'select count(*) from t'";
const CHECK: &str = "pg_amcheck --heapallindexed -r 'pgbench_*'
    psql -Atc 'select (select sum(abalance) from pgbench_accounts) = (select sum(delta) from pgbench_history)'
    sqlite3 -cmd '.timeout 100000' /lite/db 'pragma integrity_check'";

/// Transactions of pgbench, and rows of the SQLite writer.
#[derive(Debug, Clone, Copy)]
pub(super) struct Committed([u64; 2]);

impl Committed {
    pub(super) fn read(server: &Sampan) -> Result<Self, String> {
        Self::of(server, "db-0")
    }

    fn of(server: &Sampan, pod: &str) -> Result<Self, String> {
        let text = exec(server, pod, &format!("test -e /pg/ready; {COUNT}"))?;
        let counts = text
            .lines()
            .filter_map(|line| line.parse().ok())
            .filter(|count| *count > 0);
        Vec::from_iter(counts)
            .try_into()
            .map(Self)
            .map_err(|_| text)
    }
}

pub(super) fn write_image(archive: &Path) {
    image::write_with(archive, &[IMAGE], |root| {
        image::add_postgres(root);
        image::add_program(root, Path::new("/usr/bin/sqlite3"));
        std::fs::write(root.join("etc/passwd"), "postgres:x:70:70::/tmp:/bin/sh\n").unwrap();
        run(Command::new("sh")
            .args([
                "-ec",
                "mkdir -p pg/data var/run/postgresql; chmod 1777 tmp var/run/postgresql",
            ])
            .current_dir(root));
    });
}

fn pod_spec(script: &str) -> Value {
    let path = format!(
        "/bin:/usr/bin:{}/bin",
        image::postgres_directory().display()
    );
    let env = [
        ("PATH", path.as_str()),
        ("PGDATA", "/pg/data"),
        ("START", START),
        ("TZ", "UTC"),
    ]
    .map(|(name, value)| json!({"name": name, "value": value}));
    let mounts = ["pg", "lite"].map(|name| json!({"name": name, "mountPath": format!("/{name}")}));
    json!({
        "terminationGracePeriodSeconds": 1, "securityContext": {"runAsUser": 70, "runAsGroup": 70},
        // `$$` is how a Pod's command says `$`.
        "containers": [{"name": "main", "image": IMAGE, "imagePullPolicy": "Never", "command": ["sh", "-ec", script.replace('$', "$$")], "env": env, "volumeMounts": mounts}],
    })
}

/// The Pod `db-0`, with the claims `pg-db-0` and `lite-db-0`.
pub(super) fn start(server: &Sampan) {
    let labels = json!({"app": "db"});
    let spec = json!({
        "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod_spec(WORKLOAD)},
        "volumeClaimTemplates": [claim("pg"), claim("lite")],
    });
    server.apply(&json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"}, "spec": spec}).to_string());
    eventually("the Pod is scheduled", || {
        crate::support::attempt(
            &mut server.kubectl("wait --for=condition=PodScheduled pod/db-0 --timeout=1s"),
        )
    });
}

fn check(server: &Sampan, pod: &str, before: Committed) {
    let found = eventually("the databases have recovered", || {
        Committed::of(server, pod)
    });
    assert!(
        found.0[0] >= before.0[0] && found.0[1] >= before.0[1],
        "{found:?} lacks some of {before:?}"
    );
    assert_eq!(exec(server, pod, CHECK).unwrap(), "t\nok\n");
}

/// The workload adds to the counts again, so the turns show that it did not start empty.
pub(super) fn check_running(server: &Sampan, before: Committed) {
    check(server, "db-0", before);
    eventually("the turns start anew behind the restored ones", || {
        exec(server, "db-0", "test $(grep -cx 1 /lite/turns) -gt 1")
    });
}

/// The claims `pg-ROUND` and `lite-ROUND`.
pub(super) fn check_claims(server: &Sampan, round: u32, before: Committed) {
    let (name, mut spec) = (
        format!("check-{round}"),
        pod_spec(r#"eval "$START"; sleep 100000"#),
    );
    spec["volumes"] = json!(["pg", "lite"].map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": format!("{name}-{round}")}})));
    server.apply(
        &json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
            .to_string(),
    );
    check(server, &name, before);
    let apart = exec(
        server,
        &name,
        "echo $(($(wc -l </pg/turns) - $(wc -l </lite/turns)))",
    )
    .unwrap();
    assert!(
        ["0", "1"].contains(&apart.trim()),
        "the claims are {apart} turns apart"
    );
}
