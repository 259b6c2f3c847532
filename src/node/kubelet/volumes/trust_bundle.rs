//! Renders the file of a `clusterTrustBundle` projection. Pure.

use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::ClusterTrustBundleProjection;
use sampan_api::selector::{ParseError, Selector};
use sampan_pki::certificate::{certificates_from_pem, pem_block};
use sampan_reasons::kubelet::TRUST_BUNDLE_MISSING;
use serde_json::json;
use std::collections::BTreeSet;
use std::sync::Arc;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the ClusterTrustBundles cannot be listed")]
    NotListed,
    #[error("{}", TRUST_BUNDLE_MISSING.format([.0]))]
    Missing(String),
    #[error("invalid label selector: {0}")]
    Selector(#[from] ParseError),
    #[error("invalid ClusterTrustBundle: {0}")]
    Pem(#[from] sampan_pki::Error),
}

/// The certificates of the selected bundles, without duplicates or comments. `bundles` is `None` while they are unknown.
pub fn render(
    bundles: Option<&[Arc<ClusterTrustBundle>]>,
    source: &ClusterTrustBundleProjection,
) -> Result<String, Error> {
    let selector = Selector::from_object(&json!(source.label_selector))?;
    let is_selected = |bundle: &&Arc<ClusterTrustBundle>| {
        if source.name.is_some() {
            bundle.metadata.name == source.name
        } else {
            bundle.spec.signer_name == source.signer_name
                && selector.matches(&bundle.metadata.labels)
        }
    };

    let mut anchors = BTreeSet::new();
    for bundle in bundles.ok_or(Error::NotListed)?.iter().filter(is_selected) {
        let certificates = certificates_from_pem(&bundle.spec.trust_bundle)?;
        anchors.extend(certificates.iter().map(|der| pem_block("CERTIFICATE", der)));
    }
    if !anchors.is_empty() || source.optional == Some(true) {
        return Ok(String::from_iter(anchors));
    }

    let signer = source.signer_name.as_deref().unwrap_or_default();
    Err(Error::Missing(match &source.name {
        Some(name) => format!("the name {name}"),
        None if selector.is_nothing() => "an absent labelSelector; use {} to select all".to_owned(),
        None if selector.is_everything() => format!("the signer {signer}"),
        None => format!("the signer {signer} and the labels {selector}"),
    }))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::from_value;

    fn pem(anchors: &str) -> String {
        anchors
            .bytes()
            .map(|byte| pem_block("CERTIFICATE", &[byte]))
            .collect()
    }

    #[test]
    fn bundles_are_selected_by_name_or_by_signer_and_labels() {
        let bundles = [
            ("old", "x/y", "ba"),
            ("new", "x/y", "bc"),
            ("other", "x/z", "d"),
        ];
        let bundles = bundles.map(|(name, signer, anchors)| {
            let bundle = json!({"metadata": {"name": name, "labels": {"age": name}},
                "spec": {"signerName": signer, "trustBundle": format!("comment\n{}", pem(anchors))}});
            Arc::new(from_value(bundle).unwrap())
        });

        for (source, expected) in [
            (json!({"name": "other"}), Some("d")),
            (json!({"name": "absent"}), None),
            (json!({"name": "absent", "optional": true}), Some("")),
            (json!({"signerName": "x/y"}), None),
            (
                json!({"signerName": "x/y", "labelSelector": {}}),
                Some("abc"),
            ),
            (
                json!({"signerName": "x/y", "labelSelector": {"matchLabels": {"age": "new"}}}),
                Some("bc"),
            ),
        ] {
            let source = from_value(source).unwrap();
            assert_eq!(
                render(Some(&bundles), &source).ok(),
                expected.map(pem),
                "{source:?}"
            );
            assert!(matches!(render(None, &source), Err(Error::NotListed)));
        }
    }
}
