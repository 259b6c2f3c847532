//! The home CA and mDNS. These checks run on the cluster of the README's tour, whose nodes are `a` and `b`.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use serde_json::json;

use super::peers::{Avahi, program};
use super::{apply, define, ingress, kubectl, nodes_cannot_read, prints, sampan, status};
use crate::network::addons::lan::Lan;
use crate::support::browser::Browser;
use crate::support::machine::Ended;
use crate::support::process::Sampan;
use crate::support::{attempt, eventually, long, run};

/// As `home-ca.crt`.
pub fn save_ca(lan: &Lan, server: &Sampan) {
    let pem = run(&mut sampan(server, "certificate home-ca"));
    assert!(pem.ends_with("-----END CERTIFICATE-----\n") && !pem.contains("KEY"));
    std::fs::write(lan.scratch.path().join("home-ca.crt"), pem).unwrap();
}

pub fn check(lan: &Lan, server: &Sampan) {
    prints(
        server,
        "certificate check",
        &["web.local", "home CA", "default/web-tls", " ok"],
    );
    prints(
        server,
        "why ingress/web",
        &["certificate for web.local: valid until"],
    );
    let address = names_resolve(lan, server);
    the_ca_is_good_for_private_names_only(lan, server, &address);
    secrets_of_others_are_left_alone(lan, server);
    if long() {
        in_a_browser(lan, server, &address);
    }
    kubectl(
        server,
        "delete ingress --field-selector=metadata.name!=web -A",
    );
}

/// Returns the address of `web.local`.
fn names_resolve(lan: &Lan, server: &Sampan) -> String {
    let laptop = Avahi::start(lan, lan.client(), "laptop");
    let address = laptop.resolve("web.local");
    assert!(["10.98.0.1", "10.98.0.2"].contains(&&*address), "{address}");
    // As on Raspberry Pi OS, where Avahi has the port and the node's own name.
    let _on_node = Avahi::start(lan, &lan.machines[1], "b");
    apply(server, &ingress("names", &["b.local", "second.local"], ""));
    laptop.resolve("second.local");
    eventually("the name is left to its owner", || {
        let log = std::fs::read_to_string(&server.log).unwrap();
        let yields =
            |line: &str| line.contains("not announced by mDNS") && line.contains("b.local");
        log.lines().any(yields).then_some(()).ok_or(server.tail())
    });
    eventually("the owner still has it", || {
        let found = laptop.resolve("b.local");
        (found == "10.98.0.2").then_some(()).ok_or(found)
    });
    eventually("a Pod resolves a node's name", || {
        let text = attempt(&mut server.kubectl("exec web-0 -- nslookup -type=a a."))?;
        text.contains("10.98.0.1\n").then_some(()).ok_or(text)
    });
    address
}

fn curl(lan: &Lan, host: &str, address: &str) -> Result<String, String> {
    lan.on_client(&format!(
        "curl -fsS -m 5 --cacert home-ca.crt --resolve {host}:443:{address} https://{host}/"
    ))
}

fn the_ca_is_good_for_private_names_only(lan: &Lan, server: &Sampan, address: &str) {
    let hosts = ["nas.home.arpa", "a.internal", "a.lan", "*.apps.test"];
    apply(server, &ingress("private", &hosts, "private"));
    for host in [
        "second.local",
        "nas.home.arpa",
        "a.internal",
        "a.lan",
        "x.apps.test",
    ] {
        eventually(&format!("{host} is trusted"), || curl(lan, host, address));
    }

    let decode = |key: &str| {
        let template = format!("go-template={{{{index .data \"{key}\" | base64decode}}}}");
        let secret = [
            "-n",
            "kube-system",
            "get",
            "secret",
            "sampan-home-ca",
            "-o",
            &template,
        ];
        run(&mut server.kubectl_args(&secret))
    };
    let ca = sampan_pki::Authority::load(&decode("tls.crt"), &decode("tls.key")).unwrap();
    let public = sampan_pki::LeafSpec::server("public", vec!["example.com".into()], Vec::new());
    let public = ca.issue(&public, std::time::SystemTime::now()).unwrap();
    let data = json!({"tls.crt": public.certificate_pem, "tls.key": public.key_pem});
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "public"}, "stringData": data});
    apply(server, &secret);
    apply(server, &ingress("public", &["example.com"], "public"));
    eventually("the name constraint holds", || {
        let said = curl(lan, "example.com", address).unwrap_err();
        let is_refused = said.contains("permitted subtree violation");
        is_refused.then_some(()).ok_or(said)
    });

    let mut naming_the_ca = ingress("ca", &["ca.lan"], "sampan-home-ca");
    naming_the_ca["metadata"]["namespace"] = "kube-system".into();
    naming_the_ca["spec"]["tls"] = json!([naming_the_ca["spec"]["tls"][0], {"hosts": ["ca2.lan"]}]);
    apply(server, &naming_the_ca);
    // By now the controller has granted what it grants for this Ingress.
    status(server, "ca2.lan", "Valid");
    nodes_cannot_read(server, "sampan-home-ca");
    let events = "-n kube-system get events";
    eventually("the Ingress is warned", || {
        let text = kubectl(server, events);
        text.contains("belongs to the issuer")
            .then_some(())
            .ok_or(text)
    });
}

fn secrets_of_others_are_left_alone(lan: &Lan, server: &Sampan) {
    define(server, "cert-manager.io", "Certificate", "certificates");
    let mut managed = ingress("managed", &["managed.lan"], "managed");
    managed["metadata"]["annotations"] = json!({"cert-manager.io/cluster-issuer": "any"});
    apply(server, &managed);
    assert_eq!(
        status(server, "managed.lan", "Pending")["issuer"],
        "cert-manager"
    );

    // The user's certificate replaces ours, and keeps our label and annotations.
    let own = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=own -keyout own.key -out own.crt";
    lan.on_client(own).unwrap();
    let read = |name| std::fs::read_to_string(lan.scratch.path().join(name)).unwrap();
    let data = json!({"tls.crt": read("own.crt"), "tls.key": read("own.key")});
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "private"}, "stringData": data});
    apply(server, &secret);
    assert_eq!(status(server, "a.lan", "Invalid")["issuer"], "provided");
    prints(
        server,
        "certificate check",
        &["a.lan: it is not valid for this host"],
    );
    assert!(attempt(&mut sampan(server, "certificate check")).is_err());
    kubectl(server, "delete secret private");
    status(server, "a.lan", "Valid");
    assert_eq!(kubectl(server, "get secret managed --ignore-not-found"), "");
}

fn in_a_browser(lan: &Lan, server: &Sampan, address: &str) {
    let open = |host: &str| {
        let page = lan.on_client(&format!(
            "HOME=$PWD/browser timeout 170 chromium --headless --no-sandbox --disable-gpu --disable-quic --no-first-run \
            --disable-background-networking --disable-component-update --disable-sync --no-proxy-server \
            --user-data-dir=$(mktemp -d -p $PWD) --host-resolver-rules='MAP {host} {address}, MAP * ~NOTFOUND' \
            --dump-dom https://{host}/ 2>&1"
        ));
        page.unwrap_or_else(|text| text)
    };
    let page = open("web.local");
    assert!(page.contains("ERR_CERT_AUTHORITY_INVALID"), "{page}");
    let (certutil, store) = (program("certutil"), "browser/.pki/nssdb");
    let trust = format!(
        "rm -rf browser && mkdir -p {store} && {certutil} -d sql:{store} -N --empty-password && \
        {certutil} -d sql:{store} -A -t C,, -n home -i home-ca.crt"
    );
    lan.on_client(&trust).unwrap();
    let page = open("web.local");
    assert!(page.contains("<body>started "), "{page}");
    let page = open("example.com");
    let code = page.split("ERR_CERT_").nth(1).expect(&page);
    println!("Chromium on a public name: ERR_CERT_{code:.30}");
    assert!(!page.contains("<body>started "));

    let mut dashboard = sampan(server, "dashboard");
    let mut dashboard = Ended(dashboard.stdout(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(dashboard.0.stdout.take().unwrap()).lines();
    let link = lines.next().unwrap().unwrap();
    let browser = Browser::start(&lan.machines[0]);
    browser.emulate(1200, 1400, "light");
    browser.open(link.rsplit(' ').next().unwrap());
    browser.wait_for("#certificates", "web.local");
    browser.wait_for("#certificates .unseen", "left to cert-manager");
    if let Some(directory) = std::env::var_os("SAMPAN_TEST_SCREENSHOTS") {
        browser.screenshot(&std::path::Path::new(&directory).join("certificates.png"));
    }
}
