//! Has the nodes look up whether the apps' tags have moved or have newer versions, and stores the result. It changes no workload.

mod newer_tags;

use std::collections::HashMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use sampan_api::json::Json as _;
use sampan_api::link::{self, Link};
use sampan_client::Client;
use sampan_cri::import::reference::canonical;
use sampan_kubelet::images::lookup::{FailureKind, LookupRequest, LookupResponse};
use sampan_types::app::App;
use sampan_updates::UpdatesError;
use sampan_updates::inventory::{self, Inventory, UsedImage, Version};
use sampan_updates::record::{self, CheckStatus, CheckedImage, NewerImage};
use sampan_util::text::bounded;
use serde_json::Value;

const IMPORTED: &str = "imported, not pulled from a registry";
const NODE_GONE: &str = "its node has left the cluster";
const MAX_REASON_BYTES: usize = 300;

/// A way to the lookup route of the kubelets.
pub trait LookupTransport: Sync {
    /// Fails with NotFound on a node whose version lacks the route.
    fn look_up(
        &self,
        node: &str,
        request: &LookupRequest,
    ) -> impl Future<Output = Result<LookupResponse, sampan_client::Error>> + Send;
}

/// What to check.
#[derive(Debug, Default)]
pub struct CheckOptions {
    /// `None` stands for all apps.
    pub apps: Option<Vec<App>>,
    /// Whether nodes on metered links ask their registries too.
    pub includes_metered: bool,
}

/// The result of a check, for the apps that were selected.
pub struct CheckReport {
    pub inventory: Inventory,
    /// Sorted by app.
    pub results: Vec<(UsedImage, CheckedImage)>,
}

impl CheckReport {
    /// Makes this the last result of its apps.
    pub async fn store(&self, client: &Client) -> Result<(), UpdatesError> {
        let results = Vec::from_iter(self.results.iter().map(|(_, result)| result.clone()));
        let used = self.inventory.images();
        record::store(client, |record| record.merge(&results, &used)).await
    }
}

/// Checks one image after another, so that the first 429 spares a registry the others.
pub async fn check(
    client: &Client,
    transport: &impl LookupTransport,
    options: &CheckOptions,
) -> Result<CheckReport, UpdatesError> {
    let last = record::load(client).await?;
    let inventory = Inventory::read(client).await?;
    let nodes = inventory::list::<Node>(client).await?;
    let mut checker = Checker::new(transport, &nodes, options.includes_metered);

    let mut results = Vec::new();
    for image in inventory.images() {
        if options
            .apps
            .as_ref()
            .is_none_or(|apps| apps.contains(&image.app))
        {
            let result = last.complete(checker.check(&image).await, &image);
            results.push((image, result));
        }
    }
    // Afterwards, so that a list that runs into a rate limit costs no image its comparison.
    for (image, result) in &mut results {
        checker.add_newer_tags(image, result, &last).await;
    }
    Ok(CheckReport { inventory, results })
}

/// The requests that one response stands for.
#[derive(PartialEq, Eq, Hash)]
enum ResponseScope {
    /// The node and the request, as JSON.
    Request(String, String),
    Node(String),
    /// Nodes at one site share their address, and therefore their rate limit.
    Registry(String),
    RegistryOnNode(String, String),
}

struct Checker<'a, T> {
    transport: &'a T,
    nodes: &'a [Value],
    includes_metered: bool,
    responses: HashMap<ResponseScope, LookupResponse>,
}

impl<'a, T: LookupTransport> Checker<'a, T> {
    fn new(transport: &'a T, nodes: &'a [Value], includes_metered: bool) -> Self {
        Self {
            transport,
            nodes,
            includes_metered,
            responses: HashMap::new(),
        }
    }

    async fn check(&mut self, image: &UsedImage) -> CheckedImage {
        let unchecked = |status, reason: &str| CheckedImage {
            reason: bounded(reason, MAX_REASON_BYTES),
            ..CheckedImage::new(image, status)
        };
        let skipped = |reason: &str| unchecked(CheckStatus::Skipped, reason);
        let running = match &image.version {
            Version::Pinned => return skipped("pinned by its digest"),
            Version::Imported => return skipped(IMPORTED),
            _ if image.is_always_pulled && image.workload.starts_with("CronJob/") => {
                return skipped("each run pulls its tag");
            }
            Version::NotRunning => return skipped("no Pod runs it"),
            Version::Known(running) => running,
        };
        let request = LookupRequest {
            image: image.name.clone(),
            running: running.clone(),
            namespace: image.app.namespace.clone(),
            pull_secrets: image.pull_secrets.iter().cloned().collect(),
            lists_tags: false,
        };

        let chosen = choose_nodes(self.nodes, image);
        let mut result = None;
        for node in chosen {
            let found = if let Some((status, reason)) = self.obstacle(node) {
                unchecked(status, &reason)
            } else {
                match self.look_up(node.name(), &request).await {
                    LookupResponse::Listed(_) => {
                        unchecked(CheckStatus::Failed, "the node sent an invalid response")
                    }
                    LookupResponse::Unchanged => CheckedImage::new(image, CheckStatus::UpToDate),
                    LookupResponse::Imported => skipped(IMPORTED),
                    LookupResponse::Failed { message, .. } => {
                        unchecked(CheckStatus::Failed, &message)
                    }
                    LookupResponse::Changed { digest, id } => return changed(image, digest, id),
                }
            };
            // It is up to date only if it is so on every platform.
            if result.as_ref().is_none_or(CheckedImage::is_checked) {
                result = Some(found);
            }
        }
        result.unwrap_or_else(|| unchecked(CheckStatus::Failed, NODE_GONE))
    }

    /// Why a node is not asked.
    fn obstacle(&self, node: &Value) -> Option<(CheckStatus, String)> {
        let name = node.name();
        if is_metered(node) && !self.includes_metered {
            let reason = format!("node {name} is on a metered link; --metered checks it");
            return Some((CheckStatus::Skipped, reason));
        }
        (!node.is_ready()).then(|| (CheckStatus::Failed, format!("node {name} is not ready")))
    }

    /// Sends no request whose response follows from an earlier one.
    async fn look_up(&mut self, node: &str, request: &LookupRequest) -> LookupResponse {
        let image = canonical(&request.image);
        let registry = image.split('/').next().unwrap_or_default();
        let secrets = request
            .pull_secrets
            .iter()
            .map(|name| (&request.namespace, name));
        let key = serde_json::json!([
            image,
            request.running,
            request.lists_tags,
            Vec::from_iter(secrets)
        ]);

        let of_request = ResponseScope::Request(node.to_owned(), key.to_string());
        let of_node = ResponseScope::Node(node.to_owned());
        let of_registry = ResponseScope::Registry(registry.to_owned());
        let of_route = ResponseScope::RegistryOnNode(registry.to_owned(), node.to_owned());
        let scopes = [&of_request, &of_node, &of_registry, &of_route];
        if let Some(known) = scopes
            .into_iter()
            .find_map(|scope| self.responses.get(scope))
        {
            return known.clone();
        }

        let (scope, response) = match self.transport.look_up(node, request).await {
            Ok(response) => {
                let scope = match response {
                    LookupResponse::Failed {
                        kind: FailureKind::RateLimited,
                        ..
                    } => of_registry,
                    LookupResponse::Failed {
                        kind: FailureKind::Unreachable,
                        ..
                    } => of_route,
                    _ => of_request,
                };
                (scope, response)
            }
            Err(error) => {
                let message = format!("cannot ask node {node}: {error}");
                let kind = FailureKind::Other;
                (of_node, LookupResponse::Failed { message, kind })
            }
        };
        self.responses.insert(scope, response.clone());
        response
    }
}

fn changed(image: &UsedImage, digest: String, id: String) -> CheckedImage {
    // The digest ends up in a command, and comes from a node.
    if ![&digest, &id]
        .iter()
        .all(|text| sampan_cri::import::oci::is_digest(text))
    {
        return CheckedImage {
            reason: "the node sent an invalid digest".to_owned(),
            ..CheckedImage::new(image, CheckStatus::Failed)
        };
    }
    if image.has_undone(&digest, &id) {
        return CheckedImage::new(image, CheckStatus::Undone);
    }
    let seen_at = Timestamp::now();
    CheckedImage {
        update: Some(NewerImage {
            digest,
            id,
            seen_at,
        }),
        ..CheckedImage::new(image, CheckStatus::UpdateAvailable)
    }
}

fn is_metered(node: &Value) -> bool {
    Link::from_label(node["metadata"]["labels"][link::LABEL].as_str()) == Link::Metered
}

/// The node best placed to ask, for each architecture that runs the image. Any node will do for one that has none.
fn choose_nodes<'a>(nodes: &'a [Value], image: &UsedImage) -> Vec<&'a Value> {
    let is_own = |node: &&Value| image.nodes.is_empty() || image.nodes.contains(node.name());
    let architecture = |node: &'a Value| node.text("status.nodeInfo.architecture");
    let mut chosen = Vec::from_iter(nodes.iter().filter(is_own));
    chosen.sort_by_key(|node| (architecture(node), !node.is_ready(), is_metered(node)));
    chosen.dedup_by_key(|node| architecture(node));
    chosen
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use sampan_api::{Reason, Status};
    use sampan_kubelet::images::lookup::NewerTags;
    use serde_json::json;

    use super::*;

    /// Responds by the names of the node and the registry, and records `NODE IMAGE` for each request.
    #[derive(Default)]
    struct Scripted(Mutex<Vec<String>>);

    impl LookupTransport for Scripted {
        async fn look_up(
            &self,
            node: &str,
            request: &LookupRequest,
        ) -> Result<LookupResponse, sampan_client::Error> {
            if let Ok(mut requests) = self.0.lock() {
                requests.push(format!("{node} {}", request.image));
            }
            let failed = |kind| LookupResponse::Failed {
                message: "no".to_owned(),
                kind,
            };
            let digest = sampan_cri::import::oci::digest(b"new");
            Ok(match (node, request.image.split('.').next()) {
                ("old", _) => return Err(Status::new(Reason::NotFound, "").into()),
                (_, Some("limited")) => failed(FailureKind::RateLimited),
                (_, Some("down")) => failed(FailureKind::Unreachable),
                (_, Some("unlisted")) if request.lists_tags => failed(FailureKind::Other),
                _ if request.lists_tags => LookupResponse::Listed(NewerTags {
                    same_major: Some("1.5".to_owned()),
                    newer_major: Some("2.0; reboot".to_owned()),
                }),
                ("nuc", _) => LookupResponse::Changed {
                    id: digest.clone(),
                    digest,
                },
                _ => LookupResponse::Unchanged,
            })
        }
    }

    /// Each image is `IMAGE NODE...`. Returns the statuses and the requests.
    async fn run(images: &[&str], includes_metered: bool) -> (String, Vec<String>) {
        let nodes = [
            ("lte", "arm64", "metered", "True"),
            ("dead", "arm64", "lan", "False"),
            ("pi", "arm64", "lan", "True"),
            ("old", "arm64", "lan", "True"),
            ("nuc", "amd64", "wan", "True"),
        ];
        let nodes = nodes.map(|(name, architecture, link, ready)| {
            let status = json!({"nodeInfo": {"architecture": architecture}, "conditions": [{"type": "Ready", "status": ready}]});
            json!({"metadata": {"name": name, "labels": {link::LABEL: link}}, "status": status})
        });
        let transport = Scripted::default();
        let mut checker = Checker::new(&transport, &nodes, includes_metered);

        let mut statuses = Vec::new();
        for line in images {
            let mut words = line.split(' ');
            let pod = json!({
                "kind": "Pod", "spec": {"containers": [{"name": "main", "image": words.next()}]},
                "status": {"containerStatuses": [{"name": "main", "imageID": "sha256:a"}]},
            });
            let inventory = Inventory {
                namespaces: Vec::new(),
                objects: vec![pod],
            };
            let mut image = inventory.images().remove(0);
            image.nodes = words.map(str::to_owned).collect();
            let mut result = checker.check(&image).await;
            let last = record::UpdateCheck::default();
            checker.add_newer_tags(&image, &mut result, &last).await;
            let major = result.newer_tags.and_then(|tags| tags.newer_major);
            assert_eq!(major, None, "the node's text is no tag");
            statuses.push(format!("{:?}", result.status));
        }
        (
            statuses.join(" "),
            transport.0.into_inner().unwrap_or_default(),
        )
    }

    #[tokio::test]
    async fn a_metered_node_is_asked_only_on_request() {
        let images = ["r.test/a lte", "r.test/b lte dead pi"];
        let (statuses, requests) = run(&images, false).await;
        assert_eq!(statuses, "Skipped UpToDate");
        assert_eq!(requests, ["pi r.test/b"]);

        let (statuses, requests) = run(&images, true).await;
        assert_eq!(statuses, "UpToDate UpToDate");
        assert_eq!(requests, ["lte r.test/a", "pi r.test/b"]);
    }

    #[tokio::test]
    async fn each_platform_counts_and_an_unchecked_one_is_not_up_to_date() {
        let images = [
            "r.test/a pi nuc",
            "r.test/a pi",
            "r.test/a dead",
            "r.test/a gone",
        ];
        let (statuses, requests) = run(&images, false).await;
        assert_eq!(statuses, "UpdateAvailable UpToDate Failed Failed");
        assert_eq!(requests, ["nuc r.test/a", "pi r.test/a"]);
    }

    #[tokio::test]
    async fn a_version_is_up_to_date_only_if_the_list_of_tags_says_so() {
        let images = [
            "unlisted.test/a:1.4 pi",
            "r.test/a:1.4 pi",
            "r.test/a:1.5 pi",
            "r.test/a:1.4@sha256:a pi",
            "r.test/a:1.4@sha256:a lte",
        ];
        let (statuses, _) = run(&images, false).await;
        assert_eq!(
            statuses,
            "Skipped UpdateAvailable UpToDate UpdateAvailable Skipped"
        );
    }

    #[tokio::test]
    async fn a_rate_limit_an_outage_and_an_old_node_cost_one_request() {
        let images = [
            "limited.test/a pi",
            "limited.test/b nuc",
            "down.test/a pi",
            "down.test/b pi",
            "r.test/a old",
            "r.test/b old",
            "r.test/a pi",
            "r.test/a pi",
        ];
        let (statuses, requests) = run(&images, false).await;
        assert_eq!(
            statuses,
            format!("{}UpToDate UpToDate", "Failed ".repeat(6))
        );
        assert_eq!(
            requests,
            [
                "pi limited.test/a",
                "pi down.test/a",
                "old r.test/a",
                "pi r.test/a"
            ]
        );
    }
}
