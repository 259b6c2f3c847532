//! Field ownership across API versions. A manager that wrote in another version owns fields under that version's names,
//! so a write is also compared in those versions. Only the conversions happen here; the ownership logic is in
//! `sampan_api::managed::versions`.

use sampan_api::Status;
use sampan_api::managed::versions::{self, Release};
use sampan_api::managed::{ApplyError, Write};
use sampan_api::meta::items;
use sampan_api::registry::ServedVersion;
use sampan_api::schema::Schema;
use serde_json::Value;

use super::call::Call;

impl Call {
    /// The versions of the object's managers whose field names may differ from those in the request's version.
    pub(super) fn other_versions(&self, old: &Value) -> Vec<ServedVersion> {
        if self
            .def
            .custom
            .as_ref()
            .is_some_and(|custom| custom.webhook.is_null())
        {
            return Vec::new();
        }
        let is_used = |version: &&ServedVersion| {
            let name = version.api_version();
            items(old, &["metadata", "managedFields"])
                .iter()
                .any(|entry| entry["apiVersion"] == name)
        };
        let others = self
            .def
            .versions
            .iter()
            .filter(|version| **version != self.version);
        others.filter(is_used).cloned().collect()
    }

    /// Takes the changed fields from the managers in the versions `others`. That is a conflict unless `insists` is set.
    pub(super) async fn take_over(
        &self,
        object: &mut Value,
        old: &Value,
        others: &[ServedVersion],
        insists: bool,
    ) -> Result<(), Status> {
        let mut conflicts = Vec::new();
        for version in others {
            let [before, after] = match self.both_in(version, [old, object]).await {
                Ok(both) => both,
                // A conversion needed only for bookkeeping must not fail the write.
                Err(_) if insists => continue,
                Err(status) => return Err(status),
            };
            let name = version.api_version();
            conflicts.extend(versions::take_over(
                object,
                &before,
                &after,
                &self.seen_in(self.def.schema(version).as_deref(), &name),
            ));
        }
        if insists || conflicts.is_empty() {
            return Ok(());
        }
        Err(ApplyError::Conflicts(conflicts).to_status())
    }

    /// The result of applying `config` to a custom resource, if its manager has applied before.
    pub(super) async fn release(
        &self,
        old: &Value,
        config: &Value,
        others: &[ServedVersion],
    ) -> Result<Option<Value>, Status> {
        let name = self.version.api_version();
        let Some(release) = Release::of(old, config, &self.field_write(&name, "")) else {
            return Ok(None);
        };
        let all = || others.iter().chain([&self.version]);
        let Some(last) = all().find(|version| version.api_version() == release.version) else {
            return Ok(None);
        };
        let last_schema = self.def.schema(last);
        let as_before = self.seen_in(last_schema.as_deref(), &release.version);
        let convert = |to, object| self.server.converter().convert_one(&self.def, to, object);
        let whole = convert(last, release.merged.clone()).await?;
        let mut rest = release.strip(&whole, &as_before);
        if rest == whole {
            return Ok(Some(release.merged.clone()));
        }
        for version in all() {
            if version != last {
                let [whole, part] = self.both_in(version, [&release.merged, &rest]).await?;
                rest = release.restore(
                    &whole,
                    &part,
                    &self.seen_in(self.def.schema(version).as_deref(), &version.api_version()),
                );
            }
        }
        let rest = release.finish(&whole, &convert(last, rest).await?, &as_before);
        convert(&self.version, rest).await.map(Some)
    }

    async fn both_in(
        &self,
        version: &ServedVersion,
        both: [&Value; 2],
    ) -> Result<[Value; 2], Status> {
        let both = both.map(Value::clone).into();
        let converted = self
            .server
            .converter()
            .convert(&self.def, version, both)
            .await?;
        Ok(converted.try_into().unwrap_or_default())
    }

    fn seen_in<'w>(&'w self, schema: Option<&'w Schema>, name: &'w str) -> Write<'w> {
        Write {
            schema,
            ..self.field_write(name, "")
        }
    }
}
