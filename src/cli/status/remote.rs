//! `sampan status` through a kubeconfig: the cluster's part, without the checks of a machine.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use sampan_client::{Client, ListParams};
use sampan_reasons::status::SERVER_LINE;
use sampan_reboot::command as reboot;
use serde_json::json;

use super::output::Output;
use super::{LocalNode, Report, readiness_checks, show_backups, show_nodes, traffic};
use crate::remote::{Remote, is_forbidden};
use crate::{connection, member, problems};

/// Fails unless the server is ready, and accepts the user.
pub(super) async fn report(
    cluster: &Remote,
    is_quiet: bool,
    out: &mut Output,
) -> anyhow::Result<()> {
    let (transport, url) = (cluster.transport("status")?, &cluster.connection.server);
    if is_quiet {
        return readiness_checks(&transport, url).await.map(drop);
    }

    out.say(cluster.title());
    // Before readiness: without a quorum this is the explanation.
    let members = member::list(&transport).await;
    out.record(json!({"members": members.as_ref().ok()}));
    out.say_all(member::status(&members.unwrap_or_default()));
    let health = readiness_checks(&transport, url).await?;

    let client = Client::new(Arc::new(transport.clone()));
    let nodes: Vec<Node> = match client.list(None, &ListParams::default()).await {
        Err(error) if is_forbidden(&error) => {
            out.say(format_args!("{SERVER_LINE}ready"));
            out.say(format_args!("unchecked: the rest of the cluster: {error}"));
            return Ok(());
        }
        nodes => nodes?,
    };
    let list = problems::fetch_over(transport, url, None).await;
    let no_checks = sampan_check::Report::default();
    let ready_word = problems::ready(&list, &no_checks);
    let report = Report::of(&health, &nodes, &LocalNode::default(), ready_word);

    show_nodes(&report, &nodes, ready_word, out);
    out.say_first(traffic::lines(&client, &nodes, false).await, "links");
    out.say_all(reboot::status(&client).await);
    show_backups(client, &connection::without_installation(), out).await;
    out.record(problems::to_json(&list, &no_checks));
    out.say_all(problems::lines(&list, "", &no_checks, out.is_brief()));
    Ok(())
}
