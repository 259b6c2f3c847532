//! Turns Traefik's labels into routes of the ingress, which replaces the project's own Traefik.
//!
//! A middleware that cannot be converted is still referred to, but not created. The ingress then answers 503.

mod labels;
mod middlewares;
mod proxy;
mod routers;

use serde_json::Value;

use self::labels::Labels;
use self::proxy::Proxy;
pub(super) use self::proxy::{configuration_file, is_proxy};
use super::context::{Context, NamedService};
use super::workload::Draft;

/// Adds the routes to their workloads, and returns the objects that belong to none.
pub(super) fn add_routes(context: &Context, drafts: &mut [Draft]) -> Vec<Value> {
    let proxy = Proxy::read(context);
    let labels = Labels::read(
        context
            .all_services()
            .filter(|service| is_enabled(*service, &proxy)),
    );

    let mut middlewares = middlewares::Converter::new(&labels);
    let mut orphans = Vec::new();
    for router in labels.all("routers") {
        if context
            .cluster()
            .is_some_and(|cluster| !cluster.has_ingress)
        {
            router.refuse("rule", "the built-in ingress is disabled");
        }
        orphans.extend(routers::add(router, &proxy, &mut middlewares, drafts));
    }
    middlewares.finish().into_iter().chain(orphans).collect()
}

/// Returns where a login or allow-list for the routes of the labels may lie unread.
pub(super) fn unread_settings(context: &Context) -> Option<String> {
    Proxy::read(context).unread_settings()
}

fn is_enabled(service: NamedService, proxy: &Proxy) -> bool {
    let switch = service
        .labels
        .iter()
        .find(|(label, _)| label.eq_ignore_ascii_case("traefik.enable"));
    let is_enabled = switch.map_or(proxy.exposes_by_default(), |(_, value)| {
        labels::is_true(value)
    });
    let has = |text| {
        service
            .labels
            .keys()
            .any(|label| label.to_ascii_lowercase().contains(text))
    };
    if switch.is_none() && !is_enabled && has("traefik.") {
        service.warn(
            &["labels"],
            "Traefik's labels are ignored without traefik.enable=true",
        );
    }
    if switch.is_some() && is_enabled && !has(".routers.") && !has(".middlewares.") {
        service.warn(
            &["labels"],
            "it gets no route without a router's rule, or --host",
        );
    }
    is_enabled
}

/// Reports what a `--host` route to this service would go around.
pub(super) fn check_bypass(service: NamedService) {
    let proxy = Proxy::read(service.context);
    let labels = Labels::read(service.context.all_services());
    let leads_here = |router: &&labels::Section| {
        let backend = router
            .get("service")
            .and_then(|name| labels.find(router.protocol, "services", name));
        router.protocol == "http" && backend.unwrap_or(router).service.name == service.name
    };
    for router in labels.all("routers").filter(leads_here) {
        let entry_points = proxy.entry_points(router).into_iter();
        let names = entry_points
            .flat_map(|entry_point| entry_point.middlewares)
            .chain(router.list("middlewares"));
        for name in names {
            let message = format!(
                "--host would bypass the middleware {name}; add the name to this router's rule instead"
            );
            if labels
                .find("http", "middlewares", &name)
                .is_none_or(middlewares::may_restrict)
            {
                router.refuse("middlewares", message);
            } else {
                router.warn("middlewares", message);
            }
        }
        if router.rule_has(&["clientip", "header", "query", "method", "!"])
            || router.get("tls.options").is_some()
        {
            router.refuse(
                "rule",
                "--host would bypass this router's conditions; add the name to its rule instead",
            );
        } else if router.rule_has(&["path"]) {
            router.warn("rule", "--host serves all paths, not only these");
        }
    }
}
