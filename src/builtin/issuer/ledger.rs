//! The back-off records. They are in the cluster's ConfigMap, so that a restart or another leader finds them.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ConfigMap;
use sampan_client::{Client, Error, Patch};
use sampan_ingress::issuing::{CHALLENGES, NAME, NAMESPACE};
use serde_json::{Value, json};
use tokio::sync::Mutex;

use crate::backoff::Record;

const KEY: &str = "backoff";
/// Holds what could not be read.
const ASIDE: &str = "backoff-unreadable";
/// The ID of the record that holds back all orders without a record of their own.
pub(crate) const HOLD: &str = "unreadable";

pub(crate) type Records = BTreeMap<String, Record>;
type Entries = BTreeMap<&'static str, String>;

pub(crate) struct Ledger {
    client: Client,
    /// Held while they are written, which keeps the writes in order.
    records: Mutex<Records>,
}

pub(crate) fn entry<'a>(map: &'a ConfigMap, key: &str) -> &'a str {
    let found = map.data.as_ref().and_then(|data| data.get(key));
    found.map_or("", String::as_str)
}

fn entries(records: &Records) -> Entries {
    let challenges = records.values().flat_map(|record| &record.challenges);
    let challenges = challenges.map(|line| format!("{line}\n")).collect();
    [(KEY, json!(records).to_string()), (CHALLENGES, challenges)].into()
}

/// The records that can be read, and whether those are all.
fn parse(text: &str) -> (Records, bool) {
    let Ok(all) = serde_json::from_str::<BTreeMap<String, Value>>(text) else {
        return (Records::new(), text.is_empty());
    };
    let count = all.len();
    let record = |(id, value)| Some((id, serde_json::from_value(value).ok()?));
    let records: Records = all.into_iter().filter_map(record).collect();
    let is_whole = records.len() == count;
    (records, is_whole)
}

impl Ledger {
    /// Not from a cache, which may lack the last leader's last write.
    pub(crate) async fn load(client: Client, revision: &str) -> Result<Self, Error> {
        let map: ConfigMap = client.get(Some(NAMESPACE), NAME).await?;
        let (records, is_whole) = parse(entry(&map, KEY));
        let records = Mutex::new(records);
        let ledger = Self { client, records };
        if !is_whole {
            tracing::warn!(
                "the back-off in ConfigMap {NAME} cannot be read; moving it to the key {ASIDE}"
            );
            let mut records = ledger.records.lock().await;
            records.insert(HOLD.to_owned(), Record::hold(revision, crate::now()));
            let mut all = entries(&records);
            all.insert(ASIDE, entry(&map, KEY).to_owned());
            ledger.write(all).await?;
        }
        Ok(ledger)
    }

    pub(crate) async fn records(&self) -> Records {
        self.records.lock().await.clone()
    }

    /// The change holds in this process even if it cannot be stored.
    pub(crate) async fn update(
        &self,
        id: &str,
        change: impl FnOnce(&mut Record),
    ) -> Result<(), Error> {
        let mut records = self.records.lock().await;
        change(records.entry(id.to_owned()).or_default());
        self.write(entries(&records)).await
    }

    /// Writes these entries and the records that are retained, unless the ConfigMap has them.
    pub(crate) async fn publish(
        &self,
        current: &ConfigMap,
        mut all: Entries,
        retain: impl FnMut(&String, &mut Record) -> bool,
    ) -> Result<(), Error> {
        let mut records = self.records.lock().await;
        records.retain(retain);
        all.extend(entries(&records));
        match all.iter().all(|(key, text)| entry(current, key) == text) {
            true => Ok(()),
            false => self.write(all).await,
        }
    }

    async fn write(&self, entries: Entries) -> Result<(), Error> {
        let (client, patch) = (&self.client, Patch::Merge(json!({"data": entries})));
        let written = client.patch::<ConfigMap>(Some(NAMESPACE), NAME, &patch);
        written.await.map(drop)
    }
}
