//! Writes the objects into a new datastore. The API would give them new UIDs, and run admission and controllers on half a cluster.

use std::path::Path;

use sampan_apiserver::encryption::{Keyring, Keys, Rules};
use sampan_apiserver::registry::object::encode;
use sampan_store::sqlite::{Loader, Snapshot};
use sampan_store::{Record, SqliteOptions};

use crate::Error;
use crate::objects::Plan;

pub(crate) fn write(server_dir: &Path, plan: &Plan, rules: Rules) -> Result<(), Error> {
    let keys = Keys::new(Keyring::load_or_create(&server_dir.join("cred"))?, rules);
    let database = SqliteOptions::new(server_dir.join("db"));
    let mut loader = Loader::create(&database)?;
    // Above k3s's revisions, so that a client's old resourceVersion matches nothing and its watch starts again.
    for (revision, object) in (plan.revision + 1..).zip(&plan.objects) {
        let key = object.resource.key(Some(object.namespace()), object.name());
        let plain = encode(&object.tree()).map_err(|error| Error::malformed(&key, error))?;
        let value = keys.seal(&key, &plain)?.unwrap_or(plain);
        loader.insert(Record {
            key: key.into(),
            value: value.into(),
            created: revision,
            revision,
        })?;
    }
    loader.finish(plan.revision)?;
    Snapshot::open(&database)?.check()?;
    Ok(())
}
