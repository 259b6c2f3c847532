//! Keeps the log filters working that name a module where a released version had it.

/// A module's path in version 0.5, and its path now.
const MOVED: &[(&str, &str)] = &[
    ("sampan_client::reconciler", "sampan_client::runtime"),
    ("sampan_controllers::runtime", "sampan_client::runtime"),
    ("sampan_failover::broker", "sampan_images::broker"),
    ("sampan_failover::home", "sampan_sites"),
    ("sampan_failover::import", "sampan_images::import"),
    ("sampan_failover::retention", "sampan_images::retention"),
    ("sampan_failover::upload", "sampan_images::upload"),
    ("sampan_ops::backup", "sampan_backup"),
    ("sampan_ops::check", "sampan_check"),
    ("sampan_ops::cni_results", "sampan_uninstall::cni_results"),
    ("sampan_ops::data_dir", "sampan_daemon::data_location"),
    ("sampan_ops::data_dir", "sampan_data_dir"),
    ("sampan_ops::encryption", "sampan_backup::encryption"),
    ("sampan_ops::host_facts", "sampan_network::host_facts"),
    ("sampan_ops::inspect", "sampan_check::inspect"),
    ("sampan_ops::reboot", "sampan_reboot"),
    ("sampan_ops::replaced", "sampan_backup::replaced"),
    ("sampan_ops::trial", "sampan_backup::trial"),
    ("sampan_ops::uninstall", "sampan_uninstall"),
    ("sampan_ops::upgrade", "sampan_upgrade"),
    ("sampan_ops::upgrade::gate", "sampan_maintenance::gate"),
];

/// The filter with a further directive for each moved module that it names. Of two for one target, the later counts.
pub(super) fn expand(filter: &str) -> String {
    let mut directives = Vec::from_iter(filter.split(',').map(|directive| {
        directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len()))
    }));
    directives.sort_by_key(|(target, _)| target.len());
    let mut expanded = String::new();
    for (target, rest) in directives {
        for (old, new) in MOVED.iter().filter(|(_, new)| !new.starts_with(target)) {
            if let Some(below) = target
                .strip_prefix(old)
                .or(old.starts_with(target).then_some(""))
            {
                expanded += &format!("{new}{below}{rest},");
            }
        }
    }
    expanded + filter
}

#[cfg(test)]
mod tests {
    use tracing::{Level, enabled};

    #[test]
    fn the_names_of_version_0_5_select_the_moved_modules() {
        let filter = super::expand(
            "warn,sampan_ops::reboot=error,sampan_ops=debug,sampan_failover::home::misplaced=debug",
        );
        tracing::subscriber::with_default(
            tracing_subscriber::fmt().with_env_filter(filter).finish(),
            || {
                assert!(enabled!(target: "sampan_upgrade::worker", Level::DEBUG));
                assert!(enabled!(target: "sampan_sites::misplaced", Level::DEBUG));
                assert!(!enabled!(target: "sampan_reboot::worker", Level::WARN));
                assert!(!enabled!(target: "sampan_images::broker", Level::INFO));
            },
        );
    }
}
