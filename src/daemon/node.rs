//! This node's name and addresses, from the settings and the machine.

use std::net::IpAddr;
use std::path::Path;

use anyhow::anyhow;
use sampan_api::user::well_known::NODE_USER_PREFIX;
use sampan_config::Settings;
use sampan_config::settings::Taint;
use sampan_data_dir::RESTORED_NODE_NAME;
use sampan_kubelet::arguments;
use sampan_network::host_facts;
use sampan_pki::CertificateInfo;
use sampan_util::disk;

#[derive(Debug, Clone)]
pub(crate) struct NodeIdentity {
    pub(crate) name: String,
    pub(crate) ips: Vec<IpAddr>,
}

/// Notices about node configuration that has no effect.
pub(crate) fn notices(settings: &Settings) -> Vec<String> {
    let mut notices = arguments::warnings(&settings.kubelet_args);
    if settings.container_runtime_endpoint.is_some()
        && disk::exists(&settings.private_registry).unwrap_or(false)
    {
        notices.push(format!(
            "ignoring {}: configure registries in the runtime of --container-runtime-endpoint",
            settings.private_registry.display()
        ));
    }
    notices
}

impl NodeIdentity {
    pub(crate) fn of(settings: &Settings) -> anyhow::Result<Self> {
        // Validate before anything is started.
        let mut kubelet = sampan_kubelet::Settings::new("", settings.agent_dir());
        arguments::apply(&mut kubelet, &settings.kubelet_args)?;
        check_labels_and_taints(settings)?;
        let name = match &settings.node_name {
            Some(name) if settings.with_node_id => with_id(name, stored_name(settings)?)?,
            Some(name) => name.clone(),
            None if settings.with_node_id => match stored_name(settings)? {
                Some(noted) => noted,
                None => with_id(&host_facts::node_name()?, None)?,
            },
            None => name(stored_name(settings)?, host_facts::node_name())?,
        };
        let ips = if settings.node_ips.is_empty() {
            vec![host_facts::node_address().unwrap_or(crate::placeholder::ADDRESS)]
        } else {
            settings.node_ips.clone()
        };
        Ok(Self { name, ips })
    }
}

/// The name in the kubelet's certificates, or the one that a restore chose. `None` before the node's first start. Fails if
/// the files are there but yield no name: the host name might register a second node.
fn stored_name(settings: &Settings) -> anyhow::Result<Option<String>> {
    let mut failure = None;
    for file in ["tls/client-kubelet.crt", "tls/serving-kubelet.crt"] {
        match read_certificate(&settings.agent_dir().join(file)) {
            Ok(Some(info)) => {
                return Ok(info
                    .common_name
                    .strip_prefix(NODE_USER_PREFIX)
                    .map(str::to_owned));
            }
            Ok(None) => {}
            Err(error) => failure = failure.or(Some(error)),
        }
    }
    if let Some(error) = failure {
        // A server's own certificate lists its node's name.
        let serving =
            read_certificate(&settings.server_dir().join("tls/serving-kube-apiserver.crt"));
        let listed = serving
            .ok()
            .flatten()
            .map(|info| info.dns_names)
            .unwrap_or_default();
        let host = host_facts::node_name().ok();
        let name = host.filter(|host| !settings.with_node_id && listed.contains(host));
        return name.map(Some).ok_or_else(|| {
            anyhow!("{error}. It records this node's name: pass the name with --node-name, without --with-node-id")
        });
    }

    let path = settings.data_dir.join(RESTORED_NODE_NAME);
    match disk::read_text(&path)? {
        Some(name) if !sampan_config::values::is_node_name(&name) => Err(disk::Error::damaged(
            &path,
            "it holds no node name; pass it with --node-name",
        )
        .into()),
        name => Ok(name),
    }
}

fn read_certificate(path: &Path) -> Result<Option<CertificateInfo>, disk::Error> {
    let info = disk::read_text(path)?.map(|pem| CertificateInfo::from_pem(&pem));
    info.transpose()
        .map_err(|error| disk::Error::damaged(path, error))
}

/// A server is known by its node's name, also if it runs without one.
pub(crate) fn server_name(
    settings: &Settings,
    node: Option<&NodeIdentity>,
) -> anyhow::Result<String> {
    let given = node.map(|node| &node.name).or(settings.node_name.as_ref());
    given.cloned().map_or_else(host_facts::node_name, Ok)
}

/// A renamed machine keeps its node name, to which its Pods and volumes are bound.
fn name(noted: Option<String>, host: anyhow::Result<String>) -> anyhow::Result<String> {
    let Some(noted) = noted else { return host };
    if host.as_ref().is_ok_and(|host| *host != noted) {
        tracing::info!(
            node = noted,
            "the host name has changed; the node keeps its name (setting --node-name registers a new node)"
        );
    }
    Ok(noted)
}

/// `NAME-ID` for `--with-node-id`. The node's certificate records the name, so the random ID survives restarts.
fn with_id(name: &str, noted: Option<String>) -> anyhow::Result<String> {
    let has_id = |noted: &String| {
        noted.rsplit_once('-').is_some_and(|(base, id)| {
            base == name && id.len() == 8 && id.bytes().all(|byte| byte.is_ascii_hexdigit())
        })
    };
    let noted = noted.filter(has_id);
    let full = noted.unwrap_or_else(|| format!("{name}-{:08x}", rand::random::<u32>()));
    anyhow::ensure!(
        sampan_config::values::is_node_name(&full),
        "option --with-node-id: the node name {full} is too long; set a shorter --node-name"
    );
    Ok(full)
}

/// With invalid ones, Node registration would fail and retry forever.
fn check_labels_and_taints(settings: &Settings) -> anyhow::Result<()> {
    for (key, value) in &settings.node_labels {
        arguments::check_label(key, value)
            .map_err(|why| anyhow!("option --node-label={key}={value}: {why}"))?;
    }
    for Taint { key, value, effect } in &settings.node_taints {
        arguments::check_taint(key, value, effect)
            .map_err(|why| anyhow!("option --node-taint={key}={value}:{effect}: {why}"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_node_keeps_its_name_when_the_host_gets_another_one() {
        let folder = std::env::temp_dir().join(format!("sampan-name-{}", std::process::id()));
        let mut settings = Settings {
            data_dir: folder.clone(),
            node_ips: vec!["192.0.2.1".parse().unwrap()],
            ..Settings::default()
        };
        let host = NodeIdentity::of(&settings).unwrap();
        assert_eq!(host.name, host_facts::node_name().unwrap());
        let before = NodeIdentity {
            name: "name-before".to_owned(),
            ..host
        };
        let pki = crate::certificates::ensure(&settings, Some(&before)).unwrap();
        crate::agent::membership::ensure_leaf(&settings, &pki, &before).unwrap();
        assert_eq!(NodeIdentity::of(&settings).unwrap().name, "name-before");

        let certificate = settings.agent_dir().join("tls/serving-kubelet.crt");
        std::fs::write(&certificate, "").unwrap();
        let error = NodeIdentity::of(&settings).unwrap_err().to_string();
        assert!(error.starts_with(certificate.to_str().unwrap()), "{error}");
        let unrenamed = NodeIdentity {
            name: host.name.clone(),
            ..before
        };
        crate::certificates::ensure(&settings, Some(&unrenamed)).unwrap();
        assert_eq!(NodeIdentity::of(&settings).unwrap().name, host.name);

        settings.node_name = Some("given".to_owned());
        assert_eq!(NodeIdentity::of(&settings).unwrap().name, "given");
        std::fs::remove_dir_all(folder).unwrap();
    }

    #[test]
    fn a_node_id_is_generated_once() {
        let first = with_id("pi", None).unwrap();
        assert!(first.starts_with("pi-") && first.len() == 11, "{first}");
        assert_eq!(with_id("pi", Some(first.clone())).unwrap(), first);
        assert!(with_id("new", Some(first)).unwrap().starts_with("new-"));
        assert!(with_id(&"a".repeat(60), None).is_err());
    }

    #[test]
    fn labels_and_taints_that_no_node_can_have_are_named() {
        let check = |label: (&str, &str), taint: &str| {
            check_labels_and_taints(&Settings {
                node_labels: vec![(label.0.to_owned(), label.1.to_owned())],
                node_taints: vec![Taint {
                    key: taint.to_owned(),
                    value: String::new(),
                    effect: "NoExecute".to_owned(),
                }],
                ..Settings::default()
            })
        };
        assert!(check(("disk", "ssd"), "example.com/gpu").is_ok());
        let told = check(("disk", "s s"), "gpu").unwrap_err().to_string();
        assert!(
            told.starts_with("option --node-label=disk=s s: a valid label"),
            "{told}"
        );
        let told = check(("node-role.kubernetes.io/worker", ""), "gpu").unwrap_err();
        assert!(told.to_string().contains("kubectl label node"), "{told}");
        let told = check(("disk", ""), "g p u").unwrap_err().to_string();
        assert!(
            told.starts_with("option --node-taint=g p u=:NoExecute: "),
            "{told}"
        );
    }
}
