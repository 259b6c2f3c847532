//! `fileKeyRef`: variables from a file that an init container has written into an emptyDir volume.

use crate::volumes::{MountedVolumes, subpath};
use k8s_openapi::api::core::v1::{Container, FileKeySelector};

/// The container with each `fileKeyRef` replaced by its value. Blocking.
pub fn resolve(mut container: Container, volumes: &MountedVolumes) -> Result<Container, String> {
    let mut resolved = Vec::new();
    for mut variable in container.env.take().into_iter().flatten() {
        if let Some(selector) = variable
            .value_from
            .as_mut()
            .and_then(|source| source.file_key_ref.take())
        {
            let Some(value) = read(&selector, volumes)? else {
                continue;
            };
            // Values from files are not expanded.
            variable.value = Some(value.replace('$', "$$"));
        }
        resolved.push(variable);
    }
    container.env = Some(resolved);
    Ok(container)
}

fn read(selector: &FileKeySelector, volumes: &MountedVolumes) -> Result<Option<String>, String> {
    let FileKeySelector {
        key,
        path,
        volume_name,
        ..
    } = selector;
    let volume = volumes.get(volume_name).ok_or_else(|| {
        format!("cannot find the volume {volume_name:?} referenced by FileKeyRef")
    })?;
    let text = match subpath::read_text(&volume.path, path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        read => read.map_err(|error| format!("couldn't read env file {path:?}: {error}"))?,
    };
    match find(&text, key).map_err(|line| {
        format!("couldn't parse env file {path:?}: line {line} is not NAME='value'")
    })? {
        None if selector.optional != Some(true) => Err(format!(
            "environment variable key {key:?} not found in file {path:?}"
        )),
        value => Ok(value.map(str::to_owned)),
    }
}

/// Lines of `NAME='value'`, where a value may span lines; `#` begins a comment. An error is a line
/// number: the content may be secret.
fn find<'a>(text: &'a str, key: &str) -> Result<Option<&'a str>, usize> {
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        if !rest.starts_with('#') {
            let line = || text[..text.len() - rest.len()].matches('\n').count() + 1;
            let (name, quoted) = rest
                .split_once("='")
                .filter(|(name, _)| !name.contains(['=', '\n']))
                .ok_or_else(line)?;
            let (value, after) = quoted.split_once('\'').ok_or_else(line)?;
            let trailer = after.lines().next().unwrap_or_default().trim();
            if !trailer.is_empty() && !trailer.starts_with('#') {
                return Err(line());
            }
            if name == key {
                return Ok(Some(value));
            }
            rest = after;
        }
        rest = rest
            .split_once('\n')
            .map_or("", |(_, next)| next.trim_start());
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_single_quoted() {
        let text = "# note\r\n  A='1' # one\r\n\nB='x\nC='\nC=''";
        assert_eq!(
            ["A", "B", "C", "D"].map(|key| find(text, key)),
            [Ok(Some("1")), Ok(Some("x\nC=")), Ok(Some("")), Ok(None)]
        );
        for bad in ["A='1'\nB=2\nC='3'", "A='1'\nB='2", "A='1'\nB='2'x"] {
            assert_eq!(find(bad, "C"), Err(2));
        }
    }
}
