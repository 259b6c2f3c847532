//! The fixed addresses of services. No Pod has one, so only `dns` can use them: cluster DNS knows whose they are.

use std::net::IpAddr;

use crate::convert::context::NamedService;

/// Returns the addresses that the file gives a service, each with the key of its network.
pub(super) fn addresses(service: NamedService<'_>) -> impl Iterator<Item = (&String, IpAddr)> {
    service.spec.networks.iter().flat_map(|(key, network)| {
        let texts = network.ipv4_address.iter().chain(&network.ipv6_address);
        texts.filter_map(move |text| Some((key, text.parse().ok()?)))
    })
}

/// Reports a service's fixed addresses, and the settings of other services that would lead nowhere because of them.
pub(super) fn check(service: NamedService) {
    for (key, address) in addresses(service) {
        let field = if address.is_ipv4() {
            "ipv4_address"
        } else {
            "ipv6_address"
        };
        service.warn(
            &["networks", key, field],
            "a Pod has no fixed address: only `dns` can use it, and other clients must use the service's name",
        );

        let text = address.to_string();
        let others = service.context.services();
        for other in others.filter(|other| other.name != service.name) {
            if let Some(user) = key_that_mentions(other, &text) {
                other.refuse_if_new(
                    &[user],
                    format!(
                        "{address} does not lead to {name} here; use the name `{name}`",
                        name = service.name
                    ),
                );
            }
        }
    }
}

fn key_that_mentions(service: NamedService, address: &str) -> Option<&'static str> {
    let has = |text: &String| mentions(text, address);
    let keys = [
        (
            "environment",
            service.environment.values().flatten().any(has),
        ),
        ("command", service.command.iter().flatten().any(has)),
        ("entrypoint", service.entrypoint.iter().flatten().any(has)),
        ("extra_hosts", service.extra_hosts.iter().any(has)),
    ];
    keys.into_iter().find(|(_, has)| *has).map(|(key, _)| key)
}

/// Whether the text has this address, and not only a longer one that contains it.
fn mentions(text: &str, address: &str) -> bool {
    let continues = |letter: char| letter.is_ascii_alphanumeric() || letter == '.';
    text.match_indices(address).any(|(start, _)| {
        !text[..start].ends_with(continues) && !text[start + address.len()..].starts_with(continues)
    })
}
