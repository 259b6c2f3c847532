//! What the API's documentation says of types and fields. Kept compressed, for hardly anybody asks.

use std::io::Read as _;
use std::ops::Range;

use flate2::read::DeflateDecoder;

/// Made by the build script.
const PACKED: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptions"));

/// The unpacked texts, for as long as documents are made.
pub(super) struct Descriptions {
    text: String,
    /// Where the lines of each type stand, in the order of their names.
    types: Vec<Range<usize>>,
}

impl Descriptions {
    pub(super) fn unpack() -> Self {
        let mut text = String::new();
        if let Err(error) = DeflateDecoder::new(PACKED).read_to_string(&mut text) {
            tracing::error!(%error, "failed to decompress the OpenAPI descriptions");
            text.clear();
        }
        let mut types: Vec<Range<usize>> = Vec::new();
        let mut at = 0;
        for line in text.split_inclusive('\n') {
            let end = at + line.len();
            match types.last_mut().filter(|_| line.starts_with(' ')) {
                Some(last) => last.end = end,
                None => types.push(at..end),
            }
            at = end;
        }
        Self { text, types }
    }

    /// What is said of a type; nothing of one that is not known.
    pub(super) fn of(&self, name: &str) -> Type<'_> {
        let lines = |range: &Range<usize>| &self.text[range.clone()];
        let name_of = |range: &Range<usize>| lines(range).split('\t').next().unwrap_or_default();
        let found = self
            .types
            .binary_search_by(|range| name_of(range).cmp(name));
        Type(found.map_or("", |index| lines(&self.types[index])))
    }
}

/// The lines of one type.
#[derive(Clone, Copy)]
pub(super) struct Type<'a>(&'a str);

impl Type<'_> {
    pub(super) fn own(self) -> Option<String> {
        self.0.lines().next().and_then(text)
    }

    pub(super) fn field(self, name: &str) -> Option<String> {
        let is_meant = |line: &&str| {
            let rest = line
                .strip_prefix(' ')
                .and_then(|line| line.strip_prefix(name));
            rest.is_some_and(|rest| rest.starts_with('\t'))
        };
        self.0.lines().find(is_meant).and_then(text)
    }
}

fn text(line: &str) -> Option<String> {
    let (_, text) = line.split_once('\t')?;
    (!text.is_empty()).then(|| text.replace('\u{1}', "\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_and_fields() {
        let all = Descriptions::unpack();
        let pod = all.of("io.k8s.api.core.v1.Pod");
        assert!(pod.own().is_some_and(|text| text.starts_with("Pod is ")));
        assert!(
            pod.field("spec")
                .is_some_and(|text| text.contains("desired behavior"))
        );
        assert_eq!(pod.field("spe"), None);
        assert_eq!(all.of("io.k8s.api.core.v1.Po").own(), None);
        let status = all.of("io.k8s.api.core.v1.PodStatus").field("phase");
        assert!(status.is_some_and(|text| text.contains('\n')));
    }
}
