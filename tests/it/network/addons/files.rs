//! The manifests directory and HelmCharts, on a server without a node.

use std::fs;
use std::process::Command;

use super::{containing, is_gone, shows};
use crate::support::process::ControlPlane;
use crate::support::{Scratch, attempt, eventually, output, run, tools};

/// The custom resource comes before its CRD, and both before their namespace.
const BOATS: &str = "{apiVersion: boats.test/v1, kind: Boat, metadata: {name: one, namespace: harbour}}
---
{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: boats.boats.test}, spec: {group: boats.test,
  scope: Namespaced, names: {kind: Boat, plural: boats}, versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: harbour}}
";

fn config_map(name: &str, value: &str) -> String {
    format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\ndata: {{key: {value}}}\n")
}

#[test]
fn manifests_are_applied_and_pruned_with_care() {
    let mut plane = ControlPlane::start(&["--node-name=a"]);
    let directory = plane.sampan.data_dir.join("server/manifests");
    eventually("the directory exists", || {
        fs::create_dir(directory.join("apps")).map_err(|error| error.to_string())
    });
    let write = |name: &str, text: &str| fs::write(directory.join(name), text).unwrap();
    write("apps/boats.YAML", BOATS);
    write("never.yaml.skip", "");
    for name in ["never", "skipped", "moved", "shared", "pruned"] {
        write(&format!("{name}.yaml"), &config_map(name, "first"));
    }
    shows(&plane.sampan, "get boats -n harbour", "one");
    write("pruned.yaml", &config_map("pruned", "second"));
    shows(&plane.sampan, "get configmap pruned -o yaml", "key: second");
    shows(
        &plane.sampan,
        "get configmap manifests-a -n kube-system -o yaml",
        "skipped.yaml",
    );
    // What a second server with one of the files writes.
    plane.sampan.apply(
        r#"{apiVersion: v1, kind: ConfigMap, metadata: {name: manifests-b, namespace: kube-system, labels: {sampan.io/manifests: inventory}}, data: {objects.json:
        '[[{"group": "", "kind": "ConfigMap", "namespace": "default", "name": "shared"}, {"file": "x.yaml", "uid": "", "absent": false}]]'}}"#,
    );

    write("owner.yaml", &config_map("owner", "first"));
    shows(&plane.sampan, "get configmaps", "owner");
    let uid = run(&mut plane
        .sampan
        .kubectl("get configmap owner -o jsonpath={.metadata.uid}"));
    plane.sampan.apply(&format!(
        "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: data, ownerReferences: [{{apiVersion: v1, kind: ConfigMap, name: owner, uid: '{uid}'}}]}},
        spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Mi}}}}}}}}"
    ));

    // Files change while the server is down, and one of them is broken.
    plane.sampan.terminate();
    write("skipped.yaml.skip", "");
    write(
        "broken.yaml",
        "# comment\n---\nkind: ConfigMap\nkey: a: b\n",
    );
    fs::rename(
        directory.join("moved.yaml"),
        directory.join("apps/moved.yml"),
    )
    .unwrap();
    for name in [
        "apps/boats.YAML",
        "shared.yaml",
        "pruned.yaml",
        "owner.yaml",
    ] {
        fs::remove_file(directory.join(name)).unwrap();
    }
    plane.start_again();
    let server = &plane.sampan;
    shows(server, "get events -n kube-system", "broken.yaml:4: ");
    let port = plane.url.rsplit(':').next().unwrap();
    let mut status = Command::new(env!("CARGO_BIN_EXE_sampan"));
    status
        .args([
            "status",
            "--disable-agent",
            "--https-listen-port",
            port,
            "--data-dir",
        ])
        .arg(&server.data_dir);
    let mut status = || String::from_utf8(output(&mut status).stdout).unwrap();
    eventually("status names the line", || {
        containing("manifests: broken.yaml:4: ", Ok(status()))
    });
    let why = || {
        let mut why = Command::new(env!("CARGO_BIN_EXE_sampan"));
        why.args(["why", "--kubeconfig"]).arg(server.kubeconfig());
        String::from_utf8(output(&mut why).stdout).unwrap()
    };
    eventually("why lists the file", || {
        containing("cannot apply its manifest broken.yaml:4", Ok(why()))
    });
    let inventory = run(&mut server.kubectl("get configmap manifests-a -n kube-system -o json"));
    assert!(
        inventory.contains("pruned.yaml") && !inventory.contains("true"),
        "pruning has begun: {inventory}"
    );

    fs::write(directory.join("renovate.json"), r#"{"extends": []}"#).unwrap();
    fs::remove_file(directory.join("broken.yaml")).unwrap();
    for event in [
        "renovate.json is left out",
        "default/pruned is no longer in pruned.yaml and was deleted",
        "Namespace harbour is no longer",
        "its claims would be deleted with it",
        "another server's manifests have it",
    ] {
        shows(server, "get events -n kube-system", event);
    }
    assert!(!why().contains("broken.yaml"));
    is_gone(server, "boats -n harbour");
    run(&mut server.kubectl("get crd/boats.boats.test namespace/harbour"));
    let left = run(&mut server.kubectl("get configmaps -o jsonpath={.items[*].metadata.name}"));
    assert_eq!(left, "kube-root-ca.crt moved owner shared skipped");
    assert!(!status().contains("manifests"));

    // A file that parses but cannot be applied prunes nothing either.
    write(
        "apps/moved.yml",
        &config_map("moved", "first").replace("ConfigMap", "Configmap"),
    );
    shows(server, "get events -n kube-system", "no kind Configmap");
    let inventory = run(&mut server.kubectl("get configmap manifests-a -n kube-system -o json"));
    assert!(
        inventory.contains("moved.yml") && !inventory.contains("true"),
        "{inventory}"
    );

    // Nor does a new machine of the same name, which has other files.
    plane.sampan.terminate();
    fs::remove_dir_all(&directory).unwrap();
    fs::remove_file(directory.with_extension("owned")).unwrap();
    fs::create_dir(&directory).unwrap();
    write("new.yaml", &config_map("new", "first"));
    plane.start_again();
    let get = "get configmap manifests-a -n kube-system -o json";
    shows(&plane.sampan, get, "new.yaml");
    assert!(!run(&mut plane.sampan.kubectl(get)).contains("moved.yml"));
    run(&mut plane.sampan.kubectl("get configmap moved"));
}

/// A chart with a hook that never ends while `hang` is set: this server has no node to run it.
fn packaged_chart(scratch: &Scratch) -> String {
    let chart = scratch.path().join("demo");
    fs::create_dir_all(chart.join("templates")).unwrap();
    fs::write(
        chart.join("Chart.yaml"),
        "{apiVersion: v2, name: demo, version: 0.1.0}",
    )
    .unwrap();
    fs::write(
        chart.join("templates/config.yaml"),
        config_map("demo", "{{ toJson .Values | squote }} "),
    )
    .unwrap();
    let hook = "{{ if .Values.hang }}\napiVersion: batch/v1\nkind: Job\nmetadata: {name: hook, annotations: {helm.sh/hook: post-install}}\n\
        spec: {template: {spec: {restartPolicy: Never, containers: [{name: main, image: none}]}}}\n{{ end }}";
    fs::write(chart.join("templates/hook.yaml"), hook).unwrap();
    run(Command::new("sh")
        .args(["-c", "tar -czf - demo | base64 -w0"])
        .current_dir(scratch.path()))
}

#[test]
fn helm_charts_are_installed_resumed_upgraded_and_uninstalled() {
    let scratch = Scratch::new("chart");
    let (content, bin) = (packaged_chart(&scratch), scratch.path().join("bin"));
    fs::create_dir(&bin).unwrap();
    let mut plane = ControlPlane::spawn_on(&[], |_| {
        vec![("PATH".to_owned(), bin.display().to_string())]
    });
    plane.wait_ready();
    let chart = |namespace: &str, hang: bool| {
        format!(
            "{{apiVersion: helm.cattle.io/v1, kind: HelmChart, metadata: {{name: demo, namespace: {namespace}}}, spec: {{chartContent: {content},
            targetNamespace: apps, createNamespace: true, jobImage: ignored, valuesContent: '{{a: chart, b: chart}}', set: {{hang: {hang}, c.d: '$(id); x'}}}}}}"
        )
    };
    shows(&plane.sampan, "api-resources", "helmchartconfigs");
    plane.sampan.apply(&chart("default", false));
    shows(&plane.sampan, "get helmchart demo", "WrongNamespace");
    plane.sampan.apply(&chart("kube-system", true));
    // Unless this machine has helm where the server looks beside its PATH.
    let reason = eventually("helm is missed or run", || {
        let reason = attempt(&mut plane.sampan.kubectl(
            "get helmchart demo -n kube-system -o jsonpath={.status.conditions[0].reason}",
        ))?;
        (!reason.is_empty())
            .then_some(reason)
            .ok_or_else(String::new)
    });
    let is_installed = ["/usr/local/bin/helm", "/snap/bin/helm"]
        .iter()
        .any(|path| fs::exists(path).unwrap());
    assert_eq!(
        reason,
        if is_installed {
            "Installing"
        } else {
            "HelmNotFound"
        }
    );
    std::os::unix::fs::symlink(tools().join("bin/helm"), bin.join("helm")).unwrap();

    // The server stops, and helm with it, in the middle of the install.
    shows(&plane.sampan, "get jobs -n apps", "hook");
    let uid = "get configmap demo -n apps -o jsonpath={.metadata.uid}";
    let created = run(&mut plane.sampan.kubectl(uid));
    plane.sampan.apply(&chart("kube-system", false));
    shows(
        &plane.sampan,
        "get secrets -n apps -l status=pending-install",
        "demo",
    );
    plane.sampan.terminate();
    plane.start_again();
    let server = &plane.sampan;
    shows(server, "get helmchart demo -n kube-system", "Installed");
    assert_eq!(run(&mut server.kubectl(uid)), created);

    server.apply("{apiVersion: helm.cattle.io/v1, kind: HelmChartConfig, metadata: {name: demo, namespace: kube-system}, spec: {valuesContent: 'b: config'}}");
    shows(
        server,
        "get configmap demo -n apps -o jsonpath={.data.key}",
        r#"{"a":"chart","b":"config","c":{"d":"$(id); x"},"hang":false}"#,
    );
    run(&mut server.kubectl("delete helmchart demo -n kube-system --timeout=180s"));
    is_gone(server, "configmap/demo -n apps");
    assert!(!server.data_dir.join("server/helm-run").exists());
}
