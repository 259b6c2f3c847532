//! A Helm release with a `local-path` claim and a static volume is deleted.

use std::fs;
use std::path::Path;

use super::home::Home;
use super::{path_of, restic, sampan, set_up, succeed, wait_for_text};
use crate::support::cluster::IMAGE;
use crate::support::process::Sampan;
use crate::support::{attempt, eventually, run, tools};

const TEMPLATES: &str = r#"
apiVersion: v1
kind: Secret
metadata: {name: album}
stringData: {word: "{{ .Values.word }}"}
---
apiVersion: v1
kind: Service
metadata: {name: album}
spec: {selector: {app: album}, ports: [{port: 8080}]}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: db, labels: {word: "{{ .Values.word }}"}}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: disk}
spec: {storageClassName: "", accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: disk}
spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, hostPath: {path: "{{ .Values.disk }}"}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: album, labels: {word: "{{ .Values.word }}"}}
spec:
  selector: {matchLabels: {app: album}}
  template:
    metadata: {labels: {app: album}}
    spec:
      terminationGracePeriodSeconds: 0
      volumes: [{name: db, persistentVolumeClaim: {claimName: db}}]
      containers: [{name: main, image: "{{ .Values.image }}", envFrom: [{secretRef: {name: album}}], volumeMounts: [{name: db, mountPath: /db}]}]
"#;

fn write(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

#[test]
fn a_deleted_helm_release_comes_back_and_helm_accepts_it() {
    let home = Home::new("release");
    let (server, chart, disk) = (&home.start(), home.path("chart"), home.path("disk"));
    write(
        &chart.join("Chart.yaml"),
        "{apiVersion: v2, name: album, version: 1.0.0}",
    );
    write(&chart.join("templates/all.yaml"), TEMPLATES);
    let helm = |arguments: &str| {
        let line = format!(
            "{} -n home {arguments} album {} --set image={IMAGE},disk={}",
            tools().join("bin/helm").display(),
            chart.display(),
            disk.display()
        );
        run(server
            .shell(&line)
            .env("KUBECONFIG", server.kubeconfig())
            .env("HOME", home.path("helm")))
    };
    let exec = |line| {
        eventually("the Pod runs", || {
            attempt(&mut server.kubectl_args(&[
                "exec",
                "-n",
                "home",
                "deploy/album",
                "--",
                "sh",
                "-ec",
                line,
            ]))
        })
    };
    helm("install --create-namespace --set word=first");
    exec("echo rows >/db/table");
    set_up(server, &home.path("repository"));
    a_static_volume_opts_in(&home, server);
    succeed(server, "volume backup -n home db");
    succeed(server, "backup");

    // Only the repository has the data, and its last backup of the cluster is of after the accident.
    run(&mut server.kubectl("annotate storageclass local-path sampan.io/trash=false"));
    run(&mut server.kubectl("delete namespace home"));
    succeed(server, "backup");
    succeed(server, "restore --namespace home --yes");
    assert_eq!(exec("echo $word; cat /db/table"), "first\nrows\n");
    assert_eq!(path_of(server, "disk -n home"), disk);
    let said = helm("upgrade --set word=second");
    assert!(said.contains("REVISION: 2"), "{said}");
    assert_eq!(
        run(&mut server.kubectl(
            "get -n home pvc/db deploy/album -o jsonpath={.items[*].metadata.labels.word}"
        )),
        "second second"
    );
}

fn a_static_volume_opts_in(home: &Home, server: &Sampan) {
    let disk = home.path("disk");
    let names = ["photo", "album/photo", "album/a.tmp", "cache/thumb"];
    for name in names {
        write(&disk.join(name), "old");
    }
    fs::hard_link(server.kubeconfig(), disk.join("album/key [1]")).unwrap();
    for annotation in ["sampan.io/backup=true", "sampan.io/node="] {
        wait_for_text("the annotation is named", annotation, || {
            sampan(server, "status")
        });
        run(&mut server.kubectl(&format!(
            "annotate --overwrite pv disk sampan.io/backup-exclude=*.tmp,/cache {}",
            annotation.replace("node=", "node=a")
        )));
    }
    succeed(server, "volume backup -n home disk");
    let stored = run(restic(&home.path("repository")).args([
        "ls",
        "--no-lock",
        "--host=home/disk",
        "latest",
    ]));
    assert_eq!(
        Vec::from_iter(
            stored
                .lines()
                .filter_map(|line| line.strip_prefix("/data/"))
        ),
        ["album", "album/photo", "photo"]
    );

    for name in names.iter().chain(&["later"]) {
        write(&disk.join(name), "new");
    }
    succeed(server, "volume restore -n home disk --yes");
    assert_eq!(
        names.map(|name| fs::read_to_string(disk.join(name)).unwrap()),
        ["old", "old", "new", "new"]
    );
    assert!(disk.join("album/key [1]").exists() && !disk.join("later").exists());
    let mut aside = fs::read_dir(home.path(".sampan-backup/replaced")).unwrap();
    assert!(aside.any(|entry| entry.unwrap().path().join("later").exists()));
}
