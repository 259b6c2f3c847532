//! Requests to Docker's socket, all of them GET. Blocking.

use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(20);
/// Docker writes an image to its disk before it sends the first byte.
const EXPORT_TIMEOUT: Duration = Duration::from_mins(30);
const MAX_JSON_BYTES: u64 = 16 << 20;
const MANIFEST: &str = "manifest.json";

pub(super) fn get<T: DeserializeOwned>(socket: &Path, path: &str) -> io::Result<T> {
    let body = open(socket, path, TIMEOUT)?;
    Ok(serde_json::from_reader(body.take(MAX_JSON_BYTES))?)
}

/// Returns what `docker save ID` writes.
pub fn export(socket: &Path, id: &str) -> io::Result<BufReader<UnixStream>> {
    open(socket, &format!("/images/{id}/get"), EXPORT_TIMEOUT)
}

/// Returns the body. With HTTP/1.0 it has no chunks, and ends with the connection.
fn open(socket: &Path, path: &str, timeout: Duration) -> io::Result<BufReader<UnixStream>> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: docker\r\n\r\n").as_bytes())?;

    let mut response = BufReader::new(stream);
    let lines = response.by_ref().take(MAX_JSON_BYTES).lines();
    let head = lines.take_while(|line| !line.as_ref().is_ok_and(String::is_empty));
    let head = head.collect::<io::Result<Vec<String>>>()?;
    let status = head.first().map_or("", String::as_str);
    if status.split_whitespace().nth(1) != Some("200") {
        let message = format!("unexpected response to {path}: {status:.80}");
        return Err(io::Error::other(message));
    }
    Ok(response)
}

/// Copies an exported image, and gives it `name`: Docker exports an ID without one, and its tag may have moved on.
pub fn write_named(archive: impl Read, name: &str, output: impl Write) -> io::Result<()> {
    let mut output = tar::Builder::new(output);
    let mut images: Vec<Value> = Vec::new();
    for entry in tar::Archive::new(archive).entries()? {
        let mut entry = entry?;
        let path = entry.path()?.into_owned();
        if path == Path::new(MANIFEST) {
            images = serde_json::from_reader(entry.take(MAX_JSON_BYTES))?;
        } else if path != Path::new("index.json") {
            let mut header = entry.header().clone();
            header.set_size(entry.size());
            output.append_data(&mut header, path, &mut entry)?;
        }
    }

    // Last, so that no part of an archive can be imported.
    let [image] = &images[..] else {
        return Err(io::Error::other("the archive does not hold one image"));
    };
    let manifest =
        json!([{"Config": image["Config"], "Layers": image["Layers"], "RepoTags": [name]}]);
    let manifest = manifest.to_string();
    let mut header = tar::Header::new_gnu();
    header.set_size(manifest.len() as u64);
    output.append_data(&mut header, MANIFEST, manifest.as_bytes())?;
    output.finish()
}
