//! `sampan dashboard` in headless Chromium. `SAMPAN_TEST_SCREENSHOTS=DIRECTORY` saves what it shows.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Stdio};

use serde_json::json;

use super::{Scene, network, on_server, pods, script};
use crate::support::browser::Browser;
use crate::support::{eventually, run};

const MARKUP: &str = "<img src=x onerror=window.injected=1><b id=injected>";

struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ended = self.0.kill().and_then(|()| self.0.wait());
    }
}

pub fn in_a_browser(scene: &Scene<'_>) {
    let app = "echo starting shop 2.4.1; echo connecting to db:5432; echo 'fatal: password authentication failed'; exit 1";
    scene.workload("Deployment", "shop", json!({}), script(app));
    scene.service("shop", "shop", 8080.into());
    network::route(scene, "shop", "shop", 80, json!({}));
    scene.workload("Deployment", "blog", json!({}), json!({}));
    scene.service("blog", "blog", 8080.into());
    pods::claim(scene, "photos", "longhorn");

    let mut command = on_server(&scene.cluster.server, "dashboard");
    command
        .args(["-n", &scene.namespace])
        .stdout(Stdio::piped());
    let mut dashboard = Running(command.spawn().unwrap());
    let mut lines = BufReader::new(dashboard.0.stdout.take().unwrap()).lines();
    let mut next_link = || {
        lines
            .next()
            .unwrap()
            .unwrap()
            .rsplit(' ')
            .next()
            .unwrap()
            .to_owned()
    };
    let link = next_link();
    let base = "http://127.0.0.1:8480";
    assert!(link.starts_with(base), "{link}");

    let machine = &scene.cluster.nodes[0];
    let browser = Browser::start(machine);
    browser.emulate(1200, 860, "light");
    browser.open(&link);
    browser.wait_for("#members", "leader");
    browser.wait_for("#nodes", "GiB");
    browser.wait_for("#apps", "blog");
    browser.wait_for("#nodes .disk", "free of");
    browser.wait_for("#nodes .facts", "v1.37");
    browser.wait_for("#volumes", "photos");
    // The shop's Deployment, Service and Ingress share one cause. Its row comes first, whatever its name.
    eventually("each cause is one problem", || {
        let states = browser.evaluate(
            "[...document.querySelectorAll('#problems li')].filter(li => li.innerText.includes('shop')).length + ' ' + [...document.querySelectorAll('#apps li')].map(li => li.className)",
        );
        (states == "1 broken,ok")
            .then_some(())
            .ok_or(browser.evaluate("document.body.innerText").to_string())
    });
    browser.wait_for("#apps li.ok .memory", "iB");
    browser.click("#volumes a");
    browser.wait_for("#why .cause", "StorageClass longhorn");
    nodes_and_namespaces(scene, &browser);
    an_app_opens_to_its_services(scene, &browser);
    browser.open(&format!(
        "{base}/#object=Ingress/shop&namespace={}",
        scene.namespace
    ));
    browser.wait_for("#why .chain .broken", "container");
    browser.wait_for("#why .path", "Service shop");
    browser.wait_for("#why .evidence", "log: fatal: password");
    browser.wait_for("#events", "BackOff");
    browser.wait_for("#log", "connecting to db:5432");
    browser.wait_for("#labels", "app=shop");
    eventually("both graphs of both nodes have a line", || {
        let count = browser.evaluate("document.querySelectorAll('.graph polyline').length");
        (count == 4).then_some(()).ok_or(count.to_string())
    });
    appearance(&browser);

    // The picture follows a repair by itself.
    browser.click("#apps a[href*='Deployment%2Fshop']");
    browser.wait_for("#why .path", "Deployment shop");
    scene.workload("Deployment", "shop", json!({}), json!({}));
    browser.wait_for("#why .cause", "Deployment shop is healthy");
    markup_stays_text(scene, &browser, base);
    assert_eq!(browser.errors(), [] as [serde_json::Value; 0]);
    let outside = format!(
        "performance.getEntriesByType('resource').filter(one => !one.name.startsWith('{base}/')).length"
    );
    assert_eq!(browser.evaluate(&outside), 0);

    let jar = scene.cluster.server.data_dir.with_file_name("cookies");
    let status = |arguments: &[&str]| {
        let mut curl = machine.command("curl");
        curl.args([
            "-s",
            "--noproxy",
            "*",
            "-o",
            "/dev/null",
            "-w",
            "%{http_code}",
            "-b",
        ])
        .arg(&jar)
        .arg("-c")
        .arg(&jar);
        run(curl.args(arguments))
    };
    for url in [
        link,
        format!("{base}/"),
        format!("{base}/api/overview"),
        format!("{base}/login"),
    ] {
        assert_eq!(status(&[&url]), "401", "{url}");
    }
    assert_eq!(status(&[&next_link()]), "303");
    assert_eq!(status(&[&format!("{base}/api/nodes")]), "200");
    assert_eq!(status(&["-X", "POST", &format!("{base}/api/nodes")]), "405");
    for query in [
        "why?object=secret/x&namespace=a",
        "why?object=pod/..&namespace=a",
        "overview?scope=..",
        "pods?node=a%2Fb",
        "log?object=pod/a&namespace=a&container=a%26b",
    ] {
        assert_eq!(status(&[&format!("{base}/api/{query}")]), "400", "{query}");
    }
    drop(dashboard);
    browser.wait_for("#banner", "out of date");
}

fn nodes_and_namespaces(scene: &Scene<'_>, browser: &Browser<'_>) {
    let node = scene.kubectl("get pods -l app=blog -o jsonpath={.items[0].spec.nodeName}");
    browser.click(&format!("#nodes a[href*='Node%2F{}&']", node.trim()));
    browser.wait_for("#pods", "blog-");
    browser.wait_for("#system", "containerd");
    browser.click("#scope option[value='kube-public']");
    browser.wait_for("#apps", "No apps");
    browser.click(&format!("#scope option[value='{}']", scene.namespace));
    browser.wait_for("#apps", "blog");
}

fn an_app_opens_to_its_services(scene: &Scene<'_>, browser: &Browser<'_>) {
    let ports = json!([{"containerPort": 8080, "hostPort": 8091}, {"containerPort": 6379, "hostPort": 6379}]);
    scene.workload("Deployment", "web", json!({}), json!({"ports": ports}));
    scene.workload("Deployment", "cache", json!({}), json!({}));
    scene.kubectl("label deployment cache web app.kubernetes.io/instance=wiki");
    let texts = |selector: &str| {
        let all = format!("[...document.querySelectorAll('#apps {selector}')]");
        browser.evaluate(&format!("{all}.map(node => node.textContent).sort()"))
    };
    browser.wait_for("#apps li:has(button) .about", "2 services");
    browser.wait_for("#apps li:has(button) .open", ":8091");
    assert_eq!(texts("strong"), json!(["blog", "shop", "wiki"]));
    let links = texts("li:has(button) .open");
    assert_eq!(links.as_array().map(Vec::len), Some(1));

    browser.evaluate("document.querySelector('#apps button').click()");
    assert_eq!(texts(".service strong"), json!(["cache", "web"]));
    // The service has the name of its image.
    assert_eq!(texts(".service .version"), json!(["web 1", "web 1"]));
    browser.wait_for("#apps .service:not(:has(.open)) .pill", "Running");
}

fn appearance(browser: &Browser<'_>) {
    let directory = std::env::var_os("SAMPAN_TEST_SCREENSHOTS").map(std::path::PathBuf::from);
    let background = || browser.evaluate("getComputedStyle(document.body).backgroundColor");
    let mut backgrounds = Vec::new();
    for (name, width, height, scheme) in [
        ("phone", 375, 667, "light"),
        ("dark", 1200, 860, "dark"),
        ("light", 1200, 900, "light"),
    ] {
        browser.emulate(width, height, scheme);
        assert_eq!(
            browser.evaluate("document.documentElement.scrollWidth"),
            width,
            "{name}"
        );
        eventually(&format!("the cause is on the first screen: {name}"), || {
            let bottom = browser.evaluate(
                "scrollY + document.querySelector('#why .cause')?.getBoundingClientRect().bottom",
            );
            let is_visible = bottom.as_f64().is_some_and(|y| y < f64::from(height));
            is_visible.then_some(()).ok_or(bottom.to_string())
        });
        backgrounds.push(background());
        if let Some(directory) = &directory {
            // The graphs fill as the page polls.
            std::thread::sleep(std::time::Duration::from_secs(15));
            browser.screenshot(&directory.join(format!("{name}.png")));
        }
    }
    assert_ne!(backgrounds[1], backgrounds[2]);
    browser.click("#theme");
    assert_eq!(background(), backgrounds[1]);
}

/// Names and labels cannot hold markup, but log lines, image names, events and the address can.
fn markup_stays_text(scene: &Scene<'_>, browser: &Browser<'_>, base: &str) {
    let namespace = &scene.namespace;
    scene.pod(
        "noisy",
        json!({}),
        script(&format!("echo '{MARKUP}'; exit 1")),
    );
    scene.pod("odd", json!({}), json!({"image": MARKUP}));
    scene.apply(&json!({
        "apiVersion": "v1", "kind": "Event", "metadata": {"name": "markup"}, "type": "Warning", "reason": MARKUP, "message": MARKUP,
        "involvedObject": {"kind": MARKUP, "namespace": namespace, "name": "noisy"},
    }));
    browser.open(&format!("{base}/#object=Pod/noisy&namespace={namespace}"));
    for selector in ["#log", "#why .evidence", "#events", "#problems"] {
        browser.wait_for(selector, MARKUP);
    }
    let is_clean = "!window.injected && !document.querySelector('#injected, main img')";
    assert_eq!(browser.evaluate(is_clean), true);
    browser.evaluate(&format!(
        "location.hash = new URLSearchParams({{object: 'pod/{MARKUP}', namespace: 'a'}})"
    ));
    browser.wait_for("#why", MARKUP);
    assert_eq!(browser.evaluate(is_clean), true);
}
