//! The run of helm that installs or upgrades a chart. Pure.

use std::path::Path;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use serde_json::{Value, json};

use super::command::{
    FORCE_CONFLICTS, HelmError, Invocation, Layer, REGISTRY_FILE, REPOSITORIES_FILE, SERVER_SIDE,
    STATIC_DIRECTORY,
};
use super::options::Options;
use super::resources::{ChartSpec, HelmChart, HelmChartConfig, Values};
use super::set;
use super::source::{Source, authority};

const MAX_RELEASE_NAME: usize = 53;
const REPOSITORY: &str = "repository";
const CA_FILE: &str = "repo-ca.pem";

/// What a HelmChart refers to.
pub(super) struct Inputs<'a> {
    pub(super) config: Option<&'a HelmChartConfig>,
    pub(super) secrets: &'a dyn Fn(&str) -> Option<Arc<Secret>>,
    pub(super) ca_config_map: Option<&'a ConfigMap>,
    pub(super) static_dir: &'a Path,
}

impl Inputs<'_> {
    fn secret(&self, name: &str, key: &str) -> Result<Vec<u8>, HelmError> {
        let secret = (self.secrets)(name);
        let value = secret.and_then(|secret| Some(secret.data.as_ref()?.get(key)?.0.clone()));
        value.ok_or_else(|| {
            HelmError::Spec(format!(
                "Secret {name} in kube-system does not exist or has no key {key}"
            ))
        })
    }
}

pub(super) fn invocation(
    chart: &HelmChart,
    options: Options,
    inputs: &Inputs<'_>,
) -> Result<Invocation, HelmError> {
    // Helm would refuse to uninstall it too, and the HelmChart could never be deleted.
    if chart.name().len() > MAX_RELEASE_NAME {
        return Err(HelmError::Spec(format!(
            "a release name has at most {MAX_RELEASE_NAME} characters"
        )));
    }
    let spec = &chart.spec;
    let mut flags = vec![
        format!("--namespace={}", chart.target_namespace()),
        "--reset-values".to_owned(),
    ];
    let server_side = options.server_side.map(|on| on.to_string());
    let valued = [
        ("--version", &spec.version),
        ("--timeout", &spec.timeout),
        (SERVER_SIDE, &server_side.unwrap_or_default()),
    ];
    flags.extend(
        valued
            .iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(flag, value)| format!("{flag}={value}")),
    );
    let switches = [
        ("--create-namespace", spec.create_namespace),
        ("--take-ownership", spec.take_ownership),
        ("--insecure-skip-tls-verify", spec.insecure_skip_tls_verify),
        ("--plain-http", spec.plain_http),
        (FORCE_CONFLICTS, options.force_conflicts),
    ];
    flags.extend(
        switches
            .iter()
            .filter(|(_, on)| *on)
            .map(|(flag, _)| (*flag).to_owned()),
    );
    let mut run = Invocation {
        options,
        ..Invocation::default()
    };
    let authorities = authorities(spec, &run.options, inputs)?;
    if !authorities.is_empty() {
        flags.push(format!("--ca-file={}", run.file(CA_FILE, &authorities)));
    }
    if let Some(secret) = &spec.docker_registry_secret {
        registry_logins(&inputs.secret(&secret.name, ".dockerconfigjson")?, &mut run)?;
    }
    // Later values win.
    layers("spec", &spec.values, inputs, &mut run)?;
    if let Some(config) = inputs.config {
        layers("HelmChartConfig spec", &config.spec, inputs, &mut run)?;
    }
    let set = set::values(&spec.set, &mut run, &mut flags).map_err(|key| {
        HelmError::Spec(format!(
            "set: {:?} is not a valid path, or conflicts with another",
            sampan_yaml::redact::key(&key, &format!("{key}:"))
        ))
    })?;
    run.redactor.collect(&json!(spec.set), false);
    run.layer(Layer::plain("spec.set"), set.to_string().as_bytes());
    let files = run.layers.iter();
    flags.extend(files.map(|layer| format!("--values=./{}", layer.file)));
    let source = source(spec, &mut run, &mut flags, inputs)?;
    run.command(&["upgrade", "--install"], flags, &[chart.name(), &source]);
    Ok(run)
}

/// `repoCA` and every key of `repoCAConfigMap`.
fn authorities(
    spec: &ChartSpec,
    options: &Options,
    inputs: &Inputs<'_>,
) -> Result<Vec<u8>, HelmError> {
    let mut bundle = spec.repo_ca.clone().into_bytes();
    let Some(name) = &options.ca_config_map else {
        return Ok(bundle);
    };
    let config = inputs.ca_config_map.ok_or_else(|| {
        HelmError::Spec(format!("ConfigMap {name} in kube-system does not exist"))
    })?;
    let texts = config.data.iter().flatten();
    let binaries = config.binary_data.iter().flatten();
    let texts = texts.map(|(_, text)| text.as_bytes());
    for pem in texts.chain(binaries.map(|(_, bytes)| &bytes.0[..])) {
        bundle.push(b'\n');
        bundle.extend(pem);
    }
    Ok(bundle)
}

/// A credential helper is a program of the host.
fn registry_logins(content: &[u8], run: &mut Invocation) -> Result<(), HelmError> {
    let config: serde_json::Map<String, Value> = serde_json::from_slice(content).map_err(|_| {
        HelmError::Spec("the .dockerconfigjson of dockerRegistrySecret is not JSON".to_owned())
    })?;
    let logins = json!({"auths": config.get("auths")});
    run.redactor.collect(&logins, false);
    let is_helper = |key: &String| key.to_lowercase().starts_with("cred");
    if config.keys().any(is_helper) {
        let field = "the credential helper of spec.dockerRegistrySecret";
        run.options.warn(field, "put the login under `auths`");
        run.file(REGISTRY_FILE, logins.to_string().as_bytes());
    } else {
        run.file(REGISTRY_FILE, content);
    }
    Ok(())
}

fn layers(
    prefix: &str,
    values: &Values,
    inputs: &Inputs<'_>,
    run: &mut Invocation,
) -> Result<(), HelmError> {
    let field = |name| Layer::plain(&format!("{prefix}.{name}"));
    run.layer(field("valuesContent"), values.values_content.as_bytes());
    if values.values.is_object() {
        run.layer(field("values"), values.values.to_string().as_bytes());
    }
    for secret in &values.values_secrets {
        let is_optional = secret.other.get("ignoreUpdates") == Some(&Value::Bool(true));
        for key in &secret.keys {
            let content = match inputs.secret(&secret.name, key) {
                Err(_) if is_optional => {
                    run.lacks_optional_values = true;
                    Vec::new()
                }
                found => found?,
            };
            let layer = Layer {
                is_secret: true,
                ignores_updates: is_optional,
                ..Layer::plain(&format!("key {key} of Secret {}", secret.name))
            };
            run.layer(layer, &content);
        }
    }
    Ok(())
}

/// The chart argument.
fn source(
    spec: &ChartSpec,
    run: &mut Invocation,
    flags: &mut Vec<String>,
    inputs: &Inputs<'_>,
) -> Result<String, HelmError> {
    let source = Source::of(spec, inputs.static_dir)?;
    run.host = source.host();
    let is_repository = matches!(source, Source::Repository { .. });
    if !is_repository && spec.auth_secret.is_some() {
        let reason = "it only applies to an HTTP repo; an OCI registry takes dockerRegistrySecret";
        run.options.warn("spec.authSecret", reason);
    }
    if !is_repository && !spec.repo.is_empty() && spec.chart.contains("://") {
        run.options.warn("spec.repo", "chart is a URL");
    }
    match source {
        Source::Content(archive) => Ok(run.file("chart.tgz", &archive)),
        Source::Url(url) => Ok(url),
        Source::Static(path) => {
            let argument = format!("./{STATIC_DIRECTORY}/{}", path.display());
            run.static_chart = Some(path);
            Ok(argument)
        }
        // A password goes into a file.
        Source::Repository { url, name }
            if spec.auth_secret.is_some() || authority(&url).contains('@') =>
        {
            repository(spec, &url, run, inputs)?;
            Ok(format!("{REPOSITORY}/{name}"))
        }
        Source::Repository { url, name } => {
            flags.push(format!("--repo={url}"));
            Ok(name)
        }
    }
}

fn repository(
    spec: &ChartSpec,
    url: &str,
    run: &mut Invocation,
    inputs: &Inputs<'_>,
) -> Result<(), HelmError> {
    let mut entry = json!({
        "name": REPOSITORY, "url": url,
        "caFile": if run.files.contains_key(CA_FILE) { CA_FILE } else { "" },
        "insecure_skip_tls_verify": spec.insecure_skip_tls_verify, "pass_credentials_all": spec.auth_pass_credentials,
    });
    if let Some(secret) = &spec.auth_secret {
        let read = |key| inputs.secret(&secret.name, key);
        if let (Err(_), Ok(certificate)) = (read("password"), read("tls.crt")) {
            entry["certFile"] = run.file("repo-client.crt", &certificate).into();
            entry["keyFile"] = run.file("repo-client.key", &read("tls.key")?).into();
        } else {
            for key in ["username", "password"] {
                // A Secret made from a file ends in a line break, which k3s drops too.
                let text = String::from_utf8_lossy(&read(key)?).into_owned();
                entry[key] = text.trim_end_matches(['\r', '\n']).into();
            }
            run.redactor.collect(&entry["password"], true);
        }
    }
    let file = json!({"repositories": [entry]}).to_string();
    run.file(REPOSITORIES_FILE, file.as_bytes());
    run.command(&["repo", "update"], Vec::new(), &[REPOSITORY]);
    Ok(())
}
