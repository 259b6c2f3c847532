//! Validates a chart's source. Helm treats anything that is not a URL as a host path, so only URLs
//! are passed on. Pure.

use sampan_util::encoding::lenient_base64;
use std::path::{Component, Path, PathBuf};

use super::command::HelmError;
use super::resources::ChartSpec;

/// k3s's API server serves `server/static` there.
const STATIC_URL: &str = "https://%{KUBERNETES_API}%/static/";
/// What k3s adds for a chart called `stable/NAME`.
const STABLE_REPOSITORY: &str = "https://charts.helm.sh/stable";
const SCHEMES: [&str; 3] = ["https://", "http://", "oci://"];

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Source {
    Content(Vec<u8>),
    /// Relative to the static directory.
    Static(PathBuf),
    Url(String),
    Repository {
        url: String,
        name: String,
    },
}

impl Source {
    pub(super) fn of(spec: &ChartSpec, static_dir: &Path) -> Result<Self, HelmError> {
        let invalid = |message: &str| Err(HelmError::Spec(message.to_owned()));
        if !spec.chart_content.is_empty() {
            let text: String = spec.chart_content.split_whitespace().collect();
            return match lenient_base64::decode(&text) {
                Ok(archive) => Ok(Self::Content(archive)),
                Err(error) => invalid(&format!("chartContent is not base64: {error}")),
            };
        }
        let (chart, repo) = (spec.chart.trim(), spec.repo.trim());
        if chart.is_empty() {
            return invalid("set chart or chartContent");
        }
        if let Some(path) = chart.strip_prefix(STATIC_URL) {
            let path = percent_encoding::percent_decode_str(path).decode_utf8_lossy();
            return Self::below(Path::new(&*path), static_dir);
        }
        if is_url(chart) {
            return Ok(Self::Url(chart.to_owned()));
        }
        if let Ok(path) = Path::new(chart).strip_prefix(static_dir) {
            return Self::below(path, static_dir);
        }
        let url = match repo {
            "" if chart.starts_with("stable/") => STABLE_REPOSITORY,
            "" => return Err(not_allowed(static_dir)),
            _ if is_url(repo) => repo,
            _ => return invalid("repo must begin with https://, http:// or oci://"),
        };
        // k3s accepts a repository's alias before the name.
        let name = chart.rsplit('/').next().unwrap_or_default().trim();
        if name.is_empty() || name.starts_with('.') || chart.contains("://") {
            return Err(not_allowed(static_dir));
        }
        Ok(match url.starts_with("oci://") {
            true => Self::Url(format!("{}/{chart}", url.trim_end_matches('/'))),
            false => Self::Repository {
                url: url.to_owned(),
                name: name.to_owned(),
            },
        })
    }

    fn below(path: &Path, static_dir: &Path) -> Result<Self, HelmError> {
        let is_plain = |part| matches!(part, Component::Normal(_));
        match path.file_name().is_some() && path.components().all(is_plain) {
            true => Ok(Self::Static(path.to_owned())),
            false => Err(not_allowed(static_dir)),
        }
    }

    /// The host that helm downloads from, in lower case.
    pub(super) fn host(&self) -> Option<String> {
        let (Self::Url(url) | Self::Repository { url, .. }) = self else {
            return None;
        };
        let host = authority(url).rsplit('@').next()?.split(':').next()?;
        Some(host.trim_end_matches('.').to_ascii_lowercase())
    }
}

/// `user:password@host:port`
pub(super) fn authority(url: &str) -> &str {
    let rest = url.split_once("://").map_or("", |(_, rest)| rest);
    rest.split(['/', '?', '#']).next().unwrap_or_default()
}

fn is_url(text: &str) -> bool {
    SCHEMES.iter().any(|scheme| {
        let start = text.get(..scheme.len());
        start.is_some_and(|start| start.eq_ignore_ascii_case(scheme))
    })
}

fn not_allowed(static_dir: &Path) -> HelmError {
    HelmError::Spec(format!(
        "chart must be a name in repo, an https://, http:// or oci:// URL, or {STATIC_URL}PATH for a chart in {}; \
         other paths of the server are not allowed",
        static_dir.display()
    ))
}
