//! Real requests to the addresses that the cluster publishes, and what their results mean.

use std::net::{IpAddr, SocketAddr};

use sampan_reasons::api_server::ProxyFailure;
use serde::Deserialize as _;
use serde_json::Value;

use super::routes::{self, Route};
use super::source_ranges::SourceRanges;
use super::{certificates, container, load_balancer, node, pod, service};
use crate::facts::{Failure, Query};
use crate::foreign::{self, Origin, Sign};
use crate::json::{Json, join};
use crate::kind::Kind;
use crate::probe::{Exchange, Probe, Reply, Response};
use crate::problems::INGRESS_PORTS_CHECK;
use crate::reader::{MissingFact, Need, Outcome, Reader};
use crate::report::{Finding, Layer};
use crate::text::{Text, pod_title, private, text, title};
use crate::url::Url;

const MAX_ROUTES: usize = 8;
const MAX_ADDRESSES: usize = 4;
const MAX_REDIRECTS: usize = 8;

/// The requests for one route of one object.
pub(super) struct Trial<'r, 'a> {
    pub(super) reader: &'r Reader<'a>,
    pub(super) kind: Kind,
    pub(super) object: &'r Value,
    pub(super) route: &'r Route,
}

/// The first finding. Every outcome is evaluated, so that all requests are sent at once.
pub(super) fn first_finding(outcomes: impl Iterator<Item = Outcome>) -> Outcome {
    let outcomes: Vec<Outcome> = outcomes.collect();
    let is_complete = outcomes.iter().all(Result::is_ok);
    match outcomes.into_iter().flatten().flatten().next() {
        None if !is_complete => Err(MissingFact),
        found => Ok(found),
    }
}

pub(super) fn of_routes(reader: &Reader<'_>, kind: Kind, object: &Value) -> Outcome {
    let mut all = routes::of(reader, kind, object)?;
    // No request is sure to reach a default backend beside other routes.
    if all.len() > 1 {
        all.retain(|route| !route.is_fallback);
    }
    send(reader, kind, object, &all)
}

pub(super) fn send(reader: &Reader<'_>, kind: Kind, object: &Value, all: &[Route]) -> Outcome {
    let name = object.name();
    // The nodes decide which addresses are tried.
    reader.fact(&Query::List(Kind::Node, String::new()), Need::Detail)?;
    if all.is_empty() || all.iter().any(|route| route.addresses.is_empty()) {
        reader.mark_unchecked(format!(
            "a request to {kind} {name} (no IP address or route is known for it)"
        ));
    }
    let addresses: Vec<IpAddr> = all
        .iter()
        .flat_map(|route| route.addresses.clone())
        .collect();
    if kind != Kind::Service
        && let Some(finding) = load_balancer::dead_route_address(reader, &addresses)?
    {
        return Ok(Some(finding));
    }
    if kind != Kind::Service && reader.has_target() {
        // A request from the node itself does not pass its firewall.
        for one in reader.list_detail(Kind::Node, "") {
            node::doubt_by_checks(reader, one, &[INGRESS_PORTS_CHECK]);
        }
    }
    if all.len() > MAX_ROUTES {
        reader.mark_unchecked(format!(
            "requests to all but the first {MAX_ROUTES} routes of {kind} {name}"
        ));
    }
    first_finding(all.iter().take(MAX_ROUTES).flat_map(|route| {
        let mut addresses = route.addresses.clone();
        // The address that the browser uses, if it is one of them.
        let typed = reader
            .url
            .map(|url| super::url::resolved(reader, url).unwrap_or_default());
        if let Some(typed) = typed.filter(|typed| addresses.iter().any(|one| typed.contains(one))) {
            addresses.retain(|one| typed.contains(one));
        } else {
            addresses.retain(|address| {
                node_at(reader, *address).is_none_or(|node| node::is_near(reader, node))
            });
        }
        if addresses.is_empty() && !route.addresses.is_empty() {
            reader.mark_unchecked(format!("a request to {kind} {name} at another site"));
        }
        addresses
            .into_iter()
            .take(MAX_ADDRESSES)
            .map(move |address| {
                let url = reader.url.cloned().unwrap_or_else(|| route.url(address));
                Trial {
                    reader,
                    kind,
                    object,
                    route,
                }
                .visit(address, url)
            })
    }))
}

/// The node with an address. Sites may share a private one, which then leads to the node that is near.
fn node_at<'a>(reader: &Reader<'a>, address: IpAddr) -> Option<&'a Value> {
    let nodes = reader.list_detail(Kind::Node, "").iter();
    let owners = nodes.filter(|node| {
        routes::parse_addresses(node.list("status.addresses"), "address").contains(&address)
    });
    owners.max_by_key(|node| node::is_near(reader, node))
}

pub(super) fn node_addresses(reader: &Reader<'_>) -> Vec<IpAddr> {
    let nodes = reader.list_detail(Kind::Node, "").iter();
    routes::parse_addresses(
        nodes.flat_map(|node| node.list("status.addresses")),
        "address",
    )
}

/// A forged status must not direct requests at this machine or at a cloud's metadata service.
pub fn is_remote(address: IpAddr) -> bool {
    let is_link_local = match address.to_canonical() {
        IpAddr::V4(address) => address.is_link_local() || address.is_broadcast(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    let address = address.to_canonical();
    !(is_link_local || address.is_loopback() || address.is_unspecified() || address.is_multicast())
}

impl Trial<'_, '_> {
    fn title(&self) -> Text {
        title(self.kind, self.object.name())
    }

    /// A Service or a Pod is reached without a proxy in between.
    fn is_direct(&self) -> bool {
        [Kind::Service, Kind::Pod].contains(&self.kind)
    }

    fn finding(&self, cause: impl Into<Text>) -> Finding {
        let layer = if self.is_direct() {
            Layer::Service
        } else {
            Layer::Ingress
        };
        Finding::about(layer, cause, self.kind, self.object)
    }

    /// Follows redirects only on the same host and the same address.
    pub(super) fn visit(&self, address: IpAddr, mut url: Url) -> Outcome {
        let reader = self.reader;
        if !is_remote(address) {
            return Err(reader.mark_unchecked(format!("a request to the local address {address}")));
        }
        if reader.url.is_none()
            && !self.is_direct()
            && let Some((_, pod, _)) = self.backend()?
            && pod::no_path_to_site(reader, pod).is_some()
        {
            return Err(reader.mark_unchecked(format!("{url}, whose Pod is at another site")));
        }

        let (mut visited, mut has_state) = (Vec::new(), false);
        loop {
            let probe = Probe {
                address,
                url: url.clone(),
                is_http: self.route.is_http,
            };
            let fact = reader.read(Query::Probe(probe), Need::Required)?;
            let exchange = Exchange::deserialize(fact)
                .map_err(|_| reader.mark_unchecked(format!("a request for {url}")))?;
            let via = SocketAddr::new(address, url.port);
            let evidence = match &exchange.reply {
                Reply::Response(response) => {
                    let status = response.status.to_string();
                    let body = response
                        .body
                        .trim_start_matches(status.as_str())
                        .trim_start_matches([':', ' ']);
                    format!("GET {url} at {via}: {status} {body}")
                }
                Reply::Connected => format!("{via} accepts connections"),
                _ => format!("tried {via} from this machine"),
            };
            let judged = self.judge(&url, via, &exchange)?;
            if let Some(mut finding) = judged {
                finding.evidence.insert(0, evidence.into());
                return Ok(Some(finding));
            }
            reader.note(evidence);
            let Reply::Response(
                response @ Response {
                    status: 300..400,
                    location: Some(location),
                    ..
                },
            ) = &exchange.reply
            else {
                return self.beyond_this_node(address, &exchange);
            };
            has_state |= response.sets_cookie || location.contains('?');
            let next = url
                .join(location)
                .filter(|next| !self.route.is_forwarded || next.port == url.port);
            let Some(next) = next else {
                return Err(reader.mark_unchecked(format!("the redirect of {url}")));
            };
            let is_same_listener =
                next.port == url.port || (!self.is_direct() && [80, 443].contains(&next.port));
            if next.host != url.host || !is_same_listener {
                return match self.leaks_internal_address(&url, &next) {
                    Some(finding) => Ok(Some(finding)),
                    None => self.beyond_this_node(address, &exchange),
                };
            }
            visited.push(url);
            if visited.contains(&next) || visited.len() > MAX_REDIRECTS {
                return match has_state {
                    true => Err(reader.mark_unchecked(format!(
                        "the redirects of {next}, which depend on a cookie or query"
                    ))),
                    false => Ok(Some(self.redirect_loop(&visited, &next))),
                };
            }
            url = next;
        }
    }

    fn redirect_loop(&self, visited: &[Url], next: &Url) -> Finding {
        let is_from_pod = self
            .root_status()
            .is_some_and(|status| (300..400).contains(&status));
        let hint = match next.is_tls {
            true if is_from_pod && !self.is_direct() => {
                "the ingress ends TLS and speaks plain HTTP to the application, which itself redirects that to HTTPS; turn its redirect off, make it trust X-Forwarded-Proto, or route to its HTTPS port"
            }
            true => {
                "a redirect to HTTPS also applies to HTTPS, or the application redirects because it gets plain HTTP from the ingress and ignores X-Forwarded-Proto"
            }
            false => "check its redirects and rewrites, and the application's base URL",
        };
        let chain: Vec<String> = visited.iter().chain([next]).map(Url::to_string).collect();
        let cause = text!("{} is in a redirect loop at {next}: {hint}", self.title());
        self.finding(cause)
            .with(format!("redirects: {}", chain.join(" → ")))
    }

    fn leaks_internal_address(&self, url: &Url, next: &Url) -> Option<Finding> {
        let backend = self.backend().ok().flatten();
        let is_backend = backend.is_some_and(|(service, pod, port)| {
            [service.name(), pod.name(), pod.text("status.podIP")].contains(&next.host.as_str())
                || (next.host == url.host && i64::from(next.port) == port)
        });
        let is_internal = next.host == "localhost"
            || next.address().is_some_and(|address| !is_remote(address))
            || next.host.ends_with(".svc")
            || next.host.ends_with(".cluster.local");
        if !is_backend && !is_internal {
            self.reader
                .note(format!("{url} redirects to {next}, which was not followed"));
            return None;
        }
        let cause = format!(
            "{url} redirects to {next}, which a browser cannot reach: set the application's external URL"
        );
        Some(self.finding(cause).with(format!("Location: {next}")))
    }

    fn is_on_node(&self, exchange: &Exchange) -> bool {
        let is_node = |source| node_addresses(self.reader).contains(&source);
        self.reader.facts.local.is_some() || exchange.source.is_some_and(is_node)
    }

    /// A node serves a pool address itself, whether or not the rest of the network can reach it.
    fn beyond_this_node(&self, address: IpAddr, exchange: &Exchange) -> Outcome {
        let nodes = node_addresses(self.reader);
        if nodes.is_empty() || nodes.contains(&address) || !self.is_on_node(exchange) {
            return Ok(None);
        }
        if exchange.is_routed && service::is_pool_address(self.reader, address) {
            let cause = text!(
                "The address {address} of {} is outside of the nodes' network, so other machines reach it only if their router has a route for it: choose --lb-pool from the LAN's subnet",
                self.title()
            );
            return Ok(Some(
                Finding::new(Layer::Service, cause, "ip route   # on a node")
                    .with(format!("addresses of the nodes: {}", join(nodes))),
            ));
        }
        Err(self.reader.mark_unchecked(format!(
            "whether other machines reach {address} (a node serves it locally)"
        )))
    }

    fn judge(&self, url: &Url, via: SocketAddr, exchange: &Exchange) -> Outcome {
        let title = self.title();
        let cause = match &exchange.reply {
            _ if let Some(why) = self.withheld_secrets(via, exchange) => {
                if self.reader.url.is_none() {
                    return Err(self
                        .reader
                        .mark_unchecked(format!("{url} at {via} ({why})")));
                }
                text!("{} is not served at {via}: {why}", title)
            }
            Reply::Refused => return self.unreachable(via, exchange, "the connection is refused"),
            Reply::Unreachable(why) => return self.unreachable(via, exchange, why),
            Reply::TlsFailed(why) if self.is_direct() => {
                text!("{} does not speak TLS at {via}; try http:// ({why})", title)
            }
            Reply::TlsFailed(why) => text!(
                "The TLS handshake for {} of {} fails at {via}: {why}",
                url.host,
                title
            ),
            Reply::Silent(seconds) => text!(
                "{} accepts the connection for {url}, but its backend does not respond within {seconds} s",
                title
            ),
            Reply::NotHttp if url.is_tls && self.reader.url.is_none() => {
                return Err(self.reader.mark_unchecked(format!(
                    "the response for {url} (it may need a client certificate)"
                )));
            }
            Reply::NotHttp => text!(
                "{} does not speak plain HTTP at {via}: it expects TLS or another protocol",
                title
            ),
            Reply::Connected | Reply::Response(_) => {
                // A broken backend comes first: a browser can click through a warning.
                let status = match &exchange.reply {
                    Reply::Response(response) => self.error_status(url, exchange, response),
                    _ => Ok(None),
                };
                // Nothing says by which name the clients of a Service or of a route for any host know it.
                let is_named = self.reader.url.is_some() || !self.route.host.is_empty();
                let certificate = exchange.certificate.as_ref().filter(|_| is_named);
                let certificate = certificate
                    .and_then(|one| certificates::served(self.reader, &title, &url.host, one));
                return match (status, certificate) {
                    (Ok(Some(finding)), other) => {
                        Ok(Some(finding.all(other.map(|other| other.cause))))
                    }
                    (_, Some(finding)) => Ok(Some(finding)),
                    (status, None) => status,
                };
            }
        };
        Ok(Some(self.finding(cause)))
    }

    /// Without the Secrets of a route, a node responds with its default certificate or with 503.
    fn withheld_secrets(&self, via: SocketAddr, exchange: &Exchange) -> Option<String> {
        let node = node_at(self.reader, via.ip()).filter(|node| node::link(node).is_remote())?;
        let name = exchange
            .certificate
            .as_ref()
            .map(|served| &*served.common_name);
        let is_lacking = name == Some(sampan_ingress::FALLBACK_CERTIFICATE)
            || matches!(&exchange.reply, Reply::Response(Response { status: 503, body, .. }) if body == "503 Service Unavailable");
        let node = node.name();
        (is_lacking && !self.is_direct()).then(|| {
            format!("the remote node {node} gets the Secrets of a route only if sampan.io/serve-on names it")
        })
    }

    /// It counts only if this machine is known to be on the cluster's network.
    fn unreachable(&self, via: SocketAddr, exchange: &Exchange, why: &str) -> Outcome {
        let server = Url::parse(&self.reader.facts.server)
            .ok()
            .and_then(|url| url.address());
        // Without a source address this machine has no route there, as for IPv6 on an IPv4 network.
        let is_near = self.is_on_node(exchange)
            || server.is_some_and(|server| {
                exchange.source.is_some()
                    && is_remote(server)
                    && node_addresses(self.reader).contains(&server)
            });
        if !is_near {
            return Err(self.reader.mark_unchecked(format!(
                "a request to {via}, which cannot be tried from here ({why})"
            )));
        }
        let hint = if let Some(ranges) = self.source_ranges(via) {
            // That is what the owner has asked for, unless they ask why this URL fails.
            let is_excluded = exchange.source.is_some_and(|own| !ranges.admits(own));
            if is_excluded && self.reader.url.is_none() {
                return Err(self.reader.mark_unchecked(format!(
                    "a request to {via}, which cannot be tried from here ({ranges})"
                )));
            }
            ranges.to_string()
        } else if self.object.text("spec.externalTrafficPolicy") == "Local" {
            "with externalTrafficPolicy: Local, only nodes that run one of its Pods serve it"
                .to_owned()
        } else if node_addresses(self.reader).contains(&via.ip()) {
            "nothing listens there, or a firewall blocks the port".to_owned()
        } else {
            "no node serves that address, or another machine has it".to_owned()
        };
        let cause = text!("{} cannot be reached at {via}: {why}; {hint}", self.title());
        Ok(Some(self.finding(cause)))
    }

    /// Those that apply at `via`: of the Service itself, or of the one in front of a route's ingress controller.
    fn source_ranges(&self, via: SocketAddr) -> Option<SourceRanges<'_>> {
        let services = if self.is_direct() {
            std::slice::from_ref(self.object)
        } else {
            self.reader.list_detail(Kind::Service, "")
        };
        services
            .iter()
            .filter(|one| service::has_port(one, via.port()))
            .filter(|one| service::external_addresses(one).contains(&via.ip()))
            .find_map(SourceRanges::of)
    }

    /// The first Service of the route, one of its ready Pods, and the port there.
    fn backend(&self) -> Result<Option<(Value, &Value, i64)>, MissingFact> {
        let service = match self.kind {
            Kind::Service => Some(self.object.clone()),
            _ => routes::services(self.reader, std::slice::from_ref(self.route))?
                .into_iter()
                .next(),
        };
        let service = service.unwrap_or_default();
        let pod = service::ready_pods(self.reader, &service)?
            .into_iter()
            .next();
        let target = service
            .list("spec.ports")
            .first()
            .map(|port| &port["targetPort"]);
        let port = pod
            .zip(target)
            .and_then(|(pod, target)| service::resolve_port(pod, target, "TCP"));
        Ok(pod.zip(port).map(|(pod, port)| (service, pod, port)))
    }

    fn outside_targets(&self) -> Option<String> {
        let services = routes::services(self.reader, std::slice::from_ref(self.route)).ok()?;
        service::outside_targets(self.reader, services.first()?)
    }

    /// The status that the Pod itself gives for `/`, if it speaks HTTP in this way.
    fn backend_status(
        &self,
        pod: &Value,
        port: i64,
        is_tls: bool,
    ) -> Result<Option<u16>, MissingFact> {
        let (namespace, pod) = (pod.namespace().to_owned(), pod.name().to_owned());
        let fact = self.reader.fact(
            &Query::PodRoot {
                namespace,
                pod,
                port,
                is_tls,
            },
            Need::Required,
        )?;
        Ok(match fact {
            Ok(_) => Some(200),
            Err(Failure::Status(code, text))
                if ProxyFailure::parse(text) == Some(ProxyFailure::ErrorResponse) =>
            {
                Some(*code)
            }
            Err(_) => None,
        })
    }

    /// The status that the backend gives for `/` over plain HTTP, without the ingress in between.
    fn root_status(&self) -> Option<u16> {
        let (_, pod, port) = self.backend().ok()??;
        self.backend_status(pod, port, false).ok()?
    }

    fn wrong_protocol(&self, url: &Url, status: u16) -> Outcome {
        let Some((service, pod, port)) = self.backend()?.filter(|_| !self.is_direct()) else {
            return Ok(None);
        };
        // The API server asks the Pod through its node's tunnel, which the ingress does not have.
        if let Some(site) = pod::no_path_to_site(self.reader, pod)
            && status == 502
        {
            let cause = text!(
                "{} responds to {url} with 502, and {} is at a site that this ingress may not reach. {}",
                self.title(),
                pod_title(pod.name()),
                site.cause
            );
            return Ok(Some(self.finding(cause)));
        }

        let (plain, tls) = (
            self.backend_status(pod, port, false),
            self.backend_status(pod, port, true),
        );
        let (name, title) = (service.name(), self.title());
        let why = match (plain?, tls?) {
            (None | Some(400), Some(_)) => {
                "speaks only TLS: set appProtocol: https on the Service's port, and make sure that its certificate is trusted or not verified"
            }
            (Some(own), None)
                if status == 502 && own != 502 && !super::policy::is_under_calico(pod) =>
            {
                "speaks plain HTTP: if the route, the port's name or its appProtocol asks for HTTPS or gRPC, remove that"
            }
            _ => return Ok(None),
        };
        let cause = text!(
            "{} responds to {url} with {status}, and port {port} of its backend Service {name} {why}",
            title
        );
        Ok(Some(self.finding(cause)))
    }

    fn missing_rewrite(&self, url: &Url) -> Outcome {
        let is_prefix = url.path.trim_end_matches('/') == self.route.path.trim_end_matches('/')
            && url.path != "/";
        let Some((service, pod, port)) = self.backend()?.filter(|_| is_prefix) else {
            return Ok(None);
        };
        Ok(self.backend_status(pod, port, false)?.filter(|status| *status < 400).map(|_| {
            self.finding(text!(
                "{} passes the path {} on to Service {}, whose application responds with 404 there but serves /: strip the prefix with a rewrite or a stripPrefix Middleware, or set the application's base path",
                self.title(),
                url.path,
                service.name()
            ))
        }))
    }

    fn error_status(&self, url: &Url, exchange: &Exchange, response: &Response) -> Outcome {
        let (status, title) = (response.status, self.title());
        let is_dashboard =
            (self.object.namespace(), self.object.name()) == ("kube-system", "sampan-dashboard");
        if is_dashboard && status == 403 && self.reader.facts.local.is_some() {
            self.reader
                .note("the dashboard refuses requests from nodes, as it should".to_owned());
            return Ok(None);
        }
        let is_typed = self.reader.url.is_some();
        // A proxy's own error page is only its status line, though an application's may be too.
        let status_line = http::StatusCode::from_u16(status).map(|status| status.to_string());
        let is_from_proxy = !self.is_direct()
            && status_line.is_ok_and(|line| line == response.body)
            && status != 400
            && (status < 500 || url.path != "/" || self.root_status() != Some(status));
        let page = foreign::recognize(Origin::ErrorPage, &response.body);
        if (matches!(status, 500 | 502) || matches!(page, Some((Sign::WantsTls, _))))
            && let Some(finding) = self.wrong_protocol(url, status)?
        {
            return Ok(Some(finding));
        }
        if status == 404
            && !is_from_proxy
            && let Some(finding) = self.missing_rewrite(url)?
        {
            return Ok(Some(finding));
        }
        let is_guess = !is_typed
            && (self.is_direct()
                || self.route.is_conditional
                || self.route.host.is_empty()
                || self.route.host.starts_with('*'));
        let is_logged = || {
            let backend = self.backend().ok().flatten();
            backend
                .is_some_and(|(_, pod, port)| container::logs_known_error(self.reader, pod, port))
        };
        if is_typed && matches!(status, 405..=420 | 422..500) {
            self.reader.doubt(format!("{url} responds with {status}"));
        }
        let why = match (status, page) {
            (..400 | 401 | 405..=420 | 422..500, _) => return Ok(None),
            (..500, _) if is_guess && self.is_direct() => return Ok(None),
            (..500, _) if is_guess => return Err(self.reader.mark_unchecked(text!("a request that {} is meant for ({url} gives {status})", title))),
            (400 | 421, _) if is_logged() => "the application rejects the request".into(),
            (_, Some((_, explanation))) => explanation.into(),
            (404, _) if is_from_proxy && url.is_tls != self.route.is_tls => {
                text!("it is served only over {}", if self.route.is_tls { "HTTPS" } else { "plain HTTP" })
            }
            (404, _) if is_from_proxy => "the ingress has no route for this request; check its entry points and conditions".into(),
            (403, _) if is_from_proxy && self.reader.has_target() => {
                let source = exchange.source.map(|source| format!(" ({source})"));
                text!("an IP allow-list or forward auth denies this machine{}", source.unwrap_or_default())
            }
            (403 | 404, _) if !is_typed => {
                return Err(self.reader.mark_unchecked(format!("whether the application means to respond to {url} with {status}")));
            }
            (400 | 421, _) => "the application rejects the request; check its allowed hosts and trusted proxies".into(),
            (502 | 504, _) if is_from_proxy && let Some(targets) = self.outside_targets() => {
text!("its backend outside the cluster, {targets}, is unreachable or speaks another protocol")
}
(502, _) if is_from_proxy => "the ingress gets no valid response from the backend, or from its forward auth service".into(),
            (503, _) if is_from_proxy => "the ingress has no usable backend for it, or its forward auth service is down".into(),
            (504, _) if is_from_proxy => "the backend does not respond in time".into(),
            (508, _) => "the backend leads back to the ingress".into(),
            _ if is_from_proxy => "a filter of the route fails, such as forward auth whose service cannot be reached".into(),
            _ => text!("the application itself sends that error{}", private(&format!(" ({})", response.body))),
        };
        let finding = self.finding(text!("{} responds to {url} with {status}: {}", title, why));
        Ok(Some(
            match self.backend().ok().flatten().filter(|_| !is_from_proxy) {
                Some((_, pod, port)) => container::with_log(self.reader, pod, port, finding),
                None => finding,
            },
        ))
    }
}
