//! Finds the Services that select a pod, without visiting the others.

use std::collections::{BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use sampan_client::ObjectKey;

use crate::selector::Labels;

type Label = (String, String);

#[derive(Default)]
pub struct ServiceSelectors {
    selectors: HashMap<ObjectKey, Box<[Label]>>,
    /// Each Service under the digest of its selector's first label, which every pod that it selects has.
    by_label: HashMap<u64, Vec<ObjectKey>>,
}

impl ServiceSelectors {
    /// Without a selector, or with an empty one, the Service selects nothing and is forgotten.
    pub fn set(&mut self, service: ObjectKey, selector: Option<&Labels>) {
        let old = self.selectors.remove(&service).unwrap_or_default();
        if let Some((key, value)) = old.first() {
            let digest = digest(&service.namespace, key, value);
            let services = self.by_label.entry(digest).or_default();
            services.retain(|other| *other != service);
            if services.is_empty() {
                self.by_label.remove(&digest);
            }
        }

        let new: Box<[Label]> = selector.cloned().into_iter().flatten().collect();
        if let Some((key, value)) = new.first() {
            let services = self.by_label.entry(digest(&service.namespace, key, value));
            services
                .or_insert_with(|| Vec::with_capacity(1))
                .push(service.clone());
            self.selectors.insert(service, new);
        }
    }

    /// The labels of all selectors that match a pod with these labels.
    pub fn selecting(&self, namespace: &str, labels: &Labels) -> BTreeSet<&Label> {
        let digests = labels
            .iter()
            .map(|(key, value)| digest(namespace, key, value));
        let candidates = digests.filter_map(|digest| self.by_label.get(&digest));
        candidates
            .flatten()
            .filter(|service| service.namespace == namespace)
            .filter_map(|service| self.selectors.get(service))
            .filter(|selector| {
                selector
                    .iter()
                    .all(|(key, value)| labels.get(key) == Some(value))
            })
            .flatten()
            .collect()
    }
}

fn digest(namespace: &str, key: &str, value: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    (namespace, key, value).hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(text: &str) -> Labels {
        let pairs = text.split(',').filter_map(|pair| pair.split_once('='));
        pairs
            .map(|(key, value)| (key.into(), value.into()))
            .collect()
    }

    #[test]
    fn only_whole_selectors_of_the_pods_namespace_count() {
        let mut services = ServiceSelectors::default();
        let mut set = |namespace, name, selector| {
            services.set(ObjectKey::new(namespace, name), Some(&labels(selector)));
        };
        set("shop", "web", "app=web");
        set("shop", "front", "tier=front");
        set("shop", "canary", "app=web,track=canary");
        set("blog", "web", "version=1");
        set("shop", "edited", "version=1");
        set("shop", "edited", "version=2");
        set("shop", "emptied", "version=1");
        set("shop", "emptied", "");

        let found = services.selecting("shop", &labels("app=web,tier=front,version=1"));
        assert_eq!(
            Labels::from_iter(found.into_iter().cloned()),
            labels("app=web,tier=front")
        );
        assert_eq!(services.by_label.len(), 4);
    }
}
