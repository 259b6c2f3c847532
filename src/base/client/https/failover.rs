//! A transport's view of server health, and the resulting failover order. Pure.

use std::collections::BTreeSet;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Servers {
    pub(super) urls: Vec<String>,
    /// Index of the server that last responded.
    pub(super) current: usize,
    /// Servers whose machines are unresponsive.
    pub(super) silent: BTreeSet<String>,
    /// The last request found no server that works.
    pub(super) is_failing: bool,
}

impl Servers {
    /// Starts with the server that last responded; unresponsive ones come last.
    pub(super) fn in_order(&self) -> Vec<String> {
        let (before, from) = self.urls.split_at(self.current.min(self.urls.len()));
        let mut all = [from, before].concat();
        all.sort_by_key(|url| self.silent.contains(url));
        all
    }

    /// Whether to fail over from this server. Without a responsive alternative it is better to wait, as the connections
    /// may survive.
    pub(super) fn should_leave(&self, url: &str) -> bool {
        self.silent.contains(url) && self.urls.iter().any(|other| !self.silent.contains(other))
    }

    pub(super) fn is_offline(&self) -> bool {
        let current = self.urls.get(self.current);
        self.is_failing || current.is_none_or(|url| self.silent.contains(url))
    }

    /// Records a response; returns whether the state changed.
    pub(super) fn answered(&mut self, url: &str) -> bool {
        let index = self.urls.iter().position(|known| known == url);
        let before = (self.current, self.is_failing);
        (self.current, self.is_failing) = (index.unwrap_or(self.current), false);
        before != (self.current, false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_server_is_tried_last_and_left_only_for_another() {
        let mut servers = Servers {
            urls: ["a", "b", "c"].map(String::from).into(),
            ..Servers::default()
        };
        servers.answered("b");
        assert_eq!(servers.in_order(), ["b", "c", "a"]);
        assert!(!servers.should_leave("b") && !servers.is_offline());
        servers.silent.insert("b".into());
        assert_eq!(servers.in_order(), ["c", "a", "b"]);
        assert!(servers.should_leave("b") && servers.is_offline());
        servers.answered("c");
        assert!(!servers.is_offline());
        servers.silent.extend(["a".into(), "c".into()]);
        assert!(!servers.should_leave("c") && servers.is_offline());
    }
}
