//! Registry credentials from image pull secrets.

use super::name;
use k8s_openapi::api::core::v1::Secret;
use sampan_cri::runtime::v1::AuthConfig;
use sampan_util::encoding;
use sampan_util::encoding::lenient_base64;
use serde_json::{Map, Value};

#[derive(Debug, Clone)]
pub struct Login {
    pub auth: AuthConfig,
    /// The uid of the pull secret; `None` for the node's own credentials.
    pub secret: Option<String>,
}

/// The logins in the secrets that match the image, most specific first.
pub fn for_image(secrets: &[Secret], image: &str) -> Vec<Login> {
    let mut matching = Vec::new();
    for secret in secrets {
        matching.extend(entries(secret).into_iter().filter_map(|(place, entry)| {
            let secret = Some(secret.metadata.uid.clone().unwrap_or_default());
            Some((
                fits(&place, image)?,
                Login {
                    auth: login(&entry)?,
                    secret,
                },
            ))
        }));
    }
    matching.sort_by_key(|(length, _)| std::cmp::Reverse(*length));
    matching.into_iter().map(|(_, login)| login).collect()
}

/// Go matches JSON keys without regard to case.
fn member<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    let mut members = object.as_object()?.iter();
    members.find_map(|(key, value)| key.eq_ignore_ascii_case(name).then_some(value))
}

/// The entries of either type of secret, by registry.
fn entries(secret: &Secret) -> Map<String, Value> {
    let data = secret.data.as_ref();
    let parse = |key: &str| -> Option<Value> {
        let text = encoding::utf8_lossy(&data?.get(key)?.0);
        serde_json::from_str(&text).ok()
    };
    let entries = parse(".dockerconfigjson")
        .and_then(|config| member(&config, "auths").cloned())
        .or_else(|| parse(".dockercfg"));
    match entries {
        Some(Value::Object(entries)) => entries,
        _ => Map::new(),
    }
}

/// The length of the registry pattern if it matches the image; longer is more specific.
fn fits(place: &str, image: &str) -> Option<usize> {
    let place = place
        .trim_start_matches("https://")
        .trim_start_matches("http://");
    let registry = name::registry(image);
    let is_docker = |host: &str| matches!(host, "docker.io" | "index.docker.io");
    let (host, path) = place.split_once('/').unwrap_or((place, ""));
    let same = host_matches(host, registry) || (is_docker(host) && is_docker(registry));

    // A key may begin with the version of the registry's API, which is no part of a name.
    let path = path.trim_end_matches('/');
    let path = match path.split_once('/').unwrap_or((path, "")) {
        ("v1" | "v2", rest) => rest,
        _ => path.trim_end_matches("/v1").trim_end_matches("/v2"),
    };
    let mut rest = image
        .strip_prefix(registry)
        .map_or(image, |rest| rest.trim_start_matches('/'))
        .to_owned();
    if is_docker(registry) && !rest.contains('/') && !rest.starts_with(path) {
        rest.insert_str(0, "library/");
    }
    (same && rest.starts_with(path)).then_some(host.len() + path.len())
}

/// `*` matches within one label of a host name, and never the port.
fn host_matches(pattern: &str, host: &str) -> bool {
    if !pattern.contains('*') {
        return pattern == host;
    }
    let [(pattern, wanted_port), (host, port)] =
        [pattern, host].map(|text| text.split_once(':').unwrap_or((text, "")));
    let label_matches = |(wanted, given): (&str, &str)| match wanted.split_once('*') {
        Some((start, end)) => given
            .strip_prefix(start)
            .is_some_and(|rest| rest.ends_with(end)),
        None => wanted == given,
    };
    let (wanted, given) = (pattern.split('.'), host.split('.'));
    wanted_port == port
        && wanted.clone().count() == given.clone().count()
        && wanted.zip(given).all(label_matches)
}

/// `user:password` in base64, with or without padding and line breaks.
pub(super) fn decode_auth(auth: &str) -> Option<(String, String)> {
    let digits = auth.replace(|c: char| c == '=' || c.is_whitespace(), "");
    let padding = "=".repeat(digits.len().next_multiple_of(4) - digits.len());
    let decoded = lenient_base64::decode(&(digits + &padding)).ok()?;
    let text = String::from_utf8_lossy(&decoded);
    let (user, password) = text.split_once(':')?;
    Some((user.to_owned(), password.to_owned()))
}

/// Omits the server address: the runtime compares it with the host, but the key may be a wildcard
/// or include a path.
fn login(entry: &Value) -> Option<AuthConfig> {
    let text = |name: &str| {
        member(entry, name)
            .and_then(Value::as_str)
            .unwrap_or_default()
            .to_owned()
    };
    let (username, password) =
        decode_auth(&text("auth")).unwrap_or_else(|| (text("username"), text("password")));
    let auth = AuthConfig {
        username,
        password,
        identity_token: text("identitytoken"),
        registry_token: text("registrytoken"),
        ..AuthConfig::default()
    };
    (auth != AuthConfig::default()).then_some(auth)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use serde_json::json;

    #[test]
    fn the_most_specific_login_of_the_registry_comes_first() {
        let auths = json!({"auths": {
            "r.example": {"auth": STANDARD.encode("u:p")},
            "r.example/team": {"username": "t", "password": "q"},
            "*.other.example": {"username": "o", "password": "o"},
            "https://index.docker.io/v1/": {"username": "d", "password": "d"}}});
        let data = json!({".dockerconfigjson": STANDARD.encode(auths.to_string())});
        let secret: Secret = serde_json::from_value(json!({"metadata": {}, "data": data})).unwrap();
        let users = |image: &str| -> Vec<String> {
            let logins = for_image(std::slice::from_ref(&secret), image);
            logins.into_iter().map(|l| l.auth.username).collect()
        };
        assert_eq!(users("r.example/team/x:1"), ["t", "u"]);
        assert_eq!(users("r.example/x"), ["u"]);
        assert_eq!(users("a.other.example/x"), ["o"]);
        assert_eq!(users("busybox"), ["d"]);
        assert!(users("elsewhere.example/x").is_empty());
        // Over several secrets as well.
        let general = json!({".dockercfg": STANDARD.encode(json!({"r.example": {"auth": STANDARD.encode("g:p")}}).to_string())});
        let general: Secret =
            serde_json::from_value(json!({"metadata": {}, "data": general})).unwrap();
        let logins = for_image(&[general, secret.clone()], "r.example/team/x:1");
        let users: Vec<String> = logins.into_iter().map(|l| l.auth.username).collect();
        assert_eq!(users, ["t", "g", "u"]);
    }

    #[test]
    fn secrets_are_read_as_tools_write_them() {
        let forms: [&[u8]; 6] = [
            br#"{"auths":{"r.test:5000":{"auth":"YWI6Y2RlZg"}}}"#,
            br#"{"auths":{"r.test:5000":{"auth":"YWI6\nY2RlZg==\n"}}}"#,
            br#"{"auths":{"r.test:5000":{"username":"ab","password":"cdef","auth":""}}}"#,
            br#"{"Auths":{"r*.*:5000":{"Username":"ab","Password":"cdef"}}}"#,
            br#"{"auths":{"r.test:5000/x":{"auth":"?"},"*.test":{"auth":"eDp5"},"r.test:5000":{"auth":"YWI6Y2RlZg=="}}}"#,
            b"\xef\xbb\xbf{\"auths\":{\"r.test:5000\":{\"email\":\"\xfc\",\"auth\":\"YWI6Y2RlZg==\"}}}\r\n",
        ];
        for form in forms {
            let data = [(
                ".dockerconfigjson".to_owned(),
                k8s_openapi::ByteString(form.to_vec()),
            )];
            let secret = Secret {
                data: Some(data.into()),
                ..Secret::default()
            };
            let logins = for_image(&[secret], "r.test:5000/x:1");
            let found: Vec<_> = logins
                .iter()
                .map(|l| (&*l.auth.username, &*l.auth.password))
                .collect();
            assert_eq!(found, [("ab", "cdef")], "{}", form.escape_ascii());
        }
    }

    #[test]
    fn a_key_may_hold_the_api_version_or_the_implied_library() {
        for (key, image, is_match) in [
            ("https://r.example/v2/team", "r.example/team/x:1", true),
            ("https://r.example/v2/team", "r.example/other/x:1", false),
            ("https://r.example/v2/", "r.example/x:1", true),
            ("docker.io/library", "nginx:1", true),
            ("docker.io/library", "team/nginx:1", false),
        ] {
            assert_eq!(fits(key, image).is_some(), is_match, "{key} {image}");
        }
    }
}
