//! Runs a command in a container through containerd's task API, with FIFOs that the caller owns.
//!
//! The few fields that this needs of `containers.proto` and `tasks.proto` are declared here; a decoder skips the others.

use std::path::Path;
use std::time::Duration;

use http::uri::PathAndQuery;
use prost::Message;
use prost_types::Any;
use serde_json::Value;
use tonic::{Request, Status};

use crate::clients::DEADLINE;
use crate::{Containerd, Error};

const GET_CONTAINER: &str = "/containerd.services.containers.v1.Containers/Get";
const EXEC: &str = "/containerd.services.tasks.v1.Tasks/Exec";
const START: &str = "/containerd.services.tasks.v1.Tasks/Start";
const CLOSE_IO: &str = "/containerd.services.tasks.v1.Tasks/CloseIO";
const WAIT: &str = "/containerd.services.tasks.v1.Tasks/Wait";
const DELETE_PROCESS: &str = "/containerd.services.tasks.v1.Tasks/DeleteProcess";
const PROCESS_TYPE: &str = "types.containerd.io/opencontainers/runtime-spec/1/Process";

#[derive(Clone, PartialEq, Message)]
struct GetContainerRequest {
    #[prost(string, tag = "1")]
    id: String,
}

#[derive(Clone, PartialEq, Message)]
struct GetContainerResponse {
    #[prost(message, optional, tag = "1")]
    container: Option<Container>,
}

#[derive(Clone, PartialEq, Message)]
struct Container {
    /// The OCI runtime specification, as JSON.
    #[prost(message, optional, tag = "5")]
    spec: Option<Any>,
}

#[derive(Clone, PartialEq, Message)]
struct ExecProcessRequest {
    #[prost(string, tag = "1")]
    container_id: String,
    #[prost(string, tag = "2")]
    stdin: String,
    #[prost(string, tag = "3")]
    stdout: String,
    #[prost(string, tag = "4")]
    stderr: String,
    #[prost(message, optional, tag = "6")]
    spec: Option<Any>,
    #[prost(string, tag = "7")]
    exec_id: String,
}

/// The request of `Start`, `CloseIO`, `Wait` and `DeleteProcess`.
#[derive(Clone, PartialEq, Message)]
struct ProcessRequest {
    #[prost(string, tag = "1")]
    container_id: String,
    #[prost(string, tag = "2")]
    exec_id: String,
    /// Only `CloseIO` has this field.
    #[prost(bool, tag = "3")]
    stdin: bool,
}

#[derive(Clone, PartialEq, Message)]
struct WaitResponse {
    #[prost(uint32, tag = "1")]
    exit_status: u32,
}

/// A command in a container, with the user, environment and confinement of the container's own process.
pub struct Exec {
    containerd: Containerd,
    container_id: String,
    /// The `process` of an OCI runtime specification.
    process: Value,
}

impl Exec {
    /// `None` if the runtime is not containerd, or has no such container.
    pub async fn prepare(
        containerd: Containerd,
        container_id: &str,
        command: &[String],
    ) -> Result<Option<Self>, Error> {
        let request = GetContainerRequest {
            id: container_id.to_owned(),
        };
        let found: GetContainerResponse =
            match call(&containerd, GET_CONTAINER, request, Some(DEADLINE)).await {
                Err(error) if error.is_unimplemented() || error.is_not_found() => return Ok(None),
                found => found?,
            };

        let spec = found.container.and_then(|container| container.spec);
        let process = spec.and_then(|spec| process_of(&spec.value, command));
        let process = process.ok_or_else(|| {
            let status = Status::internal("the container's specification has no process");
            Error::call(GET_CONTAINER, status)
        })?;
        Ok(Some(Self {
            containerd,
            container_id: container_id.to_owned(),
            process,
        }))
    }

    /// Registers the process under a new `id`. It needs [`Self::delete`], even if it never starts.
    pub async fn create(&self, id: &str, [stdin, stdout, stderr]: [&Path; 3]) -> Result<(), Error> {
        let request = ExecProcessRequest {
            container_id: self.container_id.clone(),
            stdin: stdin.display().to_string(),
            stdout: stdout.display().to_string(),
            stderr: stderr.display().to_string(),
            spec: Some(Any {
                type_url: PROCESS_TYPE.to_owned(),
                value: self.process.to_string().into_bytes(),
            }),
            exec_id: id.to_owned(),
        };
        call(&self.containerd, EXEC, request, Some(DEADLINE)).await
    }

    /// The output FIFOs must have their readers.
    pub async fn start(&self, id: &str) -> Result<(), Error> {
        call(&self.containerd, START, self.request(id), Some(DEADLINE)).await
    }

    /// Closes the shim's own writer of the input FIFO, so that the input ends with the caller's.
    pub async fn release_input(&self, id: &str) -> Result<(), Error> {
        let request = ProcessRequest {
            stdin: true,
            ..self.request(id)
        };
        call(&self.containerd, CLOSE_IO, request, Some(DEADLINE)).await
    }

    /// Returns the exit code.
    pub async fn wait(&self, id: &str) -> Result<u32, Error> {
        let exit: WaitResponse = call(&self.containerd, WAIT, self.request(id), None).await?;
        Ok(exit.exit_status)
    }

    /// Frees the shim's record of a process that does not run.
    pub async fn delete(&self, id: &str) -> Result<(), Error> {
        let request = self.request(id);
        call(&self.containerd, DELETE_PROCESS, request, Some(DEADLINE)).await
    }

    fn request(&self, id: &str) -> ProcessRequest {
        ProcessRequest {
            container_id: self.container_id.clone(),
            exec_id: id.to_owned(),
            stdin: false,
        }
    }
}

/// The container's process with another command and no terminal, as containerd derives it for an exec by CRI.
fn process_of(spec: &[u8], command: &[String]) -> Option<Value> {
    let mut spec: Value = serde_json::from_slice(spec).ok()?;
    let mut process = spec.get_mut("process")?.take();
    let fields = process.as_object_mut()?;
    fields.insert("args".to_owned(), command.into());
    fields.insert("terminal".to_owned(), false.into());
    Some(process)
}

async fn call<Q, R>(
    containerd: &Containerd,
    method: &'static str,
    request: Q,
    deadline: Option<Duration>,
) -> Result<R, Error>
where
    Q: Message + 'static,
    R: Message + Default + 'static,
{
    let mut request = Request::new(request);
    if let Some(deadline) = deadline {
        request.set_timeout(deadline);
    }

    let mut grpc = containerd.grpc();
    let ready = grpc.ready().await;
    ready.map_err(|error| Error::call(method, Status::unavailable(error.to_string())))?;
    let path = PathAndQuery::from_static(method);
    let codec = tonic_prost::ProstCodec::<Q, R>::default();
    let response = grpc.unary(request, path, codec).await;
    response
        .map(tonic::Response::into_inner)
        .map_err(|status| Error::call(method, status))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_command_is_confined_like_its_container() {
        let mut process = json!({"args": ["app"], "terminal": true, "user": {"uid": 7}, "noNewPrivileges": true,
            "capabilities": {"bounding": []}, "rlimits": [{"hard": u64::MAX}], "apparmorProfile": "app"});
        let spec = json!({"process": process}).to_string();
        process["args"] = json!(["cat"]);
        process["terminal"] = json!(false);
        let command = ["cat".to_owned()];
        assert_eq!(process_of(spec.as_bytes(), &command), Some(process));
        assert_eq!(process_of(b"{}", &command), None);
    }
}
