//! The write path shared by all writing verbs: admission, preparation, validation, compare-and-set. After a conflict
//! the whole pass is retried with the newer object.

use std::sync::Arc;

use bytes::Bytes;
use sampan_api::field::ErrorList;
use sampan_api::schema::show_absent;
use sampan_api::strategy::NameRule;
use sampan_api::{Reason, ResourceDef, Status, Verb, managed, meta, names};
use sampan_store::{
    Change, Class, Error as StoreError, Expect, Guard, Key, Mutation, Revision, Transaction,
};
use serde_json::Value;
use tokio::time::Instant;

use super::call::Call;
use super::codec;
use super::generate::generate_name;
pub use super::generate::timestamp;
use super::hooks::{Operation, Outcome, Reservation};
use super::object::{Object, splice};
use super::server::no_such_resource;
use crate::metadata;
pub use crate::request::store_failed;
use crate::uid::new_uid;

/// Names tried for `generateName` before giving up.
const NAMES: usize = 8;
/// The number of conflicts after which a write gives up.
const RACES: usize = 64;

/// The maximum size of a stored object. The limit and its error message match etcd's, which clients know.
const OBJECT_MAX: usize = 3 << 19;
/// The maximum nesting depth of a stored object: the decoder that reads it back stops at 128 levels.
const DEPTH_MAX: usize = 120;

pub const MODIFIED: &str =
    "the object has been modified; please apply your changes to the latest version and try again";

/// The result of a write.
pub struct Written {
    /// The bytes to serve, in the storage version.
    pub bytes: Bytes,
    pub created: bool,
}

/// Produces an update's new object from the current one.
pub trait Source: Send {
    /// Itself, if it is a server-side apply.
    fn as_apply(&mut self) -> Option<&mut super::patching::Apply> {
        None
    }

    /// The new object in the storage version. `old` is `None` if the object does not exist.
    fn make(&mut self, call: &mut Call, old: Option<&Value>) -> Result<Value, Status>;

    /// Whether a missing object is created.
    fn creates(&self) -> bool;

    /// Whether the source maintains `managedFields` itself.
    fn tracks_fields(&self) -> bool {
        false
    }

    /// The object as admission sees it, if that is another kind.
    fn shown(&self, _object: &Value) -> Result<Option<Value>, Status> {
        Ok(None)
    }

    /// Copies admission's changes from that representation back to the object.
    fn take_back(&self, _object: &mut Value, _shown: &Value) -> Result<(), Status> {
        Ok(())
    }
}

impl Call {
    /// Stores a new object, which is already decoded and defaulted.
    pub async fn create(&mut self, object: Value) -> Result<Written, Status> {
        let mut admitted = self.admit_new(object).await?;
        let generated = meta::text(&admitted, &["metadata", "name"]).is_empty()
            && !meta::text(&admitted, &["metadata", "generateName"]).is_empty();
        if !generated {
            return self.store_new(&mut admitted).await;
        }
        let prefix = meta::text(&admitted, &["metadata", "generateName"]).to_owned();
        let mut name = String::new();
        // An attempt changes the object. A second one is rare, and text is the cheapest copy to keep for it.
        let mut original = Vec::with_capacity(4_096);
        sampan_api::text::write_value(&mut original, &admitted);
        let mut attempt = admitted;
        for _ in 0..NAMES {
            name = generate_name(&prefix);
            meta::set(&mut attempt, &["metadata", "name"], name.as_str());
            match self.store_new(&mut attempt).await {
                Err(status) if status.is(Reason::AlreadyExists) => {
                    attempt = codec::parse(&original)?
                }
                result => return result,
            }
        }
        Err(self.no_free_name(&name))
    }

    fn no_free_name(&self, name: &str) -> Status {
        let mut status = self.already_exists(name);
        status
            .message
            .push_str(", the server was not able to generate a unique name for the object");
        if let Some(details) = &mut status.details {
            details.retry_after_seconds = 1;
        }
        status
    }

    /// Records field ownership and runs mutating admission for a new object.
    async fn admit_new(&mut self, mut object: Value) -> Result<Value, Status> {
        metadata::wipe_system_fields(&mut object);
        self.dedup_owners(&mut object, false);
        self.record_fields(&mut object, &Value::Null);
        let mut object = self.mutate(Operation::Create, object, None).await?;
        self.dedup_owners(&mut object, true);
        Ok(object)
    }

    async fn store_new(&mut self, object: &mut Value) -> Result<Written, Status> {
        // Only kinds that allocate from a pool can lose a race for it, so others skip the copy.
        let original = self.server.reserve(&self.def).map(|_| object.clone());
        for _ in 0..RACES {
            let written = self.try_store_new(object).await;
            self.riders.clear();
            match (written?, &original) {
                (Some(written), _) => return Ok(written),
                (None, Some(original)) => object.clone_from(original),
                (None, None) => break,
            }
        }
        let name = meta::text(object, &["metadata", "name"]);
        Err(self.conflict(
            name,
            "too many conflicts with other writes; please try again",
        ))
    }

    /// One pass; `None` if a race was lost.
    async fn try_store_new(&mut self, object: &mut Value) -> Result<Option<Written>, Status> {
        let def = self.def.clone();
        let namespace = self.object_namespace().to_owned();
        metadata::match_namespace(object, &namespace)?;
        meta::set(object, &["metadata", "uid"], new_uid());
        meta::set(
            object,
            &["metadata", "creationTimestamp"],
            timestamp(self.now),
        );
        self.check_still_made(object)?;
        let mut reservation = self.reserve(object, None)?;
        self.warnings.extend(def.strategy.warnings_as_sent(object));
        def.strategy.prepare_for_create(&self.context(), object);
        codec::fill(&def, object);
        self.check_new(object)?;
        let name = meta::text(object, &["metadata", "name"]).to_owned();
        self.warnings
            .extend(def.strategy.warnings(object, &Value::Null));
        def.strategy.canonicalize(object);
        def.normalise(object).map_err(Status::internal)?;
        self.validate(Operation::Create, object, None, &name)
            .await?;
        let key: Key = self.key(&name).into();
        if self.options.is_dry_run() {
            if self.bucket().get(&key).is_some() {
                return Err(self.already_exists(&name));
            }
            return Ok(Some(Written {
                bytes: self.render_dry(object, 0).await?,
                created: true,
            }));
        }
        if let Some(version) = meta::remove(object, &["metadata", "resourceVersion"])
            && !matches!(version.as_str(), Some("" | "0"))
        {
            return Err(Status {
                code: 500,
                ..Status::new(
                    Reason::Unknown,
                    "resourceVersion should not be set on objects to be created",
                )
            });
        }
        let written = match self.record_reservation(&mut reservation, object).await? {
            true => self.put_new(&key, &name, object).await,
            false => Ok(None),
        };
        self.finish_reservation(reservation, written).await
    }

    async fn put_new(
        &self,
        key: &Key,
        name: &str,
        object: &Value,
    ) -> Result<Option<Written>, Status> {
        let class = class_of(&self.def, object, None);
        match self.put(key, Expect::Absent, object, class).await? {
            Ok((bytes, _)) => Ok(Some(Written {
                bytes,
                created: true,
            })),
            Err(StoreError::Contended) => Ok(None),
            Err(error) => Err(self.create_failed(key, name, error)),
        }
    }

    /// False if another write won the race for the reserved values.
    async fn record_reservation(
        &mut self,
        reservation: &mut Option<Box<dyn Reservation>>,
        object: &Value,
    ) -> Result<bool, Status> {
        let Some(reservation) = reservation else {
            return Ok(true);
        };
        self.riders.extend(reservation.rider(&self.server));
        reservation.record(&self.server, object).await
    }

    async fn finish_reservation(
        &self,
        reservation: Option<Box<dyn Reservation>>,
        written: Result<Option<Written>, Status>,
    ) -> Result<Option<Written>, Status> {
        let outcome = match &written {
            Ok(Some(_)) => Outcome::Stored,
            Err(status) if status.is(Reason::Timeout) => Outcome::Unknown,
            Ok(None) | Err(_) => Outcome::NotStored,
        };
        if let Some(reservation) = reservation {
            reservation.finish(&self.server, outcome).await;
        }
        written
    }

    fn check_new(&self, object: &Value) -> Result<(), Status> {
        let strategy = &self.def.strategy;
        let namespaced = self.def.is_namespaced();
        let checks = strategy.metadata_checks(&self.context());
        let mut errors = metadata::checked_new(object, namespaced, &**strategy, checks);
        errors.extend(strategy.validate(&self.context(), object));
        self.refuse(errors, object)?;

        // If the kind has validated the metadata, only the names can still be wrong.
        let is_segment =
            |field| names::path_segment(meta::text(object, &["metadata", field])).is_empty();
        if checks.create && is_segment("name") && is_segment("generateName") {
            return Ok(());
        }
        let errors = metadata::validate(object, namespaced, NameRule::PathSegment);
        self.refuse(errors, object)
    }

    fn refuse(&self, mut errors: ErrorList, object: &Value) -> Result<(), Status> {
        if let Some(schema) = self.def.storage_schema().filter(|_| !self.def.is_custom()) {
            show_absent(&mut errors, schema, &self.empties);
        }
        let name = meta::text(object, &["metadata", "name"]);
        // Errors name the stored kind: an Event of either group is a core Event.
        errors.into_result(self.def.group(), &self.def.kind, name)
    }

    fn create_failed(&self, key: &str, name: &str, error: StoreError) -> Status {
        match error {
            StoreError::KeyExists { .. } => {
                let mut status = self.already_exists(name);
                let dying = self.bucket().get(key).is_some_and(|object| {
                    sampan_api::Meta::from_bytes(&object.bytes())
                        .is_ok_and(|meta| meta.is_deleting())
                });
                if dying {
                    status.message = format!("object is being deleted: {}", status.message);
                }
                status
            }
            error => store_failed(error),
        }
    }

    /// Updates the request's object, or creates it if the source allows that.
    pub async fn update(&mut self, source: &mut dyn Source) -> Result<Written, Status> {
        let name = self.name().to_owned();
        let key: Key = self.key(&name).into();
        for _ in 0..RACES {
            let Some(current) = self.bucket().get(&key) else {
                // Never create through a subresource: admission does not handle such objects.
                if !source.creates() || !self.subresource().is_empty() {
                    return Err(self.not_found(&name));
                }
                match self.create_named(source, &name).await {
                    Err(status) if status.is(Reason::AlreadyExists) => continue,
                    result => return result,
                }
            };
            let written = self.update_once(source, &key, &current).await;
            self.riders.clear();
            if let Some(written) = written? {
                return Ok(written);
            }
        }
        Err(self.conflict(&name, MODIFIED))
    }

    async fn create_named(
        &mut self,
        source: &mut dyn Source,
        name: &str,
    ) -> Result<Written, Status> {
        let mut object = source.make(self, None)?;
        if !meta::text(&object, &["metadata", "uid"]).is_empty() {
            let uid = meta::text(&object, &["metadata", "uid"]);
            let why = format!(
                "uid mismatch: the provided object specified uid {uid}, and no existing object was found"
            );
            return Err(self.conflict(name, &why));
        }
        metadata::match_namespace(&mut object, self.object_namespace())?;
        metadata::match_name(&object, name)?;
        self.authorize("create")?;
        self.dedup_owners(&mut object, false);
        if !source.tracks_fields() {
            self.record_fields(&mut object, &Value::Null);
        }
        let mut object = self.mutate(Operation::Create, object, None).await?;
        self.dedup_owners(&mut object, true);
        meta::remove(&mut object, &["metadata", "resourceVersion"]);
        self.store_new(&mut object).await
    }

    /// One pass; `None` if the race was lost.
    async fn update_once(
        &mut self,
        source: &mut dyn Source,
        key: &Key,
        current: &Arc<Object>,
    ) -> Result<Option<Written>, Status> {
        let name = self.name().to_owned();
        let old = self.read(&current.bytes()).await?;
        let others = self.other_versions(&old);
        if let Some(apply) = source.as_apply() {
            apply.foresee(self, &old, &others).await?;
        }
        let mut object = source.make(self, Some(&old))?;
        metadata::match_namespace(&mut object, self.object_namespace())?;
        metadata::match_name(&object, &name)?;
        self.check_version(&mut object, &old, &name)?;
        self.dedup_owners(&mut object, false);
        if !source.tracks_fields() {
            self.record_fields(&mut object, &old);
        }
        self.def.forget_empty(&mut object);
        if !others.is_empty() {
            let insists = source.as_apply().is_none() || self.options.force == Some(true);
            Box::pin(self.take_over(&mut object, &old, &others, insists)).await?;
        }
        let shown_old = source.shown(&old)?;
        let mut object = match (source.shown(&object)?, &shown_old) {
            (Some(shown), Some(old)) => {
                let shown = self.admit_shown(shown, old).await?;
                source.take_back(&mut object, &shown)?;
                object
            }
            _ => self.mutate(Operation::Update, object, Some(&old)).await?,
        };
        metadata::match_namespace(&mut object, self.object_namespace())?;
        self.dedup_owners(&mut object, true);
        let mut reservation = self.reserve(&mut object, Some(&old))?;
        self.prepare(&mut object, &old);
        self.check_changed(&object, &old)?;
        if self.writes_whole_object() {
            let texts = self.def.strategy.warnings(&object, &old);
            self.warnings.extend(texts);
        }
        self.def.strategy.canonicalize(&mut object);
        self.def.normalise(&mut object).map_err(Status::internal)?;
        keep_times(&mut object, &old);
        match (source.shown(&object)?, &shown_old) {
            (Some(mut shown), Some(old)) => {
                self.validate(Operation::Update, &mut shown, Some(old), &name)
                    .await?;
            }
            _ => {
                self.validate(Operation::Update, &mut object, Some(&old), &name)
                    .await?;
            }
        }
        let written = match self.record_reservation(&mut reservation, &object).await? {
            true => self.finish(key, current, &object, &old).await,
            false => Ok(None),
        };
        self.finish_reservation(reservation, written).await
    }

    /// Writes the object, deletes it if it only waited for its finalizers, or does nothing if it is unchanged.
    async fn finish(
        &mut self,
        key: &Key,
        current: &Arc<Object>,
        object: &Value,
        old: &Value,
    ) -> Result<Option<Written>, Status> {
        let expect = Expect::At(current.revision);
        let dry = self.options.is_dry_run();
        let written = |bytes| {
            Ok(Some(Written {
                bytes,
                created: false,
            }))
        };
        if is_released(&self.def, object, old) {
            if dry {
                return written(self.render_dry(object, current.revision).await?);
            }
            let bytes = codec::render(object, current.revision)?;
            return match self.remove(key, expect, old).await? {
                Ok(_) => written(bytes),
                Err(error) => lost(error).map(|()| None),
            };
        }
        if object == old
            && self.is_up_to_date(&current.bytes())
            && !self.server.core().is_sealed_otherwise(current).await
        {
            return written(current.bytes());
        }
        if dry {
            return written(self.render_dry(object, current.revision).await?);
        }
        let class = class_of(&self.def, object, Some(old));
        match self.put(key, expect, object, class).await? {
            Ok((bytes, _)) => written(bytes),
            Err(error) => lost(error).map(|()| None),
        }
    }

    /// The object must have the current resourceVersion, or none if the kind allows unconditional updates.
    fn check_version(&self, object: &mut Value, old: &Value, name: &str) -> Result<(), Status> {
        let version = meta::text(object, &["metadata", "resourceVersion"]);
        let current = meta::text(old, &["metadata", "resourceVersion"]);
        let uid = meta::text(object, &["metadata", "uid"]);
        let own = meta::text(old, &["metadata", "uid"]);
        if !uid.is_empty() && uid != own && self.verb == sampan_api::Verb::Update {
            return Err(self.conflict(name, &format!(
                "StorageError: invalid object, Code: 4, Key: {}, ResourceVersion: 0, AdditionalErrorMsg: Precondition failed: UID in precondition: {uid}, UID in object meta: {own}",
                self.key(name)
            )));
        }
        if version.is_empty() || version == "0" {
            if !self.def.strategy.allow_unconditional_update() {
                let mut errors = ErrorList::new();
                let path = sampan_api::Path::new("metadata");
                errors.invalid(
                    &path.child("resourceVersion"),
                    0,
                    "must be specified for an update",
                );
                return Err(errors.to_status(self.group(), &self.def.plural, name));
            }
        } else if version.parse::<u64>().is_err() {
            return Err(Status {
                code: 500,
                ..Status::new(
                    Reason::Unknown,
                    format!("strconv.ParseUint: parsing {version:?}: invalid syntax"),
                )
            });
        } else if version != current {
            return Err(self.conflict(name, MODIFIED));
        }
        let current = current.to_owned();
        meta::set(object, &["metadata", "resourceVersion"], current);
        Ok(())
    }

    /// False for a restricted subresource such as `status`. Subresources with their own kind (scale) change the object
    /// like any client.
    fn writes_whole_object(&self) -> bool {
        match self.def.subresource(self.subresource()) {
            Some(sub) => sub.kind.is_some(),
            None => true,
        }
    }

    /// Runs the kind's preparation, and restores the metadata that an update cannot change.
    fn prepare(&self, object: &mut Value, old: &Value) {
        let strategy = &self.def.strategy;
        keep(object, old, "generation");
        if self.writes_whole_object() {
            strategy.prepare_for_update(&self.context(), object, old);
        } else {
            strategy.prepare_for_status_update(&self.context(), object, old);
        }
        codec::fill(&self.def, object);
        if meta::text(object, &["metadata", "uid"]).is_empty() {
            keep(object, old, "uid");
        }
        keep(object, old, "creationTimestamp");
        if !meta::at(old, &["metadata", "deletionTimestamp"]).is_null() {
            keep(object, old, "deletionTimestamp");
        }
        if meta::at(object, &["metadata", "deletionGracePeriodSeconds"]).is_null() {
            keep(object, old, "deletionGracePeriodSeconds");
        }
        meta::remove(object, &["metadata", "selfLink"]);
    }

    fn check_changed(&self, object: &Value, old: &Value) -> Result<(), Status> {
        let errors = self.faults_of_change(object, old);
        // An earlier release may have stored an object that is now invalid. That must not block removing its
        // finalizers.
        if !errors.is_empty()
            && !self.def.is_custom()
            && metadata::finalizers(object).len() < metadata::finalizers(old).len()
            && same_beside(object, old, "metadata")
            && errors.aggregate() == self.faults_of_change(old, old).aggregate()
        {
            return Ok(());
        }
        self.refuse(errors, object)
    }

    fn faults_of_change(&self, object: &Value, old: &Value) -> ErrorList {
        let strategy = &self.def.strategy;
        let mut checks = strategy.metadata_checks(&self.context());
        checks.update_as_new &= self.writes_whole_object();
        let namespaced = self.def.is_namespaced();
        let mut errors = metadata::checked_update(object, old, namespaced, &**strategy, checks);
        errors.extend(if self.writes_whole_object() {
            strategy.validate_update(&self.context(), object, old)
        } else {
            strategy.validate_status_update(&self.context(), object, old)
        });
        errors
    }

    fn reserve(
        &self,
        object: &mut Value,
        old: Option<&Value>,
    ) -> Result<Option<Box<dyn Reservation>>, Status> {
        if !self.subresource().is_empty() {
            return Ok(None);
        }
        self.server
            .reserve(&self.def)
            .map(|hook| hook.begin(object, old, self.options.is_dry_run()))
            .transpose()
    }

    /// Patches are deduplicated only once, after admission.
    fn dedup_owners(&mut self, object: &mut Value, after_admission: bool) {
        if self.verb == Verb::Patch && !after_admission {
            return;
        }
        self.warnings
            .extend(metadata::dedup_owners(object, after_admission));
    }

    /// Updates `managedFields` for this write, using the field names of the request's version.
    fn record_fields(&self, object: &mut Value, old: &Value) {
        let api_version = self.version.api_version();
        let time = timestamp(self.now);
        let write = self.field_write(&api_version, &time);
        // Decoding dropped the empty list with which a client clears all ownership, so restore it.
        if let Some(nobody) = self.empties.at("metadata.managedFields") {
            meta::set(object, &["metadata", "managedFields"], nobody);
        }
        if self.version == *self.def.storage_version() {
            managed::update(object, old, &write);
            return;
        }
        let (mut new, mut before) = (object.clone(), old.clone());
        self.def.encode(&self.version, &mut new);
        if !before.is_null() {
            self.def.encode(&self.version, &mut before);
        }
        managed::update(&mut new, &before, &write);
        match meta::remove(&mut new, &["metadata", "managedFields"]) {
            Some(entries) => meta::set(object, &["metadata", "managedFields"], entries),
            None => {
                meta::remove(object, &["metadata", "managedFields"]);
            }
        }
    }

    /// This write's parameters for field management.
    pub fn field_write<'w>(&'w self, api_version: &'w str, time: &'w str) -> managed::Write<'w> {
        managed::Write {
            schema: self.schema(),
            manager: self.manager(),
            api_version,
            subresource: self.subresource(),
            reset: self
                .def
                .strategy
                .reset_fields(&self.def, self.subresource()),
            // Writes through the scale subresource have no time: their entries are made for another kind.
            time: if self.subresource() == "scale" {
                ""
            } else {
                time
            },
        }
    }

    /// Commits an object. The outer error is final; the inner result is the store's.
    pub async fn put(
        &self,
        key: &Key,
        expect: Expect,
        object: &Value,
        class: Class,
    ) -> Result<Result<(Bytes, Revision), StoreError>, Status> {
        if meta::depth(object) > DEPTH_MAX {
            return Err(Status::bad_request(format!(
                "the object is nested deeper than {DEPTH_MAX} levels"
            )));
        }
        let stored = self.to_stored(object).await?;
        let (core, bucket) = (self.server.core(), self.bucket());
        let sealed = core
            .codec
            .seal(&bucket.fields(), key, &stored)
            .map_err(Status::internal)?;
        if sealed.value.len() > OBJECT_MAX {
            return Err(Status {
                code: 500,
                ..Status::new(Reason::Unknown, "etcdserver: request is too large")
            });
        }
        let plain = sealed.plain.clone();
        let mutation = Mutation {
            key: key.clone(),
            expect,
            change: Change::Put(sealed.value),
            class,
            attachment: Some(sealed.attachment),
        };
        let committed = self.commit(mutation, object).await?;
        // The cache has the response already, unless a later write has replaced it.
        Ok(committed.map(|revision| match bucket.get(key) {
            Some(cached) if cached.revision == revision => (cached.bytes(), revision),
            _ => (splice(&plain, revision), revision),
        }))
    }

    /// Commits with the riders, retrying on contention.
    async fn commit(
        &self,
        mutation: Mutation,
        object: &Value,
    ) -> Result<Result<Revision, StoreError>, Status> {
        let core = self.server.core();
        let mut locks = Vec::new();
        for rider in &self.riders {
            locks.push(rider.lock().lock_owned().await);
        }
        loop {
            let mut transaction = self.fenced(mutation.clone());
            // Other requests would wait for the riders' locks.
            transaction.may_linger = locks.is_empty() && self.reports_progress();
            if mutation.expect == Expect::Absent && self.def.is_custom() {
                // Take the guard first, so that the check sees at least the state that the guard allows.
                transaction.guards.extend(self.crd_guard());
                self.check_still_made(object)?;
            }
            for rider in &self.riders {
                if !rider.attach(&mut transaction)? {
                    return Ok(Err(StoreError::Contended));
                }
            }
            match core.store.transact(transaction).await {
                Err(StoreError::Contended) if Instant::now() < self.deadline => {}
                result => return Ok(result),
            }
        }
    }

    /// Whether the write only reports what has happened to Pods. See docs/decisions/0456-status-writes-share-syncs.md.
    fn reports_progress(&self) -> bool {
        match (self.def.group(), &*self.def.plural) {
            ("apps", _) => self.target.subresource.as_deref() == Some("status"),
            // The nodes' proxies read EndpointSlices.
            ("", "endpoints") => true,
            _ => false,
        }
    }

    fn fenced(&self, mutation: Mutation) -> Transaction {
        Transaction {
            term: self.fence,
            ..mutation.into()
        }
    }

    /// Guards against another server starting to delete the CRD before this one sees it.
    fn crd_guard(&self) -> Option<Guard> {
        let core = self.server.core();
        if !core.store.is_replicated() {
            return None;
        }
        let crds = core.registry.snapshot().by_kind(
            "apiextensions.k8s.io",
            "v1",
            "CustomResourceDefinition",
        )?;
        Some(Guard {
            key: crds
                .key(None, &format!("{}.{}", self.def.plural, self.def.group()))
                .into(),
            unchanged_since: core.cache.revision(),
            must_exist: true,
        })
    }

    /// Fails if the CRD has been deleted or is terminating since the request began, so that no object is orphaned.
    fn check_still_made(&self, object: &Value) -> Result<(), Status> {
        let Some(custom) = &self.def.custom else {
            return Ok(());
        };
        let row = self
            .server
            .core()
            .resource_def(self.def.group(), &self.def.plural)
            .filter(|row| row.custom.as_ref().is_some_and(|now| now.uid == custom.uid))
            .ok_or_else(no_such_resource)?;
        if row.allows(Verb::Create) {
            return Ok(());
        }
        let name = meta::text(object, &["metadata", "name"]);
        let why = "create not allowed while custom resource definition is terminating";
        Err(Status::forbidden(
            self.def.group(),
            &self.def.plural,
            name,
            why,
        ))
    }

    /// Removes the object from the store; `object` is what watches see as the last state.
    pub async fn remove(
        &self,
        key: &Key,
        expect: Expect,
        object: &Value,
    ) -> Result<Result<Revision, StoreError>, Status> {
        let last = self
            .server
            .core()
            .codec
            .plain(object)
            .map_err(Status::internal)?;
        let mutation = Mutation {
            key: key.clone(),
            expect,
            change: Change::Delete,
            class: class_of(&self.def, object, None),
            attachment: Some(last),
        };
        let result = self
            .server
            .core()
            .store
            .transact(self.fenced(mutation))
            .await;
        if result.is_ok()
            && let Some(hook) = self.server.reserve(&self.def)
        {
            hook.deleted(&self.server, object).await;
        }
        Ok(result)
    }
}

/// A lost race is no error; anything else is.
fn lost(error: StoreError) -> Result<(), Status> {
    match error {
        StoreError::RevisionMismatch { .. }
        | StoreError::KeyExists { .. }
        | StoreError::Contended => Ok(()),
        error => Err(store_failed(error)),
    }
}

/// Whether the object can now be removed: deletion was requested, the grace period is over, and this write removed the
/// last finalizer.
fn is_released(def: &ResourceDef, object: &Value, old: &Value) -> bool {
    let grace = meta::integer(old, &["metadata", "deletionGracePeriodSeconds"]).unwrap_or(0);
    !meta::at(old, &["metadata", "deletionTimestamp"]).is_null()
        && grace == 0
        && metadata::finalizers(object).is_empty()
        && !def.strategy.is_held(object)
}

/// The durability that this write needs. Creates and deletions have no `old` object.
fn class_of(def: &ResourceDef, object: &Value, old: Option<&Value>) -> Class {
    let may_be_lost = match old {
        Some(old) => def.strategy.is_renewal(object, old),
        None => def.strategy.is_derived(object),
    };
    if def.volatile || may_be_lost {
        Class::Volatile
    } else {
        Class::Durable
    }
}

/// Copies a `metadata` field from the old object.
fn keep(object: &mut Value, old: &Value, field: &str) {
    match meta::at(old, &["metadata", field]) {
        Value::Null => {
            meta::remove(object, &["metadata", field]);
        }
        value => meta::set(object, &["metadata", field], value.clone()),
    }
}

/// Restores the `managedFields` timestamps if nothing else changed, making the write a no-op.
fn keep_times(object: &mut Value, old: &Value) {
    let new = meta::items(object, &["metadata", "managedFields"]);
    let before = meta::items(old, &["metadata", "managedFields"]);
    let same = new.len() == before.len()
        && new != before
        && new
            .iter()
            .zip(before)
            .all(|(a, b)| same_beside(a, b, "time"));
    if !same {
        return;
    }
    if same_beside(object, old, "metadata")
        && same_beside(
            meta::get(object, "metadata"),
            meta::get(old, "metadata"),
            "managedFields",
        )
    {
        let before = before.to_vec();
        meta::set(object, &["metadata", "managedFields"], before);
    }
}

/// Whether two objects are equal apart from the field `ignored`.
fn same_beside(a: &Value, b: &Value, ignored: &str) -> bool {
    let members = |value: &'_ Value| {
        let map = value.as_object();
        map.map_or(0, |map| map.len() - usize::from(map.contains_key(ignored)))
    };
    members(a) == members(b)
        && meta::entries(a, &[])
            .filter(|(key, _)| *key != ignored)
            .all(|(key, value)| b.get(key) == Some(value))
}
