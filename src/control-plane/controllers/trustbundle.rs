//! Publishes the CAs that verify the API server as the ClusterTrustBundle of `kubernetes.io/kube-apiserver-serving`.
//!
//! The bundle's name ends in a hash of its content, so each phase of a CA rotation replaces the object.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::{ClusterTrustBundle, ClusterTrustBundleSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use ring::digest::{SHA256, digest};
use sampan_client::runtime::{Action, Controller, Plan, Watches, WriteMode};
use sampan_client::{ListParams, Lister, ObjectKey};
use serde_json::json;

use crate::Settings;

const SIGNER: &str = "kubernetes.io/kube-apiserver-serving";

pub struct TrustBundlePublisher {
    bundles: Lister<ClusterTrustBundle>,
    wanted: Arc<ClusterTrustBundle>,
}

pub struct Observed {
    /// All bundles of the signer.
    bundles: Vec<Arc<ClusterTrustBundle>>,
    wanted: Arc<ClusterTrustBundle>,
}

fn bundle_of(ca_pem: &str) -> ClusterTrustBundle {
    // The API rejects duplicates, and the old and the new CA of a rotation may share a root.
    let mut certificates = String::new();
    for block in ca_pem.split_inclusive("-----END CERTIFICATE-----") {
        if let Some(start) = block.find("-----BEGIN CERTIFICATE-----")
            && !certificates.contains(&block[start..])
        {
            certificates.push_str(&block[start..]);
            certificates.push('\n');
        }
    }

    let hash = digest(&SHA256, certificates.as_bytes());
    let hash = sampan_pki::certificate::hex(&hash.as_ref()[..12]);
    ClusterTrustBundle {
        metadata: ObjectMeta {
            name: Some(format!("{}:{hash}", SIGNER.replace('/', ":"))),
            ..ObjectMeta::default()
        },
        spec: ClusterTrustBundleSpec {
            signer_name: Some(SIGNER.to_owned()),
            trust_bundle: certificates,
        },
    }
}

impl Controller<Settings> for TrustBundlePublisher {
    const NAME: &'static str = "kube-apiserver-serving-clustertrustbundle-publisher-controller";
    const IDENTITY: &'static str = "kube-apiserver-serving-clustertrustbundle-publisher";
    const WORKERS: usize = 1;

    type Observed = Observed;

    fn new(watches: &mut Watches<'_>, settings: &Settings) -> Self {
        watches.queue().add(ObjectKey::cluster(SIGNER));
        let of_signer = ListParams::fields(format!("spec.signerName={SIGNER}"));
        Self {
            bundles: watches.mapped_with(of_signer, |_| vec![ObjectKey::cluster(SIGNER)]),
            wanted: Arc::new(bundle_of(&settings.root_ca_pem)),
        }
    }

    fn observe(&self, _: &ObjectKey) -> Option<Observed> {
        Some(Observed {
            bundles: self.bundles.list(None),
            wanted: Arc::clone(&self.wanted),
        })
    }

    fn reconcile(observed: &Observed, _: Timestamp) -> Plan {
        let wanted = &*observed.wanted;
        let (current, outdated): (Vec<_>, Vec<_>) = observed
            .bundles
            .iter()
            .partition(|bundle| bundle.metadata.name == wanted.metadata.name);

        let mut plan = Plan::default();
        match current.first() {
            None => plan.push(Action::create(wanted)),
            Some(current) if current.spec != wanted.spec => {
                let key = ObjectKey::of(&current.metadata);
                let change = json!({"spec": wanted.spec});
                plan.push(Action::write::<ClusterTrustBundle>(
                    &key,
                    WriteMode::Put,
                    change,
                ));
            }
            Some(_) => {}
        }
        // A plan stops at a failure, so Pods are never left without a bundle.
        for bundle in outdated {
            plan.push(Action::delete(&**bundle));
        }
        plan
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::at;

    fn pem(bodies: &[&str]) -> String {
        let block =
            |body| format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n");
        bodies.iter().map(block).collect()
    }

    #[test]
    fn the_new_bundle_is_published_before_the_old_one_is_deleted() {
        let wanted = bundle_of(&pem(&["old", "root", "new", "root"]));
        assert_eq!(wanted.spec.trust_bundle, pem(&["old", "root", "new"]));
        let verbs = |existing: &ClusterTrustBundle| {
            let observed = Observed {
                bundles: vec![Arc::new(existing.clone())],
                wanted: Arc::new(wanted.clone()),
            };
            let lines = TrustBundlePublisher::reconcile(&observed, at(0)).lines();
            let verbs = lines.iter().filter_map(|line| line.split(' ').next());
            verbs.collect::<Vec<_>>().join(" ")
        };

        assert_eq!(verbs(&bundle_of(&pem(&["old", "root"]))), "create delete");
        assert_eq!(verbs(&wanted), "");
        let mut edited = wanted.clone();
        edited.spec.trust_bundle = pem(&["other"]);
        assert_eq!(verbs(&edited), "write");
    }
}
