//! The history of the apps, which a server records while no page is open.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::network::certificates::sampan;
use crate::support::machine::Ended;
use crate::support::process::{ControlPlane, Sampan};
use crate::support::{attempt, eventually, run};

const HISTORY: &str = "/apis/history.sampan.io/v1/uptimehistories/cluster";
const LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/sampan-history";

/// Waits until the record of an app is as expected, and returns it.
pub(super) fn recorded(server: &Sampan, name: &str, is_expected: impl Fn(&Value) -> bool) -> Value {
    eventually(&format!("the history of {name}"), || {
        let history = server.get_json(HISTORY)?;
        let mut apps = history["status"]["apps"].as_array().into_iter().flatten();
        let app = apps.find(|app| app["object"]["name"] == name && is_expected(app));
        app.cloned().ok_or(format!("{history}\n{}", server.tail()))
    })
}

/// The status code and the body of each path, from a `sampan dashboard` that runs only meanwhile.
fn pages<const N: usize>(server: &Sampan, paths: [&str; N]) -> [(String, String); N] {
    let mut command = sampan(server, "dashboard --listen=127.0.0.1:0");
    let mut dashboard = Ended(command.stdout(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(dashboard.0.stdout.take().unwrap()).lines();
    let line = lines.next().unwrap().unwrap();
    let link = line.rsplit(' ').next().unwrap();
    let base = link.split("/login").next().unwrap();

    let jar = server.data_dir.with_file_name("cookies");
    let get = |url: &str| {
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--noproxy", "*", "-w", " %{http_code}", url]);
        attempt(curl.arg("-b").arg(&jar).arg("-c").arg(&jar))
    };
    get(link).unwrap();
    paths.map(|path| {
        let response = get(&format!("{base}{path}")).unwrap();
        let (body, status) = response.rsplit_once(' ').unwrap();
        (status.to_owned(), body.to_owned())
    })
}

#[test]
fn an_outage_is_recorded_and_a_crash_of_the_server_is_unknown_time() {
    let mut plane = ControlPlane::start(&[]);
    // There is no node for its Pod.
    run(&mut plane.sampan.kubectl("create deployment shop --image=shop"));
    run(&mut plane
        .sampan
        .kubectl("create cronjob dump --image=dump --schedule=@yearly"));
    let success = json!({"status": {"lastSuccessfulTime": "1970-01-02T00:00:00Z"}}).to_string();
    run(&mut plane.sampan.kubectl_args(&[
        "patch",
        "cronjob/dump",
        "--subresource=status",
        "-p",
        &success,
    ]));

    let first = recorded(&plane.sampan, "shop", |app| app["state"] == "down");
    run(&mut plane.sampan.kubectl("scale deployment/shop --replicas=0"));
    let stopped = recorded(&plane.sampan, "shop", |app| app["state"] == "stopped");
    let seconds = |value: &Value| value.as_i64().unwrap();
    let outage = seconds(&stopped["since"]) - seconds(&first["since"]);
    assert!(plane.sampan.get(LEASE).unwrap().contains("renewTime"));

    plane.sampan.kill();
    let killed = k8s_openapi::jiff::Timestamp::now().as_second();
    plane.start_again();
    let resumed = recorded(&plane.sampan, "shop", |app| seconds(&app["since"]) > killed);
    let periods = resumed["periods"].as_array().unwrap();
    assert_eq!(
        periods[0],
        json!({"from": first["since"], "to": stopped["since"], "down": outage})
    );
    assert!(
        periods
            .iter()
            .all(|period| seconds(&period["to"]) <= killed),
        "{resumed}"
    );

    let [history, cronjobs, refused] = pages(
        &plane.sampan,
        [
            "/api/history?offset=-3600",
            "/api/cronjobs",
            "/api/history?offset=99999999",
        ],
    );
    assert_eq!([&history.0, &cronjobs.0, &refused.0], ["200", "200", "400"]);
    assert!(cronjobs.1.contains("\"lastSuccess\":86400"), "{cronjobs:?}");
    let history: Value = serde_json::from_str(&history.1).unwrap();
    let days = history["apps"][0]["days"].as_array().unwrap();
    let total = |state: usize| days.iter().map(|day| seconds(&day[state])).sum::<i64>();
    assert_eq!((days.len(), total(0), total(2)), (30, 0, outage));
    let mut incidents = history["incidents"].as_array().unwrap().iter();
    let is_of_shop = |incident: &Value| {
        incident["affects"][0]["name"] == "shop" && incident["to"] == stopped["since"]
    };
    assert!(incidents.any(is_of_shop), "{history}");
}
