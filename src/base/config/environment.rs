//! Finds environment variables that look like options but are not, most likely typos.

use strsim::levenshtein;

use crate::options::{OPTIONS, Role, flags};

/// Variables that are read beside the options, by the executable or by the scripts around it.
const OTHERS: &[&str] = &[
    "SAMPAN_CONFIG",
    "SAMPAN_K3S_SERVICE",
    "SAMPAN_LOG",
    "SAMPAN_BINARY",
    "SAMPAN_BIN_DIR",
    "SAMPAN_SKIP_START",
    // Fault injection for tests.
    #[cfg(debug_assertions)]
    "SAMPAN_FAULTS",
];
/// Prefixes of the variables that tests use.
const FOREIGN: &[&str] = &["SAMPAN_TEST_", "SAMPAN_FUZZ_"];

/// One warning for each unknown `SAMPAN_*` variable.
pub fn unknown(names: impl Iterator<Item = String>) -> Vec<String> {
    let known: Vec<String> = OPTIONS
        .iter()
        .flat_map(|row| row.variables())
        .chain(OTHERS.iter().map(|&name| name.to_owned()))
        .collect();
    let is_unknown = |name: &String| {
        name.starts_with("SAMPAN_")
            && !known.contains(name)
            && !FOREIGN.iter().any(|start| name.starts_with(start))
    };
    let mut told: Vec<String> = names
        .filter(is_unknown)
        .map(|name| {
            let near = known.iter().min_by_key(|other| levenshtein(&name, other));
            let near = near.map(String::as_str).unwrap_or_default();
            format!("ignoring unknown environment variable {name}; did you mean {near}?")
        })
        .collect();
    told.sort();
    told
}

/// Suggests the closest option to a misspelled name, if one is close enough.
pub(crate) fn suggest_option(name: &str) -> Option<String> {
    const NEAR: usize = 3;
    let near = flags(Role::Server).map(|(known, _)| (levenshtein(name, known), known));
    let (letters, near) = near.min()?;
    (letters <= NEAR && letters < name.len()).then(|| format!("did you mean --{near}?"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slips_are_told_with_the_nearest_option() {
        let names = [
            "SAMPAN_DATADIR",
            "SAMPAN_DATA_DIR",
            "SAMPAN_LOG",
            "SAMPAN_TEST_LONG",
            "SAMPAN_CLUSTER_CIDRS",
            "HOME",
        ];
        let told = unknown(names.iter().map(|&name| name.to_owned()));
        assert_eq!(told.len(), 2, "{told:?}");
        assert!(
            told[0].ends_with("SAMPAN_CLUSTER_CIDRS; did you mean SAMPAN_CLUSTER_CIDR?"),
            "{told:?}"
        );
        assert!(
            told[1].ends_with("did you mean SAMPAN_DATA_DIR?"),
            "{told:?}"
        );
    }
}
