//! Keeps the logins of a host that has TLS off plain HTTP.

use std::sync::Arc;

use super::redirect::Redirect;
use super::{Chain, Filter, Step};
use crate::proxy::call::Call;
use crate::virtual_hosts::covers;

struct SecureLogin {
    /// The hosts for which the route's own object declares TLS, even if their certificates are still to come.
    declared: Vec<String>,
    redirect: Redirect,
}

impl Filter for SecureLogin {
    fn request<'a>(&'a self, call: &'a mut Call<'_>) -> Step<'a> {
        let has_tls = || {
            self.declared.iter().any(|one| covers(one, &call.host))
                || call.peer.proxy.table().certificates.cover(&call.host)
        };
        match !call.is_https && has_tls() {
            true => self.redirect.request(call),
            false => Step::Next,
        }
    }
}

/// Puts a redirect before the first login. For the plain twin of a route that is also served with TLS on `port`.
pub(crate) fn insert(chain: &mut Chain, declared: &[String], port: u16) {
    if let Some(index) = chain.iter().position(|filter| filter.is_login()) {
        let (declared, redirect) = (declared.to_vec(), Redirect::to_https_on(port));
        chain.insert(index, Arc::new(SecureLogin { declared, redirect }));
    }
}
