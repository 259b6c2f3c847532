//! The dashboard that the servers publish, from a phone on the LAN. The long form has three servers, and loses one.

mod history;

use std::path::Path;

use crate::network::addons::lan::Lan;
use crate::network::certificates::{home, sampan};
use crate::support::browser::Browser;
use crate::support::cluster::IMAGE;
use crate::support::process::Sampan;
use crate::support::{attempt, eventually, long, run};

const URL: &str = "https://sampan.local";
/// The node through whose ingress the phone comes. In the short form it is an agent.
const ENTRY: &str = "10.98.0.2";
const APPS: &str = "{apiVersion: apps/v1, kind: Deployment, metadata: {name: photos}, spec: {selector: {matchLabels: {app: photos}}, \
    template: {metadata: {labels: {app: photos}}, spec: {volumes: [{name: data, persistentVolumeClaim: {claimName: photos}}], \
    nodeSelector: {kubernetes.io/hostname: b}, containers: [{name: app, image: IMAGE, volumeMounts: [{name: data, mountPath: /data}]}]}}}}\n---\n\
    {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: photos}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}\n---\n\
    {apiVersion: v1, kind: Service, metadata: {name: photos}, spec: {selector: {app: photos}, ports: [{port: 80, targetPort: 8080}]}}\n---\n\
    {apiVersion: apps/v1, kind: Deployment, metadata: {name: recipes}, spec: {selector: {matchLabels: {app: recipes}}, \
    template: {metadata: {labels: {app: recipes}}, spec: {containers: [{name: app, image: IMAGE, command: [sh, -c, 'echo $PW; exit 1'], \
    terminationMessagePolicy: FallbackToLogsOnError, envFrom: [{secretRef: {name: db}}]}]}}}}\n---\n\
    {apiVersion: v1, kind: Secret, metadata: {name: db}, stringData: {PW: hunter2}}\n---\n\
    {apiVersion: v1, kind: Pod, metadata: {name: unstartable}, spec: {restartPolicy: Never, \
    containers: [{name: app, image: IMAGE, command: ['/$(PW)'], envFrom: [{secretRef: {name: db}}]}]}}\n---\n\
    {apiVersion: v1, kind: Pod, metadata: {name: unready}, spec: {containers: [{name: app, image: IMAGE, envFrom: [{secretRef: {name: db}}], \
    readinessProbe: {exec: {command: [sh, -c, 'echo $PW; exit 1']}}}]}}";
/// A route from `/NAME` of a host to the front page of the photos.
const RIVAL: &str = "{apiVersion: traefik.io/v1alpha1, kind: IngressRoute, metadata: {name: NAME}, \
    spec: {routes: [{match: 'Host(`HOST`) && PathPrefix(`/NAME`)', services: [{name: photos, port: 80}], middlewares: [{name: root}]}]}}\n---\n\
    {apiVersion: traefik.io/v1alpha1, kind: Middleware, metadata: {name: root}, spec: {replacePath: {path: /}}}";

#[test]
fn a_paired_phone_sees_the_apps_until_it_is_revoked() {
    let lan = Lan::new("dash", if long() { 4 } else { 3 }).with_image();
    let mut nodes = start_nodes(&lan);
    let server = &nodes[0];
    server.apply(&APPS.replace("IMAGE", IMAGE));
    run(&mut server.kubectl("create ingress photos --rule photos.local/*=photos:80,tls"));
    enable(&lan, server);

    let link = invite(server, "phone");
    only_the_lan_reaches_the_login(&lan, server);
    let rules = format!("--host-resolver-rules=MAP sampan.local {ENTRY}, MAP * ~NOTFOUND");
    let browser = Browser::start_with(lan.client(), &[&rules, "--ignore-certificate-errors"]);
    browser.emulate(375, 740, "light");
    browser.open(URL);
    browser.wait_for("#unpaired", "not paired");
    browser.open(&link);
    screenshot(&browser, "pair");
    browser.click("#pair");
    the_page_fits_a_phone(&browser);
    failed_requests_are_unknown(&browser);
    a_waiting_update_is_shown_until_it_is_applied(server, &browser);

    links_work_once_and_expire(&lan, server, &link);
    it_reads_no_other_secret_and_changes_nothing(server);
    no_output_of_a_container_is_shown(&lan, server);
    only_a_route_that_had_the_host_keeps_it(&lan, server, &browser);
    if long() {
        let before = history::recorded(&nodes[0], "photos", |app| app["state"] == "up");
        nodes[0].kill();
        eventually("the other servers serve the phone", || {
            browser.open(URL);
            let page = browser.evaluate("document.body.innerHTML").to_string();
            page.contains("Filter apps").then_some(()).ok_or(page)
        });
        browser.wait_for("#apps", "photos.local");
        // The first server was the leader. The next one ends its record, and goes on.
        history::recorded(&nodes[1], "photos", |app| {
            app["state"] == "up" && app["since"].as_i64() > before["since"].as_i64()
        });
    }

    let server = &nodes[usize::from(long())];
    assert!(dashboard(server, "devices").contains("phone    paired "));
    dashboard(server, "revoke phone");
    browser.wait_for("#unpaired", "not paired");
    assert_eq!(status(&lan, "-b tablet", "/api/apps"), "200");
    assert_eq!(browser.errors(), [] as [serde_json::Value; 0]);

    dashboard(server, "disable");
    let left = "-n kube-system get ingress,service,secret,serverstransport -o name";
    assert!(!run(&mut server.kubectl(left)).contains("sampan-dashboard"));
}

fn start_nodes(lan: &Lan) -> Vec<Sampan> {
    if !long() {
        let server = lan.server(0, &[]);
        let agent = lan.agent(1, &server);
        return vec![server, agent];
    }
    let first = lan.server(0, &["--cluster-init", "--raft-profile=slow"]);
    let token = format!(
        "--token-file={}",
        first.data_dir.join("server/token").display()
    );
    let join = [
        "--server=https://10.98.0.1:6443",
        "--raft-profile=slow",
        &token,
    ];
    vec![first, lan.server(1, &join), lan.server(2, &join)]
}

/// Repeats until it succeeds, as a leader may change.
fn dashboard(server: &Sampan, arguments: &str) -> String {
    let arguments = format!("dashboard {arguments}");
    eventually(&arguments, || attempt(&mut sampan(server, &arguments)))
}

fn invite(server: &Sampan, arguments: &str) -> String {
    let text = dashboard(server, &format!("pair {arguments}"));
    assert!(text.contains("█ ▄▄▄▄▄ █"), "{text}");
    text.lines().last().unwrap().to_owned()
}

/// Prints only the status, and verifies the certificate.
fn curl(options: &str, path: &str) -> String {
    let resolve = format!("--resolve sampan.local:443:{ENTRY} --resolve sampan.local:80:{ENTRY}");
    format!(
        "curl -s -m 60 -o /dev/null -w '%{{http_code}}' --cacert home-ca.crt {resolve} {options} {path}"
    )
}

fn status(lan: &Lan, options: &str, path: &str) -> String {
    let line = curl(options, &format!("{URL}{path}"));
    lan.on_client(&line).unwrap_or_else(|text| text)
}

fn add_route(server: &Sampan, name: &str, host: &str) {
    server.apply(&RIVAL.replace("NAME", name).replace("HOST", host));
}

fn enable(lan: &Lan, server: &Sampan) {
    add_route(server, "album", "Album.local");
    for (arguments, complaint) in [
        ("pair phone", "not enabled"),
        ("enable --allow=0.0.0.0/0", "not a private address range"),
        ("enable --host=photos.local", "default/photos already has"),
        ("enable --host=album.local", "IngressRoute default/album"),
    ] {
        let said = attempt(&mut sampan(server, &format!("dashboard {arguments}"))).unwrap_err();
        assert!(said.contains(complaint), "{said}");
    }
    assert!(dashboard(server, "enable").contains("https://sampan.local/, for 10.98.0.0/24"));
    home::save_ca(lan, server);
    eventually("the pairing page has a trusted certificate", || {
        let status = status(lan, "", "/pair");
        (status == "200")
            .then_some(())
            .ok_or(status + &server.tail())
    });
}

fn only_the_lan_reaches_the_login(lan: &Lan, server: &Sampan) {
    for path in ["/", "/app.js", "/api/apps", "/api/v1/pods", "/version"] {
        assert_eq!(status(lan, "-b __Host-sampan=stale", path), "401", "{path}");
    }
    let plain = lan.on_client(&curl("", "http://sampan.local/pair"));
    assert!(plain.unwrap().starts_with("30"));
    assert_eq!(
        status(lan, "-H 'CF-Connecting-IP: 192.0.2.1'", "/pair"),
        "403"
    );

    // As a tunnel on the node, or a Pod on the host network, would come.
    let mut on_node = server.shell(&curl("", &format!("{URL}/pair")));
    assert_eq!(run(on_node.current_dir(lan.scratch.path())), "403");

    // Without the ingress's certificate, the port is the API server's.
    let headers = "-H 'X-Forwarded-Host: sampan.local' -H 'X-Forwarded-Proto: https' -H 'X-Forwarded-For: 10.98.0.9'";
    let around = lan.on_client(&format!("curl -sk {headers} https://10.98.0.1:6443/pair"));
    assert!(around.unwrap().contains("\"Status\""));
}

fn the_page_fits_a_phone(browser: &Browser<'_>) {
    for (selector, text) in [
        ("#apps .open[href='https://photos.local/']", "photos.local"),
        ("#apps li:has(.open) .version", "web 1"),
        ("#apps li:has(.open) .memory", "iB"),
        ("#apps li:has(.open) .backup", "no backup"),
        ("#apps li.broken", "recipes"),
        ("#apps li:has(.open) .storage", "1.0 GiB"),
        ("#apps li:has(.open) .restarts", "0"),
        ("#apps li:has(.open) .uptime", "100%"),
        ("#apps li.broken .reason", "exits with code 1"),
        ("#totals", "Last hour"),
        ("#headline", "1 app is down"),
        ("#problems", "Deployment recipes"),
        ("#nodes", "GiB"),
        ("#certificates", "expires in 89 days"),
    ] {
        browser.wait_for(selector, text);
    }
    assert_eq!(
        browser.evaluate("document.documentElement.scrollWidth"),
        375
    );
    let unrecorded = "[...document.querySelectorAll('#apps li:has(.open) .month i')].slice(0, 28).map(day => day.className).join('')";
    assert_eq!(browser.evaluate(unrecorded), "");
    assert_eq!(browser.evaluate("document.cookie + location.hash"), "");
    let hour =
        "[...document.querySelectorAll('#apps li:has(.open) .hour i')].map(step => step.className)";
    eventually("the last hour ends with uptime", || {
        let hour = browser.evaluate(hour);
        let is_shown = hour[0] == "" && (hour[10] == "ok" || hour[11] == "ok");
        is_shown.then_some(()).ok_or(hour.to_string())
    });
    let top = |selector: &str| {
        let top = format!("document.querySelector('{selector}').getBoundingClientRect().top");
        browser.evaluate(&top).as_f64().unwrap()
    };
    assert!(top("#problems p") < 370.0 && top("#problems") < top("#apps"));
    screenshot(browser, "published");

    browser.click("#apps li.broken > a");
    browser.wait_for("#why .chain .broken", "container");
    screenshot(browser, "published-why");
}

/// The page gets 502, as it does from the ingress while no server responds.
fn failed_requests_are_unknown(browser: &Browser<'_>) {
    browser.click("#back");
    for (failing, selector) in [("/api/apps", "#apps-error"), ("/api/", "#verdict")] {
        browser.open(URL);
        browser.wait_for("#headline", "1 app is down");
        browser.evaluate(&format!(
            "void (window.fetch = (real => (url, options) => url.startsWith('{failing}') \
             ? Promise.resolve(new Response('', {{status: 502}})) : real(url, options))(window.fetch.bind(window)))"
        ));
        browser.wait_for(selector, "Unknown");
        browser.wait_for("#headline", "The state of the apps is unknown");
        browser.wait_for("#apps li:has(.open) .pill", "Unknown");
    }
    browser.wait_for("#nodes .pill", "unknown");
    screenshot(browser, "published-unknown");
    browser.open(URL);
}

/// The image is an import, which no check looks up, so the test writes the finding. `apps::updates` has a real one.
fn a_waiting_update_is_shown_until_it_is_applied(server: &Sampan, browser: &Browser<'_>) {
    run(&mut sampan(server, "app updates photos"));
    let set = |field: &str, value: serde_json::Value| {
        let patch = serde_json::json!([{"op": "add", "path": format!("/images/0/{field}"), "value": value}]);
        run(&mut server.kubectl(&format!("patch updatecheck cluster --type=json -p {patch}")));
    };
    let expect_marks = |expected: &[&str]| {
        let marked = "[...document.querySelectorAll('#apps li:has(.update) strong')].map(name => name.textContent)";
        eventually(&format!("{expected:?} have an update"), || {
            let names = browser.evaluate(marked);
            (names == serde_json::json!(expected))
                .then_some(())
                .ok_or(names.to_string())
        });
    };

    set(
        "update",
        serde_json::json!({"digest": "sha256:new", "id": "sha256:id", "seenAt": "2026-01-01T00:00:00Z"}),
    );
    expect_marks(&["photos"]);
    browser.wait_for("#apps .update", "update available");
    assert_eq!(
        browser.evaluate("document.documentElement.scrollWidth"),
        375
    );
    screenshot(browser, "published-update");

    set("running", "sha256:earlier".into());
    expect_marks(&[]);
}

/// Termination messages, start errors and the output of probes all hold the Secret's value.
fn no_output_of_a_container_is_shown(lan: &Lan, server: &Sampan) {
    let get = |path: &str| {
        let options = format!("--resolve sampan.local:443:{ENTRY} --cacert home-ca.crt -b tablet");
        let text = lan.on_client(&format!("curl -sf -m 60 {options} '{URL}/api/{path}'"));
        let text = text.unwrap();
        assert!(!text.contains("hunter2"), "{path}: {text}");
        text
    };
    for (object, source, cause) in [
        ("deployment/recipes", "pods -l app=recipes", "with code 1"),
        ("pod/unstartable", "pod unstartable", "cannot start"),
        (
            "pod/unready",
            "events --field-selector=reason=Unhealthy",
            "fails its readiness probe",
        ),
    ] {
        eventually(&format!("{object} is explained"), || {
            let stored = attempt(&mut server.kubectl(&format!("get {source} -o json")))?;
            let page = get(&format!("why?object={object}&namespace=default"));
            let is_shown = stored.contains("hunter2") && page.contains(cause);
            is_shown.then_some(()).ok_or(page + &stored)
        });
    }
    assert!(get("events?namespace=default&names=unready").contains("Readiness probe failed"));
    for path in ["overview", "events", "history", "apps", "pods?node=b"] {
        get(path);
    }
}

fn only_a_route_that_had_the_host_keeps_it(lan: &Lan, server: &Sampan, browser: &Browser<'_>) {
    let is_refused = |name: &str| {
        add_route(server, name, "SAMPAN.local");
        let events = format!(
            "get events --field-selector=involvedObject.name={name},reason=RouteConflict -o json"
        );
        eventually(&format!("the phone's node refuses {name}"), || {
            let text = attempt(&mut server.kubectl(&events))?;
            let is_reported =
                text.contains("reserved for the dashboard") && text.contains("\"host\": \"b\"");
            is_reported.then_some(()).ok_or(text)
        });
        status(lan, "", &format!("/{name}")) == "401"
    };
    assert!(is_refused("first"));

    // Up to 0.4.0, the Ingress had no such annotation.
    run(&mut server
        .kubectl("-n kube-system annotate ingress sampan-dashboard sampan.io/host-shared-with-"));
    browser.wait_for("#problems", "IngressRoute default/first also serves");
    browser.wait_for("#apps li.ok", "photos");
    assert!(is_refused("second"));
    assert_eq!(status(lan, "", "/first"), "200");

    run(&mut server.kubectl("delete ingressroute first second"));
    eventually("the problem is over", || {
        let text = browser
            .evaluate("document.querySelector('#problems').innerText")
            .to_string();
        (!text.contains("also serves")).then_some(()).ok_or(text)
    });
}

fn screenshot(browser: &Browser<'_>, name: &str) {
    if let Some(directory) = std::env::var_os("SAMPAN_TEST_SCREENSHOTS") {
        browser.screenshot(&Path::new(&directory).join(format!("{name}.png")));
    }
}

/// Leaves the device `tablet` paired, with its cookie in the file of that name.
fn links_work_once_and_expire(lan: &Lan, server: &Sampan, used: &str) {
    let redeem = |link: &str| {
        let token = link.split_once('#').unwrap().1;
        status(
            lan,
            &format!("-X POST -c tablet -H 'X-Sampan-Token: {token}'"),
            "/pair",
        )
    };
    assert_eq!(redeem(used), "401");

    let late = invite(server, "late --ttl=1s");
    eventually("the link expires", || {
        let text = dashboard(server, "devices");
        text.contains("has expired").then_some(()).ok_or(text)
    });
    assert_eq!(redeem(&late), "401");

    assert_eq!(redeem(&invite(server, "tablet")), "204");
    assert_eq!(status(lan, "-b tablet -X POST", "/api/apps"), "405");
    assert_eq!(
        status(lan, "-b tablet -H 'Via: 1.1 proxy'", "/api/apps"),
        "403"
    );
}

fn it_reads_no_other_secret_and_changes_nothing(server: &Sampan) {
    let list = "auth can-i --list --no-headers -n kube-system --as=sampan:server:dashboard";
    let list = run(&mut server.kubectl(list));
    assert!(list.contains("[sampan-dashboard]"), "{list}");
    for line in list.lines().filter(|line| !line.starts_with("selfsubject")) {
        let resource = line.split(' ').next().unwrap();
        let verbs = line
            .rsplit_once('[')
            .unwrap()
            .1
            .trim_end_matches([']', ' ']);
        let only_reads = verbs
            .split(' ')
            .all(|verb| ["get", "list", "watch"].contains(&verb));
        let is_harmless = only_reads && resource != "secrets" && !resource.contains(['/', '*']);
        assert!(is_harmless || line.contains("[sampan-dashboard"), "{line}");
    }
}
