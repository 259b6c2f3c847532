//! Public names, against pebble and Knot.

use std::time::{Duration, Instant, SystemTime};

use sampan_pki::{Authority, LeafSpec};
use serde_json::{Value, json};

use super::peers::{Internet, TSIG_SECRET};
use super::{apply, define, ingress, kubectl, nodes_cannot_read, prints, sampan, status};
use crate::network::addons::lan::Lan;
use crate::support::process::Sampan;
use crate::support::{attempt, eventually, run};

const ORDER: &str = "Added order ";
const CERTIFICATE: &str = "Issued certificate ";

/// Waits until the node shows a certificate of pebble for the host that is not `old`, and returns its serial number.
fn served(lan: &Lan, host: &str, node: &str, old: &str) -> String {
    eventually(&format!("{node} has a new certificate for {host}"), || {
        let serial = lan.on_client(&format!(
            "timeout 20 openssl s_client -connect {node}:443 -servername {host} -verify_hostname {host} -CAfile pebble.crt \
            -verify_return_error </dev/null >chain && openssl x509 -noout -serial <chain"
        ))?;
        (serial != old).then(|| serial.clone()).ok_or(serial)
    })
}

#[test]
fn certificates_are_issued_and_renewed_by_http_01_and_wildcards_by_dns_01() {
    let lan = Lan::new("acme", 3);
    let internet = Internet::start(&lan, 30);
    let server = lan.server(0, &[]);
    let _agent = lan.agent(1, &server);
    kubectl(&server, "create service clusterip web --tcp=80");

    // Each name leads to another node, and the CA is not on the allow-list.
    let mut web = ingress("web", &["a.example.org", "b.example.org"], "web-tls");
    web["metadata"]["annotations"] = json!({
        "ingress.sampan.io/allowlist-source-range": "192.0.2.1", "ingress.sampan.io/force-ssl-redirect": "true",
    });
    apply(&server, &web);
    apply(&server, &ingress("lost", &["lost.example.org"], ""));
    prints(
        &server,
        "why ingress/web",
        &["gets no certificate", "set acmeEmail"],
    );
    kubectl(
        &server,
        "wait ingress/web --for=jsonpath={.status.loadBalancer.ingress[1].ip}",
    );
    assert_eq!(
        internet.count("/dir"),
        1,
        "pebble was called without consent"
    );

    apply(&server, &internet.settings());
    let first = served(&lan, "a.example.org", "10.98.0.2", "");
    assert_eq!(
        kubectl(&server, "get secret web-tls -o jsonpath={.type}"),
        "kubernetes.io/tls"
    );
    let cause = ["http-01 for lost.example.org", "port 80 of a node"];
    prints(&server, "why ingress/lost", &cause);
    prints(&server, "certificate check", &[cause[0], "next attempt in"]);
    eventually("the failure is an event", || {
        let events = kubectl(
            &server,
            "get events --field-selector=reason=CertificateFailed",
        );
        events.contains(cause[0]).then_some(()).ok_or(events)
    });
    served(&lan, "b.example.org", "10.98.0.2", &first);
    kubectl(&server, "delete ingress web lost");

    apply(&server, &internet.dns_provider("d3Jvbmc="));
    apply(&server, &ingress("all", &["*.example.com"], "all-tls"));
    prints(
        &server,
        "why ingress/all",
        &["*.example.com", "check the TSIG key"],
    );
    apply(&server, &internet.dns_provider(TSIG_SECRET));
    served(&lan, "any.example.com", "10.98.0.2", "");
    // The Secret stays missing, which is no fault: the diagnosis gets as far as the backend.
    prints(&server, "why ingress/all", &["Service web"]);
    apply(&server, &ingress("app", &["app.example.com"], "app-tls"));
    let secret = "kube-system/sampan-wildcard-example.com";
    prints(
        &server,
        "certificate check",
        &["app.example.com", secret, " ok"],
    );
    assert_eq!(kubectl(&server, "get secrets -o name"), "secret/web-tls\n");
    eventually("the TXT record is gone", || {
        match internet.look_up(&lan, "txt", "_acme-challenge.example.com") {
            Err(text) if text.contains("NXDOMAIN") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    nodes_cannot_read(&server, "sampan-acme-account");
    nodes_cannot_read(&server, "sampan-acme-dns");
    a_gateway_gets_certificates_too(&lan, &server);
    cert_managers_wildcard_is_adopted(&lan, &server);
}

/// A wildcard CNAME covers the challenge of its first name, and that of the second is delegated.
fn cert_managers_wildcard_is_adopted(lan: &Lan, server: &Sampan) {
    const HOST: &str = "shop.wild.example.com";
    let day = Duration::from_secs(86_400);
    let start = SystemTime::now() - 88 * day;
    let ca = Authority::create("old", start)
        .unwrap()
        .with_leaf_lifetime(90 * day);
    let names = vec!["*.wild.example.com".into(), "near.example.com".into()];
    let old = ca
        .issue(&LeafSpec::server("shop", names, Vec::new()), start)
        .unwrap();
    let data = json!({"tls.crt": old.certificate_pem, "tls.key": old.key_pem});
    let metadata =
        json!({"name": "shop", "annotations": {"cert-manager.io/certificate-name": "shop"}});
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls", "metadata": metadata, "stringData": data});
    apply(server, &secret);
    apply(server, &ingress("shop", &[HOST], "shop"));
    prints(server, "certificate check", &[HOST, "expires soon"]);
    prints(server, "why ingress/shop", &["certificate adopt"]);

    for _ in 0..2 {
        let listed = run(&mut sampan(server, "certificate adopt --dry-run"));
        assert!(
            listed.contains("default/shop") && listed.contains("would be adopted"),
            "{listed}"
        );
    }
    let unknown = attempt(&mut sampan(server, "certificate adopt default/web-tls")).unwrap_err();
    assert!(
        unknown.contains("is no Secret of cert-manager's"),
        "{unknown}"
    );
    run(&mut sampan(server, "certificate adopt"));
    served(lan, HOST, "10.98.0.2", "");
    prints(server, "certificate check", &[HOST, "default/shop", " ok"]);

    // Without any route, the issuer still has its settings.
    kubectl(server, "delete ingress,gateway --all");
    eventually("no host is requested", || {
        let read = "-n kube-system get configmap sampan-certificates -o jsonpath={.data.requests}";
        let requests: Value = serde_json::from_str(&kubectl(server, read)).unwrap();
        (requests["routes"] == json!([]))
            .then_some(())
            .ok_or(requests.to_string())
    });
    assert_eq!(
        status(server, "near.example.com", "Valid")["secret"],
        "default/shop"
    );
}

fn a_gateway_gets_certificates_too(lan: &Lan, server: &Sampan) {
    const GROUP: &str = "gateway.networking.k8s.io";
    define(server, GROUP, "GatewayClass", "gatewayclasses");
    define(server, GROUP, "Gateway", "gateways");
    let listeners = [("wild", "*.example.com"), ("home", "gateway.lan")].map(|(name, host)| {
        let tls = json!({"certificateRefs": [{"name": name}]});
        json!({"name": name, "port": 8443, "protocol": "HTTPS", "hostname": host, "tls": tls})
    });
    let spec = json!({"gatewayClassName": "sampan", "listeners": listeners});
    let gateway = json!({"apiVersion": format!("{GROUP}/v1"), "kind": "Gateway", "metadata": {"name": "web"}, "spec": spec});
    apply(server, &gateway);
    eventually("both listeners have a certificate", || {
        let path = "{.status.listeners[*].conditions[?(@.type=='ResolvedRefs')].status}";
        let resolved = kubectl(server, &format!("get gateway web -o jsonpath={path}"));
        (resolved == "True True").then_some(()).ok_or(resolved)
    });
    eventually("the listener shows the wildcard", || {
        lan.on_client("curl -sS -m 5 --cacert pebble.crt --resolve a.example.com:8443:10.98.0.2 https://a.example.com:8443/")
    });
    assert_eq!(
        kubectl(server, "get secrets -o name"),
        "secret/home\nsecret/web-tls\n"
    );
}

fn start(lan: &Lan, index: usize, role: &[String]) -> Sampan {
    let folder = lan.scratch.path().join(format!("s{index}"));
    let own = [
        "--disable-agent".to_owned(),
        format!("--node-name=s{index}"),
        format!("--advertise-address={}", lan.machines[index].address),
        format!("--write-kubeconfig={}/kubeconfig", folder.display()),
    ];
    let options = [&own, role].concat();
    let server = Sampan::start("server", &folder, Some(&lan.machines[index]), &options);
    kubectl(&server, "get --raw /readyz");
    server
}

/// Waits for three voters.
fn leader(server: &Sampan) -> usize {
    eventually("three voters have a leader", || {
        let text = attempt(&mut server.kubectl("get --raw /sampan/v1/members"))?;
        let list: Value = serde_json::from_str(&text).unwrap();
        let members = list["members"].as_array().unwrap();
        let voters = members.iter().filter(|one| one["voter"] == true).count();
        let leader = members
            .iter()
            .find(|one| one["leader"] == true && voters == 3);
        let name = leader.ok_or(text.clone())?["name"].as_str().unwrap();
        Ok(name[1..].parse().unwrap())
    })
}

#[test]
fn another_leader_resumes_the_orders_and_keeps_the_back_off() {
    let lan = Lan::new("lead", 4);
    let internet = Internet::start(&lan, 86_400);
    let mut servers = vec![start(&lan, 0, &["--cluster-init".to_owned()])];
    let token = servers[0].data_dir.join("server/token");
    let join = [
        "--server=https://10.98.0.1:6443".to_owned(),
        format!("--token-file={}", token.display()),
    ];
    servers.extend([1, 2].map(|index| start(&lan, index, &join)));
    leader(&servers[0]);
    let server = &servers[0];
    apply(server, &internet.dns_provider(TSIG_SECRET));
    apply(server, &internet.settings());

    // One order stops after its certificate is issued, as the Secret cannot be written.
    let quota = json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "none"}, "spec": {"hard": {"secrets": "0"}}});
    apply(server, &quota);
    kubectl(
        server,
        "wait quota/none --for=jsonpath={.status.used.secrets}=0",
    );
    let refused_since = Instant::now();
    apply(server, &ingress("late", &["late.example.com"], "late"));
    apply(server, &ingress("blocked", &["blocked.example.com"], ""));
    prints(server, "certificate check", &["late.example.com", "quota"]);
    let refusal = |server: &Sampan| {
        eventually("the refusal has its back-off", || {
            let blocked = status(server, "blocked.example.com", "Failed");
            let is_refused = blocked["message"]
                .as_str()
                .unwrap()
                .contains("the CA refused");
            (blocked["retryAt"].as_i64().filter(|_| is_refused)).ok_or(blocked.to_string())
        })
    };
    let retry_at = refusal(server);

    // Another stops before its challenge, as the DNS server does not answer.
    internet.signal_dns("-STOP");
    apply(server, &ingress("early", &["*.early.example.com"], ""));
    eventually("both orders are stored", || {
        let stored = kubectl(server, "-n kube-system describe secret sampan-acme-account");
        (stored.matches("order-").count() == 2)
            .then_some(())
            .ok_or(stored)
    });
    let (orders, old) = (internet.count(ORDER), leader(server));
    assert_eq!(internet.count(CERTIFICATE), 1);
    servers[old].kill();
    let server = &servers[(old + 1) % 3];
    internet.signal_dns("-CONT");
    kubectl(server, "delete quota none --ignore-not-found");

    status(server, "late.example.com", "Valid");
    status(server, "*.early.example.com", "Valid");
    assert_eq!(
        (internet.count(ORDER), internet.count(CERTIFICATE)),
        (orders, 2)
    );
    // On a machine so slow that the back-off has ended, a new attempt is right.
    assert!(refusal(server) == retry_at || refused_since.elapsed() > Duration::from_secs(300));
}
