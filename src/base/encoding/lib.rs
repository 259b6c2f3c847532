//! Text as editors save it. Windows adds a byte order mark, which would become part of a token or of the first key. Pure.

pub mod lenient_base64;

use encoding_rs::{Encoding, UTF_8};

/// UTF-8 or, as PowerShell redirects output, UTF-16 with a byte order mark. `None` if a byte is invalid.
pub fn decode(bytes: &[u8]) -> Option<String> {
    let (text, _, is_invalid) = UTF_8.decode(bytes);
    (!is_invalid).then(|| without_bom(&text).to_owned())
}

/// The text of a file that is marked as UTF-16, with `invalid` for each invalid sequence. `None` for any other file.
pub fn utf16_or(bytes: &[u8], invalid: char) -> Option<String> {
    let (encoding, _) = Encoding::for_bom(bytes).filter(|(encoding, _)| *encoding != UTF_8)?;
    let (text, is_invalid) = encoding.decode_with_bom_removal(bytes);
    if is_invalid {
        return Some(text.replace(char::REPLACEMENT_CHARACTER, &invalid.to_string()));
    }
    Some(text.into_owned())
}

/// For keys, tokens and our own records, where any other encoding is damage. `None` if a byte is invalid.
pub fn utf8(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().map(without_bom)
}

/// For another program's file, which may have a comment in a legacy encoding. Invalid bytes become U+FFFD.
pub fn utf8_lossy(bytes: &[u8]) -> String {
    without_bom(&String::from_utf8_lossy(bytes)).to_owned()
}

/// For text that has been decoded elsewhere, such as a file in a ConfigMap.
pub fn without_bom(text: &str) -> &str {
    text.trim_start_matches('\u{feff}')
}

/// For a file that is passed on or written back in whatever encoding it has.
pub fn bytes_without_bom(bytes: &[u8]) -> &[u8] {
    bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_reader_keeps_the_mark() {
        let text = "\u{feff}é😀";
        assert_eq!(decode(text.as_bytes()).as_deref(), Some("é😀"));
        assert_eq!(utf8(text.as_bytes()), Some("é😀"));
        assert_eq!(utf8_lossy(b"\xef\xbb\xbfa\xfc"), "a\u{fffd}");
        assert_eq!(bytes_without_bom(b"\xef\xbb\xbfa\xfc"), b"a\xfc");
        assert_eq!(utf16_or(text.as_bytes(), '?'), None);
        for unit in [u16::to_le_bytes, u16::to_be_bytes] {
            let wide: Vec<u8> = text.encode_utf16().flat_map(unit).collect();
            assert_eq!(decode(&wide).as_deref(), Some("é😀"));
            assert_eq!(utf16_or(&wide, '?').as_deref(), Some("é😀"));
            assert_eq!(utf8(&wide), None);
        }
    }

    #[test]
    fn invalid_bytes_are_refused() {
        let half_a_pair = b"\xff\xfe\x00\xd8a\x00";
        let half_a_unit = b"\xff\xfea\x00b";
        for bytes in [&b"\xc3\x28"[..], half_a_pair, half_a_unit] {
            assert_eq!(decode(bytes), None, "{bytes:?}");
        }
        assert_eq!(utf16_or(half_a_pair, '?').as_deref(), Some("?a"));
    }
}
