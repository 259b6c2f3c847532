//! The permissions with which the nodes of 0.1 wrote the EndpointSlices of DNS. Reconciling the default roles removes nothing.

use k8s_openapi::api::rbac::v1::{ClusterRoleBinding, Role, RoleBinding, Subject};
use sampan_api::user::well_known::KUBE_PROXY;
use sampan_apiserver::auth::ObjectSource;
use sampan_client::{Client, Error, Resource};

const GROUP: &str = "rbac.authorization.k8s.io";
const NAMESPACE: &str = "kube-system";
/// The two bindings of the first builds, whose DNS acted as the proxy.
const BINDING: &str = "sampan:dns";
/// The user of later builds, and its Role.
const DNS_USER: &str = "sampan:agent:dns";

pub(super) async fn remove(client: &Client) -> Result<(), Error> {
    edit(client, None, BINDING, strip_cluster_binding).await?;
    edit(client, Some(NAMESPACE), BINDING, strip_binding).await?;
    edit(client, Some(NAMESPACE), DNS_USER, strip_role).await
}

/// Whether [`remove`] would take a permission from this user. An object that cannot be read may hold one.
pub(super) fn apply_to(user: &str, objects: &dyn ObjectSource) -> bool {
    let stored = |resource, namespace, name| objects.object(GROUP, resource, namespace, name);
    match user {
        KUBE_PROXY => {
            stored("clusterrolebindings", "", BINDING)
                .is_some_and(|binding| would_change(&binding, strip_cluster_binding))
                || stored("rolebindings", NAMESPACE, BINDING)
                    .is_some_and(|binding| would_change(&binding, strip_binding))
        }
        DNS_USER => {
            stored("roles", NAMESPACE, DNS_USER).is_some_and(|role| would_change(&role, strip_role))
        }
        _ => false,
    }
}

fn strip_cluster_binding(binding: &mut ClusterRoleBinding) {
    remove_proxy(&mut binding.subjects);
}

fn strip_binding(binding: &mut RoleBinding) {
    remove_proxy(&mut binding.subjects);
}

fn remove_proxy(subjects: &mut Option<Vec<Subject>>) {
    if let Some(subjects) = subjects {
        subjects.retain(|subject| subject.name != KUBE_PROXY);
    }
}

fn strip_role(role: &mut Role) {
    if let Some(rules) = &mut role.rules {
        rules.retain(|rule| {
            let mut resources = rule.resources.iter().flatten();
            !resources.any(|resource| resource == "endpointslices")
        });
    }
}

fn changed<K: Clone + PartialEq>(stored: &K, change: fn(&mut K)) -> Option<K> {
    let mut object = stored.clone();
    change(&mut object);
    (object != *stored).then_some(object)
}

fn would_change<K: Resource + Clone + PartialEq>(
    stored: &bytes::Bytes,
    change: fn(&mut K),
) -> bool {
    let Ok(stored) = K::from_bytes(stored) else {
        return true;
    };
    changed(&stored, change).is_some()
}

async fn edit<K: Resource + Clone + PartialEq>(
    client: &Client,
    namespace: Option<&str>,
    name: &str,
    change: fn(&mut K),
) -> Result<(), Error> {
    let stored = client.get_opt::<K>(namespace, name).await?;
    if let Some(object) = stored.and_then(|stored| changed(&stored, change)) {
        client.update(&object).await?;
    }
    Ok(())
}
