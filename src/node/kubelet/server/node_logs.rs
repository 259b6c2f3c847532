//! `/logs/`: serves the node's logs, with an HTML index for directories.
//!
//! Symlinks are followed only within the log directory: containers may be able to write there, and
//! must not expose the rest of the host. Only regular files and directories are opened.

use super::{HandlerResult, HttpError, respond, text};
use http::{HeaderValue, Response, StatusCode, header};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use sampan_net::stream_body;
use sampan_util::task;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Component, Path, PathBuf};
use tokio::io::AsyncReadExt;
use tokio_util::io::ReaderStream;

pub(super) const LOG_DIR: &str = "/var/log";

#[derive(Debug)]
enum NodeLogEntry {
    /// Entry names; directories end with a slash.
    Directory(Vec<String>),
    File(File, u64),
}

/// `path` is the request's raw path, `/logs` or below it.
pub(super) async fn serve(folder: &'static str, path: &str) -> HandlerResult {
    let wanted = relative_path(path);
    let looking = task::spawn_blocking(move || find(Path::new(folder), &wanted));
    let found = match looking.await {
        Ok(found) => found.map_err(refusal)?,
        Err(_) => return Err(refusal(io::ErrorKind::Other.into())),
    };
    match found {
        // The links in the list are relative to it.
        NodeLogEntry::Directory(_) if !path.ends_with('/') => {
            let last = path.rsplit('/').next().unwrap_or_default();
            let mut response = text(StatusCode::MOVED_PERMANENTLY, String::new());
            if let Ok(value) = HeaderValue::try_from(format!("{last}/")) {
                response.headers_mut().insert(header::LOCATION, value);
            }
            Ok(response)
        }
        NodeLogEntry::Directory(names) => {
            let list = render(&names);
            Ok(respond(StatusCode::OK, "text/html; charset=utf-8", list))
        }
        NodeLogEntry::File(file, length) => {
            // Stop at the current length, or the response for a growing file might never end.
            let content = tokio::fs::File::from_std(file).take(length);
            let mut response = Response::new(stream_body(ReaderStream::new(content)));
            let plain = HeaderValue::from_static("text/plain; charset=utf-8");
            response.headers_mut().insert(header::CONTENT_TYPE, plain);
            Ok(response)
        }
    }
}

/// The decoded part after `/logs`. [`find`] refuses what is absolute or has `..`, however it was spelled.
fn relative_path(path: &str) -> String {
    let segments: Vec<&str> = path
        .split('/')
        .filter(|part| !part.is_empty())
        .skip(1)
        .collect();
    percent_decode_str(&segments.join("/"))
        .decode_utf8_lossy()
        .into_owned()
}

/// The parameters of upstream's node log query, which is not implemented.
const LOG_QUERY: [&str; 6] = [
    "query",
    "sinceTime",
    "untilTime",
    "tailLines",
    "pattern",
    "boot",
];

/// A directory listing or an unfiltered file would pass for the query's result. 406 is upstream's status for a query that it
/// cannot run.
pub(super) fn refuse_log_query(query: &str) -> Result<(), HttpError> {
    let mut names = form_urlencoded::parse(query.as_bytes()).map(|(name, _)| name);
    match names.find(|name| LOG_QUERY.contains(&name.as_ref())) {
        None => Ok(()),
        Some(name) => Err(HttpError::new(
            StatusCode::NOT_ACCEPTABLE,
            format!(
                "node log queries (?{name}=) are not supported: request a file as /logs/FILE, or run journalctl on the node"
            ),
        )),
    }
}

fn refusal(error: io::Error) -> HttpError {
    match error.kind() {
        io::ErrorKind::NotFound => HttpError::new(StatusCode::NOT_FOUND, "404 page not found"),
        io::ErrorKind::PermissionDenied => HttpError::new(StatusCode::FORBIDDEN, "403 Forbidden"),
        _ => HttpError::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            "500 Internal Server Error",
        ),
    }
}

fn find(folder: &Path, wanted: &str) -> io::Result<NodeLogEntry> {
    let wanted = Path::new(wanted);
    let is_plain = |part: Component<'_>| matches!(part, Component::Normal(_));
    if !wanted.components().all(is_plain) {
        return Err(io::ErrorKind::NotFound.into());
    }
    let folder = folder.canonicalize()?;
    // `O_PATH` only inspects: really opening a FIFO would block, and opening some devices has side
    // effects.
    let seen = OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_PATH)
        .open(folder.join(wanted))?;
    let itself = PathBuf::from(format!("/proc/self/fd/{}", seen.as_raw_fd()));
    if !std::fs::read_link(&itself)?.starts_with(&folder) {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    let kind = seen.metadata()?;
    if kind.is_file() {
        return Ok(NodeLogEntry::File(File::open(&itself)?, kind.len()));
    }
    if !kind.is_dir() {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    let name = |entry: std::fs::DirEntry| {
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_folder = entry.file_type().is_ok_and(|kind| kind.is_dir());
        if is_folder { name + "/" } else { name }
    };
    let entries = std::fs::read_dir(&itself)?.map(|entry| entry.map(name));
    let mut names: Vec<String> = entries.collect::<io::Result<_>>()?;
    names.sort();
    Ok(NodeLogEntry::Directory(names))
}

/// Includes the colon, which would turn a file name into a URL scheme.
const ESCAPED_IN_LINKS: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~')
    .remove(b'/');

fn render(names: &[String]) -> String {
    let mut page =
        "<!doctype html>\n<meta name=\"viewport\" content=\"width=device-width\">\n<pre>\n"
            .to_owned();
    for name in names {
        page.push_str("<a href=\"");
        page.extend(utf8_percent_encode(name, ESCAPED_IN_LINKS));
        page.push_str("\">");
        for character in name.chars() {
            match character {
                '&' => page.push_str("&amp;"),
                '<' => page.push_str("&lt;"),
                '>' => page.push_str("&gt;"),
                '"' => page.push_str("&#34;"),
                '\'' => page.push_str("&#39;"),
                other => page.push(other),
            }
        }
        page.push_str("</a>\n");
    }
    page + "</pre>\n"
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::io::Read;
    use std::os::unix::fs::symlink;

    #[test]
    fn encoded_paths_stay_below_the_directory() {
        assert_eq!(relative_path("/logs/a%20b+c//d/"), "a b+c/d");
        let directory = std::env::temp_dir();
        find(&directory, &relative_path("/logs/")).unwrap();
        for path in ["/logs/..", "/logs/%2e%2e/", "/logs/..%2F", "/logs/%2F"] {
            let error = find(&directory, &relative_path(path)).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::NotFound, "{path}");
        }
    }

    #[test]
    fn logs_are_found_and_nothing_outside_of_them() {
        let root = std::env::temp_dir().join(format!("node-logs-{}", std::process::id()));
        let logs = root.join("log");
        std::fs::create_dir_all(logs.join("pods")).unwrap();
        std::fs::write(root.join("secret"), "s").unwrap();
        std::fs::write(logs.join("pods/a.log"), "text").unwrap();
        symlink("../secret", logs.join("out")).unwrap();
        symlink(logs.join("pods/a.log"), logs.join("in")).unwrap();
        let refused = |path: &str| find(&logs, path).unwrap_err().kind();
        assert_eq!(refused("out"), io::ErrorKind::PermissionDenied);
        assert_eq!(refused("../secret"), io::ErrorKind::NotFound);
        assert_eq!(refused("nothing"), io::ErrorKind::NotFound);
        let NodeLogEntry::Directory(names) = find(&logs, "").unwrap() else {
            panic!("a folder is listed");
        };
        assert_eq!(names, ["in", "out", "pods/"]);
        for path in ["pods/a.log", "in"] {
            let NodeLogEntry::File(mut file, 4) = find(&logs, path).unwrap() else {
                panic!("a file is shown");
            };
            let mut text = String::new();
            file.read_to_string(&mut text).unwrap();
            assert_eq!(text, "text");
        }
        std::fs::remove_dir_all(&root).unwrap();
    }

    #[test]
    fn log_queries_are_refused() {
        for query in ["query=kubelet", "query", "a=b&%71uery=/x", "tailLines=5"] {
            let failure = refuse_log_query(query).unwrap_err();
            assert_eq!(failure.code, StatusCode::NOT_ACCEPTABLE, "{query}");
        }
        for query in ["", "timeout=32s", "a=query"] {
            assert!(refuse_log_query(query).is_ok(), "{query}");
        }
    }

    #[test]
    fn names_cannot_break_the_list() {
        let page = render(&["a:<b>\"".to_owned(), "pods/".to_owned()]);
        assert!(page.contains("<a href=\"a%3A%3Cb%3E%22\">a:&lt;b&gt;&#34;</a>\n"));
        assert!(page.contains("<a href=\"pods/\">pods/</a>\n</pre>\n"));
    }
}
