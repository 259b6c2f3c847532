//! A node that is configured with k3s-style files, saved the way Windows editors save them.

use std::fs;
use std::os::unix::fs::MetadataExt;

use crate::support::netns;
use crate::support::process::{ANY_DISK, Sampan};
use crate::support::registry::{Login, Registry};
use crate::support::{Scratch, attempt, eventually, image, output, run};

const CONFIG: &str = r#"
disable: [traefik, servicelb, flannel]
docker: False
secrets-encryption: true
flannel-backend: host-gw
node-name: n
write-kubeconfig: $DIR/kubeconfig
write-kubeconfig-mode: "0640"
write-kubeconfig-group: 4242
token-file: $DIR/token
private-registry: $DIR/registries.yaml
pause-image: pause:1
snapshotter: native
kube-controller-manager-arg: [bind-address=0.0.0.0, node-monitor-grace-period=5m]
node-external-ip: [198.51.100.1]
---
"#;

const DROP_IN: &str = "
node-external-ip+: 198.51.100.2
kube-scheduler-arg: bind-address=0.0.0.0
kube-proxy-arg: [metrics-bind-address=0.0.0.0]
";

/// Everything is pulled through one registry that wants a login for `private/`.
const REGISTRIES: &str = r#"
mirrors:
  unused.test:
  docker.io:
    endpoint: ["http://$REGISTRY/v2/private/hub"]
  "*":
    endpoint: ["http://$REGISTRY"]
    rewrite: {"^(.*)$": "private/any/$1"}
configs:
  $REGISTRY:
    auth: {username: reader, password: secret}
"#;

const ADDONS: &str = r#"
{apiVersion: v1, kind: ConfigMap, metadata: {name: local-path-config, namespace: kube-system},
  data: {config.json: '{"nodePathMap": [{"node": "n", "paths": ["$DIR/mapped"]}]}'}}
---
{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: ssd}, provisioner: rancher.io/local-path,
  parameters: {nodePath: $DIR/ssd, pathPattern: a}, volumeBindingMode: WaitForFirstConsumer}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: fast, annotations: {volume.kubernetes.io/selected-node: "n"}},
  spec: {storageClassName: ssd, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: usual, annotations: {volume.kubernetes.io/selected-node: "n"}},
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
---
{apiVersion: v1, kind: Service, metadata: {name: charts}, spec: {ports: [{name: web, port: 80}]}}
---
{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {name: charts, labels: {kubernetes.io/service-name: charts}},
  addressType: IPv4, ports: [{name: web, port: 5000}], endpoints: [{addresses: [$OUTSIDE]}]}
---
{apiVersion: helm.cattle.io/v1, kind: HelmChart, metadata: {name: app, namespace: kube-system},
  spec: {repo: "http://user:hunter2@charts.default.svc", chart: app}}
"#;

#[test]
fn k3s_files_configure_a_node() {
    let scratch = Scratch::new("k3s");
    let dir = scratch.path();
    let [node, outside] = netns::pair();
    let archive = dir.join("image.tar");
    image::write(&archive, &["any:1"]);
    let login = Login {
        prefix: "private/",
        user: "reader",
        password: "secret",
    };
    let registry = Registry::start(&outside, 5000, &archive, vec![login]);
    let save = |name: &str, text: &str| {
        let text = text.trim_start().replace('\n', "\r\n");
        let text = text.replace("$DIR", dir.to_str().unwrap());
        let text = text.replace("$REGISTRY", &registry.address);
        // The server keeps reading an invalid registries.yaml, and would take a truncated one for its mended form.
        fs::write(dir.join("saving"), format!("\u{feff}{text}")).unwrap();
        fs::rename(dir.join("saving"), dir.join(name)).unwrap();
    };
    fs::create_dir(dir.join("config.yaml.d")).unwrap();
    save("config.yaml", CONFIG);
    save("config.yaml.d/monitoring.YAML", DROP_IN);
    save("token", "hunter2\n");
    save("registries.yaml", "mirrors:\n  a.test:\n    endpoint: [\"a");
    let options = [
        format!("--config={}", dir.join("config.yaml").display()),
        format!("--node-ip={}", node.address),
        ANY_DISK.to_owned(),
    ];
    let server = Sampan::start("server", dir, Some(&node), &options);
    let log = || fs::read_to_string(&server.log).unwrap();

    // An invalid registries.yaml fails `--check` and holds up the node, but not the API.
    let mut check = node.command(env!("CARGO_BIN_EXE_sampan"));
    check.args(["server", "--check"]).args(&options);
    let checked = output(check.arg("--data-dir").arg(&server.data_dir));
    let error = String::from_utf8_lossy(&checked.stderr);
    let names_place = |text: &str| {
        let mut lines = text.lines();
        lines.any(|line| line.contains("/registries.yaml: ") && line.contains("line 3"))
    };
    assert!(!checked.status.success() && names_place(&error), "{error}");
    eventually("the log names the error", || {
        names_place(&log()).then_some(()).ok_or_else(log)
    });
    eventually("the API serves", || {
        attempt(&mut server.kubectl("get serviceaccount default"))
    });

    save("registries.yaml", REGISTRIES);
    // The sandbox runs the same image, and has taken the web server's port.
    run(&mut server.kubectl("run web --image=quay.test/team/web:1 --command -- sleep 3600"));
    eventually("the Pod runs", || {
        attempt(&mut server.kubectl("wait --for=condition=Ready pod/web --timeout=1s"))
            .map_err(|_| run(&mut server.kubectl("describe pod/web node/n")))
    });
    assert!(registry.asked("private/hub/library/pause") > 0);
    assert!(registry.asked("private/any/team/web") > 0);

    let native = "agent/containerd/root/io.containerd.snapshotter.v1.native/snapshots";
    assert!(fs::read_dir(server.data_dir.join(native)).unwrap().count() > 0);

    let path = r#"{.status.addresses[?(@.type=="ExternalIP")].address}"#;
    let external = run(&mut server.kubectl(&format!("get node n -o jsonpath={path}")));
    assert_eq!(external.trim(), "198.51.100.1 198.51.100.2");
    let kubeconfig = fs::metadata(server.kubeconfig()).unwrap();
    assert_eq!((kubeconfig.gid(), kubeconfig.mode() & 0o777), (4242, 0o640));
    let token = fs::read_to_string(server.data_dir.join("server/token")).unwrap();
    assert!(token.ends_with(":hunter2\n"), "{token:?}");
    assert_eq!(log().matches("ignoring option --docker: ").count(), 1);
    assert!(
        error.contains("warning: ignoring option --docker: "),
        "{error}"
    );
    eventually("the Node has a Warning about the option", || {
        let events =
            server.get("/api/v1/events?fieldSelector=type=Warning,reason=OptionIgnored")?;
        events.contains("--docker").then_some(()).ok_or(events)
    });

    // Prometheus reaches the metrics ports from another machine; those with TLS still want a token.
    for (scheme, page, status) in [
        ("https", "10257/healthz", "200"),
        ("https", "10257/metrics", "403"),
        ("https", "10259/healthz", "200"),
        ("http", "10249/metrics", "200"),
        ("http", "10256/healthz", "000"),
    ] {
        let url = format!("{scheme}://{}:{page}", node.address);
        let mut curl = outside.command("curl");
        curl.args(["-sk", "--noproxy", "*", "-o", "/dev/null"]);
        let answer = output(curl.args(["-w", "%{http_code}", &url]));
        assert_eq!(String::from_utf8_lossy(&answer.stdout), status, "{url}");
    }

    let addons = ADDONS.replace("$DIR", dir.to_str().unwrap());
    server.apply(&addons.replace("$OUTSIDE", &outside.address.to_string()));
    let shows = |arguments: &str, part: &str| {
        eventually(part, || {
            let text = attempt(&mut server.kubectl(arguments))?;
            text.contains(part).then_some(()).ok_or(text)
        });
    };
    for disk in ["ssd", "mapped"] {
        shows(
            "get pv -o yaml",
            &format!("path: {}/{disk}/pvc-", dir.display()),
        );
    }
    shows("get events", "pathPattern of StorageClass ssd is ignored");
    // The registry has answered, and has no index.
    shows("get events -n kube-system", "404 Not Found");
    let events = run(&mut server.kubectl("get events -n kube-system"));
    assert!(!events.contains("hunter2"), "{events}");
}

/// The manual's value for Longhorn, which cannot find the kubelet's directory by itself.
#[test]
fn longhorn_is_given_the_default_kubelet_directory() {
    let manual = include_str!("../../../docs/storage.md");
    let (_, rest) = manual.split_once("csi.kubeletRootDir=").unwrap();
    let directory = rest.split('`').next().unwrap();
    let reference = include_str!("../../../docs/reference/arguments.md");
    let link = reference
        .lines()
        .find(|line| line.starts_with("| `root-dir-link"));
    assert!(link.unwrap().contains(&format!("default: `{directory}`")));
}
