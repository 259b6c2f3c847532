//! The whole issuer, against an API server and a CA in memory. No test here opens a socket.
#![allow(clippy::unwrap_used)]

mod boulder;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use sampan_client::client::target_of;
use sampan_client::testing::FakeServer;
use sampan_client::{Client, DeleteOptions, ObjectKey, Patch};
use sampan_ingress::issuing::{
    AcmeSettings, DNS_SECRET, HOME_CA_CERTIFICATE, HostStatus, NAME, NAMESPACE, REQUESTS, Request,
    Requests, STATUS, State,
};
use sampan_pki::{Authority, LeafSpec, PrivateKey};
use sampan_util::Shutdown;
use serde_json::{Value, json};

use self::boulder::{Boulder, DIRECTORY, LIFETIME};
use crate::acme::Connection;
use crate::adoption::{self, Verdict};
use crate::ledger::entry;
use crate::secrets::{self, StoredCertificate};
use crate::{DAY, WEEK, controller, now, short_hash};

struct Cluster {
    client: Client,
    ca: Arc<Boulder>,
    requests: Requests,
    leader: Shutdown,
}

fn key(name: &str) -> ObjectKey {
    ObjectKey::new("ns", name)
}

impl Cluster {
    async fn new() -> Self {
        let client = FakeServer::new().client();
        let mut map = ConfigMap::default();
        map.metadata.namespace = Some(NAMESPACE.to_owned());
        map.metadata.name = Some(NAME.to_owned());
        client.create(&map).await.unwrap();
        let mut requests = Requests::default();
        requests.settings.acme = Some(AcmeSettings {
            email: "me@example.com".to_owned(),
            directory: DIRECTORY.to_owned(),
            ..AcmeSettings::default()
        });
        Self {
            client,
            ca: Arc::new(Boulder::new()),
            requests,
            leader: Shutdown::new(),
        }
    }

    fn route(&mut self, secret: &str, host: &str) {
        self.requests.routes.insert(Request {
            hosts: [host.to_owned()].into(),
            secret: Some(("ns".to_owned(), secret.to_owned())),
            ..Request::default()
        });
    }

    fn acme(&mut self) -> &mut AcmeSettings {
        self.requests.settings.acme.as_mut().unwrap()
    }

    async fn write(&self, data: Value) {
        let patch = Patch::Merge(json!({"data": data}));
        let written = self
            .client
            .patch::<ConfigMap>(Some(NAMESPACE), NAME, &patch);
        written.await.unwrap();
    }

    async fn read(&self, key: &str) -> String {
        let map: ConfigMap = self.client.get(Some(NAMESPACE), NAME).await.unwrap();
        entry(&map, key).to_owned()
    }

    /// Runs a new leader for a minute of the paused timers. The wall clock, and so the back-off, stands still.
    async fn run(&mut self) {
        std::mem::take(&mut self.leader).trigger();
        self.write(json!({REQUESTS: json!(self.requests).to_string()}))
            .await;
        let ca = Arc::clone(&self.ca);
        let connect = Arc::new(move |_: &AcmeSettings| Ok(Connection::new(ca.clone())));
        tokio::spawn(controller::run_with(
            self.client.clone(),
            self.leader.clone(),
            connect,
        ));
        tokio::time::sleep(Duration::from_secs(60)).await;
    }

    async fn status(&self, host: &str) -> HostStatus {
        let all = HostStatus::list(&self.read(STATUS).await);
        all.into_iter().find(|one| one.host == host).unwrap()
    }

    async fn secret(&self, name: &str) -> Secret {
        self.client.get(Some("ns"), name).await.unwrap()
    }

    /// Asserts that the Secret holds a certificate of the CA, with its key.
    async fn certificate(&self, name: &str) -> StoredCertificate {
        let stored = StoredCertificate::of(&self.secret(name).await);
        assert_eq!(stored.issuer.as_deref(), Some(DIRECTORY), "{name}");
        assert!(!stored.has_wrong_key, "{name}");
        stored
    }

    /// The CA has valid authorizations, so the provider is never called.
    async fn add_dns_provider(&self) {
        let data = [
            ("provider", "cloudflare"),
            ("apiToken", "token"),
            ("apiURL", "http://127.0.0.1"),
        ];
        let secret = secrets::new(&ObjectKey::new(NAMESPACE, DNS_SECRET), "Opaque", &data);
        self.client.create(&secret).await.unwrap();
    }

    /// As cert-manager writes it.
    async fn leave(&self, name: &str, hosts: &str, days_left: i64, more: &[(&str, &str)]) {
        let start = SystemTime::now() - Duration::from_secs(((90 - days_left) * DAY) as u64);
        let ca = Authority::create("old", start)
            .unwrap()
            .with_leaf_lifetime(LIFETIME);
        let spec = LeafSpec::server(
            name,
            hosts.split(' ').map(str::to_owned).collect(),
            Vec::new(),
        );
        let old = ca.issue(&spec, start).unwrap();
        let data = [
            ("tls.crt", &*old.certificate_pem),
            ("tls.key", &*old.key_pem),
        ];
        let mut secret = secrets::new(&key(name), secrets::TLS_TYPE, &[&data[..], more].concat());
        let owner = json!({"apiVersion": "cert-manager.io/v1", "kind": "Certificate", "name": name, "uid": "1"});
        let annotations = json!({"cert-manager.io/certificate-name": name});
        let metadata = json!({"namespace": "ns", "name": name, "annotations": annotations, "ownerReferences": [owner]});
        secret.metadata = serde_json::from_value(metadata).unwrap();
        self.client.create(&secret).await.unwrap();
    }

    async fn verdict(&self, name: &str) -> Verdict {
        let all = adoption::survey(&self.client).await.unwrap().candidates;
        all.into_iter()
            .find(|one| one.key.name == name)
            .unwrap()
            .verdict
    }
}

#[tokio::test(start_paused = true)]
async fn two_secrets_for_the_same_names_do_not_share_an_order() {
    let mut cluster = Cluster::new().await;
    cluster.route("a", "app.example.com");
    cluster.route("b", "app.example.com");
    cluster.route("lab", "nas.lab");
    cluster.run().await;
    let (a, b) = (
        cluster.certificate("a").await,
        cluster.certificate("b").await,
    );
    assert_ne!(a.renewal_id, b.renewal_id);
    assert_eq!(cluster.status("nas.lab").await.state, State::NoIssuer);
    let state = cluster.ca.state();
    assert_eq!((state.orders.len(), state.early_polls), (2, 0));
}

#[tokio::test(start_paused = true)]
async fn an_order_that_was_finalized_with_another_key_is_replaced() {
    let mut cluster = Cluster::new().await;
    cluster.ca.state().rival = Some("/finalize");
    cluster.route("a", "a.example.com");
    cluster.run().await;
    cluster.certificate("a").await;
    assert_eq!(cluster.ca.issued(), 2);

    // The same, while we wait for the next attempt.
    cluster.ca.state().refusal = Some(("/finalize", 500, "serverInternal", Some(60)));
    cluster.route("b", "b.example.com");
    cluster.run().await;
    cluster.ca.state().rival = Some("/order");
    cluster.acme().retry = Some("now".to_owned());
    cluster.run().await;
    cluster.certificate("b").await;
    assert_eq!(cluster.ca.issued(), 4);
}

#[tokio::test(start_paused = true)]
async fn a_stored_certificate_with_another_key_is_issued_again() {
    let mut cluster = Cluster::new().await;
    cluster.route("a", "a.example.com");
    cluster.run().await;
    let mut secret = cluster.secret("a").await;
    let other = PrivateKey::generate().unwrap();
    secret.data.as_mut().unwrap().get_mut("tls.key").unwrap().0 = other.pem().into();
    cluster.client.update(&secret).await.unwrap();
    cluster.run().await;
    cluster.certificate("a").await;
    assert_eq!(cluster.ca.issued(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_limit_or_an_outage_is_waited_out_and_costs_no_certificate() {
    for (refusal, pause) in [
        (("/newOrder", 429, "rateLimited", Some(90_000)), 90_000),
        (("/directory", 503, "rateLimited", Some(900)), 900),
        (("/finalize", 500, "serverInternal", Some(600)), 600),
        (("/order", 429, "rateLimited", None), 3600),
        (("/cert", 429, "rateLimited", Some(1000)), 1000),
    ] {
        let mut cluster = Cluster::new().await;
        cluster.ca.state().refusal = Some(refusal);
        cluster.route("a", "a.example.com");
        let start = now();
        cluster.run().await;
        cluster.run().await;
        let status = cluster.status("a.example.com").await;
        assert!(status.message.unwrap().contains(refusal.2), "{refusal:?}");
        assert!(
            (start..=now()).contains(&(status.retry_at.unwrap() - pause)),
            "{refusal:?}"
        );

        cluster.acme().retry = Some("now".to_owned());
        cluster.run().await;
        cluster.certificate("a").await;
        assert_eq!(cluster.ca.state().orders.len(), 1, "{refusal:?}");
        cluster.leader.trigger();
    }
}

#[tokio::test(start_paused = true)]
async fn an_order_that_the_ca_has_forgotten_is_opened_again() {
    let mut cluster = Cluster::new().await;
    cluster.ca.state().refusal = Some(("/finalize", 503, "serverInternal", Some(600)));
    cluster.route("a", "a.example.com");
    cluster.run().await;
    cluster.ca.state().refusal = Some(("/order", 404, "malformed", None));
    cluster.acme().retry = Some("now".to_owned());
    cluster.run().await;
    cluster.certificate("a").await;
    assert_eq!(cluster.ca.issued(), 1);
    assert_eq!(cluster.ca.state().refusal, None);
}

#[tokio::test(start_paused = true)]
async fn the_ca_can_call_for_an_early_renewal() {
    let mut cluster = Cluster::new().await;
    cluster.route("a", "a.example.com");
    cluster.run().await;
    assert_eq!(cluster.ca.issued(), 1);
    assert_eq!(cluster.ca.state().renewal_polls, 1);

    for (refusal, issued) in [
        (None, 2),
        (Some(("/newOrder", 409, "alreadyReplaced", None)), 3),
    ] {
        let old = cluster.certificate("a").await.renewal_id.unwrap();
        cluster.ca.state().revoked.insert(old.clone());
        cluster.ca.state().refusal = refusal;
        cluster.run().await;
        assert_eq!(cluster.ca.issued(), issued);
        let replaces = cluster.ca.state().orders[issued - 1].replaces.clone();
        assert_eq!(replaces, refusal.is_none().then_some(old));
    }

    let third = cluster.certificate("a").await.renewal_id.unwrap();
    cluster.ca.state().revoked.insert(third);
    cluster.run().await;
    assert_eq!(
        cluster.ca.issued(),
        3,
        "a CA that always says so causes no loop"
    );
}

#[tokio::test(start_paused = true)]
async fn the_weekly_budget_outlasts_leaders_and_settings_and_spares_renewals() {
    let mut cluster = Cluster::new().await;
    cluster.acme().weekly_budget = Some(6);
    for number in 0..10 {
        cluster.route(&format!("h{number}"), &format!("h{number}.example.com"));
    }
    cluster.run().await;
    assert_eq!(cluster.ca.issued(), 6);
    let waiting = cluster.status("h9.example.com").await;
    assert!(
        waiting
            .message
            .unwrap()
            .contains("example.com has had its 6")
    );
    assert!(waiting.retry_at.unwrap() > now() + WEEK - DAY);

    let id = cluster.certificate("h0").await.renewal_id.unwrap();
    cluster.ca.state().revoked.insert(id);
    cluster.acme().retry = Some("now".to_owned());
    cluster.route("other", "a.example.org");
    cluster.run().await;
    assert_eq!(cluster.ca.issued(), 8);
    assert_eq!(cluster.status("h9.example.com").await.state, State::Failed);
}

#[tokio::test(start_paused = true)]
async fn the_back_off_of_release_0_2_0_still_holds() {
    let mut cluster = Cluster::new().await;
    cluster.route("a", "a.example.com");
    let id = short_hash(r#"["ns/a",["a.example.com"]]"#);
    let settings =
        json!({"email": "me@example.com", "directory": DIRECTORY, "caBundle": null, "retry": null});
    let retry_at = now() + DAY;
    let record = json!({
        "secret": "ns/a", "revision": short_hash(json!([settings, null]).to_string()), "error": "the CA refused: no",
        "challenges": [], "attempts": 0, "rejections": 3, "retryAt": retry_at, "issuedAt": [1],
    });
    let ledger = json!({id: record}).to_string();
    cluster.write(json!({"backoff": ledger})).await;
    cluster.run().await;
    assert_eq!(
        cluster.status("a.example.com").await.retry_at,
        Some(retry_at)
    );
    assert_eq!(
        (cluster.ca.issued(), cluster.read("backoff").await),
        (0, ledger)
    );
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_back_off_is_moved_aside_and_holds_orders_back() {
    for damaged in [r#"{"a": {"retryAt": 17"#, r#"{"a": {"retryAt": "soon"}}"#] {
        let mut cluster = Cluster::new().await;
        cluster.route("a", "a.example.com");
        cluster.write(json!({"backoff": damaged})).await;
        cluster.run().await;
        cluster.run().await;
        let status = cluster.status("a.example.com").await;
        assert!(status.message.unwrap().contains("cannot be read"));
        assert_eq!(cluster.read("backoff-unreadable").await, damaged);
        assert_eq!(cluster.ca.issued(), 0);

        cluster.acme().retry = Some("now".to_owned());
        cluster.run().await;
        cluster.certificate("a").await;
        cluster.leader.trigger();
    }
}

#[tokio::test(start_paused = true)]
async fn cert_managers_secrets_are_reported_until_they_are_adopted_and_renewed() {
    let mut cluster = Cluster::new().await;
    cluster
        .leave("all", "*.example.com www.example.com example.com", 2, &[])
        .await;
    cluster.leave("fresh", "a.example.org", 80, &[]).await;
    cluster.leave("mail", "mail.example.org", -1, &[]).await;
    cluster.route("all", "app.example.com");
    cluster.route("fresh", "a.example.org");
    cluster.run().await;
    for (host, state) in [
        ("app.example.com", State::RenewalFailed),
        ("a.example.org", State::NoIssuer),
    ] {
        let status = cluster.status(host).await;
        assert!(status.state == state && status.message.unwrap().contains("certificate adopt"));
    }
    assert!(
        matches!(cluster.verdict("all").await, Verdict::Blocked(why) if why.contains("DNS-01"))
    );

    cluster.add_dns_provider().await;
    let before = cluster.secret("fresh").await.data;
    for candidate in adoption::survey(&cluster.client).await.unwrap().candidates {
        assert_eq!(candidate.verdict, Verdict::Ready);
        candidate.adopt(&cluster.client).await.unwrap();
    }
    cluster.run().await;
    let names = Vec::from_iter(cluster.certificate("all").await.names().map(str::to_owned));
    assert_eq!(names, ["*.example.com", "example.com"]);
    cluster.certificate("mail").await;
    let fresh = cluster.secret("fresh").await;
    assert_eq!((cluster.ca.issued(), fresh.data), (2, before));
    assert_eq!(fresh.metadata.owner_references, None);
    for host in ["app.example.com", "a.example.org", "mail.example.org"] {
        assert_eq!(cluster.status(host).await.state, State::Valid, "{host}");
    }
    assert_eq!(cluster.verdict("all").await, Verdict::Adopted);

    // The marks on a Secret are not enough.
    cluster.write(json!({"adopted.ns.all": null})).await;
    cluster.run().await;
    assert_eq!(cluster.status("app.example.com").await.issuer, "provided");
    assert_eq!(cluster.ca.issued(), 2);
}

#[tokio::test(start_paused = true)]
async fn adoption_leaves_what_it_would_break() {
    let mut cluster = Cluster::new().await;
    cluster.leave("webhook", "hook.ns.svc", 50, &[]).await;
    cluster
        .leave("java", "a.example.com", 50, &[("keystore.jks", "x")])
        .await;
    cluster
        .leave("private", "b.example.com", 50, &[("ca.crt", "x")])
        .await;
    cluster.leave("managed", "c.example.com", 5, &[]).await;
    cluster.route("managed", "c.example.com");
    let mut target = target_of::<Secret>(Some("ns"), None);
    (target.resource.group, target.resource.resource) =
        ("cert-manager.io".into(), "certificates".into());
    let certificate = json!({"metadata": {"namespace": "ns", "name": "managed"}, "spec": {"secretName": "managed"}});
    cluster
        .client
        .create_raw(&target, certificate)
        .await
        .unwrap();
    let metadata = json!({"namespace": "ns", "name": "cert-manager", "labels": {"app.kubernetes.io/name": "cert-manager"}});
    let controller =
        json!({"metadata": metadata, "spec": {"replicas": 1, "selector": {}, "template": {}}});
    let controller: Deployment = serde_json::from_value(controller).unwrap();
    cluster.client.create(&controller).await.unwrap();
    cluster.run().await;
    for name in ["webhook", "java"] {
        assert!(
            matches!(cluster.verdict(name).await, Verdict::Unsuitable(_)),
            "{name}"
        );
    }
    assert_eq!(cluster.verdict("private").await, Verdict::FromPrivateCa);
    assert!(matches!(
        cluster.verdict("managed").await,
        Verdict::Blocked(_)
    ));
    assert_eq!(
        cluster.status("c.example.com").await.state,
        State::RenewalFailed
    );

    // Uninstalling its chart leaves the Certificate.
    let options = DeleteOptions::default();
    cluster
        .client
        .delete::<Deployment>(Some("ns"), "cert-manager", &options)
        .await
        .unwrap();
    let survey = adoption::survey(&cluster.client).await.unwrap();
    for candidate in survey
        .candidates
        .iter()
        .filter(|one| one.verdict == Verdict::Ready)
    {
        candidate.adopt(&cluster.client).await.unwrap();
    }
    cluster.run().await;
    cluster.certificate("managed").await;
    assert_eq!(cluster.ca.issued(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_home_cas_certificate_is_published_without_its_key() {
    let mut cluster = Cluster::new().await;
    cluster.route("ntfy", "ntfy.lan");
    cluster.run().await;

    let published = cluster.read(HOME_CA_CERTIFICATE).await;
    let secret = cluster.secret("ntfy").await;
    assert_eq!(secrets::text(&secret, "ca.crt"), Some(published.as_str()));
    assert!(published.contains("BEGIN CERTIFICATE") && !published.contains("PRIVATE KEY"));
}
