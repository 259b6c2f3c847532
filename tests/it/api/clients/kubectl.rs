//! What people type, row after row on one control plane: each row is a shell line and a part of what kubectl says then.
//! What it says was compared with upstream's server. Commands that need a node are tried where there is one.

use std::process::Command;

use crate::support::process::ControlPlane;
use crate::support::{attempt, tools};

const DEPLOYMENT: &str = "apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec: {containers: [{name: web, image: 'none.test/web:1', ports: [{containerPort: 80}]}]}
";
const CONFIG: &str =
    "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: cm}\ndata: {a: '1', b: '2'}\n";
const OTHER: &str =
    "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: cm}\ndata: {a: '9', c: '3'}\n";
const UNKNOWN_FIELD: &str =
    "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: bad}\ndatum: {a: '9'}\n";
const DEFINITION: &str = "apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: boats.kubectl.test}
spec:
  group: kubectl.test
  scope: Namespaced
  names: {kind: Boat, plural: boats, shortNames: [bt], categories: [fleet]}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {scale: {specReplicasPath: .spec.planks, statusReplicasPath: .status.planks}}
    additionalPrinterColumns: [{name: Planks, type: integer, jsonPath: .spec.planks}]
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec: {type: object, properties: {planks: {type: integer, minimum: 1, description: How many it has.}}}
          status: {type: object, properties: {planks: {type: integer}}}
";
const BOAT: &str =
    "apiVersion: kubectl.test/v1\nkind: Boat\nmetadata: {name: sampan}\nspec: {planks: 3}\n";

const FILES: &[(&str, &str)] = &[
    ("web", DEPLOYMENT),
    ("cm", CONFIG),
    ("other", OTHER),
    ("bad", UNKNOWN_FIELD),
    ("definition", DEFINITION),
    ("boat", BOAT),
];

const ROWS: &[(&str, &str)] = &[
    // Client-side apply.
    ("k apply -f web", "deployment.apps/web created"),
    ("k apply -f web", "deployment.apps/web unchanged"),
    ("k diff -f web && echo same", "same"),
    (
        "sed 's/replicas: 2/replicas: 3/' web | k diff -f -",
        "+  replicas: 3",
    ),
    (
        "k apply -f bad",
        r#"strict decoding error: unknown field "datum""#,
    ),
    (
        "k apply -f bad --validate=warn",
        r#"Warning: unknown field "datum""#,
    ),
    (
        "k apply view-last-applied deployment/web",
        "containerPort: 80",
    ),
    // Server-side apply.
    (
        "k apply --server-side -f cm",
        "configmap/cm serverside-applied",
    ),
    (
        "k apply --server-side -f other --field-manager=two",
        "conflict with \"kubectl\": .data.a",
    ),
    (
        "k apply --server-side -f other --field-manager=two --force-conflicts",
        "serverside-applied",
    ),
    (
        "k get cm cm -o jsonpath={.data}",
        r#"{"a":"9","b":"2","c":"3"}"#,
    ),
    (
        "k apply --server-side -f cm",
        "conflict with \"two\": .data.a",
    ),
    (
        "k diff --server-side -f cm --force-conflicts",
        "+  a: \"1\"",
    ),
    // Every type of patch.
    (
        r#"k patch deploy web -p '{"spec":{"template":{"spec":{"containers":[{"name":"side","image":"s"}]}}}}'"#,
        "patched",
    ),
    (
        "k get deploy web -o 'jsonpath={.spec.template.spec.containers[*].name}'",
        "side web",
    ),
    (
        r#"k patch deploy web --type=json -p '[{"op":"remove","path":"/spec/template/spec/containers/0"}]'"#,
        "patched",
    ),
    (
        r#"k patch deploy web --type=json -p '[{"op":"test","path":"/spec/replicas","value":9}]'"#,
        "is invalid",
    ),
    (
        r#"k patch deploy web --type=merge -p '{"metadata":{"annotations":{"a":"b"}}}'"#,
        "patched",
    ),
    // kubectl would take the controller's answer to the last patch for a change.
    (
        "k wait deploy web --for=jsonpath={.status.observedGeneration}=$(k get deploy web -o jsonpath={.metadata.generation})",
        "condition met",
    ),
    (
        r#"k patch deploy web --type=merge -p '{"metadata":{"annotations":{"a":"b"}}}'"#,
        "patched (no change)",
    ),
    (
        r#"k patch deploy web --subresource=scale --type=merge -p '{"spec":{"replicas":1}}'"#,
        "scale.autoscaling/web patched",
    ),
    // Whoever edits.
    (
        "EDITOR='sed -i s/replicas:.1/replicas:\\ 2/' k edit deploy web",
        "deployment.apps/web edited",
    ),
    ("k get deploy web -o jsonpath={.spec.replicas}", "2"),
    ("EDITOR=true k edit deploy web", "no changes made"),
    // Ways to look.
    ("k get deploy web -o wide", "none.test/web:1   app=web"),
    (
        "k get deploy web -o custom-columns=N:.metadata.name,R:.spec.replicas --no-headers",
        "web   2",
    ),
    (
        "for i in 1 2 3 4 5; do k create cm page$i; done; k get cm --chunk-size=2 -o name | grep -c page",
        "5",
    ),
    (
        "k get cm --field-selector=data.a=1",
        "\"data.a\" is not a known field selector",
    ),
    (
        "k get events --field-selector=involvedObject.name=web",
        "Scaled up replica set",
    ),
    ("k events --for deployment/web", "Scaled up replica set"),
    ("k describe deploy web", "NewReplicaSet:"),
    (
        "k explain deployment.spec.replicas",
        "FIELD: replicas <integer>",
    ),
    (
        "k explain pod --recursive",
        "ephemeralContainers\t<[]EphemeralContainer>",
    ),
    ("k explain pod.spec.nope", "field \"nope\" does not exist"),
    (
        "k api-resources --api-group=apps -o wide",
        "deploy       apps/v1      true         Deployment",
    ),
    ("k get componentstatuses", "Healthy"),
    (
        "k cluster-info dump --output-directory=dump && ls dump/default",
        "deployments.json",
    ),
    // Small changes.
    ("k label deploy web tier=front", "labeled"),
    (
        "k label deploy web tier=back",
        "already has a value (front)",
    ),
    ("k label deploy web tier=back --overwrite", "labeled"),
    ("k label deploy web tier-", "unlabeled"),
    (
        "k annotate deploy web note=x && k annotate deploy web --list",
        "note=x",
    ),
    (
        "k set image deploy/web web=none.test/web:2",
        "image updated",
    ),
    (
        "k set env deploy/web A=b && k set env deploy/web --list",
        "A=b",
    ),
    (
        "k set resources deploy web --limits=cpu=200m",
        "resource requirements updated",
    ),
    (
        "k autoscale deploy web --min=1 --max=5 --cpu=80%",
        "autoscaled",
    ),
    ("k expose deploy web --port=80", "service/web exposed"),
    ("k set selector service web app=other", "selector updated"),
    // Rollouts.
    ("k rollout history deploy/web --revision=2", "side:"),
    (
        "k rollout pause deploy/web && k rollout undo deploy/web",
        "cannot rollback a paused deployment",
    ),
    (
        "k rollout resume deploy/web && k rollout undo deploy/web --to-revision=2",
        "rolled back",
    ),
    (
        "k rollout undo deploy/web --to-revision=99",
        "unable to find specified revision 99",
    ),
    // Pods, of which none gets a node.
    (
        "k run one --image=none.test/one:1 --port=80 --expose",
        "pod/one created",
    ),
    (
        "k get pod one -o yaml | k replace --force --grace-period=0 -f -",
        "pod/one replaced",
    ),
    (
        "k wait --for=jsonpath='{.status.phase}'=Pending pod/one --timeout=20s",
        "condition met",
    ),
    (
        "k wait --for=condition=Ready pod/one --timeout=0",
        "condition not met for pods/one",
    ),
    (
        "k debug one --image=none.test/dbg:1 -c dbg --profile=general; k get pod one -o 'jsonpath={.spec.ephemeralContainers[0].name}'",
        "dbg",
    ),
    (
        r#"k patch pod one -p '{"spec":{"containers":[{"name":"one","command":["x"]}]}}'"#,
        "pod updates may not change fields other than",
    ),
    (
        "k get cm cm -o yaml | sed 's/resourceVersion: .*/resourceVersion: \"1\"/' | k replace -f -",
        "the object has been modified",
    ),
    // Kinds of one's own. A new one must not have `conditions: null`, on which `wait` fails.
    (
        "k create -f definition --dry-run=server -o jsonpath={.status}",
        r#"{"acceptedNames":{"kind":"","plural":""},"storedVersions":["v1"]}"#,
    ),
    (
        "k apply -f definition && k wait --for=condition=Established crd/boats.kubectl.test",
        "condition met",
    ),
    (
        "k apply -f boat && k apply -f boat && k diff -f boat && k get bt",
        "sampan   3",
    ),
    (
        "k scale boat sampan --replicas=7 && k get fleet",
        "sampan   7",
    ),
    ("k explain boat.spec.planks", "How many it has."),
    (
        "k patch boat sampan --type=strategic -p '{}'",
        "accepted media types include: application/json-patch+json, application/merge-patch+json",
    ),
    (
        "k patch boat sampan --type=merge -p '{\"spec\":{\"planks\":0}}'",
        "should be greater than or equal to 1",
    ),
    (
        "k delete crd boats.kubectl.test && k get boats",
        "the server could not find the requested resource",
    ),
    // Who may what.
    ("k auth whoami", "system:masters"),
    (
        "k auth can-i --list --as=alice",
        "selfsubjectreviews.authentication.k8s.io",
    ),
    (
        "k create sa robot && k create role r --verb=get --resource=pods && k create rolebinding r --role=r --serviceaccount=default:robot && k auth can-i get pods --as=system:serviceaccount:default:robot",
        "yes",
    ),
    (
        "k create token robot --duration=10m | tr -cd . | wc -c",
        "2",
    ),
    (
        "k create token robot --duration=1s",
        "may not specify a duration less than 10 minutes",
    ),
    (
        "k get secrets --as=alice",
        "User \"alice\" cannot list resource \"secrets\" in API group \"\" in the namespace \"default\"",
    ),
    (
        "sh ./request carl && k certificate approve carl && k wait --for=jsonpath={.status.certificate} csr/carl && k get csr carl",
        "Approved,Issued",
    ),
    // Replicas that nobody owned stay nobody's when they are scaled, and an empty list takes all ownership away.
    (
        r#"k create deploy free --image=none.test/i --dry-run=client -o yaml | grep -v replicas: >free && k apply --server-side -f free && k scale deploy free --replicas=0 && k get deploy free -o 'jsonpath=by {.metadata.managedFields[?(@.subresource=="scale")].manager}nobody'"#,
        "by nobody",
    ),
    (
        r#"k patch deploy free --type=merge -p '{"metadata":{"managedFields":[]}}' -o 'jsonpath=of {.metadata.managedFields}nobody' && k delete deploy free"#,
        "of nobody",
    ),
    // A proxy, which takes any HTTP client.
    (
        "(k proxy --unix-socket=s & echo $! >pid) >/dev/null; while [ ! -e s ]; do sleep 0.05; done; curl -sS --unix-socket s http://localhost/version; kill $(cat pid)",
        "\n  \"gitVersion\": \"v1.37",
    ),
    // Deletion with and without what belongs to it.
    (
        "k delete deploy web --cascade=orphan && k get rs -l app=web -o 'jsonpath={.items[*].metadata.ownerReferences[*].name}orphans'",
        "\norphans",
    ),
    (
        "k delete rs -l app=web --cascade=foreground && k get rs,pods -l app=web",
        "No resources found",
    ),
    ("k delete cm page1 none", "configmaps \"none\" not found"),
    (
        "k delete cm --all --dry-run=server",
        "configmap \"page2\" deleted from default namespace (server dry run)",
    ),
    (
        "k delete ns default",
        "is forbidden: this namespace may not be deleted",
    ),
];

/// Asks for a certificate with a key that is thrown away.
const REQUEST: &str = "openssl req -new -newkey rsa:2048 -nodes -keyout /dev/null -subj /CN=$1 -out csr 2>/dev/null
k apply -f - <<END
apiVersion: certificates.k8s.io/v1
kind: CertificateSigningRequest
metadata: {name: $1}
spec: {request: $(base64 -w0 csr), signerName: kubernetes.io/kube-apiserver-client, usages: [client auth]}
END
";

#[test]
fn kubectl_says_what_it_says_elsewhere() {
    let plane = ControlPlane::start(&[]);
    let folder = plane.sampan.data_dir.with_file_name("kubectl");
    std::fs::create_dir_all(&folder).unwrap();
    for (name, text) in FILES.iter().chain(&[("request", REQUEST)]) {
        std::fs::write(folder.join(name), text).unwrap();
    }
    std::os::unix::fs::symlink(tools().join("bin/kubectl"), folder.join("k")).unwrap();
    let path = std::env::var("PATH").unwrap_or_default();
    let mut wrong = Vec::new();
    for (line, expected) in ROWS {
        let said = attempt(
            Command::new("sh")
                .args(["-c", &format!("exec 2>&1; {line}")])
                .env("PATH", format!("{}:{path}", folder.display()))
                .env("KUBECONFIG", plane.sampan.kubeconfig())
                .env("HOME", &folder)
                .current_dir(&folder),
        );
        let said = said.unwrap_or_else(|said| said);
        if !said.contains(expected) {
            wrong.push(format!("$ {line}\n{said}--- has no: {expected}\n"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    println!("kubectl: {} lines", ROWS.len());
}
