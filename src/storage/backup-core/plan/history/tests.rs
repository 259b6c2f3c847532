#![allow(clippy::unwrap_used)]

use sampan_types::backup::Consistency;

use super::*;

const CLAIM: &str = "home/photos";

/// A repository whose snapshots have their index as their ID.
#[derive(Default)]
struct Repository(Vec<Snapshot>);

impl Repository {
    /// As version 0.3 and older write it.
    fn add_unnumbered(&mut self, host: &str, cluster: &str, second: i64) -> &mut Snapshot {
        self.0.push(Snapshot {
            id: self.0.len().to_string(),
            host: host.to_owned(),
            cluster: cluster.to_owned(),
            time: Timestamp::constant(second, 0),
            consistency: Consistency::Frozen,
            ..Snapshot::default()
        });
        self.0.last_mut().unwrap()
    }

    fn add(&mut self, host: &str, cluster: &str, second: i64) -> &mut Snapshot {
        let order = next(&self.sorted(), cluster, 0);
        let snapshot = self.add_unnumbered(host, cluster, second);
        snapshot.order = order;
        snapshot
    }

    fn sorted(&self) -> Vec<Snapshot> {
        let mut all = self.0.clone();
        all.reverse();
        sort(&mut all);
        all
    }

    /// The lineage of the backup that a restore takes, or its error.
    fn restored(&self, branch: Option<&str>) -> String {
        match of_one_lineage(self.sorted(), None, branch) {
            Ok(all) => all
                .iter()
                .rfind(|snapshot| snapshot.host == CLUSTER)
                .unwrap()
                .cluster
                .clone(),
            Err(error) => error.to_string(),
        }
    }
}

#[test]
fn numbers_outrank_clocks_and_older_nodes_keep_their_place() {
    let mut repository = Repository::default();
    repository.add_unnumbered(CLAIM, "", 500);
    repository.add_unnumbered(CLAIM, "a", 600);
    repository.add(CLAIM, "a", 700);
    // The clock falls back, the volume moves to an older node and back, and the cluster is restored.
    repository.add(CLAIM, "a", 1);
    repository.add_unnumbered(CLAIM, "a", 800);
    repository.add(CLAIM, "a", 2);
    repository.add(CLAIM, "a/b", 0);
    assert_eq!(repository.sorted(), repository.0);
}

#[test]
fn numbers_rise_if_either_the_listing_or_the_datastore_has_lost_them() {
    let mut repository = Repository::default();
    repository.add(CLAIM, "a", 0).order.sequence = 70;
    assert_eq!(next(&repository.0, "a", 5).sequence, 71);
    assert_eq!(next(&[], "a", 80).sequence, 80);
}

#[test]
fn a_restore_follows_a_branch_unless_its_parent_went_on() {
    for is_parent_numbered in [true, false] {
        let mut repository = Repository::default();
        let add = if is_parent_numbered {
            Repository::add
        } else {
            Repository::add_unnumbered
        };
        add(&mut repository, CLUSTER, "a", 10);
        repository.add(CLUSTER, "a/b", 5);
        assert_eq!(repository.restored(None), "a/b");

        // The branch's later backups, and the loss of its first, do not hide that.
        add(&mut repository, CLAIM, "a", 20);
        repository.add(CLUSTER, "a/b", 30);
        repository.0.remove(1);
        let choices = repository.restored(None);
        assert!(
            choices.contains("--branch a   the original")
                && choices.contains("--branch b   restored from a"),
            "{choices}"
        );
        assert_eq!(repository.restored(Some("a")), "a");
        assert_eq!(repository.restored(Some("b")), "a/b");
        assert!(repository.restored(Some("c")).contains("no branch c"));
    }
}

#[test]
fn the_owner_chooses_between_clusters() {
    let mut repository = Repository::default();
    for (cluster, second) in [("", 1), ("one", 2), ("one", 3)] {
        repository.add_unnumbered(CLUSTER, cluster, second);
    }
    assert_eq!(repository.restored(None), "one");

    // The offered time includes the volumes that followed.
    repository.add(CLAIM, "one", 4);
    repository.add(CLUSTER, "two", 5);
    let choices = repository.restored(None);
    assert!(
        choices.contains("--at 1970-01-01T00:00:04Z")
            && choices.contains("--at 1970-01-01T00:00:05Z"),
        "{choices}"
    );
    let chosen =
        of_one_lineage(repository.sorted(), Some(Timestamp::constant(4, 0)), None).unwrap();
    assert!(chosen.len() == 4 && chosen.iter().all(|snapshot| snapshot.cluster != "two"));
}

#[test]
fn a_cluster_of_version_0_2_counts_unless_its_volumes_continue() {
    let mut repository = Repository::default();
    repository.add_unnumbered(CLUSTER, "", 1);
    repository.add_unnumbered(CLAIM, "", 2);
    assert_eq!(repository.restored(None), "");
    repository.add(CLUSTER, "new", 3);
    assert!(repository.restored(None).contains("several clusters"));

    repository.0[2].has_older_volumes = true;
    assert_eq!(repository.restored(None), "new");
    repository.0[2].has_older_volumes = false;
    repository.add(CLAIM, "new", 4);
    assert_eq!(repository.restored(None), "new");
}
