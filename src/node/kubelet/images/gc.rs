//! Image garbage collection: removes unused images when the disk fills up, when a standby image needs their space, and
//! when they expire; the least recently used first.
//!
//! *Spared* images are never removed: they are in use, pinned or from an archive. *Retained* images go only from a disk
//! above the high threshold, and last; those that an undo needs only before an eviction.
//! Upstream counterpart: `images/image_gc_manager`.

use super::Puller;
use super::protocol::{ImageQuery, QuerySubject};
use super::pull_records::PullRecord;
use super::sharing::{SharingError, UNPACKED_FACTOR, missing_bytes};
use super::usage::ImageUsage;
use crate::machine::Disk;
use crate::node::node_reference;
use crate::settings::ImageGc;
use crate::text;
use sampan_cri::Error;
use sampan_cri::runtime::v1::{
    Image, ImageFsInfoRequest, ListContainersRequest, ListImagesRequest, RemoveImageRequest,
};
use sampan_util::{Shutdown, task};
use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Interval between disk usage checks, which are cheap.
const DISK_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Interval between checks of which images are in use.
const LIST_INTERVAL: Duration = Duration::from_secs(300);
/// Interval between checks for expired images, and so the most running time that a power cut takes from their ages.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(3600);

#[derive(Debug, Clone, Copy)]
struct ImageRecord {
    first_seen: Instant,
    last_used: Option<Instant>,
    size: u64,
    is_retained: bool,
}

/// The images to remove, in order, to free `wanted` bytes or as many as possible.
fn choose(
    records: &HashMap<String, ImageRecord>,
    spared: &HashSet<String>,
    policy: &ImageGc,
    now: Instant,
    wanted: u64,
) -> Vec<String> {
    let mut candidates: Vec<(&String, &ImageRecord)> = records
        .iter()
        .filter(|(id, record)| {
            let is_old = now.duration_since(record.first_seen) >= policy.minimum_age;
            is_old && !spared.contains(*id)
        })
        .collect();
    candidates.sort_by_key(|(id, r)| (r.is_retained, r.last_used, r.first_seen, (*id).clone()));
    let mut left = wanted;
    let mut chosen = Vec::new();
    for (id, record) in candidates {
        if left == 0 {
            break;
        }
        left = left.saturating_sub(record.size);
        chosen.push(id.clone());
    }
    chosen
}

/// Above the high threshold, the bytes to free to reach the low threshold.
fn excess(disk: &Disk, policy: &ImageGc) -> Option<u64> {
    let (whole, free) = (disk.capacity_bytes, disk.available_bytes);
    // As upstream, a threshold of 100 turns the collection off.
    if whole == 0 || policy.high_percent >= 100 {
        return None;
    }
    let used_percent = 100 - free.min(whole) * 100 / whole;
    let target = whole / 100 * (100 - u64::from(policy.low_percent));
    (used_percent >= u64::from(policy.high_percent)).then(|| target.saturating_sub(free).max(1))
}

/// What the collection shares with pulls and evictions.
pub(super) struct GcState {
    /// Locked for the whole of a collection.
    known: tokio::sync::Mutex<ImageRecords>,
    usage: parking_lot::Mutex<ImageUsage>,
    /// An image has arrived, or has replaced another.
    changed: Notify,
    /// Where the runtime stores images, once it has said so.
    image_fs: OnceLock<PathBuf>,
}

impl GcState {
    pub(super) fn load(agent_dir: &Path) -> Self {
        Self {
            known: Default::default(),
            usage: ImageUsage::load(agent_dir).into(),
            changed: Notify::new(),
            image_fs: OnceLock::new(),
        }
    }

    /// Records a pull of the image, or the start of a container.
    pub(super) fn record_use(&self, id: &str, container: Option<String>) {
        let mut usage = self.usage.lock();
        let is_new = usage.touch(id);
        let is_update = container.is_some_and(|container| usage.record_run(id, container));
        if is_new || is_update {
            self.changed.notify_one();
        }
    }
}

#[derive(Default)]
struct ImageRecords {
    records: HashMap<String, ImageRecord>,
    spared: HashSet<String>,
    listed_at: Option<Instant>,
    /// Set after a `FreeDiskSpaceFailed` event, so that it is recorded once.
    complained: bool,
    /// The usage as it was last written.
    saved: ImageUsage,
}

impl Puller {
    pub(crate) async fn collect_garbage(self, shutdown: Shutdown) {
        tokio::select! {
            () = self.watch_disk() => {}
            () = self.watch_ages() => {}
            () = shutdown.wait() => {}
        }
        self.save_usage(&mut ImageUsage::default()).await;
    }

    /// A path on the file system of the images, which may be another disk than that of the data directory.
    pub(crate) async fn image_fs(&self) -> &Path {
        const TIMEOUT: Duration = Duration::from_secs(10);
        if self.gc.image_fs.get().is_none()
            && let Ok(Ok(reply)) =
                tokio::time::timeout(TIMEOUT, self.images.image_fs_info(ImageFsInfoRequest {}))
                    .await
            && let Some(first) = reply
                .image_filesystems
                .into_iter()
                .find_map(|usage| usage.fs_id)
        {
            self.gc.image_fs.get_or_init(|| first.mountpoint.into());
        }
        self.gc.image_fs.get().unwrap_or(&self.settings.agent_dir)
    }

    /// The size and free space of that file system. The runtime creates its directory only with the first image.
    pub(super) fn image_disk(&self) -> Disk {
        let mut paths = self
            .gc
            .image_fs
            .get()
            .into_iter()
            .chain([&self.settings.agent_dir]);
        paths
            .find_map(|path| Disk::read(path).ok())
            .unwrap_or_default()
    }

    /// Also counts the running time, in polls.
    async fn watch_disk(&self) {
        let mut next_poll = Instant::now() + DISK_POLL_INTERVAL;
        loop {
            if let Err(error) = self.check_disk(&mut *self.gc.known.lock().await).await {
                tracing::debug!(%error, "image garbage collection failed");
            }
            tokio::select! {
                () = tokio::time::sleep_until(next_poll) => {
                    next_poll = Instant::now() + DISK_POLL_INTERVAL;
                    self.gc.usage.lock().advance(DISK_POLL_INTERVAL);
                }
                () = self.gc.changed.notified() => {
                    let mut known = self.gc.known.lock().await;
                    known.listed_at = None;
                    self.save_usage(&mut known.saved).await;
                }
            }
        }
    }

    async fn watch_ages(&self) {
        let Some(maximum_age) = self.settings.image_gc.maximum_age else {
            return std::future::pending().await;
        };
        // A node that runs only for minutes at a time gets its check too.
        let mut max_delay = LIST_INTERVAL;
        loop {
            tokio::time::sleep(maximum_age.clamp(Duration::from_secs(5), max_delay)).await;
            max_delay = EXPIRY_INTERVAL;

            let mut known = self.gc.known.lock().await;
            if let Err(error) = self.expire(&mut known, maximum_age).await {
                tracing::warn!(%error, "cannot tell which images must stay, so none expires");
            }
            self.save_usage(&mut known.saved).await;
        }
    }

    /// Writes the usage if it differs from `saved`.
    async fn save_usage(&self, saved: &mut ImageUsage) {
        let usage = self.gc.usage.lock().clone();
        if usage == *saved {
            return;
        }
        let agent_dir = self.settings.agent_dir.clone();
        match task::spawn_blocking(move || usage.save(&agent_dir).map(|()| usage)).await {
            Ok(Ok(usage)) => *saved = usage,
            Ok(Err(error)) => tracing::warn!(%error, "failed to save the ages of unused images"),
            Err(_) => {}
        }
    }

    async fn check_disk(&self, known: &mut ImageRecords) -> Result<(), Error> {
        let policy = &self.settings.image_gc;
        self.image_fs().await;
        let disk = self.image_disk();
        let excess = excess(&disk, policy);
        let is_due = known
            .listed_at
            .is_none_or(|at| at.elapsed() >= LIST_INTERVAL);
        if excess.is_none() && !is_due {
            return Ok(());
        }
        self.list(known).await?;
        let Some(wanted) = excess else {
            known.complained = false;
            return Ok(());
        };

        self.spare_for_undo(known);
        // This decides only the order, so a filling disk does not depend on a server.
        if self.unused(known, u64::MAX).len() > 1 && self.find_dispensable(known).await.is_err() {
            self.list(known).await?;
        }
        self.spare_for_undo(known);

        let mut freed = 0;
        for id in self.unused(known, wanted) {
            // The sizes are those of compressed layers, so the other images may have freed enough.
            if known.records[&id].is_retained && self.missing_for(0) == 0 {
                return Ok(());
            }
            freed += self.remove(known, &id, "the disk is filling up").await;
        }
        if freed < wanted && !std::mem::replace(&mut known.complained, true) {
            self.complain(&disk, freed);
        }
        Ok(())
    }

    /// Lasts until the next listing. A registry may have dropped the version before an update.
    fn spare_for_undo(&self, known: &mut ImageRecords) {
        known.spared.extend(self.gc.usage.lock().needed_for_undo());
    }

    async fn expire(
        &self,
        known: &mut ImageRecords,
        maximum_age: Duration,
    ) -> Result<(), SharingError> {
        // The first poll after a use counts in full.
        let is_expired =
            |id: &String| self.gc.usage.lock().unused_for(id) >= maximum_age + DISK_POLL_INTERVAL;
        self.list(known).await?;
        if !self.unused(known, u64::MAX).iter().any(is_expired) {
            return Ok(());
        }
        for id in self.find_dispensable(known).await? {
            if is_expired(&id) {
                self.remove(known, &id, "it has expired").await;
            }
        }
        Ok(())
    }

    /// What must be freed for `bytes` to fit below the low threshold. Images share layers, so only the disk can tell.
    fn missing_for(&self, bytes: u64) -> u64 {
        let low = self.settings.image_gc.low_percent;
        let disk = self.image_disk();
        if disk.capacity_bytes == 0 {
            return 0;
        }
        missing_bytes(&self.settings, &disk, bytes, low)
    }

    /// Removes images until `bytes` fit below the low threshold; none if all of them could not achieve that.
    pub(super) async fn free_for_standby(&self, bytes: u64) -> Result<(), SharingError> {
        let missing = || self.missing_for(bytes);
        if missing() == 0 {
            return Ok(());
        }

        let mut known = self.gc.known.lock().await;
        let ids = self.find_dispensable(&mut known).await?;
        let size: u64 = ids.iter().map(|id| known.records[id].size).sum();
        if size.saturating_mul(UNPACKED_FACTOR) < missing() {
            return Ok(());
        }
        for id in ids {
            if missing() > 0 {
                self.remove(&mut known, &id, "a standby image needs the space")
                    .await;
            }
        }
        Ok(())
    }

    /// Marks the retained images as a server lists them, and returns the other unused ones in the order of removal.
    async fn find_dispensable(
        &self,
        known: &mut ImageRecords,
    ) -> Result<Vec<String>, SharingError> {
        // A metered node pays for the query and for each image that it needs again, so its owner must opt in.
        if self.settings.is_metered() && self.settings.image_gc.maximum_age.is_none() {
            return Ok(Vec::new());
        }
        let query = ImageQuery {
            namespace: String::new(),
            pod: String::new(),
            image: String::new(),
            subject: QuerySubject::RetainedImages,
        };
        let cluster = self.query(query).await?;

        let images = self.list(known).await?;
        let retained = self.gc.usage.lock().retained(&images, &cluster);
        for image in &images {
            let is_retained = retained.contains(&image.id)
                || is_imported(image, self.records.get(&image.id).as_ref());
            if let Some(record) = known.records.get_mut(&image.id) {
                record.is_retained = is_retained;
            }
            // So the server is not asked about it again for a whole maximum age.
            if is_retained {
                self.gc.usage.lock().touch(&image.id);
            }
        }

        let mut ids = self.unused(known, u64::MAX);
        ids.retain(|id| !known.records[id].is_retained);
        Ok(ids)
    }

    /// Removes all eligible images, for a node under disk pressure; returns their size.
    pub(crate) async fn remove_unused(&self) -> u64 {
        self.discard_suspended_downloads().await;
        let mut known = self.gc.known.lock().await;
        if let Err(error) = self.list(&mut known).await {
            tracing::warn!(%error, "failed to list images to reclaim");
            return 0;
        }
        self.free(&mut known, u64::MAX).await
    }

    fn unused(&self, known: &ImageRecords, wanted: u64) -> Vec<String> {
        let policy = &self.settings.image_gc;
        choose(
            &known.records,
            &known.spared,
            policy,
            Instant::now(),
            wanted,
        )
    }

    async fn free(&self, known: &mut ImageRecords, wanted: u64) -> u64 {
        let mut freed = 0;
        for id in self.unused(known, wanted) {
            freed += self.remove(known, &id, "the disk is filling up").await;
        }
        freed
    }

    /// Returns the image's size, or 0 after a failure.
    async fn remove(&self, known: &mut ImageRecords, id: &str, reason: &str) -> u64 {
        tracing::info!(image = %id, reason, "removing an unused image");
        let image = Some(super::spec(id));
        if let Err(error) = self.images.remove_image(RemoveImageRequest { image }).await {
            let error = text::grpc(&error);
            tracing::warn!(image = %id, %error, "failed to remove an image");
            return 0;
        }
        self.records.remove(id);
        known.records.remove(id).map_or(0, |record| record.size)
    }

    fn complain(&self, disk: &Disk, freed: u64) {
        let used = 100 - disk.available_bytes * 100 / disk.capacity_bytes.max(1);
        let message = format!(
            "Insufficient free disk space on the node's image filesystem ({used}% of {:.1} GiB used). \
             Failed to free sufficient space by deleting unused images (freed {freed} bytes). \
             Investigate disk usage, as it could be used by active images, logs, volumes, or other data.",
            disk.capacity_bytes as f64 / f64::from(1 << 30)
        );
        let about = node_reference(&self.settings.node_name);
        self.recorder
            .record(about, true, "FreeDiskSpaceFailed", message);
    }

    /// Refreshes the records of which images exist and which are in use.
    async fn list(&self, known: &mut ImageRecords) -> Result<Vec<Image>, Error> {
        let images = self.images.list_images(ListImagesRequest::default());
        let containers = self
            .runtime
            .list_containers(ListContainersRequest::default());
        let (images, containers) = tokio::try_join!(images, containers)?;
        let used: HashSet<&str> = containers
            .containers
            .iter()
            .flat_map(|c| {
                let named = c.image.as_ref().map(|i| i.image.as_str());
                [Some(c.image_ref.as_str()), Some(c.image_id.as_str()), named]
            })
            .flatten()
            .filter(|name| !name.is_empty())
            .collect();
        let now = Instant::now();
        known.listed_at = Some(now);
        known
            .records
            .retain(|id, _| images.images.iter().any(|i| i.id == *id));
        known.spared.clear();
        let imported = self.imported.borrow().clone();
        for image in &images.images {
            let record = known
                .records
                .entry(image.id.clone())
                .or_insert(ImageRecord {
                    first_seen: now,
                    last_used: None,
                    size: image.size,
                    is_retained: false,
                });
            if names(image).any(|name| used.contains(name)) {
                record.last_used = Some(now);
                known.spared.insert(image.id.clone());
            }
            let pause = self.settings.pause_image.as_deref();
            let is_pause = names(image).any(|name| Some(name) == pause);
            if is_pause || is_spared(image, imported.as_ref()) {
                known.spared.insert(image.id.clone());
            }
        }

        let mut usage = self.gc.usage.lock();
        usage.sync(&images.images);
        for id in &known.spared {
            // Until the archives are read, all images are spared.
            if imported.is_some() {
                usage.touch(id);
            }
        }
        Ok(images.images)
    }
}

/// Whether no registry need have the image: it has the name of an import, or this kubelet did not fetch it.
fn is_imported(image: &Image, record: Option<&PullRecord>) -> bool {
    record.is_none_or(|record| names(image).any(|name| record.imported_as.contains(name)))
}

pub(super) fn names(image: &Image) -> impl Iterator<Item = &str> {
    let all = image.repo_tags.iter().chain(&image.repo_digests);
    all.chain([&image.id]).map(String::as_str)
}

/// Exempts pinned, built-in and imported images, and all images until the import has finished.
fn is_spared(image: &Image, imported: Option<&BTreeSet<String>>) -> bool {
    let is_ours = |name: &str| name.starts_with("sampan.io/");
    image.pinned
        || names(image).any(is_ours)
        || imported.is_none_or(|imported| names(image).any(|name| imported.contains(name)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const POLICY: ImageGc = ImageGc {
        high_percent: 85,
        low_percent: 80,
        minimum_age: Duration::from_secs(120),
        maximum_age: None,
    };

    #[test]
    fn the_longest_unused_go_first_and_no_more_than_needed() {
        let now = Instant::now() + Duration::from_secs(1000);
        let ago = |seconds: u64| now.checked_sub(Duration::from_secs(seconds)).unwrap();
        let record = |seen: u64, used: Option<u64>| ImageRecord {
            first_seen: ago(seen),
            last_used: used.map(ago),
            size: 10,
            is_retained: false,
        };
        let mut records: HashMap<String, ImageRecord> = [
            ("never".to_owned(), record(500, None)),
            ("long-ago".to_owned(), record(600, Some(400))),
            ("lately".to_owned(), record(600, Some(200))),
            ("young".to_owned(), record(60, None)),
            ("spared".to_owned(), record(900, None)),
        ]
        .into();
        let spared = HashSet::from(["spared".to_owned()]);
        let chosen = |wanted| choose(&records, &spared, &POLICY, now, wanted);
        assert_eq!(chosen(5), ["never"]);
        assert_eq!(chosen(11), ["never", "long-ago"]);
        assert_eq!(chosen(1000), ["never", "long-ago", "lately"]);
        assert!(chosen(0).is_empty());

        records.get_mut("never").unwrap().is_retained = true;
        assert_eq!(
            choose(&records, &spared, &POLICY, now, 1000),
            ["long-ago", "lately", "never"]
        );
    }

    #[test]
    fn an_import_is_retained_until_another_takes_its_name() {
        let named = Image {
            repo_tags: vec!["r.test/a:1".to_owned()],
            ..Image::default()
        };
        let mut record = PullRecord::default();
        assert!(is_imported(&named, None));
        assert!(!is_imported(&named, Some(&record)));
        record.imported_as.insert("r.test/a:1".to_owned());
        assert!(is_imported(&named, Some(&record)));
        assert!(!is_imported(&Image::default(), Some(&record)));
    }

    #[test]
    fn collection_begins_above_the_upper_threshold_and_aims_at_the_lower() {
        let disk = |free| Disk {
            capacity_bytes: 1000,
            available_bytes: free,
            ..Disk::default()
        };
        assert_eq!(excess(&disk(160), &POLICY), None);
        assert_eq!(excess(&disk(150), &POLICY), Some(50));
        assert_eq!(excess(&disk(0), &POLICY), Some(200));
        assert_eq!(excess(&Disk::default(), &POLICY), None);
        let off = ImageGc {
            high_percent: 100,
            ..POLICY
        };
        assert_eq!(excess(&disk(0), &off), None);
    }

    #[test]
    fn imported_pinned_and_own_images_are_spared() {
        let image = |tag: &str| Image {
            id: "sha256:1".into(),
            repo_tags: vec![tag.to_owned()],
            ..Image::default()
        };
        let imported = BTreeSet::from(["r.test/a:1".to_owned()]);
        assert!(is_spared(&image("r.test/a:1"), Some(&imported)));
        assert!(!is_spared(&image("r.test/b:1"), Some(&imported)));
        assert!(is_spared(&image("r.test/b:1"), None));
        assert!(is_spared(&image("sampan.io/pause:1"), Some(&imported)));
        let pinned = Image {
            pinned: true,
            ..image("r.test/b:1")
        };
        assert!(is_spared(&pinned, Some(&imported)));
    }
}
