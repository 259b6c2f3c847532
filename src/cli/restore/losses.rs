//! What a restore takes from the server that it replaces.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use sampan_backup::Restore;
use sampan_message::command;

use crate::confirm;

const MAX_NAMES: usize = 8;
/// They come and go by themselves.
const TRANSIENT: [&str; 2] = ["events", "leases"];
const CLAIMS: &str = "persistentvolumeclaims";

pub(super) fn confirm(restore: &Restore, data_dir: &Path, with_config: bool) -> anyhow::Result<()> {
    let mut items = vec!["every change to an object since the backup".to_owned()];
    match restore.keys_that_go() {
        Ok(keys) => items.extend(by_resource(&keys)),
        Err(error) => items.push(format!(
            "the objects that were created since, which cannot be listed: {error:#}"
        )),
    }
    if with_config {
        items.push("changes to the configuration files".to_owned());
    }
    let heading = format!(
        "This replaces the cluster in {} with the backup, and moves the present state aside. The cluster loses:",
        data_dir.display()
    );
    confirm::ask(&heading, &items)
}

/// One line for each resource among the store's keys, which are `/registry/GROUP/PLURAL/[NAMESPACE/]NAME`.
fn by_resource(keys: &BTreeSet<String>) -> Vec<String> {
    let mut names = BTreeMap::<&str, Vec<&str>>::new();
    for key in keys {
        if let ["", "registry", _, plural, name] = Vec::from_iter(key.splitn(5, '/'))[..]
            && !TRANSIENT.contains(&plural)
        {
            names.entry(plural).or_default().push(name);
        }
    }
    let line = |(plural, names): (&str, Vec<&str>)| {
        if plural == CLAIMS {
            return format!(
                "{plural}: {}; their data stays, see `{}` afterwards",
                names.join(", "),
                command!("sampan volume unclaimed")
            );
        }
        match names.split_at_checked(MAX_NAMES) {
            Some((shown, rest @ [_, ..])) => {
                format!("{plural}: {} and {} more", shown.join(", "), rest.len())
            }
            _ => format!("{plural}: {}", names.join(", ")),
        }
    };
    names.into_iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_are_listed_by_resource() {
        let keys = ["core/namespaces/home", "core/events/home/x"].map(str::to_owned);
        let pods = (0..10).map(|number| format!("core/pods/a/{number}"));
        let keys = keys
            .into_iter()
            .chain(pods)
            .map(|key| format!("/registry/{key}"));
        assert_eq!(
            by_resource(&keys.collect()),
            [
                "namespaces: home",
                "pods: a/0, a/1, a/2, a/3, a/4, a/5, a/6, a/7 and 2 more"
            ]
        );
    }
}
