//! The weekly budget of new certificates for each registered domain. Pure.
//!
//! Let's Encrypt signs 50 a week for a domain, whoever orders them, and does not count renewals.

use std::collections::BTreeSet;

use sampan_ingress::issuing::AcmeSettings;
use serde::{Deserialize, Serialize};

use crate::names::{is_wildcard, registered_domain};
use crate::{Error, WEEK};

const DEFAULT: u32 = 40;
/// A wildcard is the remedy for a spent budget, so that must not hold it up.
const WILDCARD_RESERVE: usize = 5;

/// A new certificate, counted before the CA is asked to sign it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Charge {
    directory: String,
    domains: BTreeSet<String>,
    at: i64,
}

impl Charge {
    pub(crate) fn new(directory: &str, names: &BTreeSet<String>, at: i64) -> Self {
        let domains = names.iter().map(|name| registered_domain(name).to_owned());
        Self {
            directory: directory.to_owned(),
            domains: domains.collect(),
            at,
        }
    }

    /// One from the far future was written by a clock that was ahead.
    pub(crate) fn is_recent(&self, now: i64) -> bool {
        now.abs_diff(self.at) < WEEK as u64
    }

    pub(crate) fn counts(&self, directory: &str, now: i64) -> bool {
        self.directory == directory && self.is_recent(now)
    }
}

#[derive(Debug)]
pub(crate) enum Balance {
    Available,
    /// Running orders may take what is left.
    Reserved,
    Spent {
        error: Error,
        until: i64,
    },
}

/// Whether a new certificate for `names` may be ordered. `running` holds the names of each running order.
pub(crate) fn balance(
    names: &BTreeSet<String>,
    charges: &[&Charge],
    running: &[&BTreeSet<String>],
    settings: &AcmeSettings,
    now: i64,
) -> Balance {
    let budget = settings.weekly_budget.unwrap_or(DEFAULT);
    let has_wildcard = names.iter().any(|name| is_wildcard(name));
    let limit = (budget as usize).saturating_add(WILDCARD_RESERVE * usize::from(has_wildcard));

    let mut balance = Balance::Available;
    for domain in names.iter().map(|name| registered_domain(name)) {
        let counted = (charges.iter())
            .filter(|one| one.counts(&settings.directory, now) && one.domains.contains(domain));
        let mut times = Vec::from_iter(counted.map(|one| one.at));
        times.sort_unstable();
        if let Some(excess) = times.len().checked_sub(limit) {
            return Balance::Spent {
                error: Error::Budget(domain.to_owned(), budget),
                until: times.get(excess).unwrap_or(&now) + WEEK,
            };
        }
        let rivals = (running.iter())
            .filter(|order| order.iter().any(|name| registered_domain(name) == domain));
        if times.len() + rivals.count() >= limit {
            balance = Balance::Reserved;
        }
    }
    balance
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_domain_and_each_ca_has_a_budget_of_its_own() {
        let names = |name: &str| BTreeSet::from([name.to_owned()]);
        let charge = |at| Charge::new("ca", &names(&format!("h{at}.example.com")), at);
        let charges = Vec::from_iter((1..=40).map(charge));
        let ask = |name: &str, directory: &str, running: &[&BTreeSet<String>], now| {
            let settings = AcmeSettings {
                directory: directory.to_owned(),
                ..AcmeSettings::default()
            };
            let charges = Vec::from_iter(&charges);
            match balance(&names(name), &charges, running, &settings, now) {
                Balance::Spent { until, .. } => format!("until {}", until - WEEK),
                other => format!("{other:?}"),
            }
        };
        assert_eq!(ask("a.b.example.com", "ca", &[], 100), "until 1");
        assert_eq!(ask("*.example.com", "ca", &[], 100), "Available");
        assert_eq!(ask("a.example.org", "ca", &[], 100), "Available");
        assert_eq!(ask("a.example.com", "staging", &[], 100), "Available");
        assert_eq!(ask("a.example.com", "ca", &[], WEEK + 1), "Available");
        let rival = names("b.example.com");
        assert_eq!(ask("a.example.com", "ca", &[&rival], WEEK + 1), "Reserved");
    }
}
