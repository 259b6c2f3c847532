//! The serving side of a [join](super::join). Whatever could keep a server from running is refused here, before it gets the
//! keys and becomes a member: afterwards its absence could cost the quorum.

use std::path::PathBuf;
use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, State};
use axum::response::Response;
use axum::routing::post;
use http::header::AUTHORIZATION;
use http::{HeaderMap, StatusCode};
use ring::digest::{SHA256, digest};
use sampan_api::Reason;
use sampan_client::Client;
use sampan_pki::rotation::Rotation;
use sampan_store::raft::MemberStatus;

use super::join::{Bootstrap, JoinRequest, Joiner, PATH, SharedSettings, shared_files};
use super::store::MemberStore;
use super::{NOT_REPLICATED, failure, json};
use crate::node_name::{self, NodeNameError};

const MAX_REQUEST_BYTES: usize = 64 << 10;

pub struct Admission {
    /// `None` on a server that runs alone.
    pub store: Option<Arc<MemberStore>>,
    pub server_dir: PathBuf,
    pub password: String,
    pub settings: SharedSettings,
    /// May write the Secrets that hold node names.
    pub client: Client,
}

pub fn router(admission: Admission) -> Router {
    let route = post(admit).layer(DefaultBodyLimit::max(MAX_REQUEST_BYTES));
    Router::new()
        .route(PATH, route)
        .with_state(Arc::new(admission))
}

async fn admit(State(own): State<Arc<Admission>>, headers: HeaderMap, body: Bytes) -> Response {
    let Some(store) = &own.store else {
        return failure(Reason::Conflict, NOT_REPLICATED);
    };
    // RBAC admits every join token and every administrator to this route. Digests are compared, so that timing reveals
    // nothing.
    let bearer = headers
        .get(AUTHORIZATION)
        .and_then(|value| value.as_bytes().strip_prefix(b"Bearer "));
    let hash = |password: &[u8]| digest(&SHA256, password).as_ref().to_vec();
    if bearer.map(hash) != Some(hash(own.password.as_bytes())) {
        let message = "this token can only join agents; a server joins with the content of <data-dir>/server/token";
        return failure(Reason::Forbidden, message);
    }
    let request: JoinRequest = match serde_json::from_slice(&body) {
        Ok(request) => request,
        Err(error) => return failure(Reason::BadRequest, error),
    };
    let etcd_cluster = store.is_etcd().then(|| store.status().cluster_id);
    if let Some(message) = other_datastore(etcd_cluster, request.etcd_cluster.as_deref()) {
        return failure(Reason::Conflict, message);
    }
    let differences = differences(&own.settings, &request.settings);
    if !differences.is_empty() {
        return failure(
            Reason::Conflict,
            format!(
                "all servers need the same settings, but {}",
                differences.join(", and ")
            ),
        );
    }
    if let Err((reason, message)) = check(&own.client, store, &request.joiner).await {
        return failure(reason, message);
    }
    let read = |name: &&str| {
        let text = sampan_util::file::read_text(&own.server_dir.join(name));
        text.map(|text| ((*name).to_owned(), text))
            .map_err(|error| format!("cannot read {name}: {error}"))
    };
    let witness = request.joiner.witness;
    let files = shared_files(witness).iter().map(read).collect();
    // Read last: the joining server makes its CA files agree with it.
    let rotation = Rotation::load(&own.server_dir.join("tls")).map_err(|error| error.to_string());
    match (files, rotation) {
        (Ok(files), Ok(rotation)) => {
            let rotation = rotation.map(|record| match witness {
                true => record.for_witness().encode(),
                false => record.encode(),
            });
            let members = store.members().into_iter().map(Into::into).collect();
            let cluster_id = store.status().cluster_id;
            json(
                StatusCode::OK,
                &Bootstrap {
                    cluster_id,
                    members,
                    files,
                    witness,
                    rotation,
                },
            )
        }
        (Err(message), _) | (_, Err(message)) => failure(Reason::InternalError, message),
    }
}

/// The arguments are the IDs of the clusters in etcd.
fn other_datastore(cluster: Option<String>, joining: Option<&str>) -> Option<&'static str> {
    match (cluster.as_deref(), joining) {
        (ours, theirs) if ours == theirs => None,
        (None, _) => Some("the cluster does not use etcd; remove --datastore-endpoint"),
        (_, None) => Some("the cluster is stored in etcd; set the same --datastore-endpoint"),
        _ => Some("the cluster is stored in another etcd; set the same --datastore-endpoint"),
    }
}

/// The joining server gives up after a conflict, and retries after anything else.
type Refusal = (Reason, String);

async fn check(client: &Client, store: &MemberStore, joiner: &Joiner) -> Result<(), Refusal> {
    check_members(&store.current_members().await, joiner)?;
    let Some(hash) = &joiner.node_key_hash else {
        return Ok(());
    };
    let taken = node_name::take_for_joiner(client, &joiner.name, hash).await;
    taken.map_err(|error| match error {
        NodeNameError::Taken(message) => (Reason::Conflict, message),
        error => (Reason::ServiceUnavailable, error.to_string()),
    })
}

fn check_members(members: &[MemberStatus], joiner: &Joiner) -> Result<(), Refusal> {
    for member in members {
        let (name, address) = (&member.server.name, &member.server.address);
        let is_replaced = Some(member.id) == joiner.replaces;
        if !is_replaced && *name == joiner.name {
            return Err((
                Reason::Conflict,
                format!(
                    "the cluster already has a server named {name}. Give this one another --node-name; or, if that server is \
                 dead and this one replaces it, run `sampan member remove {name}` on another server"
                ),
            ));
        }
        // For a moment the leader may still count the joining server's own earlier process as up.
        if is_replaced && *address != joiner.address && member.is_responsive == Some(true) {
            return Err((
                Reason::ServiceUnavailable,
                format!(
                    "this server would replace {name}, which still runs at {address}. If its data directory is a copy of that \
                 one's, run `sampan uninstall`, move the copy aside, and join again"
                ),
            ));
        }
    }
    Ok(())
}

/// An option that only one of two versions knows is not compared.
fn differences(cluster: &SharedSettings, joining: &SharedSettings) -> Vec<String> {
    let shown = |value: &str| {
        if value.is_empty() {
            "not set".to_owned()
        } else {
            value.to_owned()
        }
    };
    let differing = cluster.iter().filter_map(|(name, ours)| {
        let theirs = joining.get(name).filter(|theirs| *theirs != ours)?;
        Some(format!(
            "--{name} is {} in the cluster and {} on the joining server",
            shown(ours),
            shown(theirs)
        ))
    });
    differing.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_joiner_takes_no_members_name_and_replaces_no_running_one() {
        let verdict = |name: &str, address: &str, replaces, is_up| {
            let mut member = MemberStatus {
                id: 7,
                is_responsive: Some(is_up),
                ..MemberStatus::default()
            };
            (member.server.name, member.server.address) = ("a".to_owned(), "old".to_owned());
            let joiner = Joiner {
                name: name.to_owned(),
                address: address.to_owned(),
                replaces,
                ..Joiner::default()
            };
            check_members(&[member], &joiner)
                .err()
                .map(|(reason, _)| reason)
        };
        assert_eq!(verdict("b", "new", None, true), None);
        assert_eq!(verdict("a", "old", None, false), Some(Reason::Conflict));
        assert_eq!(verdict("a", "old", Some(7), true), None);
        assert_eq!(verdict("a", "new", Some(7), false), None);
        assert_eq!(
            verdict("b", "new", Some(7), true),
            Some(Reason::ServiceUnavailable)
        );
    }

    #[test]
    fn each_differing_setting_is_named_with_both_values() {
        let settings = |pairs: &[(&str, &str)]| {
            pairs
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect()
        };
        let cluster = settings(&[
            ("cluster-domain", "a"),
            ("disable", ""),
            ("newer", "x"),
            ("service-cidr", "s"),
        ]);
        let joining = settings(&[
            ("cluster-domain", "b"),
            ("disable", "dns"),
            ("service-cidr", "s"),
        ]);
        assert_eq!(
            differences(&cluster, &joining),
            [
                "--cluster-domain is a in the cluster and b on the joining server",
                "--disable is not set in the cluster and dns on the joining server"
            ]
        );
    }
}
