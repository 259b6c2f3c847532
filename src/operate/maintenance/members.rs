//! Reads the servers of an HA cluster from one of them.

use anyhow::Context as _;
use sampan_client::HttpsTransport;
use sampan_cluster::ha::members::{MemberList, MemberView, PATH};

/// Empty on a server that runs alone.
pub async fn list(transport: &HttpsTransport) -> anyhow::Result<Vec<MemberView>> {
    let body = match transport.get_path(PATH).await {
        // A sole server is upgraded from any release, also from one without this route.
        Err(error) if error.is_not_found() => return Ok(Vec::new()),
        body => body.context("the request to the server failed")?,
    };
    Ok(serde_json::from_slice::<MemberList>(&body)?.members)
}
