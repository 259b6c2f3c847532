//! Text that is compressed in small blocks as it is written, so that it is never in memory whole.

use sampan_api::deflated::Deflated;

/// The size of a block before compression.
const BLOCK_BYTES: usize = 32 << 10;

/// A document, or a part of one.
#[derive(Default)]
pub(crate) struct Blocks {
    compressed: Vec<Deflated>,
    /// The end of the text, shorter than a block.
    tail: Vec<u8>,
}

impl Blocks {
    pub(super) fn write(&mut self, mut bytes: &[u8]) {
        while let Some((head, rest)) = bytes.split_at_checked(BLOCK_BYTES - self.tail.len()) {
            self.tail.extend_from_slice(head);
            self.flush();
            bytes = rest;
        }
        self.tail.extend_from_slice(bytes);
    }

    pub(super) fn append(&mut self, other: Self) {
        self.flush();
        self.compressed.extend(other.compressed);
        self.tail = other.tail;
    }

    /// The length of the text.
    pub(super) fn len(&self) -> usize {
        let blocks = self.compressed.iter().map(Deflated::plain_len);
        blocks.sum::<usize>() + self.tail.len()
    }

    pub(super) fn finish(mut self) -> Vec<Deflated> {
        self.flush();
        self.compressed
    }

    fn flush(&mut self) {
        if !self.tail.is_empty() {
            self.compressed.push(Deflated::new(&self.tail));
            self.tail.clear();
        }
    }
}
