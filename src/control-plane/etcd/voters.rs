//! The health of etcd's own members, which may run on the cluster's machines.

use http::Uri;

use crate::client::Client;
use crate::{Endpoints, Error, EtcdOptions};

/// A voting member of etcd.
#[derive(Debug, Clone)]
pub struct EtcdVoter {
    pub name: String,
    /// The hosts of the client URLs that it advertises.
    pub hosts: Vec<String>,
    /// It serves a linearizable read.
    pub is_healthy: bool,
}

pub(crate) async fn probe(client: &Client, options: &EtcdOptions) -> Result<Vec<EtcdVoter>, Error> {
    let mut members = client.member_list().await?.members;
    members.retain(|member| !member.is_learner);
    // A sole member has just responded, and often advertises only `localhost`.
    let is_sole = members.len() == 1;

    let mut voters = Vec::new();
    for member in &members {
        // At a URL that several advertise, such as `localhost`, a live member would respond for a dead one.
        let mut urls = member.client_urls.clone();
        urls.retain(|url| {
            members
                .iter()
                .filter(|other| other.client_urls.contains(url))
                .count()
                == 1
        });
        let own = Endpoints {
            urls,
            ..options.endpoints.clone()
        };
        let is_healthy = is_sole || Client::connect_any(&own, options.timeout).await.is_ok();
        voters.push(EtcdVoter {
            name: member.name.clone(),
            hosts: own.urls.iter().filter_map(|url| host_of(url)).collect(),
            is_healthy,
        });
    }
    Ok(voters)
}

fn host_of(url: &str) -> Option<String> {
    let url: Uri = url.parse().ok()?;
    Some(url.host()?.trim_matches(['[', ']']).to_owned())
}
