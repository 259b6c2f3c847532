//! The variables of k3s's installer and service: carried out in k3s mode, and refused elsewhere. Ignoring them would be harmful:
//! with `K3S_URL`, a second cluster would be founded.

use sampan_config::{OPTIONS, Role, k3s_variables};

use super::environment::MARKER;
use super::{DECLINED, SERVICE_VARIABLE};
use crate::environment::{self, Variables, non_empty};
use crate::{Error, Manifest, PreviousInstallation, Refusal, files};

const EXEC: &str = "INSTALL_K3S_EXEC";
const NAME: &str = "INSTALL_K3S_NAME";
const SKIP_ENABLE: &str = "INSTALL_K3S_SKIP_ENABLE";
const SYMLINK: &str = "INSTALL_K3S_SYMLINK";
/// Carried out by setting ours, unless that is set.
const TRANSLATED: [(&str, &str); 2] = [
    ("INSTALL_K3S_BIN_DIR", environment::BIN_DIR),
    ("INSTALL_K3S_SKIP_START", environment::SKIP_START),
];

/// Variables whose counterpart is not simply `SAMPAN_` in place of `K3S_`.
const COUNTERPARTS: &[(&str, &str)] = &[
    ("K3S_URL", "SAMPAN_URL"),
    ("K3S_CONFIG_FILE", "SAMPAN_CONFIG"),
    ("K3S_KUBECONFIG_MODE", "SAMPAN_WRITE_KUBECONFIG_MODE"),
    ("K3S_KUBECONFIG_OUTPUT", "SAMPAN_WRITE_KUBECONFIG"),
    ("INSTALL_K3S_BIN_DIR", "SAMPAN_BIN_DIR"),
    ("INSTALL_K3S_SKIP_DOWNLOAD", "SAMPAN_BINARY"),
    ("INSTALL_K3S_SKIP_START", "SAMPAN_SKIP_START"),
    (
        "INSTALL_K3S_EXEC",
        "arguments, as in `sh -s - server --OPTION`,",
    ),
];

/// What k3s's variables ask of an installation in k3s mode.
#[derive(Debug, PartialEq, Eq)]
pub struct K3sMode {
    /// `k3s`, `k3s-agent` or `k3s-NAME`.
    pub service: String,
    /// `INSTALL_K3S_EXEC` is given, so the options replace those of the previous run, as in k3s.
    pub replaces_flags: bool,
    /// One line for each variable that is not carried out.
    pub warnings: Vec<String>,
    /// Nothing is installed yet, so all of k3s's environment may take effect.
    pub is_new_node: bool,
    /// The `K3S_*` and `CONTAINERD_*` variables, for the service.
    pub(crate) variables: Variables,
    pub(crate) enables_service: bool,
    pub(crate) links_kubectl: bool,
}

impl K3sMode {
    /// Reads the caller's variables, and adds to them the installer's own that they stand for.
    pub fn take(
        role: Role,
        caller: &mut Variables,
        previous: &PreviousInstallation,
    ) -> Result<Self, Refusal> {
        for (theirs, ours) in TRANSLATED {
            if let (Some(value), None) = (non_empty(caller, theirs), non_empty(caller, ours)) {
                let value = value.to_owned();
                caller.insert(ours.to_owned(), value);
            }
        }
        let enables_service = non_empty(caller, SKIP_ENABLE) != Some("true");
        if !enables_service {
            caller.insert(environment::SKIP_START.to_owned(), "true".to_owned());
        }

        let mut warnings = Vec::from_iter(caller.iter().filter_map(|(name, value)| {
            let reason = reason_to_ignore(name, value)?;
            Some(format!("ignoring {name}: {reason}"))
        }));
        let named = non_empty(caller, SERVICE_VARIABLE).map(str::to_owned);
        let named = named.or_else(|| Some(format!("k3s-{}", non_empty(caller, NAME)?)));
        let default = if role == Role::Agent {
            "k3s-agent"
        } else {
            "k3s"
        };
        let service = previous.k3s_service().or(named.as_deref());
        let service = service.unwrap_or(default).to_owned();
        if named.is_some_and(|named| named != service) {
            warnings.push(format!(
                "the service keeps the name {service} until it is uninstalled"
            ));
        }
        let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
        if !service.starts_with("k3s") || !service.chars().all(is_allowed) {
            return Err(Refusal::ServiceName(service));
        }

        let mut variables = caller.clone();
        variables.retain(|name, _| {
            (name.starts_with("K3S_") || name.starts_with("CONTAINERD_"))
                && environment::is_name(name)
        });
        Ok(Self {
            service,
            replaces_flags: caller.contains_key(EXEC),
            warnings,
            is_new_node: previous.manifest.is_none() && previous.arguments.is_none(),
            variables,
            enables_service,
            links_kubectl: non_empty(caller, SYMLINK) != Some("skip"),
        })
    }

    /// Makes a new node read all of k3s's environment from now on.
    pub(crate) fn mark_new_node(&self, manifest: &mut Manifest) -> Result<(), Error> {
        // Listed on every node, because the owner of an older one may create it.
        if !manifest.files.contains(&MARKER.into()) {
            manifest.files.push(MARKER.into());
            manifest.write()?;
        }
        if self.is_new_node {
            files::write(MARKER, files::PUBLIC, &b""[..])?;
        }
        Ok(())
    }
}

/// Why a variable of k3s's installer has no effect; `None` if it is carried out or asks for what is so anyway.
fn reason_to_ignore(name: &str, value: &str) -> Option<&'static str> {
    match (name.strip_prefix("INSTALL_K3S_")?, value) {
        (_, "")
        | ("EXEC" | "NAME" | "BIN_DIR" | "SKIP_START" | "SKIP_ENABLE", _)
        | ("SKIP_DOWNLOAD", "true" | "binary" | "selinux" | "false")
        | ("FORCE_RESTART" | "SKIP_SELINUX_RPM", _)
        | ("SYMLINK", "skip")
        | ("TYPE", "notify")
        | ("SYSTEMD_DIR", "/etc/systemd/system" | "/etc/systemd/system/") => None,
        (
            "VERSION" | "CHANNEL" | "CHANNEL_URL" | "COMMIT" | "PR" | "ARTIFACT_URL" | "MIRROR",
            _,
        ) => Some("the installer's URL selects the release"),
        ("SKIP_DOWNLOAD", _) => Some("expected true, binary or false"),
        ("SYMLINK", _) => Some("no existing command is replaced"),
        ("SYSTEMD_DIR", _) => Some("the unit is in /etc/systemd/system"),
        _ => Some("Sampan's installer has no such setting"),
    }
}

/// The role where none is named. As in k3s, a new node with `K3S_URL` is an agent, and any other a server, also with `--server`.
pub fn default_role(caller: &Variables, previous: &PreviousInstallation) -> Option<Role> {
    if non_empty(caller, k3s_variables::URL).is_some() {
        return Some(Role::Agent);
    }
    let is_new = previous.arguments.is_none() && !previous.has_agent_data;
    let has_own_url = non_empty(caller, environment::URL).or(non_empty(caller, "SAMPAN_SERVER"));
    (is_new && has_own_url.is_none()).then_some(Role::Server)
}

/// The words of `INSTALL_K3S_EXEC`. As in k3s's installer, quotes group words and nothing is expanded.
pub fn exec_words(caller: &Variables) -> Result<Vec<String>, Refusal> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;
    // A line may be continued, as in the script that sets the variable.
    let text = non_empty(caller, EXEC).unwrap_or_default();
    for letter in text.replace("\\\n", " ").chars() {
        match quote {
            Some(open) if letter == open => quote = None,
            None if letter.is_whitespace() => words.extend(word.take()),
            None if letter == '"' || letter == '\'' => {
                quote = Some(letter);
                word.get_or_insert_default();
            }
            _ => word.get_or_insert_default().push(letter),
        }
    }
    if quote.is_some() {
        return Err(Refusal::OpenQuote(EXEC));
    }
    words.extend(word);
    Ok(words)
}

fn is_of_k3s(name: &str, value: &str) -> bool {
    let asks_for_mode = name == SERVICE_VARIABLE && !value.is_empty() && value != DECLINED;
    asks_for_mode || name.starts_with("K3S_") || name.starts_with("INSTALL_K3S_")
}

pub(super) fn are_set(caller: &Variables) -> bool {
    caller.iter().any(|(name, value)| is_of_k3s(name, value))
}

/// For a node that is not in k3s mode and cannot enter it.
pub(super) fn refuse(caller: &Variables) -> Result<(), Refusal> {
    let advice: Vec<String> = caller
        .iter()
        .filter(|(name, value)| is_of_k3s(name, value))
        .map(|(name, _)| match counterpart(name) {
            Some(ours) => format!("use {ours} instead of {name}"),
            None => format!("unset {name}"),
        })
        .collect();
    if advice.is_empty() {
        return Ok(());
    }
    Err(Refusal::K3sVariables(advice))
}

fn counterpart(name: &str) -> Option<String> {
    if let Some((_, ours)) = COUNTERPARTS.iter().find(|(theirs, _)| *theirs == name) {
        return Some((*ours).to_owned());
    }
    let ours = format!("SAMPAN_{}", name.strip_prefix("K3S_")?);
    let exists = OPTIONS.iter().any(|row| row.environment() == ours);
    exists.then_some(ours)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::environment::variables;

    #[test]
    fn each_variable_gets_its_counterpart_and_no_value_is_shown() {
        let set = variables("K3S_URL=u K3S_TOKEN=secret INSTALL_K3S_CHANNEL=c HOME=/root");
        assert_eq!(
            refuse(&set).unwrap_err().to_string(),
            "variables of k3s are set, but this node was not installed in k3s mode, which only a new node can enter: \
             unset INSTALL_K3S_CHANNEL; use SAMPAN_TOKEN instead of K3S_TOKEN; use SAMPAN_URL instead of K3S_URL"
        );
        assert_eq!(refuse(&variables("HOME=/root")), Ok(()));
    }

    #[test]
    fn the_command_line_is_split_at_spaces_outside_quotes() {
        let split = |text: &str| exec_words(&Variables::from([(EXEC.to_owned(), text.to_owned())]));
        let text = " server\t--a='b c' \\\n --d \"e<5%,$f'\" ''\n";
        let expected = ["server", "--a=b c", "--d", "e<5%,$f'", ""];
        assert_eq!(split(text).unwrap(), expected);
        assert_eq!(split("--a 'b"), Err(Refusal::OpenQuote(EXEC)));
    }

    #[test]
    fn installer_variables_are_carried_out_or_named_and_ours_win() {
        let mut caller = variables(
            "INSTALL_K3S_BIN_DIR=/theirs SAMPAN_BIN_DIR=/ours INSTALL_K3S_SKIP_ENABLE=true INSTALL_K3S_NAME=shed \
             INSTALL_K3S_VERSION=v1 INSTALL_K3S_NEW=1 INSTALL_K3S_SYSTEMD_DIR=/etc/systemd/system K3S_TOKEN=t",
        );
        let new = PreviousInstallation::default();
        let mode = K3sMode::take(Role::Agent, &mut caller, &new).unwrap();
        let expected = K3sMode {
            service: "k3s-shed".to_owned(),
            replaces_flags: false,
            warnings: vec![
                "ignoring INSTALL_K3S_NEW: Sampan's installer has no such setting".to_owned(),
                "ignoring INSTALL_K3S_VERSION: the installer's URL selects the release".to_owned(),
            ],
            is_new_node: true,
            variables: variables("K3S_TOKEN=t"),
            enables_service: false,
            links_kubectl: true,
        };
        assert_eq!(mode, expected);
        assert_eq!(caller["SAMPAN_BIN_DIR"], "/ours");
        assert_eq!(caller["SAMPAN_SKIP_START"], "true");

        let escape = K3sMode::take(Role::Server, &mut variables("INSTALL_K3S_NAME=/x"), &new);
        assert_eq!(escape, Err(Refusal::ServiceName("k3s-/x".to_owned())));
    }

    #[test]
    fn only_k3s_url_makes_a_new_node_an_agent() {
        let role =
            |caller: &str| default_role(&variables(caller), &PreviousInstallation::default());
        assert_eq!(role("K3S_URL=u"), Some(Role::Agent));
        assert_eq!(role("K3S_URL= K3S_TOKEN=t"), Some(Role::Server));
        assert_eq!(role("SAMPAN_URL=u"), None);
    }

    #[test]
    fn a_variable_for_containerd_is_stored() {
        let mut caller = variables("CONTAINERD_HTTP_PROXY=p INSTALL_K3S_SKIP_DOWNLOAD=yes");
        let new = PreviousInstallation::default();
        let mode = K3sMode::take(Role::Server, &mut caller, &new).unwrap();
        assert_eq!(mode.variables, variables("CONTAINERD_HTTP_PROXY=p"));
        let expected = "ignoring INSTALL_K3S_SKIP_DOWNLOAD: expected true, binary or false";
        assert_eq!(mode.warnings, [expected]);
    }
}
