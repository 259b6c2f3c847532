//! The notice for each kind of certificate, if its end is near. Pure.

use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use k8s_openapi::api::core::v1::{Pod, Secret};
use sampan_ingress::issuing::replacement_command;
use sampan_pki::certificate::certificates_from_pem;
use sampan_pki::chain::first_to_expire;
use sampan_pki::expiry::{ADMIN, renewal_command};
use sampan_pki::{CertificateInfo, ServerPki};
use sampan_types::certificate::Notice;

use super::{CLUSTER, notice};
use crate::{home, secrets};

/// An operator renews its Secret at a time of its own, which has passed only this close to the end.
const MANAGED_NOTICE: Duration = Duration::from_secs(7 * 86_400);

/// One notice for all CAs, as one rotation replaces them all. The dates of the peer CA are never checked.
pub(super) fn cluster_ca(pki: &ServerPki, now: SystemTime) -> Option<Notice> {
    let all = [
        &pki.server_ca,
        &pki.client_ca,
        &pki.request_header_ca,
        &pki.kubelet_ca,
    ];
    let all = Vec::from_iter(
        all.iter()
            .flat_map(|ca| first_to_expire(ca.certificate_pem())),
    );
    let ending = all.iter().filter(|ca| ca.warn_at() <= now);
    let first = ending.min_by_key(|ca| ca.not_after)?;

    // As Sampan and k3s name the CAs that they generate.
    let command = if all.iter().all(|ca| ca.common_name.contains("-ca@")) {
        "sudo sampan certificate rotate-ca   # on a server"
    } else {
        "sudo sampan certificate rotate-ca   # on a server; add --path DIR for new CAs of your own"
    };
    let what = format!("The cluster's CA {}", first.common_name);
    notice::new(CLUSTER, &what, first, command, now)
}

/// `pem` is empty while no host uses the home CA.
pub(super) fn home_ca(pem: &str, now: SystemTime) -> Option<Notice> {
    let command = format!(
        "{}   # on a server; then trust the new CA on each device",
        home::ROTATE
    );
    notice::new(
        CLUSTER,
        "The home CA",
        &first_to_expire(pem).ok()?,
        &command,
        now,
    )
}

/// `key` is the Secret's `NAMESPACE/NAME`.
pub(super) fn secret(key: &str, secret: &Secret, now: SystemTime) -> Option<Notice> {
    let certificate = CertificateInfo::from_pem(secrets::text(secret, "tls.crt")?).ok()?;
    let is_managed = secret.metadata.owner_references.is_some()
        || sampan_client::nodes::annotation(&secret.metadata, "cert-manager.io/certificate-name")
            .is_some();
    if is_managed && now + MANAGED_NOTICE < certificate.not_after {
        return None;
    }
    let what = format!("The certificate in Secret {key}, which a Pod mounts,");
    notice::new(
        CLUSTER,
        &what,
        &certificate,
        &replacement_command(key)?,
        now,
    )
}

pub(super) fn mounts(pod: &Pod, secret: &str) -> bool {
    let mut volumes = pod
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten());
    volumes.any(|volume| {
        let direct = volume
            .secret
            .iter()
            .filter_map(|source| source.secret_name.as_ref());
        let projected = volume
            .projected
            .iter()
            .flat_map(|projected| projected.sources.iter().flatten());
        let projected = projected.filter_map(|source| Some(&source.secret.as_ref()?.name));
        direct.chain(projected).any(|name| name == secret)
    })
}

/// `name` is that of the notice.
pub(super) fn kubeconfig(
    name: &str,
    certificate: &CertificateInfo,
    address: IpAddr,
    now: SystemTime,
) -> Option<Notice> {
    let user = &certificate.common_name;
    let what = format!(
        "The certificate in a kubeconfig of {user}, used from {},",
        address.to_canonical()
    );
    let mut command = renewal_command(user).to_owned();
    if user != ADMIN {
        command += &format!("; then: kubectl delete expiringcertificate {name}");
    }
    notice::new("client", &what, certificate, &command, now)
}

/// The certificate with which a file stops working: the first of a leaf's chain to expire, or the last of a CA bundle.
pub(super) fn end_of_file(pem: &str) -> Option<CertificateInfo> {
    if !CertificateInfo::from_pem(pem).ok()?.is_authority {
        return first_to_expire(pem).ok();
    }
    let bundle = certificates_from_pem(pem).ok()?;
    bundle
        .iter()
        .flat_map(|der| CertificateInfo::from_der(der))
        .max_by_key(|ca| ca.not_after)
}
