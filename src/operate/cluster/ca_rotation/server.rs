//! The server and witness side of a CA rotation.
//!
//! A record is only ever pushed, to the address that the membership has for a server. There is no request that returns
//! keys, so the old peer CA alone fetches none.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use sampan_pki::files;
use sampan_pki::rotation::{REQUEST_FILE, Rotation, Stage};
use sampan_store::raft::{CallError, MemberId, MemberStatus};
use sampan_util::task;
use tokio::sync::Mutex;

use super::ServerReport;
use crate::ha::peer::{PeerNetwork, Service};
use crate::ha::store::MemberStore;

const PUSH_TIMEOUT: Duration = Duration::from_secs(20);

/// Reloads the files of the `tls` directory. May block.
pub type Reload = Arc<dyn Fn() -> Result<(), String> + Send + Sync>;

pub struct ServerRotation {
    name: String,
    dir: PathBuf,
    member: Option<(Arc<MemberStore>, PeerNetwork)>,
    reload: Reload,
    /// The applied stage; locked while it changes.
    applied: Arc<Mutex<Option<Stage>>>,
}

impl ServerRotation {
    /// For a server that has just loaded its keys from `dir`.
    pub fn new(
        name: String,
        dir: PathBuf,
        member: Option<(Arc<MemberStore>, PeerNetwork)>,
        reload: Reload,
    ) -> Result<Arc<Self>, sampan_pki::Error> {
        let stage = Rotation::load(&dir)?.map(|record| record.stage);
        Ok(Arc::new(Self {
            applied: Arc::new(Mutex::new(stage)),
            name,
            dir,
            member,
            reload,
        }))
    }

    /// Adopts root's request, if there is one, and brings the other servers to this one's stage. This server comes first.
    pub async fn synchronize(self: &Arc<Self>) -> Vec<ServerReport> {
        let adopted = self.advance(Self::adopt_request).await;
        let mut reports = vec![ServerReport {
            name: self.name.clone(),
            stage: self.applied.lock().await.clone(),
            problem: adopted.as_ref().err().cloned(),
        }];
        if let (Some((store, network)), Ok(record)) = (&self.member, adopted) {
            let mut others = store.all_members().await;
            others.retain(|one| one.id != store.id());
            let pushes = others.iter().map(|one| push(network, one, record.clone()));
            reports.extend(join_all(pushes).await);
        }
        reports
    }

    /// Handles a push, which is empty from a server without a record. Responds with the stage.
    pub async fn receive(
        self: &Arc<Self>,
        from: MemberId,
        request: Bytes,
    ) -> Result<Bytes, String> {
        let mut members = self.member.iter().flat_map(|(store, _)| store.members());
        if !members.any(|one| one.id == from && !one.server.is_witness) {
            return Err("the sender is no server of this cluster".to_owned());
        }
        let adopt = move |own: &Self| match request.is_empty() {
            true => Ok(()),
            false => Rotation::decode(&String::from_utf8_lossy(&request))?.adopt(&own.dir),
        };
        let stage = self.advance(adopt).await?.map(|record| record.stage);
        let response = serde_json::to_vec(&stage).map_err(|error| error.to_string())?;
        Ok(response.into())
    }

    fn adopt_request(&self) -> Result<(), sampan_pki::Error> {
        let path = self.dir.join(REQUEST_FILE);
        let Some(text) = files::read_private(&path)? else {
            return Ok(());
        };
        // The command writes it again if this fails.
        std::fs::remove_file(&path).map_err(|source| sampan_pki::Error::Write { path, source })?;
        Rotation::decode(&text)?.adopt(&self.dir)
    }

    /// Changes the record and applies it. Runs to completion even if the caller is cancelled.
    async fn advance(
        self: &Arc<Self>,
        change: impl FnOnce(&Self) -> Result<(), sampan_pki::Error> + Send + 'static,
    ) -> Result<Option<Rotation>, String> {
        let mut applied = Arc::clone(&self.applied).lock_owned().await;
        let own = Arc::clone(self);
        let work = move || {
            let record = change(&own).and_then(|()| Rotation::settle(&own.dir));
            let record = record.map_err(|error| error.to_string())?;
            if let Some(record) = &record
                && applied.as_ref() != Some(&record.stage)
            {
                if let Some((_, network)) = &own.member {
                    network
                        .reload(&own.dir)
                        .map_err(|error| error.to_string())?;
                }
                (own.reload)()?;
                tracing::info!(stage = %record.stage, "the CA rotation has advanced");
                *applied = Some(record.stage.clone());
            }
            Ok(record)
        };
        let done = task::spawn_blocking(work).await;
        done.map_err(|error| error.to_string())?
    }
}

async fn push(network: &PeerNetwork, to: &MemberStatus, record: Option<Rotation>) -> ServerReport {
    let record = record.map(|record| match to.server.is_witness {
        true => record.for_witness().encode(),
        false => record.encode(),
    });
    let request = Bytes::from(record.unwrap_or_default());
    let peer = (to.id, to.server.address.as_str());
    let response = network.request(Service::Authorities, peer, request, PUSH_TIMEOUT);
    let mut report = ServerReport {
        name: to.server.name.clone(),
        ..ServerReport::default()
    };
    match response.await {
        Ok(response) => report.stage = serde_json::from_slice(&response).unwrap_or_default(),
        Err(CallError::NotSent(why)) => {
            report.problem = Some(format!(
                "it is unreachable ({why}); start it, or run `sampan member remove {}`",
                report.name
            ));
        }
        Err(CallError::Failed(why)) => report.problem = Some(why),
    }
    report
}
