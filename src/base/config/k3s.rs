//! k3s options and upstream arguments that Sampan does not implement, and what happens when one is set.
//!
//! An option is ignored with a warning if it asks for what is already so or names a component that Sampan lacks. It is
//! refused with a remedy if ignoring it would harm. To implement one, move its entry to the table that applies values.

mod arguments;
mod options;

pub use arguments::{API_SERVER, CONTROLLER_MANAGER, KUBE_PROXY, KUBELET, SCHEDULER};
pub use options::OPTIONS;

use crate::options::{Arity, Role};
use crate::values::boolean;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Accepted, with a warning that gives this reason.
    Ignored(&'static str),
    /// Sets the option of this name.
    Alias(&'static str),
    /// An error with this remedy.
    Refused(&'static str),
}

/// The verdict on one option or argument, which may depend on its value.
pub struct Rule {
    /// A trailing `*` matches any suffix.
    pub name: &'static str,
    pub cases: &'static [(&'static str, Verdict)],
    pub otherwise: Verdict,
}

impl Rule {
    pub fn matches(&self, name: &str) -> bool {
        match self.name.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => name == self.name,
        }
    }

    pub fn verdict(&self, value: &str) -> Verdict {
        let applies = |case: &str| match case {
            "true" | "false" => boolean(value) == boolean(case),
            _ => case.eq_ignore_ascii_case(value),
        };
        let case = self.cases.iter().find(|(case, _)| applies(case));
        case.map_or(self.otherwise, |(_, verdict)| *verdict)
    }
}

/// A k3s flag and configuration key. It has no environment variable and is not shown in help.
pub struct K3sOption {
    pub rule: Rule,
    pub arity: Arity,
    pub role: Role,
}

pub fn find(name: &str) -> Option<&'static K3sOption> {
    OPTIONS.iter().find(|option| option.rule.name == name)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn no_option_has_two_entries_for_one_role() {
        for role in [Role::Server, Role::Agent] {
            let mut seen = HashSet::new();
            for (name, _) in crate::options::flags(role) {
                assert!(seen.insert(name), "{name}");
            }
        }
    }

    #[test]
    fn aliases_name_options() {
        let tables = [
            API_SERVER,
            CONTROLLER_MANAGER,
            KUBE_PROXY,
            KUBELET,
            SCHEDULER,
        ];
        let options = OPTIONS.iter().map(|option| &option.rule);
        for rule in tables.into_iter().flatten().chain(options) {
            if let Verdict::Alias(name) = rule.otherwise {
                assert!(crate::options::find(name).is_some(), "{name}");
            }
        }
    }

    #[test]
    fn a_switch_that_is_off_is_never_refused() {
        for option in OPTIONS.iter().filter(|o| o.arity == Arity::Switch) {
            let verdict = option.rule.verdict("False");
            let name = option.rule.name;
            assert!(matches!(verdict, Verdict::Ignored(_)), "{name}");
        }
    }
}
