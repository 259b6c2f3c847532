//! Compares an image that is about to start with the record of a volume. Pure, and it reads no clock.

use sampan_cri::image::RunKind;

use super::ContainerImage;
use super::client::ClientStart;
use super::record::{ImageRecord, Update, UpdateKind, merge, runs};
use super::workload::{self, Images};

/// A container that is about to run.
#[derive(Debug, Clone)]
pub struct ContainerStart {
    pub key: String,
    pub image: ContainerImage,
    pub pod: String,
    pub run: RunKind,
}

/// Whether the node has taken the last update's copy within the past minutes, in which a `helm upgrade` reaches all workloads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LastCopy {
    Fresh,
    Older,
}

impl ImageRecord {
    /// Records a start, unless it needs a copy first. Then it returns false, and the caller has to [`Self::push`] its update.
    pub fn admit(&mut self, start: &ContainerStart, last_copy: LastCopy) -> bool {
        let ContainerStart {
            key,
            image,
            pod,
            run,
        } = start;
        if *run == RunKind::Adopted && self.images.contains_key(key) {
            return true;
        }
        self.settle_later_updates(start);
        if self.repeats_migration(start) {
            self.images
                .retain(|key, known| !(workload::runs_once(key) && known.is_same(image)));
            return false;
        }
        if *run != RunKind::Adopted && self.is_new_version(start) {
            if self.is_restart_of_old_pod(start) {
                return true;
            }
            if !self.join(start, last_copy) {
                return false;
            }
        }

        // A command knows only the name. Without the ID, the next import of that name would pass for a retry.
        if let Some(planned) = self
            .updates
            .last_mut()
            .and_then(|last| last.after.get_mut(key))
            && planned.id.is_empty()
            && planned.is_same(image)
        {
            planned.id.clone_from(&image.id);
        }
        if !self.images.contains_key(key) {
            self.pod.clone_from(pod);
            self.forget_one_off_runs_if_full();
        }
        self.images.insert(key.clone(), image.clone());
        true
    }

    /// Like [`Self::admit`], for a new image in a workload that reaches this volume's data only over the network.
    pub fn admit_client(&mut self, client: &ClientStart, last_copy: LastCopy) -> bool {
        let start = client.container_start();
        if client.may_be_retry
            && self
                .updates
                .last()
                .is_some_and(|last| !client.is_beside(last))
        {
            self.record_unseen_rollback(&start);
        }
        if runs(&self.images, &start.key, &start.image) {
            return true;
        }
        if let Some(previous) = &client.previous {
            merge(
                &mut self.images,
                &Images::from([(start.key.clone(), previous.clone())]),
            );
        }
        let has_joined = self.join(&start, last_copy);
        if has_joined {
            self.images.insert(start.key, start.image);
        }
        has_joined
    }

    /// The image that has replaced the one of this start, and has written to the data since.
    pub fn successor_of(&self, start: &ContainerStart) -> Option<&ContainerImage> {
        let present = self
            .images
            .get(&start.key)
            .filter(|present| !present.is_same(&start.image))?;
        let has_run = self.former.iter().any(|old| old.is_same(&start.image));
        // The data is then the older of the two.
        let comes_later = self.later.iter().any(|update| {
            update.changes_container(&start.key) && runs(&update.after, &start.key, &start.image)
        });
        (has_run && !comes_later).then_some(present)
    }

    /// The update of which this start is a part.
    pub fn update_of(&self, start: &ContainerStart) -> Option<&Update> {
        self.updates
            .last()
            .filter(|last| last.has_pod(&start.pod) && last.changes_container(&start.key))
    }

    /// The first start on restored data shows whether the cluster has had the updates that came after its snapshot.
    fn settle_later_updates(&mut self, start: &ContainerStart) {
        if !runs(&self.images, &start.key, &start.image) {
            self.adopt_later_updates(|update| {
                update.changes_container(&start.key)
                    && runs(&update.after, &start.key, &start.image)
            });
        }
        if self
            .later
            .iter()
            .any(|update| update.changes_container(&start.key))
        {
            self.later.clear();
        }
    }

    fn is_new_version(&self, start: &ContainerStart) -> bool {
        if let Some(known) = self.images.get(&start.key) {
            return !known.is_same(&start.image);
        }
        // An update may bring its migration as a new init container, or as a Job.
        let is_related = self.images.iter().any(|(key, known)| {
            workload::of_key(key) == workload::of_key(&start.key)
                || known.shares_repository(&start.image)
        });
        let has_run = self
            .images
            .values()
            .any(|known| known.is_same(&start.image));
        is_related && !has_run && self.pod != start.pod
    }

    /// The old Pod of a rolling update may restart beside the new one.
    fn is_restart_of_old_pod(&self, start: &ContainerStart) -> bool {
        let change = self
            .updates
            .iter()
            .rfind(|update| update.changes_container(&start.key));
        start.run == RunKind::Restart
            && change.is_some_and(|change| {
                !change.has_pod(&start.pod) && runs(&change.before, &start.key, &start.image)
            })
    }

    /// Adds a start to the last update if the copy of that one serves it too.
    fn join(&mut self, start: &ContainerStart, last_copy: LastCopy) -> bool {
        let goes_back = self
            .updates
            .iter()
            .any(|update| runs(&update.before, &start.key, &start.image));
        let is_part = |last: &&mut Update| {
            shares_copy(last, start, last_copy)
                && (last.kind != UpdateKind::Rollback || goes_back || last.has_pod(&start.pod))
        };
        let Some(last) = self.updates.last_mut().filter(is_part) else {
            return false;
        };

        if let Some(previous) = self.images.get(&start.key) {
            last.before
                .entry(start.key.clone())
                .or_insert_with(|| previous.clone());
        }
        last.after.insert(start.key.clone(), start.image.clone());
        if last.pod != start.pod {
            last.joined.insert(start.pod.clone());
        }
        true
    }

    /// Whether a Job runs the last update's image again, while the app itself still has the old version, as after a failed Helm hook.
    fn repeats_migration(&self, start: &ContainerStart) -> bool {
        let Some(last) = self.updates.last() else {
            return false;
        };
        let is_old_app = |(key, known): (&String, &ContainerImage)| {
            !workload::runs_once(key)
                && known.shares_repository(&start.image)
                && !known.is_same(&start.image)
        };
        start.key.starts_with("Job/")
            && start.run == RunKind::First
            && !last.pod.is_empty()
            && last.pod != start.pod
            && last.changes().all(|(key, _)| workload::runs_once(key))
            && last.brings(&start.image)
            && self.images.iter().any(is_old_app)
    }

    /// The old version of a container, if this start may retry the last update. A rolling update that fails and is rolled back
    /// never stops that version, so no start shows the rollback.
    pub fn retried_from(&self, start: &ContainerStart) -> Option<ContainerImage> {
        let last = self.updates.last()?;
        let is_again = start.run == RunKind::First
            && last.kind == UpdateKind::Update
            && !last.pod.is_empty()
            && !last.has_pod(&start.pod)
            && runs(&last.after, &start.key, &start.image);
        let old = last.before.get(&start.key)?;
        (is_again && !old.is_same(&start.image)).then(|| old.clone())
    }

    /// Records the rollback that [`Self::retried_from`] has suspected.
    pub fn record_unseen_rollback(&mut self, start: &ContainerStart) {
        let Some(last) = self.retried_from(start).and(self.updates.last()) else {
            return;
        };
        let mut old = last.before.clone();
        old.retain(|key, _| workload::of_key(key) == workload::of_key(&start.key));
        let rollback = Update {
            failure: Some("the old version had never stopped".to_owned()),
            ..Update::new(Images::new(), old)
        };
        self.push(self.complete(&rollback));
    }
}

/// Whether a start needs no copy of its own, because another container has just begun the same rollout.
fn shares_copy(last: &Update, start: &ContainerStart, last_copy: LastCopy) -> bool {
    if last.pod.is_empty() || last.changes_container(&start.key) {
        return false;
    }
    let is_fresh = last_copy == LastCopy::Fresh;
    if last.has_pod(&start.pod) {
        return is_fresh || start.run == RunKind::First;
    }
    // A CronJob gets the same version only with its next run.
    if last.brings(&start.image) {
        return is_fresh || start.key.starts_with("CronJob/");
    }
    let own = workload::of_key(&start.key);
    is_fresh && last.changes().all(|(key, _)| workload::of_key(key) != own)
}
