//! Derives the rows of a scene from the system calls of its healthy run. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The kinds of system calls, as `inject.c` calls them.
pub const ALL_KINDS: &str = "stat,open,read,create,write,sync,rename,remove";
const READING: &str = "stat,open,read";

/// For each kind, up to which N its Nth call fails alone. Code decides by the first checks of a file; what follows its first read
/// or write repeats them, in a number that depends on timing.
const MAX_N: [(&str, usize); 5] = [
    ("stat", 3),
    ("open", 2),
    ("read", 1),
    ("write", 1),
    ("sync", 1),
];

/// The paths that are Sampan's or decide something, with all below them. Data directories are in `/mnt/disk`.
const SWEPT: &[&str] = &[
    "/mnt/disk/",
    "/etc/sampan",
    "/etc/rancher",
    "/etc/fstab",
    "/etc/systemd/",
    "/usr/local/bin/sampan",
    "/usr/local/bin/.sampan",
    "/opt/sampan",
    "/srv/",
    "/run/sampan.pid",
    "/proc/*/mountinfo",
];
/// containerd keeps its own files there.
const NOT_SWEPT: &str = "/io.containerd.";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Every stat, open and read fails.
    Unreadable,
    /// Every call of this kind fails.
    Always(&'static str),
    /// Only the Nth call of this kind fails.
    Nth(&'static str, usize),
    /// The file has lost its end.
    Cut(Cut),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cut {
    Empty,
    Half,
    /// The first line that holds a path ends the file.
    AfterLine,
    /// That path has also lost its last component.
    InPath,
}

impl Cut {
    /// The length that is left; `None` if the content cannot be cut like that.
    pub fn length(self, content: &[u8]) -> Option<usize> {
        let line_with_path = || {
            let text = str::from_utf8(content).ok()?;
            let start = [" /", "=/"].iter().filter_map(|it| text.find(it)).min()?;
            Some(&text[..=start + text[start..].find('\n')?])
        };
        let length = match self {
            Self::Empty => 0,
            Self::Half => content.len() / 2,
            Self::AfterLine => line_with_path()?.len(),
            Self::InPath => line_with_path()?.rfind('/')?,
        };
        (length < content.len()).then_some(length)
    }
}

impl Fault {
    /// Whether it hits a file at the first attempt to read it.
    pub fn is_at_first_read(self) -> bool {
        matches!(
            self,
            Self::Unreadable | Self::Cut(_) | Self::Nth("stat" | "open" | "read", 1)
        )
    }

    /// The arguments KINDS and WHEN of `inject.c`. A cut has fired once the file is opened.
    pub fn injection(self) -> String {
        match self {
            Self::Unreadable => format!("{READING} always"),
            Self::Always(kind) => format!("{kind} always"),
            Self::Nth(kind, n) => format!("{kind} {n}"),
            Self::Cut(_) => "open never".to_owned(),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreadable => out.write_str("unreadable"),
            Self::Always(kind) => write!(out, "{kind}-always"),
            Self::Nth(kind, n) => write!(out, "{kind}-{n}"),
            Self::Cut(Cut::Empty) => out.write_str("empty"),
            Self::Cut(Cut::Half) => out.write_str("cut-half"),
            Self::Cut(Cut::AfterLine) => out.write_str("cut-after-line"),
            Self::Cut(Cut::InPath) => out.write_str("cut-in-path"),
        }
    }
}

/// Replaces what differs between runs, such as times, PIDs and random names, with `*`.
pub fn normalize(text: &str) -> String {
    let words = text.split_inclusive(|letter: char| !letter.is_ascii_alphanumeric());
    let normalize_word = |piece: &str| {
        let word = piece.trim_end_matches(|letter: char| !letter.is_ascii_alphanumeric());
        let is_hex = word.len() >= 8 && word.chars().all(|letter| letter.is_ascii_hexdigit());
        let is_number = word.starts_with(|letter: char| letter.is_ascii_digit());
        if is_hex || is_number {
            format!("*{}", &piece[word.len()..])
        } else {
            piece.to_owned()
        }
    };
    let mut text = String::from_iter(words.map(normalize_word));
    // A short random word that follows a time may have no digit.
    let starts = Vec::from_iter(text.match_indices("*-").map(|(index, _)| index + 2));
    for start in starts.into_iter().rev() {
        let length = text[start..].find(|letter: char| !letter.is_ascii_alphanumeric());
        let word = start..length.map_or(text.len(), |length| start + length);
        if word.len() == 4
            && text[word.clone()]
                .chars()
                .all(|letter| letter.is_ascii_hexdigit())
        {
            text.replace_range(word, "*");
        }
    }
    text.replace("/proc/self/", "/proc/*/")
}

/// What a healthy run does with one path.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Usage {
    /// The number of calls of each kind, up to the highest N that is swept.
    calls: BTreeMap<&'static str, usize>,
    /// Whether it is there before the run.
    pub exists: bool,
    /// The ways in which its content can be cut.
    pub cuts: Vec<Cut>,
}

/// By normalized path.
pub type Usages = BTreeMap<String, Usage>;

/// Counts the calls in a log of `inject.c`.
pub fn parse_trace(trace: &str) -> Usages {
    let mut usages = Usages::new();
    for (kind, path) in trace.lines().filter_map(|line| line.split_once(' ')) {
        let path = normalize(path);
        if !SWEPT.iter().any(|start| path.starts_with(start)) || path.contains(NOT_SWEPT) {
            continue;
        }
        let kind = ALL_KINDS.split(',').find(|known| *known == kind).unwrap();
        let max = MAX_N.iter().find(|(known, _)| *known == kind);
        let count = usages.entry(path).or_default().calls.entry(kind);
        let count = count.or_default();
        *count = max.map_or(1, |(_, max)| *max).min(*count + 1);
    }
    usages
}

impl Usage {
    fn faults(&self) -> Vec<Fault> {
        let count = |kind: &str| self.calls.get(kind).copied().unwrap_or(0);
        let mut faults = Vec::new();
        if READING.split(',').any(|kind| count(kind) > 0) {
            faults.push(Fault::Unreadable);
        }
        for kind in ["create", "write", "sync", "rename", "remove"] {
            faults.extend((count(kind) > 0).then_some(Fault::Always(kind)));
        }

        // A path that is absent throughout holds nothing that a single failed check could lose.
        if !self.exists && count("create") == 0 && count("read") == 0 {
            return faults;
        }

        let checks = count("stat") + count("open");
        for (kind, _) in MAX_N {
            // A fault in the only check of a path is the same as a lasting one, and so is one in a file that is written once.
            let is_new = match kind {
                "stat" | "open" => checks > 1,
                "read" => true,
                _ => self.exists,
            };
            // The first read stands for the open before it.
            let first = if kind == "open" && count("read") > 0 {
                2
            } else {
                1
            };
            let numbers = (first..=count(kind)).filter(|_| is_new);
            faults.extend(numbers.map(|n| Fault::Nth(kind, n)));
        }

        if count("open") > 0 {
            faults.extend(self.cuts.iter().copied().map(Fault::Cut));
        }
        faults
    }
}

/// The faults for each path of a scene. Paths that `covered` uses in the same way are left to the scene of that.
pub fn plan(usages: &Usages, covered: Option<&Usages>) -> Vec<(String, Fault)> {
    let mut rows = Vec::new();
    let mut loops = BTreeSet::new();
    for (path, usage) in usages {
        if covered.is_some_and(|covered| covered.get(path) == Some(usage)) {
            continue;
        }
        let mut faults = usage.faults();
        match loop_of(path, usage) {
            Some(key) if loops.insert((key, &usage.calls)) => {}
            Some(Loop::Certificates { .. }) => {
                faults.retain(|fault| !matches!(fault, Fault::Nth(..)))
            }
            Some(_) => continue,
            None => {}
        }
        rows.extend(faults.into_iter().map(|fault| (path.clone(), fault)));
    }
    rows
}

/// Code that handles many files alike. Of those with the same calls, the first stands for the others.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Loop<'a> {
    /// Of the components. The others still fail for good, and are cut.
    Certificates {
        is_key: bool,
    },
    Unpacking {
        directory: &'a str,
    },
    Removing {
        directory: &'a str,
    },
    OfflineCache,
}

fn loop_of<'a>(path: &'a str, usage: &Usage) -> Option<Loop<'a>> {
    let (directory, name) = path.rsplit_once('/').unwrap();
    if name.starts_with("client-") && !name.contains("-ca.") && !name.contains("kubelet") {
        let is_key = name.ends_with(".key");
        Some(Loop::Certificates { is_key })
    } else if directory.contains("/restore-") && usage.calls.contains_key("create") {
        Some(Loop::Unpacking { directory })
    } else if usage.calls.keys().eq(&["remove", "stat"]) {
        Some(Loop::Removing { directory })
    } else {
        directory
            .contains("/offline-cache")
            .then_some(Loop::OfflineCache)
    }
}
