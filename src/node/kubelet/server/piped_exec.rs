//! An exec with input and without a terminal, as in `kubectl exec -i db -- dd of=FILE <dump`.
//!
//! containerd's streaming server closes a command's input as soon as the command closes its output, and still reports
//! success. So for these sessions the kubelet takes the place of that server, and runs the command through the task API.
//! Clients reach it through the same relays as they would reach the runtime.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use http::header::{self, HeaderMap, HeaderValue};
use http::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use rustix::fs::{CWD, FileType, Mode, mknodat};
use sampan_cri::exec::Exec;
use sampan_net::{empty, relay};
use sampan_util::task;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::net::unix::pipe;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::HandlerResult;
use super::channels::{self, RUNTIME_PROTOCOL};
use super::spdy_server::{self, Event, Reader, Writer};
use super::stream::Streams;

/// Below the agent's directory. It has the FIFOs of the commands that are starting.
const FIFO_DIRECTORY: &str = "exec";
const SPDY: &str = "SPDY/3.1";
const PROTOCOL_HEADER: &str = "x-stream-protocol-version";
const BUFFER_BYTES: usize = 32 * 1024;
/// How long a client may take to open its streams, and the shim to open the input FIFO.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
enum ExecError {
    #[error("cannot connect the command's input and output: {0}")]
    Fifo(#[from] io::Error),
    #[error(transparent)]
    Runtime(#[from] sampan_cri::Error),
}

/// How the client is connected.
#[derive(Debug, Clone, Copy)]
pub(super) enum Protocol {
    /// With this subprotocol.
    WebSocket(&'static str),
    Spdy,
}

impl Protocol {
    /// `None` for the protocols from before Kubernetes 1.4, and for base64 channels, which cannot end their input.
    pub(super) fn negotiate(headers: &HeaderMap) -> Option<Self> {
        let has = |name: &str, wanted: &str| {
            let values = headers.get_all(name).iter();
            values
                .flat_map(|value| value.to_str().unwrap_or_default().split(','))
                .any(|value| value.trim().eq_ignore_ascii_case(wanted))
        };
        if has("upgrade", SPDY) && has(PROTOCOL_HEADER, RUNTIME_PROTOCOL) {
            return Some(Self::Spdy);
        }
        channels::negotiate_protocol(headers).map(Self::WebSocket)
    }

    fn accept(self, request: &HeaderMap) -> HandlerResult {
        if let Self::WebSocket(subprotocol) = self {
            return channels::accept(request, subprotocol);
        }
        let mut response = Response::new(empty());
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        let headers = response.headers_mut();
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(header::UPGRADE, HeaderValue::from_static(SPDY));
        headers.insert(PROTOCOL_HEADER, HeaderValue::from_static(RUNTIME_PROTOCOL));
        Ok(response)
    }
}

/// Upgrades the connection, and runs the command once the client has opened its streams.
pub(super) fn serve(
    mut request: Request<axum::body::Body>,
    protocol: Protocol,
    exec: Exec,
    streams: Streams,
    agent_dir: &Path,
) -> HandlerResult {
    let accepted = protocol.accept(request.headers())?;
    let directory = agent_dir.join(FIFO_DIRECTORY);
    task::spawn_contained("exec", async move {
        let client = match hyper::upgrade::on(&mut request).await {
            Ok(client) => TokioIo::new(client),
            Err(error) => return tracing::debug!(%error, "stream upgrade failed"),
        };
        let (relay_end, server_end) = tokio::io::duplex(2 * BUFFER_BYTES);
        let disconnected = CancellationToken::new();
        let relayed = async {
            let _at_the_end = disconnected.drop_guard_ref();
            match protocol {
                Protocol::WebSocket(name) => {
                    channels::translate(client, relay_end, streams, name).await
                }
                Protocol::Spdy => {
                    relay::relay_spdy(client, relay_end).await;
                    Ok(())
                }
            }
        };
        let served = session(server_end, &exec, streams, &directory, &disconnected);
        let (relayed, served) = tokio::join!(relayed, served);
        if let Err(error) = served.and(relayed) {
            tracing::debug!(%error, "streaming session failed");
        }
    });
    Ok(accepted)
}

/// A client whose streams are open.
struct Client {
    reader: Reader,
    writer: Writer,
    /// The IDs of its streams, by name.
    streams: BTreeMap<String, u32>,
}

async fn session(
    connection: DuplexStream,
    exec: &Exec,
    streams: Streams,
    directory: &Path,
    disconnected: &CancellationToken,
) -> io::Result<()> {
    let (mut reader, writer) = spdy_server::connect(connection);
    let names = Vec::from_iter(channels::roles(streams).map(|(_, name)| name));
    let streams = timeout(OPEN_TIMEOUT, reader.accept(&writer, &names)).await??;
    let mut client = Client {
        reader,
        writer,
        streams,
    };

    let id = format!("{:032x}", rand::random::<u128>());
    let outcome = run(exec, &id, directory, &mut client, disconnected).await;
    let reported = client.report(&status(&outcome)).await;
    drop(client);

    if let Err(error) = exec.delete(&id).await {
        tracing::debug!(%error, "failed to delete an exec process");
    }
    reported
}

/// Returns the exit code, once the command has exited and its output is delivered.
async fn run(
    exec: &Exec,
    id: &str,
    directory: &Path,
    client: &mut Client,
    disconnected: &CancellationToken,
) -> Result<u32, ExecError> {
    let fifos = Fifos::create(directory, id)?;
    let [stdin_path, stdout_path, stderr_path] = fifos.0.each_ref().map(PathBuf::as_path);
    let stdout = pipe::OpenOptions::new().open_receiver(stdout_path)?;
    let stderr = pipe::OpenOptions::new().open_receiver(stderr_path)?;
    exec.create(id, [stdin_path, stdout_path, stderr_path])
        .await?;
    exec.start(id).await?;
    let stdin = open_input(stdin_path).await;
    // From here on the input ends even if this process dies.
    exec.release_input(id).await?;
    let stdin = stdin?;
    drop(fifos);

    let Client {
        reader,
        writer,
        streams,
    } = client;
    let (writer, stream) = (&*writer, |name: &str| streams.get(name).copied());
    let input = async {
        // A client that has disconnected ends the input, and not the command.
        drop(forward_input(reader, writer, stream("stdin"), stdin).await);
        std::future::pending().await
    };
    let output = async {
        let (code, _stdout, _stderr) = tokio::join!(
            exec.wait(id),
            forward_output(stdout, writer, stream("stdout")),
            forward_output(stderr, writer, stream("stderr")),
        );
        code
    };
    tokio::select! {
        never = input => never,
        code = output => return Ok(code?),
        () = disconnected.cancelled() => {}
    }
    // The FIFOs are closed by now, also if the command never reads its input.
    Ok(exec.wait(id).await?)
}

/// The paths of stdin, stdout and stderr. They are needed only until both ends are open.
struct Fifos([PathBuf; 3]);

impl Fifos {
    fn create(directory: &Path, id: &str) -> io::Result<Self> {
        let mut builder = std::fs::DirBuilder::new();
        builder.recursive(true).mode(0o700).create(directory)?;
        let names = ["stdin", "stdout", "stderr"];
        let fifos = Self(names.map(|name| directory.join(format!("{id}-{name}"))));
        for path in &fifos.0 {
            mknodat(CWD, path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)?;
        }
        Ok(fifos)
    }
}

impl Drop for Fifos {
    fn drop(&mut self) {
        for path in &self.0 {
            drop(std::fs::remove_file(path));
        }
    }
}

/// The shim opens its end in the background, and no event tells when.
async fn open_input(path: &Path) -> io::Result<pipe::Sender> {
    let deadline = Instant::now() + OPEN_TIMEOUT;
    loop {
        match pipe::OpenOptions::new().open_sender(path) {
            Err(error)
                if error.raw_os_error() == Some(libc::ENXIO) && Instant::now() < deadline =>
            {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            opened => return opened,
        }
    }
}

/// Runs until the client disconnects. What arrives after the command has closed its input is discarded, as by a pipe.
async fn forward_input(
    reader: &mut Reader,
    writer: &Writer,
    input_stream: Option<u32>,
    stdin: pipe::Sender,
) -> io::Result<()> {
    let mut stdin = Some(stdin);
    loop {
        match reader.next(writer).await? {
            Event::Data { stream, content } if Some(stream) == input_stream => {
                if let Some(pipe) = &mut stdin
                    && pipe.write_all(&content).await.is_err()
                {
                    stdin = None;
                }
            }
            Event::Ended { stream } if Some(stream) == input_stream => stdin = None,
            Event::Data { .. } | Event::Ended { .. } | Event::Opened { .. } => {}
        }
    }
}

/// Runs until the output ends or the client disconnects. Without a stream, the output is discarded.
async fn forward_output(
    mut output: pipe::Receiver,
    writer: &Writer,
    stream: Option<u32>,
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match (output.read(&mut buffer).await?, stream) {
            (0, _) => return Ok(()),
            (count, Some(stream)) => writer.data(stream, &buffer[..count]).await?,
            (_, None) => {}
        }
    }
}

impl Client {
    /// Sends the command's status, and ends all streams. A client may stop sending once its output has ended, so that comes last.
    async fn report(&self, status: &Value) -> io::Result<()> {
        if let Some(&stream) = self.streams.get("error") {
            let status = status.to_string();
            self.writer.data(stream, status.as_bytes()).await?;
        }
        for &stream in self.streams.values() {
            self.writer.end(stream).await?;
        }
        Ok(())
    }
}

/// The Status from which clients take the exit code.
fn status(outcome: &Result<u32, ExecError>) -> Value {
    match outcome {
        Ok(0) => json!({"metadata": {}, "status": "Success"}),
        Ok(code) => json!({
            "metadata": {}, "status": "Failure", "reason": "NonZeroExitCode",
            "message": format!("command terminated with non-zero exit code: exit code {code}"),
            "details": {"causes": [{"reason": "ExitCode", "message": code.to_string()}]},
        }),
        Err(error) => json!({
            "metadata": {}, "status": "Failure", "reason": "InternalError", "code": 500,
            "message": format!("Internal error occurred: error executing command in container: {error}"),
        }),
    }
}
