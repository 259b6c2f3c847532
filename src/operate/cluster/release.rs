//! Serves releases to joining machines: `install.sh`, filled in for this server, and the executables.
//!
//! The routes are mounted behind the API server's authentication and authorization; the role `sampan:node-installer` opens
//! them to join tokens. This server's architecture is served from the running executable, others from
//! `<data-dir>/server/release/`. After `sampan upgrade --cluster`, all of that directory is also served below [`ROLLOUT`].
//! Every download can be resumed, and the running executable is compressed for a client that accepts that.

mod download;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use http::header::{AUTHORIZATION, CONTENT_ENCODING};
use http::uri::Authority;
use http::{HeaderMap, HeaderValue, StatusCode};
use parking_lot::Mutex;
use sampan_config::Settings;
pub use sampan_installer::checksum;
use sampan_installer::runtime::PrivateRuntime;
use sampan_installer::signature::Keys;
use sampan_net::{reverse_proxy, routes};
use sampan_pki::JoinToken;
use sampan_util::{encoding, task};

use self::download::{CompressedCopy, accepts_gzip};

pub const BASE: &str = "/sampan/v1/release";
/// Below [`BASE`], the release that root chose for the cluster. In the release directory, the empty file that marks it as such.
pub const ROLLOUT: &str = "rollout";
pub const SUMS: &str = "SHA256SUMS";
pub const SIGNATURE: &str = "SHA256SUMS.minisig";
const DIRECTORY: &str = "release";
const INSTALLER: &str = include_str!("../../../install.sh");
const MARKER: &str = "# @RELEASE@\n";
/// Stays the running executable when an upgrade replaces the file.
const OWN_EXECUTABLE: &str = "/proc/self/exe";
const ARCHITECTURES: [&str; 3] = ["amd64", "arm64", "armv7"];

#[derive(Debug, thiserror::Error)]
enum ReleaseError {
    #[error(
        "send a join token as the bearer token; `sampan token create --print-join-command` prints the command"
    )]
    NoToken,
    #[error("the request has no valid Host header")]
    Host,
    #[error(
        "this server has no such file. For an architecture other than {}, copy a release directory (made by \
         packaging/release) to <data-dir>/server/release on the server",
        own_architecture()
    )]
    NotFound,
    #[error("this server offers no such file for a cluster upgrade")]
    NoRollout,
    #[error(transparent)]
    Keys(#[from] sampan_installer::Error),
    #[error("failed to read {path}: {source}")]
    Read { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Pki(#[from] sampan_pki::Error),
}

impl IntoResponse for ReleaseError {
    fn into_response(self) -> Response {
        let status = match self {
            Self::NoToken | Self::Host => StatusCode::BAD_REQUEST,
            Self::NotFound | Self::NoRollout => StatusCode::NOT_FOUND,
            Self::Read { .. } | Self::Keys(_) | Self::Pki(_) => {
                tracing::error!(error = %self, "failed to serve a joining node");
                StatusCode::INTERNAL_SERVER_ERROR
            }
        };
        routes::text(status, format!("{self}\n")).into_response()
    }
}

fn unreadable(path: &Path) -> impl FnOnce(io::Error) -> ReleaseError + use<> {
    let path = path.to_owned();
    |source| ReleaseError::Read { path, source }
}

struct Site {
    runtime: PrivateRuntime,
    server_dir: PathBuf,
    authority_pem: tokio::sync::watch::Receiver<String>,
    own_checksum: Mutex<Option<String>>,
    own_compressed: Arc<CompressedCopy>,
}

/// `authority_pem` is the CA of the API server's certificate.
pub fn router(settings: &Settings, authority_pem: tokio::sync::watch::Receiver<String>) -> Router {
    let site = Site {
        runtime: PrivateRuntime::of(&settings.data_dir),
        server_dir: settings.server_dir(),
        authority_pem,
        own_checksum: Mutex::default(),
        own_compressed: Arc::new(CompressedCopy::new(
            OWN_EXECUTABLE.as_ref(),
            &settings.data_dir,
        )),
    };
    Router::new()
        .route(&format!("{BASE}/install.sh"), get(installer))
        .route(&format!("{BASE}/{{file}}"), get(download))
        .route(&format!("{BASE}/{ROLLOUT}/{{file}}"), get(rollout))
        .with_state(Arc::new(site))
}

pub fn directory(settings: &Settings) -> PathBuf {
    settings.server_dir().join(DIRECTORY)
}

/// For a server that has moved on to another executable: nodes must not be sent back to its earlier release.
pub fn end_rollout(settings: &Settings) {
    drop(std::fs::remove_file(directory(settings).join(ROLLOUT)));
}

/// The line to paste on a new machine; options can be appended to `role`, which is the installer's arguments. `echo` is built into the shell, so the token
/// is on no command line that other users could read. A failed download fails the line, for cloud-init and the like.
/// curl retries a failed name lookup and a busy server. It gets no timeout, after which it would pipe the script's start twice.
pub fn join_command(server: &str, pin: &str, token: &str, role: &str) -> String {
    format!(
        "echo {} | {{ curl -fsSk --retry 12 --retry-delay 5 --noproxy '*' --pinnedpubkey {} -H @- {} || echo exit 1; }} | sh -s - {role}",
        quoted(&format!("Authorization: Bearer {token}")),
        quoted(pin),
        quoted(&format!("{server}{BASE}/install.sh")),
    )
}

async fn installer(
    State(site): State<Arc<Site>>,
    request: Request,
) -> Result<Response, ReleaseError> {
    let password = bearer_token(&request)
        .ok_or(ReleaseError::NoToken)?
        .password;
    let host = reverse_proxy::host(&request).parse::<Authority>();
    let server = format!("https://{}", host.map_err(|_| ReleaseError::Host)?);
    let mut sums = vec![format!("{}  {}", site.own_checksum().await?, own_file())];
    let mut others = site.released_files().await?;
    let runtime = runtime_name(own_architecture());
    if others.iter().all(|(_, name)| *name != runtime) {
        others.extend(site.runtime.archive().map(|(sum, _)| (sum, runtime)));
    }
    sums.extend(others.iter().map(|(sum, name)| format!("{sum}  {name}")));
    let keys = Keys::installed()?.as_ref().map(Keys::render);
    let script = stamp(&[
        ("release_key", keys.unwrap_or_default().replace('\n', " ")),
        ("release_url", format!("{server}{BASE}")),
        ("release_sums", sums.join("\n")),
        (
            "release_pin",
            sampan_pki::server::serving_key_pin(&site.server_dir.join("tls"))?,
        ),
        (
            "release_token",
            JoinToken::new(&site.authority_pem.borrow(), "node", &password).format(),
        ),
        ("release_server", server),
    ]);
    Ok(routes::text(StatusCode::OK, script).into_response())
}

async fn download(
    State(site): State<Arc<Site>>,
    axum::extract::Path(name): axum::extract::Path<String>,
    headers: HeaderMap,
) -> Result<Response, ReleaseError> {
    if name == own_file() && accepts_gzip(&headers) {
        match site.own_compressed.send(&headers).await {
            Ok(mut response) => {
                let gzip = HeaderValue::from_static("gzip");
                response.headers_mut().insert(CONTENT_ENCODING, gzip);
                return Ok(response);
            }
            Err(error) => {
                tracing::warn!(%error, "cannot compress the executable; sending it as it is")
            }
        }
    }

    let path = if name == own_file() {
        PathBuf::from(OWN_EXECUTABLE)
    } else if site.has_index(&name)
        || site
            .released_files()
            .await?
            .iter()
            .any(|(_, listed)| *listed == name)
    {
        site.release_dir().join(name)
    } else if name == runtime_name(own_architecture())
        && let Some((_, archive)) = site.runtime.archive()
    {
        archive
    } else {
        return Err(ReleaseError::NotFound);
    };
    send(&path, &headers).await
}

#[expect(
    clippy::disallowed_methods,
    reason = "a file that is not served is requested again"
)]
async fn rollout(
    State(site): State<Arc<Site>>,
    axum::extract::Path(name): axum::extract::Path<String>,
    headers: HeaderMap,
) -> Result<Response, ReleaseError> {
    let directory = site.release_dir();
    let is_there = site.has_index(&name) || is_program(&name) && directory.join(&name).is_file();
    match is_there && directory.join(ROLLOUT).exists() {
        true => send(&directory.join(name), &headers).await,
        false => Err(ReleaseError::NoRollout),
    }
}

async fn send(path: &Path, headers: &HeaderMap) -> Result<Response, ReleaseError> {
    download::send(path, headers)
        .await
        .map_err(unreadable(path))
}

impl Site {
    /// The work goes on if the request times out, so that a slow server answers a later attempt.
    async fn own_checksum(self: &Arc<Self>) -> Result<String, ReleaseError> {
        let path = Path::new(OWN_EXECUTABLE);
        let this = Arc::clone(self);
        let work = task::spawn_blocking(move || -> io::Result<String> {
            let mut cached = this.own_checksum.lock();
            let sum = match cached.take() {
                Some(sum) => sum,
                None => checksum(path)?,
            };
            Ok(cached.insert(sum).clone())
        });
        let sum = work.await.map_err(io::Error::other).flatten();
        sum.map_err(unreadable(path))
    }

    fn release_dir(&self) -> PathBuf {
        self.server_dir.join(DIRECTORY)
    }

    /// Whether the name is that of the checksums or their signature, and the file is there.
    #[expect(
        clippy::disallowed_methods,
        reason = "a file that is not served is requested again"
    )]
    fn has_index(&self, name: &str) -> bool {
        [SUMS, SIGNATURE].contains(&name) && self.release_dir().join(name).is_file()
    }

    /// Checksum and name of each file that is served from the release directory.
    #[expect(
        clippy::disallowed_methods,
        reason = "a file that is not served is requested again"
    )]
    async fn released_files(&self) -> Result<Vec<(String, String)>, ReleaseError> {
        let path = self.release_dir().join(SUMS);
        let text = match tokio::fs::read_to_string(&path).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            text => text.map_err(unreadable(&path))?,
        };
        let mut files = servable(&text, own_architecture());
        files.retain(|(_, name)| self.release_dir().join(name).is_file());
        Ok(files)
    }
}

/// The names that the executable for an architecture has in a release, the packed one first.
pub fn executable_names(architecture: &str) -> [String; 2] {
    [".gz", ""].map(|suffix| format!("sampan-linux-{architecture}{suffix}"))
}

/// The name of the archive with containerd and runc.
pub fn runtime_name(architecture: &str) -> String {
    format!("runtime-linux-{architecture}.tar.gz")
}

/// Whether this is the name of our executable, of kubectl, crictl or the runtime. Only these fixed names are ever opened.
pub fn is_program(name: &str) -> bool {
    ARCHITECTURES.iter().any(|arch| {
        name == format!("kubectl-linux-{arch}")
            || name == format!("crictl-linux-{arch}")
            || name == runtime_name(arch)
            || executable_names(arch).iter().any(|it| it == name)
    })
}

/// The lines of a `SHA256SUMS` that name a tool, a runtime, or our executable for another architecture.
fn servable(sums: &str, own: &str) -> Vec<(String, String)> {
    let mut files = checksums(sums);
    files.retain(|(_, name)| is_program(name) && !executable_names(own).contains(name));
    files
}

/// Checksum and name of each line of a `SHA256SUMS`.
pub fn checksums(sums: &str) -> Vec<(String, String)> {
    let entry = |line: &str| {
        let (sum, name) = line.trim().split_once(' ')?;
        let name = name.trim_start_matches([' ', '*']);
        let is_sum = sum.len() == 64 && sum.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_sum.then(|| (sum.to_ascii_lowercase(), name.to_owned()))
    };
    encoding::without_bom(sums)
        .lines()
        .filter_map(entry)
        .collect()
}

/// The architecture in the names of this machine's release files.
pub fn own_architecture() -> &'static str {
    release_architecture(std::env::consts::ARCH)
}

/// Translates Rust's name of an architecture. Kubernetes calls `armv7` just `arm`.
fn release_architecture(rust_name: &str) -> &str {
    match rust_name {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "arm" => "armv7",
        other => other,
    }
}

/// The name of the executable for this architecture in a release.
pub fn own_file() -> String {
    format!("sampan-linux-{}", own_architecture())
}

fn bearer_token(request: &Request) -> Option<JoinToken> {
    let header = request.headers().get(AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = header.trim().split_once(' ')?;
    JoinToken::parse(token)
        .ok()
        .filter(|_| scheme.eq_ignore_ascii_case("bearer"))
}

fn stamp(variables: &[(&str, String)]) -> String {
    let assignment = |(name, value): &(&str, String)| format!("{name}={}\n", quoted(value));
    INSTALLER.replacen(
        MARKER,
        &variables.iter().map(assignment).collect::<String>(),
        1,
    )
}

/// One word for a POSIX shell.
fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_stamp_replaces_the_installers_one_marker() {
        assert_eq!(INSTALLER.matches(MARKER).count(), 1);
        let script = stamp(&[
            ("release_url", "a".to_owned()),
            ("release_sums", "b\nc".to_owned()),
        ]);
        assert!(script.contains("\nrelease_url='a'\nrelease_sums='b\nc'\n"));
        assert!(!script.contains(MARKER));
    }

    #[test]
    fn stamped_values_stay_text() {
        let text = "it's $(echo x) `echo y` \\ \"z\"\n'";
        let mut shell = std::process::Command::new("sh");
        let output = shell
            .args(["-c", &format!("printf %s {}", quoted(text))])
            .output();
        assert_eq!(output.unwrap().stdout, text.as_bytes());
    }

    #[test]
    fn each_architecture_serves_the_other_two() {
        let line = |arch| format!("{}  sampan-linux-{arch}.gz\n", "ab".repeat(32));
        let sums = ARCHITECTURES.map(line).concat();
        for (rust_name, others) in [
            ("x86_64", ["arm64", "armv7"]),
            ("aarch64", ["amd64", "armv7"]),
            ("arm", ["amd64", "arm64"]),
        ] {
            let served = servable(&sums, release_architecture(rust_name));
            assert_eq!(served, checksums(&others.map(line).concat()));
        }
        assert!(is_program("kubectl-linux-armv7") && is_program("runtime-linux-armv7.tar.gz"));
    }

    #[test]
    fn only_kubectl_and_other_architectures_come_from_the_release_directory() {
        let (upper, lower) = ("AB".repeat(32), "ab".repeat(32));
        let sums = format!(
            "\u{feff}{upper}  sampan-linux-arm64.gz\r\n{lower} *kubectl-linux-amd64\n{lower}  sampan-linux-amd64.gz\n\
             {lower}  ../token\n{lower}  install.sh\nshort  kubectl-linux-arm64\n\n"
        );
        let expected = ["sampan-linux-arm64.gz", "kubectl-linux-amd64"];
        assert_eq!(
            servable(&sums, "amd64"),
            expected.map(|name| (lower.clone(), name.to_owned()))
        );
    }
}
