//! The ConfigMap with the settings that concern all routes.

use serde_json::Value;

use crate::compile::Compiler;
use crate::fields::{Document, is_name};
use crate::problem::{Problem, Source};
use crate::sources::annotations::is_restricting;

pub const NAMESPACE: &str = "kube-system";
/// Also the name of the Service that gets an address from the pool.
pub const NAME: &str = "sampan-ingress";
/// As `address`: take none from the pool.
pub(crate) const NO_ADDRESS: &str = "none";

pub(crate) fn compile(compiler: &mut Compiler<'_>) {
    let Some(object) = compiler.objects.settings() else {
        return;
    };
    compiler.begin(Source::new("v1", "ConfigMap", &object.metadata));
    let data = Value::from_iter(object.data.clone().unwrap_or_default());
    let document = Document::new(&data);
    let root = document.root();
    match root.get("trustedProxies").ranges() {
        Ok(ranges) => compiler.out.table.trusted.own = ranges,
        // Allow-lists would see the proxy's address, which is often one that they allow.
        Err(problem) => {
            compiler.report(problem.clone(), true);
            compiler.all_closed = Some(problem.within(&compiler.source));
        }
    }
    // Without its entry point, a private class would be served on ports 80 and 443.
    if let Err(problem) = crate::entry_points::read_settings(root.get("entryPoints"), compiler) {
        compiler.report(problem.clone(), true);
        compiler.all_closed = Some(problem.within(&compiler.source));
        compiler.out.entry_points.is_incomplete = true;
    }
    let address = root
        .get("address")
        .parse("an IP address of --lb-pool, or none", |text| {
            (text == NO_ADDRESS || text.parse::<std::net::IpAddr>().is_ok())
                .then(|| text.to_owned())
        });
    compiler.out.address = compiler.or_warn(address).flatten();
    let secret = root
        .get("defaultCertificate")
        .parse("a Secret as NAMESPACE/NAME", |text| {
            let (namespace, name) = text.split_once('/').unwrap_or((NAMESPACE, text));
            (is_name(namespace) && is_name(name)).then(|| (namespace.to_owned(), name.to_owned()))
        });
    if let Some((namespace, name)) = compiler.or_warn(secret).flatten() {
        compiler.namespace = namespace;
        compiler.default_certificate(&name);
    }
    crate::hosts::read_settings(root, compiler);
    for (key, value) in root.unread() {
        // As from ingress-nginx's ConfigMap, where it would guard every route.
        if is_restricting(&key, value.as_str().unwrap_or_default()) {
            let problem = Problem::Restriction(format!("key {key}"));
            compiler.report(problem.clone(), true);
            compiler.all_closed = Some(problem.within(&compiler.source));
        } else {
            compiler.warn(Problem::Ignored(format!("key {key}")));
        }
    }
}
