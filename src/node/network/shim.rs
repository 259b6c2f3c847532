//! The CNI plugin mode of our executable: reads the request, forwards it to the agent and prints
//! the response.
//!
//! It runs once per pod and must be cheap: no async runtime, no threads, no configuration beyond
//! what the container runtime passes. It implements only `loopback` itself, a plugin that
//! containerd 1.6 runs alongside ours.

use std::env;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use serde_json::{Value, json};

use crate::cni::protocol::{CniError, Reply, Request, code, versions};
use crate::cni::socket;

pub const PLUGIN: &str = "sampan-cni";
pub const LOOPBACK: &str = "loopback";
const TIMEOUT: Duration = Duration::from_secs(120);
const MAX_CONFIG_BYTES: u64 = 4 << 20;

/// Whether the executable was called as one of our plugins.
pub fn is_plugin_name(name: &str) -> bool {
    name == PLUGIN || name == LOOPBACK
}

/// Handles one request and responds through standard output and the exit code.
pub fn main(name: &str) -> ExitCode {
    let (request, outcome) = match read_request() {
        Ok(request) => {
            let outcome = handle(name, &request);
            (request, outcome)
        }
        Err(failure) => (Request::default(), Err(failure)),
    };
    let (text, exit) = match outcome {
        Ok(Value::Null) => (String::new(), ExitCode::SUCCESS),
        Ok(value) => (value.to_string(), ExitCode::SUCCESS),
        Err(failure) => (
            failure.print(request.version()).to_string(),
            ExitCode::FAILURE,
        ),
    };
    match io::stdout().write_all(text.as_bytes()) {
        Ok(()) => exit,
        Err(_) => ExitCode::FAILURE,
    }
}

fn read_request() -> Result<Request, CniError> {
    let variable = |name: &str| env::var(name).unwrap_or_default();
    let command = variable("CNI_COMMAND");
    if command.is_empty() {
        let message =
            "this is a CNI plugin, to be run by a container runtime (CNI_COMMAND is not set)";
        return Err(CniError::new(code::INVALID_ENVIRONMENT, message));
    }
    let mut input = Vec::new();
    let read = io::stdin()
        .lock()
        .take(MAX_CONFIG_BYTES)
        .read_to_end(&mut input);
    read.map_err(|error| {
        CniError::new(code::IO, format!("cannot read the configuration: {error}"))
    })?;
    let config = if input.is_empty() {
        json!({})
    } else {
        serde_json::from_slice(&input).map_err(|error| {
            CniError::new(
                code::DECODING,
                format!("the configuration is not valid JSON: {error}"),
            )
        })?
    };
    Ok(Request {
        command,
        container_id: variable("CNI_CONTAINERID"),
        netns: variable("CNI_NETNS"),
        ifname: variable("CNI_IFNAME"),
        args: variable("CNI_ARGS"),
        config,
    })
}

fn handle(name: &str, request: &Request) -> Result<Value, CniError> {
    match (request.command.as_str(), name) {
        ("VERSION", _) => Ok(versions(request.version())),
        (_, LOOPBACK) => loopback(request),
        _ => call_agent(request),
    }
}

fn call_agent(request: &Request) -> Result<Value, CniError> {
    let Some(path) = request.config.get("socket").and_then(Value::as_str) else {
        let message = "the network configuration names no \"socket\" of the agent";
        return Err(CniError::new(code::INVALID_CONFIG, message));
    };
    let exchange = || -> io::Result<Reply> {
        let stream = socket::with_short_path(Path::new(path), |path| UnixStream::connect(path))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        let mut line = serde_json::to_vec(request)?;
        line.push(b'\n');
        (&stream).write_all(&line)?;
        let mut reply = String::new();
        BufReader::new(&stream).read_line(&mut reply)?;
        Ok(serde_json::from_str(&reply)?)
    };
    match exchange() {
        Ok(Reply::Result(value)) => Ok(value),
        Ok(Reply::Error(failure)) => Err(failure),
        Err(error) => {
            let unavailable = request.command == "STATUS";
            let code = if unavailable {
                code::NOT_AVAILABLE
            } else {
                code::TRY_AGAIN
            };
            let message = format!("the sampan agent does not answer at {path}: {error}");
            Err(CniError::new(code, message))
        }
    }
}

/// This process does nothing else, so it may move to the namespace itself.
fn loopback(request: &Request) -> Result<Value, CniError> {
    if request.command != "ADD" && request.command != "CHECK" {
        return Ok(Value::Null);
    }
    let fail = |error: sampan_netlink::Error| CniError::new(code::FAILED, error.to_string());
    let namespace = sampan_netlink::Namespace::open(PathBuf::from(&request.netns)).map_err(fail)?;
    let mut routes = sampan_netlink::route::Connection::open_in(&namespace).map_err(fail)?;
    let link = routes.link("lo").map_err(fail)?;
    if request.command == "CHECK" {
        let down = || CniError::new(code::FAILED, "the loopback link is down");
        return if link.up {
            Ok(Value::Null)
        } else {
            Err(down())
        };
    }
    routes.set_up(link.index).map_err(fail)?;
    Ok(loopback_result(request))
}

fn loopback_result(request: &Request) -> Value {
    let mut ip = json!({"interface": 0, "address": "127.0.0.1/8"});
    if request.version().starts_with("0.") {
        ip["version"] = json!("4");
    }
    json!({
        "cniVersion": request.version(),
        "interfaces": [{"name": "lo", "mac": "00:00:00:00:00:00", "sandbox": request.netns}],
        "ips": [ip],
        "dns": {}
    })
}
