//! `Warning` response headers. Upstream counterpart: the filter that records warnings.

use http::header::{HeaderMap, HeaderValue, WARNING};

/// Warnings up to this total number of characters are sent in full.
const MAX_TOTAL_CHARS: usize = 4 * 1024;
/// Beyond that total, each warning is truncated to this many characters.
const SHORT: usize = 256;
const CODE: &str = "299 - ";

/// Adds warnings to the existing ones. Drops duplicates, empty ones and those with control characters.
pub fn add(headers: &mut HeaderMap, warnings: &[String]) {
    if warnings.is_empty() {
        return;
    }
    let mut all: Vec<String> = Vec::new();
    let told = headers.get_all(WARNING).iter().filter_map(read);
    for text in told.chain(warnings.iter().cloned()).take(MAX_TOTAL_CHARS) {
        if !text.is_empty() && !text.contains(char::is_control) && !all.contains(&text) {
            all.push(text);
        }
    }
    headers.remove(WARNING);
    for text in within_bounds(all) {
        if let Ok(value) = HeaderValue::from_bytes(write(&text).as_bytes()) {
            headers.append(WARNING, value);
        }
    }
}

fn within_bounds(all: Vec<String>) -> Vec<String> {
    let length = |text: &String| text.chars().count();
    if all.iter().map(length).sum::<usize>() <= MAX_TOTAL_CHARS {
        return all;
    }
    let mut total = 0;
    let short = all.iter().map(|text| text.chars().take(SHORT).collect());
    short
        .take_while(|text| {
            let fits = total < MAX_TOTAL_CHARS;
            total += length(text);
            fits
        })
        .collect()
}

fn write(text: &str) -> String {
    let escaped = text.replace('\\', r"\\").replace('"', "\\\"");
    format!("{CODE}\"{escaped}\"")
}

fn read(value: &HeaderValue) -> Option<String> {
    let text = std::str::from_utf8(value.as_bytes()).ok()?;
    let quoted = text.strip_prefix(CODE)?;
    let mut rest = quoted.strip_prefix('"')?.strip_suffix('"')?.chars();
    let mut text = String::with_capacity(quoted.len());
    while let Some(next) = rest.next() {
        text.push(if next == '\\' { rest.next()? } else { next });
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(headers: &HeaderMap) -> Vec<String> {
        headers.get_all(WARNING).iter().filter_map(read).collect()
    }

    #[test]
    fn everything_is_told_once() {
        let mut headers = HeaderMap::new();
        let all = [r#"unknown field "a""#, "", "two\nlines", r"ü\"].map(str::to_owned);
        add(&mut headers, &all);
        assert_eq!(headers[WARNING], r#"299 - "unknown field \"a\"""#);
        add(&mut headers, &all[..1]);
        assert_eq!(told(&headers), [r#"unknown field "a""#, r"ü\"]);
    }

    #[test]
    fn many_are_shortened() {
        let mut headers = HeaderMap::new();
        let long = |letter: char| letter.to_string().repeat(1500);
        add(&mut headers, &[long('a'), long('b')]);
        assert_eq!(told(&headers), [long('a'), long('b')]);
        add(&mut headers, &[long('c')]);
        let short = ['a', 'b', 'c'].map(|letter| letter.to_string().repeat(SHORT));
        assert_eq!(told(&headers), short);
        let many: Vec<String> = (0..100).map(|number| format!("{number:0>300}")).collect();
        add(&mut headers, &many);
        assert_eq!(told(&headers).len(), MAX_TOTAL_CHARS / SHORT);
    }
}
