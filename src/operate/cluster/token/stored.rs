//! Reads the token files in the server's directory, and tells a truncated one from one that the owner has edited.
//!
//! A server ends each file with a newline, so a file that has one is whole. One without it is truncated if it is the start
//! of a known token; otherwise the owner wrote it that way.

use std::path::Path;

use sampan_pki::JoinToken;
use sampan_pki::files;
use sampan_pki::join::authority_hash;
use sampan_util::disk;

use super::TokenError;

pub(super) const SERVER: &str = "token";
/// The server token as of the last start.
pub(super) const SERVER_COPY: &str = "token.copy";
pub(super) const AGENT: &str = "agent-token";
pub(super) const NODE: &str = "node-token";

/// A power cut can leave zeros at the end of a file.
fn without_padding(text: &str) -> &str {
    text.trim_end_matches('\0')
}

fn parse(text: &str) -> Option<JoinToken> {
    let text = without_padding(text);
    JoinToken::parse(text).ok().filter(|_| !text.contains('\0'))
}

fn parse_whole(text: &str) -> Option<JoinToken> {
    parse(text).filter(|_| without_padding(text).ends_with('\n'))
}

/// The token of a file that serves as another's copy, if it is whole.
pub(super) fn whole(dir: &Path, name: &str) -> Result<Option<JoinToken>, TokenError> {
    Ok(files::read_private(&dir.join(name))?.and_then(|text| parse_whole(&text)))
}

/// The token in a file, or `None` if there is no such file. `copy` stands in for a damaged one; without it that is an error.
pub(super) fn read(
    dir: &Path,
    name: &str,
    authority_pem: &str,
    copy: impl FnOnce() -> Result<Option<JoinToken>, TokenError>,
) -> Result<Option<JoinToken>, TokenError> {
    let path = dir.join(name);
    let Some(text) = files::read_private(&path)? else {
        return Ok(None);
    };
    if let Some(token) = parse_whole(&text) {
        return Ok(Some(token));
    }

    let copy = copy()?;
    let has_started = disk::exists(&dir.join(NODE))? || disk::exists(&dir.join(AGENT))?;
    if let Some(token) = chosen(&text, authority_pem, copy.as_ref(), has_started) {
        return Ok(Some(token));
    }
    let path = path.display().to_string();
    if copy.is_none() {
        return Err(TokenError::Damaged(path));
    }
    tracing::warn!(
        path,
        "the token file is empty, truncated or invalid; restoring it"
    );
    Ok(copy)
}

/// The token in a text without a final newline, unless that may be the start of a token that a server wrote.
fn chosen(
    text: &str,
    authority_pem: &str,
    copy: Option<&JoinToken>,
    has_started: bool,
) -> Option<JoinToken> {
    let token = parse(text)?;
    let is_cut = match (&token.authority_hash, copy) {
        (None, _) => {
            is_public(&token.password, authority_pem)
                || copy.is_some_and(|copy| {
                    copy.authority_hash.is_some() && copy.format().starts_with(&token.password)
                })
        }
        (Some(_), Some(copy)) => copy.password.starts_with(&token.password),
        (Some(_), None) => has_started,
    };
    (!is_cut).then_some(token)
}

/// Whether a password is the start of the part of a full token that anyone can compute.
pub(super) fn is_public(password: &str, authority_pem: &str) -> bool {
    format!("K10{}:", authority_hash(authority_pem)).starts_with(password)
}

/// Whether a text has the shape of a full token that ends before its user's name, whatever the CA.
fn is_start_of_hash(text: &str) -> bool {
    let shape = text.replace(|letter| matches!(letter, '0'..='9' | 'a'..='f'), "0");
    text.starts_with("K10") && format!("K00{}:", "0".repeat(64)).starts_with(&shape)
}

/// Whether the text of a `--token-file` is only the start of a stored token or of its password.
///
/// A file from before a CA rotation has a hash that is no longer known, so there the shape has to tell.
pub(super) fn is_cut_copy(dir: &Path, text: &str) -> Result<bool, TokenError> {
    let text = without_padding(text);
    if text.ends_with('\n') {
        return Ok(false);
    }
    let mut known = Vec::new();
    for name in [SERVER, SERVER_COPY, AGENT, NODE] {
        known.extend(
            whole(dir, name)?
                .into_iter()
                .flat_map(|token| [token.format(), token.password]),
        );
    }

    let password = parse(text).map(|token| token.password);
    let given = password.as_deref().unwrap_or(text);
    if known.is_empty() || known.iter().any(|token| token == given) {
        return Ok(false);
    }
    Ok(is_start_of_hash(text) || known.iter().any(|token| token.starts_with(given)))
}
