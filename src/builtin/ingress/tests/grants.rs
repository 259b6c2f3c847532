//! Which nodes get which Secrets, and that no namespace changes that for another.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::rbac::v1::Role;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_api::{Reason, Verb};
use sampan_client::testing::{FakeServer, failure};
use sampan_client::{Reconciler, site};

use super::*;
use crate::controller::claims::Claims;
use crate::controller::grants::{self, Rules};
use crate::controller::requests;
use crate::issuing::Request as CertificateRequest;

const BANK_KEY: &str = "kube-system/sampan-tls-bank.lan";

/// What the controller decides in a cluster with one node on the LAN, and the remote nodes `shed` and `van`.
struct Outcome {
    rules: Rules,
    requests: BTreeSet<CertificateRequest>,
    /// Each is `NAME REASON MESSAGE`.
    warnings: Vec<String>,
}

impl Outcome {
    /// The objects are the oldest first.
    fn of(objects: &[Value]) -> Self {
        let mut objects = objects.to_vec();
        let mut metadata = Vec::<ObjectMeta>::new();
        for (index, object) in objects.iter_mut().enumerate() {
            let own = &mut object["metadata"];
            own["uid"] = index.to_string().into();
            own["creationTimestamp"] = format!("{}-01-01T00:00:00Z", 2000 + index).into();
            metadata.push(serde_json::from_value(own.clone()).unwrap());
        }
        let cluster = Cluster {
            services: [("web", Vec::new())].into(),
            objects,
            ..Cluster::default()
        };
        let node = |(name, link)| -> Arc<Node> {
            object!({"metadata": {"name": name, "labels": {"sampan.io/link": link}}})
        };
        let nodes = [("pi", "lan"), ("shed", "wan"), ("van", "metered")].map(node);

        let compiled = compile(&cluster, &RetainedState::default(), &Default::default());
        let claims = Claims::new(&compiled, metadata.iter());
        let plan = grants::plan(&compiled, &claims, &nodes);
        let (requests, refused) = requests::admit(&compiled.hosts.requests, &claims);
        let warnings = plan.warnings.into_iter().chain(refused);
        let line = |(source, reason, message): crate::events::Warning| {
            format!("{} {reason} {message}", source.key.name)
        };
        Self {
            rules: plan.rules,
            requests,
            warnings: warnings.map(line).collect(),
        }
    }

    /// The remote nodes that get a Secret, which is `NAMESPACE/NAME`.
    fn holders(&self, secret: &str) -> String {
        let (namespace, name) = secret.split_once('/').unwrap();
        holders(&self.rules[namespace], name)
    }

    #[track_caller]
    fn warns(&self, start: &str, part: &str) {
        let mut all = self.warnings.iter();
        let is_found = all.any(|line| line.starts_with(start) && line.contains(part));
        assert!(is_found, "{start} {part}: {:#?}", self.warnings.first());
    }
}

fn holders(rules: &[k8s_openapi::api::rbac::v1::PolicyRule], secret: &str) -> String {
    let mut nodes = vec!["shed", "van"];
    nodes.retain(|node| site::secrets::rules_grant(rules, node, secret));
    nodes.join(" ")
}

fn placed(namespace: &str, serve_on: Option<&str>, mut object: Value) -> Value {
    object["metadata"]["namespace"] = namespace.into();
    if let Some(nodes) = serve_on {
        object["metadata"]["annotations"]["sampan.io/serve-on"] = nodes.into();
    }
    object
}

/// An Ingress for one host and path, with these `tls` entries.
fn route(name: &str, host: &str, path: &str, tls: Value) -> Value {
    let mut object = ingress(name, &[], &[&format!("{host} Prefix {path} web")]);
    object["spec"]["tls"] = tls;
    object
}

fn issued(shared: &str) -> Value {
    let metadata = json!({"namespace": "kube-system", "name": "sampan-certificates"});
    json!({"kind": "ConfigMap", "metadata": metadata, "data": {"shared": shared}})
}

/// The route whose key the issuer keeps as [`BANK_KEY`].
fn bank() -> Value {
    let route = route("bank", "bank.lan", "/", json!([{}]));
    placed("home", Some("shed"), route)
}

fn camera(serve_on: Option<&str>) -> Value {
    let tls = json!([{"secretName": "camera-tls"}]);
    placed("home", serve_on, route("camera", "camera.lan", "/", tls))
}

#[test]
fn an_annotation_becomes_one_rule() {
    let names = ["camera-tls"];
    let expected = json!({"home": [
        {"apiGroups": [""], "resources": ["secrets"], "resourceNames": names, "verbs": ["list", "watch"]},
        {"apiGroups": ["ingress.sampan.io"], "resources": ["nodes/shed", "nodes/shop-*"], "resourceNames": names, "verbs": ["serve"]},
    ]});
    let outcome = Outcome::of(&[camera(Some("shop-*, shed"))]);
    assert_eq!(json!(outcome.rules), expected);
}

#[test]
fn a_warning_names_the_remote_nodes_without_the_key() {
    for (serve_on, expected) in [
        (None, &["nodes shed, van;"][..]),
        (Some("shed"), &["nodes van;"]),
        (Some("shde,van"), &["nodes shed;"]),
        (Some("shed,Van"), &["\"Van\" is invalid", "nodes van;"]),
        (Some("*"), &[]),
        (Some(""), &[]),
    ] {
        let outcome = Outcome::of(&[camera(serve_on)]);
        assert_eq!(outcome.warnings.len(), expected.len(), "{serve_on:?}");
        for part in expected {
            outcome.warns("camera", part);
        }
    }
}

#[test]
fn the_issuers_secret_for_one_host_belongs_to_its_route() {
    let shared = "sampan-tls-bank.lan\nsampan-wildcard-lab.lan guest/missing";
    let issuer = placed("kube-system", Some("van"), issued(shared));
    let guest = route(
        "guest",
        "a.lab.lan",
        "/",
        json!([{"secretName": "missing"}]),
    );
    let outcome = Outcome::of(&[issuer, bank(), placed("guest", Some("*"), guest)]);
    assert_eq!(outcome.holders(BANK_KEY), "shed");
    assert_eq!(
        outcome.holders("kube-system/sampan-wildcard-lab.lan"),
        "van"
    );
    outcome.warns("guest SecretWithheld", "belongs to ConfigMap");
}

#[test]
fn no_route_releases_the_key_of_another_namespaces_host() {
    let listed = json!([{"hosts": ["bank.lan"]}]);
    let rule = "{tls: {}, routes: [{match: 'Host(`bank.lan`)', priority: 999, services: [{name: web, port: 80}]}]}";
    for (guest, why) in [
        (route("guest", "bank.lan", "/", json!([{}])), "has lost"),
        (route("guest", "bank.lan", "/own", json!([{}])), "home/bank"),
        (route("guest", "own.lan", "/", listed), "home/bank"),
        (custom("IngressRoute", "guest", rule), "home/bank"),
    ] {
        let guest = placed("guest", Some("*"), guest);
        let outcome = Outcome::of(&[issued("sampan-tls-bank.lan"), bank(), guest]);
        assert_eq!(outcome.holders(BANK_KEY), "shed", "{why}");
        outcome.warns("guest SecretWithheld", why);
        for request in outcome
            .requests
            .iter()
            .filter(|request| request.hosts.contains("bank.lan"))
        {
            let is_guest = request.route.namespace == "guest";
            assert_eq!(
                request.foreign_hosts.contains("bank.lan"),
                is_guest,
                "{why}"
            );
        }
    }
}

#[test]
fn an_old_route_does_not_get_a_hosts_key_by_adding_a_path() {
    for (generation, serve_on, expected) in [
        (2, Some("*"), "shed"),
        (2, None, "shed"),
        // It has had the host first.
        (1, Some("van"), "van"),
    ] {
        let mut old = route("old", "bank.lan", "/x", json!([{}]));
        old["metadata"]["generation"] = generation.into();
        let old = placed("guest", serve_on, old);
        let outcome = Outcome::of(&[issued("sampan-tls-bank.lan"), old, bank()]);
        assert_eq!(outcome.holders(BANK_KEY), expected, "{generation}");
    }
}

#[test]
fn the_loser_of_a_conflict_releases_only_the_keys_of_what_it_still_serves() {
    let tls = json!([{"hosts": ["bank.lan"], "secretName": "lost"}, {"hosts": ["own.lan"], "secretName": "own"}]);
    let rules = ["bank.lan Prefix / web", "own.lan Prefix / web"];
    for (rules, own) in [(&rules[..], "van"), (&rules[..1], "")] {
        let mut guest = ingress("guest", &[], rules);
        guest["spec"]["tls"] = tls.clone();
        let outcome = Outcome::of(&[bank(), placed("guest", Some("van"), guest)]);
        assert_eq!(outcome.holders("guest/lost"), "");
        assert_eq!(outcome.holders("guest/own"), own);

        let mut requests = Vec::from_iter(&outcome.requests);
        requests.retain(|request| request.hosts.contains("bank.lan"));
        assert_eq!(requests.len(), 1, "{requests:?}");
        assert_eq!(requests[0].route.name, "bank");
    }
}

#[test]
fn a_middleware_of_another_namespace_decides_about_its_secret() {
    let name = "home-login@kubernetescrd";
    let login = custom("Middleware", "login", "basicAuth: {secret: users}");
    let annotation = [("traefik.ingress.kubernetes.io/router.middlewares", name)];
    let user = ingress("user", &annotation, &["a.lan Prefix / web"]);
    for (namespace, of_middleware, expected) in [
        ("home", None, "shed van"),
        ("guest", None, ""),
        ("guest", Some("shed"), "shed"),
    ] {
        let outcome = Outcome::of(&[
            placed("home", of_middleware, login.clone()),
            placed(namespace, Some("*"), user.clone()),
        ]);
        assert_eq!(outcome.holders("home/users"), expected);
        if namespace == "guest" {
            outcome.warns("user SecretWithheld", "belongs to Middleware home/login");
        }
    }

    let outcome = Outcome::of(&[
        chart(&format!("ports: {{web: {{middlewares: [{name}]}}}}")),
        placed("home", None, login),
        placed(
            "guest",
            Some("van"),
            ingress("a", &[], &["a.lan Prefix / web"]),
        ),
    ]);
    assert_eq!(outcome.holders("home/users"), "van");
}

#[test]
fn what_is_too_large_fails_alone() {
    let names = |count: usize, length: usize| {
        Vec::from_iter((0..count).map(|number| format!("n{number:0length$}")))
    };
    let guest = |name: &str, serve_on: &str, tls| {
        let route = route(name, &format!("{name}.lan"), "/", tls);
        placed("guest", Some(serve_on), route)
    };
    let named = |name: &String| json!({"secretName": name});
    let one_secret = || json!([{"secretName": "a"}]);
    let long_list = |name: &String| {
        let list = format!("{name},{}", names(250, 250).join(","));
        guest(name, &list, one_secret())
    };
    let many_routes = |name: &String| guest(name, "*", json!([named(name)]));
    for (flood, warning) in [
        (
            vec![guest("n", &names(40_000, 4).join(","), one_secret())],
            "at most 256 node names",
        ),
        (names(30, 2).iter().map(long_list).collect(), "256 KiB"),
        (
            vec![guest(
                "n",
                "*",
                names(2100, 250).iter().map(named).collect(),
            )],
            "2000 Secrets",
        ),
        (
            names(2100, 50).iter().map(many_routes).collect(),
            "2000 Secrets",
        ),
        (
            vec![guest("n", "*", json!([{"hosts": names(5000, 60)}]))],
            "hosts with TLS",
        ),
    ] {
        let others = [issued("sampan-tls-bank.lan"), bank(), camera(Some("van"))];
        let outcome = Outcome::of(&[&flood[..], &others].concat());
        outcome.warns("n", warning);
        assert_eq!(outcome.holders(BANK_KEY), "shed");
        assert_eq!(outcome.holders("home/camera-tls"), "van");
        let requests = outcome.requests.iter();
        let of_home = requests.filter(|request| request.route.namespace == "home");
        assert_eq!(of_home.count(), 2, "{warning}");
        assert!(json!(outcome.rules).to_string().len() < 800 << 10);
        assert!(json!(outcome.requests).to_string().len() < 512 << 10);
    }
}

/// The fake server refuses server-side apply, and so every grant.
#[tokio::test]
async fn a_withdrawal_goes_through_when_the_grant_fails() {
    let news = route("news", "news.lan", "/", json!([{"secretName": "news-tls"}]));
    let before = Outcome::of(&[camera(Some("shed,van"))]).rules;
    let wanted = Outcome::of(&[camera(Some("v*")), placed("home", Some("*"), news)]).rules;
    for (refusal, expected) in [
        (None, Some("van")),
        (Some(Reason::Forbidden), None),
        (Some(Reason::Conflict), Some("shed van")),
        (Some(Reason::InternalError), Some("shed van")),
    ] {
        let (server, stop) = (FakeServer::new(), Shutdown::new());
        let metadata = json!({"namespace": "home", "name": crate::NODE_USER});
        let role: Arc<Role> = object!({"metadata": metadata, "rules": before["home"]});
        server.client().create(&*role).await.unwrap();
        if let Some(reason) = refusal {
            server.fail_next(Verb::Patch, "roles", failure(reason, "refused"));
        }

        let api = Reconciler::new(server.client(), stop.clone());
        assert!(grants::update(&wanted, &api).await.is_err());
        let rules = server.all::<Role>().pop().and_then(|role| role.rules);
        assert!(!json!(rules).to_string().contains("news"));
        let found = rules.map(|rules| holders(&rules, "camera-tls"));
        assert_eq!(found.as_deref(), expected);
        stop.trigger();
    }
}

#[test]
fn a_warning_names_the_remote_nodes_without_a_header_token() {
    let spec = "headers: {customRequestHeaders: {X-Api-Key: hunter2}}";
    let outcome =
        |serve_on| Outcome::of(&behind("api", spec).map(|object| placed("home", serve_on, object)));
    outcome(None).warns("api SecretWithheld", "nodes shed, van,");
    outcome(Some("sh*")).warns("api SecretWithheld", "nodes van,");
    assert_eq!(outcome(Some("")).warnings, [""; 0]);
}
