//! What a server does with its store at start. Pure.

use sampan_store::raft::DirectoryContents;

#[derive(Debug, Clone, Copy)]
pub struct Situation {
    pub contents: DirectoryContents,
    /// The server's directory has a [record](super::record) of a membership.
    pub was_member: bool,
    pub has_server_url: bool,
    pub cluster_init: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Start {
    Standalone,
    Found,
    Convert,
    Resume,
    Join,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "this server has a cluster of its own, so it cannot join another one. To go on with its own, remove the server's URL \
     wherever it is set: --server, SAMPAN_URL, or `server:` in config.yaml. Only a machine without data can join"
)]
pub struct HasOwnCluster;

/// The state on disk takes precedence over the flags, which can therefore stay in the configuration.
pub fn plan(situation: Situation) -> Result<Start, HasOwnCluster> {
    Ok(match situation.contents {
        DirectoryContents::Member => Start::Resume,
        DirectoryContents::Standalone if situation.has_server_url => return Err(HasOwnCluster),
        DirectoryContents::Standalone if situation.cluster_init => Start::Convert,
        // Also with --cluster-init: the first server must not found a second cluster when it has lost its files.
        DirectoryContents::Empty if situation.has_server_url || situation.was_member => Start::Join,
        DirectoryContents::Empty if situation.cluster_init => Start::Found,
        DirectoryContents::Standalone | DirectoryContents::Empty => Start::Standalone,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_server_without_any_tie_founds_a_cluster() {
        use DirectoryContents::{Empty, Member, Standalone};
        for (contents, facts, expected) in [
            (Empty, "", Ok(Start::Standalone)),
            (Empty, "init", Ok(Start::Found)),
            (Empty, "url", Ok(Start::Join)),
            (Empty, "init url", Ok(Start::Join)),
            (Empty, "init member", Ok(Start::Join)),
            (Empty, "member", Ok(Start::Join)),
            (Standalone, "", Ok(Start::Standalone)),
            (Standalone, "member", Ok(Start::Standalone)),
            (Standalone, "init", Ok(Start::Convert)),
            (Standalone, "init url", Err(HasOwnCluster)),
            (Member, "", Ok(Start::Resume)),
            (Member, "init url member", Ok(Start::Resume)),
        ] {
            let situation = Situation {
                contents,
                was_member: facts.contains("member"),
                has_server_url: facts.contains("url"),
                cluster_init: facts.contains("init"),
            };
            assert_eq!(plan(situation), expected, "{situation:?}");
        }
    }
}
