//! Regular expressions that users write: RE2's syntax as in Go, in linear time and bounded memory.

use regex_automata::meta::Regex;
use regex_automata::util::syntax;

const MAX_PATTERN_BYTES: usize = 4096;
const MAX_COMPILED_BYTES: usize = 256 << 10;

pub(crate) struct Pattern(Regex);

impl Pattern {
    pub(crate) const EXPECTED: &str =
        "a regular expression of at most 4 KiB, without look-around or back-references";

    pub(crate) fn new(text: &str) -> Option<Self> {
        (text.len() <= MAX_PATTERN_BYTES).then_some(())?;
        let config = Regex::config()
            .utf8_empty(false)
            .nfa_size_limit(Some(MAX_COMPILED_BYTES))
            .hybrid_cache_capacity(64 << 10);
        // A decoded path may hold a line break, which must not hide its rest from `.*`.
        let syntax = syntax::Config::new()
            .unicode(false)
            .utf8(false)
            .dot_matches_new_line(true);
        let built = Regex::builder()
            .configure(config)
            .syntax(syntax)
            .build(text);
        built.ok().map(Self)
    }

    pub(crate) fn is_match(&self, text: &[u8]) -> bool {
        self.0.is_match(text)
    }

    /// The length of a match at the very start.
    pub(crate) fn prefix_length(&self, text: &[u8]) -> Option<usize> {
        let found = self.0.find(text).filter(|found| found.start() == 0)?;
        Some(found.end())
    }

    /// The template with the groups of the first match.
    pub(crate) fn expand(&self, text: &[u8], template: &str) -> Option<Vec<u8>> {
        let groups = self.0.captures_iter(text).next()?;
        Some(groups.interpolate_bytes(text, template.as_bytes()))
    }

    /// As Go's `ReplaceAll`; `None` without a match. The result is cut off past twice the size of a request's head.
    pub(crate) fn replace_all(&self, text: &[u8], template: &str) -> Option<Vec<u8>> {
        let (mut replaced, mut end) = (Vec::new(), None);
        for groups in self.0.captures_iter(text) {
            let found = groups.get_match()?;
            replaced.extend_from_slice(&text[end.unwrap_or(0)..found.start()]);
            groups.interpolate_bytes_into(text, template.as_bytes(), &mut replaced);
            end = Some(found.end());
            if replaced.len() > 2 * crate::wire::MAX_HEAD_BYTES {
                return Some(replaced);
            }
        }
        replaced.extend_from_slice(&text[end?..]);
        Some(replaced)
    }
}
