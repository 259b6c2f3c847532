//! Installs the man page and the shell completions, which a package would bring along.

use std::path::Path;

use crate::files::{self, PUBLIC};
use crate::{Error, Manifest, Report};

/// man and the shells search this directory by default.
const SHARE: &str = "/usr/local/share";
const MAN_PAGE: &str = "man/man1/sampan.1";
/// Each asks the executable, and so stays right after an upgrade. None is called `sampan`: the manifest takes that for an executable.
const COMPLETIONS: [(&str, &str); 3] = [
    (
        "bash-completion/completions/sampan.bash",
        include_str!("../../../packaging/deb/completion.bash"),
    ),
    (
        "zsh/site-functions/_sampan",
        include_str!("../../../packaging/deb/completion.zsh"),
    ),
    (
        "fish/vendor_completions.d/sampan.fish",
        include_str!("../../../packaging/deb/completion.fish"),
    ),
];

/// A file of the owner's stays. A read-only `/usr` only gets a warning, because the node works without these files.
pub(crate) fn install(
    man_page: &str,
    manifest: &mut Manifest,
    report: Report,
) -> Result<(), Error> {
    for (name, text) in [(MAN_PAGE, man_page)].into_iter().chain(COMPLETIONS) {
        let path = Path::new(SHARE).join(name);
        if files::exists(&path)? && !manifest.files.contains(&path) {
            continue;
        }

        // Listed only once it is written: on a read-only file system, even removing a missing file fails.
        let mut extended = manifest.clone();
        extended.add_missing_directories(path.parent().unwrap_or(&path))?;
        if let Err(error) = files::write(&path, PUBLIC, text.as_bytes()) {
            report(format!("warning: {}", sampan_util::chain(&error)));
            continue;
        }
        extended.files.push(path);
        *manifest = extended;
    }
    manifest.write()
}
