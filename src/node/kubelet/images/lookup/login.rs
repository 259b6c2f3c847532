//! Answers a registry's `WWW-Authenticate` challenge. Pure.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use sampan_cri::runtime::v1::AuthConfig;
use url::Url;

use crate::images::credentials::decode_auth;

/// What to do about a 401.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Authentication {
    /// Repeat the request with this `Authorization`.
    Header(String),
    /// First get a token: by a GET with this `Authorization`, or by a POST if there is a form.
    Token {
        url: Url,
        authorization: Option<String>,
        form: Option<String>,
    },
}

/// The logins to try on a host, or else a single `None`.
///
/// Those of `registries.yaml` each name their host. A pull secret names none: it is for the image's own registry, not for a mirror.
pub(super) fn for_host<'a>(
    logins: &'a [AuthConfig],
    host: &str,
    is_mirror: bool,
) -> Vec<Option<&'a AuthConfig>> {
    let address = format!("https://{host}");
    let is_meant = |login: &&AuthConfig| match login.server_address.as_str() {
        "" => !is_mirror,
        own => own == address,
    };
    let mut meant = Vec::from_iter(logins.iter().filter(is_meant).map(Some));
    if meant.is_empty() {
        meant.push(None);
    }
    meant
}

/// `None` if the challenge of the response to `asked` cannot be met.
pub(super) fn answer(
    challenge: &str,
    asked: &Url,
    repository: &str,
    login: Option<&AuthConfig>,
) -> Option<Authentication> {
    let (scheme, parameters) = challenge.split_once(' ').unwrap_or((challenge, ""));
    if scheme.eq_ignore_ascii_case("basic") {
        return basic(login?).map(Authentication::Header);
    }
    if !scheme.eq_ignore_ascii_case("bearer") {
        return None;
    }
    if let Some(login) = login.filter(|login| !login.registry_token.is_empty()) {
        let header = format!("Bearer {}", login.registry_token);
        return Some(Authentication::Header(header));
    }

    let parameters = parse_parameters(parameters);
    let mut url = Url::parse(parameters.get("realm")?).ok()?;
    // A login for an encrypted registry never travels in the clear.
    if url.scheme() != "https" && url.scheme() != asked.scheme() {
        return None;
    }
    let own_scope = format!("repository:{repository}:pull");
    let mut fields = vec![("scope", *parameters.get("scope").unwrap_or(&&*own_scope))];
    fields.extend(parameters.get("service").map(|name| ("service", *name)));

    if let Some(login) = login.filter(|login| !login.identity_token.is_empty()) {
        let mut form = form_urlencoded::Serializer::new(String::new());
        form.extend_pairs(fields).extend_pairs([
            ("grant_type", "refresh_token"),
            ("client_id", "sampan"),
            ("refresh_token", login.identity_token.as_str()),
        ]);
        return Some(Authentication::Token {
            url,
            authorization: None,
            form: Some(form.finish()),
        });
    }
    url.query_pairs_mut().extend_pairs(fields);
    Some(Authentication::Token {
        url,
        authorization: login.and_then(basic),
        form: None,
    })
}

fn basic(login: &AuthConfig) -> Option<String> {
    let (user, password) = if login.username.is_empty() {
        decode_auth(&login.auth)?
    } else {
        (login.username.clone(), login.password.clone())
    };
    let encoded = BASE64_STANDARD.encode(format!("{user}:{password}"));
    Some(format!("Basic {encoded}"))
}

/// Parses `a="b,c", d=e`, with the names in lower case.
fn parse_parameters(mut text: &str) -> BTreeMap<String, &str> {
    let mut parameters = BTreeMap::new();
    while let Some((name, rest)) = text.split_once('=') {
        let (value, rest) = match rest.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"').unwrap_or((quoted, "")),
            None => rest.split_once(',').unwrap_or((rest, "")),
        };
        parameters.insert(name.trim_matches([' ', ',']).to_ascii_lowercase(), value);
        text = rest;
    }
    parameters
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn each_kind_of_login_meets_its_challenge() {
        let asked = Url::parse("https://r.test/v2/app/manifests/1").unwrap();
        let answer = |challenge, login: &AuthConfig| answer(challenge, &asked, "app", Some(login));
        let bearer = r#"Bearer Realm="https://auth.test/t", service=r.test,scope="a:pull,push""#;
        let mut login = AuthConfig {
            auth: "dTpw".to_owned(),
            ..AuthConfig::default()
        };
        let header = "Basic dTpw".to_owned();

        assert_eq!(
            answer("basic realm=\"r\"", &login),
            Some(Authentication::Header(header.clone()))
        );
        assert_eq!(
            answer(bearer, &login),
            Some(Authentication::Token {
                url: Url::parse("https://auth.test/t?scope=a%3Apull%2Cpush&service=r.test")
                    .unwrap(),
                authorization: Some(header),
                form: None,
            })
        );
        for refused in [
            "Bearer realm=\"http://auth.test/\"",
            "Bearer",
            "Bearer =\"",
            "NTLM",
            "",
        ] {
            assert_eq!(answer(refused, &login), None, "{refused}");
        }

        login.identity_token = "refresh".to_owned();
        let Some(Authentication::Token { form, .. }) = answer(bearer, &login) else {
            panic!("no token is requested");
        };
        assert!(form.unwrap().ends_with("&refresh_token=refresh"));
    }

    #[test]
    fn the_login_of_one_host_goes_to_no_other() {
        let logins = [AuthConfig {
            server_address: "https://mirror.test".to_owned(),
            ..AuthConfig::default()
        }];
        assert_eq!(for_host(&logins, "mirror.test", true), [Some(&logins[0])]);
        assert_eq!(for_host(&logins, "r.test", false), [None]);
    }
}
