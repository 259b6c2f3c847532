//! Brings back the built and imported images that the restored workloads use.

use std::path::Path;

use sampan_backup::Restore;
use sampan_config::Settings;
use sampan_data_dir::Scratch;
use sampan_message::{Untrusted, command};
use sampan_volumes_backup_core::images::UsedImage;
use sampan_volumes_backup_repository::images::saved::SavedImages;
use sampan_volumes_backup_repository::images::{IMPORTS_DIRECTORY, ImageError, ImageSnapshots};

use super::Remote;
use crate::print;

const NODES: &str = "/registry/core/nodes/";

/// What the owner is told of an image that is not restored by their own choice.
pub(crate) fn left_out(image: &UsedImage) -> String {
    format!(
        "image {} is left out of backups; after a restore, import or build it again",
        Untrusted::new(&image.name)
    )
}

/// The images of an unpacked backup.
pub(super) struct ImageRestore<'a> {
    remote: &'a Remote,
    /// With the names of the backup's nodes. A failure to read these must not prevent the rest of the restore.
    saved: anyhow::Result<(SavedImages, Vec<String>)>,
    /// The server that took the backup.
    taker: String,
}

/// Why images have not come back, one line for each.
#[derive(Default)]
#[must_use]
pub(super) struct MissingImages(Vec<String>);

impl<'a> ImageRestore<'a> {
    pub(super) fn stage(restore: &Restore, remote: &'a Remote) -> Self {
        let saved = SavedImages::read(&|is_wanted| restore.objects(is_wanted)).and_then(|saved| {
            let is_wanted = |key: &str| !saved.used.is_empty() && key.starts_with(NODES);
            let nodes = restore.objects(&is_wanted)?.into_iter();
            let names = nodes.map(|(key, _)| key[NODES.len()..].to_owned());
            Ok((saved, names.collect()))
        });
        Self {
            remote,
            saved,
            taker: restore.verified.manifest.server.clone(),
        }
    }

    /// Runs after the restore of the objects, before the server starts. A trial only reads the images.
    pub(super) fn run(self, settings: &Settings, data_dir: &Path, is_trial: bool) -> MissingImages {
        let settings = Settings {
            data_dir: data_dir.to_owned(),
            ..settings.clone()
        };
        let missing = self.bring_back(&settings, is_trial);
        MissingImages(missing.unwrap_or_else(|error| vec![format!("{error:#}")]))
    }

    fn bring_back(self, settings: &Settings, is_trial: bool) -> anyhow::Result<Vec<String>> {
        let (saved, nodes) = self.saved?;
        if saved.used.is_empty() {
            return Ok(Vec::new());
        }
        let node = sampan_data_dir::stored_node_name(settings).unwrap_or(self.taker);
        anyhow::ensure!(
            is_trial || saved.are_left_out || nodes.contains(&node),
            "server {node} runs no node, which imports need; --as-server chooses another"
        );

        let restic = &self.remote.restic;
        let password = &restic.repository.password;
        let snapshots = ImageSnapshots::new(restic, password, self.remote.images.clone());
        let scratch = Scratch::create(&settings.data_dir, "restore")?;
        let store = settings.agent_dir().join(IMPORTS_DIRECTORY);
        let mut missing = Vec::new();
        for image in &saved.used {
            let name = Untrusted::new(&image.name);
            print::warn(format_args!("reading image {name}"));
            let result = if is_trial {
                snapshots.verify(&image.version, &scratch.path)
            } else {
                snapshots.restore(&image.version, &scratch.path, &store)
            };
            match result {
                Ok(()) if is_trial => print::say(format_args!("image {name} can be restored")),
                Ok(()) => print::say(format_args!("restored image {name}")),
                Err(ImageError::NoSnapshot) if saved.are_left_out => print::say(left_out(image)),
                Err(error) => missing.push(format!(
                    "{name}, imported on server {}: {error}",
                    Untrusted::new(&image.version.node)
                )),
            }
        }
        Ok(missing)
    }
}

impl MissingImages {
    /// Fails unless there are none.
    pub(super) fn check(self) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.0.is_empty(),
            "the cluster is restored, but NOT these images that its apps use:\n  {}\nUnless a node still has them, those apps wait for `{}`, or for `{}`",
            self.0.join("\n  "),
            command!("sampan image import FILE"),
            command!("sampan compose up --build")
        );
        Ok(())
    }
}
