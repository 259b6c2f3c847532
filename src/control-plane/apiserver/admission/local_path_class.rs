//! LocalPathClass: lets a manifest that was written for k3s's provisioner update a class of the built-in one.
//!
//! The provisioner of a class is immutable, and ours stays in the stored class: nodes take k3s's name in the class
//! `local-path` to mean that the owner runs that provisioner, and then create no volumes.

use sampan_api::Status;
use sampan_api::meta::{self, text};
use sampan_types::keys::LOCAL_PATH_PROVISIONER;
use serde_json::Value;

use super::is;
use crate::registry::hooks::{Admission, AdmissionRequest, Operation};

const K3S_PROVISIONER: &str = "rancher.io/local-path";

pub(super) struct LocalPathClass;

impl Admission for LocalPathClass {
    fn name(&self) -> &'static str {
        "LocalPathClass"
    }

    fn handles(&self, operation: Operation) -> bool {
        operation == Operation::Update
    }

    fn mutate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        if is(request, "storage.k8s.io", "storageclasses")
            && let Some(old) = request.old
        {
            request
                .warnings
                .extend(keep_provisioner(&mut request.object, old));
        }
        Ok(())
    }
}

/// Puts our provisioner back where the update would replace it with k3s's, and returns the warning for that.
fn keep_provisioner(class: &mut Value, old: &Value) -> Option<String> {
    if text(old, &["provisioner"]) != LOCAL_PATH_PROVISIONER
        || text(class, &["provisioner"]) != K3S_PROVISIONER
    {
        return None;
    }
    meta::set(class, &["provisioner"], LOCAL_PATH_PROVISIONER);
    Some(format!(
        "provisioner: stays {LOCAL_PATH_PROVISIONER}, which does the work of {K3S_PROVISIONER}; to run that \
         provisioner yourself, set --disable=local-storage and create the class again"
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_built_in_provisioner_is_kept_and_only_against_that_of_k3s() {
        for (old, sent, stored) in [
            (
                LOCAL_PATH_PROVISIONER,
                K3S_PROVISIONER,
                LOCAL_PATH_PROVISIONER,
            ),
            (
                LOCAL_PATH_PROVISIONER,
                "example.test/disk",
                "example.test/disk",
            ),
            (K3S_PROVISIONER, K3S_PROVISIONER, K3S_PROVISIONER),
            ("example.test/disk", K3S_PROVISIONER, K3S_PROVISIONER),
        ] {
            let mut class = json!({"provisioner": sent});
            let warning = keep_provisioner(&mut class, &json!({"provisioner": old}));
            assert_eq!(class["provisioner"], stored);
            assert_eq!(warning.is_some(), sent != stored);
        }
    }
}
