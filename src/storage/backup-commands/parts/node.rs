//! The check that precedes all work on a node.

use k8s_openapi::api::core::v1::Node;
use sampan_client::nodes::is_ready;
use sampan_client::{Client, Error};

#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error(transparent)]
    Api(#[from] Error),
    #[error("node {0} is not ready")]
    NotReady(String),
}

pub(crate) async fn ready_node(client: &Client, name: &str) -> Result<Node, NodeError> {
    let node = client.get_opt::<Node>(None, name).await?;
    node.filter(is_ready)
        .ok_or_else(|| NodeError::NotReady(name.to_owned()))
}
