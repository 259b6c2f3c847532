//! Decodes the header blocks of SPDY/3.1, in which the clients of a runtime's streaming server name their streams.

use std::io;

use flate2::{Decompress, FlushDecompress};

/// Larger blocks are refused. Those of an exec have about 30 bytes.
const MAX_BLOCK_BYTES: usize = 4096;

/// The protocol's zlib dictionary (section 2.6.10.1 of its specification) has these words, each after its length, and then
/// [`DICTIONARY_END`].
#[rustfmt::skip]
const DICTIONARY_WORDS: &[&str] = &[
    "options", "head", "post", "put", "delete", "trace", "accept", "accept-charset", "accept-encoding", "accept-language",
    "accept-ranges", "age", "allow", "authorization", "cache-control", "connection", "content-base", "content-encoding",
    "content-language", "content-length", "content-location", "content-md5", "content-range", "content-type", "date",
    "etag", "expect", "expires", "from", "host", "if-match", "if-modified-since", "if-none-match", "if-range",
    "if-unmodified-since", "last-modified", "location", "max-forwards", "pragma", "proxy-authenticate",
    "proxy-authorization", "range", "referer", "retry-after", "server", "te", "trailer", "transfer-encoding", "upgrade",
    "user-agent", "vary", "via", "warning", "www-authenticate", "method", "get", "status", "200 OK", "version", "HTTP/1.1",
    "url", "public", "set-cookie", "keep-alive", "origin",
];
const DICTIONARY_END: &str = concat!(
    "100101201202205206300302303304305306307402405406407408409410411412413414415416417502504505203 Non-Authoritativ",
    "e Information204 No Content301 Moved Permanently400 Bad Request401 Unauthorized403 Forbidden404 Not Found500 I",
    "nternal Server Error501 Not Implemented503 Service UnavailableJan Feb Mar Apr May Jun Jul Aug Sept Oct Nov Dec",
    " 00:00:00 Mon, Tue, Wed, Thu, Fri, Sat, Sun, GMTchunked,text/html,image/png,image/jpg,image/gif,application/xm",
    "l,application/xhtml+xml,text/plain,text/javascript,publicprivatemax-age=gzip,deflate,sdchcharset=utf-8charset=",
    "iso-8859-1,utf-,*,enq=0.",
);

fn dictionary() -> Vec<u8> {
    let mut dictionary = Vec::new();
    for word in DICTIONARY_WORDS {
        dictionary.extend((word.len() as u32).to_be_bytes());
        dictionary.extend(word.as_bytes());
    }
    dictionary.extend(DICTIONARY_END.as_bytes());
    dictionary
}

/// There is one for each connection, because all its blocks form a single zlib stream.
pub struct HeaderDecoder(Decompress);

impl Default for HeaderDecoder {
    fn default() -> Self {
        Self(Decompress::new(true))
    }
}

impl HeaderDecoder {
    /// Decodes the next block, and returns the value of its header `name`.
    pub fn find(&mut self, block: &[u8], name: &str) -> io::Result<Option<String>> {
        let text = self.inflate(block)?;
        // After the number of headers, names and values alternate.
        let mut rest = text.get(4..).unwrap_or_default();
        while let (Some(key), Some(value)) = (take_text(&mut rest), take_text(&mut rest)) {
            if key.eq_ignore_ascii_case(name.as_bytes()) {
                return Ok(Some(String::from_utf8_lossy(value).into_owned()));
            }
        }
        Ok(None)
    }

    fn inflate(&mut self, block: &[u8]) -> io::Result<Vec<u8>> {
        let inflater = &mut self.0;
        let mut text = Vec::with_capacity(MAX_BLOCK_BYTES);
        let mut result = inflater.decompress_vec(block, &mut text, FlushDecompress::Sync);
        if result
            .as_ref()
            .is_err_and(|error| error.needs_dictionary().is_some())
        {
            // The zlib header and the dictionary's checksum have been consumed.
            let rest = block.get(6..).unwrap_or_default();
            inflater.set_dictionary(&dictionary())?;
            result = inflater.decompress_vec(rest, &mut text, FlushDecompress::Sync);
        }
        result?;

        if text.len() >= MAX_BLOCK_BYTES {
            return Err(io::Error::other("a SPDY header block is too large"));
        }
        Ok(text)
    }
}

/// Takes a text that follows its length.
fn take_text<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, tail) = rest.split_first_chunk()?;
    let (text, tail) = tail.split_at_checked(u32::from_be_bytes(*length) as usize)?;
    *rest = tail;
    Some(text)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use flate2::{Compress, Compression, FlushCompress};

    use super::*;

    #[test]
    fn blocks_share_one_stream_with_the_protocols_dictionary() {
        let mut deflater = Compress::new(Compression::best(), true);
        assert_eq!(deflater.set_dictionary(&dictionary()).unwrap(), 0xe3c6_a7c2);
        let mut decoder = HeaderDecoder::default();
        let mut decode = |text: &[u8]| {
            let mut block = Vec::with_capacity(256);
            deflater
                .compress_vec(text, &mut block, FlushCompress::Sync)
                .unwrap();
            decoder.find(&block, "streamtype")
        };

        let found = decode(b"\0\0\0\x01\0\0\0\x0astreamtype\0\0\0\x05error");
        assert_eq!(found.unwrap().as_deref(), Some("error"));
        let found = decode(b"\0\0\0\x01\0\0\0\x0astreamType\0\0\0\x06stdout");
        assert_eq!(found.unwrap().as_deref(), Some("stdout"));
        assert_eq!(decode(b"\0\0\0\x01\xff\xff\xff\xffx").unwrap(), None);
        assert!(decode(&[0; 2 * MAX_BLOCK_BYTES]).is_err());
    }
}
