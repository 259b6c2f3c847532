//! The content of a snapshot of a project's files.
//!
//! In format 1, `chunks/` has the encrypted content of the files, and `index/` that of an [`Index`]. `index/ids` lists the
//! chunks of the latter.

use std::io;
use std::path::{Path, PathBuf};

use k8s_openapi::ByteString;
use ring::digest::{Context, SHA256};
use sampan_pki::certificate::hex;
use sampan_util::disk;
use sampan_volumes_backup_core::project_files::{FileKind, ProjectFiles, is_below};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::chunks::{ChunkCipher, read_plain_file};

pub const CHUNKS: &str = "chunks";
pub const INDEX: &str = "index";
const IDS: &str = "ids";
/// Bounds an index at 256 MiB.
const MAX_IDS_BYTES: u64 = 64 * 32;
const FORMAT: u64 = 1;

/// What a snapshot holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Index {
    /// The [`digest`] of the record that `up` had written last.
    pub record: String,
    /// The content of each file is the IDs of its chunks.
    pub files: ProjectFiles,
}

#[derive(Serialize, Deserialize)]
struct StoredIndex {
    format: u64,
    record: String,
    files: ProjectFiles,
    /// For each entry of `files`.
    contents: Vec<ByteString>,
}

/// Differs for any two records.
pub fn digest(record: &ProjectFiles) -> String {
    let mut context = Context::new(&SHA256);
    context.update(json!(record).to_string().as_bytes());
    for entry in &record.entries {
        context.update(&(entry.content.len() as u64).to_be_bytes());
        context.update(&entry.content);
    }
    hex(context.finish().as_ref())
}

impl Index {
    /// Returns a name that only an equal index has. With a `stage`, it also stores the index there.
    pub fn seal(&self, cipher: &ChunkCipher, stage: Option<&Path>) -> io::Result<String> {
        let entries = self.files.entries.iter();
        let text = serde_json::to_vec(&StoredIndex {
            format: FORMAT,
            record: self.record.clone(),
            files: self.files.clone(),
            contents: Vec::from_iter(entries.map(|entry| ByteString(entry.content.clone()))),
        })?;
        let directory = stage.map(|stage| stage.join(INDEX));
        let (ids, _) = cipher.split(&text[..], directory.as_deref())?;
        if let Some(directory) = directory {
            disk::write_volatile(&directory.join(IDS), disk::PRIVATE, &ids[..])?;
        }
        Ok(hex(&ring::digest::digest(&SHA256, &ids).as_ref()[..16]))
    }

    /// Reads the index of a downloaded snapshot.
    pub fn open(cipher: &ChunkCipher, download: &Path) -> anyhow::Result<Self> {
        let directory = download.join(INDEX);
        let ids = read_plain_file(&directory.join(IDS), MAX_IDS_BYTES)?;
        let mut text = Vec::new();
        cipher.join(&ids, &directory, &mut text)?;

        let name = "the snapshot of the project's files";
        let stored: StoredIndex = disk::parse_record(name, &String::from_utf8(text)?, FORMAT)?;
        let mut files = stored.files;
        anyhow::ensure!(
            files.entries.len() == stored.contents.len() && files.stray_path().is_none(),
            "{name} is damaged"
        );
        for (entry, content) in files.entries.iter_mut().zip(stored.contents) {
            entry.content = content.0;
        }
        Ok(Self {
            record: stored.record,
            files,
        })
    }

    /// Puts the files into the directory that the record names, which the owner may have moved since.
    pub fn relocate(&mut self, record: &ProjectFiles) {
        let files = &mut self.files;
        for paths in [&mut files.sources, &mut files.skipped] {
            let relative = paths
                .iter()
                .filter_map(|path| path.strip_prefix(&files.directory).ok());
            *paths = Vec::from_iter(relative.map(|path| record.directory.join(path)));
        }
        files.directory.clone_from(&record.directory);
        files.real_directory.clone_from(&record.real_directory);
        files.mount_point.clone_from(&record.mount_point);
    }
}

/// Only these of the sources, with their parents and with what their links lead to.
pub fn select(files: &ProjectFiles, sources: &[PathBuf]) -> ProjectFiles {
    let leads_to_source = |path: &Path| sources.iter().any(|source| source.starts_with(path));
    let follows_link = files.entries.iter().any(|entry| {
        entry.kind == FileKind::Link && leads_to_source(&files.directory.join(&entry.path))
    });
    let mut selected = files.clone();
    selected.entries.retain(|entry| {
        let path = files.directory.join(&entry.path);
        is_below(&path, sources)
            || leads_to_source(&path)
            || (follows_link && !is_below(&path, &files.sources))
    });
    selected.sources = sources.to_vec();
    selected
}

/// Whether the source is more than empty directories, which a mount creates in the place of a lost one.
pub fn has_content(files: &ProjectFiles, source: &Path) -> bool {
    files.entries.iter().any(|entry| {
        let path = files.directory.join(&entry.path);
        entry.kind != FileKind::Directory && (path.starts_with(source) || source.starts_with(path))
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;

    use sampan_data_dir::Scratch;
    use sampan_volumes_backup_core::project_files::ProjectFile;

    use super::*;

    const CONTENT: &[u8] = b"PASSWORD=x";
    /// Each file of a snapshot in format 1, by its path.
    const FORMAT_1: &str = include_str!("format-1.json");

    fn index(cipher: &ChunkCipher, chunks: Option<&Path>) -> Index {
        let entry = ProjectFile {
            path: ".env".into(),
            kind: FileKind::File,
            uid: 1000,
            gid: 100,
            mode: 0o600,
            content: cipher.split(CONTENT, chunks).unwrap().0,
        };
        Index {
            record: "digest".to_owned(),
            files: ProjectFiles {
                directory: "/srv/wiki".into(),
                sources: vec!["/srv/wiki/.env".into()],
                entries: vec![entry],
                ..ProjectFiles::default()
            },
        }
    }

    fn stage() -> Scratch {
        let scratch = Scratch::create(&std::env::temp_dir(), "sampan-archive").unwrap();
        for name in [CHUNKS, INDEX] {
            fs::create_dir(scratch.path.join(name)).unwrap();
        }
        scratch
    }

    type StoredFiles = std::collections::BTreeMap<PathBuf, ByteString>;

    #[test]
    fn equal_files_are_always_stored_as_the_same_bytes() {
        let (stage, cipher) = (stage(), ChunkCipher::new("test-only-key"));
        let index = index(&cipher, Some(&stage.path.join(CHUNKS)));
        index.seal(&cipher, Some(&stage.path)).unwrap();

        let mut stored = StoredFiles::new();
        for name in [CHUNKS, INDEX] {
            for path in disk::list(&stage.path.join(name)).unwrap().unwrap() {
                let content = fs::read(&path).unwrap();
                assert!(!content.windows(CONTENT.len()).any(|part| part == CONTENT));
                let relative = path.strip_prefix(&stage.path).unwrap();
                stored.insert(relative.to_owned(), ByteString(content));
            }
        }
        assert_eq!(format!("{:#}\n", json!(stored)), FORMAT_1);
    }

    #[test]
    fn format_1_opens_only_with_its_key_and_only_whole() {
        let (download, cipher) = (stage(), ChunkCipher::new("test-only-key"));
        for (path, content) in serde_json::from_str::<StoredFiles>(FORMAT_1).unwrap() {
            fs::write(download.path.join(path), content.0).unwrap();
        }
        Index::open(&ChunkCipher::new("another"), &download.path).unwrap_err();
        let opened = Index::open(&cipher, &download.path).unwrap();
        assert_eq!(opened, index(&cipher, None));

        let (ids, chunks) = (&opened.files.entries[0].content, download.path.join(CHUNKS));
        let mut content = Vec::new();
        cipher.join(ids, &chunks, &mut content).unwrap();
        assert_eq!(content, CONTENT);
        fs::write(chunks.join(hex(ids)), [0; 26]).unwrap();
        cipher.join(ids, &chunks, &mut io::sink()).unwrap_err();
    }
}
