//! A node may request certificates only for its own Pods. Signers rely on this: they take the spec as verified.

use sampan_api::meta::{at, get, items, text};
use serde_json::Value;

use super::{MIRROR, NodeRestriction, Refusal, Verdict, refuse};
use crate::admission::{cached, permitted};
use crate::registry::hooks::{AdmissionRequest, Operation};
use crate::request::ResourceAttributes;

impl NodeRestriction {
    pub(super) fn pod_certificate(&self, node: &str, request: &AdmissionRequest<'_>) -> Verdict {
        if request.operation != Operation::Create {
            return refuse(format!(
                "unexpected operation {}",
                request.operation.as_str()
            ));
        }
        let spec = get(&request.object, "spec");
        let named = text(spec, &["nodeName"]);
        if named != node {
            return refuse(format!(
                "PodCertificateRequest.Spec.NodeName={named:?}, which is not the requesting node {node:?}"
            ));
        }
        self.named_in(spec, "node", "nodes", None)?;

        let namespace = request.namespace;
        let pod = self.named_in(spec, "pod", "pods", Some(namespace))?;
        let shown = format!("{namespace}/{}", text(spec, &["podName"]));
        if text(&pod, &["spec", "nodeName"]) != node {
            return refuse(format!(
                "pod {shown:?} is not running on node {node:?} named in the PodCertificateRequest"
            ));
        }
        if !at(&pod, &["metadata", "annotations", MIRROR]).is_null() {
            return refuse(format!("pod {shown:?} is a mirror pod"));
        }

        let account = text(spec, &["serviceAccountName"]);
        if text(&pod, &["spec", "serviceAccountName"]) != account {
            return refuse(format!(
                "pod {shown:?} does not run as service account {account:?}"
            ));
        }
        self.named_in(spec, "serviceAccount", "serviceaccounts", Some(namespace))?;

        let signer = text(spec, &["signerName"]);
        let verb = "request-serviceaccounts-podcertificate-signer";
        let grant = ResourceAttributes {
            group: request.def.group(),
            version: &request.version.version,
            resource: &signer.replace('/', ":"),
            namespace,
            name: account,
            ..ResourceAttributes::default()
        };
        if mounts(&pod, signer) || permitted(&*self.authorizer, request.user, verb, grant).is_ok() {
            return Ok(());
        }
        refuse(format!(
            "pod {shown:?} does not mount a podCertificate projected volume for signer {signer:?}"
        ))
    }

    /// The object that the spec identifies by the name and UID fields that begin with `prefix`.
    fn named_in(
        &self,
        spec: &Value,
        prefix: &str,
        plural: &str,
        namespace: Option<&str>,
    ) -> Result<Value, Refusal> {
        let name = text(spec, &[&format!("{prefix}Name")]);
        let uid = text(spec, &[&format!("{prefix}UID")]);
        cached(&self.core, "", plural, namespace, name)
            .filter(|object| text(object, &["metadata", "uid"]) == uid)
            .ok_or_else(|| format!("there is no {prefix} {name:?} with the UID {uid:?}").into())
    }
}

fn mounts(pod: &Value, signer: &str) -> bool {
    items(pod, &["spec", "volumes"])
        .iter()
        .flat_map(|volume| items(volume, &["projected", "sources"]))
        .any(|source| at(source, &["podCertificate", "signerName"]) == signer)
}
