//! Turns away the agents and the joining servers of a release that is too old. Every release names itself in its user agent.

use http::HeaderMap;
use http::header::USER_AGENT;
use sampan_api::{Reason, Status};
use sampan_types::release::{self, Release};

/// An agent is told that the server is unavailable, so that it keeps its Pods and credentials as in any outage. A joining
/// server is refused for good; it first waits for `/readyz`, whose errors it does not show.
pub(super) fn check(headers: &HeaderMap, path: &str) -> Result<(), Status> {
    let user_agent = headers
        .get(USER_AGENT)
        .and_then(|value| value.to_str().ok());
    let (reason, version) = match user_agent.and_then(|text| text.split_once('/')) {
        Some(("sampan-agent", version)) => (Reason::ServiceUnavailable, version),
        Some(("sampan-server", version)) if path != "/readyz" => (Reason::Forbidden, version),
        _ => return Ok(()),
    };
    let admitted = Release::parse(version).map_or(Ok(()), release::admit);
    admitted.map_err(|refusal| Status::new(reason, refusal.to_string()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_members_below_the_floor_are_turned_away() {
        let previous = format!("sampan-agent/{}.0", Release::PREVIOUS);
        for (user_agent, path, expected) in [
            ("sampan-agent/0.7.0", "/api/v1/pods", Some(503)),
            ("sampan-server/0.7.0", "/sampan/v1/join", Some(403)),
            ("sampan-server/0.7.0", "/readyz", None),
            (previous.as_str(), "/api/v1/pods", None),
            ("kubectl/0.1.0", "/api/v1/pods", None),
            ("sampan-agent/", "/api/v1/pods", None),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(USER_AGENT, user_agent.parse().unwrap());
            let code = check(&headers, path).err().map(|status| status.code);
            assert_eq!(code, expected, "{user_agent} {path}");
        }
    }
}
