//! A mock of the Docker daemon that ran the project before.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;
use std::path::Path;

use serde_json::Value;

/// Serves these containers and volumes at `socket`, in place of an earlier mock.
pub(super) fn serve(socket: &Path, containers: Value, volumes: Value) {
    if socket.exists() {
        std::fs::remove_file(socket).unwrap();
    }
    let listener = UnixListener::bind(socket).unwrap();

    std::thread::spawn(move || {
        for mut stream in listener.incoming().map(Result::unwrap) {
            let lines = BufReader::new(&stream).lines().map(Result::unwrap);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let body = match head[0].rsplit_once(' ').unwrap().0 {
                "GET /containers/json?all=1" => &containers,
                "GET /volumes" => &volumes,
                other => panic!("unexpected request to Docker: {other}"),
            };
            write!(stream, "HTTP/1.0 200 OK\r\n\r\n{body}").unwrap();
        }
    });
}
