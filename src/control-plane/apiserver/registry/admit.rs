//! Runs the admission plugins for a write.

use sampan_api::{Status, Verb, meta};
use serde_json::Value;

use super::call::Call;
use super::codec;
use super::hooks::{AdmissionRequest, Operation, Reinvocation};

impl Call {
    /// Runs mutating admission, then reapplies the kind's defaults.
    pub(super) async fn mutate(
        &mut self,
        operation: Operation,
        object: Value,
        old: Option<&Value>,
    ) -> Result<Value, Status> {
        let mut changed = self.admit_change(operation, object, old).await?;
        codec::default(&self.def, &mut changed);
        Ok(changed)
    }

    /// Runs mutating admission on a subresource's representation of the object.
    pub(super) async fn admit_shown(&mut self, shown: Value, old: &Value) -> Result<Value, Status> {
        self.admit_change(Operation::Update, shown, Some(old)).await
    }

    async fn admit_change(
        &mut self,
        operation: Operation,
        object: Value,
        old: Option<&Value>,
    ) -> Result<Value, Status> {
        let name = meta::text(&object, &["metadata", "name"]).to_owned();
        let server = self.server.clone();
        let mut request = self.admission(operation, object, old, &name);
        let result = server.admission().mutate(&mut request).await;
        let AdmissionRequest {
            object: changed,
            warnings,
            annotations,
            ..
        } = request;
        self.warnings.extend(warnings);
        self.record.annotate_all(&annotations);
        result?;
        Ok(changed)
    }

    /// Validating admission.
    pub async fn validate(
        &mut self,
        operation: Operation,
        object: &mut Value,
        old: Option<&Value>,
        name: &str,
    ) -> Result<(), Status> {
        let server = self.server.clone();
        let mut request = self.admission(operation, object.take(), old, name);
        let result = server.admission().validate(&mut request).await;
        let AdmissionRequest {
            object: same,
            warnings,
            annotations,
            riders,
            ..
        } = request;
        *object = same;
        self.warnings.extend(warnings);
        self.record.annotate_all(&annotations);
        self.riders.extend(riders);
        result
    }

    /// Runs both admission phases for a deletion.
    pub async fn admit_deletion(&mut self, old: &Value) -> Result<(), Status> {
        if self.admitted {
            return Ok(());
        }
        // The admission requests of a deletecollection carry no name.
        let name = match self.verb {
            Verb::DeleteCollection => String::new(),
            _ => meta::text(old, &["metadata", "name"]).to_owned(),
        };
        let server = self.server.clone();
        let mut request = self.admission(Operation::Delete, Value::Null, Some(old), &name);
        let mut result = server.admission().mutate(&mut request).await;
        if result.is_ok() {
            result = server.admission().validate(&mut request).await;
        }
        let warnings = std::mem::take(&mut request.warnings);
        let annotations = std::mem::take(&mut request.annotations);
        drop(request);
        self.warnings.extend(warnings);
        self.record.annotate_all(&annotations);
        result
    }

    fn admission<'r>(
        &'r self,
        operation: Operation,
        object: Value,
        old: Option<&'r Value>,
        name: &'r str,
    ) -> AdmissionRequest<'r> {
        AdmissionRequest {
            operation,
            verb: self.verb,
            user: &self.user,
            def: &self.def,
            version: &self.version,
            subresource: self.subresource(),
            namespace: self.object_namespace(),
            name,
            object,
            old,
            options: &self.options,
            dry_run: self.options.is_dry_run(),
            now: self.now,
            deadline: self.deadline,
            warnings: Vec::new(),
            annotations: Vec::new(),
            repeat: Reinvocation::default(),
            riders: Vec::new(),
        }
    }
}
