//! The mount table, from `/proc/self/mountinfo`.
//!
//! Paths are bytes, and any program may mount anywhere, so the file need not be UTF-8. Malformed lines are skipped.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;

use crate::disk;

pub const PATH: &str = "/proc/self/mountinfo";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountInfo {
    /// The directory of the file system that is mounted, or a name such as `net:[4026531840]`.
    pub root: PathBuf,
    pub mount_point: PathBuf,
    /// Whether mounts below it propagate to its peers.
    pub is_shared: bool,
    pub fs_type: String,
    pub super_options: String,
}

impl MountInfo {
    /// Whether the source of this bind mount has been deleted.
    pub fn is_deleted(&self) -> bool {
        self.root.as_os_str().as_bytes().ends_with(b"//deleted")
    }
}

/// The mounts of this process's mount namespace, in the kernel's order. Every error names the file.
pub fn read() -> io::Result<Vec<MountInfo>> {
    let content =
        std::fs::read(PATH).map_err(|cause| disk::Error::unreadable(PATH.as_ref(), cause))?;
    Ok(parse_whole(&content)?)
}

/// Callers delete what has no mount below it, so a table that is empty or cut off must not pass for a short one.
fn parse_whole(content: &[u8]) -> Result<Vec<MountInfo>, disk::Error> {
    if !content.ends_with(b"\n") {
        return Err(disk::Error::damaged(
            PATH.as_ref(),
            "it is empty or cut off",
        ));
    }
    Ok(parse(content))
}

pub fn parse(content: &[u8]) -> Vec<MountInfo> {
    let lines = content.split(|byte| *byte == b'\n');
    lines.filter_map(parse_line).collect()
}

fn parse_line(line: &[u8]) -> Option<MountInfo> {
    let text = |field: &[u8]| String::from_utf8_lossy(field).into_owned();
    let mut fields = line.split(|byte| *byte == b' ');
    let root = unescape(fields.nth(3)?);
    let mount_point = unescape(fields.next()?);
    let mut is_shared = false;
    for field in fields.by_ref().take_while(|field| *field != b"-") {
        is_shared |= field.starts_with(b"shared:");
    }
    Some(MountInfo {
        root,
        mount_point,
        is_shared,
        fs_type: text(fields.next()?),
        super_options: text(fields.nth(1)?),
    })
}

/// The kernel writes space, tab, newline and backslash as `\` and three octal digits.
fn unescape(mut field: &[u8]) -> PathBuf {
    let mut bytes = Vec::with_capacity(field.len());
    loop {
        let (byte, rest) = match field {
            [
                b'\\',
                a @ b'0'..=b'3',
                b @ b'0'..=b'7',
                c @ b'0'..=b'7',
                rest @ ..,
            ] => ((a - b'0') * 64 + (b - b'0') * 8 + (c - b'0'), rest),
            [byte, rest @ ..] => (*byte, rest),
            [] => return OsString::from_vec(bytes).into(),
        };
        bytes.push(byte);
        field = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_read_and_paths_unescaped() {
        let mounts = parse(
            b"36 35 98:0 /a /mnt/a\\040b\\134\\9 rw master:1 shared:7 - ext3 /dev/root rw,x\n\
              37 35 98:0 /y//deleted /x rw - tmpfs  rw\n",
        );
        let expected = MountInfo {
            root: "/a".into(),
            mount_point: "/mnt/a b\\\\9".into(),
            is_shared: true,
            fs_type: "ext3".into(),
            super_options: "rw,x".into(),
        };
        assert_eq!(mounts[0], expected);
        assert!(!mounts[0].is_deleted());
        assert!(mounts[1].is_deleted() && !mounts[1].is_shared);
    }

    #[test]
    fn a_bad_line_or_byte_does_not_hide_other_mounts() {
        let mounts = parse(
            b"nonsense\n1 0 8:1 / /media/\xe9 rw - vfat /dev/sda1 rw\n2 0 0:1 / /b rw - tmpfs t rw\n",
        );
        let points = mounts.iter().map(|m| m.mount_point.as_os_str().as_bytes());
        assert_eq!(points.collect::<Vec<_>>(), [&b"/media/\xe9"[..], b"/b"]);
    }

    #[test]
    fn a_table_that_is_empty_or_cut_off_is_an_error() {
        let line = b"2 0 0:1 / /b rw - tmpfs t rw\n";
        assert!(parse_whole(line).is_ok_and(|mounts| mounts.len() == 1));
        for cut in 0..line.len() {
            assert!(parse_whole(&line[..cut]).is_err_and(|error| error.to_string().contains(PATH)));
        }
    }
}
