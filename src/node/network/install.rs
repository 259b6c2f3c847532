//! Installs the CNI plugins, as symlinks to our executable, and the network configuration.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use sampan_util::disk;
use serde_json::json;

use crate::cni::protocol::CONFIG_VERSION;
use crate::settings::Paths;
use crate::{docker, shim};

/// Sorts first, in case another configuration is added.
const CONFIG_NAME: &str = "10-sampan.conflist";

#[derive(Debug, thiserror::Error)]
#[error("cannot write {path}: {source}")]
pub struct Error {
    path: String,
    source: io::Error,
}

/// Installs the plugins and the configuration. Called once the node's network is ready: the runtime
/// then reports `NetworkReady`, and the node becomes Ready.
pub fn install(paths: &Paths, executable: &Path) -> Result<(), Error> {
    for directory in [&paths.cni_bin, &paths.cni_conf] {
        fs::create_dir_all(directory).map_err(fail(directory))?;
    }
    for name in [shim::PLUGIN, shim::LOOPBACK] {
        let link = paths.cni_bin.join(name);
        link_to(&link, executable).map_err(fail(&link))?;
    }
    let config = paths.cni_conf.join(CONFIG_NAME);
    let text = render_config(&paths.socket());
    if fs::read(&config).is_ok_and(|old| old == text.as_bytes()) {
        return Ok(());
    }
    let written = disk::write_volatile(&config, disk::PUBLIC, text.as_bytes());
    written.map_err(|error| fail(&config)(error.into_cause()))
}

/// Removes the configuration, which makes the runtime and the node not ready.
pub fn uninstall(paths: &Paths) -> Result<(), Error> {
    let config = paths.cni_conf.join(CONFIG_NAME);
    match fs::remove_file(&config) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other.map_err(fail(&config)),
    }
}

fn render_config(socket: &Path) -> String {
    let config = json!({
        "cniVersion": CONFIG_VERSION,
        "name": "sampan",
        "plugins": [{
            "type": shim::PLUGIN,
            "socket": socket,
            "capabilities": {"portMappings": true, docker::ANNOTATIONS_CAPABILITY: true}
        }]
    });
    format!("{config:#}\n")
}

fn link_to(link: &PathBuf, target: &Path) -> io::Result<()> {
    if fs::read_link(link).is_ok_and(|old| old == target) {
        return Ok(());
    }
    let new = link.with_extension("new");
    match fs::remove_file(&new) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    symlink(target, &new)?;
    fs::rename(&new, link)
}

fn fail(path: &Path) -> impl FnOnce(io::Error) -> Error + use<> {
    let path = path.display().to_string();
    move |source| Error { path, source }
}
