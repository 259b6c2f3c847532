//! The keys for encryption at rest, from the options and their files.

use std::sync::Arc;

use anyhow::Context;
use futures_util::future::BoxFuture;
use sampan_apiserver::encryption::{Keyring, Keys, Rules};
use sampan_apiserver::registry::server::Core;
use sampan_apiserver::rotation::{Copies, Failure, Rotation};
use sampan_backup::encryption::read_rules;
use sampan_config::Settings;
use sampan_store::{SqliteStore, Store as _};
use sampan_util::{Shutdown, disk, file};

use crate::datastore::Datastore;
use crate::files;

/// Validates the encryption options for `--check`.
pub(crate) fn check(settings: &Settings) -> anyhow::Result<()> {
    rules(settings).map(drop)
}

pub(crate) fn keys(settings: &Settings) -> anyhow::Result<Keys> {
    let folder = settings.server_dir().join("cred");
    let own = Keyring::load_or_create(&folder)?;
    let bears_loss = disk::exists(&folder.join("start-without-lost-objects"))?;
    Ok(Keys::new(own, rules(settings)?).with_key_loss_tolerated(bears_loss))
}

fn rules(settings: &Settings) -> anyhow::Result<Rules> {
    match &settings.apiserver.encryption.configuration_file {
        Some(path) => read_rules(path),
        None => Ok(Rules::default()),
    }
}

/// Lets servers compare their EncryptionConfiguration without showing it; empty if there is none.
pub(crate) fn configuration_digest(settings: &Settings) -> anyhow::Result<String> {
    let Some(path) = &settings.apiserver.encryption.configuration_file else {
        return Ok(String::new());
    };
    let text = file::read_text(path)
        .with_context(|| format!("encryption-provider-config {}", path.display()))?;
    let words: Vec<&str> = text.split_whitespace().collect();
    Ok(format!(
        "a file with digest {:.12}",
        sampan_pki::join::authority_hash(&words.join(" "))
    ))
}

pub(crate) fn rotation(core: &Arc<Core>, datastore: &Datastore) -> Arc<Rotation> {
    let copies: Box<dyn Copies> = match datastore {
        Datastore::Standalone(store) => Box::new(LastGoodCopy(Arc::clone(store))),
        Datastore::Member(member) => Box::new(member.clone()),
    };
    Rotation::new(Arc::clone(core), copies)
}

/// A single server's only copy of the data besides its store.
struct LastGoodCopy(Arc<SqliteStore>);

impl Copies for LastGoodCopy {
    fn distribute(&self, _: &str) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async { Ok(()) })
    }

    fn forget_history(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async {
            self.0.compact(self.0.status().revision).await?;
            Ok(self.0.renew_copy().await?)
        })
    }
}

/// Reloads the configuration file when it changes, if that is enabled.
pub(crate) fn follow(
    settings: &Settings,
    rotation: &Arc<Rotation>,
    shutdown: &Shutdown,
) -> anyhow::Result<()> {
    let options = &settings.apiserver.encryption;
    let Some(path) = options
        .configuration_file
        .clone()
        .filter(|_| options.reload)
    else {
        return Ok(());
    };
    let (read_from, rotation) = (path.clone(), Arc::clone(rotation));
    files::follow(&path, shutdown, move || {
        let work = rotation.follow(read_rules(&read_from)?);
        // Blocks until it is known whether the store can do without the removed keys; only then does the file apply.
        let runtime = tokio::runtime::Handle::current();
        tokio::task::block_in_place(|| runtime.block_on(work))?;
        Ok(())
    })
}
