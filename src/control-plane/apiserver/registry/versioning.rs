//! Converts between the stored version and the request's version. Custom resources are processed in the request's
//! version, and conversion webhooks are called here, never under a lock.

use std::borrow::Cow;

use bytes::Bytes;
use sampan_api::registry::ServedVersion;
use sampan_api::status::Details;
use sampan_api::{Reason, ResourceDef, Status, custom, meta};
use serde_json::Value;

use super::call::Call;
use super::codec;

/// The current storage version of a custom resource; `None` for built-in ones.
fn stored_version(def: &ResourceDef) -> Option<&ServedVersion> {
    let custom = def.custom.as_ref()?;
    let mut versions = def.versions.iter();
    versions.find(|version| version.version == custom.storage)
}

impl Call {
    /// Converts a cached or just-written object to the request's version.
    pub async fn show(&self, object: &Bytes) -> Result<Bytes, Status> {
        let mut shown = self.present(vec![object.clone()]).await?;
        Ok(shown.pop().unwrap_or_default())
    }

    /// Converts the objects of a list or watch. If the conversion webhook fails, the client gets a retryable error.
    pub async fn show_all(&self, objects: Vec<Bytes>) -> Result<Vec<Bytes>, Status> {
        let shown = self.present(objects).await;
        shown.map_err(|status| match status.reason {
            Reason::Unknown => self.unready(&status),
            _ => status,
        })
    }

    fn unready(&self, why: &Status) -> Status {
        let message = format!(
            "storage is (re)initializing: failed to list {}, Kind={}: {}",
            self.version.api_version(),
            self.def.kind,
            why.message
        );
        Status::new(Reason::TooManyRequests, message).with_details(Details {
            retry_after_seconds: 1,
            ..Details::default()
        })
    }

    /// Converts the objects, batching the calls to a conversion webhook.
    async fn present(&self, mut objects: Vec<Bytes>) -> Result<Vec<Bytes>, Status> {
        let Some(custom) = &self.def.custom else {
            for object in &mut objects {
                *object = codec::serve(&self.def, &self.version, object)?;
            }
            return Ok(objects);
        };
        let mark = codec::version_mark(&self.version);
        let converter = self.server.converter();
        let version = &*self.version.version;
        let (mut places, mut trees) = (Vec::new(), Vec::new());
        for (index, object) in objects.iter_mut().enumerate() {
            if codec::has_mark(object, &mark) {
                continue;
            }
            match converter.cache.get(custom, version, object) {
                Some(known) => *object = known,
                None => {
                    places.push(index);
                    trees.push(codec::parse(object)?);
                }
            }
        }
        if trees.is_empty() {
            return Ok(objects);
        }
        let converted = converter.convert(&self.def, &self.version, trees).await?;
        for (index, tree) in places.into_iter().zip(converted) {
            let revision = meta::text(&tree, &["metadata", "resourceVersion"]).parse();
            let shown = codec::render(&tree, revision.unwrap_or(0))?;
            converter
                .cache
                .insert(custom, version, &objects[index], &shown);
            objects[index] = shown;
        }
        Ok(objects)
    }

    /// Parses a stored object and converts it to the version that the write path uses.
    pub async fn read(&self, object: &Bytes) -> Result<Value, Status> {
        let tree = codec::parse(object)?;
        if !self.def.is_custom() {
            return Ok(tree);
        }
        let version = self.def.storage_version();
        let converter = self.server.converter();
        converter.convert_one(&self.def, version, tree).await
    }

    /// Converts an object to the version in which it is stored.
    pub(super) async fn to_stored<'o>(&self, object: &'o Value) -> Result<Cow<'o, Value>, Status> {
        let (Some(custom), Some(stored)) = (&self.def.custom, stored_version(&self.def)) else {
            return Ok(Cow::Borrowed(object));
        };
        if stored == self.def.storage_version() {
            return Ok(Cow::Borrowed(object));
        }
        let converter = self.server.converter();
        let converted = converter.convert_one(&self.def, stored, object.clone());
        let mut converted = converted.await?;
        custom::apply_defaults(custom, &stored.version, &mut converted, custom::Nulls::Drop);
        Ok(Cow::Owned(converted))
    }

    /// The object as a dry run would have stored it.
    pub(super) async fn render_dry(&self, object: &Value, revision: u64) -> Result<Bytes, Status> {
        codec::render(&*self.to_stored(object).await?, revision)
    }

    /// Whether an object is stored in the current storage version. An older one is rewritten even by a no-op update,
    /// which is how objects are migrated.
    pub(super) fn is_up_to_date(&self, object: &Bytes) -> bool {
        stored_version(&self.def)
            .is_none_or(|stored| codec::has_mark(object, &codec::version_mark(stored)))
    }
}
