//! Which tags of a repository are newer versions of a tag. Pure.
//!
//! Tags are not semantic versions: they have any count of numbers, and what follows a dash is more often a variant, such as
//! `alpine` or `pg16`, than a pre-release.

use serde::{Deserialize, Serialize};

const MAX_TAG_BYTES: usize = 128;
const PRE_RELEASES: [&str; 12] = [
    "alpha", "beta", "canary", "dev", "next", "nightly", "pre", "preview", "rc", "snapshot",
    "testing", "unstable",
];
/// With a number, these count the builds of one version at the end of a tag, as in `4.0.9-ls250`.
const BUILD_COUNTERS: [&str; 3] = ["ls", "r", "k3s"];
const MIN_COMMIT_DIGITS: usize = 7;

/// The newest tags that have the form of the one that runs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NewerTags {
    pub same_major: Option<String>,
    pub newer_major: Option<String>,
}

/// One of the parts of a tag, between its dashes.
#[derive(Debug, PartialEq, Eq)]
enum Part<'a> {
    Version {
        prefix: &'a str,
        count: usize,
        /// Tells a date or a year from a plain number, since some repositories have used both.
        major_digits: usize,
    },
    Build(&'a str),
    Commit,
    Variant(&'a str),
}

/// A tag that names a version.
#[derive(Debug)]
pub struct VersionTag<'a> {
    /// Only tags of equal form are compared.
    form: Vec<Part<'a>>,
    numbers: Vec<u64>,
    is_release: bool,
    build: u64,
}

impl<'a> VersionTag<'a> {
    /// `None` for a tag such as `latest`, and for text that is no tag.
    pub fn parse(tag: &'a str) -> Option<Self> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if tag.len() > MAX_TAG_BYTES || !tag.bytes().all(is_allowed) {
            return None;
        }
        let words = Vec::from_iter(tag.split('-'));
        let candidates = words.iter().enumerate();
        let candidates = candidates.filter_map(|(at, word)| Some((at, Self::from_word(word)?)));
        // In `amd64-1.2` the version is the second word, and in `16-alpine3.20` the first.
        let (start, mut version) = candidates.min_by_key(|(_, version)| {
            !matches!(
                version.form[..],
                [Part::Version {
                    prefix: "" | "v",
                    ..
                }]
            )
        })?;

        let before = words.iter().take(start).map(|word| Part::Variant(word));
        version.form.splice(..0, before);
        for (at, word) in words.iter().enumerate().skip(start + 1) {
            // `1.2-3` is a third build, but `1.2-debian-12` is a variant.
            let counters = BUILD_COUNTERS
                .into_iter()
                .chain((at == start + 1).then_some(""));
            let mut builds = counters
                .filter_map(|name| Some((name, word.strip_prefix(name)?.parse::<u64>().ok()?)));
            if is_pre_release(word) {
                version.is_release = false;
            } else if is_commit(word) {
                version.form.push(Part::Commit);
            } else if let Some((name, build)) = builds.next().filter(|_| at + 1 == words.len()) {
                version.form.push(Part::Build(name));
                version.build = build;
            } else {
                version.form.push(Part::Variant(word));
            }
        }
        Some(version)
    }

    /// Reads a word such as `v1.2.3` or `3.13.0rc1`.
    fn from_word(word: &'a str) -> Option<Self> {
        let (prefix, rest) = word.split_at(word.find(|c: char| c.is_ascii_digit())?);
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.');
        let (digits, attached) = rest.split_at(end.unwrap_or(rest.len()));
        let digits = digits.trim_end_matches('.');
        let numbers = digits.split('.').map(|number| number.parse().ok());
        let numbers: Vec<u64> = numbers.collect::<Option<_>>()?;

        let is_short_pre_release = attached
            .strip_prefix(['a', 'b'])
            .is_some_and(|number| number.parse::<u8>().is_ok());
        let is_suffix_known =
            attached.is_empty() || is_pre_release(attached) || is_short_pre_release;
        let is_date = word.len() == 8 && word.starts_with("20") && digits == word;
        if !is_suffix_known || (is_commit(word) && !is_date) {
            return None;
        }
        Some(Self {
            form: vec![Part::Version {
                prefix,
                count: numbers.len(),
                major_digits: digits.split('.').next()?.len().max(3),
            }],
            numbers,
            is_release: attached.is_empty(),
            build: 0,
        })
    }

    fn order(&self) -> (&[u64], bool, u64) {
        (&self.numbers, self.is_release, self.build)
    }

    /// Whether `tag` is a newer release of the same form.
    pub fn is_followed_by(&self, tag: &str) -> bool {
        self.successor(tag).is_some()
    }

    fn successor<'b>(&self, tag: &'b str) -> Option<VersionTag<'b>> {
        VersionTag::parse(tag).filter(|other| {
            other.is_release && other.form == self.form && other.order() > self.order()
        })
    }

    pub fn newest<'b>(&self, tags: impl IntoIterator<Item = &'b String>) -> NewerTags {
        let newer = tags.into_iter();
        let mut newer = Vec::from_iter(newer.filter_map(|tag| Some((self.successor(tag)?, tag))));
        newer.sort_by(|(a, _), (b, _)| b.order().cmp(&a.order()));
        let first = |is_same_major: bool| {
            let mut tags = newer.iter();
            tags.find(|(other, _)| (other.numbers.first() == self.numbers.first()) == is_same_major)
                .map(|(_, tag)| (*tag).clone())
        };
        NewerTags {
            same_major: first(true),
            newer_major: first(false),
        }
    }
}

fn is_pre_release(word: &str) -> bool {
    let name = word.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.');
    PRE_RELEASES
        .iter()
        .any(|known| name.eq_ignore_ascii_case(known))
}

/// `git describe` puts a `g` before it.
fn is_commit(word: &str) -> bool {
    let digits = word.strip_prefix('g').unwrap_or(word);
    digits.len() >= MIN_COMMIT_DIGITS && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_newer_releases_of_the_same_form_are_offered() {
        // The running tag | the others | the newest in its major version | the newest major version
        let table = "
            1.25.4 | 1.25.3 1.25.5 1.25.10 1.9.99 1.26 latest v1.27.0 | 1.25.10 |
            1.25.4 | 1.26.0 2.0.0 3.1.0 3.2.0-rc1 1.27.0-beta.2 1.28.0rc1 1.29.0-alpine | 1.26.0 | 3.1.0
            16.3-alpine | 16.4 16.4-alpine 16.5-alpine3.21 17.0-alpine 18beta1-alpine | 16.4-alpine | 17.0-alpine
            16-alpine3.20 | 16-alpine3.21 17-alpine3.20 | | 17-alpine3.20
            16 | 16.4 17 18rc1 20240101 1234567 | | 17
            2.14.2-pg15 | 2.15.0-pg15 2.16.0-pg16 | 2.15.0-pg15 |
            v2.11.0 | 2.12.0 v2.11.2 v3.0.0-RC5 | v2.11.2 |
            4.0.9-ls250 | 4.0.9-ls251 4.0.10-ls9 2021.12.16-ls1 develop-4.1.0-ls1 | 4.0.10-ls9 |
            16.3.0-debian-12-r5 | 16.3.0-debian-12-r19 16.4.0-debian-13-r0 | 16.3.0-debian-12-r19 |
            1.2-debian-12 | 1.2-debian-13 | |
            1.2-3 | 1.2-10 | 1.2-10 |
            2024.12.5 | 2024.12.6 2025.1.0 2025.2.0b3 2025.3.0.dev202501 | 2024.12.6 | 2025.1.0
            1.40.2.8395-c67dce28e | 1.41.0.8992-8463ad060 | 1.41.0.8992-8463ad060 |
            amd64-1.2 | amd64-1.3 amd64-2.0 arm64-1.4 | amd64-1.3 | amd64-2.0
            2.0.0-rc1 | 2.0.0-rc2 2.0.0 2.1.0-rc1 | 2.0.0 |
            20240101 | 20240301 21 | | 20240301
            1.0 | 1.1;reboot 1.99999999999999999999999 1..2 | |";
        for line in table.trim().lines() {
            let cells = Vec::from_iter(line.split('|').map(str::trim));
            let tags = Vec::from_iter(cells[1].split(' ').map(str::to_owned));
            let found = VersionTag::parse(cells[0]).map(|running| running.newest(&tags));
            let found = found.map(|found| [found.same_major, found.newer_major]);
            let expected =
                [2, 3].map(|at| Some(cells[at].to_owned()).filter(|tag| !tag.is_empty()));
            assert_eq!(found, Some(expected), "{line}");
        }
    }

    #[test]
    fn names_and_commits_are_no_versions() {
        for tag in [
            "",
            "latest",
            "stable-alpine",
            "sha-1234567",
            "12ab345",
            "é1",
        ] {
            assert!(VersionTag::parse(tag).is_none(), "{tag}");
        }
    }
}
