//! Which names a public CA signs, and which of them share a rate limit. Pure.
//!
//! The Public Suffix List is 25 times the size of the list below, and neither question needs it.

/// The delegations of IANA's root zone, without `arpa`.
const TOP_LEVEL_DOMAINS: &str = include_str!("top_level_domains.txt");
/// Under many country codes, domains are registered below these.
const SECOND_LEVELS: [&str; 12] = [
    "ac", "co", "com", "edu", "gov", "id", "me", "ne", "net", "or", "org", "web",
];

pub(crate) fn top_level_domain(host: &str) -> &str {
    host.rsplit('.').next().unwrap_or(host)
}

pub(crate) fn is_public(host: &str) -> bool {
    static ALL: std::sync::LazyLock<Vec<&str>> =
        std::sync::LazyLock::new(|| TOP_LEVEL_DOMAINS.split_ascii_whitespace().collect());
    ALL.binary_search(&top_level_domain(host)).is_ok()
}

/// Under a suffix that we do not know, such as `duckdns.org`, this is the suffix. Its domains then share a budget,
/// which is stricter than the CA.
pub(crate) fn registered_domain(host: &str) -> &str {
    let host = host.trim_start_matches("*.");
    let mut labels = host.rsplit('.');
    let is_country = labels.next().is_some_and(|label| label.len() == 2);
    let is_suffix = is_country
        && labels
            .next()
            .is_some_and(|one| SECOND_LEVELS.contains(&one));
    let dot = host.rmatch_indices('.').nth(1 + usize::from(is_suffix));
    dot.map_or(host, |(index, _)| &host[index + 1..])
}

pub(crate) fn is_wildcard(host: &str) -> bool {
    host.starts_with('*')
}

/// The wildcard that covers a host, unless it would reach beyond the host's registered domain.
pub(crate) fn wildcard_for(host: &str) -> Option<String> {
    let (_, parent) = host.split_once('.')?;
    (!is_wildcard(host) && registered_domain(host) != host).then(|| format!("*.{parent}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_delegated_top_level_domains_are_public() {
        assert!(TOP_LEVEL_DOMAINS.split_ascii_whitespace().is_sorted());
        for host in "a.com a.b.dev *.a.co.uk a.casa a.xn--p1ai a.aaa a.zw".split(' ') {
            assert!(is_public(host), "{host}");
        }
        for host in "a.lab a.home a.corp a.localdomain a.k8s a.svc a.example a.onion a.b.arpa com.x"
            .split(' ')
        {
            assert!(!is_public(host), "{host}");
        }
    }

    #[test]
    fn hosts_are_grouped_by_registered_domain() {
        for (host, domain, wildcard) in [
            ("example.com", "example.com", None),
            ("*.example.com", "example.com", None),
            ("a.b.example.de", "example.de", Some("*.b.example.de")),
            ("example.co.uk", "example.co.uk", None),
            ("a.example.co.uk", "example.co.uk", Some("*.example.co.uk")),
            ("a.net.dev", "net.dev", Some("*.net.dev")),
        ] {
            assert_eq!(registered_domain(host), domain);
            assert_eq!(wildcard_for(host).as_deref(), wildcard);
        }
    }
}
