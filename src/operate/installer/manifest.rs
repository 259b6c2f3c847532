//! The list of what was installed, which `sampan uninstall` removes.

use std::path::{Path, PathBuf};

use sampan_util::disk;

use crate::k3s::Alias;
use crate::{Error, files};

/// One `KEY VALUE` per line. It is world-readable and holds no secrets.
pub const MANIFEST: &str = "/etc/sampan/installed";
pub const DEFAULT_DATA_DIR: &str = "/var/lib/sampan";

/// The service manager that starts and stops Sampan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Manager {
    Systemd,
    OpenRc,
    /// A background process with a pid file.
    None,
}

impl Manager {
    fn name(self) -> &'static str {
        match self {
            Self::Systemd => "systemd",
            Self::OpenRc => "openrc",
            Self::None => "none",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manifest {
    pub manager: Manager,
    pub data_dir: PathBuf,
    /// The mount point of the data directory's file system, unless that is `/`.
    pub data_mount: Option<PathBuf>,
    /// The directories in which the service has had a cluster or a node, the latest last.
    pub held: Vec<PathBuf>,
    /// Removed in reverse order. The executable is first, so that a failed uninstall can be repeated.
    pub files: Vec<PathBuf>,
    pub directories: Vec<PathBuf>,
    pub packages: Vec<String>,
    /// The service's name in k3s mode.
    pub k3s_service: Option<String>,
    pub aliases: Vec<Alias>,
}

impl Default for Manifest {
    fn default() -> Self {
        Self {
            manager: Manager::None,
            data_dir: DEFAULT_DATA_DIR.into(),
            data_mount: None,
            held: Vec::new(),
            files: Vec::new(),
            directories: Vec::new(),
            packages: Vec::new(),
            k3s_service: None,
            aliases: Vec::new(),
        }
    }
}

/// Where the installed service has its data, as the start of the manifest says.
#[derive(Debug, PartialEq, Eq)]
pub struct DataLocation {
    pub directory: PathBuf,
    /// The mount point of its file system, unless that is `/`.
    pub mount: Option<PathBuf>,
    /// As [`Manifest::held`].
    pub held: Vec<PathBuf>,
}

impl DataLocation {
    /// Also reads a manifest that is cut further down, which must not keep the node from starting.
    pub fn read() -> Result<Option<Self>, disk::Error> {
        let text = disk::read_text(Path::new(MANIFEST))?;
        text.as_deref().map(Self::parse).transpose()
    }

    /// Every release writes more lines after `data-dir`, and `data-mount` is the next. Without one it may have been cut off.
    fn parse(text: &str) -> Result<Self, disk::Error> {
        let whole_lines = &text[..text.rfind('\n').unwrap_or(0)];
        let lines = whole_lines.lines();
        let mut rest = lines.skip_while(|line| !line.starts_with("data-dir "));
        if rest.nth(1).is_none() || whole_lines.contains('\0') {
            return Err(damaged());
        }
        let manifest = Manifest::parse(whole_lines);
        Ok(Self {
            directory: manifest.data_dir,
            mount: manifest.data_mount,
            held: manifest.held,
        })
    }
}

fn damaged() -> disk::Error {
    disk::Error::damaged(
        Path::new(MANIFEST),
        "it is empty or cut off. Make sure that the disk with the data is mounted, move the file aside, and run `sampan install`",
    )
}

impl Manifest {
    pub fn read() -> Result<Option<Self>, Error> {
        let text = files::read(MANIFEST)?;
        Ok(text.as_deref().map(Self::parse_whole).transpose()?)
    }

    /// A path that is cut off names a directory above ours.
    fn parse_whole(text: &str) -> Result<Self, disk::Error> {
        let has_data_dir = text.lines().any(|line| line.starts_with("data-dir "));
        if !has_data_dir || !text.ends_with('\n') || text.contains('\0') {
            return Err(damaged());
        }
        Ok(Self::parse(text))
    }

    pub(crate) fn write(&self) -> Result<(), Error> {
        files::write(MANIFEST, files::PUBLIC, self.render().as_bytes())
    }

    /// Lists `directory` and those above it, as far as they do not exist yet. Directories are removed in order, so the deepest is first.
    pub(crate) fn add_missing_directories(&mut self, directory: &Path) -> Result<(), Error> {
        for above in directory.ancestors() {
            if files::exists(above)? {
                break;
            }
            self.directories.push(above.to_owned());
        }
        self.directories
            .sort_by_key(|path| std::cmp::Reverse(path.components().count()));
        Ok(())
    }

    /// The installed copies of the executable. OpenRC's files in `/etc` have the same name.
    pub(crate) fn executables(&self) -> impl Iterator<Item = &Path> {
        let files = self.files.iter().map(PathBuf::as_path);
        files.filter(|path| path.ends_with("sampan") && !path.starts_with("/etc"))
    }

    /// Unknown keys are ignored: they come from a newer version.
    fn parse(text: &str) -> Self {
        let mut manifest = Self::default();
        for (key, value) in text.lines().filter_map(|line| line.split_once(' ')) {
            match key {
                "service" => {
                    let mut managers = [Manager::Systemd, Manager::OpenRc].into_iter();
                    let found = managers.find(|manager| manager.name() == value);
                    manifest.manager = found.unwrap_or(Manager::None);
                }
                "data-dir" => manifest.data_dir = value.into(),
                "data-mount" => manifest.data_mount = Some(value.into()),
                "data-held" => manifest.held.push(value.into()),
                "file" => manifest.files.push(value.into()),
                "directory" => manifest.directories.push(value.into()),
                "package" => manifest.packages.push(value.to_owned()),
                "k3s-service" => manifest.k3s_service = Some(value.to_owned()),
                "alias" => {
                    let mut paths = value.split('\t').map(PathBuf::from);
                    manifest.aliases.push(Alias {
                        path: paths.next().unwrap_or_default(),
                        target: paths.next(),
                    });
                }
                _ => {}
            }
        }
        manifest
    }

    /// Entries that occur more than once are written once.
    fn render(&self) -> String {
        let path = |key: &str, path: &Path| format!("{key} {}\n", path.display());
        let mut lines = vec![
            format!("service {}\n", self.manager.name()),
            path("data-dir", &self.data_dir),
        ];
        lines.extend(
            self.data_mount
                .iter()
                .map(|point| path("data-mount", point)),
        );
        lines.extend(self.held.iter().map(|held| path("data-held", held)));
        lines.extend(self.files.iter().map(|file| path("file", file)));
        lines.extend(self.directories.iter().map(|dir| path("directory", dir)));
        lines.extend(self.packages.iter().map(|name| format!("package {name}\n")));
        lines.extend(
            self.k3s_service
                .iter()
                .map(|name| format!("k3s-service {name}\n")),
        );
        lines.extend(self.aliases.iter().map(|alias| match &alias.target {
            Some(target) => format!("alias {}\t{}\n", alias.path.display(), target.display()),
            None => path("alias", &alias.path),
        }));
        let mut seen = std::collections::BTreeSet::new();
        lines.retain(|line| seen.insert(line.clone()));
        lines.concat()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_manifest_is_read_and_written_back() {
        let manifest = Manifest::parse(
            "file /opt/my bin/sampan\nfile /etc/init.d/sampan\ndirectory /etc/sampan\npackage runc\n\
             future thing\nservice openrc\ndata-dir /srv/s\ndata-mount /srv\npackage runc\n",
        );
        assert_eq!(
            manifest.render(),
            "service openrc\ndata-dir /srv/s\ndata-mount /srv\nfile /opt/my bin/sampan\nfile /etc/init.d/sampan\n\
             directory /etc/sampan\npackage runc\n"
        );
        let executables: Vec<&Path> = manifest.executables().collect();
        assert_eq!(executables, [Path::new("/opt/my bin/sampan")]);
    }

    #[test]
    fn aliases_are_read_and_written_back() {
        let text = "service none\ndata-dir /d\ndata-held /old d\ndata-held /d\nk3s-service k3s\nalias /my bin/k3s\t/my bin/sampan\nalias /k3s.env\n";
        let manifest = Manifest::parse(text);
        let targets = manifest.aliases.iter().map(|alias| alias.target.as_deref());
        assert!(targets.eq([Some(Path::new("/my bin/sampan")), None]));
        assert_eq!(manifest.render(), text);
    }

    #[test]
    fn no_cut_loses_the_data_mount_or_shortens_a_path() {
        let text =
            "service none\ndata-dir /var/lib/sampan\ndata-mount /var/lib\nfile /bin/sampan\n";
        let whole = DataLocation::parse(text).unwrap();
        assert_eq!(whole.mount, Some("/var/lib".into()));
        assert_eq!(
            DataLocation::parse(&text.replace('\n', "\r\n")).unwrap(),
            whole
        );
        assert_eq!(DataLocation::parse(&text[..text.len() - 3]).unwrap(), whole);

        for cut in 0..text.len() {
            let zeroed = text[..cut].to_owned() + &"\0".repeat(text.len() - cut);
            for text in [&text[..cut], &zeroed] {
                match DataLocation::parse(text) {
                    Ok(found) => assert_eq!(found, whole, "{text:?}"),
                    Err(error) => assert!(error.to_string().contains(MANIFEST)),
                }
                if let Ok(found) = Manifest::parse_whole(text) {
                    assert_eq!(found.data_dir, whole.directory, "{text:?}");
                }
            }
        }
    }
}
