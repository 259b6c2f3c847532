//! Opens the server's store: SQLite, or a Raft member after founding, converting or joining as the start requires; or [`etcd`].

mod advice;
mod etcd;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use sampan_cluster::ha::join::{self, Bootstrap, JoinRequest, Joiner, SharedSettings};
use sampan_cluster::ha::peer::{self, PeerNetwork};
use sampan_cluster::ha::record::{self, Record};
use sampan_cluster::ha::start::{self, Situation, Start};
use sampan_cluster::ha::store::MemberStore;
use sampan_cluster::node_name::JoinerKey;
use sampan_cluster::token;
use sampan_config::Settings;
use sampan_config::options::{self, Scope};
use sampan_config::settings::RaftProfile;
use sampan_data_dir::{RESTORED_MEMBER, RESTORED_STORE};
use sampan_etcd::Marker;
use sampan_installer::data_location;
use sampan_pki::Authority;
use sampan_pki::rotation::Rotation;
use sampan_store::raft::{
    self, DirectoryContents, MemberId, RaftOptions, RaftStore, Server, Timing,
};
use sampan_store::{Error, SqliteOptions, SqliteStore, Store};
use sampan_util::disk;

use crate::components::Disabled;
use crate::node::NodeIdentity;
use crate::{certificates, controlplane};

#[derive(Clone)]
pub(crate) enum Datastore {
    Standalone(Arc<SqliteStore>),
    Member(Member),
}

#[derive(Clone)]
pub(crate) struct Member {
    pub(crate) store: Arc<MemberStore>,
    pub(crate) network: PeerNetwork,
}

impl Datastore {
    pub(crate) fn store(&self) -> Arc<dyn Store> {
        match self {
            Self::Standalone(store) => store.clone(),
            Self::Member(member) => member.store.as_store(),
        }
    }

    pub(crate) fn member(&self) -> Option<&Member> {
        match self {
            Self::Standalone(_) => None,
            Self::Member(member) => Some(member),
        }
    }
}

fn files(settings: &Settings) -> SqliteOptions {
    SqliteOptions::new(settings.server_dir().join("db"))
}

fn situation(settings: &Settings) -> anyhow::Result<Situation> {
    let was_member = disk::exists(&record::path(&settings.server_dir()))?;
    let contents = raft::inspect(&files(settings), was_member)
        .map_err(|error| advice::explain(settings, error))?;
    let is_restored = contents == DirectoryContents::Standalone
        && disk::exists(&settings.server_dir().join(RESTORED_MEMBER))?;
    Ok(Situation {
        contents,
        was_member,
        has_server_url: settings.server.is_some() && !is_restored,
        cluster_init: settings.cluster_init || is_restored,
    })
}

/// Fails if a server that has run a cluster finds no store: its directory was removed, or is a mount point without its disk.
fn refuse_lost_store(settings: &Settings) -> anyhow::Result<()> {
    let has_had_cluster = disk::exists(&controlplane::cluster_file(settings))?
        || data_location::has_held(&settings.data_dir)?;
    anyhow::ensure!(
        !has_had_cluster,
        "{}/state.db is missing or empty, but this server has had a cluster. {}",
        files(settings).directory.display(),
        data_location::WAYS_OUT
    );
    Ok(())
}

/// Validates the datastore options before anything is changed.
pub(crate) fn check(settings: &Settings) -> anyhow::Result<()> {
    etcd::check(settings)?;
    if settings.server.is_some() && !settings.cluster_reset && !settings.etcd.is_set() {
        let start = start::plan(situation(settings)?)?;
        if start == Start::Join && token::for_joining(settings)?.is_empty() {
            return Err(join::JoinError::NoToken.into());
        }
    }
    Ok(())
}

/// May wait for another server without a limit.
pub(crate) async fn open(
    settings: &Settings,
    node: Option<&NodeIdentity>,
) -> anyhow::Result<Datastore> {
    let datastore = open_store(settings, node).await?;
    crate::data_location::record_held(&settings.data_dir);
    Ok(datastore)
}

async fn open_store(settings: &Settings, node: Option<&NodeIdentity>) -> anyhow::Result<Datastore> {
    let files = files(settings);
    let context = || format!("cannot open the store in {}", files.directory.display());
    if settings.etcd.is_set() {
        let member = etcd::open(settings, own_server(settings, node)?, node).await;
        return member.map(Datastore::Member);
    }
    let found = situation(settings)?;
    let start = start::plan(found)?;
    if found.contents == DirectoryContents::Empty && start != Start::Join {
        refuse_lost_store(settings)?;
    }
    join::stop_waiting(&settings.server_dir());
    if start == Start::Standalone {
        let store = SqliteStore::open(files.clone())
            .map_err(|error| advice::explain(settings, error))
            .with_context(context)?;
        forget_membership(settings)?;
        forget_restore(settings)?;
        return Ok(Datastore::Standalone(Arc::new(store)));
    }
    let own = own_server(settings, node)?;
    if matches!(start, Start::Found | Start::Convert) {
        create_shared_files(settings, node, start == Start::Found)?;
        raft::bootstrap(&files, &own).with_context(context)?;
        tracing::info!(
            converted = start == Start::Convert,
            "this server is the first member of an HA cluster now"
        );
    }
    forget_restore(settings)?;
    let mut peers = Vec::new();
    if start != Start::Join {
        match open_member(settings, &own, None).await {
            Ok(member) if member.store.raft().is_none_or(|raft| raft.has_joined()) => {
                return Ok(Datastore::Member(member));
            }
            // An unfinished join: the store is empty, and the keys that it fetched may be outdated.
            Ok(unfinished) => {
                if let Some(raft) = unfinished.store.raft() {
                    raft.shutdown().await;
                }
                std::fs::remove_dir_all(&files.directory).with_context(context)?;
            }
            Err(error) => {
                // A failed read may have passed a standalone store off as a member's.
                let is_member = situation(settings)?.contents == DirectoryContents::Member;
                let situation = advice::Situation::of(settings);
                match error.downcast_ref() {
                    Some(cause @ Error::Corrupt { .. }) if situation.can_rejoin && is_member => {
                        let otherwise = situation.without_peers(cause);
                        tracing::error!(%error, "joining the cluster again to get a fresh copy. If the other servers cannot supply one: {otherwise}");
                    }
                    Some(Error::Superseded { servers, .. }) => {
                        tracing::warn!("{error}");
                        peers.clone_from(servers);
                    }
                    cause => {
                        let advice = cause.and_then(|cause| situation.for_start(cause));
                        return Err(advice::append(error, advice).context(context()));
                    }
                }
            }
        }
    }
    let replaces = join_cluster(settings, &own, node.is_some(), peers).await?;
    let member = open_member(settings, &own, replaces)
        .await
        .with_context(context)?;
    Ok(Datastore::Member(member))
}

fn own_server(settings: &Settings, node: Option<&NodeIdentity>) -> anyhow::Result<Server> {
    Ok(Server {
        name: crate::node::server_name(settings, node)?,
        address: peer_address(settings, node)?,
        is_witness: settings.witness,
    })
}

/// A marker that stayed would let a later start found or replace a cluster.
fn forget_restore(settings: &Settings) -> Result<(), disk::Error> {
    for marker in [RESTORED_MEMBER, RESTORED_STORE] {
        disk::remove(&settings.server_dir().join(marker))?;
    }
    Ok(())
}

/// On the first server, before another can join.
fn create_shared_files(
    settings: &Settings,
    node: Option<&NodeIdentity>,
    is_new_cluster: bool,
) -> anyhow::Result<()> {
    let pki = certificates::ensure(settings, node)?;
    peer_authority(settings)?;
    crate::encryption::keys(settings)?;
    token::separate(settings, pki.server_ca.certificate_pem(), is_new_cluster)?;
    Ok(())
}

/// Fetches the shared files and creates an empty store. Returns the id that this server had before.
async fn join_cluster(
    settings: &Settings,
    own: &Server,
    has_node: bool,
    mut peers: Vec<String>,
) -> anyhow::Result<Option<MemberId>> {
    let directory = settings.server_dir();
    let previous = Record::load(&directory)?;
    // The servers in `peers` have contacted this one, and may be missing from the record of an old disk image.
    for peer in previous.iter().flat_map(Record::others) {
        peers.retain(|address| *address != peer.address);
        peers.extend((!peer.witness).then(|| peer.address.clone()));
    }
    let peers = peers.iter().map(|address| format!("https://{address}"));
    let servers: Vec<String> = settings.server.iter().cloned().chain(peers).collect();
    let (bootstrap, record) = fetch_shared_files(settings, own, has_node, &servers, None).await?;

    // Created in a temporary directory, because the new store briefly looks like an empty cluster of its own.
    let (current, fresh) = (files(settings).directory, directory.join("db.joining"));
    if disk::exists(&fresh)? {
        std::fs::remove_dir_all(&fresh)
            .with_context(|| format!("cannot remove {}", fresh.display()))?;
    }
    raft::prepare_join(&SqliteOptions::new(&fresh), &bootstrap.cluster_id)?;
    if disk::exists(&current)? {
        let aside = move_store_aside(settings)?;
        tracing::warn!(directory = %aside.display(), "moved the previous store aside");
    }
    std::fs::rename(&fresh, &current)
        .and_then(|()| std::fs::File::open(&directory)?.sync_all())
        .with_context(|| format!("cannot create {}", current.display()))?;
    Ok(record.id)
}

async fn fetch_shared_files(
    settings: &Settings,
    own: &Server,
    has_node: bool,
    servers: &[String],
    etcd_cluster: Option<String>,
) -> anyhow::Result<(Bootstrap, Record)> {
    let directory = settings.server_dir();
    let previous = Record::load(&directory)?;
    let tls = directory.join("tls");
    let node_key = match has_node {
        // The claim only checks that no other node runs on this machine.
        true => Some(crate::node_claim::claim().map(|_| JoinerKey::load_or_generate(&tls))??),
        false => None,
    };
    let request = JoinRequest {
        settings: shared_settings(settings)?,
        joiner: Joiner {
            name: own.name.clone(),
            address: own.address.clone(),
            replaces: previous.as_ref().and_then(|record| record.id),
            node_key_hash: node_key.as_ref().map(JoinerKey::hash),
            witness: own.is_witness,
        },
        etcd_cluster,
    };
    let bootstrap = join::fetch(
        servers,
        &token::for_joining(settings)?,
        &request,
        &directory,
    )
    .await?;
    if let Some(key) = node_key {
        key.save(&tls)?;
    }
    let record = bootstrap.install(&directory, previous.as_ref())?;
    Ok((bootstrap, record))
}

fn move_store_aside(settings: &Settings) -> anyhow::Result<PathBuf> {
    let (current, aside) = (
        files(settings).directory,
        join::aside(&settings.server_dir(), "db"),
    );
    std::fs::rename(&current, &aside)
        .with_context(|| format!("cannot move {}", current.display()))?;
    let _ = std::fs::remove_file(aside.join("ballast"));
    Ok(aside)
}

fn is_on_etcd(settings: &Settings) -> bool {
    // An unreadable marker counts as present.
    !matches!(
        Marker::read_established(&files(settings).directory),
        Ok(None)
    )
}

/// `sampan member rejoin`: makes the next start join as a new member. Returns where the store is now.
pub fn prepare_rejoin(settings: &Settings) -> anyhow::Result<PathBuf> {
    let read = || Record::read(&settings.server_dir());
    anyhow::ensure!(
        (situation(settings)?.contents == DirectoryContents::Member || is_on_etcd(settings))
            && read().is_some(),
        "{} holds no store of an HA member; nothing was changed",
        settings.data_dir.display()
    );
    // First, because the record of a running server lags behind its membership.
    let _lock = sampan_data_dir::lock(&settings.data_dir)?;
    anyhow::ensure!(
        !read().is_some_and(|record| record.is_alone()),
        "this server is the only member of its cluster, so no other one has its data; nothing was changed"
    );
    move_store_aside(settings)
}

fn check_shared_files(settings: &Settings, is_witness: bool) -> anyhow::Result<()> {
    let directory = settings.server_dir();
    Rotation::settle(&directory.join("tls"))?;
    for name in join::shared_files(is_witness) {
        let path = directory.join(name);
        anyhow::ensure!(
            disk::exists(&path)?,
            "{} is missing; all servers share this file, so copy it from another one",
            path.display()
        );
    }
    Ok(())
}

async fn open_member(
    settings: &Settings,
    own: &Server,
    replaces: Option<MemberId>,
) -> anyhow::Result<Member> {
    let directory = settings.server_dir();
    check_shared_files(settings, own.is_witness)?;
    let options = RaftOptions {
        seeds: Record::read(&directory).unwrap_or_default().seeds(),
        contact: settings
            .server
            .as_deref()
            .and_then(sampan_cluster::servers::host_and_port),
        replaces,
        timing: match settings.raft_profile {
            RaftProfile::Fast => Timing::FAST,
            RaftProfile::Slow => Timing::SLOW,
        },
        trial_marker: Some(settings.data_dir.join(sampan_upgrade::RECORD_FILE)),
        read_barrier: !crate::faults::is_set("read-barrier"),
        ..RaftOptions::new(files(settings), own.clone())
    };
    let network = PeerNetwork::open(&directory.join("tls"))?;
    let store = RaftStore::open(options, Arc::new(network.clone())).await?;
    network.identify(&store.status().cluster_id, store.id())?;
    let store = Arc::new(MemberStore::Raft(Arc::new(store)));
    Ok(Member { store, network })
}

pub(crate) fn peer_authority(settings: &Settings) -> anyhow::Result<Authority> {
    Ok(peer::authority(&settings.server_dir().join("tls"))?)
}

/// Where other servers reach this one.
pub(crate) fn peer_address(
    settings: &Settings,
    node: Option<&NodeIdentity>,
) -> anyhow::Result<String> {
    // Unlike a Service endpoint it may be a loopback address, for several servers on one machine.
    let bound = crate::api_listener::for_peers(&settings.bind_addresses);
    let given: Option<IpAddr> = settings.advertise_addresses.first().copied().or(bound);
    let address = given.or_else(|| controlplane::advertised(settings, node).first().copied());
    let Some(address) = address.filter(|ip| *ip != crate::placeholder::ADDRESS) else {
        // Its node reports the address once there is one; a server without a node would never learn it.
        let recorded = node.and_then(|_| sampan_backup::member_address(&settings.server_dir()));
        return recorded.context("this machine has no address at which other servers could reach it; set --advertise-address");
    };
    Ok(SocketAddr::new(address, settings.https_listen_port).to_string())
}

pub(crate) fn shared_settings(settings: &Settings) -> anyhow::Result<SharedSettings> {
    let marked = options::cluster_wide()
        .filter(|(_, mark)| !settings.witness || mark.scope == Scope::Members);
    let mut shared: SharedSettings = marked
        .map(|(name, mark)| (name.to_owned(), (mark.value)(settings)))
        .collect();
    if settings.witness {
        return Ok(shared);
    }
    // Settings that the option table cannot derive: component aliases, and file contents.
    let derived = [
        (
            "disable",
            Vec::from_iter(Disabled::of(settings)?.names()).join(","),
        ),
        (
            "kube-apiserver-arg=service-account-issuer",
            crate::identity::own_issuer(settings),
        ),
        (
            "kube-apiserver-arg=encryption-provider-config",
            crate::encryption::configuration_digest(settings)?,
        ),
    ];
    shared.extend(derived.map(|(name, value)| (name.to_owned(), value)));
    Ok(shared)
}

fn forget_membership(settings: &Settings) -> anyhow::Result<()> {
    Ok(disk::remove(&record::path(&settings.server_dir()))?)
}

/// `--cluster-reset`.
pub(crate) fn reset(settings: &Settings) -> anyhow::Result<()> {
    sampan_backup::refuse_witness(&settings.data_dir)?;
    anyhow::ensure!(
        !is_on_etcd(settings),
        "this server's data is in etcd, so there is nothing to reset: recover etcd with its own tools, or run `sampan restore FILE`"
    );
    anyhow::ensure!(
        situation(settings)?.contents == DirectoryContents::Member,
        "this server is no member of an HA cluster, so there is nothing to reset; start it without --cluster-reset"
    );
    let files = files(settings);
    if let Err(error) = raft::reset(&files) {
        let advice = advice::for_reset(&error);
        let context = format!("cannot reset the cluster in {}", files.directory.display());
        return Err(advice::append(error.into(), advice).context(context));
    }
    forget_membership(settings)?;
    tracing::warn!(
        "the cluster has been reset to this one server. Writes that it never received are lost. Stop all other servers \
         and run `sampan member rejoin` on each, or they may go on as a second cluster"
    );
    tracing::info!(
        "now start this server without --cluster-reset and without --server: with --cluster-init for others to join \
         again, or without it to stay a single server"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_server_that_had_a_cluster_does_not_begin_anew() {
        let settings = Settings {
            data_dir: std::env::temp_dir().join(format!("sampan-lost-{}", std::process::id())),
            ..Settings::default()
        };
        let directory = files(&settings).directory;
        std::fs::create_dir_all(&directory).unwrap();
        refuse_lost_store(&settings).unwrap();

        std::fs::write(controlplane::cluster_file(&settings), "{}").unwrap();
        let error = refuse_lost_store(&settings).unwrap_err().to_string();
        assert!(error.contains("db/state.db is missing"), "{error}");
        std::fs::remove_dir(&directory).unwrap();
        refuse_lost_store(&settings).unwrap_err();
        std::fs::remove_dir_all(&settings.data_dir).unwrap();
    }

    /// A released server compares these texts with its own.
    #[test]
    fn shared_settings_read_as_in_released_versions() {
        let mut settings = Settings::default();
        for (name, value) in [
            ("cluster-cidr", "10.42.0.0/16"),
            ("service-cidr", "10.43.0.0/16"),
            ("cluster-domain", "home"),
            ("service-node-port-range", "30000-30100"),
            ("https-listen-port", "6443"),
            ("disable", "traefik"),
            ("lb-pool", "192.0.2.8-192.0.2.9"),
            ("node-failover", "upstream"),
        ] {
            (options::find(name).unwrap().apply)(&mut settings, value).unwrap();
        }
        let shown = |settings: &Settings| {
            let all = shared_settings(settings).unwrap().into_iter();
            let own = all.filter(|(name, _)| !name.starts_with("kube-apiserver-arg"));
            Vec::from_iter(own.map(|(name, value)| format!("{name}={value}"))).join(" ")
        };
        assert_eq!(
            shown(&settings),
            "api-vip= cluster-cidr=10.42.0.0/16 cluster-dns=10.43.0.10 cluster-domain=home disable=ingress \
             flannel-backend=vxlan flannel-external-ip=false https-listen-port=6443 lb-pool=192.0.2.8-192.0.2.9 \
             node-failover=upstream raft-profile=fast service-cidr=10.43.0.0/16 service-node-port-range=30000-30100"
        );
        settings.witness = true;
        assert_eq!(shown(&settings), "raft-profile=fast");
    }
}
