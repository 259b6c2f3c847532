//! Hands the user's HelmCharts to Sampan's Helm controller, which upgrades each release once when it first sees it.

use std::collections::BTreeMap;
use std::io::Read as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sampan_api::meta::{self, text};
use serde_json::Value;

use super::{Context, Object, SYSTEM, remove_finalizers};
use crate::Report;

const MAX_RELEASE_BYTES: u64 = 64 << 20;

/// Helm stores a release as gzip in base64, which the Secret encodes again.
fn chart_version(release: &Object) -> Option<String> {
    let encoded = STANDARD
        .decode(text(&release.tree(), &["data", "release"]))
        .ok()?;
    let packed = STANDARD.decode(encoded).ok()?;
    let json = flate2::read::GzDecoder::new(&packed[..]).take(MAX_RELEASE_BYTES);
    let release: Value = serde_json::from_reader(std::io::BufReader::new(json)).ok()?;
    release["chart"]["metadata"]["version"]
        .as_str()
        .map(str::to_owned)
}

/// The installed version of a chart that would otherwise be upgraded to the repository's latest.
fn version_to_pin(chart: &Object, objects: &[Object]) -> Option<String> {
    let spec = &chart.tree()["spec"];
    let is_archive = !text(spec, &["chartContent"]).is_empty()
        || ["http://", "https://"]
            .iter()
            .any(|scheme| text(spec, &["chart"]).starts_with(scheme));
    if is_archive || !text(spec, &["version"]).is_empty() {
        return None;
    }
    let namespace = Some(text(spec, &["targetNamespace"])).filter(|name| !name.is_empty());
    let is_deployed = |one: &&Object| {
        (one.kind(), one.namespace()) == ("Secret", namespace.unwrap_or(chart.namespace()))
            && ["owner", "name", "status"].map(|key| one.label(key))
                == ["helm", chart.name(), "deployed"]
    };
    chart_version(objects.iter().find(is_deployed)?)
}

pub(super) fn adopt(objects: &mut Vec<Object>, context: &Context<'_>, report: &mut Report) {
    if context.options.is_on("disable-helm-controller") {
        return;
    }
    let is_chart = |one: &Object| one.is("helm.cattle.io", "HelmChart");
    let deleted = objects.extract_if(.., |one| {
        is_chart(one) && !one.metadata["deletionTimestamp"].is_null()
    });
    let deleted = Vec::from_iter(deleted.map(|chart| chart.full_name()));
    report.warn_of(
        "the unfinished deletion of the HelmCharts",
        &deleted,
        "remove their releases with `helm uninstall`",
    );
    let pins = objects.iter().filter(|one| is_chart(one));
    let pins = BTreeMap::from_iter(
        pins.filter_map(|chart| Some((chart.full_name(), version_to_pin(chart, objects)?))),
    );
    let (mut managed, mut elsewhere) = (Vec::new(), Vec::new());
    for chart in objects.iter_mut().filter(|one| is_chart(one)) {
        let name = chart.full_name();
        chart.edit(|chart| {
            remove_finalizers(chart, "wrangler.cattle.io/");
            meta::remove(chart, &["status"]);
            if let Some(version) = pins.get(&name) {
                meta::set(chart, &["spec", "version"], version.as_str());
            }
        });
        match chart.namespace() {
            SYSTEM => managed.push(name),
            _ => elsewhere.push(name),
        }
    }
    let pinned = Vec::from_iter(
        pins.iter()
            .map(|(name, version)| format!("{name} ({version})")),
    );
    report.warn_of(
        "the open version of the HelmCharts",
        &pinned,
        "spec.version is set to the installed one, so that the migration upgrades nothing",
    );
    let remedy = "their releases keep running, but Sampan only manages HelmCharts in kube-system; move them there and set spec.targetNamespace";
    report.warn_of("management of the HelmCharts", &elsewhere, remedy);
    if !context.has_helm {
        report.warn_of(
            "management of the HelmCharts",
            &managed,
            "their releases keep running; install helm on this machine to change them",
        );
    }
}
