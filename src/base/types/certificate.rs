//! The custom resource `ExpiringCertificate`: a certificate that ends soon, and that nothing renews.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::crd::{CustomResource, object};

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ExpiringCertificate {
    pub metadata: ObjectMeta,
    pub spec: Notice,
}

/// The `spec` of an object.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Notice {
    /// What maintains it: `cluster`, `server/NAME` or `client`.
    pub source: String,
    pub message: String,
    pub command: String,
    pub expired: bool,
    /// When the certificate was last known to be in use, to within a day, in seconds since 1970.
    pub last_seen: i64,
}

crate::custom_resource!(
    ExpiringCertificate,
    "certificates.sampan.io",
    "expiringcertificates",
    ClusterResourceScope
);

impl CustomResource for ExpiringCertificate {
    const COLUMNS: &[(&str, &str, u8)] = &[("Message", ".spec.message", 0)];

    fn schema() -> Value {
        let text = json!({"type": "string"});
        let fields = json!({"source": text, "message": text, "command": text, "expired": {"type": "boolean"}, "lastSeen": {"type": "integer"}});
        object(json!({"spec": object(fields)}))
    }
}
