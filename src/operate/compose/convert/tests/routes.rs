//! Traefik's labels.

use serde_json::{Value, json};

use super::{Case, object};
use crate::plan::Plan;

/// The service `web` with the router `r`, and more labels below `traefik.`.
fn routed(labels: &[&str]) -> Case {
    let labels = ["enable=true", "http.routers.r.rule=Host(`a.local`)"]
        .iter()
        .chain(labels);
    let labels = Value::from_iter(labels.map(|label| format!("traefik.{label}")));
    Case::web(&format!("expose: [3000], labels: {labels}"))
}

fn with_traefik(mut case: Case, port: &str, configuration: &str) -> Case {
    let volumes = "['/run/docker.sock:/run/docker.sock', './t.yml:/traefik.yml']";
    case.text += &format!("  proxy: {{image: traefik, ports: ['{port}'], volumes: {volumes}}}");
    case.file("/srv/app/t.yml", configuration)
}

fn route(plan: &Plan, name: &str) -> Value {
    object(plan, "IngressRoute", name)["spec"]["routes"][0].clone()
}

#[test]
fn middlewares_get_the_spelling_and_types_of_objects() {
    let plan = routed(&[
        "http.routers.r.middlewares=all@docker",
        "http.middlewares.all.chain.middlewares=lan,login,sso",
        "http.middlewares.lan.ipallowlist.sourcerange=10.0.0.0/8, ::1",
        "http.middlewares.login.basicauth.users=me:$$apr1$$x",
        "http.middlewares.login.basicauth.removeheader=true",
        "http.middlewares.sso.forwardauth.address=http://web:9091/check",
    ])
    .plan();
    let spec = |name| object(&plan, "Middleware", name)["spec"].take();
    assert_eq!(
        route(&plan, "r--web")["services"],
        json!([{"name": "web--routes", "port": 3000}])
    );
    assert_eq!(
        spec("lan"),
        json!({"ipAllowList": {"sourceRange": ["10.0.0.0/8", "::1"]}})
    );
    assert_eq!(
        spec("login"),
        json!({"basicAuth": {"secret": "login-users", "removeHeader": true}})
    );
    assert_eq!(
        spec("sso")["forwardAuth"]["address"],
        "http://web--routes.app.svc:9091/check"
    );
}

#[test]
fn a_middleware_that_cannot_be_enforced_stays_missing() {
    let case = routed(&[
        "http.routers.r.middlewares=sso@file,geo",
        "http.middlewares.geo.plugin.block.allow=CH",
    ]);
    case.assert_warned("answer 503");
    let plan = case.plan();
    assert_eq!(
        route(&plan, "r--web")["middlewares"],
        json!([{"name": "sso--file"}, {"name": "geo"}])
    );
    assert!(plan.shared.is_empty());
    routed(&["http.routers.r.middleware=typo"]).assert_refused("may restrict access");
}

#[test]
fn the_restrictions_of_an_entry_point_carry_over() {
    let configuration = "entryPoints: {in: {address: ':8443', http: {middlewares: [sso@file]}}}";
    let public = with_traefik(routed(&[]), "443:8443", configuration);
    assert_eq!(public.plan().workloads.len(), 1);
    assert_eq!(
        route(&public.plan(), "r--websecure")["middlewares"],
        json!([{"name": "sso--file"}])
    );
    public
        .host("web=b.local")
        .assert_refused("would bypass the middleware sso@file");

    let private = with_traefik(routed(&[]), "127.0.0.1:443:8443", configuration).plan();
    assert!(route(&private, "r--websecure").is_null());
    assert!(route(&private, "r--app-in").is_object());
}

#[test]
fn settings_that_cannot_be_read_are_named() {
    let unread = |case: Case| case.plan().unread_settings.unwrap_or_default();
    let in_file = |text| with_traefik(routed(&[]), "443:443", text);
    assert!(unread(routed(&[])).contains("outside this project"));
    assert_eq!(unread(in_file("providers: {docker: {}}")), "");
    assert!(unread(in_file("providers: {file: {directory: /d}}")).contains("file provider"));

    let toml = || in_file("[entryPoints.in]\naddress = ':443'");
    assert!(unread(toml()).contains("static configuration"));
    assert!(route(&toml().plan(), "r--websecure").is_object());
    assert!(route(&toml().plan(), "r--web").is_null());

    for (keys, is_unread) in [
        (
            "configs: [{source: c, target: /etc/traefik/traefik.yml}]",
            true,
        ),
        (
            "secrets: [c], entrypoint: traefik --configFile=/run/secrets/c",
            true,
        ),
        ("volumes: ['v:/etc/traefik']", true),
        ("volumes_from: [web]", true),
        ("volumes: ['v:/letsencrypt'], secrets: [c]", false),
    ] {
        let mut case = routed(&[]);
        case.text += &format!("  proxy: {{image: traefik, command: --providers.docker, {keys}}}\n");
        case.text += "volumes: {v: {}}\nconfigs: {c: {content: a}}\nsecrets: {c: {file: c}}";
        assert_eq!(!unread(case).is_empty(), is_unread, "{keys}");
    }
}

#[test]
fn a_tcp_router_passes_tls_through() {
    let plan = routed(&[
        "tcp.routers.t.rule=HostSNI(`b.local`)",
        "tcp.routers.t.entrypoints=https",
        "tcp.routers.t.tls.passthrough=true",
        "tcp.services.t.loadbalancer.server.port=8883",
    ])
    .plan();
    let spec = &object(&plan, "IngressRouteTCP", "t--websecure")["spec"];
    assert_eq!(spec["tls"], json!({"passthrough": true}));
    assert_eq!(spec["routes"][0]["services"][0]["port"], 8883);
}

#[test]
fn the_redirecting_route_is_guarded_like_the_secure_one() {
    let configuration = "entryPoints:
  a: {address: ':80', http: {redirections: {entryPoint: {to: b}}}}
  b: {address: ':443', http: {middlewares: [sso]}}";
    let plan = with_traefik(routed(&[]), "80:80', '443:443", configuration).plan();
    let expected = json!([{"name": "entry-point--redirect"}, {"name": "sso"}]);
    assert_eq!(route(&plan, "r--web")["middlewares"], expected);
}
