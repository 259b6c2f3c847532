//! Brings a table of unknown content to a desired [`Ruleset`].
//!
//! Deleting and recreating a table is one transaction, but a packet that is under way can still meet the old chains with
//! their sets already empty. It then skips its address translation or its filter. So the table is changed in place.

use super::{Batch, Chain, Command, Connection, Rule, Ruleset, Set, Table};
use crate::Error;

/// The kernel names anonymous sets like this. They are deleted with their rules.
const ANONYMOUS_PREFIX: &str = "__";

impl Connection {
    /// Makes `table` hold exactly `wanted`. Dynamic sets keep their elements.
    pub fn converge(&mut self, table: &Table, wanted: &Ruleset) -> Result<(), Error> {
        if self.fingerprint(table)?.is_some() && self.change_in_place(table, wanted).is_ok() {
            return Ok(());
        }

        // The table is missing, or another version or program has defined a set or a hook differently.
        let mut batch = wanted.replace(table);
        for (name, _) in wanted.sets.iter().filter(|(_, set)| set.dynamic) {
            let elements = self.dynamic_elements(table, name).unwrap_or_default();
            let set = name.clone();
            batch.push(Command::RestoreElements { set, elements });
        }
        self.commit(&batch)
    }

    fn change_in_place(&mut self, table: &Table, wanted: &Ruleset) -> Result<(), Error> {
        let found = self.outline(table, wanted)?;
        let change = found.diff(wanted, table);

        // The kernel refuses to define an existing set or hook again, unless the definition is the same.
        let mut batch = Batch::new(table.clone());
        for (name, set) in &wanted.sets {
            if found.sets.contains_key(name) {
                let (name, set) = (name.clone(), set.clone());
                batch.push(Command::AddSet { name, set });
            }
        }
        for (name, chain) in &wanted.chains {
            if chain.base.is_some() && found.chains.contains_key(name) {
                let (name, base) = (name.clone(), chain.base);
                batch.push(Command::AddChain { name, base });
            }
        }

        batch.commands.extend(change.main.commands);
        self.commit(&batch)?;
        self.commit(&change.cleanup)
    }

    /// Reads the names of a table's chains and sets, and the elements of the sets that stay. Each chain gets a placeholder
    /// rule, so that a diff fills it anew.
    fn outline(&mut self, table: &Table, wanted: &Ruleset) -> Result<Ruleset, Error> {
        let mut found = Ruleset::default();
        for chain in self.chains()? {
            if chain.family == table.family.number() && chain.table == table.name {
                let rules = vec![Rule::new()];
                found.chain(chain.name, Chain { base: None, rules });
            }
        }

        for name in self.sets(table)? {
            if wanted.sets.get(&name).is_some_and(|set| !set.dynamic) {
                found
                    .elements
                    .insert(name.clone(), self.typed_elements(table, &name)?);
            }
            if !name.starts_with(ANONYMOUS_PREFIX) {
                found.set(name, Set::new([]));
            }
        }
        Ok(found)
    }
}
