//! `sampan migrate` on machines with k3s's files. The script `migrate/k3s` stands in for k3s; in the long form it runs upstream's
//! kube-apiserver, controller manager and etcd, and otherwise Sampan's API server.

use std::process::Command;

use crate::support::machine::{Machine, difference, fails};
use crate::support::{Scratch, attempt, eventually, image, long, netns, output, run, tools};

const SAMPAN: &str = env!("CARGO_BIN_EXE_sampan");
const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/operate/migrate");
const KUBECONFIG: &str = "/etc/rancher/k3s/k3s.yaml";
const NODE: &str = "pi-0a1b2c3d";
const IMAGE: &str = "sampan.test/web:1";
const VOLUME: &str = "/var/lib/rancher/k3s/storage/pvc-1_home_data";
const CTR: &str = "ctr --address /run/k3s/containerd/containerd.sock --namespace k8s.io";
/// All of k3s's files but the volume, and those that its containerd writes.
const K3S_FILES: &str = "find /etc/rancher /etc/systemd/system/k3s* /var/lib/rancher -name containerd -prune -o -name 'pvc-1_*' -prune \
    -o -type f -printf '%p %m %T@\n' -o -printf '%p %m\n' | sort";
const UIDS: &str = "get -n home -o custom-columns=:kind,:metadata.name,:metadata.uid \
    namespace/home pod/db deployment/web service/db secret/password pvc/data pv/pvc-1 lamps.example.com/porch node/pi-0a1b2c3d";

struct K3s {
    machine: Machine,
}

impl K3s {
    fn install(name: &str) -> Self {
        let machine = Machine::new(name);
        machine.shell(&format!("mkdir /var/lib/stand-in && ln -s {SAMPAN} /var/lib/stand-in/sampan && {FIXTURES}/k3s install"));
        let actions = format!(
            "case $1 in disable) {FIXTURES}/k3s stop ;; enable) {FIXTURES}/k3s start ;; *) exit 1 ;; esac"
        );
        machine.fake("systemctl", &actions);
        machine.fake("k3s-killall.sh", &format!("{FIXTURES}/k3s killall"));
        if long() {
            let upstream = tools().join("kubernetes");
            assert!(
                upstream.join("bin/kube-apiserver").exists(),
                "run SAMPAN_TEST_LONG=1 tests/tools/need, which needs micromamba"
            );
            machine.shell(&format!(
                "ln -s {} /var/lib/stand-in/kubernetes",
                upstream.display()
            ));
        }
        Self { machine }
    }

    /// Starts it with the objects of `cluster.yaml`.
    fn start(&self) {
        let chart = "/var/lib/rancher/k3s/server/static/own";
        self.machine.shell(&format!(
            "mkdir -p {VOLUME} {chart}/templates && echo '{{apiVersion: v2, name: own, version: 1.0.0}}' >{chart}/Chart.yaml && \
             echo '{{apiVersion: v1, kind: ConfigMap, metadata: {{name: from-chart}}}}' >{chart}/templates/a.yaml && \
             cp {}/bin/helm /usr/local/bin && {FIXTURES}/k3s start",
            tools().display()
        ));
        // Custom objects wait for their CRDs. Server-side, because discovery fails in part without a metrics-server.
        self.kubectl(&format!("apply --server-side -f {FIXTURES}/cluster.yaml"));
        self.patch_status("pv pvc-1", r#"{"phase":"Bound"}"#);
        self.patch_status(
            "-n home service db",
            r#"{"loadBalancer":{"ingress":[{"ip":"192.0.2.7"}]}}"#,
        );
        if long() {
            self.machine.shell(&format!("{FIXTURES}/k3s controllers"));
            self.kubectl(
                "wait -n kube-system --for=jsonpath={.status.replicas}=1 deployment/coredns",
            );
        }
    }

    /// With k3s's kubeconfig, until it succeeds.
    fn kubectl(&self, arguments: &str) -> String {
        eventually(arguments, || {
            attempt(&mut self.machine.kubectl(KUBECONFIG, arguments))
        })
    }

    fn patch_status(&self, object: &str, status: &str) {
        self.kubectl(&format!(
            "patch {object} --subresource=status --type=merge -p {{\"status\":{status}}}"
        ));
    }

    fn apply(&self, manifest: &str) {
        self.machine
            .shell(&format!("echo '{manifest}' >/var/log/manifest.yaml"));
        self.kubectl("apply --server-side -f /var/log/manifest.yaml");
    }

    fn migrate(&self, options: &str) -> Command {
        let mut command = self.machine.command(SAMPAN);
        command
            .args(["migrate", "--data-dir", &self.machine.data_dir])
            .args(options.split_whitespace());
        command
    }

    fn expect(&self, line: &str, wanted: &str) {
        eventually(line, || {
            let found = attempt(self.machine.command("sh").args(["-c", line]))?;
            if found.contains(wanted) {
                Ok(())
            } else {
                Err(found)
            }
        });
    }

    /// Imports an image, and runs a container of it that needs SIGTERM to save its data.
    fn run_container(&self) {
        let scratch = Scratch::new("k3s-image");
        let archive = scratch.path().join("web.tar");
        image::write(&archive, &[IMAGE]);
        self.expect(&format!("{CTR} version"), "Server");
        let content = std::fs::File::open(&archive).unwrap();
        run(self
            .machine
            .command("sh")
            .args(["-c", &format!("{CTR} images import --no-unpack -")])
            .stdin(content));
        let id = format!("sampan-test-k3s-{}", std::process::id());
        self.machine.shell(&format!(
            "{CTR} run --detach --null-io --snapshotter native --cgroup /{id} --mount type=bind,src={VOLUME},dst=/data,options=rbind:rw {IMAGE} {id} \
             sh -c 'trap \"echo saved >/data/state; exit\" TERM; echo running >/data/state; sleep 3600 & wait' && \
             init=$(cat /run/k3s/containerd/*.task/k8s.io/{id}/init.pid) && echo {id} $(cut -d' ' -f4 /proc/$init/stat) >/var/lib/stand-in/container"
        ));
        self.expect(&format!("cat {VOLUME}/state"), "running");
    }
}

impl Drop for K3s {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let logs = output(self.machine.command("tail").args([
                "-n",
                "40",
                "/var/lib/stand-in/log",
                "/var/log/sampan.log",
            ]));
            eprintln!("{}", String::from_utf8_lossy(&logs.stdout));
        }
        output(
            self.machine
                .command(&format!("{FIXTURES}/k3s"))
                .arg("killall"),
        );
    }
}

fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in:\n{text}");
    }
}

#[test]
fn takes_over_a_server_and_goes_back() {
    let k3s = K3s::install("k3s");
    let machine = &k3s.machine;
    k3s.start();
    k3s.run_container();
    // More than a page.
    let many = (0..60).map(|number| format!("{{apiVersion: v1, kind: ConfigMap, metadata: {{name: c{number}, namespace: home, labels: {{many: x}}}}}}"));
    k3s.apply(&format!(
        "{{apiVersion: v1, kind: List, items: [{}]}}",
        Vec::from_iter(many).join(",")
    ));
    let (uids, token) = (
        k3s.kubectl(UIDS),
        k3s.kubectl("create token default -n home"),
    );
    let lines = |text: String| Vec::from_iter(text.lines().map(str::to_owned));
    let files = lines(machine.shell(K3S_FILES));

    refusals_change_nothing(&k3s);

    // Its Pod cannot start before Sampan has.
    k3s.apply(
        "{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration, metadata: {name: down}, webhooks: [{name: down.example.com, \
         admissionReviewVersions: [v1], sideEffects: None, clientConfig: {service: {namespace: home, name: none}}, \
         rules: [{operations: [CREATE], apiGroups: [\"\"], apiVersions: [v1], resources: [services, configmaps, secrets]}]}]}",
    );
    let said = run(&mut k3s.migrate("--set selinux="));
    println!("{said}");
    assert_has(
        &said,
        &[
            "sampan: ready",
            "sudo sampan uninstall\n  sudo systemctl enable --now k3s",
            "uninstaller deletes",
        ],
    );
    assert_eq!(
        machine.calls(),
        ["systemctl disable --now k3s", "k3s-killall.sh "]
    );
    k3s.kubectl("delete validatingwebhookconfiguration down");

    assert_eq!(k3s.kubectl(UIDS), uids);
    assert_eq!(
        k3s.kubectl("get -n home configmaps -l many -o name")
            .lines()
            .count(),
        60
    );
    let with_token = format!(
        "curl -sf --cacert /var/lib/rancher/k3s/server/tls/server-ca.crt -H 'Authorization: Bearer {}'",
        token.trim()
    );
    for name in ["file.test", "flag.test", "learned.test"] {
        let secret = format!("https://{name}:6443/api/v1/namespaces/home/secrets/password");
        k3s.expect(
            &format!("{with_token} --resolve {name}:6443:127.0.0.1 {secret}"),
            "Y29ycmVjdC1ob3JzZQ==",
        );
    }
    let data_dir = &machine.data_dir;
    let plain = machine.shell(&format!(
        "grep -rl Y29ycmVjdC1ob3JzZQ {data_dir}/server || true"
    ));
    assert_eq!(plain, "", "Secrets are encrypted");
    assert_eq!(
        machine.shell("stat -c %a /etc/sampan/config.yaml /etc/sampan/sampan.yaml"),
        "600\n644\n"
    );
    machine.shell(&format!(
        "cmp {data_dir}/server/token /var/lib/rancher/k3s/server/token"
    ));
    workloads_run(&k3s);

    run(&mut machine.sampan(&["uninstall"]));
    assert_eq!(
        difference(&files, &lines(machine.shell(K3S_FILES))),
        [""; 0]
    );
    machine.shell("systemctl enable --now k3s");
    k3s.kubectl("get -n kube-system deployment/coredns");
    assert_eq!(k3s.kubectl(UIDS), uids);
    assert_eq!(
        machine.shell(&format!("cat {VOLUME}/state")),
        "saved\nunder Sampan\n"
    );
    k3s.expect(
        &format!("{SAMPAN} migrate --data-dir {data_dir} --set selinux= || true"),
        "holds a cluster or node already",
    );
}

fn refusals_change_nothing(k3s: &K3s) {
    let stdout = |options: &str| {
        let refused = output(&mut k3s.migrate(options));
        assert!(!refused.status.success());
        String::from_utf8_lossy(&[refused.stdout, refused.stderr].concat()).into_owned()
    };
    let report = eventually("--dry-run passes", || {
        attempt(&mut k3s.migrate("--dry-run --set selinux="))
    });
    assert_has(
        &report,
        &[
            IMAGE,
            "own.yaml",
            "local-path volumes (1)",
            "k3s's own kube-system/coredns",
            "(1 in this cluster)",
        ],
    );
    assert!(
        !report.contains("join-password") && !report.contains("coredns.yaml"),
        "{report}"
    );
    assert_has(
        &stdout(""),
        &[
            "Prevents the migration:\n  - option --selinux: ",
            "nothing was changed",
        ],
    );
    assert_has(
        &fails(&mut k3s.migrate("--set selinux")),
        &["expected NAME=VALUE"],
    );
    k3s.apply("{apiVersion: v1, kind: Node, metadata: {name: second}}");
    assert_has(
        &stdout("--set selinux="),
        &[
            "On each agent (second)",
            &format!("sudo {SAMPAN} install agent"),
            "nothing was changed",
        ],
    );
    k3s.kubectl("delete node second");
    k3s.machine.shell(&format!(
        "[ ! -e /etc/sampan ] && [ ! -e {} ]",
        k3s.machine.data_dir
    ));
    assert_eq!(k3s.machine.calls(), [""; 0]);
}

fn workloads_run(k3s: &K3s) {
    // The Pod, from k3s's image, on k3s's volume: by its cluster IP, the load balancer and the ingress.
    for url in [
        "10.43.0.77:8080",
        "10.97.0.1:8080",
        "-H Host:db.test 10.97.0.1",
    ] {
        k3s.expect(&format!("curl -sf -m 5 {url}/state"), "saved");
    }
    k3s.kubectl(
        "wait -n home --for=jsonpath={.status.loadBalancer.ingress[0].ip}=10.97.0.1 service/db",
    );
    k3s.kubectl("exec -n home deployment/web -- curl -sf -m 5 db:8080/state");
    run(k3s
        .machine
        .kubectl(KUBECONFIG, "exec -n home db -- sh -c")
        .arg("echo under Sampan >>/data/state"));
    k3s.kubectl("get configmap from-manifest");
    k3s.kubectl("get -n home configmap from-chart");
    assert_eq!(
        k3s.kubectl("get -n kube-system deployments,replicasets,pods,helmcharts -o name"),
        "helmchart.helm.cattle.io/own\n"
    );
    assert_eq!(
        k3s.kubectl(&format!(
            "get node {NODE} -o jsonpath={{.metadata.finalizers}}{{.metadata.labels.disk}}"
        )),
        "ssd"
    );
    k3s.kubectl("get --raw /apis/metrics.k8s.io/v1beta1/nodes");

    // A new volume is out of the uninstaller's reach.
    k3s.apply(&format!(
        "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: new, annotations: {{volume.kubernetes.io/selected-node: {NODE}}}}}, \
         spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Gi}}}}}}}}"
    ));
    k3s.expect(
        &format!("ls {}/storage", k3s.machine.data_dir),
        "_default_new",
    );
}

/// Follows the printed steps, but for the reboots. The long form has a second server too.
#[test]
fn several_nodes_follow_the_steps() {
    let joiners: &[(&str, &str)] = if long() {
        &[("agent", "pi-agent"), ("server", "pi-server")]
    } else {
        &[("agent", "pi-agent")]
    };
    let (switch, _) = netns::lan(0);
    let first = K3s::install("first");
    let url = format!("https://{}:6443", first.machine.plug_into(&switch, 1));
    first.start();
    let token = first.machine.shell("cat /var/lib/rancher/k3s/server/token");
    let mut others = Vec::new();
    for (host, (role, name)) in (2..).zip(joiners) {
        let other = K3s::install(role);
        let address = other.machine.plug_into(&switch, host);
        first.apply(&format!(
            "{{apiVersion: v1, kind: Node, metadata: {{name: {name}, labels: {{node-role.kubernetes.io/control-plane: \"{}\"}}}}, spec: {{podCIDR: 10.42.{host}.0/24}}}}",
            *role == "server"
        ));
        other.machine.shell(&format!(
            "cd /etc/systemd/system && rm /var/lib/rancher/k3s/agent/client-kubelet.crt && printf 'K3S_URL={url}\nK3S_TOKEN={token}' >k3s.service.env && \
             sed -i 's/^    server/{role}/' k3s.service && echo '{{node-name: {name}, node-ip: {address}}}' >/etc/rancher/k3s/config.yaml.d/10-selinux.yaml"
        ));
        let join = if *role == "server" {
            format!("--join {url}")
        } else {
            String::new()
        };
        assert_has(
            &run(&mut other.migrate(&format!("--no-start {join}"))),
            &[&format!("sudo {SAMPAN} install {role}")],
        );
        others.push((other, role, name));
    }
    let nodes = "get nodes -o custom-columns=:metadata.name,:metadata.uid,:spec.podCIDR";
    let before = first.kubectl(nodes);
    // k3s's containerd may still be starting.
    eventually("--check passes", || {
        attempt(&mut first.migrate("--check --set selinux="))
    });
    println!("{}", run(&mut first.migrate("--no-start --set selinux=")));
    assert_eq!(first.machine.calls(), [""; 0]);

    first.machine.shell(&format!(
        "systemctl disable --now k3s && {SAMPAN} install server"
    ));
    let token = first
        .machine
        .shell(&format!("cat {}/server/token", first.machine.data_dir));
    for (other, role, name) in &others {
        let token = if **role == "server" {
            format!("--token={}", token.trim())
        } else {
            String::new()
        };
        other
            .machine
            .shell(&format!("{SAMPAN} install {role} {token}"));
        first.kubectl(&format!("wait --for=condition=Ready node/{name}"));
    }
    assert_eq!(first.kubectl(nodes), before);
}
