//! Withholds the routes that might be more open than under Docker, and keeps `--host` off other namespaces' names.

use std::collections::BTreeSet;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use ring::digest::{SHA256, digest};
use sampan_api::json::Json as _;
use sampan_client::ListParams;
use sampan_types::keys;
use serde_json::Value;

use super::api::{counterpart, title, workload_of};
use super::error::Result;
use super::{Choices, Session, UpOptions};
use crate::diagnostic::Diagnostic;
use crate::plan::Plan;

/// The kinds that claim host names.
const ROUTE_KINDS: [&str; 4] = ["Ingress", "IngressRoute", "IngressRouteTCP", "HTTPRoute"];

impl Session {
    /// Asks about the new routes that need a confirmation, and takes them out of the plan without one.
    pub(super) async fn confirm_routes(
        &self,
        plan: &mut Plan,
        record: &Value,
        live: &[Value],
        options: &UpOptions,
    ) -> Result<()> {
        let mut confirmed = recorded(record);
        let served = BTreeSet::from_iter(live.iter().map(identity));
        let (old, new): (Vec<Value>, Vec<Value>) = unconfirmed(plan, &confirmed)
            .into_iter()
            .partition(|route| served.contains(&identity(route)));

        if options.choices.confirms_routes {
            confirmed.extend(old.iter().chain(&new).map(identity));
        } else {
            if !old.is_empty() {
                self.warn(&format!(
                    "{}. They stay served; --confirm-routes ends this warning",
                    doubt(plan, &old)
                ));
            }
            let question = format!("{}. Serve them without it?", doubt(plan, &new));
            let asks = !new.is_empty() && options.may_ask && !options.dry_run;
            if asks && self.agrees(&question).await? {
                confirmed.extend(new.iter().map(identity));
            } else if let Some(warning) = withhold(plan, &new) {
                self.warn(&warning);
            }
        }
        if !confirmed.is_empty() {
            let lines = Vec::from_iter(confirmed).join("\n");
            plan.namespace_object["metadata"]["annotations"][keys::COMPOSE_CONFIRMED_ROUTES] =
                lines.into();
        }
        Ok(())
    }

    /// Why a name of `--host` cannot be served. One that the project serves already only gets a warning.
    pub(super) async fn host_conflicts(&self, plan: &Plan, live: &[Value]) -> Result<Vec<String>> {
        let own = Vec::from_iter(plan.objects().filter(|object| object["kind"] == "Ingress"));
        let mut refusals = Vec::new();
        for kind in ROUTE_KINDS.iter().filter(|_| !own.is_empty()) {
            let mut others = self.list_in(kind, None, &ListParams::default()).await?;
            others.retain(|other| other.namespace() != self.namespace);
            for other in &others {
                for ingress in &own {
                    for host in hosts(ingress).intersection(&hosts(other)) {
                        let text = format!(
                            "--host: {} in namespace {} serves {host}",
                            title(other),
                            other.namespace()
                        );
                        if counterpart(live, ingress).is_some() {
                            self.warn(&format!("{text} too"));
                        } else {
                            refusals.push(format!("{text}; remove that, or choose another name"));
                        }
                    }
                }
            }
        }
        Ok(refusals)
    }
}

/// Returns the plan for `convert`, which leaves out all unconfirmed routes.
pub(super) fn for_printing(mut plan: Plan, record: &Value, choices: &Choices) -> Plan {
    if !choices.confirms_routes {
        let routes = unconfirmed(&plan, &recorded(record));
        let warning = withhold(&mut plan, &routes);
        plan.warnings.extend(warning.map(Diagnostic::new));
    }
    plan
}

fn recorded(record: &Value) -> BTreeSet<String> {
    let lines = record
        .annotation(keys::COMPOSE_CONFIRMED_ROUTES)
        .unwrap_or_default()
        .lines();
    lines.map(str::to_owned).collect()
}

/// A route with another rule is another route. The rule is hashed, since it may hold a token.
fn identity(route: &Value) -> String {
    let rules = String::from_iter(
        route
            .list("spec.routes")
            .iter()
            .map(|entry| entry.text("match")),
    );
    let hash = digest(&SHA256, rules.as_bytes());
    format!(
        "{} {}",
        title(route),
        BASE64_URL_SAFE_NO_PAD.encode(&hash.as_ref()[..6])
    )
}

/// The routes of Traefik's labels, and those of `--host` to the same Pods, if unread settings may guard them.
fn unconfirmed(plan: &Plan, confirmed: &BTreeSet<String>) -> Vec<Value> {
    let is_of_labels = |object: &&Value| object.text("kind").starts_with("IngressRoute");
    let routed = BTreeSet::from_iter(plan.objects().filter(is_of_labels).map(workload_of));
    let is_in_doubt = |object: &&Value| {
        let is_bypass = object["kind"] == "Ingress" && routed.contains(workload_of(object));
        plan.unread_settings.is_some()
            && (is_of_labels(object) || is_bypass)
            && !confirmed.contains(&identity(object))
    };
    plan.objects().filter(is_in_doubt).cloned().collect()
}

/// Takes routes and their URLs out of the plan. Returns the warning, if there are any.
fn withhold(plan: &mut Plan, routes: &[Value]) -> Option<String> {
    plan.shared.retain(|object| !routes.contains(object));
    for workload in &mut plan.workloads {
        workload
            .supporting
            .retain(|object| !routes.contains(object));
        let served = BTreeSet::from_iter(workload.supporting.iter().flat_map(hosts));
        workload.urls.retain(|url| {
            url.rsplit('/')
                .next()
                .is_some_and(|host| served.contains(host))
        });
    }
    plan.withheld = names(routes);
    (!routes.is_empty()).then(|| {
        format!(
            "{}. They are NOT served until you add --confirm-routes",
            doubt(plan, routes)
        )
    })
}

fn doubt(plan: &Plan, routes: &[Value]) -> String {
    format!(
        "a login or allow-list for these routes may lie in {}, and would not carry over: {}",
        plan.unread_settings.as_deref().unwrap_or_default(),
        Vec::from_iter(names(routes)).join(", ")
    )
}

/// The routes' host names, and the titles of those without one.
fn names(routes: &[Value]) -> BTreeSet<String> {
    let hostless = routes.iter().filter(|route| hosts(route).is_empty());
    routes
        .iter()
        .flat_map(hosts)
        .chain(hostless.map(title))
        .collect()
}

/// The host names that a route of any kind spells out, in lower case.
fn hosts(route: &Value) -> BTreeSet<String> {
    let mut names = Vec::from_iter(
        route
            .list("spec.hostnames")
            .iter()
            .filter_map(Value::as_str),
    );
    names.extend(
        route
            .list("spec.rules")
            .iter()
            .filter_map(|rule| rule["host"].as_str()),
    );
    let rules = route.list("spec.routes").iter();
    for matcher in rules.flat_map(|entry| entry.text("match").split(')')) {
        let lower = matcher.to_ascii_lowercase();
        if (lower.contains("host(") || lower.contains("hostsni(")) && !lower.contains('!') {
            names.extend(matcher.split(['`', '"']).skip(1).step_by(2));
        }
    }
    names.into_iter().map(str::to_ascii_lowercase).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::testing::planned;

    #[test]
    fn a_confirmation_holds_only_for_the_same_rule() {
        let plan_for = |rule: &str| {
            let labels = format!("{{traefik.enable: true, traefik.http.routers.r.rule: '{rule}'}}");
            planned(&format!(
                "services: {{web: {{image: a, expose: [80], labels: {labels}}}}}"
            ))
            .1
        };
        let routes = unconfirmed(&plan_for("Host(`a.local`)"), &BTreeSet::new());
        let lines = Vec::from_iter(routes.iter().map(identity)).join("\n");
        let record = serde_json::json!({"metadata": {"annotations": {"compose.sampan.io/confirmed-routes": lines}}});

        let printed = |rule| for_printing(plan_for(rule), &record, &Choices::default());
        let same = printed("Host(`a.local`)");
        assert!(same.withheld.is_empty() && same.workloads[0].urls.len() == 2);

        let wider = printed("(Host(`a.local`, `B.local`) && Path(`/c`)) && !Host(`d.local`)");
        assert_eq!(Vec::from_iter(&wider.withheld), ["a.local", "b.local"]);
        assert!(wider.workloads[0].urls.is_empty());
        assert!(
            wider
                .objects()
                .all(|object| object["kind"] != "IngressRoute")
        );
    }
}
