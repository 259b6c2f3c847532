//! Why a command fails.

use std::io;

use sampan_message::{Title, command};

use super::builder::BuildError;
use super::docker::DockerError;
use super::replicate::SizeError;
use crate::diagnostic::Diagnostics;
use crate::plan::HostRouteError;

pub(super) type Result<T, E = CommandError> = std::result::Result<T, E>;
/// An error of the terminal, a stream or the `volumes` crate.
pub(super) type Cause = Box<dyn std::error::Error + Send + Sync>;

/// The failure of a command. Its sources complete the message.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    #[error(transparent)]
    Api(#[from] sampan_client::Error),
    #[error(transparent)]
    ClusterInfo(#[from] sampan_cluster::info::InfoError),
    #[error(transparent)]
    NodeLacks(#[from] sampan_types::release::NodeLacks),
    #[error("cannot {verb} {object}")]
    Write {
        verb: &'static str,
        object: String,
        source: Box<sampan_client::Error>,
    },
    #[error("unexpected response from the cluster")]
    Response(#[from] serde_json::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
    #[error("cannot write the output")]
    Output(#[source] io::Error),
    #[error(transparent)]
    Unconfirmed(Cause),
    #[error(transparent)]
    Undo(Cause),
    #[error("cannot tell whether the trash has space for the volumes")]
    TrashSpace(#[source] Cause),
    #[error("the services are down, and their volumes are kept; --yes deletes those for good")]
    VolumesKept,

    #[error(transparent)]
    Project(#[from] Diagnostics),
    #[error("nothing was changed:\n  {}", .0.join("\n  "))]
    Refused(Vec<String>),
    #[error("no service is selected; see --profile")]
    NothingSelected,
    #[error("no such service: {0}")]
    NoSuchService(String),
    #[error("--leave-out: no active service mounts {}", .0.display())]
    NotMounted(std::path::PathBuf),
    #[error("invalid --host")]
    Host(#[from] HostRouteError),
    #[error(
        "namespace {0} exists and does not belong to this project; choose another project name with -p"
    )]
    ForeignNamespace(String),
    #[error("namespace {0} is being deleted; try again when it is gone")]
    NamespaceDeleting(String),
    #[error("a newer version of Sampan manages this project; use that version")]
    NewerFormat,
    #[error("the namespace has an invalid annotation {0}")]
    Annotation(&'static str),

    #[error("there is no node {node}; the nodes are: {known}")]
    NoSuchNode { node: String, known: String },
    #[error("no node is ready; see `{}`", command!("sampan why"))]
    NoReadyNode,
    #[error(
        "node {node} lacks the image {image}, and the pull policy is never; see `{}`",
        command!("sampan image import")
    )]
    ImageAbsent { image: String, node: String },
    #[error(
        "the registry no longer has the recorded version of {image} ({digest}), and node {node} lacks it. `{}` takes the tag's present image, which may be an update; then run `up` again",
        command!("sampan compose pull")
    )]
    VersionGone {
        image: String,
        digest: String,
        node: String,
    },
    #[error("cannot pull {image} on node {node}: {message}")]
    Pull {
        image: String,
        node: String,
        message: String,
    },

    #[error(
        "nothing was changed: cannot tell whether Docker has or uses this project's data: {0}. --no-docker-check goes on without it"
    )]
    Docker(DockerError),
    #[error("nothing was changed: cannot read Docker's volume {0}, which needs sudo")]
    DockerVolume(String, #[source] io::Error),
    #[error(
        "cannot take {0} in the version that Docker has, and another might migrate the data; --pull always updates it"
    )]
    DockerImage(String, #[source] Cause),
    #[error("nothing was changed")]
    Build(#[from] BuildError),
    #[error("cannot import the build of {0}")]
    ImportBuild(String, #[source] Cause),
    #[error("cannot copy Docker's volume {0}")]
    Copy(String, #[source] Cause),
    #[error(
        "the project is down, but volume {claim} was not copied to Docker",
        claim = Title::own(_0)
    )]
    CopyBack(String, #[source] Cause),
    #[error("volume {claim} could not be created", claim = Title::own(_0))]
    Unbound(String),
    #[error("the services were not started, because their data is not back")]
    NotRestored(#[source] Cause),
    #[error("cannot list the volumes")]
    Volumes(#[source] Cause),
    #[error("nothing was changed: replicated volumes are disabled in this cluster")]
    ReplicationDisabled,
    #[error("cannot replicate volume {claim}", claim = Title::own(_0))]
    Replication(String, #[source] Cause),
    #[error("--size needs --replicated, and a size from 1Gi to 1Ti")]
    InvalidSize,
    #[error(
        "--size: {claim} is not among the replicated volumes: {known}",
        claim = Title::own(claim)
    )]
    NoSuchClaim { claim: String, known: String },
    #[error(
        "nothing was changed: volume {claim} on node {node}",
        claim = Title::own(claim)
    )]
    Size {
        claim: String,
        node: String,
        source: SizeError,
    },

    #[error(
        "service {service} {failure}. Nothing was rolled back; see `{}`, and run `up` again",
        command!("sampan compose logs")
    )]
    ServiceFailed { service: String, failure: String },
    #[error(
        "the data was exchanged, but service {service} {failure}; see `{}`. `{}` lists what was set aside",
        command!("sampan compose logs"),
        command!("sampan replaced")
    )]
    FailedAfterExchange { service: String, failure: String },
    #[error("the services run, but the ports of Service {0} are not published")]
    Unpublished(String),
    #[error("{0} is still being deleted; run the command again to finish")]
    StillDeleting(String),
    #[error("service {service} shares the network of {host}, and stops only with it")]
    SharedPod { service: String, host: String },
    #[error("service {0} is not running")]
    NotRunning(String),
    #[error(
        "these services do not exist in the cluster; run `{}`",
        command!("sampan compose up")
    )]
    NotCreated,
    #[error("a node still records an update that was interrupted before it began; try again")]
    InterruptedUpdate,
    #[error("another `up` or `undo` of this project came in between; try again when it has ended")]
    ConcurrentUpdate,
    #[error(
        "service {0} shares the network of another; use `{exec}`",
        exec = command!("sampan compose exec")
    )]
    SharedNetwork(String),
    #[error("the command's container {0}")]
    OneOff(String),
    #[error(
        "the command ended with status 0, but {0} may have dropped the end of its output; `{upgrade}` replaces that runtime",
        upgrade = command!("sampan upgrade --runtime")
    )]
    CutOutput(String),
    #[error("the command was stopped, and its output may be incomplete")]
    Kubectl(#[source] io::Error),
    #[error("the service has no running replica {0}")]
    NoSuchReplica(u32),
    #[error("cannot read the log of {service}: {cause}")]
    Log { service: String, cause: Cause },
    #[error("the logs are incomplete")]
    IncompleteLogs,
}
