//! Eviction: a delete that a disruption budget may refuse.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use sampan_api::meta::{self, at, entries, integer, items, text};
use sampan_api::resource::Target;
use sampan_api::status::{Cause, Details};
use sampan_api::{Reason, ResourceDef, Selector, Status, Verb, time};
use sampan_client::{Body, Request};
use serde_json::{Value, json};

use super::{HandlerCall, RACES};
use crate::audit::Record;
use crate::registry::call::Call;
use crate::registry::hooks::Subresource;
use crate::registry::server::ApiServer;
use crate::registry::verbs;
use crate::registry::verbs::delete::{DeleteOptions, check_preconditions};
use crate::request::{ApiRequest, Reply};

const GROUP: &str = "policy";
const BUDGETS: &str = "poddisruptionbudgets";

pub(super) struct Eviction;

impl Subresource for Eviction {
    fn serves(&self) -> Vec<(&'static str, &'static str, &'static str)> {
        vec![("", "pods", "eviction")]
    }

    fn handle(
        &self,
        server: ApiServer,
        def: Arc<ResourceDef>,
        request: ApiRequest,
    ) -> BoxFuture<'static, Result<Reply, Status>> {
        Box::pin(async move {
            evict(HandlerCall::new(server, def, request)?.only(&[Verb::Create])?).await
        })
    }
}

async fn evict(mut plain: HandlerCall) -> Result<Reply, Status> {
    let mut eviction = plain.body(GROUP, "v1", "Eviction")?;
    if text(&eviction, &["metadata", "name"]) != plain.call.name() {
        return Err(Status::bad_request(
            "name in URL does not match name in Eviction object",
        ));
    }
    plain.admit(&mut eviction, None).await?;
    let mut options = match meta::get(&eviction, "deleteOptions") {
        Value::Null => json!({}),
        options => options.clone(),
    };
    options["kind"] = json!("DeleteOptions");
    options["apiVersion"] = json!("v1");
    if plain.call.options.is_dry_run() {
        options["dryRun"] = json!(["All"]);
    }
    let dry_run = !items(&options, &["dryRun"]).is_empty();
    // A client's resourceVersion precondition is used as given; otherwise the pod must be unchanged since it was
    // checked.
    let names_version = !at(&options, &VERSION).is_null();
    let mut races = 0;
    let pod = loop {
        let pod = plain.current().await?;
        if !ignores_budgets(&pod) {
            break pod;
        }
        let as_seen = may_recover(&pod) && !names_version;
        match delete(&plain, &options, as_seen.then_some(&pod), dry_run).await {
            Err(status) if status.is(Reason::Conflict) && !names_version && races < RACES => {
                races += 1;
            }
            deleted => return deleted.map(|()| plain.success()),
        }
    };
    let let_off = check_budgets(&plain, &pod, dry_run).await?;
    let as_seen = let_off.is_some() && !names_version;
    match delete(&plain, &options, as_seen.then_some(&pod), dry_run).await {
        // The pod has changed since it was found exempt from its budget.
        Err(status) if as_seen && status.is(Reason::Conflict) => {
            Err(in_progress(&let_off.unwrap_or_default()))
        }
        deleted => deleted.map(|()| plain.success()),
    }
}

const VERSION: [&str; 2] = ["preconditions", "resourceVersion"];

/// Whether the pod may still start running, and so come under a budget's protection.
fn may_recover(pod: &Value) -> bool {
    let has_ended = matches!(text(pod, &["status", "phase"]), "Succeeded" | "Failed");
    !has_ended && at(pod, &["metadata", "deletionTimestamp"]).is_null()
}

/// Evicting a pod that is not running is not a disruption.
fn ignores_budgets(pod: &Value) -> bool {
    matches!(
        text(pod, &["status", "phase"]),
        "Succeeded" | "Failed" | "Pending"
    ) || !at(pod, &["metadata", "deletionTimestamp"]).is_null()
}

fn is_ready(pod: &Value) -> bool {
    items(pod, &["status", "conditions"])
        .iter()
        .any(|one| text(one, &["type"]) == "Ready" && text(one, &["status"]) == "True")
}

/// Consumes a disruption from the pod's budget. If the pod is unready and therefore exempt, returns the budget's name.
async fn check_budgets(
    plain: &HandlerCall,
    pod: &Value,
    dry_run: bool,
) -> Result<Option<String>, Status> {
    let server = &plain.call.server;
    let (def, _) = super::resolve_resource(server, GROUP, BUDGETS)?;
    let prefix = def.key(Some(plain.call.namespace()), "");
    let snapshot = server
        .core()
        .cache
        .snapshot(&server.core().cache.bucket(&def));
    let budgets: Vec<Value> = snapshot
        .map
        .under(&prefix)
        .filter_map(|object| serde_json::from_slice(&object.bytes()).ok())
        .filter(|budget| covers(budget, pod))
        .collect();
    let budget = match budgets.as_slice() {
        [] => return Ok(None),
        [one] => one,
        _ => {
            return Err(Status::new(
                Reason::Unknown,
                "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.",
            ));
        }
    };
    if !is_ready(pod) && lets_unhealthy_go(budget) {
        return Ok(Some(text(budget, &["metadata", "name"]).to_owned()));
    }
    take(plain, budget, dry_run).await?;
    Ok(None)
}

/// Whether a pod that is not ready may go without using up a disruption.
fn lets_unhealthy_go(budget: &Value) -> bool {
    let count = |field: &str| integer(budget, &["status", field]).unwrap_or(0);
    let desired = count("desiredHealthy");
    text(budget, &["spec", "unhealthyPodEvictionPolicy"]) == "AlwaysAllow"
        || (count("currentHealthy") >= desired && desired > 0)
}

fn covers(budget: &Value, pod: &Value) -> bool {
    let Ok(selector) = Selector::from_object(at(budget, &["spec", "selector"])) else {
        return false;
    };
    selector.matches(&at(pod, &["metadata", "labels"]).as_object())
}

/// The error for a budget whose status is out of date.
fn in_progress(budget: &str) -> Status {
    let why = format!("The disruption budget {budget} is still being processed by the server.");
    too_many(why, 10)
}

fn too_many(message: String, retry: i32) -> Status {
    Status::new(
        Reason::TooManyRequests,
        "Cannot evict pod as it would violate the pod's disruption budget.",
    )
    .with_details(Details {
        causes: vec![Cause {
            reason: "DisruptionBudget".to_owned(),
            message,
            ..Cause::default()
        }],
        retry_after_seconds: retry,
        ..Details::default()
    })
}

/// Uses one of the disruptions that the budget allows.
async fn take(plain: &HandlerCall, budget: &Value, dry_run: bool) -> Result<(), Status> {
    let name = text(budget, &["metadata", "name"]);
    let pod = plain.call.name().to_owned();
    let now = time::format(plain.call.now);
    let (def, version) = super::resolve_resource(&plain.call.server, GROUP, BUDGETS)?;
    let mut options = plain.call.options.clone();
    if dry_run {
        options.dry_run = vec!["All".to_owned()];
    }
    let request = ApiRequest {
        user: plain.call.user.clone(),
        user_agent: plain.call.user_agent.clone(),
        strict_errors: Vec::new(),
        record: Record::default(),
        authorized: false,
        fence: plain.call.fence,
        request: Request {
            verb: Verb::Update,
            target: Target {
                resource: def.gvr(&version),
                namespace: Some(plain.call.namespace().to_owned()),
                name: Some(name.to_owned()),
                subresource: None,
            },
            options,
            body: Body::None,
        },
    };
    let inner = HandlerCall::new(plain.call.server.clone(), def, request)?;
    inner
        .change(&|budget: &mut Value| check_and_decrement(budget, &pod, &now))
        .await
        .map(drop)
}

fn check_and_decrement(budget: &mut Value, pod: &str, now: &str) -> Result<(), Status> {
    let name = text(budget, &["metadata", "name"]).to_owned();
    let count = |field: &str| integer(budget, &["status", field]).unwrap_or(0);
    let generation = integer(budget, &["metadata", "generation"]).unwrap_or(0);
    if count("observedGeneration") < generation {
        return Err(in_progress(&name));
    }
    let allowed = count("disruptionsAllowed");
    if allowed < 0 {
        let why = "pdb disruptions allowed is negative";
        return Err(unusable(&name, why, why));
    }
    if entries(budget, &["status", "disruptedPods"]).count() > MAX_DISRUPTED_PODS {
        let why = "DisruptedPods map too big - too many evictions not confirmed by PDB controller";
        let cause = "too many pending evictions not confirmed by PDB controller";
        return Err(unusable(&name, why, cause));
    }
    if allowed == 0 {
        return Err(too_many(refusal(budget, &name), 0));
    }
    meta::set(budget, &["status", "disruptionsAllowed"], allowed - 1);
    meta::set(budget, &["status", "disruptedPods", pod], now);
    Ok(())
}

/// The refusal for a budget whose status is out of bounds. Its cause tells it from a lack of permission.
fn unusable(name: &str, why: &str, cause: &str) -> Status {
    let mut status = Status::forbidden(GROUP, BUDGETS, name, why);
    status.details.get_or_insert_default().causes.push(Cause {
        reason: "DisruptionBudget".to_owned(),
        message: format!(
            "The disruption budget {name} does not allow evicting pods currently: {cause}"
        ),
        ..Cause::default()
    });
    status
}

/// The maximum number of unconfirmed evictions in `disruptedPods`.
const MAX_DISRUPTED_PODS: usize = 2000;

/// The message that explains why a budget allows no disruption.
fn refusal(budget: &Value, name: &str) -> String {
    let count = |field: &str| integer(budget, &["status", field]).unwrap_or(0);
    let mut conditions = items(budget, &["status", "conditions"]).iter();
    let verdict = conditions.find(|one| {
        text(one, &["type"]) == "DisruptionAllowed"
            && text(one, &["status"]) == "False"
            && !text(one, &["message"]).is_empty()
    });
    let (reason, message) = verdict.map_or(("", ""), |verdict| {
        (text(verdict, &["reason"]), text(verdict, &["message"]))
    });
    let (desired, current) = (count("desiredHealthy"), count("currentHealthy"));
    let budget = format!("The disruption budget {name}");
    match verdict {
        // After a failed sync the counts are meaningless.
        Some(_) if reason == "SyncFailed" => format!(
            "{budget} does not allow evicting pods currently because it failed sync: {message}"
        ),
        _ if current <= desired => {
            format!("{budget} needs {desired} healthy pods and has {current} currently")
        }
        Some(_) => {
            format!("{budget} does not allow evicting pods currently ({reason}): {message}")
        }
        None => format!("{budget} does not allow evicting pods currently"),
    }
}

/// Adds the DisruptionTarget condition and deletes the pod, if it meets the client's preconditions and is still
/// `as_seen`.
async fn delete(
    plain: &HandlerCall,
    options: &Value,
    as_seen: Option<&Value>,
    dry_run: bool,
) -> Result<(), Status> {
    let mut options = options.clone();
    if let Some(pod) = as_seen {
        meta::set(
            &mut options,
            &VERSION,
            text(pod, &["metadata", "resourceVersion"]),
        );
    }
    let mut target = plain.call.target.clone();
    target.subresource = None;
    let request = ApiRequest {
        user: Arc::new(sampan_api::UserInfo::authenticated(
            "system:apiserver",
            &["system:masters"],
        )),
        user_agent: plain.call.user_agent.clone(),
        strict_errors: Vec::new(),
        record: Record::default(),
        authorized: false,
        fence: plain.call.fence,
        request: Request {
            verb: Verb::Delete,
            target,
            options: sampan_api::Options::default(),
            body: Body::Object(options),
        },
    };
    let (def, version) = (plain.call.def.clone(), plain.call.version.clone());
    let mut call = Call::new(plain.call.server.clone(), request, def, version);
    // The eviction itself has passed admission.
    call.admitted = true;
    let mut options = DeleteOptions::of(&mut call)?;
    call.options.dry_run.clone_from(&options.dry_run);
    if !dry_run {
        let now = time::format(plain.call.now);
        let marked = plain
            .change(&|pod: &mut Value| {
                check_preconditions(&plain.call, pod, &options)?;
                mark(pod, &now);
                Ok(())
            })
            .await?;
        // The mark changed the resourceVersion, so update the precondition, which referred to the one before.
        let version = text(&marked, &["metadata", "resourceVersion"]);
        let named = options.resource_version.as_mut();
        named
            .into_iter()
            .for_each(|named| version.clone_into(named));
    }
    let name = call.name().to_owned();
    verbs::delete::delete(&mut call, &name, &mut options)
        .await
        .map(drop)
}

fn mark(pod: &mut Value, now: &str) {
    let condition = json!({"type": "DisruptionTarget", "status": "True",
        "reason": "EvictionByEvictionAPI", "message": "Eviction API: evicting",
        "lastProbeTime": null, "lastTransitionTime": now});
    match meta::entry(pod, &["status", "conditions"]) {
        Value::Array(list) => {
            list.retain(|one| text(one, &["type"]) != "DisruptionTarget");
            list.push(condition);
        }
        slot => *slot = json!([condition]),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::registry::hooks::Hooks;
    use crate::registry::tests::{Bed, bed_with_hooks};

    #[test]
    fn budgets_count_down() {
        let mut budget = json!({"metadata": {"name": "b", "generation": 1},
            "status": {"observedGeneration": 1, "disruptionsAllowed": 1, "desiredHealthy": 1, "currentHealthy": 1}});
        assert!(check_and_decrement(&mut budget, "p", "now").is_ok());
        assert_eq!(budget["status"]["disruptedPods"]["p"], "now");
        let refused = check_and_decrement(&mut budget, "q", "now");
        assert!(refused.is_err_and(|status| status.code == 429));
    }

    #[test]
    fn unhealthy_pods_go_as_the_policy_says() {
        for (policy, healthy, go) in [
            (None, 2, true),
            (None, 1, false),
            (Some("IfHealthyBudget"), 1, false),
            (Some("AlwaysAllow"), 0, true),
        ] {
            let budget = json!({"spec": {"unhealthyPodEvictionPolicy": policy},
                "status": {"desiredHealthy": 2, "currentHealthy": healthy}});
            assert_eq!(lets_unhealthy_go(&budget), go, "{budget}");
        }
    }

    #[test]
    fn why_a_budget_allows_nothing() {
        let why = |current: i64, reason: &str, message: &str| {
            let condition = json!({"type": "DisruptionAllowed", "status": "False", "reason": reason,
                "message": message});
            let status =
                json!({"currentHealthy": current, "desiredHealthy": 2, "conditions": [condition]});
            refusal(&json!({"status": status}), "b")
        };
        let budget = "The disruption budget b";
        let silent = "does not allow evicting pods currently";
        for (found, expected) in [
            (
                why(2, "InsufficientPods", ""),
                "needs 2 healthy pods and has 2 currently".to_owned(),
            ),
            (
                why(0, "SyncFailed", "x"),
                format!("{silent} because it failed sync: x"),
            ),
            (why(3, "Other", "x"), format!("{silent} (Other): x")),
            (why(3, "Other", ""), silent.to_owned()),
        ] {
            assert_eq!(found, format!("{budget} {expected}"));
        }
    }

    async fn evict(bed: &Bed, preconditions: Value) -> Result<Value, Status> {
        let eviction = json!({"metadata": {"name": "p", "namespace": "default"},
            "deleteOptions": {"preconditions": preconditions}});
        let door = ("v1/pods", "default", "p", "eviction");
        bed.create_at(door, eviction).await
    }

    #[tokio::test]
    async fn only_the_pod_that_is_meant_is_marked() {
        let bed = bed_with_hooks(Hooks {
            subresources: vec![Arc::new(Eviction)],
            ..Hooks::default()
        });
        let pod = json!({"metadata": {"name": "p", "finalizers": ["example.com/stays"]},
            "spec": {"nodeName": "n", "containers": [{"name": "c", "image": "i"}]}});
        let made = bed.create("v1/pods", "default", pod).await.unwrap();
        let version = &made["metadata"]["resourceVersion"];
        for other in [json!({"uid": "other"}), json!({"resourceVersion": "999"})] {
            let refused = evict(&bed, other).await.unwrap_err();
            assert_eq!(refused.code, 409);
            let now = bed.get("v1/pods", "default", "p").await.unwrap();
            assert_eq!(
                now["metadata"]["resourceVersion"], *version,
                "nothing was written"
            );
        }
        let meant = json!({"uid": made["metadata"]["uid"], "resourceVersion": version});
        evict(&bed, meant).await.unwrap();
        let now = bed.get("v1/pods", "default", "p").await.unwrap();
        assert!(now["metadata"]["deletionTimestamp"].is_string());
        assert_eq!(now["status"]["conditions"][0]["type"], "DisruptionTarget");
    }
}
