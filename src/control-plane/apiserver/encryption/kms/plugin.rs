//! The KMS plugin client: a dedicated thread that holds the connection and polls for key changes.
//!
//! Encryption and decryption run outside any runtime, so callers block on this thread, but only on the first use of a
//! seed.

use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use parking_lot::RwLock;
use prost::Message;
use ring::rand::{SecureRandom as _, SystemRandom};
use tokio::net::UnixStream;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::{Instant, sleep_until, timeout};
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};

use super::wire::{
    DecryptRequest, DecryptResponse, EncryptRequest, EncryptResponse, EncryptedObject, SEED,
    StatusRequest, StatusResponse,
};
use crate::uid::new_uid;

/// The poll interval for a healthy plugin; the next constant is for an unhealthy one.
const POLL_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// How long the current key is still used for encryption after the plugin was last healthy.
const TRUSTED: Duration = Duration::from_secs(180);
/// How long to wait for the first response: the plugin may start together with the server.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
const FIRST_PAUSE: Duration = Duration::from_millis(250);

/// The seed that encrypts new values.
#[derive(Debug, Clone)]
pub(super) struct CurrentSeed {
    pub(super) seed: [u8; 32],
    /// The header for new values, with empty `data`.
    pub(super) header: EncryptedObject,
    until: Instant,
}

/// A request to the worker thread, with its reply channel.
enum WorkerRequest {
    Current(mpsc::SyncSender<()>),
    Open(
        Box<EncryptedObject>,
        mpsc::SyncSender<Result<Vec<u8>, String>>,
    ),
}

/// `None` until the first status call has completed.
type SharedSeed = Arc<RwLock<Option<Result<CurrentSeed, String>>>>;

/// A handle to the worker thread, which exits when this is dropped.
pub(super) struct Plugin {
    asks: UnboundedSender<WorkerRequest>,
    current: SharedSeed,
}

impl Plugin {
    pub(super) fn start(name: &str, socket: PathBuf, patience: Duration) -> std::io::Result<Self> {
        let (asks, asked) = unbounded_channel();
        let current = SharedSeed::default();
        let worker = Worker {
            name: name.to_owned(),
            timeout: patience,
            current: Arc::clone(&current),
            was_there: false,
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        std::thread::Builder::new()
            .name("kms".to_owned())
            .spawn(move || runtime.block_on(worker.run(&socket, asked)))?;
        Ok(Self { asks, current })
    }

    fn ask<T>(&self, ask: impl FnOnce(mpsc::SyncSender<T>) -> WorkerRequest) -> Result<T, String> {
        let (back, answer) = mpsc::sync_channel(1);
        let gone = || "the KMS client has stopped".to_owned();
        self.asks.send(ask(back)).map_err(|_| gone())?;
        answer.recv().map_err(|_| gone())
    }

    fn known(&self) -> Option<Result<CurrentSeed, String>> {
        self.current.read().clone()
    }

    /// The current seed. Only calls before the first status block; later ones fail at once if the plugin is down.
    pub(super) fn current(&self) -> Result<CurrentSeed, String> {
        if self.known().is_none() {
            self.ask(WorkerRequest::Current)?;
        }
        let current = self.known().ok_or("the plugin has not responded")??;
        match current.until > Instant::now() {
            true => Ok(current),
            false => Err("the plugin's key ID has not been confirmed for too long".to_owned()),
        }
    }

    /// The plugin's current key ID, if it has reported one.
    pub(super) fn key_id(&self) -> Option<String> {
        Some(self.known()?.ok()?.header.key_id)
    }

    /// Decrypts the seed or key of a value.
    pub(super) fn open(&self, object: EncryptedObject) -> Result<Vec<u8>, String> {
        self.ask(|back| WorkerRequest::Open(Box::new(object), back))?
    }
}

struct Worker {
    name: String,
    timeout: Duration,
    current: SharedSeed,
    was_there: bool,
}

fn channel(socket: &Path) -> Channel {
    let socket = socket.to_owned();
    let open = move |_: http::Uri| {
        let socket = socket.clone();
        async move { UnixStream::connect(socket).await.map(TokioIo::new) }
    };
    // The address is a formality; the connector ignores it.
    Endpoint::from_static("http://localhost").connect_with_connector_lazy(tower::service_fn(open))
}

impl Worker {
    async fn run(mut self, socket: &Path, mut asked: UnboundedReceiver<WorkerRequest>) {
        let channel = channel(socket);
        let mut next = Instant::now();
        loop {
            let ask = tokio::select! {
                ask = asked.recv() => match ask {
                    Some(ask) => Some(ask),
                    None => return,
                },
                () = sleep_until(next) => None,
            };
            match ask {
                Some(WorkerRequest::Open(object, back)) => {
                    let found = self.open(&channel, *object).await;
                    // The receiver may have been dropped.
                    let _heard = back.send(found);
                }
                Some(WorkerRequest::Current(back)) => {
                    next = self.poll_status(&channel).await;
                    let _heard = back.send(());
                }
                None => next = self.poll_status(&channel).await,
            }
        }
    }

    /// Polls the plugin's key ID and returns the time of the next poll.
    async fn poll_status(&mut self, channel: &Channel) -> Instant {
        // Computed before the call, which may be slow.
        let until = Instant::now() + TRUSTED;
        let found = self.renew(channel, until).await;
        let pause = if found.is_ok() {
            POLL_INTERVAL
        } else {
            RETRY_INTERVAL
        };
        let mut current = self.current.write();
        match found {
            Ok(new) => *current = Some(Ok(new)),
            Err(why) => {
                tracing::warn!(provider = self.name, why, "KMS plugin is unhealthy");
                // A confirmed key stays valid until it expires.
                if !matches!(*current, Some(Ok(_))) {
                    *current = Some(Err(why));
                }
            }
        }
        Instant::now() + pause
    }

    fn known(&self) -> Option<CurrentSeed> {
        let current = self.current.read();
        current.as_ref()?.as_ref().ok().cloned()
    }

    async fn renew(&mut self, channel: &Channel, until: Instant) -> Result<CurrentSeed, String> {
        let status: StatusResponse = self.call(channel, "Status", StatusRequest {}).await?;
        if status.healthz != "ok" {
            let why = status.healthz;
            return Err(format!("got unexpected healthz status: {why}"));
        }
        if !["v2", "v2beta1"].contains(&status.version.as_str()) {
            let version = status.version;
            return Err(format!("expected KMSv2 API version v2, got {version}"));
        }
        let is_same = |known: &CurrentSeed| known.header.key_id == status.key_id;
        if let Some(known) = self.known().filter(is_same) {
            return Ok(CurrentSeed { until, ..known });
        }
        let mut seed = [0; 32];
        let filled = SystemRandom::new().fill(&mut seed);
        filled.map_err(|_| "the system's random number generator failed")?;
        let question = EncryptRequest {
            plaintext: seed.to_vec(),
            uid: new_uid(),
        };
        let sealed: EncryptResponse = self.call(channel, "Encrypt", question).await?;
        let header = EncryptedObject {
            data: Vec::new(),
            key_id: sealed.key_id,
            source: sealed.ciphertext,
            annotations: sealed.annotations,
            source_type: SEED,
        };
        header.check()?;
        if header.key_id != status.key_id {
            return Err(
                "the plugin encrypted with a different key ID than its status reports".to_owned(),
            );
        }
        Ok(CurrentSeed {
            seed,
            header,
            until,
        })
    }

    async fn open(
        &mut self,
        channel: &Channel,
        object: EncryptedObject,
    ) -> Result<Vec<u8>, String> {
        let question = DecryptRequest {
            ciphertext: object.source,
            uid: new_uid(),
            key_id: object.key_id,
            annotations: object.annotations,
        };
        let answer: DecryptResponse = self.call(channel, "Decrypt", question).await?;
        Ok(answer.plaintext)
    }

    /// Calls the plugin. The first call is retried, to give the plugin time to start.
    async fn call<Q, A>(
        &mut self,
        channel: &Channel,
        method: &str,
        question: Q,
    ) -> Result<A, String>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        let last = Instant::now() + STARTUP_TIMEOUT;
        loop {
            let answer = timeout(self.timeout, call(channel, method, question.clone())).await;
            let answer = answer.unwrap_or_else(|_| Err("request timed out".to_owned()));
            if answer.is_ok() || self.was_there || Instant::now() >= last {
                self.was_there = true;
                return answer.map_err(|why| format!("{method}: {why}"));
            }
            tokio::time::sleep(FIRST_PAUSE).await;
        }
    }
}

async fn call<Q, A>(channel: &Channel, method: &str, question: Q) -> Result<A, String>
where
    Q: Message + 'static,
    A: Message + Default + 'static,
{
    let told = |status: tonic::Status| status.to_string();
    let path = format!("/v2.KeyManagementService/{method}");
    let path = path.parse().map_err(|_| "no such method")?;
    let mut client = Grpc::new(channel.clone());
    let ready = client.ready().await;
    ready.map_err(|error| sampan_util::chain(&error))?;
    let codec = tonic_prost::ProstCodec::<Q, A>::default();
    let answer = client
        .unary(tonic::Request::new(question), path, codec)
        .await;
    answer.map(tonic::Response::into_inner).map_err(told)
}
