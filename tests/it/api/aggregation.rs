//! An extension API server by kubectl: found, asked in the name of whoever asks, watched, described; its objects go with their
//! owners and namespaces; and what is told when it is away.

use std::process::Stdio;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use crate::support::netns;
use crate::support::process::{Sampan, token_file};
use crate::support::{Scratch, attempt, eventually, output, run};

mod extension;

use extension::{Extension, ROOT};

fn backend(address: &str) -> String {
    format!(
        r#"
apiVersion: v1
kind: Service
metadata: {{name: sea, namespace: harbour}}
spec: {{ports: [{{name: https, port: 443}}]}}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {{name: sea-1, namespace: harbour, labels: {{kubernetes.io/service-name: sea}}}}
addressType: IPv4
ports: [{{name: https, port: 8443, protocol: TCP}}]
endpoints: [{{addresses: [{address}], conditions: {{ready: true}}}}]
"#
    )
}

fn api_service(authority: &str) -> String {
    let bundle = STANDARD.encode(authority);
    format!(
        r"
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {{name: v1.sea.test}}
spec:
  group: sea.test
  version: v1
  groupPriorityMinimum: 2000
  versionPriority: 200
  caBundle: {bundle}
  service: {{namespace: harbour, name: sea}}
"
    )
}

struct Sea {
    sampan: Sampan,
    _scratch: Scratch,
}

impl Sea {
    fn text(&self, arguments: &str) -> String {
        run(&mut self.sampan.kubectl(arguments))
    }

    /// What kubectl says of a command that must fail.
    fn refusal(&self, arguments: &str) -> String {
        let found = output(&mut self.sampan.kubectl(arguments));
        assert!(!found.status.success(), "{arguments} went through");
        String::from_utf8_lossy(&found.stderr).into_owned()
    }

    fn boat(&self, namespace: &str, name: &str, owner: &str) {
        self.sampan.apply(&format!(
            "apiVersion: sea.test/v1\nkind: Boat\nmetadata: {{name: {name}, namespace: {namespace}{owner}}}\noars: 2\n"
        ));
    }

    /// Waits until the APIService's condition has this reason.
    fn is(&self, reason: &str) {
        let path = "{.status.conditions[?(@.type==\"Available\")].reason}";
        eventually(reason, || {
            let mut command = self.sampan.kubectl("get apiservice v1.sea.test -o");
            let found = attempt(command.arg(format!("jsonpath={path}")))?;
            if found == reason { Ok(()) } else { Err(found) }
        });
    }
}

#[test]
fn versions_of_another_server() {
    let scratch = Scratch::new("agg");
    let nodes = netns::pair();
    let here = &nodes[0];
    let folder = scratch.path().join("a");
    let options = [
        "--disable-agent".to_owned(),
        "--disable-scheduler".to_owned(),
        format!("--bind-address={}", here.address),
        format!("--write-kubeconfig={}", folder.join("kubeconfig").display()),
        format!(
            "--kube-apiserver-arg=token-auth-file={}",
            token_file(&folder).display()
        ),
    ];
    let sea = Sea {
        sampan: Sampan::start("server", &folder, Some(here), &options),
        _scratch: scratch,
    };
    eventually("the API server is ready", || {
        attempt(&mut sea.sampan.kubectl("get --raw /readyz"))
    });
    let authentication: Value = serde_json::from_str(
        &sea.text("get configmap extension-apiserver-authentication -n kube-system -o json"),
    )
    .unwrap();
    let proxies = &authentication["data"]["requestheader-client-ca-file"];
    let extension = Extension::new(proxies.as_str().unwrap());

    sea.text("create namespace harbour");
    sea.sampan.apply(&api_service(extension.authority()));
    sea.is("ServiceNotFound");
    let running = extension.serve(here, &format!("{}:8443", here.address));
    let since = Instant::now();
    sea.sampan.apply(&backend(&here.address));
    sea.is("Passed");
    let found = since.elapsed();

    is_served(&sea);
    upgrades(&sea);
    objects_go_with_what_they_belong_to(&sea);
    drop(running);
    let lost = is_away(&sea);
    let _running = extension.serve(here, &format!("{}:8443", here.address));
    eventually("it is found again", || {
        attempt(&mut sea.sampan.kubectl("get boats"))
    });
    sea.text("delete apiservice v1.sea.test");
    let gone = sea.refusal("get --raw /apis/sea.test");
    assert!(gone.contains("could not find"), "{gone}");
    custom_groups_are_registered(&sea);
    println!(
        "another API server: available {} ms after its endpoints, {lost} ways to tell that it is away; verbs, watch, upgrade, \
         identity, explain, owners, namespaces",
        found.as_millis()
    );
}

fn is_served(sea: &Sea) {
    let resources = sea.text("api-resources --api-group=sea.test --no-headers");
    assert!(resources.contains("bt"), "{resources}");
    let mut watch = sea
        .sampan
        .kubectl("get boats --watch-only -o name")
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut seen = String::new();
    let mut created = 0;
    let mut reader = std::io::BufReader::new(watch.stdout.take().unwrap());
    // The watch may begin after the first boats.
    let (sender, lines) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        use std::io::BufRead as _;
        let mut line = String::new();
        let _one_is_enough = reader.read_line(&mut line);
        sender.send(line)
    });
    while seen.is_empty() {
        sea.boat("default", &format!("b{created}"), "");
        created += 1;
        assert!(created < 50, "no event of {created} boats");
        let patience = Duration::from_millis(200);
        seen = lines.recv_timeout(patience).unwrap_or_default();
    }
    watch.kill().unwrap();
    watch.wait().unwrap();
    assert!(seen.starts_with("boat.sea.test/b"), "{seen}");

    let by = sea.text("get boat b0 -o jsonpath={.metadata.annotations}");
    assert!(by.contains("system:admin") || by.contains("admin"), "{by}");
    let refused = sea.refusal("get boats --as=alice");
    assert!(refused.contains("Forbidden"), "{refused}");
    let explained = sea.text("explain boats.oars");
    assert!(explained.contains("Two at a time."), "{explained}");
    let missing = sea.refusal("get boat none");
    assert!(missing.contains("no such boat"), "{missing}");
    sea.text("delete boat b0");
}

/// `kubectl exec` and the like need connections that become streams.
fn upgrades(sea: &Sea) {
    let config = sea.text("config view --raw -o json");
    let config: Value = serde_json::from_str(&config).unwrap();
    let server = config["clusters"][0]["cluster"]["server"].as_str().unwrap();
    let place = server.strip_prefix("https://").unwrap();
    let request = format!(
        "GET {ROOT}/namespaces/default/boats/b1/echo HTTP/1.1\\r\\nHost: x\\r\\nAuthorization: Bearer admin-token\\r\\n\
         Connection: Upgrade\\r\\nUpgrade: echo\\r\\n\\r\\nahoy"
    );
    let script = format!(
        "printf '{request}' | timeout 60 openssl s_client -quiet -connect {place} 2>/dev/null"
    );
    let mut command = sea.sampan.shell(&script);
    let answer = run(&mut command);
    assert!(answer.contains("101 Switching Protocols"), "{answer}");
    assert!(answer.ends_with("ahoy"), "{answer}");
}

fn objects_go_with_what_they_belong_to(sea: &Sea) {
    sea.text("create configmap pier");
    let uid = sea.text("get configmap pier -o jsonpath={.metadata.uid}");
    let owner =
        format!(", ownerReferences: [{{apiVersion: v1, kind: ConfigMap, name: pier, uid: {uid}}}]");
    sea.boat("default", "owned", &owner);
    sea.text("delete configmap pier");
    eventually("the boat goes with its pier", || {
        let found = output(&mut sea.sampan.kubectl("get boat owned"));
        if found.status.success() {
            Err("it is there".to_owned())
        } else {
            Ok(())
        }
    });
    sea.text("create namespace lake");
    sea.boat("lake", "raft", "");
    sea.text("delete namespace lake --timeout=180s");
    assert_eq!(sea.text("get boats -n lake -o name"), "");
}

/// What is told while the other server does not answer; everything else goes on.
fn is_away(sea: &Sea) -> usize {
    sea.text("create namespace pond");
    sea.text("delete namespace pond --wait=false");
    let refused = eventually("it is seen to be away", || {
        let found = output(&mut sea.sampan.kubectl("get --raw /apis/sea.test/v1"));
        let words = String::from_utf8_lossy(&found.stderr).into_owned();
        if words.contains("currently unable to handle the request") {
            Ok(words)
        } else {
            Err(words)
        }
    });
    sea.is("FailedDiscoveryCheck");
    let message =
        sea.text("get apiservice v1.sea.test -o jsonpath={.status.conditions[0].message}");
    assert!(
        message.starts_with("failing or missing response from https://10."),
        "{message} {refused}"
    );
    let all = sea.text("get namespaces,configmaps -o name");
    assert!(all.contains("namespace/harbour"), "{all}");
    let conditions =
        sea.text("get namespace pond -o jsonpath={.status.conditions} --ignore-not-found");
    3 + usize::from(conditions.contains("stale GroupVersion discovery: sea.test/v1"))
}

/// Groups of custom resources have APIServices that come and go with them.
fn custom_groups_are_registered(sea: &Sea) {
    sea.sampan.apply(
        r"
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: fish.sea.test}
spec:
  group: sea.test
  scope: Namespaced
  names: {plural: fish, singular: fish, kind: Fish}
  versions:
  - {name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}
",
    );
    sea.is("Local");
    let labels = sea.text("get apiservice v1.sea.test -o jsonpath={.metadata.labels}");
    assert!(
        labels.contains(r#""kube-aggregator.kubernetes.io/automanaged":"true""#),
        "{labels}"
    );
    sea.text("get fish");
    sea.text("delete crd fish.sea.test");
    eventually("the APIService goes", || {
        let found = output(&mut sea.sampan.kubectl("get apiservice v1.sea.test"));
        if found.status.success() {
            Err("it is there".to_owned())
        } else {
            Ok(())
        }
    });
}
