//! Derives an APIService's availability from its Service and endpoints, before it is probed. Pure.

use sampan_api::meta;
use serde_json::Value;

use super::table::Backend;
use crate::conditions::Condition;
use crate::services;

fn unavailable(reason: &'static str, message: String) -> Condition {
    ("Available", "False", reason, message)
}

pub fn passed() -> Condition {
    let message = "all checks passed".to_owned();
    ("Available", "True", "Passed", message)
}

pub fn failed(message: String) -> Condition {
    unavailable("FailedDiscoveryCheck", message)
}

/// Fails with the condition to set if the Service or its endpoints make a probe pointless.
pub fn precheck(
    backend: &Backend,
    service: Option<&Value>,
    slices: &[Value],
) -> Result<(), Condition> {
    let what = format!("service/{} in {:?}", backend.name, backend.namespace);
    let Some(service) = service else {
        let message = format!("{what} is not present");
        return Err(unavailable("ServiceNotFound", message));
    };
    if meta::text(service, &["spec", "type"]) != "ClusterIP" {
        return Ok(());
    }
    let Ok(port) = services::port_name(service, backend.port) else {
        let message = format!("{what} is not listening on port {}", backend.port);
        return Err(unavailable("ServicePortError", message));
    };
    if slices.is_empty() {
        let message = format!("cannot find endpointslices for {what}");
        return Err(unavailable("EndpointsNotFound", message));
    }
    let is_ready = |slice| !services::ready_addresses(slice, port).is_empty();
    if !slices.iter().any(is_ready) {
        let message =
            format!("endpointslices for {what} have no addresses with port name {port:?}");
        return Err(unavailable("MissingEndpoints", message));
    }
    Ok(())
}

/// The URL for messages. It uses the cluster IP, as an administrator would to test it.
pub fn shown_url(backend: &Backend, service: Option<&Value>, path: &str) -> String {
    let address = service.map_or("", |service| meta::text(service, &["spec", "clusterIP"]));
    let host = match address {
        "" | "None" => crate::url::service_host(&backend.namespace, &backend.name),
        address if address.contains(':') => format!("[{address}]"),
        address => address.to_owned(),
    };
    format!("https://{host}:{}{path}", backend.port)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn reasons() {
        let backend = Backend {
            namespace: "n".to_owned(),
            name: "s".to_owned(),
            port: 443,
            authorities: String::new(),
            unchecked: true,
        };
        let service = |port: u16| json!({"spec": {"type": "ClusterIP", "clusterIP": "10.43.0.9", "ports": [{"name": "https", "port": port}]}});
        let slice = |ready: bool| {
            json!({"ports": [{"name": "https", "port": 8443}],
            "endpoints": [{"addresses": ["10.42.0.2"], "conditions": {"ready": ready}}]})
        };
        let check = |service: Option<&Value>, slices: &[Value]| {
            let found = precheck(&backend, service, slices);
            found.err().map(|(_, _, reason, message)| (reason, message))
        };
        let why = |reason, message: &str| Some((reason, message.to_owned()));
        assert_eq!(
            check(None, &[]),
            why("ServiceNotFound", "service/s in \"n\" is not present")
        );
        assert_eq!(
            check(Some(&service(80)), &[]),
            why(
                "ServicePortError",
                "service/s in \"n\" is not listening on port 443"
            )
        );
        assert_eq!(
            check(Some(&service(443)), &[]),
            why(
                "EndpointsNotFound",
                "cannot find endpointslices for service/s in \"n\""
            )
        );
        assert_eq!(
            check(Some(&service(443)), &[slice(false)]),
            why(
                "MissingEndpoints",
                "endpointslices for service/s in \"n\" have no addresses with port name \"https\""
            )
        );
        assert_eq!(check(Some(&service(443)), &[slice(true)]), None);
        let external = json!({"spec": {"type": "ExternalName"}});
        assert_eq!(check(Some(&external), &[]), None);
        let path = "/apis/g/v1";
        assert_eq!(
            shown_url(&backend, Some(&service(443)), path),
            "https://10.43.0.9:443/apis/g/v1"
        );
        assert_eq!(
            shown_url(&backend, Some(&external), path),
            "https://s.n.svc:443/apis/g/v1"
        );
    }
}
