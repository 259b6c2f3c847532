//! Cloudflare's API, version 4, with an API token.

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::{HeaderValue, Method, Request, header};
use sampan_net::{Dialer, Trust};
use serde_json::{Value, json};

use super::{Entry, Options, Provider, TxtRecord, Zone, invalid, wire};
use crate::web::Web;
use crate::{Error, is_within};

pub(super) const ENTRY: Entry = Entry {
    name: "cloudflare",
    keys: &["apiToken", "apiURL"],
    create,
};

const PEER: &str = "Cloudflare";
const URL: &str = "https://api.cloudflare.com/client/v4";
/// The most that the list of zones allows.
const PAGE_SIZE: u32 = 50;
const MAX_PAGES: u64 = 200;
const TTL: u32 = 60;

struct Cloudflare {
    web: Web,
    url: String,
    authorization: HeaderValue,
}

fn create(options: &Options<'_>, dialer: Arc<dyn Dialer>) -> Result<Box<dyn Provider>, Error> {
    let authorization = HeaderValue::try_from(format!("Bearer {}", options.required("apiToken")?));
    let authorization = authorization.map_err(|_| invalid("apiToken has invalid characters"))?;
    let url = options.get("apiURL").unwrap_or(URL).trim_end_matches('/');
    let is_safe =
        |url: http::Uri| url.scheme_str() == Some("https") || url.host() == Some("127.0.0.1");
    if !url.parse().is_ok_and(is_safe) {
        return Err(invalid("apiURL must be an https URL"));
    }
    Ok(Box::new(Cloudflare {
        web: Web::new(PEER, Trust::Machine, dialer)?,
        url: url.to_owned(),
        authorization,
    }))
}

fn text<'a>(object: &'a Value, key: &str) -> &'a str {
    object[key].as_str().unwrap_or_default()
}

impl Cloudflare {
    async fn call(&self, method: Method, path: &str, body: String) -> Result<Value, Error> {
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.url))
            .header(header::AUTHORIZATION, &self.authorization)
            .header(header::CONTENT_TYPE, "application/json");
        let response = self.web.send(request, body).await?;
        let envelope: Value = serde_json::from_slice(response.body()).unwrap_or_default();
        let status = response.status();
        if status.is_success() && envelope.is_object() && envelope["success"] != false {
            return Ok(envelope);
        }
        let mut why = status.to_string();
        for error in envelope["errors"].as_array().into_iter().flatten() {
            why += &format!(": {} (code {})", text(error, "message"), error["code"]);
        }
        if matches!(status.as_u16(), 401 | 403) {
            why += "; the token needs Zone:Read and DNS:Edit for the zone";
        }
        Err(Error::peer(PEER, why))
    }

    /// `path` ends in `?` or `&`.
    async fn list(&self, path: &str) -> Result<Vec<Value>, Error> {
        let mut all = Vec::new();
        for page in 1..=MAX_PAGES {
            let path = format!("{path}per_page={PAGE_SIZE}&page={page}");
            let envelope = self.call(Method::GET, &path, String::new()).await?;
            all.extend(envelope["result"].as_array().into_iter().flatten().cloned());
            if page >= envelope["result_info"]["total_pages"].as_u64().unwrap_or(1) {
                return Ok(all);
            }
        }
        Err(Error::peer(
            PEER,
            format!("a list has more than {MAX_PAGES} pages"),
        ))
    }

    /// The IDs of the records with this name and value.
    async fn find(&self, record: &TxtRecord) -> Result<Vec<String>, Error> {
        let TxtRecord { zone, name, value } = record;
        let path = format!("/zones/{}/dns_records?type=TXT&name.exact={name}&", zone.id);
        let mut all = self.list(&path).await?;
        all.retain(|one| {
            text(one, "name") == name && text(one, "content").trim_matches('"') == value
        });
        Ok(all.iter().map(|one| text(one, "id").to_owned()).collect())
    }
}

impl Provider for Cloudflare {
    fn zone<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<Zone>, Error>> {
        Box::pin(async move {
            let zones = self.list("/zones?").await?;
            let holding = zones
                .iter()
                .filter(|one| is_within(name, text(one, "name")));
            // A zone that is not active is not the one that the CA will ask.
            let rank = |one: &&Value| (one["status"] == "active", text(one, "name").len());
            Ok(holding.max_by_key(rank).map(|zone| {
                let servers = zone["name_servers"].as_array().into_iter().flatten();
                let servers =
                    servers.filter_map(|one| Some((one.as_str()?.to_owned(), wire::PORT)));
                Zone {
                    id: text(zone, "id").to_owned(),
                    servers: servers.collect(),
                }
            }))
        })
    }

    fn alias<'a>(
        &'a self,
        zone: &'a Zone,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Option<String>, Error>> {
        Box::pin(async move {
            let path = format!(
                "/zones/{}/dns_records?type=CNAME&name.exact={name}&",
                zone.id
            );
            let all = self.list(&path).await?;
            let own = all.iter().find(|one| text(one, "name") == name);
            Ok(own.map(|one| text(one, "content").to_owned()))
        })
    }

    fn add<'a>(&'a self, record: &'a TxtRecord) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            if self.find(record).await?.is_empty() {
                let content = format!("\"{}\"", record.value);
                let new =
                    json!({"type": "TXT", "name": record.name, "content": content, "ttl": TTL});
                let path = format!("/zones/{}/dns_records", record.zone.id);
                self.call(Method::POST, &path, new.to_string()).await?;
            }
            Ok(())
        })
    }

    fn remove<'a>(&'a self, record: &'a TxtRecord) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            for id in self.find(record).await? {
                let path = format!("/zones/{}/dns_records/{id}", record.zone.id);
                self.call(Method::DELETE, &path, String::new()).await?;
            }
            Ok(())
        })
    }

    fn settle_time(&self) -> Duration {
        Duration::from_secs(10)
    }
}
