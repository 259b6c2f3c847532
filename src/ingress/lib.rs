//! The Ingress controller and its reverse proxy.
//!
//! [`node`] runs on every node: it compiles Ingresses into a routing table and serves ports 80 and 443. [`controller`] runs
//! once in the cluster: it writes the Ingresses' status and grants the nodes exactly the Secrets that Ingresses name.
//!
//! A request passes `listener` → `forward` (`routes`, `auth`, `headers`) → `upstream`.

mod annotations;
mod auth;
mod body;
pub mod class;
mod compile;
pub mod controller;
mod forward;
mod headers;
mod listener;
pub mod metrics;
pub mod node;
mod routes;
mod secrets;
#[cfg(test)]
mod tests;
mod tls;
mod upstream;

/// On a Node: the ports that its proxy listens on, separated by commas. Absent while there is no Ingress to serve.
pub const PORTS_ANNOTATION: &str = "sampan.io/ingress-ports";
/// The user of the nodes' proxies, and the name of the Roles and RoleBindings that let it read Secrets.
pub const NODE_USER: &str = "sampan:agent:ingress";

fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex
        .lock()
        .unwrap_or_else(std::sync::PoisonError::into_inner)
}
