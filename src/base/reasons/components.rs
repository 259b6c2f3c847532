//! How a process reports the state of its components: in metrics, in `/readyz` and in events.

use crate::Template;

/// A gauge with the label [`LABEL`].
pub const UP_METRIC: &str = "sampan_part_up";
pub const LABEL: &str = "part";
/// Before a component's name in `/readyz`.
pub const CHECK_PREFIX: &str = "part/";

pub const FAILED_REASON: &str = "PartFailed";
/// The component and the error.
pub const FAILED: Template<2> = Template::new("{} failed and will be restarted: {}");
pub const RESTARTED_REASON: &str = "PartRestarted";
pub const RESTARTED: Template<1> = Template::new("{} is running again");

/// Each component in a metrics page, and whether it is up.
pub fn states(metrics: &str) -> impl Iterator<Item = (&str, bool)> {
    metrics.lines().filter_map(|line| {
        let labels = line.strip_prefix(UP_METRIC)?.strip_prefix('{')?;
        let rest = labels.strip_prefix(LABEL)?.strip_prefix("=\"")?;
        let (name, value) = rest.split_once("\"} ")?;
        Some((name, value != "0"))
    })
}
