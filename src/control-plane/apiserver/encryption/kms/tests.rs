//! Tests against a fake plugin, over a socket.

#![allow(clippy::unwrap_used)]
use std::convert::Infallible;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::{BufMut as _, Bytes, BytesMut};
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::UnixListener;

use super::wire::{
    DecryptRequest, DecryptResponse, EncryptRequest, EncryptResponse, KEY, StatusResponse,
};
use super::*;

/// Encrypts by flipping bits; the test sets its key number.
#[derive(Default)]
struct Fake {
    key: AtomicU32,
    asked: AtomicU32,
}

fn turned(text: &[u8]) -> Vec<u8> {
    text.iter().map(|byte| !byte).collect()
}

impl Fake {
    fn answer(&self, path: &str, question: &[u8]) -> Vec<u8> {
        let key_id = format!("key-{}", self.key.load(Ordering::Relaxed));
        match path.rsplit('/').next().unwrap() {
            "Status" => StatusResponse {
                version: "v2".to_owned(),
                healthz: "ok".to_owned(),
                key_id,
            }
            .encode_to_vec(),
            "Encrypt" => EncryptResponse {
                ciphertext: turned(&EncryptRequest::decode(question).unwrap().plaintext),
                key_id,
                annotations: [("a.test".to_owned(), vec![1])].into(),
            }
            .encode_to_vec(),
            _ => {
                self.asked.fetch_add(1, Ordering::Relaxed);
                let question = DecryptRequest::decode(question).unwrap();
                assert_eq!(question.annotations["a.test"], [1]);
                let plaintext = turned(&question.ciphertext);
                DecryptResponse { plaintext }.encode_to_vec()
            }
        }
    }

    /// One length-prefixed message, followed by the status trailer.
    async fn serve(self: Arc<Self>, listener: UnixListener) {
        while let Ok((stream, _)) = listener.accept().await {
            let own = Arc::clone(&self);
            let service = service_fn(move |request: Request<Incoming>| {
                let own = Arc::clone(&own);
                async move {
                    let path = request.uri().path().to_owned();
                    let question = request.into_body().collect().await.unwrap().to_bytes();
                    let answer = own.answer(&path, &question[5..]);
                    let mut message = BytesMut::new();
                    message.put_u8(0);
                    message.put_u32(u32::try_from(answer.len()).unwrap());
                    message.put_slice(&answer);
                    let mut end = HeaderMap::new();
                    end.insert("grpc-status", "0".parse().unwrap());
                    let frames = [Frame::data(message.freeze()), Frame::trailers(end)];
                    let frames = frames.map(Ok::<Frame<Bytes>, Infallible>);
                    let body = StreamBody::new(futures_util::stream::iter(frames));
                    let response = Response::builder().header("content-type", "application/grpc");
                    Ok::<_, Infallible>(response.body(body).unwrap())
                }
            });
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            tokio::spawn(server.serve_connection(TokioIo::new(stream), service));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plugin_holds_the_key_and_is_asked_once_for_each_seed() {
    let name = format!("sampan-kms-{}.sock", std::process::id());
    let socket = std::env::temp_dir().join(name);
    drop(std::fs::remove_file(&socket));
    let fake = Arc::new(Fake::default());
    let listener = UnixListener::bind(&socket).unwrap();
    tokio::spawn(Arc::clone(&fake).serve(listener));
    let path = socket.clone();
    let kms = move || Arc::new(Kms::new("k", path.clone(), Duration::from_secs(3)));
    let check = move || {
        let random = SystemRandom::new();
        let first = kms();
        let sealed = first.seal(&random, b"/a", b"secret").unwrap();
        let other = first.seal(&random, b"/b", b"secret").unwrap();
        let object = EncryptedObject::decode(&*sealed).unwrap();
        assert_eq!(
            (object.key_id.as_str(), object.source_type),
            ("key-0", SEED)
        );
        assert!(first.is_current(&sealed));

        let next = kms();
        assert_eq!(next.open(b"/a", &sealed).unwrap(), b"secret");
        assert_eq!(next.open(b"/b", &other).unwrap(), b"secret");
        assert_eq!(next.open(b"/b", &sealed), None, "it was moved");
        assert_eq!(fake.asked.load(Ordering::Relaxed), 1);

        fake.key.store(1, Ordering::Relaxed);
        let last = kms();
        last.seal(&random, b"/a", b"").unwrap();
        assert!(!last.is_current(&sealed), "there is a new key");

        // Upstream's format from before it used seeds.
        let key = Kind::AesGcm.cipher(&[7; 32]).unwrap();
        let old = EncryptedObject {
            data: key.seal(&random, b"/a", b"old").unwrap(),
            source: turned(&[7; 32]),
            source_type: KEY,
            ..object
        };
        assert_eq!(last.open(b"/a", &old.encode_to_vec()).unwrap(), b"old");
    };
    tokio::task::spawn_blocking(check).await.unwrap();
    std::fs::remove_file(&socket).unwrap();
}
