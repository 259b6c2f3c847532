//! What a container's log says about its trouble, checked against the cluster's objects.

use sampan_message::{Untrusted, command};
use sampan_reasons::checks::UPSTREAM_DNS;
use sampan_types::app::project_of;
use sampan_types::keys;
use serde_json::Value;

use super::{crun, dns, mounts, node, policy, rbac, service, suspects};
use crate::foreign::{self, Origin, Sign};
use crate::json::{Json, join, plain};
use crate::kind::Kind;
use crate::reader::{Outcome, Reader};
use crate::report::{Finding, Layer};
use crate::text::{Text, offer, own, pod_title, private, text};

const MAX_QUOTED_CHARS: usize = 240;
/// The words in a variable's name are no longer.
const MAX_NAME_PART: usize = 14;

pub(super) fn quoted(line: &str) -> Text {
    let start: String = line.trim().chars().take(MAX_QUOTED_CHARS).collect();
    private(&format!("\"{start}\""))
}

/// A clause that ends with the line, for a cause that reads well without it. `lead` starts with a separator.
pub(super) fn quoting(lead: &str, line: &str) -> Text {
    private(&format!("{lead} {}", quoted(line).words()))
}

/// An error whose end may hold a Secret's value, which becomes private: a CSI driver's words, or an expanded `subPathExpr`.
pub(super) fn shielded(error: &str) -> Text {
    let Some(start) = [" desc = ", " SubPath `"]
        .iter()
        .filter_map(|mark| error.find(mark))
        .min()
    else {
        return error.into();
    };
    let known = foreign::recognize(Origin::Mount, error).map(|(_, why)| format!(": {why}"));
    text!(
        "{} {}{}",
        &error[..start],
        private(&error[start + 1..]),
        known.unwrap_or_default()
    )
}

pub(super) fn sign(line: &str) -> Option<Sign> {
    foreign::recognize(Origin::Container, line).map(|(sign, _)| sign)
}

/// Refines a finding about a container with the last line that is recognized. A cause elsewhere replaces it.
pub(super) fn explain(
    reader: &Reader<'_>,
    pod: &Value,
    container: &Value,
    lines: &[&str],
    mut finding: Finding,
) -> Finding {
    if let Some(clause) = crun::in_log(pod, lines) {
        finding.listing.is_symptom = false;
        finding.cause += &clause;
        return finding;
    }
    let mut recognized = lines
        .iter()
        .rev()
        .filter_map(|line| Some((*line, foreign::recognize(Origin::Container, line)?)));
    let Some((line, (sign, explanation))) = recognized.next() else {
        // A program that only fails a probe may go on with a default.
        let variable = missing_variable(container, lines).filter(|_| finding.layer != Layer::Probe);
        let hint = variable.map(|name| format!("; its log asks for the variable {name}"));
        let kind = || foreign::failure_in(lines).map(|kind| format!("; its log reports {kind}"));
        finding.listing.is_symptom = hint.is_none();
        finding.cause.extend(hint.or_else(kind));
        return suspects::add(reader, pod, container, lines, false, finding);
    };
    let log = LogLine::new(reader, pod, container, line);
    let root = match sign {
        Sign::NameNotResolved => log.broken_dns(),
        Sign::CannotConnect => log.broken_dependency().or_else(|| log.broken_dns()),
        _ => None,
    };
    if let Some(mut root) = root {
        // The owner may have stopped the dependency, but not this container.
        root.listing.is_intended = false;
        return root
            .with(finding.cause)
            .with(format!("log of Pod {}: {line}", pod.name()));
    }
    let detail = match sign {
        Sign::Forbidden => {
            let account = pod["spec"]["serviceAccountName"]
                .as_str()
                .unwrap_or("default");
            let namespace = pod.namespace();
            finding.layer = Layer::Config;
            finding.next = command!(
                "kubectl auth can-i --list --as=system:serviceaccount:{}:{} -n {}",
                namespace,
                account,
                namespace
            );
            let remedy = rbac::near_miss(reader, (namespace, account), line).unwrap_or_else(|| {
                format!("bind a Role or ClusterRole that allows it to the ServiceAccount {account}")
            });
            Some(remedy.into())
        }
        Sign::WrongArchitecture => log.node().map(|node| {
            text!(
                "node {} is {}, and the image is {}",
                node.name(),
                node.text("status.nodeInfo.architecture"),
                container.text("image")
            )
        }),
        Sign::PrivilegedPort => {
            Some("use a higher port, or add the capability NET_BIND_SERVICE".into())
        }
        Sign::PermissionDenied => Some(log.permissions()),
        Sign::ReadOnly => log.read_only().map(Text::from),
        Sign::NoSpace => log
            .mount()
            .map(|(mount, _)| text!("that path is on volume {}", mount.text("name"))),
        Sign::NameNotResolved => log.unresolved(),
        Sign::CannotConnect => log.unreachable().map(Text::from),
        _ => None,
    };
    finding.listing.is_symptom = false;
    finding.cause += &text!("; {explanation}{}", quoting(":", line));
    finding
        .cause
        .extend(detail.map(|detail| text!("; {}", detail)));
    if sign == Sign::CannotConnect || line.to_lowercase().contains("certificate") {
        finding
            .cause
            .extend(dns::search_wildcard(reader, pod).map(|text| format!("; {text}")));
    }
    // These say what fails, but not which setting is wrong.
    let is_open = matches!(
        sign,
        Sign::Credentials | Sign::NameNotResolved | Sign::CannotConnect
    );
    suspects::add(reader, pod, container, lines, !is_open, finding)
}

/// A client that logs nothing: the Services in its variables and arguments, if they are written with a port.
pub(super) fn blocked_dependency(reader: &Reader<'_>, pod: &Value) -> Outcome {
    let containers = pod
        .list("spec.containers")
        .iter()
        .filter(|_| reader.subject.is_some() && !super::pod::is_finished(pod));
    let mut clients = containers.filter(|container| {
        settings(container).any(|text| endpoints(&text).any(|(_, port)| port.is_some()))
    });
    Ok(clients.find_map(|container| {
        let named = LogLine::new(reader, pod, container, "")
            .services()
            .into_iter();
        named
            .filter(|(service, host, _)| {
                host.contains('.') || service.namespace() == pod.namespace()
            })
            .find_map(|(service, _, port)| {
                let port = port?;
                policy::client_blocked(
                    reader,
                    pod,
                    &service::narrowed(service, |one| one["port"] == port),
                )
                .ok()?
            })
    }))
}

/// With hostNetwork, the default dnsPolicy takes the node's resolvers, which know no Services.
pub(super) fn bypassed_dns(reader: &Reader<'_>, pod: &Value) -> Outcome {
    let is_bypassed = pod.at("spec.hostNetwork") == true
        && ["", "ClusterFirst"].contains(&pod.text("spec.dnsPolicy"));
    if !is_bypassed || reader.subject.is_none() || super::pod::is_finished(pod) {
        return Ok(None);
    }
    let why = text!(
        "{} has hostNetwork without dnsPolicy: ClusterFirstWithHostNet, so it cannot resolve",
        pod_title(pod.name())
    );
    reader.note(text!("{} the names of Services", why));
    for container in pod.list("spec.containers") {
        let log = LogLine::new(reader, pod, container, "");
        for (service, host, port) in log.services() {
            if host.contains(".svc") && !pod.has("spec.hostAliases") {
                let finding = Finding::about(Layer::Dns, text!("{} {host}", why), Kind::Pod, pod);
                return Ok(Some(finding.with(format!(
                    "the variables or arguments of container {} name that Service",
                    container.text("name")
                ))));
            }
            // The LAN may know a short name too.
            if port.is_some() && host.starts_with(service.name()) {
                reader.doubt(text!("{} {host} as a Service", why));
            }
        }
    }
    Ok(None)
}

/// Whether the variables or arguments of a Pod name a Service, in a way that resolves there.
pub(super) fn names_service(pod: &Value, service: &Value) -> bool {
    let is_named = |host: &str| match Vec::from_iter(host.split('.'))[..] {
        [name] => name == service.name() && pod.namespace() == service.namespace(),
        [name, namespace] | [name, namespace, "svc", ..] => {
            name == service.name() && namespace == service.namespace()
        }
        _ => host == service.text("spec.clusterIP"),
    };
    let mut texts = super::container::specs(pod).flat_map(settings);
    texts.any(|text| endpoints(&text).any(|(host, _)| is_named(host)))
}

/// The variable that a log calls missing. Its name may leave the cluster, so it must look like one, and be no value.
fn missing_variable<'l>(container: &Value, lines: &[&'l str]) -> Option<&'l str> {
    let is_name = |word: &&str| {
        let is_part = |part: &str| {
            let letters = part.trim_end_matches(|c: char| c.is_ascii_digit());
            (1..=MAX_NAME_PART).contains(&letters.len())
                && letters.bytes().all(|byte| byte.is_ascii_uppercase())
        };
        word.contains('_')
            && word.split('_').all(is_part)
            && !settings(container).any(|text| text == *word)
    };
    let mut complaints = lines
        .iter()
        .rev()
        .filter(|line| foreign::recognize(Origin::MissingVariable, line).is_some());
    complaints.find_map(|line| {
        // What follows `=` is a value.
        let names = line
            .split_whitespace()
            .filter_map(|word| word.split('=').next());
        names
            .flat_map(|word| word.split(|c: char| !c.is_ascii_alphanumeric() && c != '_'))
            .find(is_name)
    })
}

/// The values of a container's variables, then its arguments.
fn settings(container: &Value) -> impl Iterator<Item = String> {
    let variables = container.list("env").iter();
    let values = variables.map(|variable| variable.text("value").to_owned());
    let arguments = ["command", "args"].map(|key| container.list(key));
    values.chain(arguments.into_iter().flatten().map(plain))
}

struct LogLine<'r, 'a> {
    reader: &'r Reader<'a>,
    pod: &'r Value,
    container: &'r Value,
    line: &'r str,
}

/// The words of a text that could be `HOST` or `HOST:PORT`.
pub(super) fn endpoints(text: &str) -> impl Iterator<Item = (&str, Option<i64>)> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"-._:".contains(c));
    words.map(|word| {
        let mut parts = word.split(':');
        (
            parts.next().unwrap_or(word).trim_end_matches('.'),
            parts.next().and_then(|port| port.parse().ok()),
        )
    })
}

impl<'r, 'a> LogLine<'r, 'a> {
    fn new(reader: &'r Reader<'a>, pod: &'r Value, container: &'r Value, line: &'r str) -> Self {
        Self {
            reader,
            pod,
            container,
            line,
        }
    }

    fn node(&self) -> Option<&'a Value> {
        self.reader
            .find(Kind::Node, "", self.pod.text("spec.nodeName"))
    }

    /// The mount that the line names, or else the only one that could be meant, with its volume.
    fn mount(&self) -> Option<(&Value, &Value)> {
        let all = mounts::mounts(self.pod, self.container);
        let path = |mount: &'r Value| mount.text("mountPath").trim_end_matches('/');
        let named = all
            .iter()
            .filter(|(mount, _)| self.line.contains(path(mount)));
        let only = all
            .first()
            .filter(|_| all.len() == 1 && !self.line.contains('/'));
        let longest = named.max_by_key(|(mount, _)| path(mount).len());
        longest.or(only).copied()
    }

    fn permissions(&self) -> Text {
        let users = [self.container, &self.pod["spec"]]
            .map(|one| one.at("securityContext.runAsUser").as_i64());
        let user = users[0]
            .or(users[1])
            .map_or_else(|| "the image's user".to_owned(), |id| format!("user {id}"));
        let mut dropped = self
            .container
            .list("securityContext.capabilities.drop")
            .iter();
        let user = match dropped.any(|one| one == "ALL") {
            true => format!(
                "{user} (with all capabilities dropped, so even root cannot chown or switch users)"
            ),
            false => user,
        };
        let Some((mount, volume)) = self.mount() else {
            return text!("it runs as {user}");
        };
        if let Some(advice) = self.compose_permissions(mount, volume, &user, users[0].or(users[1]))
        {
            return advice;
        }
        let remedy = if volume.has("configMap") || volume.has("secret") {
            "its files belong to root and have the volume's defaultMode, which must be 0755 for a script"
        } else if volume.has("nfs") {
            "the NFS server decides, and maps root to nobody unless the export has no_root_squash"
        } else if volume.has("hostPath") {
            "fsGroup does not apply to a hostPath, so change the directory's owner on the node"
        } else if self.pod.has("spec.securityContext.fsGroup") {
            "change the owner of its files"
        } else {
            "set securityContext.fsGroup, or change the owner of its files"
        };
        text!(
            "volume {} at {} is not accessible to {user}: {remedy}",
            mount.text("name"),
            mount.text("mountPath")
        )
    }

    /// The same in the words of a Compose file, which has neither claims nor `fsGroup`.
    fn compose_permissions(
        &self,
        mount: &Value,
        volume: &Value,
        user: &str,
        id: Option<i64>,
    ) -> Option<Text> {
        project_of(self.pod)?;
        let service = self.pod["metadata"]["labels"][keys::COMPOSE_SERVICE].as_str()?;
        let source = match volume["persistentVolumeClaim"]["claimName"].as_str() {
            Some(claim) => self
                .reader
                .find(Kind::PersistentVolumeClaim, self.pod.namespace(), claim)?
                .annotation(keys::COMPOSE_SOURCE)?,
            None => volume["hostPath"]["path"].as_str()?,
        };
        let source = Untrusted::new(source);
        let mut statuses = self.pod.list("status.containerStatuses").iter();
        let status = statuses.find(|status| status["name"] == self.container["name"]);
        let id = id.or_else(|| status?.at("user.linux.uid").as_i64());
        let path = mount.text("mountPath");
        // A read-only mount or one of the system, such as /etc, is not the app's to own. Without capabilities, chown fails.
        if volume.has("hostPath")
            || mount["readOnly"] == true
            || self.container.has("securityContext.capabilities.drop")
        {
            return Some(text!(
                "{user} has no access to {source}: allow it there, or set {} for service {service}",
                own("`user:`")
            ));
        }
        // Through the service, this reaches the right files also in a volume that is replicated.
        let project = self.reader.project(self.pod.namespace());
        let chown = command!(
            "sudo sampan compose run --no-deps -u 0 --entrypoint chown {} -R",
            service
        );
        let chown = chown.in_project(project.clone());
        let command = match id {
            Some(id) => command!(chown; "{} {}", id, path),
            // Older runtimes do not report the image's user, but a container of the service can.
            None => {
                let id = command!(
                    "sudo sampan compose run -T --no-deps --entrypoint id {} -u)",
                    service
                );
                command!(chown.then(" $(", id.in_project(project)); "{}", path)
            }
        };
        Some(text!(
            "{user} cannot write to {source}. Run {}",
            offer(command)
        ))
    }

    fn read_only(&self) -> Option<String> {
        let Some((mount, volume)) = self.mount() else {
            let is_set = self.container.at("securityContext.readOnlyRootFilesystem") == true;
            return is_set
                .then(|| "readOnlyRootFilesystem is set, so mount an emptyDir there".to_owned());
        };
        let is_projected = ["configMap", "secret", "projected"]
            .iter()
            .any(|kind| volume.has(kind));
        let why = if is_projected {
            ", as every ConfigMap and Secret is"
        } else {
            ""
        };
        Some(format!(
            "volume {} is mounted read-only{why}",
            mount.text("name")
        ))
    }

    /// The Services that the line names, then those in the container's arguments and environment, each with the host and
    /// port as written. Those of the Pod's own namespace come first.
    fn services(&self) -> Vec<(&'a Value, String, Option<i64>)> {
        let texts: Vec<String> = [self.line.to_owned()]
            .into_iter()
            .chain(settings(self.container))
            .collect();
        let is_own = |one: &Value| one.namespace() == self.pod.namespace();
        let mut all = self
            .reader
            .list_detail(Kind::Service, "")
            .iter()
            .collect::<Vec<_>>();
        all.retain(|one| !service::selects_pod(one, self.pod) && !service::is_built_in(one));
        all.sort_by_key(|one| !is_own(one));
        let named = texts
            .iter()
            .flat_map(|text| endpoints(text))
            .filter(|(host, _)| !host.is_empty())
            .filter_map(|(host, port)| {
                let labels: Vec<&str> = host.split('.').collect();
                let has_name = |one: &Value| {
                    labels[0] == one.name() && labels.get(2).is_none_or(|label| *label == "svc")
                };
                let exact = all.iter().find(|one| {
                    one.text("spec.clusterIP") == host
                        || (has_name(one) && labels.get(1) == Some(&one.namespace()))
                });
                Some((
                    *exact.or_else(|| all.iter().find(|one| has_name(one)))?,
                    host.to_owned(),
                    port,
                ))
            });
        named.collect()
    }

    /// A Pod that has ended was subject to the same rules while it ran.
    fn as_running(&self) -> Value {
        let mut pod = self.pod.clone();
        pod["status"]["phase"] = "Running".into();
        pod
    }

    fn broken_dns(&self) -> Option<Finding> {
        let pod = self.as_running();
        let denied = policy::dns_denied(self.reader, &pod).ok().flatten();
        denied.or_else(|| dns::for_pod(self.reader, &pod).ok().flatten())
    }

    /// `POD.SERVICE` resolves only if the Pod has that subdomain.
    fn wrong_subdomain(&self) -> Option<Text> {
        endpoints(self.line).find_map(|(host, _)| {
            let mut labels = host.split('.');
            let (name, service) = (labels.next()?, labels.next()?);
            let mut pods = self.reader.list_detail(Kind::Pod, self.pod.namespace()).iter();
            let actual = pods.find(|one| one.name() == name)?.text("spec.subdomain");
            let mut services = self.reader.list_detail(Kind::Service, self.pod.namespace()).iter();
            let is_service = service != self.pod.namespace() && services.any(|one| one.name() == service);
            (is_service && actual != service).then(|| text!("the subdomain of {}, which a StatefulSet takes from its serviceName, is {actual:?} and not {service:?}", pod_title(name)))
        })
    }

    fn unresolved(&self) -> Option<Text> {
        if let Some(detail) = self.wrong_subdomain() {
            return Some(detail);
        }
        let services = self.services();
        if !dns::is_used_by(&self.as_running()) {
            // The name may be in a file of the application, where we cannot see it.
            let condition = match services.is_empty() {
                true => "if that is a Service's name: ",
                false => "",
            };
            return Some(text!(
                "{condition}its dnsPolicy bypasses cluster DNS; with hostNetwork it must be ClusterFirstWithHostNet"
            ));
        }
        let Some((service, host, _)) = services.first() else {
            let mut results = self.node().into_iter().flat_map(node::check_results);
            let upstream = results.find(|one| one.check == UPSTREAM_DNS).map(|one| {
                format!(
                    ", and the node reports about its upstream DNS: {}",
                    one.message
                )
            });
            return Some(text!(
                "no existing Service is named in its log or in the container's settings{}",
                upstream.unwrap_or_default()
            ));
        };
        let (name, namespace) = (service.name(), service.namespace());
        let written = host.split('.').nth(1).unwrap_or(self.pod.namespace());
        match written == namespace {
            true => (service.text("spec.clusterIP") == "None").then(|| {
                text!("the headless Service {name} resolves only while it has a ready Pod")
            }),
            false => Some(text!(
                "Service {name} is in namespace {namespace}, so its name is {name}.{namespace}"
            )),
        }
    }

    fn broken_dependency(&self) -> Option<Finding> {
        let (service, host, port) = self.services().into_iter().next()?;
        if !host.contains('.') && service.namespace() != self.pod.namespace() {
            return None;
        }
        let ports = service.list("spec.ports");
        let is_proxied = !["", "None"].contains(&service.text("spec.clusterIP"));
        if let Some(port) =
            port.filter(|port| is_proxied && ports.iter().all(|one| one["port"] != *port))
        {
            let offered = join(ports.iter().map(|one| one.int("port")));
            let cause = text!(
                "{} connects to port {port} of Service {}, which has only port {offered}",
                pod_title(self.pod.name()),
                service.name()
            );
            return Some(Finding::about(
                Layer::Service,
                cause,
                Kind::Service,
                service,
            ));
        }
        let service = service::narrowed(service, |one| port.is_none_or(|port| one["port"] == port));
        let broken = self.reader.nested(|| {
            self.reader
                .follow(Kind::Service, service::BACKENDS, &service)
        });
        broken.or_else(|| policy::client_blocked(self.reader, self.pod, &service).ok()?)
    }

    fn unreachable(&self) -> Option<String> {
        if endpoints(self.line).any(|(host, _)| ["localhost", "127.0.0.1"].contains(&host)) {
            return Some("localhost is the Pod itself, and other Pods are reached by the name of their Service".to_owned());
        }
        let policies = policy::egress_policies(self.reader, self.pod)?;
        Some(format!("NetworkPolicy {policies} restricts its egress"))
    }
}
