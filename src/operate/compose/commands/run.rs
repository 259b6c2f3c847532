//! `sampan compose run`: a copy of a service, as a Pod that lasts for one command.
//!
//! A shell in the image holds the command back until kubectl has attached. Without one, or where the runtime may cut
//! the output of such a command, the command is an exec.

mod bare;
mod cut_output;

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use sampan_api::json::Json as _;
use sampan_client::{DeleteOptions, ListParams};
use sampan_message::command;
use sampan_types::keys::COMPOSE_ONE_OFF;
use sampan_volumes_backup_core::update::ContainerImage;
use sampan_volumes_backup_core::update::workload::Images;
use serde_json::{Value, json};

use super::api::{Write, container_status, pod_spec};
use super::attach::{self, attach};
use super::error::{CommandError, Result};
use super::{ExecOptions, Session, UpOptions};
use crate::convert::names;
use crate::model::{Healthcheck, Project};
use crate::plan::{ClaimSource, Plan, Workload};

const START_TIMEOUT: Duration = Duration::from_secs(300);

/// The arguments of `run`.
#[derive(Clone, Debug, Default)]
pub struct RunOptions {
    /// An empty command stands for the service's own.
    pub exec: ExecOptions,
    pub entrypoint: Option<String>,
    /// How the dependencies are brought up.
    pub up: UpOptions,
}

/// A way to run the command that the image or the node may not allow.
enum Candidate {
    /// A Pod whose shell holds the command back.
    Held(Value),
    /// A command line to run in an idle container.
    Exec(Vec<String>),
}

/// A Pod that has started, and how the command's streams are carried.
enum Connection {
    Held(Value),
    Exec(Value, Vec<String>),
    Log(Value),
}

impl Connection {
    /// Whether all output arrives even if the runtime drops what is buffered at a container's exit.
    fn is_whole(&self) -> bool {
        match self {
            Self::Held(pod) => !marker(pod).is_empty(),
            Self::Exec(..) => true,
            Self::Log(_) => false,
        }
    }
}

/// In the order of preference. A held command is more like Docker's, unless the runtime may cut its output.
fn candidates(held: Option<Value>, words: Option<Vec<String>>, may_cut: bool) -> Vec<Candidate> {
    let prefers_exec = may_cut && held.as_ref().is_some_and(|pod| marker(pod).is_empty());
    // An exec below s6-overlay needs a shell, and does not show what the start prints.
    let words = words.filter(|words| match words.as_slice() {
        [program] => program != attach::S6_INIT,
        [program, ..] => program != attach::S6_INIT || prefers_exec,
        [] => false,
    });
    let mut candidates = [held.map(Candidate::Held), words.map(Candidate::Exec)];
    if prefers_exec {
        candidates.reverse();
    }
    candidates.into_iter().flatten().collect()
}

/// What the shell of a held Pod writes after the command's output. Empty if it writes nothing.
fn marker(pod: &Value) -> &str {
    let word = &pod["spec"]["containers"][0]["command"][3];
    word.as_str().unwrap_or_default()
}

impl Session {
    /// Returns the command's exit code. `kubectl` has the flags that lead it to the cluster.
    pub async fn run(
        &self,
        project: &Project,
        options: &RunOptions,
        mut kubectl: Command,
    ) -> Result<i32> {
        let name = format!("{}-run-{:08x}", options.exec.service, rand::random::<u32>());
        let project = with_copy(project, &name, options)?;
        let variables = project.services[&name].environment.keys();
        // Some shells drop the variables whose names they cannot use.
        let is_shell_safe = variables
            .flat_map(|name| name.chars())
            .all(|letter| letter.is_ascii_alphanumeric() || letter == '_');
        let service = &project.services[&name];
        let up = UpOptions {
            one_off: Some(name),
            ..options.up.clone()
        };
        let workload = self
            .bring_up(&project, &up)
            .await?
            .1
            .ok_or(CommandError::NothingSelected)?;

        let name = self.one_off.get_or_init(|| workload.name.clone());
        for object in workload
            .supporting
            .iter()
            .filter(|object| object["kind"] == "Secret")
        {
            let mut secret = object.clone();
            secret["metadata"]["labels"] = json!({COMPOSE_ONE_OFF: name});
            self.write(Write::Create, &secret).await?;
        }

        let nodes = self.list_in("Node", None, &ListParams::default()).await?;
        let cutting_runtime = cut_output::affected_runtime(&nodes);
        let has_terminal = options.exec.has_terminal;
        let image = workload.containers.first();
        let image = image.and_then(|container| container.image_command.as_ref());
        let candidates = candidates(
            held_pod(&workload, has_terminal).filter(|_| is_shell_safe),
            bare::words(service, image),
            cutting_runtime.is_some(),
        );

        let namespace = self.namespace.clone();
        let connection = self.connect(&workload, candidates).await?;
        let is_whole = connection.is_whole();
        let code = match connection {
            Connection::Exec(pod, words) => {
                let exec = move || bare::exec(kubectl, &pod, &namespace, has_terminal, &words);
                let code = tokio::task::spawn_blocking(exec).await?;
                code.map_err(CommandError::Kubectl)?
            }
            Connection::Held(pod) => {
                kubectl.args(["attach", "--quiet", "-i", "-n", &namespace, pod.name()]);
                let marker = marker(&pod).to_owned();
                let attached = move || attach(kubectl, has_terminal, &marker);
                let code = tokio::task::spawn_blocking(attached).await?;
                match code.map_err(CommandError::Kubectl)? {
                    Some(code) => code,
                    None => self.exit_code(&pod).await?,
                }
            }
            Connection::Log(pod) => {
                self.warn("the command has no terminal, and its output is the lines of its log, with standard error");
                kubectl.args(["attach", "--quiet", "-i", "-n", &namespace, pod.name()]);
                // It carries only the input, and ends with the container.
                let input = kubectl.stdout(Stdio::null()).stderr(Stdio::null());
                input.spawn().map(drop).map_err(CommandError::Kubectl)?;
                self.follow_pod(&pod).await?;
                self.exit_code(&pod).await?
            }
        };
        self.end_run().await;

        match cutting_runtime {
            Some(runtime) if code == 0 && !is_whole => Err(CommandError::CutOutput(runtime)),
            _ => Ok(code),
        }
    }

    /// Starts the Pod of the first candidate that the image and the node allow.
    async fn connect(&self, workload: &Workload, candidates: Vec<Candidate>) -> Result<Connection> {
        for candidate in candidates {
            let connection = match candidate {
                Candidate::Held(pod) => {
                    let failure = self.launch(&pod).await?;
                    failure.is_none().then_some(Connection::Held(pod))
                }
                Candidate::Exec(words) => {
                    let started = self.launch_idle(workload, words).await?;
                    started.map(|(pod, words)| Connection::Exec(pod, words))
                }
            };
            if let Some(connection) = connection {
                return Ok(connection);
            }
        }

        let pod = pod(workload, &format!("{}-plain", workload.name));
        match self.launch(&pod).await? {
            Some(failure) => Err(CommandError::OneOff(format!("cannot start: {failure}"))),
            None => Ok(Connection::Log(pod)),
        }
    }

    /// Creates a Pod, and waits until its container has started. Returns the runtime's error if it cannot.
    async fn launch(&self, pod: &Value) -> Result<Option<String>> {
        self.write(Write::Create, pod).await?;
        let began = Instant::now();
        let mut waiter = self.waiter("Pod", pod.name())?;
        while began.elapsed() < START_TIMEOUT {
            let state = self.state(pod).await?;
            for (key, reason) in [
                ("terminated", "StartError"),
                ("waiting", "RunContainerError"),
                ("waiting", "CreateContainerError"),
            ] {
                if state[key]["reason"] == reason {
                    return Ok(Some(state[key].text("message").to_owned()));
                }
            }
            if state.has("running") || state.has("terminated") {
                return Ok(None);
            }
            waiter.wait().await;
        }
        self.explain("pod", pod.name()).await;
        Err(CommandError::OneOff("does not start".to_owned()))
    }

    async fn exit_code(&self, pod: &Value) -> Result<i32> {
        let mut waiter = self.waiter("Pod", pod.name())?;
        loop {
            if let Some(code) = self.state(pod).await?.at("terminated.exitCode").as_i64() {
                return Ok(i32::try_from(code).unwrap_or(1));
            }
            waiter.wait().await;
        }
    }

    /// The state of the Pod's one container.
    async fn state(&self, pod: &Value) -> Result<Value> {
        let live = self.get("Pod", pod.name()).await?;
        let live = live.ok_or_else(|| CommandError::OneOff("was removed".to_owned()))?;
        let state = &container_status(&live, pod["spec"]["containers"][0].text("name"))["state"];
        if live.text("status.phase") == "Failed" && !state.has("terminated") {
            return Err(CommandError::OneOff(format!(
                "has failed: {}",
                live.text("status.message")
            )));
        }
        Ok(state.clone())
    }

    /// The Pods and Secrets of one `run`, or of all.
    pub(super) async fn one_off_objects(&self, name: Option<&str>) -> Result<Vec<Value>> {
        let selector = name.map_or(COMPOSE_ONE_OFF.to_owned(), |name| {
            format!("{COMPOSE_ONE_OFF}={name}")
        });
        let params = ListParams::labels(selector);
        let mut objects = self.list_in("Pod", Some(&self.namespace), &params).await?;
        objects.extend(
            self.list_in("Secret", Some(&self.namespace), &params)
                .await?,
        );
        Ok(objects)
    }

    /// Deletes what this session's `run` has created. A failure must not hide the command's own result.
    pub(super) async fn end_run(&self) {
        let Some(name) = self.one_off.get() else {
            return;
        };
        let deletion = async {
            for object in self.one_off_objects(Some(name)).await? {
                self.delete(&object, DeleteOptions::default()).await?;
            }
            Ok::<(), CommandError>(())
        };
        if let Err(error) = deletion.await {
            self.warn(&format!(
                "Pod {name} may be left, until `{}`: {error}",
                command!("sampan compose down")
            ));
        }
    }
}

/// Returns the project with a copy of the service, which is selected in its place and has no name, port or route.
fn with_copy(project: &Project, name: &str, options: &RunOptions) -> Result<Project> {
    let ExecOptions {
        service,
        command,
        environment,
        directory,
        user,
        ..
    } = &options.exec;
    let copy = project.services.get(service).cloned();
    let mut copy = copy.ok_or_else(|| CommandError::NoSuchService(service.clone()))?;
    if copy
        .network_mode
        .as_ref()
        .is_some_and(|mode| mode.contains(':'))
    {
        return Err(CommandError::SharedNetwork(service.clone()));
    }
    if copy.image.is_none() {
        // The image that Docker built is named after the service itself.
        copy.image = Some(format!("{}-{service}", project.name).to_lowercase());
        copy.pull_policy = Some("build".to_owned());
    }
    copy.container_name = None;
    copy.labels.clear();
    copy.ports.clear();
    copy.healthcheck = Some(Healthcheck {
        disable: true,
        ..Healthcheck::default()
    });
    copy.restart = Some("no".to_owned());
    copy.deploy.restart_policy = None;
    copy.scale = Some(1);

    if let Some(text) = &options.entrypoint {
        let words = crate::load::split_command(text);
        copy.entrypoint = Some(
            words.ok_or_else(|| CommandError::OneOff("has an invalid --entrypoint".to_owned()))?,
        );
        copy.command = None;
    }
    if !command.is_empty() {
        copy.command = Some(command.clone());
    }
    for (variable, value) in environment.iter().filter_map(|text| text.split_once('=')) {
        copy.environment
            .insert(variable.to_owned(), Some(value.to_owned()));
    }
    copy.user = user.clone().or(copy.user);
    copy.working_dir = directory.clone().or(copy.working_dir);

    let mut project = project.clone();
    project.services.insert(name.to_owned(), copy);
    project.selected.remove(service);
    project.selected.insert(name.to_owned());
    // It tells which words had a variable, and so go into a Secret.
    if let Some(origins) = project.origin.children.get_mut("services") {
        let origin = origins.children.get(service).cloned();
        origins
            .children
            .insert(name.to_owned(), origin.unwrap_or_default());
    }
    Ok(project)
}

/// Moves the copy's workload to [`Plan::one_off`]. As under Docker, its anonymous volumes are new, and go with it.
pub(super) fn set_apart(plan: &mut Plan, copy: Option<&str>) {
    let Some(copy) = copy else { return };
    let name = names::label(copy);
    plan.one_off = plan
        .workloads
        .extract_if(.., |workload| workload.name == name)
        .last();
    let anonymous = plan.claims.extract_if(
        ..,
        |claim| matches!(&claim.source, ClaimSource::Anonymous { service, .. } if service == copy),
    );
    let anonymous = Vec::from_iter(anonymous.map(|claim| claim.name));

    let volumes = plan
        .one_off
        .as_mut()
        .and_then(|workload| workload.object.pointer_mut("/spec/template/spec/volumes"));
    for volume in volumes.and_then(Value::as_array_mut).into_iter().flatten() {
        if anonymous
            .iter()
            .any(|claim| volume.text("persistentVolumeClaim.claimName") == claim)
        {
            *volume = json!({"name": volume["name"], "emptyDir": {}});
        }
    }
}

/// What the services run now that the file gives the same image as the copy. A tool that only ever runs this way has none.
pub(super) fn deployed_versions<'a>(
    project: &Project,
    copy: &Workload,
    images: &'a Images,
) -> Vec<&'a ContainerImage> {
    let own = copy
        .containers
        .first()
        .and_then(|container| project.services.get(&container.service));
    let alike = project
        .services
        .iter()
        .filter(|(_, service)| own.is_some_and(|own| own.image == service.image));
    let containers = Vec::from_iter(alike.map(|(name, _)| format!("/{}", names::label(name))));
    let deployed = images
        .iter()
        .filter(|(key, _)| containers.iter().any(|name| key.ends_with(name)));
    deployed.map(|(_, image)| image).collect()
}

/// The Pod of a workload, whose input ends with that of its first client.
pub(super) fn pod(workload: &Workload, name: &str) -> Value {
    let metadata = workload.object.at("spec.template.metadata");
    let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": pod_spec(&workload.object)});
    pod["metadata"]["name"] = name.into();
    pod["metadata"]["labels"][COMPOSE_ONE_OFF] = json!(workload.name);
    let container = &mut pod["spec"]["containers"][0];
    container["stdin"] = true.into();
    container["stdinOnce"] = true.into();
    container["tty"] = false.into();
    pod
}

/// The Pod whose command waits for its client. `None` if the image's own command is needed, but unknown.
fn held_pod(workload: &Workload, has_terminal: bool) -> Option<Value> {
    let mut pod = pod(workload, &workload.name);
    let container = &mut pod["spec"]["containers"][0];
    let mut command = container.list("command").to_vec();
    if !container.has("command") {
        let image = workload.containers.first()?.image_command.as_ref()?;
        let cmd = image.cmd.iter().filter(|_| !container.has("args"));
        // The kubelet expands `$(NAME)`, and turns `$$` into `$`.
        command.extend(
            image
                .entrypoint
                .iter()
                .chain(cmd)
                .map(|word| Value::from(word.replace('$', "$$"))),
        );
    }
    let program = command.first().or(container.list("args").first());
    let shell = attach::shell(
        has_terminal,
        program.and_then(Value::as_str),
        &workload.name,
    );
    container["command"] = shell.map(Value::from).into_iter().chain(command).collect();
    container["tty"] = has_terminal.into();
    Some(pod)
}
