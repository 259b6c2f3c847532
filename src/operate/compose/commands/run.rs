//! `sampan compose run`: a copy of a service, as a Pod that lasts for one command.
//!
//! A shell in the image holds the command back until kubectl has attached. Without one, the command is an exec.

mod bare;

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

        let mut has_terminal = options.exec.has_terminal;
        let mut held = None;
        if let Some(pod) = held_pod(&workload, has_terminal).filter(|_| is_shell_safe) {
            held = self.launch(&pod).await?.is_none().then_some(pod);
        }
        let is_held = held.is_some();
        let image = workload.containers.first();
        let image = image.and_then(|container| container.image_command.as_ref());
        if !is_held
            && let Some(words) = bare::words(service, image)
            && let Some(pod) = self.launch_idle(&workload).await?
        {
            let namespace = self.namespace.clone();
            let exec = move || bare::exec(kubectl, &pod, &namespace, has_terminal, &words);
            let code = tokio::task::spawn_blocking(exec).await?;
            self.end_run().await;
            return code.map_err(CommandError::Kubectl);
        }

        let pod = held.unwrap_or_else(|| pod(&workload, &format!("{name}-plain")));
        if !is_held {
            if let Some(failure) = self.launch(&pod).await? {
                return Err(CommandError::OneOff(format!("cannot start: {failure}")));
            }
            self.warn("the command has no terminal, and its output is the lines of its log, with standard error");
            has_terminal = false;
        }

        kubectl.args(["attach", "--quiet", "-i", "-n", &self.namespace, pod.name()]);
        let mut code = None;
        if is_held {
            let marker = pod["spec"]["containers"][0]["command"][3]
                .as_str()
                .unwrap_or_default()
                .to_owned();
            let attached = move || attach(kubectl, has_terminal, &marker);
            code = tokio::task::spawn_blocking(attached)
                .await?
                .map_err(CommandError::Kubectl)?;
        } else {
            // It carries only the input, and ends with the container.
            let input = kubectl.stdout(Stdio::null()).stderr(Stdio::null());
            input.spawn().map(drop).map_err(CommandError::Kubectl)?;
            self.follow_pod(&pod).await?;
        }
        let code = match code {
            Some(code) => code,
            None => self.exit_code(&pod).await?,
        };
        self.end_run().await;
        Ok(code)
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
