//! The cluster's join tokens: set by the user or generated at the first start, then stored.
//!
//! `server/token` holds the server token and `server/node-token` the one for agents. On a server that has always run
//! alone they share one password, which `--token` sets. Once servers can join, and so fetch the CA keys, the two are
//! separate for good; the file `server/agent-token` marks that.

use std::path::{Path, PathBuf};

use sampan_config::Settings;
use sampan_pki::JoinToken;
use sampan_pki::certificate::hex;
use sampan_pki::files::{self, PRIVATE};

#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    #[error("cannot read the token file {path}: {source}")]
    File {
        path: String,
        source: std::io::Error,
    },
    #[error("--{0} and --{0}-file were both given; leave one out")]
    Both(&'static str),
    #[error(transparent)]
    Pki(#[from] sampan_pki::Error),
}

/// The token from `--token` or `--token-file`, if any.
pub fn given(settings: &Settings) -> Result<Option<String>, TokenError> {
    one_of(
        "token",
        settings.token.as_deref(),
        settings.token_file.as_deref(),
    )
}

pub fn given_for_agents(settings: &Settings) -> Result<Option<String>, TokenError> {
    one_of(
        "agent-token",
        settings.agent_token.as_deref(),
        settings.agent_token_file.as_deref(),
    )
}

/// Reads an option and its `-file` twin once, as the file may be a pipe. With `has_joined`, a file that is gone or holds no
/// token counts as not given.
pub fn take(
    option: &'static str,
    token: Option<String>,
    file: Option<PathBuf>,
    has_joined: bool,
) -> Result<Option<String>, TokenError> {
    let given = one_of(option, token.as_deref(), file.as_deref());
    let is_lost = |file: &PathBuf| match &given {
        Ok(given) => given
            .as_deref()
            .is_some_and(|text| JoinToken::parse(text).is_err()),
        Err(_) => !file.exists(),
    };
    let Some(file) = file.filter(|file| has_joined && is_lost(file)) else {
        return given;
    };
    tracing::warn!(path = %file.display(), "the token file is gone or holds no token; this machine has joined and starts without it");
    one_of(option, token.as_deref(), None)
}

fn one_of(
    option: &'static str,
    token: Option<&str>,
    file: Option<&Path>,
) -> Result<Option<String>, TokenError> {
    match (token, file) {
        (Some(_), Some(_)) => Err(TokenError::Both(option)),
        (Some(token), None) => Ok(Some(token.trim().to_owned())),
        (None, Some(path)) => sampan_util::file::read_text(path)
            .map(|text| Some(trimmed(&text).to_owned()))
            .map_err(|source| TokenError::File {
                path: path.display().to_string(),
                source,
            }),
        (None, None) => Ok(None),
    }
}

/// A power cut can leave a file filled with zeros.
fn trimmed(text: &str) -> &str {
    text.trim_matches(|letter: char| letter.is_whitespace() || letter == '\0')
}

pub struct Passwords {
    /// Joins servers, if this is an HA cluster.
    pub server: String,
    /// Everything that joins agents; `server` comes first.
    pub accepted: Vec<String>,
}

impl Passwords {
    /// Those that are meant for agents. `server` is among them unless agents have a token of their own.
    pub fn of_agents(&self) -> impl Iterator<Item = &str> {
        self.accepted.iter().skip(1).map(String::as_str)
    }
}

fn password(token: Option<String>) -> Result<Option<String>, TokenError> {
    Ok(token
        .map(|text| JoinToken::parse(&text))
        .transpose()?
        .map(|token| token.password))
}

/// `None` also for a file that holds no token, which must not prevent startup.
fn stored_token(dir: &Path, name: &str) -> Result<Option<JoinToken>, TokenError> {
    let path = dir.join(name);
    let Some(text) = files::read_private(&path)? else {
        return Ok(None);
    };
    let token = JoinToken::parse(trimmed(&text)).ok();
    if token.is_none() {
        tracing::warn!(path = %path.display(), "the token file is empty or damaged; writing it again");
    }
    Ok(token)
}

fn stored(dir: &Path, name: &str) -> Result<Option<String>, TokenError> {
    Ok(stored_token(dir, name)?.map(|token| token.password))
}

/// The server token's password. For a damaged file it is `copy`; deleting the file requests a new password.
fn server_password(dir: &Path, copy: Option<String>) -> Result<String, TokenError> {
    let is_present = dir.join("token").exists();
    let known = stored(dir, "token")?.or(copy.filter(|_| is_present));
    if known.is_none() && is_present {
        tracing::warn!(
            "this server has a new server token; in an HA cluster, copy server/token from another server and restart"
        );
    }
    Ok(or_random(known)?)
}

fn digest(password: &str) -> String {
    hex(ring::digest::digest(&ring::digest::SHA256, password.as_bytes()).as_ref())
}

fn or_random(password: Option<String>) -> Result<String, sampan_pki::Error> {
    password.map_or_else(sampan_pki::join::random_password, Ok)
}

/// This server's passwords. The full tokens, with the hash of the CA, are written to files to be copied from.
pub fn ensure(settings: &Settings, authority_pem: &str) -> Result<Passwords, TokenError> {
    let dir = settings.server_dir();
    let (given, for_agents) = (
        password(given(settings)?)?,
        password(given_for_agents(settings)?)?,
    );
    let (server, agent, given) = match dir.join("agent-token").exists() {
        false => {
            let server = match given.clone() {
                Some(given) => given,
                None => server_password(&dir, stored(&dir, "node-token")?)?,
            };
            (server.clone(), for_agents.unwrap_or(server), None)
        }
        true => {
            let stored_agent =
                or_random(stored(&dir, "agent-token")?.or(stored(&dir, "node-token")?))?;
            let joined_with = files::read_private(&dir.join("token.digest"))?;
            let copy = given
                .clone()
                .filter(|given| Some(digest(given)) == joined_with);
            let server = server_password(&dir, copy)?;
            let agent_only = agent_only(&dir, given, &server)?;
            if agent_only.is_some() {
                tracing::info!(
                    "--token joins agents only; servers join with {}",
                    dir.join("token").display()
                );
            }
            let agent = for_agents.or(agent_only.clone()).unwrap_or(stored_agent);
            write(
                &dir,
                "agent-token",
                &JoinToken::new(authority_pem, "node", &agent),
            )?;
            (server, agent, agent_only)
        }
    };
    write(
        &dir,
        "token",
        &JoinToken::new(authority_pem, "server", &server),
    )?;
    write(
        &dir,
        "node-token",
        &JoinToken::new(authority_pem, "node", &agent),
    )?;
    let accepted = [server.clone(), agent].into_iter().chain(given).collect();
    Ok(Passwords { server, accepted })
}

/// `--token`, unless it is or was the server token: a service keeps the token that it joined with, and that must not
/// live on as the agents' when the server token is replaced.
fn agent_only(
    dir: &Path,
    given: Option<String>,
    server: &str,
) -> Result<Option<String>, TokenError> {
    let Some(given) = given else { return Ok(None) };
    let path = dir.join("token.digest");
    let digest = digest(&given);
    if files::read_private(&path)?.as_ref() == Some(&digest) {
        return Ok(None);
    }
    if given != server {
        return Ok(Some(given));
    }
    files::write_atomic(&path, digest.as_bytes(), PRIVATE)?;
    Ok(None)
}

/// Gives servers their own token, before the first can join. An existing cluster's token is on all its agents, so it
/// must never give access to the CA keys. For a new cluster `--token` means both roles, as in k3s, and in k3s mode so does a generated token.
pub fn separate(
    settings: &Settings,
    authority_pem: &str,
    is_new_cluster: bool,
) -> Result<(), TokenError> {
    let dir = settings.server_dir();
    if dir.join("agent-token").exists() {
        return Ok(());
    }
    let given = password(given(settings)?)?;
    let agent = password(given_for_agents(settings)?)?.or(given.clone());
    // A cluster taken over from k3s has only `token`.
    let previous = stored(&dir, "node-token")?.or(stored(&dir, "token")?);
    let server = or_random(given.filter(|_| is_new_cluster))?;
    // Playbooks for k3s join servers with `node-token`.
    let shared = (settings.is_k3s_mode && is_new_cluster).then(|| server.clone());
    let agent = or_random(agent.or(previous).or(shared))?;
    write(
        &dir,
        "token",
        &JoinToken::new(authority_pem, "server", &server),
    )?;
    write(
        &dir,
        "agent-token",
        &JoinToken::new(authority_pem, "node", &agent),
    )?;
    let file = dir.join("token");
    if server == agent {
        tracing::warn!(
            "the same token joins both agents and servers, and a server gets the CA keys; give agents their own with --agent-token"
        );
    } else if is_new_cluster {
        tracing::info!(
            "servers join with the token in {}, agents with node-token beside it",
            file.display()
        );
    } else {
        tracing::info!(
            "created a new token for joining servers in {}; the previous token joins agents only",
            file.display()
        );
    }
    Ok(())
}

/// What a server may join with: the given token, and the one it has from an earlier membership.
pub fn for_joining(settings: &Settings) -> Result<Vec<JoinToken>, TokenError> {
    let given = given(settings)?.map(|text| JoinToken::parse(&text));
    let stored = stored_token(&settings.server_dir(), "token")?;
    Ok(given.transpose()?.into_iter().chain(stored).collect())
}

fn write(dir: &Path, name: &str, token: &JoinToken) -> Result<(), sampan_pki::Error> {
    let text = format!("{}\n", token.format());
    let path = dir.join(name);
    if files::read_private(&path)?.as_deref() == Some(text.as_str()) {
        return Ok(());
    }
    files::write_atomic(&path, text.as_bytes(), PRIVATE)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn settings(name: &str, token: Option<&str>, agent_token: Option<&str>) -> Settings {
        let settings = Settings {
            data_dir: std::env::temp_dir()
                .join(format!("sampan-token-{name}-{}", std::process::id())),
            token: token.map(str::to_owned),
            agent_token: agent_token.map(str::to_owned),
            ..Settings::default()
        };
        files::create_private_dir(&settings.server_dir()).unwrap();
        settings
    }

    #[test]
    fn an_existing_token_never_becomes_the_server_token() {
        for given in [None, Some("old")] {
            let settings = settings("converted", given, None);
            let old = ensure(&settings, "ca").unwrap().server;
            separate(&settings, "ca", false).unwrap();
            let first = ensure(&settings, "ca").unwrap();
            assert!(first.server != old && first.accepted.contains(&old));
            // Neither a restart nor a conversion after a reset changes it.
            separate(&settings, "ca", false).unwrap();
            assert_eq!(ensure(&settings, "ca").unwrap().server, first.server);
            assert_eq!(
                stored(&settings.server_dir(), "node-token").unwrap(),
                Some(old)
            );
            std::fs::remove_dir_all(&settings.data_dir).unwrap();
        }
    }

    #[test]
    fn in_k3s_mode_only_the_token_of_a_new_cluster_joins_both_roles() {
        for is_new_cluster in [true, false] {
            let mut settings = settings("k3s-mode", None, None);
            settings.is_k3s_mode = true;
            if !is_new_cluster {
                ensure(&settings, "ca").unwrap();
            }
            separate(&settings, "ca", is_new_cluster).unwrap();
            let server = ensure(&settings, "ca").unwrap().server;
            let for_nodes = stored(&settings.server_dir(), "node-token").unwrap();
            assert_eq!(for_nodes == Some(server), is_new_cluster);
            std::fs::remove_dir_all(&settings.data_dir).unwrap();
        }
    }

    #[test]
    fn the_only_token_of_a_migrated_cluster_goes_on_joining_agents() {
        let settings = settings("migrated", None, None);
        std::fs::write(settings.server_dir().join("token"), "of-k3s").unwrap();
        separate(&settings, "ca", false).unwrap();
        let passwords = ensure(&settings, "ca").unwrap();
        assert_ne!(passwords.server, "of-k3s");
        assert!(passwords.of_agents().eq(["of-k3s"]));
        std::fs::remove_dir_all(&settings.data_dir).unwrap();
    }

    #[test]
    fn a_replaced_server_token_is_void_although_it_is_still_configured() {
        let mut settings = settings("replaced", Some("leaked"), Some("agents"));
        separate(&settings, "ca", true).unwrap();
        settings.agent_token = None;
        ensure(&settings, "ca").unwrap();
        std::fs::write(settings.server_dir().join("token"), "new").unwrap();
        assert_eq!(ensure(&settings, "ca").unwrap().accepted, ["new", "agents"]);
        std::fs::remove_dir_all(&settings.data_dir).unwrap();
    }

    #[test]
    fn an_emptied_token_file_is_written_again() {
        for is_member in [false, true] {
            let given = is_member.then_some("servers");
            let mut settings = settings("emptied", given, is_member.then_some("agents"));
            if is_member {
                separate(&settings, "ca", true).unwrap();
            }
            settings.agent_token = None;
            let before = ensure(&settings, "ca").unwrap().accepted;
            for (name, content) in [
                ("token", ""),
                ("node-token", "\n"),
                ("agent-token", "\0\0\0"),
            ] {
                let path = settings.server_dir().join(name);
                if let Ok(whole) = std::fs::read(&path) {
                    std::fs::write(&path, content).unwrap();
                    assert_eq!(ensure(&settings, "ca").unwrap().accepted, before, "{name}");
                    assert_eq!(std::fs::read(&path).unwrap(), whole, "{name}");
                }
            }
            std::fs::remove_dir_all(&settings.data_dir).unwrap();
        }
    }

    #[test]
    fn a_new_cluster_takes_its_tokens_as_k3s_does() {
        for (agent_token, for_agents) in [(None, "both"), (Some("agents"), "agents")] {
            let settings = settings("new", Some("both"), agent_token);
            separate(&settings, "ca", true).unwrap();
            assert_eq!(ensure(&settings, "ca").unwrap().server, "both");
            assert_eq!(
                stored(&settings.server_dir(), "node-token")
                    .unwrap()
                    .unwrap(),
                for_agents
            );
            std::fs::remove_dir_all(&settings.data_dir).unwrap();
        }
    }
}
