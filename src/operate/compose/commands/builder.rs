//! Runs this machine's own Docker, Podman or Buildah. Blocking.

mod short_names;

use std::io::{self, BufRead as _, BufReader, Read, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};

use k8s_openapi::jiff::Timestamp;
use sampan_api::json::Json as _;
use serde_json::Value;

use self::short_names::SearchConfig;
use super::docker::api;
use crate::model::{Build, StringMap};

/// Why no image was built.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    #[error(
        "building needs Docker with its daemon running, Podman or Buildah on this machine: install one, as with `sudo apt install buildah`"
    )]
    NoBuilder,
    #[error(
        "the build of {service} needs the image of {base}, which is no enabled service with an image"
    )]
    NoBase { service: String, base: String },
    #[error("the build of {0} needs its own image, through `additional_contexts`")]
    Cycle(String),
    #[error("cannot run {0}")]
    Start(&'static str, #[source] io::Error),
    #[error("{program} could not build {image} ({status})")]
    Failed {
        program: &'static str,
        image: String,
        status: ExitStatus,
    },
    #[error("{program} does not have the image {image} that it has just built")]
    Lost {
        program: &'static str,
        image: String,
    },
}

/// A program that builds and stores images.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Builder {
    /// With the socket of its daemon.
    Docker(PathBuf),
    Podman,
    Buildah,
}

/// An image in a builder's store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LocalImage {
    pub(super) builder: Builder,
    /// `sha256:HEX`.
    pub(super) id: String,
    /// In seconds since 1970.
    pub(super) created: Option<i64>,
    pub(super) origin: Origin,
}

/// How an image came into a builder's store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    Built,
    Pulled,
    /// Pulled if the registry has the image's ID as a digest.
    Unknown,
}

impl Builder {
    /// The first that is installed. `socket` is that of a Docker daemon that responds.
    pub(super) fn choose(socket: Option<&Path>, environment: &StringMap) -> Option<Self> {
        let path = environment.get("PATH").map_or("", String::as_str);
        let docker = socket.map(|socket| Self::Docker(socket.to_owned()));
        let mut all = docker.into_iter().chain([Self::Podman, Self::Buildah]);
        all.find(|builder| {
            std::env::split_paths(path).any(|directory| directory.join(builder.program()).is_file())
        })
    }

    pub(super) fn title(&self) -> &'static str {
        match self {
            Self::Docker(_) => "Docker",
            Self::Podman => "Podman",
            Self::Buildah => "Buildah",
        }
    }

    fn program(&self) -> &'static str {
        match self {
            Self::Docker(_) => "docker",
            Self::Podman => "podman",
            Self::Buildah => "buildah",
        }
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(self.program());
        if let Self::Docker(socket) = self {
            command.arg(format!("--host=unix://{}", socket.display()));
        }
        command.args(arguments).stdin(Stdio::null());
        command
    }

    /// The image that has this name now.
    pub(super) fn find(&self, name: &str) -> Option<LocalImage> {
        let inspect = match self {
            Self::Buildah => ["inspect", "--type=image", "--", name],
            _ => ["image", "inspect", "--", name],
        };
        let output = self.command(&inspect).output().ok()?;
        let details: Value = serde_json::from_slice(&output.stdout).ok()?;
        let (id, created) = match self {
            Self::Buildah => (details.text("FromImageID"), details.text("OCIv1.created")),
            _ => (details[0].text("Id"), details[0].text("Created")),
        };
        (!id.is_empty()).then(|| LocalImage {
            builder: self.clone(),
            id: format!("sha256:{}", id.trim_start_matches("sha256:")),
            created: seconds(created),
            origin: Origin::Built,
        })
    }

    /// Builds each image under its name. After a failure, the names stand for what they did before.
    pub(super) fn build_all(
        &self,
        builds: &[(String, Build)],
    ) -> Result<Vec<(String, LocalImage)>, BuildError> {
        let before = Vec::from_iter(builds.iter().map(|(name, _)| self.find(name)));
        let mut built = Vec::new();
        for (name, build) in builds {
            match self.build(name, build) {
                Ok(image) => built.push((name.clone(), image)),
                Err(error) => {
                    // Otherwise the next `up` would update only some of the services.
                    for ((name, _), earlier) in built.iter().zip(before) {
                        let _ = match earlier {
                            Some(image) => self.command(&["tag", "--", &image.id, name]).output(),
                            None => self.command(&["rmi", "--", name]).output(),
                        };
                    }
                    return Err(error);
                }
            }
        }
        Ok(built)
    }

    fn build(&self, name: &str, build: &Build) -> Result<LocalImage, BuildError> {
        let program = self.title();
        let image = name.to_owned();
        let run = || {
            let mut command = self.command(&["build"]);
            command.args(self.build_arguments(name, build));
            let _search_config = match self {
                Self::Docker(_) => None,
                Self::Podman | Self::Buildah => SearchConfig::give_to(&mut command)?,
            };
            let mut child = command.stdin(Stdio::piped()).stdout(io::stderr()).spawn()?;
            if let Some((mut input, text)) =
                child.stdin.take().zip(build.dockerfile_inline.as_ref())
            {
                // A builder that stops reading says why with its exit status.
                let _ = input.write_all(text.as_bytes());
            }
            child.wait()
        };
        let status = run().map_err(|error| BuildError::Start(program, error))?;
        if !status.success() {
            return Err(BuildError::Failed {
                program,
                image,
                status,
            });
        }
        self.find(name).ok_or(BuildError::Lost { program, image })
    }

    /// What follows `build`. Each value is joined to its flag, so that none can be taken for another flag.
    fn build_arguments(&self, name: &str, build: &Build) -> Vec<String> {
        let mut arguments = vec![format!("--tag={name}")];
        let is_docker = matches!(self, Self::Docker(_));
        if !is_docker {
            // Only Docker's format keeps HEALTHCHECK, and only cached layers give unchanged sources the same ID.
            arguments.extend(["--format=docker", "--layers"].map(str::to_owned));
        }

        let context = Path::new(&build.context);
        if build.dockerfile_inline.is_some() {
            arguments.push("--file=-".to_owned());
        } else if let Some(file) = &build.dockerfile {
            // A remote context has its own files.
            let base = if context.is_absolute() {
                context
            } else {
                Path::new("")
            };
            // Docker also takes the default name in lower case.
            let mut path = base.join(file);
            let lower_case = path.with_file_name("dockerfile");
            if context.is_absolute()
                && path.ends_with("Dockerfile")
                && !path.exists()
                && lower_case.is_file()
            {
                path = lower_case;
            }
            arguments.push(format!("--file={}", path.display()));
        }

        for (flag, values) in [
            ("build-arg", &build.args),
            ("label", &build.labels),
            ("build-context", &build.additional_contexts),
        ] {
            arguments.extend(values.iter().map(|(key, value)| {
                // The builder inherits such a value, which other users could read in its arguments.
                if flag == "build-arg" && std::env::var(key).is_ok_and(|own| own == *value) {
                    format!("--{flag}={key}")
                } else {
                    format!("--{flag}={key}={value}")
                }
            }));
        }
        arguments.extend(build.target.iter().map(|stage| format!("--target={stage}")));
        arguments.extend(build.network.iter().map(|mode| format!("--network={mode}")));
        arguments.extend(build.no_cache.then(|| "--no-cache".to_owned()));
        let pull = if is_docker { "--pull" } else { "--pull-always" };
        arguments.extend(build.pull.then(|| pull.to_owned()));
        arguments.extend(["--".to_owned(), build.context.clone()]);
        arguments
    }

    /// Returns the image as `docker save` writes it, once its first bytes have come.
    pub(super) fn export(&self, id: &str) -> io::Result<Box<dyn Read + Send>> {
        if let Self::Docker(socket) = self {
            return Ok(Box::new(api::export(socket, id)?));
        }
        let id = id.trim_start_matches("sha256:");
        let mut command = self.command(&["push", "--quiet", id, "docker-archive:/dev/stdout"]);
        let mut child = command.stdout(Stdio::piped()).spawn()?;
        let output = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let mut export = BufReader::new(Export { child, output });
        export.fill_buf()?;
        Ok(Box::new(export))
    }
}

/// An RFC 3339 time in seconds since 1970.
pub(super) fn seconds(time: &str) -> Option<i64> {
    time.parse().ok().map(Timestamp::as_second)
}

/// The output of a program, which ends with its reader.
struct Export {
    child: Child,
    output: ChildStdout,
}

impl Read for Export {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.output.read(buffer)
    }
}

impl Drop for Export {
    fn drop(&mut self) {
        // It removes its temporary files once it has written all.
        let _ = io::copy(&mut self.output, &mut io::sink());
        let _ = self.child.wait();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn arguments(builder: &Builder, build: &str) -> String {
        let yaml = format!("services: {{web: {{build: {build}}}}}");
        let project = crate::load::from_text(&yaml, &[("SET", "1")])
            .unwrap()
            .project;
        let build = project.services["web"].build.as_ref().unwrap();
        builder.build_arguments("app-web", build).join(" ")
    }

    #[test]
    fn the_keys_of_a_build_become_flags() {
        let docker = &Builder::Docker(PathBuf::new());
        for (builder, build, expected) in [
            (
                docker,
                "web",
                "--file=/srv/app/web/Dockerfile -- /srv/app/web",
            ),
            (
                docker,
                "'https://git.test/a.git'",
                "--file=Dockerfile -- https://git.test/a.git",
            ),
            (
                docker,
                "{dockerfile: /f, args: [SET, UNSET, 'A=--b'], target: t, network: none, pull: true}",
                "--file=/f --build-arg=A=--b --build-arg=SET=1 --target=t --network=none --pull -- /srv/app",
            ),
            (
                &Builder::Buildah,
                "{dockerfile_inline: FROM scratch, no_cache: true, labels: {a: b}}",
                "--format=docker --layers --file=- --label=a=b --no-cache -- /srv/app",
            ),
        ] {
            assert_eq!(
                arguments(builder, build),
                format!("--tag=app-web {expected}")
            );
        }
    }

    #[test]
    fn a_value_from_the_shell_is_no_argument() {
        let build = format!("{{args: {{PATH: '{}'}}}}", std::env::var("PATH").unwrap());
        assert!(arguments(&Builder::Podman, &build).contains("--build-arg=PATH -- "));
    }

    #[test]
    fn without_a_program_there_is_no_builder() {
        let environment = StringMap::from([("PATH".into(), "/nonexistent".into())]);
        assert_eq!(
            Builder::choose(Some(Path::new("/socket")), &environment),
            None
        );
    }
}
