//! Receives archives, and imports them with the permissions of their sender.

use std::collections::HashMap;
use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use axum::routing::{post, put};
use axum::{Extension, Router};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use sampan_api::{Reason, Status, UserInfo};
use sampan_client::Client;
use sampan_util::task;
use serde_json::json;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, Notify};

use super::{ImportedNames, REMOVALS_PATH, UPLOADS_PATH};
use crate::import::ImportStore;

const MAX_UPLOADS: usize = 16;
/// An upload without a request for this long is dropped.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// Shorter than the timeouts of the API server and of common proxies.
const POLL_TIMEOUT: Duration = Duration::from_secs(20);

/// Where a server keeps its imports.
pub struct ImportTarget {
    /// `None` with `--disable-agent`.
    pub node: Option<String>,
    pub agent_dir: PathBuf,
    /// Makes a client that acts as this user.
    pub client_of: Box<dyn Fn(UserInfo) -> Client + Send + Sync>,
    /// The server's own client, which only creates the CRD of imports.
    pub definer: Client,
}

struct Server {
    target: ImportTarget,
    uploads: Mutex<HashMap<u64, Arc<Upload>>>,
}

/// An archive that is being received or imported.
struct Upload {
    user: String,
    /// It has no name, so that neither a crash nor a client that gives up leaves it behind.
    file: File,
    activity: Arc<Notify>,
    import: OnceLock<Shared<BoxFuture<'static, Result<ImportedNames, Status>>>>,
}

/// The API server's filters turn a Status among the extensions into the response.
struct Failure(Status);

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        Extension(self.0).into_response()
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        Self(Status::internal(format!(
            "cannot save the archive on the server: {error}"
        )))
    }
}

type Caller = Extension<Arc<UserInfo>>;

/// To be served behind authentication and authorization.
pub fn router(target: ImportTarget) -> Router {
    Router::new()
        .route(UPLOADS_PATH, post(create))
        .route(&format!("{UPLOADS_PATH}/{{id}}/{{offset}}"), put(write))
        .route(&format!("{UPLOADS_PATH}/{{id}}"), post(finish))
        .route(REMOVALS_PATH, post(remove))
        .with_state(Arc::new(Server {
            target,
            uploads: Mutex::default(),
        }))
}

impl Server {
    fn node(&self) -> Result<String, Failure> {
        let message = "this server runs no node, which imports need: use another server";
        self.target
            .node
            .clone()
            .ok_or_else(|| Failure(Status::bad_request(message)))
    }

    async fn upload(&self, id: u64, user: &UserInfo) -> Result<Arc<Upload>, Failure> {
        let uploads = self.uploads.lock().await;
        let Some(upload) = uploads
            .get(&id)
            .filter(|upload| upload.user == user.username)
        else {
            let message = "the server does not know this upload: it has restarted, or the requests went to several servers";
            return Err(Failure(Status::new(Reason::Gone, message)));
        };
        upload.activity.notify_one();
        Ok(Arc::clone(upload))
    }

    /// Starts a change of the store on a thread that may block. It goes on if the client hangs up.
    fn change_store<T: Send + 'static>(
        &self,
        node: String,
        user: &UserInfo,
        change: impl AsyncFnOnce(&ImportStore) -> anyhow::Result<T> + Send + 'static,
    ) -> BoxFuture<'static, Result<T, Status>> {
        let client = (self.target.client_of)(user.clone());
        let agent_dir = self.target.agent_dir.clone();
        let definer = self.target.definer.clone();
        let job = task::spawn_blocking(move || -> anyhow::Result<T> {
            let store = ImportStore::open(client, node, &agent_dir)?.with_definer(definer);
            let result = Handle::current().block_on(change(&store));
            let pruned = Handle::current().block_on(store.prune());
            result.and_then(|value| pruned.map(|()| value))
        });
        Box::pin(async move {
            let result = job.await.map_err(Status::internal)?;
            result.map_err(|error| Status::bad_request(format!("{error:#}")))
        })
    }
}

async fn create(
    State(server): State<Arc<Server>>,
    Extension(user): Caller,
) -> Result<String, Failure> {
    server.node()?;
    let mut uploads = server.uploads.lock().await;
    if uploads.len() >= MAX_UPLOADS {
        let message = "too many archives are being uploaded; try again in a few minutes";
        return Err(Failure(Status::new(Reason::TooManyRequests, message)));
    }

    // Unlike a counter, the time gives different IDs on each server and after a restart.
    let mut id = jiff::Timestamp::now().as_microsecond().unsigned_abs();
    while uploads.contains_key(&id) {
        id += 1;
    }
    let path = server.target.agent_dir.join(format!("image-upload-{id}"));
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path)?;
    fs::remove_file(&path)?;

    let activity = Arc::<Notify>::default();
    let upload = Upload {
        user: user.username.clone(),
        file,
        activity: Arc::clone(&activity),
        import: OnceLock::new(),
    };
    uploads.insert(id, Arc::new(upload));
    drop(task::spawn(
        "image upload",
        expire(Arc::clone(&server), id, activity),
    ));
    Ok(id.to_string())
}

async fn expire(server: Arc<Server>, id: u64, activity: Arc<Notify>) {
    while tokio::time::timeout(IDLE_TIMEOUT, activity.notified())
        .await
        .is_ok()
    {}
    server.uploads.lock().await.remove(&id);
}

async fn write(
    State(server): State<Arc<Server>>,
    Extension(user): Caller,
    Path((id, offset)): Path<(u64, u64)>,
    chunk: Bytes,
) -> Result<(), Failure> {
    let upload = server.upload(id, &user).await?;
    if upload.import.get().is_some() || offset != upload.file.metadata()?.len() {
        return Err(Failure(Status::bad_request(
            "the chunk does not continue the upload",
        )));
    }

    let written = task::spawn_blocking(move || upload.file.write_all_at(&chunk, offset)).await;
    let written = written.map_err(|error| Failure(Status::internal(error)))?;
    if written.is_err() {
        // A full disk gets its space back at once.
        server.uploads.lock().await.remove(&id);
    }
    Ok(written?)
}

async fn finish(
    State(server): State<Arc<Server>>,
    Extension(user): Caller,
    Path(id): Path<u64>,
) -> Result<String, Failure> {
    let upload = server.upload(id, &user).await?;
    let node = server.node()?;
    let file = upload.file.try_clone()?;
    let import = upload.import.get_or_init(|| {
        let change = async move |store: &ImportStore| import_file(store, file).await;
        server.change_store(node, &user, change).shared()
    });

    let Ok(result) = tokio::time::timeout(POLL_TIMEOUT, import.clone()).await else {
        return Ok(json!(null).to_string());
    };
    server.uploads.lock().await.remove(&id);
    Ok(json!(result.map_err(Failure)?).to_string())
}

async fn import_file(store: &ImportStore, file: File) -> anyhow::Result<ImportedNames> {
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    let result = store.import(path.as_ref()).await;
    result.map_err(|error| anyhow::Error::msg(format!("{error:#}").replace(&path, "the upload")))
}

async fn remove(
    State(server): State<Arc<Server>>,
    Extension(user): Caller,
    image: String,
) -> Result<(), Failure> {
    let change = async move |store: &ImportStore| store.remove(&image).await;
    server
        .change_store(server.node()?, &user, change)
        .await
        .map_err(Failure)
}
