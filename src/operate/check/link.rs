//! Suggests another `--link` to an agent whose uplink is no LAN.

use std::time::Duration;

use sampan_config::settings::NodeLink;

use super::Severity::Warning;
use super::facts::Facts;
use super::rules::Outcome;

/// The prefixes that Linux gives the interfaces of mobile modems.
const MODEM_PREFIXES: [&str; 2] = ["ww", "rmnet"];
/// Wi-Fi stays below this.
const MAX_LAN_ROUND_TRIP: Duration = Duration::from_millis(50);

pub(super) fn suggestion(facts: &Facts) -> Outcome {
    let servers = facts.probes.servers.as_ref()?;
    let answered = servers.iter().filter(|probe| probe.error.is_none());
    let round_trip = answered.map(|probe| probe.round_trip).min();
    let advice = advice(facts.link?, facts.default_interface.as_deref(), round_trip);
    Some(Vec::from_iter(advice.map(|text| (Warning, text))))
}

fn advice(link: NodeLink, interface: Option<&str>, round_trip: Option<Duration>) -> Option<String> {
    let is_modem = |name: &&str| MODEM_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    match (link, interface.filter(is_modem)) {
        (NodeLink::Lan, Some(modem)) => Some(format!(
            "the uplink {modem} is a mobile modem, on which this node uses up to 1 GB a month when idle; run: sudo sampan install --link=metered (or --link=wan for a flat rate)"
        )),
        (NodeLink::Lan, None) if round_trip? > MAX_LAN_ROUND_TRIP => Some(
            "the server is further away than a LAN, and even a short outage of the link moves this node's Pods; run: sudo sampan install --link=wan (or --link=metered if you pay by the byte)"
                .to_owned(),
        ),
        (NodeLink::Lan | NodeLink::Wan | NodeLink::Metered, _) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lan_node_that_is_far_away_or_on_a_modem_gets_advice() {
        for (link, interface, millis, expected) in [
            (NodeLink::Lan, "wlan0", Some(20), None),
            (NodeLink::Lan, "eth0", None, None),
            (NodeLink::Lan, "eth0", Some(120), Some("install --link=wan")),
            (NodeLink::Lan, "wwan0", None, Some("install --link=metered")),
            (NodeLink::Wan, "wwan0", Some(120), None),
            (NodeLink::Metered, "eth0", Some(120), None),
        ] {
            let given = advice(link, Some(interface), millis.map(Duration::from_millis));
            assert_eq!(
                given.is_some(),
                expected.is_some(),
                "{interface} {millis:?}"
            );
            assert!(
                given
                    .unwrap_or_default()
                    .contains(expected.unwrap_or_default())
            );
        }
    }
}
