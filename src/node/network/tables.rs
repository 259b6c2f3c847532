//! Keeps an nftables table of each address family as it was rendered.

use std::collections::BTreeMap;

use sampan_host::change::current_namespace;
use sampan_host::{Change, Journal};
use sampan_netlink::nft::{Connection, Family, Fingerprint, Ruleset, Table};

use crate::apply::Error;

#[derive(Debug)]
pub struct Tables {
    name: &'static str,
    kernel: Connection,
    journal: Journal,
    namespace: u64,
    /// The last committed rules and their fingerprint. Without an entry the whole table is
    /// replaced.
    applied: BTreeMap<Family, (Ruleset, Option<Fingerprint>)>,
}

impl Tables {
    pub fn open(name: &'static str, journal: &Journal) -> Result<Self, Error> {
        Ok(Self {
            name,
            kernel: Connection::open()?,
            journal: journal.clone(),
            namespace: current_namespace(),
            applied: BTreeMap::new(),
        })
    }

    /// Whether the kernel's tables still match the last commit.
    pub fn is_intact(&mut self) -> Result<bool, Error> {
        for (family, (held, left)) in &self.applied {
            let table = Table::new(*family, self.name);
            if self.kernel.fingerprint(&table)? != *left || !self.kernel.holds(&table, held)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Forgets the kernel's state, so that the next commit replaces the whole table.
    pub fn forget(&mut self) {
        self.applied.clear();
    }

    /// Commits atomically: packets see either the old rules or the new ones.
    pub fn commit(&mut self, family: Family, wanted: Ruleset) -> Result<(), Error> {
        let table = Table::new(family, self.name);
        match self.applied.remove(&family) {
            None => {
                self.journal.record(self.change(family))?;
                self.kernel.converge(&table, &wanted)?;
            }
            Some((old, left)) if old == wanted => {
                self.applied.insert(family, (old, left));
                return Ok(());
            }
            Some((old, _)) => {
                let change = old.diff(&wanted, &table);
                let main = self.kernel.commit(&change.main);
                if let Err(error) = main.and_then(|()| self.kernel.commit(&change.cleanup)) {
                    let name = self.name;
                    tracing::warn!(%error, "nftables table {name} was changed by another program; replacing it");
                    self.kernel.converge(&table, &wanted)?;
                }
            }
        }
        let left = self.kernel.fingerprint(&table)?;
        self.applied.insert(family, (wanted, left));
        Ok(())
    }

    pub fn delete(&mut self, family: Family) -> Result<(), Error> {
        self.applied.remove(&family);
        if self.journal.contains(&self.change(family)) {
            self.kernel.delete_table(&Table::new(family, self.name))?;
            self.journal.forget(&self.change(family))?;
        }
        Ok(())
    }

    fn change(&self, family: Family) -> Change {
        Change::NftTable {
            family: family.as_str().to_owned(),
            name: self.name.to_owned(),
            namespace: self.namespace,
        }
    }
}
