//! Checks the type of a hostPath volume, and creates the path for the `OrCreate` types.

use super::Error;
use sampan_reasons::kubelet::HOST_PATH_TYPE;
use std::fs::{self, FileType};
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

pub(super) fn check(path: &Path, kind: &str) -> Result<(), Error> {
    require_disk(path)?;
    match kind {
        "" => Ok(()),
        "DirectoryOrCreate" => {
            if !exists(path)? {
                super::make_dir(path, 0o755)?;
            }
            demand(path, "directory", FileType::is_dir)
        }
        "FileOrCreate" => {
            if !exists(path)? {
                // Never truncated: another Pod may have created it just now.
                let created = fs::File::options().append(true).create(true).open(path);
                created.map_err(Error::file("cannot create", path))?;
            }
            demand(path, "file", FileType::is_file)
        }
        "Directory" => demand(path, "directory", FileType::is_dir),
        "File" => demand(path, "file", FileType::is_file),
        "Socket" => demand(path, "socket file", FileTypeExt::is_socket),
        "CharDevice" => demand(path, "character device", FileTypeExt::is_char_device),
        "BlockDevice" => demand(path, "block device", FileTypeExt::is_block_device),
        other => Err(Error::Source(format!("{other} is an invalid volume type"))),
    }
}

fn exists(path: &Path) -> Result<bool, Error> {
    path.try_exists().map_err(Error::file("cannot read", path))
}

pub(super) fn require_disk(path: &Path) -> Result<(), Error> {
    sampan_util::fstab::check_volume(path).map_err(|error| Error::Source(error.to_string()))
}

fn demand(path: &Path, what: &str, is: impl Fn(&FileType) -> bool) -> Result<(), Error> {
    let kind = fs::metadata(path).map(|m| m.file_type());
    if kind.is_ok_and(|kind| is(&kind)) {
        return Ok(());
    }
    Err(Error::Source(
        HOST_PATH_TYPE.format([&path.display(), &what]),
    ))
}
