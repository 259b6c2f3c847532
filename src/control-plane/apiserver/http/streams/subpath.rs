//! Computes the backend's path from the part after `/proxy`. Pure.

use crate::http::path::PathInfo;
use crate::url::{PATH, percent_encode};

/// The decoded and cleaned path, with the client's trailing slash preserved; empty if nothing follows `proxy`.
pub fn of(info: &PathInfo) -> String {
    let mut path = clean(&info.rest);
    if info.path.ends_with('/') && !path.ends_with('/') {
        path.push('/');
    }
    path
}

/// Like [`of`], for a path substituted by admission.
pub fn changed(path: &str) -> String {
    let behind = path.strip_prefix('/').unwrap_or(path);
    let parts: Vec<String> = match path {
        "" => Vec::new(),
        _ => behind.split('/').map(str::to_owned).collect(),
    };
    let mut cleaned = clean(&parts);
    if path.ends_with('/') && !cleaned.ends_with('/') {
        cleaned.push('/');
    }
    cleaned
}

/// Resolves empty, `.` and `..` segments; `..` never escapes the backend's root.
fn clean(parts: &[String]) -> String {
    let mut kept: Vec<&str> = Vec::new();
    for part in parts {
        match part.as_str() {
            "" | "." => {}
            ".." => {
                kept.pop();
            }
            part => kept.push(part),
        }
    }
    match (kept.is_empty(), parts.is_empty()) {
        (true, true) => String::new(),
        (true, false) => "/".to_owned(),
        _ => format!("/{}", kept.join("/")),
    }
}

/// Percent-encodes the characters that are invalid in a URL path.
pub fn encode(path: &str) -> String {
    percent_encode(path, PATH)
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;
    use crate::http::query::Query;

    #[test]
    fn changed_paths() {
        for (path, expected) in [
            ("", ""),
            ("/", "/"),
            ("a", "/a"),
            ("/a//b/", "/a/b/"),
            ("/a/../../x", "/x"),
            ("..", "/"),
        ] {
            assert_eq!(changed(path), expected, "{path}");
        }
    }

    #[test]
    fn paths() {
        for (behind, expected) in [
            ("", ""),
            ("/", "/"),
            ("/a", "/a"),
            ("/a/", "/a/"),
            ("/x//y", "/x/y"),
            ("/a/./b/../c/", "/a/c/"),
            ("/../..", "/"),
            ("/a%2Fb/%C3%BC%20?", "/a/b/%C3%BC%20"),
        ] {
            for object in ["nodes/n", "namespaces/a/pods/https:p:80"] {
                let path = format!("/api/v1/{object}/proxy{behind}");
                let path = path.trim_end_matches('?');
                let info = PathInfo::parse(&Method::GET, path, &Query::default());
                assert_eq!(encode(&of(&info)), expected, "{path}");
            }
        }
        assert_eq!(encode("/a!b?c#d%"), "/a%21b%3Fc%23d%25");
    }
}
