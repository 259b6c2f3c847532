//! The server's own encryption keys, in a file beside the store.
//!
//! The file has one `KEYID BASE64` line per key. The first key encrypts and all of them decrypt. More than one key
//! means that a rotation is unfinished.

use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::rand::{SecureRandom, SystemRandom};
use sampan_util::disk;

use super::cipher::Kind;
use super::{Error, Key};

const FILE: &str = "encryption-keys";

/// The keys of a cluster.
#[derive(Default)]
pub struct Keyring {
    keys: Vec<Key>,
    text: String,
    path: PathBuf,
}

impl Keyring {
    #[cfg(test)]
    pub(super) fn of(keys: Vec<Key>) -> Self {
        Self {
            keys,
            ..Self::default()
        }
    }

    /// Reads `encryption-keys` in `directory`, or creates it with one new key.
    pub fn load_or_create(directory: &Path) -> Result<Self, Error> {
        let path = directory.join(FILE);
        if let Some(text) = disk::optional(&path, sampan_util::file::read_text(&path))? {
            return Self::parse(&text, path);
        }
        disk::create_dir(directory, disk::PRIVATE_DIRECTORY)?;
        let ring = Self::parse(&new_line()?, path)?;
        ring.save().map(|()| ring)
    }

    /// The keyring that `text` describes, in the same file; [`Keyring::save`] it before it is used.
    pub(crate) fn with_text(&self, text: &str) -> Result<Self, Error> {
        Self::parse(text, self.path.clone())
    }

    pub(crate) fn save(&self) -> Result<(), Error> {
        Ok(disk::write(
            &self.path,
            disk::PRIVATE,
            self.text.as_bytes(),
        )?)
    }

    pub(super) fn first(&self) -> Option<&Key> {
        self.keys.first()
    }

    pub(crate) fn keys(&self) -> &[Key] {
        &self.keys
    }

    /// The file's content: one line for each key.
    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    fn parse(text: &str, path: PathBuf) -> Result<Self, Error> {
        let mut keys = Vec::new();
        for (index, line) in text.lines().enumerate() {
            if line.trim().is_empty() {
                continue;
            }
            keys.push(parse(line).ok_or_else(|| Error::Malformed {
                path: path.clone(),
                line: index + 1,
            })?);
        }
        if keys.is_empty() {
            return Err(Error::Malformed { path, line: 1 });
        }
        let lines = text.lines().filter(|line| !line.trim().is_empty());
        let text = lines.flat_map(|line| [line, "\n"]).collect();
        Ok(Self { keys, text, path })
    }
}

fn parse(line: &str) -> Option<Key> {
    let (id, secret) = line.trim().split_once(' ')?;
    let secret = STANDARD.decode(secret.trim()).ok()?;
    let plain_id = !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_alphanumeric());
    plain_id.then(|| Key::new(Kind::Own, id, &secret)).flatten()
}

/// A new random key.
pub(crate) fn new_line() -> Result<String, Error> {
    let mut secret = [0; 32];
    let mut id = [0; 4];
    let random = SystemRandom::new();
    random.fill(&mut secret).map_err(|_| Error::Random)?;
    random.fill(&mut id).map_err(|_| Error::Random)?;
    let id = u32::from_be_bytes(id);
    Ok(format!("{id:08x} {}\n", STANDARD.encode(secret)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::encryption::Keys;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn the_file_is_private_and_keeps_old_keys_until_they_are_taken_out() {
        let directory = std::env::temp_dir().join(format!("sampan-keys-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&directory);
        let key = "/registry/core/secrets/default/a";
        let ring = Keyring::load_or_create(&directory).unwrap();
        let mode = std::fs::metadata(directory.join(FILE)).unwrap();
        assert_eq!(mode.permissions().mode() & 0o777, 0o600);
        let added = new_line().unwrap();
        let next = ring.with_text(&format!("{added}{}", ring.text())).unwrap();
        next.save().unwrap();
        let sealed = Keys::from(ring).seal(key, b"{secret}").unwrap().unwrap();
        assert!(!sealed.windows(6).any(|window| window == b"secret"));

        assert_eq!(next.keys().len(), 2);
        let again = Keys::from(Keyring::load_or_create(&directory).unwrap());
        assert_eq!(&*again.open(key, &sealed).unwrap(), b"{secret}");
        assert!(!again.is_current(key, &sealed));

        let last = next.with_text(&added).unwrap();
        last.save().unwrap();
        assert_eq!(last.first().unwrap().name, next.first().unwrap().name);
        let last = Keys::from(Keyring::load_or_create(&directory).unwrap());
        assert!(matches!(
            last.open(key, &sealed),
            Err(Error::UnknownKey { .. })
        ));
        let _ = std::fs::remove_dir_all(&directory);
    }
}
