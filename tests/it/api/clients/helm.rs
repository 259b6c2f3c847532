//! Helm 4 with a chart of our own: install, test, upgrade, rollback, uninstall; client-side and server-side apply.

use std::path::Path;
use std::process::Command;

use super::{python, streams};
use crate::support::cluster::{Cluster, IMAGE};
use crate::support::{attempt, eventually, run, tools};

const CHART: &str = "apiVersion: v2\nname: web\nversion: 0.1.0\nappVersion: \"1\"\n";
const VALUES: &str = "replicas: 2\ngreeting: hello\nextra: false\n";

/// A definition that the chart brings, and that stays when releases go.
const DEFINITION: &str = "apiVersion: apiextensions.k8s.io/v1\nkind: CustomResourceDefinition\nmetadata:\n  name: boats.helm.test\n\
    spec:\n  group: helm.test\n  scope: Namespaced\n  names: {kind: Boat, plural: boats}\n  versions:\n  - name: v1\n    \
    served: true\n    storage: true\n    schema:\n      openAPIV3Schema:\n        type: object\n        properties:\n          \
    planks: {type: integer, minimum: 1}\n";

/// Template files of the chart.
const TEMPLATES: &[(&str, &str)] = &[
    (
        "config.yaml",
        "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: {{ .Release.Name }}\n  labels: &labels\n    \
         app.kubernetes.io/managed-by: {{ .Release.Service }}\n    app: {{ .Release.Name }}\ndata:\n  index.html: |\n    {{ .Values.greeting }}\n",
    ),
    (
        "account.yaml",
        "apiVersion: v1\nkind: ServiceAccount\nmetadata:\n  name: {{ .Release.Name }}\n---\napiVersion: rbac.authorization.k8s.io/v1\n\
         kind: Role\nmetadata:\n  name: {{ .Release.Name }}\nrules:\n- apiGroups: ['']\n  resources: [configmaps]\n  verbs: [get]\n---\n\
         apiVersion: rbac.authorization.k8s.io/v1\nkind: RoleBinding\nmetadata:\n  name: {{ .Release.Name }}\nroleRef:\n  \
         apiGroup: rbac.authorization.k8s.io\n  kind: Role\n  name: {{ .Release.Name }}\nsubjects:\n- kind: ServiceAccount\n  \
         name: {{ .Release.Name }}\n  namespace: {{ .Release.Namespace }}\n",
    ),
    (
        "deployment.yaml",
        "apiVersion: apps/v1\nkind: Deployment\nmetadata:\n  name: {{ .Release.Name }}\nspec:\n  replicas: {{ .Values.replicas }}\n  \
         selector:\n    matchLabels:\n      app: {{ .Release.Name }}\n  template:\n    metadata:\n      labels:\n        \
         app: {{ .Release.Name }}\n      annotations:\n        checksum: {{ .Values.greeting | sha256sum }}\n    spec:\n      \
         serviceAccountName: {{ .Release.Name }}\n      terminationGracePeriodSeconds: 0\n      containers:\n      - name: web\n        \
         image: IMAGE\n        command: [sh, -c, 'echo started; exec httpd -f -h /pages -p 8080']\n        ports:\n        - containerPort: 8080\n        \
         readinessProbe:\n          httpGet:\n            port: 8080\n          periodSeconds: 1\n        volumeMounts:\n        \
         - name: pages\n          mountPath: /pages\n      volumes:\n      - name: pages\n        configMap:\n          name: {{ .Release.Name }}\n",
    ),
    (
        "service.yaml",
        "apiVersion: v1\nkind: Service\nmetadata:\n  name: {{ .Release.Name }}\nspec:\n  selector:\n    app: {{ .Release.Name }}\n  \
         ports:\n  - port: 80\n    targetPort: 8080\n",
    ),
    (
        "extra.yaml",
        "{{- if .Values.extra }}\napiVersion: v1\nkind: Secret\nmetadata:\n  name: {{ .Release.Name }}-extra\nstringData:\n  key: value\n{{- end }}\n",
    ),
    (
        "hook.yaml",
        "apiVersion: batch/v1\nkind: Job\nmetadata:\n  name: {{ .Release.Name }}-hook\n  annotations:\n    \
         helm.sh/hook: pre-install,pre-upgrade\n    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded\nspec:\n  \
         template:\n    spec:\n      restartPolicy: Never\n      containers:\n      - name: hook\n        image: IMAGE\n        command: ['true']\n",
    ),
    (
        "boat.yaml",
        "apiVersion: helm.test/v1\nkind: Boat\nmetadata:\n  name: {{ .Release.Name }}\nplanks: {{ .Values.replicas }}\n",
    ),
    (
        "test.yaml",
        "apiVersion: v1\nkind: Pod\nmetadata:\n  name: {{ .Release.Name }}-test\n  annotations:\n    helm.sh/hook: test\n    \
         helm.sh/hook-delete-policy: before-hook-creation\nspec:\n  restartPolicy: Never\n  terminationGracePeriodSeconds: 0\n  \
         containers:\n  - name: test\n    image: IMAGE\n    command: [wget, -qO-, 'http://{{ .Release.Name }}']\n",
    ),
    (
        "NOTES.txt",
        "{{ .Release.Name }} says {{ .Values.greeting }}.\n",
    ),
];

fn write_chart(folder: &Path) {
    std::fs::create_dir_all(folder.join("templates")).unwrap();
    std::fs::write(folder.join("Chart.yaml"), CHART).unwrap();
    std::fs::write(folder.join("values.yaml"), VALUES).unwrap();
    std::fs::create_dir_all(folder.join("crds")).unwrap();
    std::fs::write(folder.join("crds/boats.yaml"), DEFINITION).unwrap();
    for (name, text) in TEMPLATES {
        let text = text.replace("IMAGE", IMAGE);
        std::fs::write(folder.join("templates").join(name), text).unwrap();
    }
}

#[test]
fn helm_and_streams_of_client_libraries() {
    let cluster = Cluster::start("helm");
    let chart = cluster.server.data_dir.with_file_name("chart");
    write_chart(&chart);
    for (release, mode) in [("plain", "false"), ("applied", "true")] {
        let helm = Helm {
            cluster: &cluster,
            chart: &chart,
            release,
            mode,
        };
        println!("helm: --server-side={mode}: {}", helm.lives());
    }
    let helm = Helm {
        cluster: &cluster,
        chart: &chart,
        release: "streams",
        mode: "false",
    };
    helm.upgrade("install", "");
    let pod = cluster.kubectl("get pods -l app=streams -o jsonpath={.items[0].metadata.name}");
    println!("kube crate: {}", streams::streams_work(&cluster, &pod));
    println!(
        "kubernetes package: {}",
        python::streams_work(&cluster, &pod)
    );
}

struct Helm<'a> {
    cluster: &'a Cluster,
    chart: &'a Path,
    release: &'a str,
    mode: &'a str,
}

impl Helm<'_> {
    fn command(&self, arguments: &str) -> Command {
        let server = &self.cluster.server;
        let mut command =
            self.cluster.nodes[0].command(&tools().join("bin/helm").display().to_string());
        command
            .env("KUBECONFIG", server.kubeconfig())
            .env("HOME", server.data_dir.with_file_name("home"))
            .args(arguments.split_whitespace());
        command
    }

    fn upgrade(&self, verb: &str, set: &str) {
        let (release, chart, mode) = (self.release, self.chart.display(), self.mode);
        run(&mut self.command(&format!(
            "{verb} {release} {chart} --server-side={mode} --wait --timeout 60s {set}"
        )));
    }

    fn helm(&self, arguments: &str) -> String {
        run(&mut self.command(arguments))
    }

    /// The chart's own test runs a Pod; what Helm tells of the release is what it has installed.
    fn tests_and_tells(&self) {
        let release = self.release;
        let tested = self.helm(&format!("test {release} --logs --timeout 60s"));
        assert!(
            tested.contains("Succeeded") && tested.contains("hello"),
            "{tested}"
        );
        let all = self.helm(&format!("get all {release}"));
        for part in [format!("{release} says hello."), "kind: Boat".to_owned()] {
            assert!(all.contains(&part), "{part} in {all}");
        }
        let status = self.helm(&format!("status {release} -o json"));
        assert!(status.contains(r#""status":"deployed""#), "{status}");
    }

    /// What the API server refuses becomes a failed revision and a new one like the last good one.
    fn returns_from_a_refused_upgrade(&self) {
        let (release, chart, mode) = (self.release, self.chart.display(), self.mode);
        let refused = attempt(&mut self.command(&format!(
            "upgrade {release} {chart} --server-side={mode} --rollback-on-failure --timeout 60s --set replicas=0"
        )));
        let message = refused.expect_err("planks: 0 is refused");
        assert!(message.contains("planks"), "{message}");
        self.answers("hello");
    }

    fn answers(&self, greeting: &str) {
        let address = self.cluster.kubectl(&format!(
            "get service {} -o jsonpath={{.spec.clusterIP}}",
            self.release
        ));
        let url = format!("http://{address}/");
        eventually(&format!("{url} says {greeting}"), || {
            let mut curl = self.cluster.nodes[1].command("curl");
            let answer = attempt(curl.args(["-sS", "-m", "3", &url]))?;
            if answer.trim() == greeting {
                Ok(())
            } else {
                Err(answer)
            }
        });
    }

    fn has_extra(&self) -> bool {
        let secret = format!("get secret {}-extra -o name", self.release);
        attempt(&mut self.cluster.server.kubectl(&secret)).is_ok()
    }

    fn lives(&self) -> String {
        self.upgrade("install", "");
        self.answers("hello");
        self.tests_and_tells();
        self.upgrade("upgrade", "--set greeting=changed,extra=true,replicas=3");
        self.answers("changed");
        assert!(self.has_extra(), "an object that is new in the chart");
        run(&mut self.command(&format!(
            "rollback {} 1 --wait --timeout 60s --server-side={}",
            self.release, self.mode
        )));
        self.answers("hello");
        assert!(
            !self.has_extra(),
            "an object that the old chart did not have"
        );
        self.returns_from_a_refused_upgrade();
        let history = self.helm(&format!("history {} -o json", self.release));
        let history: serde_json::Value = serde_json::from_str(&history).unwrap();
        let revisions = history.as_array().map_or(0, Vec::len);
        assert_eq!(revisions, 5, "{history}");
        self.helm(&format!("uninstall {} --wait --timeout 60s", self.release));
        eventually("nothing of the release is left", || {
            let kinds = "deployments,services,configmaps,secrets,serviceaccounts,roles,rolebindings,jobs,boats";
            let left = self.cluster.kubectl(&format!("get {kinds} -o name"));
            let ours: Vec<&str> = left
                .lines()
                .filter(|name| name.contains(self.release))
                .collect();
            if ours.is_empty() {
                Ok(())
            } else {
                Err(ours.join(" "))
            }
        });
        "installed with hooks and a definition, tested, upgraded, rolled back, a refused upgrade taken back, uninstalled; \
         5 revisions, answers right 4 of 4, objects left 0".to_owned()
    }
}
