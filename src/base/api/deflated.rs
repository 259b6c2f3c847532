//! Bytes that are held compressed in memory because they are rarely read.

use std::io::Read as _;

use flate2::Compression;
use flate2::bufread::{DeflateDecoder, DeflateEncoder};

/// The fastest level that builds Huffman codes from its input.
const LEVEL: Compression = Compression::new(2);

/// Compressed bytes. They never leave the process, so reading them cannot fail.
#[derive(Debug)]
pub struct Deflated {
    compressed: Box<[u8]>,
    plain_len: usize,
}

impl Deflated {
    pub fn new(plain: &[u8]) -> Self {
        let mut compressed = Vec::new();
        DeflateEncoder::new(plain, LEVEL)
            .read_to_end(&mut compressed)
            .expect("compressing a slice does no I/O");
        Self {
            // A copy, because an allocator need not shrink a block in place.
            compressed: compressed.as_slice().into(),
            plain_len: plain.len(),
        }
    }

    pub fn inflate(&self) -> Vec<u8> {
        let mut plain = vec![0; self.plain_len];
        DeflateDecoder::new(&*self.compressed)
            .read_exact(&mut plain)
            .expect("`new` compressed this many bytes");
        plain
    }

    pub fn compressed_len(&self) -> usize {
        self.compressed.len()
    }

    pub fn plain_len(&self) -> usize {
        self.plain_len
    }
}
