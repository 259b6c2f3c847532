//! Moves a whole cluster between etcd and an SQLite database, which is what backups are made from and restored to.

use sampan_store::raft::MemberStatus;
use sampan_store::sqlite::{Loader, Snapshot};
use sampan_store::{Record, Revision, SqliteOptions};
use sampan_util::task;
use tokio::sync::mpsc;

use crate::client::Client;
use crate::election::Roster;
use crate::layout::{self, EPOCH, FORMAT, HEAD, KEYS, META, Meta, SERVERS, STRIDE, clock_revision};
use crate::messages::{Compare, RangeRequest, RequestOp, TxnRequest};
use crate::state::Position;
use crate::{Endpoints, Error, TIMEOUT, read};

/// Well below etcd's default limit for a request. A larger record goes alone.
const BATCH_BYTES: usize = 512 << 10;
const CLAIM_LOST: &str = "another server has taken over the import";

/// The cluster that etcd holds.
#[derive(Debug, Clone, Default)]
pub struct Cluster {
    pub id: String,
    /// False while its first server creates it.
    pub is_ready: bool,
    pub servers: Vec<MemberStatus>,
}

/// What etcd held at one moment.
pub struct Survey {
    pub cluster: Option<Cluster>,
    /// It holds keys of a kube-apiserver or k3s.
    pub has_kubernetes_data: bool,
    client: Client,
    meta_revision: u64,
    etcd_revision: u64,
}

pub async fn survey(endpoints: &Endpoints) -> Result<Survey, Error> {
    let client = Client::connect_any(endpoints, TIMEOUT).await?.bulk();
    let mut response = client.range(RangeRequest::key(META)).await?;
    let kv = response.kvs.pop();
    let servers = Roster::read(&client).await?.members();
    let meta = kv.as_ref().map(Meta::decode).transpose()?;
    // etcd's roles may deny this read.
    let foreign = client.get("/registry/namespaces/kube-system").await;
    Ok(Survey {
        cluster: meta.map(|meta| Cluster {
            id: meta.cluster_id,
            is_ready: meta.ready,
            servers,
        }),
        has_kubernetes_data: foreign.is_ok_and(|kv| kv.is_some()),
        client,
        meta_revision: kv.map_or(0, |kv| kv.mod_revision),
        etcd_revision: response.header.revision,
    })
}

impl Survey {
    /// Deletes the cluster that was found, and begins a new one. `None` if another server came first.
    pub async fn claim(self, cluster_id: &str) -> Result<Option<PendingCluster>, Error> {
        let meta = Meta {
            format: FORMAT,
            cluster_id: cluster_id.to_owned(),
            ..Meta::default()
        };
        let request = TxnRequest::when(
            vec![Compare::modified_at(META, self.meta_revision)],
            vec![
                RequestOp::put(META, layout::to_json(&meta)),
                RequestOp::delete(RangeRequest::key(HEAD)),
                RequestOp::delete(RangeRequest::prefix(KEYS)),
                RequestOp::delete(RangeRequest::prefix(SERVERS)),
            ],
        );
        let response = self.client.txn(request).await?;
        Ok(response.succeeded.then(|| PendingCluster {
            client: self.client,
            meta: meta.above(clock_revision(), self.etcd_revision),
            meta_revision: response.header.revision,
        }))
    }
}

/// A cluster that no server can open or join yet.
pub struct PendingCluster {
    client: Client,
    meta: Meta,
    meta_revision: u64,
}

impl PendingCluster {
    async fn commit(&self, changes: Vec<RequestOp>) -> Result<(), Error> {
        let claimed = vec![Compare::modified_at(META, self.meta_revision)];
        let response = self.client.txn(TxnRequest::when(claimed, changes)).await?;
        (response.succeeded.then_some(())).ok_or(Error::Connect(CLAIM_LOST.to_owned()))
    }

    /// Copies the live keys of a database, under revisions above all of its own. Returns how many.
    pub async fn import(&mut self, database: &SqliteOptions) -> Result<usize, Error> {
        let database = database.clone();
        let snapshot = blocking(move || {
            let snapshot = Snapshot::open(&database)?;
            Ok((snapshot.check()?, snapshot))
        });
        let (seen, snapshot) = snapshot.await?;
        self.meta = self.meta.clone().above(seen, self.meta_revision);

        let (sender, mut records) = mpsc::channel(STRIDE as usize);
        let scan = blocking(move || {
            let send = |record| sender.blocking_send(record);
            snapshot.scan(|record| send(record).map_err(|_| sampan_store::Error::Unavailable))
        });
        let (mut batch, mut bytes, mut count) = (Vec::<Record>::new(), 0, 0);
        while let Some(record) = records.recv().await {
            let size = record.key.len() + record.value.len();
            if batch.len() as u64 == STRIDE || bytes + size > BATCH_BYTES {
                self.put(&std::mem::take(&mut batch)).await?;
                bytes = 0;
            }
            batch.push(record);
            (bytes, count) = (bytes + size, count + 1);
        }
        scan.await?;
        self.put(&batch).await.map(|()| count)
    }

    async fn put(&self, batch: &[Record]) -> Result<(), Error> {
        let mut puts = Vec::new();
        for (offset, record) in (self.meta.base..).zip(batch) {
            puts.push(layout::put(&record.key, offset, &record.value));
        }
        match (self.commit(puts).await, batch.first()) {
            (Err(error), Some(record)) if !error.is_transient() => Err(Error::Import {
                key: record.key.to_string(),
                reason: error.to_string(),
            }),
            (result, _) => result,
        }
    }

    pub async fn finish(mut self) -> Result<(), Error> {
        self.meta.ready = true;
        let meta = RequestOp::put(META, layout::to_json(&self.meta));
        self.commit(vec![meta]).await
    }
}

/// Starts at once.
fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, sampan_store::Error> + Send + 'static,
) -> impl Future<Output = Result<T, sampan_store::Error>> {
    let task = task::spawn_blocking(work);
    async { task.await.unwrap_or(Err(sampan_store::Error::Unavailable)) }
}

/// Writes one consistent state of the cluster to a new database, whose directory must not exist. Blocks, and needs no runtime.
pub fn export(endpoints: &Endpoints, cluster_id: &str, to: &SqliteOptions) -> Result<(), Error> {
    let copy = async || -> Result<Revision, Error> {
        let client = Client::connect_any(endpoints, 4 * TIMEOUT).await?;
        let (_, _, now) = read::meta(&client, cluster_id).await?;
        let head = client
            .range(RangeRequest::key(HEAD).at(now))
            .await?
            .kvs
            .pop();
        let head = head.as_ref().map(Position::of).transpose()?;
        let mut loader = Loader::create(to)?;
        let insert = |record: Record, _| match &*record.key {
            EPOCH => Ok(()),
            _ => Ok(loader.insert(record)?),
        };
        read::scan(&client, now, insert).await?;
        Ok(loader.finish(head.unwrap_or_default().revision())?)
    };
    let run = || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().build();
        let runtime = runtime.map_err(|error| Error::Connect(error.to_string()))?;
        runtime.block_on(copy()).map(drop)
    };
    // A thread of its own, because the caller's may be inside a runtime.
    let done = std::thread::scope(|scope| scope.spawn(run).join());
    done.unwrap_or(Err(sampan_store::Error::Unavailable.into()))
}
