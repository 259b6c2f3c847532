//! Read access to an image's files, without running anything of it.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use rustix::io::Errno;
use rustix::mount::{UnmountFlags, unmount};

use super::{Error, fd_path};
use crate::images::volumes::view_key;
use crate::pod;
use crate::runtime::info;
use crate::start::StartSequence;
use crate::volumes::{self, mount};

/// A lookup of `..` fails if anything on the machine is renamed or mounted meanwhile.
const MAX_LOOKUP_RETRIES: u32 = 32;

/// The root directory of an image.
pub(crate) struct ImageRoot(pub(crate) File);

impl ImageRoot {
    /// Looks up a path as the container would, so no symlink leads out of the image.
    pub(crate) fn find(&self, path: &str) -> io::Result<Option<File>> {
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        let mut retries = 0;
        loop {
            match openat2(&self.0, path, flags, Mode::empty(), resolve) {
                Err(Errno::AGAIN) if retries < MAX_LOOKUP_RETRIES => retries += 1,
                Err(Errno::NOENT | Errno::NOTDIR) => return Ok(None),
                opened => return Ok(Some(opened?.into())),
            }
        }
    }

    /// The text of a file of up to 1 MiB; empty if the image lacks it.
    pub(super) fn read(&self, file: &'static str) -> Result<String, Error> {
        let failed = |error| Error::Read { file, error };
        let Some(found) = self.find(file).map_err(failed)? else {
            return Ok(String::new());
        };
        let bytes = sampan_util::file::read_bytes(&fd_path(&found)).map_err(failed)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

/// Mounts the image for the time of the blocking `work`.
///
/// It is mounted like an image volume, so what an interruption leaves behind is released with the Pod.
pub(crate) async fn with_mounted<T: Send + 'static>(
    start: &StartSequence,
    container: &str,
    image_id: &str,
    work: impl FnOnce(&ImageRoot) -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    // No volume has a dot in its name.
    let name = format!("{container}.image");
    let key = view_key(pod::uid(&start.pod), &name);
    let path = start.dirs.volume(volumes::IMAGE, &name);
    let cleared = start
        .disk
        .run(move || clear_mount_point(&path).map(|()| path));
    let path = cleared.await.ok_or(Error::Stopping)??;

    let runtime = &start.context.image_volumes;
    let snapshotter = info::snapshotter(&runtime.images).await?;
    let top = runtime
        .images
        .top_layer(image_id)
        .await?
        .ok_or(Error::NoLayers)?;
    runtime.containerd.remove_view(&snapshotter, &key).await?;
    let layers = runtime
        .containerd
        .make_view(&snapshotter, &key, &top)
        .await?;

    let done = start.disk.run(move || {
        let root = mount::layers(&path, &layers)
            .and_then(|()| File::open(&path))
            .map_err(volumes::Error::file("cannot mount the image on", &path))?;
        let result = work(&ImageRoot(root));
        clear_mount_point(&path)?;
        result
    });
    let result = done.await;
    runtime.containerd.remove_view(&snapshotter, &key).await?;
    result.ok_or(Error::Stopping)?
}

/// Ensures that `path` is a directory on which nothing is mounted.
fn clear_mount_point(path: &Path) -> Result<(), volumes::Error> {
    volumes::make_dir(path, 0o700)?;
    match unmount(path, UnmountFlags::DETACH) {
        Ok(()) | Err(Errno::INVAL) => Ok(()),
        Err(error) => Err(volumes::Error::file("cannot unmount", path)(error.into())),
    }
}
