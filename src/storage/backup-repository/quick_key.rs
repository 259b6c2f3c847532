//! A key of the repository that restic opens at once.
//!
//! restic protects every key with half a second of scrypt, and pays that at each start. A password of 256 random bits needs no
//! such protection, but restic has no option to leave it out, so this module writes the key file. That is only possible in a
//! directory. The format is in restic's design document, under "Keys, Encryption and MAC".

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use aes::cipher::{BlockCipherEncrypt as _, KeyInit as _, KeyIvInit as _, StreamCipher as _};
use aes::{Aes128, Aes256};
use jiff::Timestamp;
use k8s_openapi::ByteString;
use poly1305::Poly1305;
use sampan_util::disk;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::restic::{self, Restic};
use crate::setup::ListedKey;
use crate::sha256;

/// What `restic key list` shows as the key's user.
const USER: &str = "sampan-nodes-quick";
const SCRYPT_LOG_N: u8 = 7;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Restic(#[from] restic::Error),
    #[error(transparent)]
    Disk(#[from] disk::Error),
    #[error("cannot read the mode of the repository's files: {0}")]
    Mode(std::io::Error),
    #[error("restic has printed no master key")]
    NoMasterKey,
    #[error("scrypt refuses its parameters")]
    Scrypt,
}

/// Not `Debug`: it must not get into logs.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuickKey {
    pub(crate) id: String,
    pub(crate) password: String,
}

/// What restic encrypts all data with. It is serialised anew, so that the password does not depend on how restic prints it.
#[derive(Serialize, Deserialize)]
struct MasterKey {
    mac: MacKey,
    encrypt: String,
}

#[derive(Serialize, Deserialize)]
struct MacKey {
    k: String,
    r: String,
}

impl MasterKey {
    /// Only those who can read the repository know it. It says nothing of the owner's, and a repeated setup finds its key again.
    fn password(&self) -> String {
        sha256(&format!("sampan quick key {} .", self.encrypt))
    }
}

/// Finds the quick key among the `keys` of the repository in `directory`, or adds it. Either way, restic has opened it.
pub(crate) fn ensure(
    restic: &Restic,
    directory: &Path,
    keys: &[ListedKey],
) -> Result<QuickKey, Error> {
    let master = restic.run(&["cat", "masterkey", "--quiet", "--no-lock"])?;
    let master: MasterKey = serde_json::from_str(&master).map_err(|_| Error::NoMasterKey)?;
    let password = master.password();
    let (id, added) = match keys.iter().find(|key| key.user_name == USER) {
        Some(key) => (key.id.clone(), None),
        None => {
            let content = key_file(&master, &password)?;
            let id = sha256(&content);
            let path = write(directory, &id, &content)?;
            (id, Some(path))
        }
    };

    let mut trial = restic.clone();
    trial.repository.use_password(password.clone());
    trial.repository.key_id.clone_from(&id);
    if let Err(error) = trial.run(&["cat", "config", "--no-lock"]) {
        // A file that restic cannot read would keep it from trying the other keys.
        added.as_deref().map(disk::remove).transpose()?;
        return Err(error.into());
    }
    Ok(QuickKey { id, password })
}

/// Whoever may read the repository's other files has to be able to read this one.
fn write(directory: &Path, id: &str, content: &str) -> Result<PathBuf, Error> {
    let config = directory.join("config").metadata().map_err(Error::Mode)?;
    let path = directory.join("keys").join(id);
    disk::write(
        &path,
        config.permissions().mode() & 0o777,
        content.as_bytes(),
    )?;
    Ok(path)
}

fn key_file(master: &MasterKey, password: &str) -> Result<String, Error> {
    let salt: [u8; 64] = rand::random();
    let parameters = scrypt::Params::new(SCRYPT_LOG_N, 1, 1).map_err(|_| Error::Scrypt)?;
    let mut key = [[0; 16]; 4];
    scrypt::scrypt(
        password.as_bytes(),
        &salt,
        &parameters,
        key.as_flattened_mut(),
    )
    .map_err(|_| Error::Scrypt)?;

    let file = json!({
        "created": Timestamp::now(),
        "username": USER,
        "hostname": "",
        "kdf": "scrypt",
        "N": 1 << SCRYPT_LOG_N,
        "r": 1,
        "p": 1,
        "salt": ByteString(salt.to_vec()),
        "data": ByteString(seal(key, json!(master).to_string().into_bytes())),
    });
    Ok(file.to_string())
}

/// A nonce, the text under AES-256-CTR, and its Poly1305-AES.
fn seal([first, second, k, r]: [[u8; 16]; 4], mut text: Vec<u8>) -> Vec<u8> {
    let join = |first: [u8; 16], second: [u8; 16]| {
        let mut both = [0; 32];
        both.copy_from_slice([first, second].as_flattened());
        both
    };
    let nonce: [u8; 16] = rand::random();
    ctr::Ctr128BE::<Aes256>::new(&join(first, second).into(), &nonce.into())
        .apply_keystream(&mut text);
    let mut pad = nonce.into();
    Aes128::new(&k.into()).encrypt_block(&mut pad);
    let tag = Poly1305::new(&join(r, pad.into()).into()).compute_unpadded(&text);
    [&nonce, &text[..], &tag].concat()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_config::Settings;
    use sampan_data_dir::Scratch;

    use super::*;
    use crate::control::Control;
    use crate::{Repository, setup};

    /// Repositories hold keys that were derived this way.
    #[test]
    fn the_password_never_changes() {
        let master = r#"{"mac": {"k": "aw==", "r": "cg=="}, "encrypt": "ZQ=="}"#;
        assert_eq!(
            serde_json::from_str::<MasterKey>(master)
                .unwrap()
                .password(),
            "973f7396715137f8f2ad419292c4f65957e141b9105118b785225939864a6b2a"
        );
    }

    #[test]
    fn restic_opens_the_one_quick_key_and_does_without_it() {
        let scratch = Scratch::create(&std::env::temp_dir(), "sampan-quick-key").unwrap();
        let directory = scratch.path.join("repository");
        let owners = Repository {
            address: directory.display().to_string(),
            password: "test-only".to_owned(),
            ..Repository::default()
        };
        let settings = Settings {
            data_dir: scratch.path.clone(),
            ..Settings::default()
        };
        let restic = |repository| Restic::new(repository, &settings, Control::default());
        let prepare = || setup::prepare(restic(owners.clone()), true, None, || ()).unwrap();
        let user_of = |repository: &Repository| {
            let keys = setup::list_keys(&restic(repository.clone()))?;
            let current = keys.into_iter().find(|key| key.current);
            Ok::<_, restic::Error>(current.unwrap().user_name)
        };

        let nodes = Repository::from_data(prepare().repository.to_data());
        assert_eq!(user_of(&nodes).unwrap(), USER);
        let quick = nodes.quick_key.clone().unwrap();
        assert_eq!(nodes.redact(&quick.password), "***");
        assert!(
            quick
                .id
                .starts_with(&prepare().repository.quick_key.unwrap().id)
        );
        let keys = directory.join("keys");
        assert_eq!(disk::list(&keys).unwrap().unwrap().len(), 3);

        let mut mistyped = nodes.clone();
        mistyped.use_password("test-omly".to_owned());
        let refused = user_of(&mistyped);
        assert!(matches!(refused, Err(restic::Error::WrongPassword(_))));

        std::fs::remove_file(keys.join(&quick.id)).unwrap();
        assert_eq!(user_of(&nodes).unwrap(), "sampan-nodes");
    }
}
