//! Request paths as routes match them and as filters rewrite them.

use std::borrow::Cow;

/// The path as a backend will read it: percent-decoded, without `;` parameters, with repeated slashes merged. Otherwise
/// `//admin` would miss the route that protects `/admin`. `None` if it has `.` or `..` elements, which backends resolve in different ways.
pub(crate) fn normalize(path: &str) -> Option<Cow<'_, [u8]>> {
    let mut path: Cow<'_, [u8]> = percent_encoding::percent_decode_str(path).into();
    if path.contains(&b';') {
        let mut is_parameter = false;
        path.to_mut().retain(|byte| {
            is_parameter = *byte == b';' || (is_parameter && *byte != b'/');
            !is_parameter
        });
    }
    merge_slashes(&mut path);
    let is_dots = |element: &[u8]| matches!(element, b"." | b"..");
    let climbs = path.split(|byte| matches!(byte, b'/' | b'\\')).any(is_dots);
    (!climbs).then_some(path)
}

fn merge_slashes(path: &mut Cow<'_, [u8]>) {
    if path.windows(2).any(|pair| pair == b"//") {
        path.to_mut()
            .dedup_by(|one, other| *one == b'/' && *other == b'/');
    }
}

/// Decodes the escapes that [`encode`] restores or that mean nothing. `%2F`, `%3F` and the like stay.
pub(crate) fn decode(path: &str) -> Cow<'_, [u8]> {
    let mut decoded = Cow::from(path.as_bytes());
    if let Some((first, escaped)) = path.split_once('%') {
        let mut bytes = first.as_bytes().to_vec();
        for part in escaped.split('%') {
            let digits = part
                .get(..2)
                .filter(|two| two.bytes().all(|byte| byte.is_ascii_hexdigit()));
            let is_plain = |byte: &u8| {
                byte.is_ascii_alphanumeric() || b"-._~ ".contains(byte) || !byte.is_ascii()
            };
            match digits.map(|two| u8::from_str_radix(two, 16).ok().filter(is_plain)) {
                Some(Some(byte)) => bytes.extend([byte].iter().chain(&part.as_bytes()[2..])),
                Some(None) => bytes.extend(b"%".iter().chain(part.as_bytes())),
                // Left alone, it could form an escape with what is decoded after it.
                None => bytes.extend(b"%25".iter().chain(part.as_bytes())),
            }
        }
        decoded = bytes.into();
    }
    merge_slashes(&mut decoded);
    decoded
}

/// Makes bytes fit for a request line or a header.
pub(crate) fn encode(bytes: &[u8]) -> String {
    const UNFIT: &percent_encoding::AsciiSet = &percent_encoding::CONTROLS.add(b' ');
    percent_encoding::percent_encode(bytes, UNFIT).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_parameters_hide_no_element() {
        assert_eq!(
            normalize("/;a/admin;x=1/y").as_deref(),
            Some(&b"/admin/y"[..])
        );
        assert_eq!(normalize("/open/..;/admin"), None);
    }

    #[test]
    fn a_rewrite_decodes_nothing_twice() {
        for (path, expected) in [
            ("//%61pp/a%20b%2Fc%3F%C3%A9", "/app/a%20b%2Fc%3F%C3%A9"),
            ("/%%32%65/%252e/%0d%0a%", "/%252e/%252e/%0d%0a%25"),
        ] {
            assert_eq!(encode(&decode(path)), expected);
        }
    }
}
