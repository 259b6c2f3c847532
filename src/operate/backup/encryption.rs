//! Reads the keys that the store's content is encrypted with.

use std::path::Path;

use anyhow::Context;
use sampan_apiserver::encryption::{Keyring, Keys, Rules};
use sampan_util::{disk, file};

/// For reading a store without a server: creates no key.
pub fn existing_keys(server_dir: &Path, configuration: Option<&Path>) -> anyhow::Result<Keys> {
    let directory = server_dir.join("cred");
    anyhow::ensure!(
        disk::exists(&directory.join("encryption-keys"))?,
        "server/cred/encryption-keys is missing"
    );
    let rules = configuration
        .map(read_rules)
        .transpose()?
        .unwrap_or_default();
    Ok(Keys::new(Keyring::load_or_create(&directory)?, rules))
}

pub fn read_rules(path: &Path) -> anyhow::Result<Rules> {
    let context = || format!("encryption-provider-config {}", path.display());
    let text = file::read_text(path).with_context(context)?;
    let rules = Rules::parse(&text).map_err(anyhow::Error::msg);
    rules.with_context(context)
}
