//! The run of helm that installs or upgrades a chart. Pure.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::core::v1::Secret;
use serde_json::json;

use super::command::{HelmError, Invocation, REGISTRY_FILE, REPOSITORIES_FILE};
use super::resources::{ChartSpec, HelmChart, HelmChartConfig, Values};
use super::set;

const MAX_RELEASE_NAME: usize = 53;
const REPOSITORY: &str = "repository";
const CA_FILE: &str = "repo-ca.pem";

type Secrets<'a> = &'a dyn Fn(&str) -> Option<Arc<Secret>>;

fn read(secrets: Secrets<'_>, name: &str, key: &str) -> Result<Vec<u8>, HelmError> {
    let value = secrets(name).and_then(|secret| Some(secret.data.as_ref()?.get(key)?.0.clone()));
    value.ok_or_else(|| {
        HelmError::Spec(format!(
            "Secret {name} in kube-system does not exist or has no key {key}"
        ))
    })
}

/// Later values win: the chart's, then its HelmChartConfig's, then `set`.
pub(super) fn invocation(
    chart: &HelmChart,
    config: Option<&HelmChartConfig>,
    secrets: Secrets<'_>,
) -> Result<Invocation, HelmError> {
    // Helm would refuse to uninstall it too, and the HelmChart could never be deleted.
    if chart.name().len() > MAX_RELEASE_NAME {
        return Err(HelmError::Spec(format!(
            "a release name has at most {MAX_RELEASE_NAME} characters"
        )));
    }
    let spec = &chart.spec;
    let mut run = Invocation::default();
    let mut flags = vec![
        format!("--namespace={}", chart.target_namespace()),
        "--reset-values".to_owned(),
    ];
    let options = [("version", &spec.version), ("timeout", &spec.timeout)];
    flags.extend(
        options
            .iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(name, value)| format!("--{name}={value}")),
    );
    let switches = [
        ("--create-namespace", spec.create_namespace),
        ("--take-ownership", spec.take_ownership),
        ("--insecure-skip-tls-verify", spec.insecure_skip_tls_verify),
        ("--plain-http", spec.plain_http),
    ];
    flags.extend(
        switches
            .iter()
            .filter(|(_, on)| *on)
            .map(|(flag, _)| (*flag).to_owned()),
    );
    if !spec.repo_ca.is_empty() {
        flags.push(format!(
            "--ca-file={}",
            run.file(CA_FILE, spec.repo_ca.as_bytes())
        ));
    }
    if let Some(secret) = &spec.docker_registry_secret {
        run.file(
            REGISTRY_FILE,
            &read(secrets, &secret.name, ".dockerconfigjson")?,
        );
    }
    let mut layers = layers(&spec.values, secrets)?;
    if let Some(config) = config {
        layers.extend(self::layers(&config.spec, secrets)?);
    }
    let set = set::values(&spec.set).map_err(|key| {
        HelmError::Spec(format!(
            "set: {key:?} is not a valid path, or conflicts with another"
        ))
    })?;
    layers.push(set.to_string().into());
    for (index, layer) in layers.iter().enumerate() {
        flags.push(format!(
            "--values={}",
            run.file(&format!("values-{index}.yaml"), layer)
        ));
    }
    let source = source(spec, &mut run, &mut flags, secrets)?;
    run.command(&["upgrade", "--install"], flags, &[chart.name(), &source]);
    Ok(run)
}

fn layers(values: &Values, secrets: Secrets<'_>) -> Result<Vec<Vec<u8>>, HelmError> {
    let mut layers = vec![values.values_content.clone().into_bytes()];
    layers.extend(
        values
            .values
            .is_object()
            .then(|| values.values.to_string().into_bytes()),
    );
    for secret in &values.values_secrets {
        for key in &secret.keys {
            layers.push(read(secrets, &secret.name, key)?);
        }
    }
    Ok(layers)
}

/// The chart argument.
fn source(
    spec: &ChartSpec,
    run: &mut Invocation,
    flags: &mut Vec<String>,
    secrets: Secrets<'_>,
) -> Result<String, HelmError> {
    if !spec.chart_content.is_empty() {
        let archive = STANDARD.decode(spec.chart_content.split_whitespace().collect::<String>());
        let archive = archive
            .map_err(|error| HelmError::Spec(format!("chartContent is not base64: {error}")))?;
        return Ok(run.file("chart.tgz", &archive));
    }
    if spec.chart.is_empty() {
        return Err(HelmError::Spec("set chart or chartContent".to_owned()));
    }
    if spec.repo.is_empty() || spec.chart.contains("://") {
        return Ok(spec.chart.clone());
    }
    // k3s accepts a repository's alias before the name.
    let name = spec.chart.rsplit('/').next().unwrap_or_default();
    let Some(secret) = &spec.auth_secret else {
        flags.push(format!("--repo={}", spec.repo));
        return Ok(name.to_owned());
    };
    let text = |key| {
        read(secrets, &secret.name, key).map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
    };
    let repository = json!({
        "name": REPOSITORY, "url": spec.repo, "username": text("username")?, "password": text("password")?,
        "caFile": if spec.repo_ca.is_empty() { "" } else { CA_FILE },
        "insecure_skip_tls_verify": spec.insecure_skip_tls_verify, "pass_credentials_all": spec.auth_pass_credentials,
    });
    run.file(
        REPOSITORIES_FILE,
        json!({"repositories": [repository]}).to_string().as_bytes(),
    );
    run.command(&["repo", "update"], Vec::new(), &[REPOSITORY]);
    Ok(format!("{REPOSITORY}/{name}"))
}
