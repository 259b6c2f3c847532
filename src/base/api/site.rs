//! Sites: which nodes share a local network, and so reach each other without crossing an uplink.
//!
//! No option names a site. The pod network of each node derives an identifier from its default gateway and from the
//! nodes that answer on its Ethernet segment, and publishes it in [`ANNOTATION`].

use crate::link::Link;

/// The Node annotation that identifies its site. The value is opaque, and changes when the site's router does.
pub const ANNOTATION: &str = "sampan.io/site";

/// Whether two nodes are at one site.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Relation {
    Same,
    Different,
    /// One of them is starting, runs an older version, or uses another CNI plugin.
    Unknown,
}

/// What a Node's metadata says about where it is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Location<'a> {
    /// The value of [`ANNOTATION`].
    pub site: Option<&'a str>,
    pub link: Link,
}

impl Location<'_> {
    pub fn relation(self, other: Location<'_>) -> Relation {
        match (self.site, other.site) {
            (Some(own), Some(theirs)) if own == theirs => Relation::Same,
            (Some(_), Some(_)) => Relation::Different,
            _ if self.link.is_remote() != other.link.is_remote() => Relation::Different,
            _ => Relation::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_annotation_decides_and_the_link_only_without_it() {
        let at = |site, link| Location { site, link };
        let shed = at(Some("shed"), Link::Wan);
        let silent = at(None, Link::Lan);
        for (first, second, expected) in [
            (shed, at(Some("shed"), Link::Lan), Relation::Same),
            (shed, at(Some("van"), Link::Wan), Relation::Different),
            (shed, silent, Relation::Different),
            (shed, at(None, Link::Metered), Relation::Unknown),
            (silent, silent, Relation::Unknown),
        ] {
            assert_eq!(first.relation(second), expected, "{first:?} {second:?}");
            assert_eq!(second.relation(first), expected, "{second:?} {first:?}");
        }
    }
}
