//! A public entry point beside the private one, and SSH, PostgreSQL and DNS through TCP and UDP routes.
//! The applications run on the client's machine, so each connection goes to the node and back.

use super::gateway::definitions;
use super::lan::Lan;
use super::{containing, is_gone, shows};
use crate::network::certificates::peers::program;
use crate::support::machine::Ended;
use crate::support::{eventually, run, tools};

const OBJECTS: &str = r#"
apiVersion: v1
kind: ConfigMap
metadata: {name: sampan-ingress, namespace: kube-system}
data:
  address: 10.98.0.100
  entryPoints: |
    public: {address: 10.98.0.101, classes: [external]}
    git: {tcp: "22:2222", address: 10.98.0.102}
    dns: {udp: 53}
---
{apiVersion: v1, kind: Service, metadata: {name: apps}, spec: {ports: [{name: web, port: 80}, {name: ssh, port: 22}, {name: db, port: 5432}]}}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: apps, labels: {kubernetes.io/service-name: apps}}
addressType: IPv4
ports: [{name: web, port: 8080}, {name: ssh, port: 2022}, {name: db, port: 5433}]
endpoints: [{addresses: [10.98.0.2]}]
---
{apiVersion: traefik.io/v1alpha1, kind: MiddlewareTCP, metadata: {name: laptop}, spec: {ipAllowList: {sourceRange: [10.98.0.2]}}}
---
apiVersion: traefik.io/v1alpha1
kind: IngressRouteTCP
metadata: {name: ssh}
spec: {entryPoints: [git], routes: [{match: "HostSNI(`*`)", middlewares: [{name: laptop}], services: [{name: apps, port: 22}]}]}
---
apiVersion: traefik.io/v1alpha1
kind: IngressRouteUDP
metadata: {name: dns, namespace: kube-system}
spec: {entryPoints: [dns], routes: [{services: [{name: kube-dns, port: 53}]}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: db}
spec: {gatewayClassName: sampan, addresses: [{value: 10.98.0.103}], listeners: [{name: db, port: 5432, protocol: TCP}]}
---
apiVersion: gateway.networking.k8s.io/v1alpha2
kind: TCPRoute
metadata: {name: db, annotations: {ingress.sampan.io/allowlist-source-range: 10.98.0.2}}
spec: {parentRefs: [{name: db}], rules: [{backendRefs: [{name: apps, port: 5432}]}]}
"#;

const POLICY: &str = "{apiVersion: gateway.envoyproxy.io/v1alpha1, kind: SecurityPolicy, metadata: {name: lan}, \
    spec: {targetRefs: [{kind: TCPRoute, name: db}], authorization: {defaultAction: Deny}}}";
const POLICY_DEFINITION: &str = "{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: securitypolicies.gateway.envoyproxy.io}, \
    spec: {group: gateway.envoyproxy.io, scope: Namespaced, names: {kind: SecurityPolicy, plural: securitypolicies}, \
    versions: [{name: v1alpha1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]}}";

/// Both run with a `passwd` of their own. PostgreSQL refuses to run as root, and gets a directory that any user can reach.
const SSH: &str = "$KEYGEN -t ed25519 -f host.key >/dev/null; mount --bind passwd /etc/passwd; exec $DROPBEAR -F -B -r host.key -P ssh.pid -p 2022";
const POSTGRES: &str = r#"PATH=$(ls -d /usr/lib/postgresql/*/bin | tail -1):$PATH
    mount --bind passwd /etc/passwd; mount -t tmpfs tmpfs /mnt; cd /mnt
    exec setpriv --reuid=70 --regid=70 --clear-groups sh -ec 'initdb --no-sync --locale=C --wal-segsize=1 -A trust db >/dev/null
        echo "host all all all trust" >>db/pg_hba.conf
        exec postgres -D db -h 10.98.0.2 -p 5433 -k /mnt -c shared_buffers=1MB -c autovacuum=off'"#;

fn start_applications(lan: &Lan) -> [Ended; 3] {
    let directory = lan.scratch.path();
    let users = "tester::0:0::/:/bin/sh\npostgres:x:70:70::/mnt:/bin/sh\n";
    std::fs::write(directory.join("passwd"), users).unwrap();
    std::fs::write(directory.join("page"), "served\n").unwrap();
    [SSH, POSTGRES, "exec $BUSYBOX httpd -f -p 8080"].map(|script| {
        let mut command = lan.client().command("unshare");
        command
            .args(["--mount", "sh", "-ec", script])
            .current_dir(directory);
        command
            .env("KEYGEN", program("dropbearkey"))
            .env("DROPBEAR", program("dropbear"));
        command.env("BUSYBOX", tools().join("busybox/bin/busybox"));
        Ended(command.spawn().unwrap())
    })
}

fn gives(lan: &Lan, line: &str, expected: &str) {
    eventually(&format!("`{line}` gives {expected:?}"), || {
        containing(expected, lan.on_client(line))
    });
}

#[test]
fn entry_points_keep_routes_apart_and_carry_ssh_postgresql_and_dns() {
    let lan = Lan::new("entry", 2);
    let _applications = start_applications(&lan);
    let server = lan.server(0, &["--lb-pool=10.98.0.100-10.98.0.110"]);
    server.apply(&format!("{}---\n{POLICY_DEFINITION}", definitions()));
    let kinds = "gatewayclasses,gateways,tcproutes,securitypolicies,middlewaretcps,ingressroutetcps,ingressrouteudps";
    shows(&server, &format!("get {kinds}"), "sampan");
    server.apply(OBJECTS);
    shows(
        &server,
        "-n kube-system get service sampan-ingress-public",
        "10.98.0.101",
    );
    run(&mut server.kubectl("create ingress private --rule=private.test/*=apps:80"));
    run(&mut server.kubectl("create ingress blog --class=external --rule=blog.test/*=apps:80"));

    shows(&server, "get ingress blog", "10.98.0.101");
    for (host, address, expected) in [
        ("private.test", "10.98.0.100", "served\n200"),
        ("blog.test", "10.98.0.101", "served\n200"),
        ("private.test", "10.98.0.101", "404"),
        ("blog.test", "10.98.0.100", "404"),
    ] {
        for (scheme, port) in [("http", 80), ("https", 443)] {
            let curl = format!(
                "curl -sSk -m 5 -w %{{http_code}} --resolve {host}:{port}:{address} {scheme}://{host}/page"
            );
            gives(&lan, &curl, expected);
        }
    }

    let ssh = |options: &str| {
        let client = program("dbclient");
        format!("seq 100000 | HOME=. timeout 20 {client} -y -y {options} tester@10.98.0.102 wc -l")
    };
    gives(&lan, &ssh(""), "100000");
    lan.on_client("ip addr add 10.98.0.33/24 dev eth0").unwrap();
    lan.on_client(&ssh("-b 10.98.0.33")).unwrap_err();

    let query = "timeout 20 psql -h 10.98.0.103 -U postgres -Atc 'select 6 * 7'";
    gives(&lan, query, "42");
    let busybox = tools().join("busybox/bin/busybox");
    let lookup = format!(
        "{} nslookup -type=a kubernetes.default.svc.cluster.local 10.98.0.1",
        busybox.display()
    );
    gives(&lan, &lookup, "10.43.0.1");

    // Another implementation's policy closes the route until its owner overrides it.
    server.apply(POLICY);
    gives(&lan, &format!("{query} || echo closed"), "closed");
    let message = "get tcproute db -o jsonpath={.status.parents[*].conditions[*].message}";
    shows(
        &server,
        message,
        "SecurityPolicy default/lan restricts access",
    );
    run(&mut server.kubectl("annotate securitypolicy lan sampan.io/ignore=true"));
    gives(&lan, query, "42");

    run(&mut server.kubectl("-n kube-system delete configmap sampan-ingress"));
    is_gone(&server, "-n kube-system service/sampan-ingress-public");
}
