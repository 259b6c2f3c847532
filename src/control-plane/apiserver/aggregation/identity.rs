//! Encodes a user as request headers, which extension API servers trust from a client with the front proxy's
//! certificate. Pure.

use http::{HeaderMap, HeaderName, HeaderValue};
use sampan_api::UserInfo;

use crate::url::{HEADER_NAME, percent_encode};

const USER: HeaderName = HeaderName::from_static("x-remote-user");
const UID: HeaderName = HeaderName::from_static("x-remote-uid");
const GROUP: HeaderName = HeaderName::from_static("x-remote-group");

/// The user as headers, omitting values that are invalid in a header.
pub fn headers(user: &UserInfo) -> HeaderMap {
    let mut headers = HeaderMap::new();
    let mut add = |name: HeaderName, text: &str| {
        if let Ok(value) = HeaderValue::from_bytes(text.as_bytes()) {
            headers.append(name, value);
        }
    };
    add(USER, &user.username);
    if !user.uid.is_empty() {
        add(UID, &user.uid);
    }
    for group in &user.groups {
        add(GROUP, group);
    }
    for (key, values) in &user.extra {
        let name = format!("x-remote-extra-{}", escape(key));
        let Ok(name) = HeaderName::try_from(name) else {
            continue;
        };
        for value in values {
            add(name.clone(), value);
        }
    }
    headers
}

/// Escapes the characters of an extra key that are invalid in header names.
fn escape(key: &str) -> String {
    percent_encode(key, HEADER_NAME)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_as_headers() {
        let mut user = UserInfo::authenticated("system:kube-aggregator", &["a"]);
        user.extra.insert(
            "example.org/Path".to_owned(),
            vec!["1".to_owned(), "2".to_owned()],
        );
        let headers = headers(&user);
        let all = |name: &str| -> Vec<&str> {
            let values = headers.get_all(name).iter();
            values.filter_map(|value| value.to_str().ok()).collect()
        };
        assert_eq!(all("x-remote-user"), ["system:kube-aggregator"]);
        assert_eq!(all("x-remote-group"), ["a", "system:authenticated"]);
        assert_eq!(all("x-remote-extra-example.org%2fpath"), ["1", "2"]);
        assert!(all("x-remote-uid").is_empty());
    }
}
