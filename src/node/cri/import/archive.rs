//! Random access to the members of a tar file, plain or compressed.

use super::Error;
use super::bundle::BlobData;
use ruzstd::decoding::StreamingDecoder;
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tar::EntryType;

/// Max size of one member's headers, long names and PAX records included: `tar` reads them into memory.
const MAX_HEADER_BYTES: u64 = 1 << 20;

/// The first bytes of the rarer formats, each with the host's program that decompresses it.
const DECOMPRESSORS: [(&[u8], &str); 3] = [
    (b"\xfd7zXZ\0", "xz"),
    (b"BZh", "bzip2"),
    (b"\x04\x22\x4d\x18", "lz4"),
];

/// An open archive. Blobs taken out of it keep the file open.
#[derive(Debug)]
pub struct Archive {
    file: Arc<File>,
    members: BTreeMap<String, Member>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Member {
    File {
        offset: u64,
        size: u64,
    },
    /// To another member, by full name.
    Link(String),
}

impl Archive {
    /// Opens `path`. A compressed archive is first decompressed into an unlinked file in `scratch`. Blocks on the disk.
    pub fn open(path: &Path, scratch: &Path) -> Result<Self, Error> {
        let read_error = |source| Error::Read {
            path: path.to_owned(),
            source,
        };
        let file = File::open(path).map_err(read_error)?;
        let file = expanded(file, scratch).map_err(read_error)?;
        // `tar` has no error kinds of its own: whatever the OS did not report is a problem with the content.
        let members = scan(&file).map_err(|source| match source.raw_os_error() {
            None => Error::Malformed {
                path: path.to_owned(),
                problem: printable(source.to_string()),
            },
            Some(_) => read_error(source),
        })?;
        Ok(Self {
            file: Arc::new(file),
            members,
        })
    }

    /// The bytes of a regular member, links followed.
    pub fn get(&self, name: &str) -> Option<BlobData> {
        let mut name = clean(name);
        // The limit breaks link cycles.
        for _ in 0..8 {
            match self.members.get(&name)? {
                Member::File { offset, size } => {
                    return Some(BlobData::File {
                        file: Arc::clone(&self.file),
                        offset: *offset,
                        size: *size,
                    });
                }
                Member::Link(target) => name = target.clone(),
            }
        }
        None
    }
}

/// `tar` quotes the header that it cannot read, which in a file of another format is arbitrary bytes.
fn printable(problem: String) -> String {
    if problem.contains(|c: char| c.is_control() || c == char::REPLACEMENT_CHARACTER) {
        return "expected a tar file, plain or compressed with gzip, zstd, xz, bzip2 or lz4"
            .to_owned();
    }
    problem
}

/// The uncompressed archive: the file itself, or an unlinked copy.
fn expanded(file: File, scratch: &Path) -> io::Result<File> {
    let mut magic = [0; 6];
    let read = file.read_at(&mut magic, 0)?;
    let magic = &magic[..read];
    if let Some((_, program)) = DECOMPRESSORS
        .iter()
        .find(|(start, _)| magic.starts_with(start))
    {
        return decompress_with(program, file, scratch);
    }
    match magic {
        [0x1f, 0x8b, ..] => {
            let mut output = unnamed_file(scratch)?;
            io::copy(&mut flate2::read::MultiGzDecoder::new(&file), &mut output)?;
            Ok(output)
        }
        // A zstd frame, or a skippable frame as `pzstd` writes first.
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            let mut output = unnamed_file(scratch)?;
            decompress_zstd(BufReader::new(&file), &mut output)?;
            Ok(output)
        }
        _ => Ok(file),
    }
}

/// Runs a program that works like `gzip -dc`.
fn decompress_with(program: &str, input: File, scratch: &Path) -> io::Result<File> {
    let output = unnamed_file(scratch)?;
    let mut command = Command::new(program);
    command.arg("-dc").stdin(input).stdout(output.try_clone()?);
    let ended = command.output().map_err(|error| {
        io::Error::other(format!(
            "it is compressed with {program}, which cannot be run ({error}): install {program}, or decompress the archive"
        ))
    })?;
    if !ended.status.success() {
        let message = String::from_utf8_lossy(&ended.stderr);
        return Err(invalid(format!("{program} failed: {}", message.trim())));
    }
    Ok(output)
}

/// Decodes every frame; `StreamingDecoder` stops after one.
fn decompress_zstd(mut input: impl BufRead, output: &mut File) -> io::Result<()> {
    while !input.fill_buf()?.is_empty() {
        let skip = match StreamingDecoder::new(&mut input) {
            Ok(mut frame) => {
                io::copy(&mut frame, output)?;
                continue;
            }
            Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                length,
                ..
            })) => length,
            Err(error) => return Err(io::Error::other(error)),
        };
        io::copy(&mut input.by_ref().take(skip.into()), &mut io::sink())?;
    }
    Ok(())
}

fn unnamed_file(directory: &Path) -> io::Result<File> {
    static COUNTER: AtomicU64 = AtomicU64::new(0);
    let number = COUNTER.fetch_add(1, Ordering::Relaxed);
    let path = directory.join(format!(".expand-{}-{number}", std::process::id()));
    let file = File::options()
        .read(true)
        .write(true)
        .create_new(true)
        .open(&path)?;
    std::fs::remove_file(&path)?;
    Ok(file)
}

/// Indexes the members without reading their content.
fn scan(mut file: &File) -> io::Result<BTreeMap<String, Member>> {
    file.rewind()?;
    let end = file.metadata()?.len();
    let budget = Cell::new(MAX_HEADER_BYTES);
    let mut archive = tar::Archive::new(HeaderReader {
        file,
        budget: &budget,
    });
    let mut members = BTreeMap::new();
    for entry in archive.entries_with_seek()? {
        let entry = entry?;
        budget.set(MAX_HEADER_BYTES);
        let name = clean(&String::from_utf8_lossy(&entry.path_bytes()));
        let (offset, size) = (entry.raw_file_position(), entry.size());
        let kind = entry.header().entry_type();
        // Seeking past the end succeeds, so `tar` does not notice a truncated member.
        if !kind.is_gnu_sparse() && offset.saturating_add(size) > end {
            return Err(invalid(format!("member {name} is truncated")));
        }
        let link = entry.link_name_bytes().unwrap_or_default();
        let link = String::from_utf8_lossy(&link);
        let member = match kind {
            EntryType::Regular | EntryType::Continuous => Member::File { offset, size },
            EntryType::Link => Member::Link(clean(&link)),
            EntryType::Symlink => Member::Link(resolve(&name, &link)),
            _ => continue,
        };
        members.insert(name, member);
    }
    Ok(members)
}

/// Fails once `budget` bytes have been read. Seeking is free.
struct HeaderReader<'a> {
    file: &'a File,
    budget: &'a Cell<u64>,
}

impl Read for HeaderReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = self.budget.get();
        if left == 0 {
            return Err(invalid(format!(
                "a member's headers are larger than {MAX_HEADER_BYTES} bytes"
            )));
        }
        let count = self.file.take(left).read(buffer)?;
        self.budget.set(left - count as u64);
        Ok(count)
    }
}

impl Seek for HeaderReader<'_> {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.file.seek(position)
    }
}

/// Normalizes a path: `./a//b/` becomes `a/b`, and `..` is resolved without leaving the archive.
fn clean(name: &str) -> String {
    let mut parts: Vec<&str> = Vec::new();
    for part in name.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
            part => parts.push(part),
        }
    }
    parts.join("/")
}

fn resolve(from: &str, link: &str) -> String {
    match from.rsplit_once('/') {
        Some((folder, _)) if !link.starts_with('/') => clean(&format!("{folder}/{link}")),
        _ => clean(link),
    }
}

fn invalid(problem: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn names_and_links_stay_inside() {
        assert_eq!(clean("./a//b/"), "a/b");
        assert_eq!(clean("../../etc/x"), "etc/x");
        assert_eq!(resolve("a/layer.tar", "../b/layer.tar"), "b/layer.tar");
    }

    fn append(builder: &mut tar::Builder<Vec<u8>>, name: &str, header_size: u64, content: &[u8]) {
        let mut header = tar::Header::new_gnu();
        header.set_size(header_size);
        builder.append_data(&mut header, name, content).unwrap();
    }

    /// Members `first` (1,000 bytes) and `last`.
    fn sample() -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        append(&mut builder, "first", 1000, &[7; 1000]);
        append(&mut builder, "last", 3, b"end");
        builder.into_inner().unwrap()
    }

    fn open(name: &str, content: &[u8]) -> Result<Archive, Error> {
        let scratch = std::env::temp_dir();
        let path = scratch.join(format!("sampan-archive-{}-{name}", std::process::id()));
        std::fs::write(&path, content).unwrap();
        let archive = Archive::open(&path, &scratch);
        std::fs::remove_file(&path).unwrap();
        archive
    }

    fn assert_is_sample(archive: &Archive) {
        let content = |name| archive.get(name).unwrap().read_all(1000).unwrap();
        assert_eq!(content("first")[..], [7; 1000]);
        assert_eq!(content("last"), "end");
    }

    fn problem(result: Result<Archive, Error>) -> String {
        match result {
            Err(Error::Malformed { problem, .. }) => problem,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn every_zstd_frame_is_read() {
        use ruzstd::encoding::{CompressionLevel, compress_to_vec};
        let skippable = b"\x50\x2a\x4d\x18\x02\0\0\0ab";
        for prefix in [&b""[..], skippable] {
            let mut compressed = Vec::new();
            for chunk in sample().chunks(700) {
                compressed.extend_from_slice(prefix);
                compressed.extend(compress_to_vec(chunk, CompressionLevel::Fastest));
            }
            assert_is_sample(&open("frames.tar.zst", &compressed).unwrap());
            assert!(open("cut.tar.zst", &compressed[..compressed.len() - 6]).is_err());
        }
    }

    #[test]
    fn every_gzip_member_is_read() {
        let mut compressed = Vec::new();
        for chunk in sample().chunks(700) {
            let mut encoder = flate2::read::GzEncoder::new(chunk, flate2::Compression::fast());
            encoder.read_to_end(&mut compressed).unwrap();
        }
        assert_is_sample(&open("members.tar.gz", &compressed).unwrap());
    }

    #[test]
    fn the_hosts_programs_decompress_the_rarer_formats() {
        use std::io::Write as _;
        let scratch = std::env::temp_dir();
        let plain = || {
            let mut file = unnamed_file(&scratch).unwrap();
            file.write_all(&sample()).unwrap();
            file.rewind().unwrap();
            file
        };
        let compressed = Command::new("xz").arg("-0c").stdin(plain()).output();
        let compressed = compressed.unwrap().stdout;
        assert_is_sample(&open("whole.tar.xz", &compressed).unwrap());
        let cut = open("cut.tar.xz", &compressed[..40]).unwrap_err();
        assert!(sampan_util::chain(&cut).contains("xz failed: "), "{cut}");

        let missing = decompress_with("no-such-program", plain(), &scratch).unwrap_err();
        assert!(missing.to_string().contains("install no-such-program"));
    }

    #[test]
    fn the_bytes_of_another_format_are_not_quoted() {
        let problem = problem(open("other.7z", &b"7z\xbc\xaf\x27\x1c".repeat(200)));
        assert!(problem.starts_with("expected a tar file"), "{problem}");
    }

    #[test]
    fn pax_size_and_path_override_the_header() {
        let mut builder = tar::Builder::new(Vec::new());
        let records = [("size", &b"1000"[..]), ("path", &b"./first"[..])];
        builder.append_pax_extensions(records).unwrap();
        append(&mut builder, "short", 0, &[7; 1000]);
        append(&mut builder, "last", 3, b"end");
        assert_is_sample(&open("pax.tar", &builder.into_inner().unwrap()).unwrap());
    }

    #[test]
    fn a_wrong_size_is_an_error() {
        // The last one wraps around to the member's own header if added unchecked.
        for size in [100, 1 << 20, 1 << 62, u64::MAX - 511] {
            let mut builder = tar::Builder::new(Vec::new());
            append(&mut builder, "first", size, &[7; 1000]);
            let result = open("size.tar", &builder.into_inner().unwrap());
            assert!(
                matches!(result, Err(Error::Malformed { .. })),
                "{size}: {result:?}"
            );
        }
        assert_eq!(
            problem(open("cut.tar", &sample()[..900])),
            "member first is truncated"
        );
    }

    #[test]
    fn the_header_limit_applies_to_each_member() {
        let archive = |members: usize, length: usize| {
            let mut builder = tar::Builder::new(Vec::new());
            for _ in 0..members {
                append(&mut builder, &"n".repeat(length), 0, b"");
            }
            open("names.tar", &builder.into_inner().unwrap())
        };
        assert!(
            archive(3, 500_000)
                .unwrap()
                .get(&"n".repeat(500_000))
                .is_some()
        );
        assert!(problem(archive(1, 2 << 20)).contains("headers are larger than"));
    }
}
