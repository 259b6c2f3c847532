//! What helm may reach, and k3s's fields with the real helm, on a server without a node.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sampan_pki::CertificateInfo;

use super::{is_gone, shows};
use crate::support::process::{ControlPlane, Sampan};
use crate::support::{Scratch, eventually, run, tools};

const TEMPLATE: &str = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: {{ .Release.Name }} }\n\
    data: {key: '{{ .Values.size }} {{ join \"+\" .Values.list }}', {{ .Values.extra | default \"other\" | quote }}: ''}\n";

fn write_chart(directory: &Path, schema: &str) {
    fs::create_dir_all(directory.join("templates")).unwrap();
    for (name, text) in [
        ("Chart.yaml", "{apiVersion: v2, name: demo, version: 0.1.0}"),
        ("templates/config.yaml", TEMPLATE),
        ("values.schema.json", schema),
    ] {
        fs::write(directory.join(name), text).unwrap();
    }
}

fn apply(server: &Sampan, name: &str, chart: &str, fields: &str) {
    server.apply(&format!(
        "{{apiVersion: helm.cattle.io/v1, kind: HelmChart, metadata: {{name: {name}, namespace: kube-system}},
        spec: {{targetNamespace: default, chart: 'https://%{{KUBERNETES_API}}%/static/{chart}', {fields}}}}}"
    ));
}

fn state(server: &Sampan, name: &str, part: &str) -> String {
    let get = format!("get hc {name} -n kube-system -o jsonpath={{.status.conditions[0].message}}");
    shows(server, &get, part)
}

#[test]
fn helm_is_confined_and_carries_out_the_fields_of_k3s() {
    let scratch = Scratch::new("helm");
    let (dir, real_helm) = (scratch.path(), tools().join("bin/helm"));
    symlink(&real_helm, dir.join("helm")).unwrap();
    let plane = ControlPlane::spawn_on(&[], |data| {
        write_chart(&data.join("server/static/charts/demo"), "{}");
        let environment = [
            ("PATH", dir.to_str().unwrap()),
            ("HELM_DRIVER", "memory"),
            ("HTTPS_PROXY", "http://proxy.test:3128"),
        ];
        Vec::from(environment.map(|(name, value)| (name.to_owned(), value.to_owned())))
    });
    plane.wait_ready();
    let (server, charts) = (
        &plane.sampan,
        plane.sampan.data_dir.join("server/static/charts"),
    );
    run(Command::new("tar")
        .args(["-czf", "demo.tgz", "demo"])
        .current_dir(&charts));
    shows(server, "api-resources", "helmchartconfigs");

    // An integer stays one, and an index changes one item of a list.
    let fields = "driver: configmap, forceConflicts: true, failurePolicy: abort, valuesContent: 'list: [a, b]',
        valuesSecrets: [{name: absent, keys: [values], ignoreUpdates: true}]";
    let set = "set: {size: 10000000, 'list[1]': 'c,d'}";
    apply(
        server,
        "app",
        "charts/demo.tgz",
        &format!("{fields}, {set}, jobImage: x"),
    );
    state(server, "app", "is installed");
    shows(server, "get configmap app -o yaml", "key: 10000000 a+c,d");
    shows(server, "get configmaps -l owner=helm", "app.v1");
    shows(
        server,
        "get events -n kube-system",
        "spec.jobImage is ignored",
    );

    run(&mut server.kubectl(r#"patch configmap app -p {"data":{"key":"edited"}}"#));
    apply(
        server,
        "app",
        "charts/demo",
        &format!("{fields}, set: {{size: 2}}"),
    );
    shows(server, "get configmap app -o yaml", "key: 2 a+b");

    apply(
        server,
        "app",
        "charts/demo",
        &format!("{fields}, set: {{extra: '?'}}"),
    );
    state(server, "app", "failurePolicy is abort");

    // The schema is valid, and helm would install the chart if it could read it.
    let outside = dir.join("outside.json");
    fs::write(&outside, "{}").unwrap();
    let schema = format!(r#"{{"$ref": "file://{}"}}"#, outside.display());
    write_chart(&charts.join("prying"), &schema);
    apply(server, "prying", "charts/prying", "backOffLimit: 0");
    state(server, "prying", "permission denied");
    shows(server, "get events -n kube-system", "BackoffLimitExceeded");
    write_chart(&dir.join("outside"), "{}");
    symlink(dir.join("outside"), charts.join("link")).unwrap();
    apply(server, "link", "charts/link", "backOffLimit: 0");
    state(server, "link", "leaves the static directory");

    let script = format!(
        "#!/bin/sh\nenv >{0}/env\ncp \"$KUBECONFIG\" {0}/kubeconfig\nexec {1} \"$@\"\n",
        dir.display(),
        real_helm.display()
    );
    // No helm runs meanwhile, and the test's own processes never hold the script open for writing.
    run(&mut server.kubectl("delete hc app -n kube-system --timeout=180s"));
    fs::write(dir.join("script"), script).unwrap();
    run(Command::new("cp")
        .args(["script", "wrapper"])
        .current_dir(dir));
    fs::set_permissions(dir.join("wrapper"), fs::Permissions::from_mode(0o755)).unwrap();
    fs::rename(dir.join("wrapper"), dir.join("helm")).unwrap();
    apply(server, "wrapped", "charts/demo", "");
    state(server, "wrapped", "is installed");
    let environment = fs::read_to_string(dir.join("env")).unwrap();
    assert!(environment.contains("HTTPS_PROXY=http://proxy.test:3128"));
    assert!(
        !environment.contains("SAMPAN_") && !environment.contains("HELM_DRIVER"),
        "{environment}"
    );
    let kubeconfig = fs::read_to_string(dir.join("kubeconfig")).unwrap();
    let (_, rest) = kubeconfig.split_once("client-certificate-data: ").unwrap();
    let pem = STANDARD.decode(rest.lines().next().unwrap()).unwrap();
    let certificate = CertificateInfo::from_pem(&String::from_utf8(pem).unwrap()).unwrap();
    assert!(certificate.not_after < SystemTime::now() + Duration::from_secs(3660));
}

/// Objects that hold data, a StatefulSet that takes its claim with it, and an account that will own a Secret.
const DATA_TEMPLATE: &str = "{apiVersion: v1, kind: Namespace, metadata: {name: extra}}
---
{apiVersion: v1, kind: Secret, metadata: {name: password}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: files}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi} } } }
---
{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: boats.boats.test}, spec: {group: boats.test,
  scope: Namespaced, names: {kind: Boat, plural: boats}, versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object} } }]} }
---
{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: db}, spec: {selector: {matchLabels: {app: db} },
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete},
  template: {metadata: {labels: {app: db} }, spec: {containers: [{name: db, image: none}]} },
  volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi} } } }]} }
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: owner}}
";

#[test]
fn a_pruned_chart_keeps_its_data_and_a_deleted_one_does_not() {
    let plane = ControlPlane::spawn_on(&[], |data| {
        let chart = data.join("server/static/demo");
        write_chart(&chart, "{}");
        // Helm takes a document that begins with a brace for JSON.
        let documents = format!("---\n{DATA_TEMPLATE}").replace("---\n", "---\n# YAML\n");
        fs::write(chart.join("templates/data.yaml"), documents).unwrap();
        vec![("PATH".to_owned(), tools().join("bin").display().to_string())]
    });
    plane.wait_ready();
    let server = &plane.sampan;
    let file = server.data_dir.join("server/manifests/app.yaml");
    let chart = "{apiVersion: helm.cattle.io/v1, kind: HelmChart, metadata: {name: app, namespace: kube-system},
        spec: {targetNamespace: default, chart: 'https://%{KUBERNETES_API}%/static/demo'}}";
    eventually("the directory exists", || {
        fs::write(&file, chart).map_err(|error| error.to_string())
    });
    state(server, "app", "is installed");
    shows(server, "get pvc data-db-0 -o yaml", "kind: StatefulSet");
    let owner = run(&mut server.kubectl("get serviceaccount owner -o jsonpath={.metadata.uid}"));
    server.apply(&format!(
        "{{apiVersion: v1, kind: Secret, metadata: {{name: owned, ownerReferences: [{{apiVersion: v1, kind: ServiceAccount, name: owner, uid: '{owner}'}}]}}}}"
    ));
    let data = "get ns/extra secret/password secret/owned pvc/files pvc/data-db-0 crd/boats.boats.test \
        -o jsonpath={.items[*].metadata['uid','deletionTimestamp']}";
    let before = run(&mut server.kubectl(data));

    fs::rename(&file, file.with_extension("bak")).unwrap();
    for object in [
        "hc/app -n kube-system",
        "configmap/app",
        "statefulset/db",
        "pod/db-0",
    ] {
        is_gone(server, object);
    }
    is_gone(server, "secrets -l owner=helm");
    shows(
        server,
        "get events -n kube-system",
        "PersistentVolumeClaim files",
    );
    assert_eq!(run(&mut server.kubectl(data)), before);

    fs::rename(file.with_extension("bak"), &file).unwrap();
    state(server, "app", "is installed");
    assert_eq!(run(&mut server.kubectl(data)), before);

    run(&mut server.kubectl("delete hc app -n kube-system --timeout=180s"));
    is_gone(server, "pvc/files secret/password");
}
