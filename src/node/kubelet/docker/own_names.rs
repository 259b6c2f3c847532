//! The further names of a Pod's own address in its `/etc/hosts`.

use k8s_openapi::api::core::v1::Pod;

use super::{entries, is_compose};

/// On a Pod: names, separated by commas. They are for a Pod that does not ask cluster DNS.
pub const OWN_NAMES: &str = "docker.sampan.io/own-names";

/// As under Docker, a Compose service also has the first label of its host name.
pub(crate) fn of<'a>(pod: &'a Pod, hostname: &'a str) -> impl Iterator<Item = &'a str> {
    let short = hostname.split_once('.').filter(|_| is_compose(pod));
    let short = short.map(|(first, _)| first);
    let names = short.into_iter().chain(entries(pod, OWN_NAMES));
    names.filter(move |name| *name != hostname && !name.contains(char::is_whitespace))
}
