//! Builds the admission plugins' configuration from the options.

use std::path::Path;

use anyhow::Context;
use sampan_apiserver::admission::{Configuration, DefaultTolerationSeconds};
use sampan_config::Settings;
use sampan_util::file;

/// Read at startup, and by `--check`.
pub(crate) fn configuration(settings: &Settings) -> anyhow::Result<Configuration> {
    let mut configuration = from_file(settings)?;
    let arguments = &settings.apiserver.admission;
    configuration.tolerations = DefaultTolerationSeconds {
        not_ready: arguments.not_ready_toleration_seconds,
        unreachable: arguments.unreachable_toleration_seconds,
    };
    configuration
        .disabled
        .clone_from(&arguments.disabled_plugins);
    Ok(configuration)
}

fn from_file(settings: &Settings) -> anyhow::Result<Configuration> {
    let Some(path) = &settings.apiserver.admission.configuration_file else {
        return Ok(Configuration::default());
    };
    let context = || format!("admission-control-config-file {}", path.display());
    let text = file::read_text(path).with_context(context)?;
    let read =
        |path: &Path| file::read_text(path).map_err(|error| format!("{}: {error}", path.display()));
    let folder = path.parent().unwrap_or(Path::new("."));
    let found = Configuration::parse(&text, folder, read);
    found.map_err(anyhow::Error::msg).with_context(context)
}
