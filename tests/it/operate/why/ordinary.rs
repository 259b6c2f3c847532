//! The phone rings when an app is down, and only then.

use super::{IMAGE, SAMPAN, on_server, verdict};
use crate::network::addons::lan::Lan;
use crate::support::ntfy::Ntfy;
use crate::support::{eventually, run};

const TOPIC: &str = "phone";
/// Every message about an object of `ordinary.yaml` would have one of these.
const ORDINARY: [&str; 7] = [
    "monitoring",
    "postgres",
    "db-",
    "argocd",
    "chosen",
    "game",
    "restore",
];

/// A program that lacks a variable, and a site whose Service has the wrong targetPort.
const FAULTS: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: wiki}
spec:
  selector: {matchLabels: {app: wiki}}
  template:
    metadata: {labels: {app: wiki}}
    spec: {containers: [{name: main, image: IMAGE, command: [sh, -c, 'echo hunter2: WIKI_KEY is not set; exit 1']}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: shop}
spec:
  selector: {matchLabels: {app: shop}}
  template:
    metadata: {labels: {app: shop}}
    spec: {containers: [{name: main, image: IMAGE, ports: [{containerPort: 8080}]}]}
";

#[test]
fn an_ordinary_cluster_is_quiet_and_its_faults_reach_the_phone_with_their_causes() {
    let lan = Lan::new("whyo", 2).with_image();
    let ntfy = Ntfy::start(lan.client());
    let server = lan.server(0, &[]);
    let (url, data_dir) = (ntfy.url(TOPIC), server.data_dir.display());
    let add = format!("{SAMPAN} notify add ntfy {url} --data-dir={data_dir}");
    run(&mut server.shell(&add));
    let why = |object: &str, layer: &str, words: &[&str]| {
        let command = || {
            let mut command = on_server(&server, "why");
            command.args(object.split_whitespace());
            command
        };
        verdict(command, layer, words).0
    };

    server.apply(&include_str!("ordinary.yaml").replace("IMAGE", IMAGE));
    why("pod/debug -n chosen", "container remark", &["code 130"]);
    why(
        "service/db-ro -n postgres",
        "service remark",
        &["matches no Pod"],
    );
    why("", "none", &[]);

    // These begin later, so whatever else would be announced comes no later than they do.
    server.apply(&FAULTS.replace("IMAGE", IMAGE));
    run(&mut server.kubectl("expose deployment shop --port=80 --target-port=80"));
    run(&mut server.kubectl("create ingress shop --rule=shop.test/*=shop:80"));
    let visit = |host: &str| {
        lan.on_client(&format!("curl -s -m 5 --noproxy '*' -o /dev/null -w '%{{http_code}}' -H 'Host: {host}' http://10.98.0.1/"))
    };
    let causes = [
        "wiki is down: its container main",
        "asks for the variable WIKI_KEY",
        "shop is down: Service shop sends port 80 to targetPort 80",
    ];
    let texts = eventually("both faults are announced", || {
        let statuses = [visit("shop.test")?, visit("game.test")?];
        let messages = ntfy.messages(TOPIC);
        let texts = String::from_iter(
            messages
                .iter()
                .map(|message| message["message"].to_string()),
        );
        let is_announced = causes.iter().all(|cause| texts.contains(cause));
        is_announced
            .then(|| texts.clone())
            .ok_or(format!("{statuses:?} {texts}"))
    });
    println!("{texts}");
    for word in ORDINARY.iter().chain(&["hunter2"]) {
        assert!(!texts.contains(word), "{word}: {texts}");
    }
}
