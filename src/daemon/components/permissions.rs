//! Checks the permissions of each certificate on an agent against the default roles and the built-in authorizers.

#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use sampan_api::{Registry, UserInfo};
use sampan_apiserver::auth::bootstrap::{self, Policy};
use sampan_apiserver::auth::node::NodeAuthorizer;
use sampan_apiserver::auth::rbac::Rbac;
use sampan_apiserver::auth::union::Union;
use sampan_apiserver::auth::{ChangeHandler, ObjectChange, ObjectSource};
use sampan_apiserver::request::{Attributes, Authorizer, Decision, ResourceAttributes};
use sampan_client::node_trust::extra;
use sampan_types::keys;
use serde_json::{Value, json};

const KUBELET: &str = "system:node:own";

/// By user, beyond what every authenticated user may: `VERBS RESOURCE,... [in NAMESPACE] [named NAME]`.
///
/// Admission confines each write to the node's own objects. Not listed is what comes with other objects: a kubelet reads
/// what its Pods refer to and the ConfigMap `sampan-cluster`, the ingress the Secrets that routes name, and the backups of
/// a node with volumes the Secret `sampan-backup`.
const TABLE: &[(&str, &[&str])] = &[
    (
        KUBELET,
        &[
            "get /sampan/v1/release/*",
            "get /sampan/v1/images",
            "post /sampan/v1/updates",
            "create tokenreviews,subjectaccessreviews,localsubjectaccessreviews",
            "get,list,watch,create certificatesigningrequests",
            "create certificatesigningrequests/selfnodeclient",
            "get,list,watch services,csidrivers,runtimeclasses,clustertrustbundles",
            "get endpoints",
            "create,update,patch events,nodes",
            "get,list,watch nodes named own",
            "update,patch nodes/status,pods/status",
            "create,delete pods",
            "create pods/eviction,csinodes,resourceslices,podcertificaterequests",
            "get,update,patch,delete csinodes named own",
            "create leases in kube-node-lease",
            "get,update,patch,delete leases in kube-node-lease named own",
        ],
    ),
    (
        "system:kube-proxy",
        &[
            "list,watch services,endpoints,endpointslices,servicecidrs",
            "get,list,watch nodes",
            "create,update,patch events",
        ],
    ),
    ("sampan:agent:network", &["list,watch nodes"]),
    (
        "sampan:agent:network-policy",
        &["list,watch networkpolicies,namespaces,nodes,pods"],
    ),
    (
        "sampan:agent:dns",
        &[
            "list,watch namespaces,services,endpointslices",
            "get nodes",
            "list,watch configmaps in kube-system named sampan-dns",
            "list,watch configmaps in kube-system named sampan-dns-nodes",
        ],
    ),
    (
        "sampan:agent:local-storage",
        &[
            "list,watch persistentvolumes,persistentvolumeclaims,storageclasses",
            "create,patch events",
            "get configmaps in kube-system named sampan-local-storage",
            "get configmaps in kube-system named local-path-config",
        ],
    ),
    (
        "sampan:agent:replicated-storage",
        &["list,watch,patch replicatedvolumes", "create,patch events"],
    ),
    (
        "sampan:agent:volume-backup",
        &[
            "get persistentvolumes,persistentvolumeclaims",
            "get namespaces named kube-system",
            "get configmaps in kube-system named sampan-local-storage",
        ],
    ),
    (
        "sampan:agent:servicelb",
        &["list,watch nodes,services,endpointslices"],
    ),
    (
        "sampan:agent:ingress",
        &[
            "list,watch ingresses,ingressclasses,services,endpointslices,namespaces,customresourcedefinitions",
            "list,watch ingressroutes,ingressroutetcps,ingressrouteudps,middlewares,middlewaretcps,serverstransports,tlsoptions,tlsstores,traefikservices",
            "list,watch gatewayclasses,gateways,httproutes,grpcroutes,tlsroutes,tcproutes,udproutes,referencegrants,backendtlspolicies",
            "list,watch securitypolicies,envoyextensionpolicies,envoypatchpolicies,clienttrafficpolicies,backendtrafficpolicies",
            "list,watch authorizationpolicies,requestauthentications,authpolicies,ratelimitpolicies,trafficpolicies",
            "list,watch agentgatewaypolicies,snippetspolicies,clientsettingspolicies",
            "list,watch envoyfilters,wasmplugins,routeoptions,virtualhostoptions,accesscontrolpolicies,oidcpolicies",
            "list,watch configmaps named sampan-ingress",
            "list,watch configmaps named sampan-certificates",
            "list,watch helmchartconfigs named traefik",
            "list,watch roles named sampan:agent:ingress",
            "create,patch events",
        ],
    ),
];

const VERBS: &str = "get,list,watch,create,update,patch,delete,deletecollection,bind,escalate,impersonate,approve,sign,attest";

/// The default policies, and the Node `own`.
struct Cluster {
    policies: Vec<Policy>,
    node: Value,
}

impl ObjectSource for Cluster {
    fn object(&self, _: &str, resource: &str, _: &str, name: &str) -> Option<Bytes> {
        ((resource, name) == ("nodes", "own")).then(|| self.node.to_string().into())
    }

    fn subscribe(&self, _: &str, resource: &str, handler: ChangeHandler) {
        let of_resource = |policy: &&Policy| policy.kind.plural() == resource;
        for policy in self.policies.iter().filter(of_resource) {
            handler(&ObjectChange {
                namespace: policy.namespace.clone(),
                name: policy.name.clone(),
                old: None,
                new: Some(policy.to_object().to_string().into()),
            });
        }
    }
}

struct Probe {
    authorizer: Union,
    /// Each served resource and each that any role names, by group, with the names that roles single out.
    resources: BTreeMap<(String, String), BTreeSet<String>>,
    paths: BTreeSet<String>,
}

impl Probe {
    fn new(annotations: Value) -> Self {
        let mut policies = bootstrap::policies();
        policies.extend(bootstrap::parse(&super::policies()));
        let (mut resources, mut paths) = (BTreeMap::<_, BTreeSet<String>>::new(), BTreeSet::new());
        for row in Registry::builtin().snapshot().resources() {
            let subresources = row.subresources.iter();
            let subresources = subresources.map(|one| format!("{}/{}", row.plural, one.name));
            for resource in subresources.chain([row.plural.to_string()]) {
                resources
                    .entry((row.group().to_owned(), resource))
                    .or_default();
            }
        }
        for rule in policies.iter().flat_map(|policy| &policy.rules) {
            paths.extend(rule.non_resource_urls.clone());
            for group in &rule.api_groups {
                for resource in &rule.resources {
                    let names = resources.entry((group.clone(), resource.clone()));
                    names.or_default().extend(rule.resource_names.clone());
                }
            }
        }
        let node = json!({"metadata": {"name": "own", "annotations": annotations}});
        let source: Arc<dyn ObjectSource> = Arc::new(Cluster { policies, node });
        let authorizer = Union(vec![
            super::RepositoryAccess::follow(Arc::clone(&source)),
            NodeAuthorizer::follow(&*source, bootstrap::node_rules()),
            Rbac::follow(&*source),
        ]);
        Self {
            authorizer,
            resources,
            paths,
        }
    }

    /// One entry for each verb and resource, at the widest scopes that are allowed.
    fn allowed(&self, name: &str) -> BTreeSet<String> {
        let groups: &[&str] = if name == KUBELET {
            &["system:nodes"]
        } else {
            &[]
        };
        let mut user = UserInfo::authenticated(name, groups);
        user.extra.insert(extra::NODE.into(), vec!["own".into()]);
        let may = |verb: &str, resource: Option<ResourceAttributes<'_>>, path: &str| {
            let attributes = Attributes {
                user: &user,
                verb,
                resource,
                path,
            };
            matches!(self.authorizer.authorize(&attributes), Decision::Allow(_))
        };
        let mut found = BTreeSet::new();
        for verb in ["get", "post", "put", "patch", "delete"] {
            let paths = self.paths.iter().filter(|path| may(verb, None, path));
            found.extend(paths.map(|path| format!("{verb} {path}")));
        }
        for ((group, whole), names) in &self.resources {
            let (resource, subresource) = whole.split_once('/').unwrap_or((whole, ""));
            for verb in VERBS.split(',') {
                let mut scopes: Vec<(&str, &str)> = Vec::new();
                for namespace in ["", "kube-system", "kube-node-lease", "kube-public"] {
                    for name in ["", "own"]
                        .into_iter()
                        .chain(names.iter().map(|one| &**one))
                    {
                        let covers = |wider: &(&str, &str)| {
                            ["", namespace].contains(&wider.0) && ["", name].contains(&wider.1)
                        };
                        let attributes = ResourceAttributes {
                            group,
                            resource,
                            subresource,
                            namespace,
                            name,
                            ..ResourceAttributes::default()
                        };
                        if !scopes.iter().any(covers) && may(verb, Some(attributes), "") {
                            scopes.push((namespace, name));
                        }
                    }
                }
                let clause = |word: &str, value: &str| match value {
                    "" => String::new(),
                    value => format!(" {word} {value}"),
                };
                found.extend(scopes.iter().map(|(namespace, name)| {
                    format!(
                        "{verb} {whole}{}{}",
                        clause("in", namespace),
                        clause("named", name)
                    )
                }));
            }
        }
        found
    }
}

fn expand(lines: &[&str]) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    for line in lines {
        let words: Vec<&str> = line.split(' ').collect();
        for verb in words[0].split(',') {
            let entry = |resource| [&[verb, resource], &words[2..]].concat().join(" ");
            all.extend(words[1].split(',').map(entry));
        }
    }
    all
}

fn current_node() -> Value {
    json!({keys::BOUND_CERTIFICATES: "true", keys::DNS_ADDRESSES: "10.42.1.1:53"})
}

#[test]
fn each_certificate_on_an_agent_may_do_what_the_table_says_and_nothing_else() {
    let users = BTreeSet::from_iter(super::node_users().chain([KUBELET.to_owned()]));
    assert_eq!(users, TABLE.iter().map(|row| row.0.to_owned()).collect());
    let probe = Probe::new(current_node());
    let of_everyone = probe.allowed("somebody");
    let mut wrong = Vec::new();
    for (user, lines) in TABLE {
        let (found, listed) = (&probe.allowed(user) - &of_everyone, expand(lines));
        wrong.extend(
            (&found - &listed)
                .iter()
                .map(|one| format!("{user} may {one}")),
        );
        wrong.extend(
            (&listed - &found)
                .iter()
                .map(|one| format!("{user} may not {one}")),
        );
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn a_task_for_a_volume_opens_the_backup_repository_and_a_probe_does_not() {
    let allowed = |action: Value| {
        let task =
            json!({"created": "2026-07-01T00:00:00Z", "isBackground": false, "action": action});
        let mut annotations = current_node();
        annotations[format!("{}1f", keys::VOLUME_TASK_PREFIX)] = task.to_string().into();
        Probe::new(annotations).allowed("sampan:agent:volume-backup")
    };
    let arrival = json!({"checkArrival": {"volumes": [], "hostPaths": []}});
    assert_eq!(
        &allowed(arrival) - &allowed(json!("probe")),
        expand(&["get secrets in kube-system named sampan-backup"])
    );
}

#[test]
fn a_node_gains_nothing_by_withholding_its_reports() {
    let (current, silent) = (Probe::new(current_node()), Probe::new(json!({})));
    for (user, _) in TABLE {
        assert_eq!(silent.allowed(user), current.allowed(user), "{user}");
    }
}
