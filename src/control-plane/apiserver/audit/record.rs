//! The audit record of one request as it passes through the server.
//!
//! Each handler of the request holds a clone. If the last clone is dropped before the outcome is recorded, the event is
//! written as it is. Thus a watch, a streaming session or a write whose client has gone is logged when it ends.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use sampan_api::{Status, UserInfo};
use serde_json::Value;

use super::Auditor;
use super::event::{
    AuthenticationMetadata, Event, ObjectRef, ResponseStatus, encode_object, encode_raw_object,
};
use super::policy::{Decision, Level, Stage};
use super::queue::Receipt;
use crate::auth::authorizer::Decision as Authorization;

/// Cheap to clone, and a no-op if the request is not audited.
#[derive(Clone, Default)]
pub struct Record(Option<Arc<RecordState>>);

struct RecordState {
    auditor: Arc<Auditor>,
    decision: Decision,
    /// The event, and whether its final stage has been written.
    event: Mutex<(Event, bool)>,
}

impl std::fmt::Debug for Record {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Record").field(&self.level()).finish()
    }
}

impl Record {
    pub(super) fn new(auditor: Arc<Auditor>, decision: Decision, event: Event) -> Self {
        Self(Some(Arc::new(RecordState {
            auditor,
            decision,
            event: Mutex::new((event, false)),
        })))
    }

    /// The request's record, for handlers that outlive the request: the event ends when the last clone is dropped.
    pub fn of<T>(request: &http::Request<T>) -> Self {
        request.extensions().get().cloned().unwrap_or_default()
    }

    pub fn level(&self) -> Level {
        let noted = self.0.as_ref();
        noted.map_or(Level::None, |noted| noted.decision.level)
    }

    fn change(&self, level: Level, change: impl FnOnce(&mut Event, &Decision)) {
        if let Some(noted) = self
            .0
            .as_ref()
            .filter(|noted| noted.decision.level >= level)
        {
            change(&mut noted.event().0, &noted.decision);
        }
    }

    /// Adds an annotation. The first value for a key wins.
    pub fn annotate(&self, key: &str, value: &str) {
        self.change(Level::Metadata, |event, _| {
            let known = event.annotations.entry(key.to_owned());
            known.or_insert_with(|| value.to_owned());
        });
    }

    pub fn annotate_all(&self, annotations: &[(String, String)]) {
        for (key, value) in annotations {
            self.annotate(key, value);
        }
    }

    /// Records the authorization decision and its reason.
    pub fn decided(&self, decision: &Authorization) {
        let (word, reason) = match decision {
            Authorization::Allow(reason) => ("allow", reason),
            Authorization::Deny(reason) | Authorization::NoOpinion(reason) => ("forbid", reason),
        };
        self.annotate("authorization.k8s.io/decision", word);
        self.annotate("authorization.k8s.io/reason", reason);
    }

    /// `constraint` is the verb of the constrained impersonation mode that allowed it.
    pub fn impersonates(&self, user: &Arc<UserInfo>, constraint: Option<&'static str>) {
        self.change(Level::Metadata, |event, _| {
            event.impersonated_user = Some(Arc::clone(user));
            event.authentication_metadata = constraint.map(|verb| AuthenticationMetadata {
                impersonation_constraint: verb,
            });
        });
    }

    /// Completes the event's `objectRef` from the request's object.
    pub fn sends(&self, object: &Value) {
        self.change(Level::Metadata, |event, _| {
            let target = event.object_ref.get_or_insert_with(ObjectRef::default);
            target.complete(object);
        });
    }

    /// Records the request body.
    pub fn request_object(&self, object: impl FnOnce() -> Value) {
        self.change(Level::Request, |event, decision| {
            event.request_object = encode_object(object(), decision.omit_managed_fields);
        });
    }

    pub fn response_object(&self, object: &Bytes) {
        self.change(Level::RequestResponse, |event, decision| {
            event.response_object = encode_raw_object(object, decision.omit_managed_fields);
        });
    }

    /// Records the response's `Status`, at every level.
    pub fn response_status(&self, status: ResponseStatus) {
        self.change(Level::Metadata, |event, _| {
            event.response_status = Some(status);
        });
    }

    pub fn refused(&self, status: &Status) {
        if self.0.is_some() {
            self.response_status(ResponseStatus::of_failure(status));
            self.response_object(&Bytes::from(status.to_json().to_string()));
        }
    }

    pub fn code(&self, code: u16) {
        self.change(Level::Metadata, |event, _| {
            let status = event.response_status.get_or_insert_default();
            status.code = code;
        });
    }

    /// Writes the first stage. Fails if a strict backend cannot write the event.
    pub async fn received(&self) -> Result<(), Status> {
        let Some(noted) = &self.0 else {
            return Ok(());
        };
        let receipt = noted.write(Stage::RequestReceived);
        if receipt.permits().await {
            return Ok(());
        }
        noted.auditor.count_rejected();
        Err(Status::internal("failed to store audit event"))
    }

    /// Records that the response to a long-running request has started.
    pub fn started(&self) {
        if let Some(noted) = &self.0 {
            drop(noted.write(Stage::ResponseStarted));
        }
    }

    /// Writes the final stage and waits for the blocking backends.
    pub async fn end(&self, stage: Stage) {
        let receipt = self.0.as_ref().map(|noted| noted.end(stage));
        if let Some(receipt) = receipt {
            receipt.settled().await;
        }
    }
}

impl RecordState {
    fn event(&self) -> MutexGuard<'_, (Event, bool)> {
        self.event.lock()
    }

    fn write(&self, stage: Stage) -> Receipt {
        self.auditor
            .write(&mut self.event().0, stage, &self.decision)
    }

    /// Writes the final stage at most once.
    fn end(&self, stage: Stage) -> Receipt {
        let mut event = self.event();
        if std::mem::replace(&mut event.1, true) {
            return Receipt::default();
        }
        if event.0.response_status.is_none() {
            event.0.response_status = Some(ResponseStatus::closed_early());
        }
        self.auditor.write(&mut event.0, stage, &self.decision)
    }
}

impl Drop for RecordState {
    fn drop(&mut self) {
        drop(self.end(Stage::ResponseComplete));
    }
}
