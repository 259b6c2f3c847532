//! The cluster's identity in the repository.
//!
//! A lineage is the UID of the namespace `kube-system`, followed by `/BRANCH` for each restore that led to this cluster. A cluster
//! reads the snapshots of its ancestors, which may still run, but writes and prunes only its own.

pub const SEPARATOR: char = '/';
pub const NAME_LENGTH: usize = 8;

/// The number of restores that led to this lineage.
pub fn generation(lineage: &str) -> usize {
    lineage.matches(SEPARATOR).count()
}

/// The UID that all branches of a cluster share.
pub fn root(lineage: &str) -> &str {
    lineage.split(SEPARATOR).next().unwrap_or(lineage)
}

/// What the owner calls the last branch of a lineage.
pub fn branch_name(lineage: &str) -> &str {
    let last = lineage.rsplit(SEPARATOR).next().unwrap_or(lineage);
    last.get(..NAME_LENGTH).unwrap_or(last)
}

/// Whether `lineage` is `ancestor`, or comes from it by restores.
pub fn includes(lineage: &str, ancestor: &str) -> bool {
    let rest = lineage.strip_prefix(ancestor);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(SEPARATOR))
}
