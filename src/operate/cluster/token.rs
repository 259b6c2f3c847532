//! The cluster's join tokens: set by the user or generated at the first start, then stored.
//!
//! `server/token` holds the server token and `server/node-token` the one for agents. On a server that has always run
//! alone they share one password, which `--token` sets. Once servers can join, and so fetch the CA keys, the two are
//! separate for good; the file `server/agent-token` marks that.

mod stored;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use sampan_config::Settings;
use sampan_pki::JoinToken;
use sampan_pki::certificate::hex;
use sampan_pki::files::{self, PRIVATE};
use sampan_util::disk;

use self::stored::{AGENT, NODE, SERVER, SERVER_COPY};

/// The SHA-256 of the `--token` that is or was the server token.
const DIGEST: &str = "token.digest";

#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    #[error("cannot read the token file {path}: {source}")]
    File {
        path: String,
        source: std::io::Error,
    },
    #[error("--{0} and --{0}-file were both given; leave one out")]
    Both(&'static str),
    #[error(
        "{0} is empty or truncated: copy it from another server or a backup, or write a new password into it, with a \
         newline at the end"
    )]
    Damaged(String),
    #[error(transparent)]
    Pki(#[from] sampan_pki::Error),
    #[error(transparent)]
    Disk(#[from] disk::Error),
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

/// Reads an option and its `-file` twin once, as the file may be a pipe. With `has_joined`, a file that is gone, holds no
/// token or holds only the start of one in `server_dir` counts as not given.
pub fn take(
    option: &'static str,
    token: Option<String>,
    file: Option<PathBuf>,
    has_joined: bool,
    server_dir: &Path,
) -> Result<Option<String>, TokenError> {
    let Some(path) = file.as_deref().filter(|_| has_joined) else {
        return one_of(option, token.as_deref(), file.as_deref());
    };
    let text = match sampan_util::file::read_text(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        _ if token.is_some() => return Err(TokenError::Both(option)),
        text => text.map_err(|source| TokenError::File {
            path: path.display().to_string(),
            source,
        })?,
    };
    if JoinToken::parse(trimmed(&text)).is_ok() && !stored::is_cut_copy(server_dir, &text)? {
        return Ok(Some(trimmed(&text).to_owned()));
    }
    tracing::warn!(path = %path.display(), "the token file is gone, empty or truncated; this machine has joined and starts without it. If the file is whole, end it with a newline");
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

/// The password in `server/token`. A damaged file is restored from `token.copy`, or else from `other_copy`; deleting it
/// requests a new password.
fn server_password(
    dir: &Path,
    authority_pem: &str,
    other_copy: impl FnOnce() -> Result<Option<JoinToken>, TokenError>,
) -> Result<Option<String>, TokenError> {
    let copy = || match stored::whole(dir, SERVER_COPY)? {
        None => other_copy(),
        copy => Ok(copy),
    };
    Ok(stored::read(dir, SERVER, authority_pem, copy)?.map(|token| token.password))
}

/// The password in `server/token`, or in its copy if that file is truncated. Writes no token.
pub fn stored_password(server_dir: &Path) -> Result<Option<String>, TokenError> {
    let authority_pem = files::read_optional(&server_dir.join("tls/server-ca.crt"))?;
    server_password(server_dir, &authority_pem.unwrap_or_default(), || Ok(None))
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
    let mut given = password(given(settings)?)?;
    let for_agents = password(given_for_agents(settings)?)?;
    let server;
    let agent;
    if disk::exists(&dir.join(AGENT))? {
        let joined_with = || {
            let recorded = files::read_private(&dir.join(DIGEST))?;
            let given = given
                .as_deref()
                .filter(|given| Some(digest(given)) == recorded);
            Ok(given.map(|given| JoinToken::new(authority_pem, "server", given)))
        };
        server = or_random(server_password(&dir, authority_pem, joined_with)?)?;
        given = agent_only(&dir, given, &server)?;
        if given.is_some() {
            tracing::info!(
                "--token joins agents only; servers join with {}",
                dir.join(SERVER).display()
            );
        }
        agent = match for_agents.or(given.clone()) {
            Some(agent) => agent,
            None => {
                let token = stored::read(&dir, AGENT, authority_pem, || stored::whole(&dir, NODE))?;
                or_random(token.map(|token| token.password))?
            }
        };
        write(&dir, AGENT, &JoinToken::new(authority_pem, "node", &agent))?;
    } else {
        let shared = || Ok(stored::whole(&dir, NODE)?.filter(|_| for_agents.is_none()));
        server = match given.take() {
            Some(given) => given,
            None => or_random(server_password(&dir, authority_pem, shared)?)?,
        };
        agent = for_agents.unwrap_or_else(|| server.clone());
    }
    write_server_token(&dir, authority_pem, &server)?;
    write(&dir, NODE, &JoinToken::new(authority_pem, "node", &agent))?;

    // Earlier releases took a truncated file for the password.
    if stored::is_public(&server, authority_pem) {
        tracing::error!(path = %dir.join(SERVER).display(),
            "the token's password is the start of the CA's public hash, so anyone can join: write a new one into the file");
    }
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
    let path = dir.join(DIGEST);
    let digest = digest(&given);
    if given == server {
        files::write_atomic(&path, digest.as_bytes(), PRIVATE)?;
        return Ok(None);
    }
    let Some(recorded) = files::read_private(&path)? else {
        return Ok(Some(given));
    };
    let recorded = trimmed(&recorded);
    let may_be_replaced = digest.starts_with(recorded);
    if may_be_replaced && recorded != digest {
        tracing::warn!(path = %path.display(),
            "the file is empty or truncated, so --token may be a replaced server token and joins nothing; delete the file to accept it");
    }
    Ok((!may_be_replaced).then_some(given))
}

/// Gives servers their own token, before the first can join. An existing cluster's token is on all its agents, so it
/// must never give access to the CA keys. For a new cluster `--token` means both roles, as in k3s, and in k3s mode so does a generated token.
pub fn separate(
    settings: &Settings,
    authority_pem: &str,
    is_new_cluster: bool,
) -> Result<(), TokenError> {
    let dir = settings.server_dir();
    if disk::exists(&dir.join(AGENT))? {
        return Ok(());
    }
    let given = password(given(settings)?)?;
    let agent = password(given_for_agents(settings)?)?.or(given.clone());
    let previous = match stored::whole(&dir, NODE)? {
        Some(token) => Some(token.password),
        None if agent.is_some() => None,
        // A cluster taken over from k3s has only `token`.
        None => server_password(&dir, authority_pem, || Ok(None))?,
    };
    let server = or_random(given.filter(|_| is_new_cluster))?;
    // Playbooks for k3s join servers with `node-token`.
    let shared = (settings.is_k3s_mode && is_new_cluster).then(|| server.clone());
    let agent = or_random(agent.or(previous).or(shared))?;
    write_server_token(&dir, authority_pem, &server)?;
    write(&dir, AGENT, &JoinToken::new(authority_pem, "node", &agent))?;
    let file = dir.join(SERVER);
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
    let dir = settings.server_dir();
    let authority_pem = files::read_optional(&dir.join("tls/server-ca.crt"))?.unwrap_or_default();
    let stored = match stored::read(&dir, SERVER, &authority_pem, || {
        stored::whole(&dir, SERVER_COPY)
    }) {
        // The join replaces the file.
        Err(TokenError::Damaged(_)) if given.is_some() => None,
        stored => stored?,
    };
    Ok(given.transpose()?.into_iter().chain(stored).collect())
}

fn write_server_token(dir: &Path, authority_pem: &str, password: &str) -> Result<(), TokenError> {
    let token = JoinToken::new(authority_pem, "server", password);
    write(dir, SERVER, &token)?;
    // A full disk must not stop the start, and an outdated copy would bring a replaced password back.
    if let Err(error) = write(dir, SERVER_COPY, &token) {
        tracing::warn!(%error, "the server token has no copy");
        if let Err(error) = disk::remove(&dir.join(SERVER_COPY)) {
            tracing::warn!(%error, "cannot remove the outdated copy of the server token");
        }
    }
    Ok(())
}

fn write(dir: &Path, name: &str, token: &JoinToken) -> Result<(), sampan_pki::Error> {
    let text = format!("{}\n", token.format());
    let path = dir.join(name);
    if files::read_private(&path).is_ok_and(|found| found.as_ref() == Some(&text)) {
        return Ok(());
    }
    files::write_atomic(&path, text.as_bytes(), PRIVATE)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn stored(dir: &Path, name: &str) -> Result<Option<String>, TokenError> {
        Ok(stored::whole(dir, name)?.map(|token| token.password))
    }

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
        std::fs::write(settings.server_dir().join(DIGEST), "").unwrap();
        assert_eq!(ensure(&settings, "ca").unwrap().accepted, ["new", "agents"]);
        std::fs::remove_dir_all(&settings.data_dir).unwrap();
    }

    #[test]
    fn a_token_file_that_is_cut_anywhere_is_written_again() {
        for (is_member, agent_token) in [(false, None), (false, Some("agents")), (true, None)] {
            let settings = settings("cut", None, agent_token);
            if is_member {
                separate(&settings, "ca", true).unwrap();
            }
            let before = ensure(&settings, "ca").unwrap().accepted;
            for name in [SERVER, SERVER_COPY, NODE, AGENT] {
                let path = settings.server_dir().join(name);
                let Ok(whole) = std::fs::read(&path) else {
                    assert!(name == AGENT && !is_member);
                    continue;
                };
                for length in 0..whole.len() {
                    let zeros = vec![0; length % 2];
                    std::fs::write(&path, [&whole[..length], &zeros].concat()).unwrap();
                    let password = stored_password(&settings.server_dir()).unwrap();
                    assert_eq!(password.as_ref(), before.first(), "{name} {length}");
                    let accepted = ensure(&settings, "ca").unwrap().accepted;
                    assert_eq!(accepted, before, "{name} {length}");
                    assert_eq!(std::fs::read(&path).unwrap(), whole, "{name} {length}");
                }
            }
            std::fs::remove_dir_all(&settings.data_dir).unwrap();
        }
    }

    #[test]
    fn a_cut_token_without_a_copy_is_named_and_left_alone() {
        let settings = settings("no-copy", None, None);
        separate(&settings, "ca", true).unwrap();
        ensure(&settings, "ca").unwrap();
        let path = settings.server_dir().join(SERVER);
        std::fs::remove_file(settings.server_dir().join(SERVER_COPY)).unwrap();
        let whole = std::fs::read(&path).unwrap();
        for length in 0..whole.len() {
            std::fs::write(&path, &whole[..length]).unwrap();
            let error = ensure(&settings, "ca").err().unwrap().to_string();
            assert!(error.starts_with(path.to_str().unwrap()), "{error}");
            assert_eq!(std::fs::read(&path).unwrap(), whole[..length]);
        }
        std::fs::remove_dir_all(&settings.data_dir).unwrap();
    }

    #[test]
    fn a_password_that_the_owner_chose_works_whatever_it_looks_like() {
        let hash_like = format!("K10{}", "ab".repeat(32));
        for password in ["x", "K10abcdef", &hash_like, "a:b"] {
            let mut settings = settings("chosen", None, None);
            let path = settings.server_dir().join(SERVER);
            let full = JoinToken::new("ca", "server", password).format();
            for text in [password.to_owned(), format!("{password}\r\n"), full] {
                std::fs::write(&path, "before\n").unwrap();
                ensure(&settings, "ca").unwrap();
                std::fs::write(&path, text).unwrap();
                for _ in 0..2 {
                    assert_eq!(ensure(&settings, "ca").unwrap().server, password);
                }
            }
            settings.token = Some(password.to_owned());
            assert_eq!(ensure(&settings, "ca").unwrap().server, password);
            std::fs::remove_dir_all(&settings.data_dir).unwrap();
        }
    }

    #[test]
    fn a_cut_token_file_of_the_options_counts_as_not_given() {
        let settings = settings("option", Some("password"), None);
        ensure(&settings, "ca").unwrap();
        let path = settings.data_dir.join("given");
        let read = |text: &str| {
            std::fs::write(&path, text).unwrap();
            take(
                "token",
                None,
                Some(path.clone()),
                true,
                &settings.server_dir(),
            )
            .unwrap()
        };
        let full = JoinToken::new("ca", "server", "password").format();
        let before_rotation = JoinToken::new("old ca", "server", "password").format();
        for whole in [full.as_str(), before_rotation.as_str(), "password"] {
            assert!((0..whole.len()).all(|length| read(&whole[..length]).is_none()));
            assert_eq!(read(whole).as_deref(), Some(whole));
        }
        assert_eq!(read("pass\n").as_deref(), Some("pass"));

        // The owner's password may look like a cut hash, if it is marked as whole or is the stored one.
        let chosen = "K10abcdef";
        assert_eq!(read(&format!("{chosen}\n")).as_deref(), Some(chosen));
        write_server_token(&settings.server_dir(), "ca", chosen).unwrap();
        assert_eq!(read(chosen).as_deref(), Some(chosen));
        std::fs::remove_dir_all(&settings.data_dir).unwrap();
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
