//! One-time links and the sessions that they open.

use std::collections::VecDeque;

use ring::digest::{SHA256, digest};

/// Opening one more ends the oldest.
const MAX_SESSIONS: usize = 16;

/// Only digests are stored and compared, so the timing of a comparison reveals nothing about a secret.
type Digest = Vec<u8>;

fn digest_of(secret: &str) -> Digest {
    digest(&SHA256, secret.as_bytes()).as_ref().to_vec()
}

#[derive(Default)]
pub(crate) struct Sessions {
    link: Option<Digest>,
    open: VecDeque<Digest>,
}

impl Sessions {
    /// The token of a new link, which replaces the last.
    pub(crate) fn new_link(&mut self) -> Result<String, sampan_pki::Error> {
        let token = sampan_pki::join::random_password()?;
        self.link = Some(digest_of(&token));
        Ok(token)
    }

    /// Uses up the link and returns the secret of a new session; `None` for any other token.
    pub(crate) fn redeem(&mut self, token: &str) -> Result<Option<String>, sampan_pki::Error> {
        if self
            .link
            .take_if(|link| *link == digest_of(token))
            .is_none()
        {
            return Ok(None);
        }
        let secret = sampan_pki::join::random_password()?;
        self.open.push_front(digest_of(&secret));
        self.open.truncate(MAX_SESSIONS);
        Ok(Some(secret))
    }

    pub(crate) fn is_open(&self, secret: &str) -> bool {
        self.open.contains(&digest_of(secret))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_link_opens_one_session_and_is_none_itself() {
        let mut sessions = Sessions::default();
        assert_eq!(sessions.redeem("").unwrap(), None);
        let token = sessions.new_link().unwrap();
        assert_eq!(sessions.redeem("guess").unwrap(), None);
        let first = sessions.redeem(&token).unwrap().unwrap();
        assert_eq!(sessions.redeem(&token).unwrap(), None);
        assert!(sessions.is_open(&first) && !sessions.is_open(&token));
        for _ in 0..MAX_SESSIONS {
            let token = sessions.new_link().unwrap();
            sessions.redeem(&token).unwrap().unwrap();
        }
        assert!(!sessions.is_open(&first));
    }
}
