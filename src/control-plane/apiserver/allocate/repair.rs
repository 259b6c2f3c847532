//! Reports and repairs inconsistencies between Services and IPAddresses, which must reference each other.
//!
//! They arise from data that predates IPAddresses, a crash between two writes, or manual edits. Upstream counterpart:
//! `pkg/registry/core/service/ipallocator/controller`.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ObjectReference;
use sampan_api::kinds::service::{ADDRESS_FAMILY, is_address_of_service};
use sampan_api::meta::{at, items, text};
use sampan_client::{Client, Error, Queue, Recorder};
use sampan_util::Shutdown;
use serde_json::Value;
use tokio::time::Instant;

use super::pool::{Range, family_of};
use super::{ranges, records};
use crate::auth::source::{ObjectChange, ObjectSource as _};
use crate::registry::server::{ApiServer, Core};

/// How long an IPAddress may exist without its Service, which may still be being written.
const GRACE: Duration = Duration::from_secs(60);
/// The grace period if an older Service of that name exists: the write may be about to fail.
const SHORT_GRACE: Duration = Duration::from_secs(5);
const COMPONENT: &str = "ipallocator-repair-controller";

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Key {
    Service(String, String),
    Address(String),
}

/// An inconsistency and its repair.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Finding {
    /// Reason and message of the event.
    event: Option<(&'static str, String)>,
    repair: Repair,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Repair {
    Nothing,
    Create(IpAddr),
    /// Replaces the existing IPAddress.
    Replace(IpAddr),
    Delete(String),
    /// Too early to decide; check again after this delay.
    Wait(Duration),
}

impl Finding {
    fn with_event(reason: &'static str, message: String, repair: Repair) -> Self {
        Self {
            event: Some((reason, message)),
            repair,
        }
    }
}

/// Since when each IPAddress has seemed to be unused.
///
/// A Service is deleted before its IPAddresses, so a check between the two writes finds one of any age without a Service.
#[derive(Default)]
struct Suspects(HashMap<String, Instant>);

impl Suspects {
    /// Takes the result of each check of an IPAddress, and delays a deletion until the finding has lasted.
    fn confirm(&mut self, name: &str, finding: Option<Finding>, now: Instant) -> Option<Finding> {
        let since = self.0.remove(name).unwrap_or(now);
        let finding = finding?;
        let rest = SHORT_GRACE.saturating_sub(now - since);
        if rest.is_zero() || !matches!(finding.repair, Repair::Delete(_)) {
            return Some(finding);
        }
        self.0.insert(name.to_owned(), since);
        Some(Finding {
            event: None,
            repair: Repair::Wait(rest),
        })
    }
}

/// Read access to the stored objects.
trait StoredObjects {
    fn service(&self, namespace: &str, name: &str) -> Option<Value>;
    fn address(&self, name: &str) -> Option<Value>;
    fn ranges(&self) -> Vec<Range>;
}

fn has_address(service: &Value, name: &str) -> bool {
    items(service, &["spec", "clusterIPs"])
        .iter()
        .any(|one| one == name)
}

fn full_name(object: &Value) -> (&str, &str) {
    let part = |key| text(object, &["metadata", key]);
    (part("namespace"), part("name"))
}

/// Every address of a Service must have an IPAddress that names the Service.
fn check_service(service: &Value, stored: &dyn StoredObjects) -> Vec<Finding> {
    let addresses = items(service, &["spec", "clusterIPs"]).iter();
    let addresses = addresses.filter_map(|one| one.as_str()?.parse().ok());
    addresses
        .filter_map(|address| check_held(service, address, stored))
        .collect()
}

fn check_held(service: &Value, address: IpAddr, stored: &dyn StoredObjects) -> Option<Finding> {
    let family = family_of(address);
    let (namespace, name) = full_name(service);
    if !stored.ranges().iter().any(|range| range.serves(address)) {
        let message = format!(
            "Cluster IP [{family}]: {address} is not within any configured Service CIDR; please recreate service"
        );
        return Some(Finding::with_event(
            "ClusterIPOutOfRange",
            message,
            Repair::Nothing,
        ));
    }
    let Some(object) = stored.address(&address.to_string()) else {
        let message = format!("Cluster IP [{family}]: {address} is not allocated; repairing");
        return Some(Finding::with_event(
            "ClusterIPNotAllocated",
            message,
            Repair::Create(address),
        ));
    };
    let wrong = || {
        let message = format!(
            "the ClusterIP [{family}]: {address} for Service {namespace}/{name} has a wrong reference; repairing"
        );
        Finding::with_event("ClusterIPNotAllocated", message, Repair::Replace(address))
    };
    let parent = at(&object, &["spec", "parentRef"]);
    if !names_a_service(parent) {
        return Some(wrong());
    }
    let (other_namespace, other_name) = (text(parent, &["namespace"]), text(parent, &["name"]));
    if (other_namespace, other_name) != (namespace, name) {
        let Some(other) = stored.service(other_namespace, other_name) else {
            return Some(wrong());
        };
        if has_address(&other, &address.to_string()) {
            let message = format!(
                "Cluster IP [{family}]:{address} was assigned to multiple services; please recreate service"
            );
            return Some(Finding::with_event(
                "ClusterIPAlreadyAllocated",
                message,
                Repair::Nothing,
            ));
        }
    }
    let labelled = is_address_of_service(&object)
        && text(&object, &["metadata", "labels", ADDRESS_FAMILY]) == family;
    (!labelled).then_some(Finding {
        event: None,
        repair: Repair::Replace(address),
    })
}

fn names_a_service(parent: &Value) -> bool {
    text(parent, &["group"]).is_empty() && text(parent, &["resource"]) == "services"
}

/// Checks that a Service-managed IPAddress references a Service that holds the address.
fn check_address(object: &Value, stored: &dyn StoredObjects, now: Timestamp) -> Option<Finding> {
    if !is_address_of_service(object) {
        return None;
    }
    let name = text(object, &["metadata", "name"]);
    let parent = at(object, &["spec", "parentRef"]);
    let delete = |reason, message| {
        let repair = Repair::Delete(name.to_owned());
        Some(Finding::with_event(reason, message, repair))
    };
    let (namespace, service_name) = (text(parent, &["namespace"]), text(parent, &["name"]));
    if !names_a_service(parent) {
        let (group, resource) = (text(parent, &["group"]), text(parent, &["resource"]));
        return delete(
            "IPAddressNotAllocated",
            format!(
                "IPAddress {name} appears to have been modified, not referencing a Service &ParentReference{{Group:{group},Resource:{resource},Namespace:{namespace},Name:{service_name},}}: cleaning up"
            ),
        );
    }
    let wait = |until: Duration| {
        let rest = until.checked_sub(age(object, now))?;
        (!rest.is_zero()).then_some(Finding {
            event: None,
            repair: Repair::Wait(rest),
        })
    };
    let Some(service) = stored.service(namespace, service_name) else {
        return wait(GRACE).or_else(|| {
            delete(
                "IPAddressNotAllocated",
                format!(
                    "IPAddress: {name} for Service {namespace}/{service_name} appears to have leaked: cleaning up"
                ),
            )
        });
    };
    if has_address(&service, name) {
        return None;
    }
    let until = match text(&service, &["spec", "type"]) {
        "ExternalName" => GRACE,
        _ => SHORT_GRACE,
    };
    wait(until).or_else(|| {
        delete(
            "IPAddressWrongReference",
            format!(
                "IPAddress: {name} for Service {namespace}/{service_name} has a wrong reference; cleaning up"
            ),
        )
    })
}

fn age(object: &Value, now: Timestamp) -> Duration {
    let created = text(object, &["metadata", "creationTimestamp"]).parse::<Timestamp>();
    let age = created.map(|created| now.duration_since(created));
    age.ok()
        .and_then(|age| Duration::try_from(age).ok())
        .unwrap_or_default()
}

impl StoredObjects for Core {
    fn service(&self, namespace: &str, name: &str) -> Option<Value> {
        parsed(self, "", "services", namespace, name)
    }

    fn address(&self, name: &str) -> Option<Value> {
        parsed(self, records::GROUP, records::PLURAL, "", name)
    }

    fn ranges(&self) -> Vec<Range> {
        let Some(row) = self.resource_def(records::GROUP, "servicecidrs") else {
            return Vec::new();
        };
        let snapshot = self.cache.snapshot(&self.cache.bucket(&row));
        let all = snapshot.map.iter_from("");
        all.filter_map(|object| serde_json::from_slice(&object.bytes()).ok())
            .flat_map(|object: Value| ranges::parse(&object))
            .collect()
    }
}

fn parsed(core: &Core, group: &str, plural: &str, namespace: &str, name: &str) -> Option<Value> {
    let bytes = core.object(group, plural, namespace, name)?;
    serde_json::from_slice(&bytes).ok()
}

/// The Service that an IPAddress names.
fn service_of(object: &Value) -> Key {
    let part = |key| text(object, &["spec", "parentRef", key]).to_owned();
    Key::Service(part("namespace"), part("name"))
}

fn enqueue_all(core: &Core, queue: &Queue<Key>) {
    let all = |group, plural| {
        let def = core.resource_def(group, plural);
        def.map(|def| core.cache.snapshot(&core.cache.bucket(&def)).map)
            .unwrap_or_default()
    };
    for service in all("", "services").iter_from("") {
        queue.add(Key::Service(
            service.namespace().to_owned(),
            service.name().to_owned(),
        ));
    }
    for address in all(records::GROUP, records::PLURAL).iter_from("") {
        queue.add(Key::Address(address.name().to_owned()));
    }
}

/// Checks all objects when this server starts to lead and then each changed one, until shutdown.
pub(crate) async fn run(server: ApiServer, shutdown: Shutdown) {
    let queue = Queue::<Key>::new();
    let core = server.core().clone();
    let services = queue.clone();
    let note = move |change: &ObjectChange| {
        if change.new.is_some() {
            let (namespace, name) = (change.namespace.clone(), change.name.clone());
            services.add(Key::Service(namespace, name));
            return;
        }
        // Its IPAddresses are deleted with it; check again shortly in case that failed.
        let old = change.old.as_ref();
        let old: Option<Value> = old.and_then(|old| serde_json::from_slice(old).ok());
        let held = old
            .iter()
            .flat_map(|old| items(old, &["spec", "clusterIPs"]));
        for address in held.filter_map(Value::as_str) {
            services.add_after(Key::Address(address.to_owned()), SHORT_GRACE);
        }
    };
    core.subscribe("", "services", Arc::new(note));
    let addresses = queue.clone();
    let note = move |change: &ObjectChange| {
        // The IPAddress of an existing Service may have been deleted manually.
        let key = match (&change.new, &change.old) {
            (Some(_), _) => Some(Key::Address(change.name.clone())),
            (None, Some(old)) => serde_json::from_slice(old).ok().map(|old| service_of(&old)),
            (None, None) => None,
        };
        key.into_iter().for_each(|key| addresses.add(key));
    };
    core.subscribe(records::GROUP, records::PLURAL, Arc::new(note));
    let client = records::client(&server);
    let recorder = Recorder::new(client.clone(), COMPONENT, "");
    let mut role = core.store.role();
    let mut suspects = Suspects::default();
    loop {
        let key = tokio::select! {
            Ok(()) = role.changed() => {
                suspects = Suspects::default();
                enqueue_all(&core, &queue);
                continue;
            }
            key = queue.next() => key,
            () = shutdown.wait() => None,
        };
        let Some(key) = key else { return };
        // A follower must empty its queue too, or that would hold every Service that has ever existed.
        let result = match core.is_leader() {
            true => reconcile(&core, &client, &recorder, &mut suspects, &key).await,
            false => Ok(None),
        };
        match result {
            Ok(None) => queue.forget(&key),
            Ok(Some(after)) => queue.add_after(key.clone(), after),
            Err(error) => {
                let again = queue.add_rate_limited(key.clone());
                tracing::warn!(?key, %error, ?again, "failed to repair IPAddress");
            }
        }
        queue.done(&key);
    }
}

/// Checks and repairs one object. Returns the delay after which to check it again, if any.
async fn reconcile(
    core: &Core,
    client: &Client,
    recorder: &Recorder,
    suspects: &mut Suspects,
    key: &Key,
) -> Result<Option<Duration>, Error> {
    let (object, findings) = match key {
        Key::Service(namespace, name) => {
            let Some(service) = core.service(namespace, name) else {
                return Ok(None);
            };
            let findings = check_service(&service, core);
            (service, findings)
        }
        Key::Address(name) => {
            let Some(address) = core.address(name) else {
                suspects.0.remove(name);
                return Ok(None);
            };
            let finding = check_address(&address, core, core.now());
            let finding = suspects.confirm(name, finding, Instant::now());
            (address, finding.into_iter().collect())
        }
    };
    let mut again = None;
    for finding in findings {
        if let Some((reason, message)) = finding.event {
            tracing::warn!(reason, %message, "ClusterIP and IPAddress are inconsistent");
            recorder.record(reference_to(&object), true, reason, message);
        }
        match finding.repair {
            Repair::Nothing => {}
            Repair::Create(address) => records::create(client, address, &object).await?,
            Repair::Replace(address) => {
                records::delete(client, &address.to_string()).await?;
                records::create(client, address, &object).await?;
            }
            Repair::Delete(name) => records::delete(client, &name).await?,
            Repair::Wait(rest) => again = Some(rest),
        }
    }
    Ok(again)
}

fn reference_to(object: &Value) -> ObjectReference {
    let part = |path: &[&str]| Some(text(object, path).to_owned()).filter(|one| !one.is_empty());
    ObjectReference {
        api_version: part(&["apiVersion"]),
        kind: part(&["kind"]),
        namespace: part(&["metadata", "namespace"]),
        name: part(&["metadata", "name"]),
        uid: part(&["metadata", "uid"]),
        resource_version: part(&["metadata", "resourceVersion"]),
        field_path: None,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[derive(Default)]
    struct Fixture(Vec<Value>);

    impl Fixture {
        fn find(&self, kind: &str, namespace: &str, name: &str) -> Option<Value> {
            let is_it = |one: &&Value| one["kind"] == kind && full_name(one) == (namespace, name);
            self.0.iter().find(is_it).cloned()
        }
    }

    impl StoredObjects for Fixture {
        fn service(&self, namespace: &str, name: &str) -> Option<Value> {
            self.find("Service", namespace, name)
        }

        fn address(&self, name: &str) -> Option<Value> {
            self.find("IPAddress", "", name)
        }

        fn ranges(&self) -> Vec<Range> {
            vec![Range::parse("10.0.0.0/24").unwrap()]
        }
    }

    fn service(name: &str, address: &str) -> Value {
        json!({"kind": "Service", "metadata": {"namespace": "n", "name": name}, "spec": {"clusterIPs": [address]}})
    }

    fn address(name: &str, service: &str) -> Value {
        json!({"kind": "IPAddress",
            "metadata": {"name": name, "creationTimestamp": "1970-01-01T00:00:00Z",
                "labels": {"ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io",
                    "ipaddress.kubernetes.io/ip-family": "IPv4"}},
            "spec": {"parentRef": {"resource": "services", "namespace": "n", "name": service}}})
    }

    fn of_service(stored: Vec<Value>) -> Vec<(&'static str, Repair)> {
        let findings = check_service(&stored[0].clone(), &Fixture(stored));
        let shown = |finding: Finding| (finding.event.map_or("", |one| one.0), finding.repair);
        findings.into_iter().map(shown).collect()
    }

    #[test]
    fn each_address_of_a_service_gets_an_object_that_names_it() {
        let ip: IpAddr = "10.0.0.1".parse().unwrap();
        let a = || service("a", "10.0.0.1");
        assert_eq!(of_service(vec![a(), address("10.0.0.1", "a")]), []);
        assert_eq!(of_service(vec![service("a", "None")]), []);
        let missing = ("ClusterIPNotAllocated", Repair::Create(ip));
        assert_eq!(of_service(vec![a()]), [missing]);
        let wrong = ("ClusterIPNotAllocated", Repair::Replace(ip));
        assert_eq!(
            of_service(vec![a(), address("10.0.0.1", "gone")]),
            std::slice::from_ref(&wrong)
        );
        let mut of_gateway = address("10.0.0.1", "a");
        of_gateway["spec"]["parentRef"]["resource"] = json!("gateways");
        assert_eq!(of_service(vec![a(), of_gateway]), [wrong]);
        let mut unlabelled = address("10.0.0.1", "a");
        unlabelled["metadata"]["labels"] = json!({});
        assert_eq!(
            of_service(vec![a(), unlabelled]),
            [("", Repair::Replace(ip))]
        );
        let outside = ("ClusterIPOutOfRange", Repair::Nothing);
        assert_eq!(of_service(vec![service("a", "10.1.0.1")]), [outside]);
    }

    #[test]
    fn two_services_with_one_address_are_told_of_and_left_alone() {
        let stored = vec![
            service("b", "10.0.0.1"),
            service("a", "10.0.0.1"),
            address("10.0.0.1", "a"),
        ];
        assert_eq!(
            of_service(stored),
            [("ClusterIPAlreadyAllocated", Repair::Nothing)]
        );
    }

    #[test]
    fn an_object_without_its_service_goes_after_a_while() {
        let at = |seconds| Timestamp::from_second(seconds).unwrap();
        let look = |stored: Vec<Value>, now| {
            let object = address("10.0.0.1", "a");
            check_address(&object, &Fixture(stored), at(now)).map(|finding| finding.repair)
        };
        let wait = |seconds| Some(Repair::Wait(Duration::from_secs(seconds)));
        let delete = Some(Repair::Delete("10.0.0.1".to_owned()));
        assert_eq!(look(vec![service("a", "10.0.0.1")], 1), None);
        assert_eq!(look(vec![], 20), wait(40));
        assert_eq!(look(vec![], 60), delete);
        assert_eq!(look(vec![service("a", "10.0.0.2")], 2), wait(3));
        assert_eq!(look(vec![service("a", "10.0.0.2")], 5), delete);
    }

    #[test]
    fn an_old_object_is_reported_as_leaked_only_if_its_service_stays_away() {
        let (start, mut suspects) = (Instant::now(), Suspects::default());
        let mut check = |stored: Vec<Value>, seconds| {
            let much_later = Timestamp::from_second(1000).unwrap();
            let finding = check_address(&address("10.0.0.1", "a"), &Fixture(stored), much_later);
            let now = start + Duration::from_secs(seconds);
            let finding = suspects.confirm("10.0.0.1", finding, now)?;
            Some((finding.event.is_some(), finding.repair))
        };
        let wait = |seconds| Some((false, Repair::Wait(Duration::from_secs(seconds))));
        assert_eq!(check(vec![], 0), wait(5));
        assert_eq!(check(vec![service("a", "10.0.0.1")], 5), None);

        assert_eq!(check(vec![], 60), wait(5));
        assert_eq!(check(vec![], 62), wait(3));
        let delete = Repair::Delete("10.0.0.1".to_owned());
        assert_eq!(check(vec![], 65), Some((true, delete)));
    }
}
