//! The configuration files as they were at the last start.
//!
//! A configuration file that a power cut has emptied or cut off is often still valid, and would drop its settings, restrictions
//! included. Only its earlier content tells it from a file that never had them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use sampan_config::Settings;
use sampan_util::disk;
use serde_json::{Value, json};

use crate::environment::ENVIRONMENT_FILE;
use crate::manifest::DataLocation;

/// Below the data directory.
pub const RECORD_FILE: &str = "last-configuration.json";
const FORMAT: u64 = 1;

/// The text of each file, by its absolute path.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct LastStart(BTreeMap<PathBuf, String>);

/// How a file that holds only the beginning of its earlier text ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shortened {
    /// Empty, or within a line, as no editor leaves it.
    CutOff,
    /// After a whole line, as an edit does too.
    AfterLine,
}

/// `None` unless `now` is the beginning of `before` and lacks some of its settings.
fn compare(before: &str, now: &[u8]) -> Option<Shortened> {
    let lost = before.as_bytes().strip_prefix(now)?;
    let line_start = now.iter().rposition(|byte| *byte == b'\n');
    let line_start = line_start.map_or(0, |index| index + 1);
    let is_at_line_end = lost.starts_with(b"\n") || lost.starts_with(b"\r\n");
    let affected = if is_at_line_end {
        lost
    } else {
        &before.as_bytes()[line_start..]
    };

    let is_setting = |line: &[u8]| !matches!(line.trim_ascii().first(), None | Some(b'#'));
    if lost.trim_ascii().is_empty() || !affected.split(|byte| *byte == b'\n').any(is_setting) {
        None
    } else if now.is_empty() || line_start < now.len() && !is_at_line_end {
        Some(Shortened::CutOff)
    } else {
        Some(Shortened::AfterLine)
    }
}

impl LastStart {
    /// Empty before the first start, and after a release that kept no record.
    pub fn read(data_dir: &Path) -> Result<Self, disk::Error> {
        let path = data_dir.join(RECORD_FILE);
        let Some(mut record) = disk::read_record::<Value>(&path, FORMAT)? else {
            return Ok(Self::default());
        };
        let files = record.get_mut("files").map(Value::take).unwrap_or_default();
        let files = serde_json::from_value(files);
        files
            .map(Self)
            .map_err(|error| disk::Error::damaged(&path, error))
    }

    /// Drops the text of files that are replaced on purpose, and so may be shorter. The data directory must be locked.
    pub fn forget(data_dir: &Path, replaced: &[&Path]) -> Result<(), disk::Error> {
        // An unusable record stops no start.
        let mut last = Self::read(data_dir).unwrap_or_default();
        if !replaced.iter().any(|path| last.has(path)) {
            return Ok(());
        }
        for path in replaced {
            last.0.remove(*path);
        }
        last.write(data_dir)
    }

    fn write(&self, data_dir: &Path) -> Result<(), disk::Error> {
        let text = format!("{:#}\n", json!({"format": FORMAT, "files": self.0}));
        disk::write(&data_dir.join(RECORD_FILE), disk::PRIVATE, text.as_bytes())
    }

    pub fn has(&self, path: &Path) -> bool {
        self.0.contains_key(path)
    }

    /// The earlier text of a file that is now cut off.
    pub fn text_before_cut(&self, path: &Path, now: &[u8]) -> Option<&str> {
        let before = self.0.get(path)?;
        (compare(before, now) == Some(Shortened::CutOff)).then_some(before)
    }

    /// Fails if the file is cut off, and returns a warning if it has lost its last lines.
    fn check(
        &self,
        data_dir: &Path,
        path: &Path,
        now: &[u8],
    ) -> Result<Option<String>, disk::Error> {
        match self.0.get(path).and_then(|before| compare(before, now)) {
            None => Ok(None),
            Some(Shortened::AfterLine) => Ok(Some(format!(
                "{} has lost its last lines since the last start, and their settings no longer apply",
                path.display()
            ))),
            Some(Shortened::CutOff) => Err(disk::Error::damaged(
                path,
                format!(
                    "it is empty or cut off, and would drop settings of the last start. Put its text back, which {} holds. \
                     If you shortened it yourself, end it with an empty line",
                    data_dir.join(RECORD_FILE).display()
                ),
            )),
        }
    }
}

/// The configuration files of a start, none of them cut off.
pub struct Configuration {
    files: LastStart,
    is_recorded: bool,
    pub warnings: Vec<String>,
}

impl Configuration {
    /// Reads the files that `settings` come from, and compares them with those of the last start.
    pub fn check(settings: &Settings) -> Result<Self, disk::Error> {
        let mut warnings = Vec::new();
        // The record is only evidence, so a damaged one stops no start.
        let last = LastStart::read(&settings.data_dir).unwrap_or_else(|error| {
            warnings.push(format!(
                "cannot tell whether a configuration file is cut off: {error}"
            ));
            LastStart::default()
        });

        let mut files = LastStart::default();
        for path in paths(settings) {
            // A pipe has been read already.
            if !disk::is_file(&path)? {
                continue;
            }
            let now = disk::read(&path)?.unwrap_or_default();
            warnings.extend(last.check(&settings.data_dir, &path, &now)?);
            if let Ok(text) = String::from_utf8(now)
                && path.to_str().is_some()
            {
                files.0.insert(path, text);
            }
        }
        Ok(Self {
            is_recorded: files == last && warnings.is_empty(),
            files,
            warnings,
        })
    }

    /// Keeps the files for the next start. The data directory must be locked.
    pub fn record(&self, data_dir: &Path) -> Result<(), disk::Error> {
        if self.is_recorded {
            return Ok(());
        }
        self.files.write(data_dir)
    }
}

fn paths(settings: &Settings) -> Vec<PathBuf> {
    let absolute = |path: &PathBuf| std::path::absolute(path).ok();
    let mut paths = Vec::from_iter(settings.config_files.iter().filter_map(absolute));
    // `data_disk::check` reports an installer's record that is unusable.
    if let Ok(Some(installed)) = DataLocation::read()
        && Some(installed.directory) == absolute(&settings.data_dir)
        && rustix::process::geteuid().is_root()
    {
        paths.push(ENVIRONMENT_FILE.into());
    }
    paths
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;

    use super::*;

    #[test]
    fn a_cut_is_told_from_an_edit() {
        let before = "# mine\ndebug: true\nkube-apiserver-arg: [anonymous-auth=false]\n# end\n";
        for (now, expected) in [
            ("", Some(Shortened::CutOff)),
            ("# mi", Some(Shortened::CutOff)),
            (
                "# mine\ndebug: true\nkube-apiserver-arg:",
                Some(Shortened::CutOff),
            ),
            ("# mine\ndebug: true\n", Some(Shortened::AfterLine)),
            ("# mine\ndebug: true", Some(Shortened::AfterLine)),
            ("\n", None),
            ("debug: true", None),
            (before, None),
            (&before[..before.len() - 1], None),
            (&before[..before.len() - 3], None),
            (&before[..before.len() - 7], None),
        ] {
            assert_eq!(compare(before, now.as_bytes()), expected, "{now:?}");
        }
        assert_eq!(compare("# only a comment\n\n", b""), None);
        assert_eq!(compare("\ndebug: true\n", b""), Some(Shortened::CutOff));
    }

    #[test]
    fn an_emptied_file_stops_the_start_until_the_owner_decides() {
        let data_dir = std::env::temp_dir().join(format!("sampan-cut-{}", std::process::id()));
        let file = data_dir.join("closed.yaml");
        fs::create_dir_all(&data_dir).unwrap();
        let settings = Settings {
            data_dir: data_dir.clone(),
            config_files: vec![file.clone()],
            ..Settings::default()
        };
        let start_with = |text: &str| {
            fs::write(&file, text).unwrap();
            let configuration = Configuration::check(&settings)?;
            configuration.record(&data_dir)?;
            Ok::<_, disk::Error>(configuration.warnings)
        };

        assert!(start_with("").unwrap().is_empty());
        assert!(start_with("a: 1\nb: 2\n").unwrap().is_empty());
        for text in ["", "a: 1\nb:", ""] {
            let error = start_with(text).unwrap_err().to_string();
            assert!(error.contains("closed.yaml"), "{error}");
        }
        assert!(start_with("a: 1\n").unwrap()[0].contains("closed.yaml"));
        assert!(start_with("\n").unwrap().is_empty());

        // A restore brings back an empty file.
        start_with("a: 1\n").unwrap();
        LastStart::forget(&data_dir, &[Path::new("/other.yaml")]).unwrap();
        assert!(start_with("").is_err());
        LastStart::forget(&data_dir, &[file.as_path()]).unwrap();
        assert!(start_with("").unwrap().is_empty());

        fs::write(data_dir.join(RECORD_FILE), "{").unwrap();
        assert!(start_with("a: 1\n").unwrap()[0].contains(RECORD_FILE));

        // Format 1.
        let stored = r#"{"format": 1, "files": {"/etc/sampan/config.yaml": "debug: true\n"}}"#;
        fs::write(data_dir.join(RECORD_FILE), stored).unwrap();
        let last = LastStart::read(&data_dir).unwrap();
        let before = last.text_before_cut(Path::new("/etc/sampan/config.yaml"), b"deb");
        assert_eq!(before, Some("debug: true\n"));
        fs::remove_dir_all(data_dir).unwrap();
    }
}
