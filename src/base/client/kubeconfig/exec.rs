//! Credential plugins: the `exec` of a kubeconfig's user, such as kubelogin.

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sampan_net::Trust;
use sampan_pki::Identity;
use serde_json::{Value, json};

use super::name_in;
use crate::Credentials;

#[derive(Debug, thiserror::Error)]
pub enum ExecError {
    #[error("cannot run the kubeconfig's exec plugin {0:?}: {1}{2}")]
    Start(PathBuf, std::io::Error, String),
    #[error("the kubeconfig's exec plugin {0:?} failed: {1}")]
    Failed(PathBuf, ExitStatus),
    #[error(
        "the kubeconfig's exec plugin {0:?} printed no ExecCredential with a token or a certificate"
    )]
    Output(PathBuf),
}

pub(super) struct ExecPlugin {
    command: PathBuf,
    config: Value,
}

impl ExecPlugin {
    /// A bare command is looked up on `PATH`; a relative path starts at the kubeconfig's `directory`.
    pub(super) fn of(config: &Value, directory: &Path) -> Option<Self> {
        let command = match name_in(config.as_object()?.get("command").unwrap_or(&Value::Null)) {
            path if path.contains('/') => directory.join(path),
            name => name.into(),
        };
        let config = config.clone();
        Some(Self { command, config })
    }

    pub(super) fn run(&self, server: &str, trust: &Trust) -> Result<Credentials, ExecError> {
        let is_interactive =
            self.config["interactiveMode"] != "Never" && std::io::stdin().is_terminal();
        let mut spec = json!({"interactive": is_interactive});
        if self.config["provideClusterInfo"] == true {
            spec["cluster"] = match trust {
                Trust::Authorities(pem) => {
                    json!({"server": server, "certificate-authority-data": STANDARD.encode(pem)})
                }
                Trust::Anything => json!({"server": server, "insecure-skip-tls-verify": true}),
                _ => json!({"server": server}),
            };
        }
        let info = json!({"apiVersion": self.config["apiVersion"], "kind": "ExecCredential", "spec": spec});
        let list = |key: &str| self.config[key].as_array().into_iter().flatten();
        let output = Command::new(&self.command)
            .args(list("args").map(name_in))
            .envs(list("env").map(|one| (name_in(&one["name"]), name_in(&one["value"]))))
            .env("KUBERNETES_EXEC_INFO", info.to_string())
            .stdin(if is_interactive {
                Stdio::inherit()
            } else {
                Stdio::null()
            })
            .stderr(Stdio::inherit())
            .output();
        let output = output.map_err(|error| {
            let hint = self.config["installHint"]
                .as_str()
                .map(|hint| format!("\n{hint}"));
            ExecError::Start(self.command.clone(), error, hint.unwrap_or_default())
        })?;
        if !output.status.success() {
            return Err(ExecError::Failed(self.command.clone(), output.status));
        }
        credentials_in(&output.stdout).ok_or_else(|| ExecError::Output(self.command.clone()))
    }
}

fn credentials_in(output: &[u8]) -> Option<Credentials> {
    let response: Value = serde_json::from_slice(output).ok()?;
    let field = |key: &str| {
        response["status"][key]
            .as_str()
            .filter(|text| !text.is_empty())
            .map(str::to_owned)
    };
    match field("clientCertificateData").zip(field("clientKeyData")) {
        Some((certificate_pem, key_pem)) => Some(Credentials::Certificate(Identity {
            certificate_pem,
            key_pem,
        })),
        None => field("token").map(Credentials::Token),
    }
}
