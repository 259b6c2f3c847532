//! Regular expressions of schemas and CEL rules. Matching takes linear time in the input, for any pattern.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};
use std::time::Instant;

use parking_lot::Mutex;
use regex_automata::meta::Regex;

use super::lazy::IdleTimer;

/// The memory limit of the cache; evicted patterns are compiled again.
const KEPT: usize = 8 << 20;
/// The estimated overhead per cached pattern.
const EACH: usize = 16 << 10;
/// The maximum compiled size of a schema's pattern.
const SIZE: usize = 4 << 20;
/// The maximum compiled size of a pattern in a CEL rule, which may be built from user input.
const CALLED: usize = 1 << 20;
/// The size limit of the one-pass DFA, and of the lazy DFA's cache.
const NOTES: usize = 256 << 10;

static COMPILED: LazyLock<Mutex<Cache>> = LazyLock::new(|| Mutex::new(Cache::new(KEPT)));

/// An LRU cache of compiled patterns, keyed by size limit and source.
struct Cache {
    most: usize,
    size: usize,
    clock: u64,
    kept: HashMap<(usize, String), CachedPattern>,
}

struct CachedPattern {
    regex: Option<Arc<Regex>>,
    size: usize,
    used: u64,
    idle: IdleTimer,
}

impl Cache {
    fn new(most: usize) -> Self {
        Self {
            most,
            size: 0,
            clock: 0,
            kept: HashMap::new(),
        }
    }

    fn get(&mut self, key: &(usize, String)) -> Option<Option<Arc<Regex>>> {
        self.clock += 1;
        let found = self.kept.get_mut(key)?;
        found.used = self.clock;
        found.idle.reset();
        Some(found.regex.clone())
    }

    fn put(&mut self, key: (usize, String), regex: Option<Arc<Regex>>) {
        let own = regex.as_ref().map_or(0, |regex| regex.memory_usage());
        let size = EACH + key.1.len() + own;
        if size > self.most {
            return;
        }
        self.remove(&key);
        while self.size + size > self.most {
            let oldest = self.kept.iter().min_by_key(|(_, kept)| kept.used);
            let Some(oldest) = oldest.map(|(key, _)| key.clone()) else {
                break;
            };
            self.remove(&oldest);
        }
        self.size += size;
        let used = self.clock;
        self.kept.insert(
            key,
            CachedPattern {
                regex,
                size,
                used,
                idle: IdleTimer::default(),
            },
        );
    }

    fn drop_idle(&mut self, now: Instant) {
        self.kept
            .retain(|_, pattern| !pattern.idle.has_expired(now));
        self.size = self.kept.values().map(|pattern| pattern.size).sum();
    }

    fn remove(&mut self, key: &(usize, String)) {
        if let Some(gone) = self.kept.remove(key) {
            self.size -= gone.size;
        }
    }
}

/// Drops the compiled patterns that have not been used lately.
pub(super) fn drop_idle(now: Instant) {
    COMPILED.lock().drop_idle(now);
}

fn compile(pattern: &str, size: usize) -> Option<Arc<Regex>> {
    let config = Regex::config()
        .nfa_size_limit(Some(size))
        .onepass_size_limit(Some(NOTES))
        .hybrid_cache_capacity(NOTES);
    let regex = Regex::builder()
        .syntax(regex_automata::util::syntax::Config::new().octal(true))
        .configure(config)
        .build(&ascii(pattern));
    regex.ok().map(Arc::new)
}

/// Translates from Go's syntax: `\d`, `\w` and `\s` are ASCII-only, and `[` within a class is a literal.
fn ascii(pattern: &str) -> String {
    let mut out = String::with_capacity(pattern.len() + 16);
    let mut rest = pattern.chars().peekable();
    let mut class = false;
    while let Some(one) = rest.next() {
        match one {
            '\\' if !class && rest.next_if_eq(&'Q').is_some() => {
                while let Some(quoted) = rest.next()
                    && (quoted != '\\' || rest.next_if_eq(&'E').is_none())
                {
                    out.extend(quoted.escape_unicode());
                }
            }
            '\\' => {
                let Some(escaped) = rest.next() else {
                    out.push('\\');
                    break;
                };
                escape(&mut out, escaped, class);
                // A class cannot start a range, so the dash is a literal.
                if class && "dwsDWS".contains(escaped) && rest.next_if_eq(&'-').is_some() {
                    out.push_str("\\-");
                }
                if "pPx".contains(escaped) {
                    out.extend(rest.next_if_eq(&'{'));
                }
            }
            '{' if !is_repetition(rest.clone()) => out.push_str("\\{"),
            '[' if !class => {
                class = true;
                out.push('[');
                if let Some(not) = rest.next_if_eq(&'^') {
                    out.push(not);
                }
                if rest.next_if_eq(&']').is_some() {
                    out.push_str("\\]");
                }
            }
            '[' if rest.peek() == Some(&':') => {
                out.push('[');
                for inner in rest.by_ref() {
                    out.push(inner);
                    if inner == ']' {
                        break;
                    }
                }
            }
            '[' | '&' | '~' if class => out.extend(['\\', one]),
            ']' if class => {
                class = false;
                out.push(']');
            }
            other => out.push(other),
        }
    }
    out
}

/// Whether a brace is followed by `1}`, `1,}` or `1,2}`; otherwise it is a literal.
fn is_repetition(mut rest: impl Iterator<Item = char>) -> bool {
    rest.next().is_some_and(|first| first.is_ascii_digit())
        && rest.find(|one| !one.is_ascii_digit() && *one != ',') == Some('}')
}

fn escape(out: &mut String, escaped: char, class: bool) {
    let members = match escaped.to_ascii_lowercase() {
        'd' => "0-9",
        'w' => "0-9A-Za-z_",
        's' => "\\t\\n\\f\\r\\x20",
        '<' | '>' => return out.push(escaped),
        'b' if !class => return out.push_str(&format!("(?-u:\\{escaped})")),
        _ => return out.extend(['\\', escaped]),
    };
    let not = if escaped.is_ascii_uppercase() {
        "^"
    } else {
        ""
    };
    if class && not.is_empty() {
        out.push_str(members);
    } else {
        out.push_str(&format!("[{not}{members}]"));
    }
}

/// Whether the pattern matches anywhere in `text`; `None` if the pattern is invalid.
pub fn matches(pattern: &str, text: &str) -> Option<bool> {
    Some(regex(pattern, SIZE)?.is_match(text))
}

/// Like [`matches()`], with the size limit for CEL rules.
pub fn matches_called(pattern: &str, text: &str) -> Option<bool> {
    Some(regex(pattern, CALLED)?.is_match(text))
}

/// The first `limit` matches of a CEL rule's pattern; `None` if the pattern is invalid.
pub fn find<'t>(pattern: &str, text: &'t str, limit: usize) -> Option<Vec<&'t str>> {
    let regex = regex(pattern, CALLED)?;
    let found = regex.find_iter(text).take(limit);
    Some(found.map(|place| &text[place.range()]).collect())
}

/// The cache is not locked during compilation or matching.
fn regex(pattern: &str, size: usize) -> Option<Arc<Regex>> {
    let cache = || COMPILED.lock();
    let key = (size, pattern.to_owned());
    if let Some(known) = cache().get(&key) {
        return known;
    }
    let compiled = compile(pattern, size);
    cache().put(key, compiled.clone());
    compiled
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn patterns() {
        assert_eq!(matches("^[a-z]+$", "abc"), Some(true));
        assert_eq!(matches("^[a-z]+$", "aBc"), Some(false));
        assert_eq!(matches("(", "x"), None);
    }

    #[test]
    fn classes_are_those_of_ascii() {
        for (pattern, text, found) in [
            ("^\\d$", "٣", false),
            ("^\\d$", "3", true),
            ("^[\\w-]+$", "a_-9", true),
            ("^\\w$", "é", false),
            ("^\\W$", "é", true),
            ("^[^\\s]$", "\u{a0}", true),
            ("^[\\D]$", "é", true),
            ("a\\b", "aé", true),
            ("a\\B", "aé", false),
            ("é\\B", "éé", true),
            ("a\\Bb", "ab", true),
            ("^[[a]$", "[", true),
            ("^[[:alpha:]&&b]+$", "x&b", true),
            ("^[]a]+$", "]a", true),
            ("^\\\\d$", "\\d", true),
            ("^.$", "é", true),
            (r"^[\w-_]+$", "a-b", true),
            (r"^[\w-.]+$", "a-.", true),
            (r"^\Qa.(\d\E+$", r"a.(\dd", true),
            (r"\Qa.", "ab", false),
            (r"^\<a\>$", "<a>", true),
            (r"^\${[a-z]{1,2}}$", "${ab}", true),
            (r"^\p{L}\x{41}[\000-\037]$", "éA\t", true),
        ] {
            assert_eq!(matches(pattern, text), Some(found), "{pattern} {text}");
        }
    }

    #[test]
    fn idle_patterns_are_dropped() {
        let mut cache = Cache::new(KEPT);
        let [used, idle] = ["a", "b"].map(|pattern| (SIZE, pattern.to_owned()));
        cache.put(used.clone(), None);
        cache.put(idle, None);

        let start = Instant::now();
        cache.drop_idle(start);
        cache.get(&used);
        cache.drop_idle(start + std::time::Duration::from_secs(3600));
        assert_eq!(Vec::from_iter(cache.kept.keys()), [&used]);
        assert_eq!(cache.size, EACH + 1);
    }

    #[test]
    fn what_is_kept_is_bounded() {
        let mut cache = Cache::new(1 << 20);
        for number in 0..200 {
            let pattern = format!("^[a-z]{{{number}}}$");
            let regex = compile(&pattern, SIZE);
            assert!(regex.is_some());
            cache.get(&(SIZE, "^[a-z]{0}$".to_owned()));
            cache.put((SIZE, pattern), regex);
            assert!(cache.size <= 1 << 20);
        }
        assert!(cache.kept.len() < 100);
        let sum: usize = cache.kept.values().map(|kept| kept.size).sum();
        assert_eq!(sum, cache.size);
        assert!(
            cache.get(&(SIZE, "^[a-z]{0}$".to_owned())).is_some(),
            "what is used stays"
        );
        assert!(compile("\\pL{400}", CALLED).is_none());
    }
}
