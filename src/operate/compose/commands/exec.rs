//! `sampan compose exec`, as arguments for kubectl.
//!
//! Kubernetes cannot set the user, directory or environment of a command, so programs of the image do that. The user's
//! text reaches their scripts only as arguments.

use sampan_types::release::{self, Release};

use super::error::{CommandError, Result};
use super::{ContainerState, Session};
use crate::model::Project;

const IN_DIRECTORY: &str = r#"cd -- "$1" || exit 126; shift; exec "$@""#;
const AS_USER: &str = r#"user=$1 found=; shift
case $user in "$(id -u)" | "$(id -un 2>/dev/null)" | "$(id -u):$(id -g)") exec "$@" ;; esac
[ "$(id -u)" = 0 ] || { echo "--user needs a service that runs as root" >&2; exit 126; }
for tool in gosu su-exec; do command -v $tool >/dev/null && exec $tool "$user" "$@"; done
runuser -u "$user" true 2>/dev/null && exec runuser -u "$user" -- "$@"
chroot --userspec="$user" --skip-chdir / true 2>/dev/null && exec chroot --userspec="$user" --skip-chdir / "$@"
while IFS=: read -r name _ uid gid _; do
  case $user in "$name" | "$uid" | "$uid:$gid" | "$name:$gid" | "$name:$(id -gn "$name" 2>/dev/null)") found=$name; break ;; esac
done </etc/passwd
[ "$found" ] && command -v su >/dev/null && exec su -s /bin/sh -c 'exec "$0" "$@"' -- "$found" "$@"
echo "without gosu or su-exec in the image, --user needs su, and a user of /etc/passwd with its own group" >&2; exit 126"#;

/// The arguments of `exec`.
#[derive(Clone, Debug, Default)]
pub struct ExecOptions {
    pub service: String,
    /// The replica, counted from 1.
    pub index: u32,
    pub command: Vec<String>,
    /// Each is `NAME=VALUE`.
    pub environment: Vec<String>,
    pub directory: Option<String>,
    pub user: Option<String>,
    pub has_terminal: bool,
    /// Whether its input comes from a file or a pipe.
    pub has_input: bool,
}

impl Session {
    /// The arguments with which kubectl runs the command.
    pub async fn exec_arguments(
        &self,
        project: Option<&Project>,
        options: &ExecOptions,
    ) -> Result<Vec<String>> {
        let ExecOptions { service, index, .. } = options;
        let mut rows = self.ps(project, std::slice::from_ref(service)).await?;
        rows.retain(|row| row.state == ContainerState::Running);
        if rows.is_empty() {
            return Err(CommandError::NotRunning(service.clone()));
        }
        let row = rows.get(index.saturating_sub(1) as usize);
        let row = row.ok_or(CommandError::NoSuchReplica(*index))?;

        let target = ["-n", &self.namespace, &row.name, "-c", &row.container, "--"];
        let streams = if options.has_terminal { "-it" } else { "-i" };
        let mut words = [&["exec", streams][..], &target].concat();
        if options.has_input {
            // Expires in 0.10: an older kubelet cuts off the input of a command that closes its output.
            let node = self.admin.cluster.client.get(None, &row.node).await?;
            release::require(&node, Release::new(0, 9))?;
        }
        words.extend(wrapped(options));
        Ok(words.into_iter().map(str::to_owned).collect())
    }
}

fn wrapped(options: &ExecOptions) -> Vec<&str> {
    let mut words = Vec::new();
    for (script, value) in [(AS_USER, &options.user), (IN_DIRECTORY, &options.directory)] {
        if let Some(value) = value {
            words.extend(["sh", "-c", script, "sh", value]);
        }
    }
    if !options.environment.is_empty() {
        words.extend(["env", "--"]);
    }
    words.extend(
        options
            .environment
            .iter()
            .chain(&options.command)
            .map(String::as_str),
    );
    words
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn values_stay_text_and_the_exit_code_is_the_commands() {
        let options = ExecOptions {
            command: ["sh", "-c", r#"echo "$PWD $A"; exit 7"#]
                .map(str::to_owned)
                .into(),
            environment: vec!["A=$(id) 'b'".to_owned()],
            directory: Some("/usr".to_owned()),
            ..ExecOptions::default()
        };
        let words = wrapped(&options);
        let output = std::process::Command::new(words[0])
            .args(&words[1..])
            .output()
            .unwrap();
        assert_eq!(output.stdout, b"/usr $(id) 'b'\n");
        assert_eq!(output.status.code(), Some(7));
    }
}
