//! Decodes base64 that a person or another program wrote, as leniently as upstream's programs do.

use base64::engine::general_purpose::{GeneralPurpose, PAD};
use base64::{DecodeError, Engine as _, alphabet};

const ENGINE: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    PAD.with_decode_allow_trailing_bits(true),
);

/// Ignores line breaks, and the unused bits of the last digit. An error's offset does not count line breaks.
pub fn decode(text: &str) -> Result<Vec<u8>, DecodeError> {
    if text.contains('\n') || text.contains('\r') {
        ENGINE.decode(text.replace(['\r', '\n'], ""))
    } else {
        ENGINE.decode(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_breaks_and_unused_bits_are_ignored_and_nothing_else() {
        for text in ["YWRtaW4=", "YWRtaW5=", "YWRt\r\naW4=\n"] {
            assert_eq!(decode(text), Ok(b"admin".to_vec()), "{text:?}");
        }
        for text in ["YWRtaW4", "YWRt aW4=", "YWRt-W4="] {
            assert!(decode(text).is_err(), "{text:?}");
        }
    }
}
