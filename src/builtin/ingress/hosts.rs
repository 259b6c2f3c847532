//! The hosts that need a certificate or an mDNS name, and the issuer's results for them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use k8s_openapi::api::core::v1::ConfigMap;
use sampan_client::{ObjectKey, Reconciler};

use crate::certificates::Certificate;
use crate::compile::Compiler;
use crate::fields::{Document, Field, is_name};
use crate::filters::{Filter, Reply, Step};
use crate::issuing::{self, AcmeSettings, IssuerSettings, Request, RouteReference};
use crate::matcher::{Matcher, Text};
use crate::problem::{Problem, Source};
use crate::proxy::call::Call;
use crate::routes::{Precedence, Route, Tier};
use crate::watches::by_name;

const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";
const STAGING: &str = "https://acme-staging-v02.api.letsencrypt.org/directory";
/// Routes must not wait for the issuer's ConfigMap, which an offline cache may lack.
const LOAD_TIMEOUT: Duration = Duration::from_secs(1);

/// The hosts under `.local`, each with the Service of its Gateway if that has an address of its own.
pub(crate) type LocalHosts = BTreeMap<String, Option<ObjectKey>>;

#[derive(Default)]
pub(crate) struct Hosts {
    pub(crate) settings: IssuerSettings,
    pub(crate) requests: BTreeSet<Request>,
    pub(crate) local: LocalHosts,
    /// The reserved host, if the object that is being compiled may not have it.
    pub(crate) withheld: Option<String>,
    is_mdns_off: bool,
    /// By the `NAMESPACE/NAME` of a Secret that stays missing: the shared one that serves its hosts.
    replacements: HashMap<String, String>,
}

impl Hosts {
    /// The first route that has a host decides its address.
    pub(crate) fn announce(&mut self, hosts: &[String], service: Option<&ObjectKey>) {
        let is_local = |host: &&String| host.ends_with(".local") && is_host(host);
        for host in hosts.iter().filter(is_local).filter(|_| !self.is_mdns_off) {
            if self.withheld.as_ref() != Some(host) {
                self.local.entry(host.clone()).or_insert(service.cloned());
            }
        }
    }
}

fn is_host(name: &str) -> bool {
    let is_label = |label: &str| (1..=63).contains(&label.len());
    is_name(name) && name.split('.').all(is_label) && name.parse::<IpAddr>().is_err()
}

pub(crate) async fn follow(api: &Reconciler) -> Option<Arc<ConfigMap>> {
    let (namespace, name) = (Some(issuing::NAMESPACE), issuing::NAME);
    let lister = api.follow_with::<ConfigMap>(namespace, by_name(name), |_| true);
    let lister = tokio::time::timeout(LOAD_TIMEOUT, lister).await;
    lister.ok()?.get(namespace, name)
}

/// For a cluster without routes, where nothing is compiled.
pub(crate) async fn follow_settings(api: &Reconciler) -> IssuerSettings {
    let (namespace, name) = (Some(crate::settings::NAMESPACE), crate::settings::NAME);
    let lister = api.follow_with::<ConfigMap>(namespace, by_name(name), |_| true);
    let object = lister.await.get(namespace, name);
    let data = object.and_then(|object| object.data.clone());
    let data = serde_json::Value::from_iter(data.unwrap_or_default());
    issuer_settings(Document::new(&data).root())
}

/// The issuer's part of the ingress's ConfigMap. Mistakes are not reported.
pub(crate) fn issuer_settings(root: Field<'_>) -> IssuerSettings {
    IssuerSettings {
        is_home_ca_off: matches!(root.get("homeCA").switch(), Ok(Some(false))),
        acme: acme_settings(root).unwrap_or_default(),
    }
}

/// Of the ingress's ConfigMap.
pub(crate) fn read_settings(root: Field<'_>, compiler: &mut Compiler<'_>) {
    let mut is_off = |key| compiler.or_warn(root.get(key).switch()).flatten() == Some(false);
    let (is_home_ca_off, is_mdns_off) = (is_off("homeCA"), is_off("mdns"));
    compiler.out.hosts.is_mdns_off = is_mdns_off;
    compiler.out.hosts.settings = IssuerSettings {
        is_home_ca_off,
        acme: compiler.or_warn(acme_settings(root)).flatten(),
    };
}

/// A mistake switches ACME off: the default directory may not be the one that was meant.
fn acme_settings(root: Field<'_>) -> Result<Option<AcmeSettings>, Problem> {
    let email = root.get("acmeEmail").parse("one e-mail address", |text| {
        let (user, domain) = text.split_once('@')?;
        let is_plain = |c: char| c.is_ascii_graphic() && !",<>:?".contains(c);
        (!user.is_empty() && user.chars().all(is_plain) && is_host(&domain.to_ascii_lowercase()))
            .then(|| text.to_owned())
    });
    let directory = root.get("acmeDirectory");
    let directory = directory.parse("an https URL, or staging", |text| {
        let url = text.parse::<http::Uri>().ok();
        match text.eq_ignore_ascii_case("staging") {
            true => Some(STAGING.to_owned()),
            false => (url?.scheme_str() == Some("https")).then(|| text.to_owned()),
        }
    });
    let ca_bundle = root.get("acmeCABundle").parse("PEM certificates", |text| {
        let parsed = sampan_pki::certificate::certificates_from_pem(text);
        parsed.is_ok().then(|| text.to_owned())
    });
    let retry = root.get("acmeRetry").text();
    let domains = root.get("acmeDomains").each("domains such as lab", |text| {
        let domain = text.trim_start_matches(['*', '.']).to_ascii_lowercase();
        is_host(&domain).then_some(domain)
    });
    let weekly_budget = root.get("acmeWeeklyBudget").number::<NonZeroU32>();
    let (directory, ca_bundle, retry) = (directory?, ca_bundle?, retry?);
    let (domains, weekly_budget) = (domains?, weekly_budget?.map(NonZeroU32::get));
    Ok(email?.map(|email| AcmeSettings {
        email,
        directory: directory.unwrap_or_else(|| LETS_ENCRYPT.to_owned()),
        ca_bundle,
        retry,
        domains,
        weekly_budget,
    }))
}

/// The lines of a key of the issuer's ConfigMap, which becomes the source.
fn issued(key: &str, compiler: &mut Compiler<'_>) -> Vec<String> {
    let Some(object) = compiler.objects.issued() else {
        return Vec::new();
    };
    compiler.begin(Source::new("v1", "ConfigMap", &object.metadata));
    let text = object.data.as_ref().and_then(|data| data.get(key));
    let lines = text.into_iter().flat_map(|text| text.lines());
    lines.map(str::to_owned).collect()
}

/// Before the routes, whose missing Secrets they may replace.
pub(crate) fn compile_shared(compiler: &mut Compiler<'_>) {
    for line in issued(issuing::SHARED, compiler) {
        let mut words = line.split(' ').map(str::to_owned);
        let name = words.next().unwrap_or_default();
        compiler.shared_certificate(&name);
        let replaced = words.map(|missing| (missing, name.clone()));
        compiler.out.hosts.replacements.extend(replaced);
    }
}

/// After the routes: a Gateway with an address of its own has its port 80 on a listener of its own.
pub(crate) fn compile_challenges(compiler: &mut Compiler<'_>) {
    for line in issued(issuing::CHALLENGES, compiler) {
        let (host, response) = line.split_once(' ').unwrap_or_default();
        let token = response.split('.').next().unwrap_or_default();
        let mut route = Route::new(&compiler.origin(false), Precedence::of(Tier::Challenge, 0));
        route.claim = format!("{}{token}", issuing::CHALLENGE_PATH);
        route.matcher = Arc::new(Matcher::Path(Text::Equals(route.claim.clone().into())));
        route.filters = vec![Arc::new(KeyAuthorization(response.to_owned()))];
        let (route, table) = (Arc::new(route), &mut compiler.out.table);
        // A route for the host would take its TLS connections from a TLSRoute.
        let mut listeners = Vec::from_iter(table.listeners());
        listeners.retain(|listener| !table.virtual_hosts.has_streams(*listener));
        for listener in listeners {
            // Two orders may share a challenge.
            drop(table.add(listener, host, &route));
        }
    }
}

struct KeyAuthorization(String);

impl Filter for KeyAuthorization {
    fn request<'a>(&'a self, _: &'a mut Call<'_>) -> Step<'a> {
        Step::Reply(Reply {
            body: self.0.clone().into(),
            ..Reply::new(StatusCode::OK)
        })
    }
}

impl Compiler<'_> {
    /// Records that the source serves these hosts over TLS, with this Secret if it names one.
    pub(crate) fn request_certificate(&mut self, secret: Option<&str>, hosts: &[String]) {
        let secret = secret.map(|name| ObjectKey::new(&self.namespace, name));
        if (secret.as_ref()).is_some_and(|key| !is_name(&key.name) || issuing::is_reserved(key)) {
            return;
        }
        let hosts = hosts.iter().map(|host| host.to_ascii_lowercase());
        let hosts = hosts.filter(|host| is_host(host.strip_prefix("*.").unwrap_or(host)));
        let mut hosts = Vec::from_iter(hosts);
        let asked = hosts.len();
        hosts.retain(|host| self.out.hosts.withheld.as_ref() != Some(host));
        // Without hosts, it would ask for a default certificate.
        if hosts.is_empty() && asked > 0 {
            return;
        }
        self.out.hosts.requests.insert(Request {
            route: RouteReference {
                api_version: self.source.api_version.to_owned(),
                kind: self.source.kind.to_owned(),
                namespace: self.source.key.namespace.clone(),
                name: self.source.key.name.clone(),
                uid: self.source.uid.clone(),
            },
            hosts: hosts.into_iter().collect(),
            secret: secret.map(|key| (key.namespace, key.name)),
            ..Request::default()
        });
    }

    fn shared_certificate(&mut self, name: &str) -> Option<Arc<Certificate>> {
        let issuer = Source::new("v1", "ConfigMap", &self.objects.issued()?.metadata);
        let requests = std::mem::take(&mut self.out.hosts.requests);
        let certificate = self.inside(&issuer, |compiler| Ok(compiler.certificate(name, &[])));
        self.out.hosts.requests = requests;
        certificate.ok().flatten()
    }

    /// The shared certificate that takes the place of a missing Secret.
    pub(crate) fn replacement(&mut self, problem: &Problem) -> Option<Arc<Certificate>> {
        let Problem::NoSecret(name) = problem else {
            return None;
        };
        let key = ObjectKey::new(&self.namespace, name).to_string();
        // Taken out meanwhile, so that no list can lead in a circle.
        let shared = self.out.hosts.replacements.remove(&key)?;
        let certificate = self.shared_certificate(&shared);
        self.out.hosts.replacements.insert(key, shared);
        certificate
    }
}
