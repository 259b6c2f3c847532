//! The JSON of a cached object, held in the least memory that is cheap to undo.
//!
//! Most of a large Secret is base64, and Helm encodes its releases twice. Such strings are held decoded, and encoded
//! again for each reader. Only canonical base64 decodes, so a reader gets exactly the bytes that were written.

use std::sync::{Arc, Weak};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use parking_lot::Mutex;
use sampan_api::text;

/// Smaller objects stay as they are. That includes TLS Secrets, which informers would hold unpacked as well.
const MIN_OBJECT_BYTES: usize = 16 << 10;
/// Shorter strings are not decoded.
const MIN_STRING_BYTES: usize = 1 << 10;

/// One object's JSON. Clones share their memory.
#[derive(Debug, Clone)]
pub enum Content {
    Plain(Bytes),
    Packed(Arc<PackedJson>),
}

/// A JSON document whose long base64 strings are held decoded.
#[derive(Debug)]
pub struct PackedJson {
    /// The document with those strings left empty.
    outline: Bytes,
    strings: Box<[DecodedString]>,
    /// The length of the whole document.
    len: usize,
    /// The whole document while a reader holds it, so that concurrent readers share one copy.
    unpacked: Mutex<Weak<Vec<u8>>>,
}

#[derive(Debug)]
struct DecodedString {
    /// Where the string belongs in the outline.
    offset: usize,
    data: Box<[u8]>,
    is_encoded_twice: bool,
}

impl Content {
    /// Packs `json` if it is large and mostly base64.
    pub fn compact(json: Bytes) -> Self {
        match PackedJson::new(&json) {
            Some(packed) => Self::Packed(Arc::new(packed)),
            None => Self::Plain(json),
        }
    }

    /// The whole JSON. This may allocate it, so handle the objects of a list one at a time.
    pub fn bytes(&self) -> Bytes {
        match self {
            Self::Plain(json) => json.clone(),
            Self::Packed(packed) => packed.unpack(),
        }
    }

    /// Like [`Self::bytes`], without the reference count.
    pub fn into_bytes(self) -> Bytes {
        match self {
            Self::Plain(json) => json,
            Self::Packed(packed) => packed.unpack(),
        }
    }

    /// JSON with the object's type and complete metadata, at no cost. Other strings may be empty.
    pub fn outline(&self) -> &Bytes {
        match self {
            Self::Plain(json) => json,
            Self::Packed(packed) => &packed.outline,
        }
    }

    /// The length of the whole JSON.
    pub fn json_len(&self) -> usize {
        match self {
            Self::Plain(json) => json.len(),
            Self::Packed(packed) => packed.len,
        }
    }
}

impl Default for Content {
    fn default() -> Self {
        Self::Plain(Bytes::new())
    }
}

impl From<Bytes> for Content {
    fn from(json: Bytes) -> Self {
        Self::Plain(json)
    }
}

impl PackedJson {
    /// `None` unless at least half of a large document can be decoded.
    fn new(json: &[u8]) -> Option<Self> {
        if json.len() < MIN_OBJECT_BYTES {
            return None;
        }
        let metadata = text::member(json, "metadata")?;
        let (head, body) = json.split_at(metadata.as_ptr_range().end.addr() - json.as_ptr().addr());

        // Outside a string, JSON has punctuation between any two quotes, which does not decode.
        let mut outline = head.to_vec();
        let mut strings = Vec::new();
        for (index, piece) in str::from_utf8(body).ok()?.split('"').enumerate() {
            if index > 0 {
                outline.push(b'"');
            }
            match DecodedString::new(piece, outline.len()) {
                Some(string) => strings.push(string),
                None => outline.extend_from_slice(piece.as_bytes()),
            }
            if outline.len() > json.len() / 2 {
                return None;
            }
        }

        Some(Self {
            outline: Bytes::copy_from_slice(&outline),
            strings: strings.into(),
            len: json.len(),
            unpacked: Mutex::default(),
        })
    }

    fn unpack(&self) -> Bytes {
        let mut unpacked = self.unpacked.lock();
        let json = unpacked
            .upgrade()
            .unwrap_or_else(|| Arc::new(self.encode()));
        *unpacked = Arc::downgrade(&json);
        Bytes::from_owner(SharedJson(json))
    }

    fn encode(&self) -> Vec<u8> {
        let mut json = Vec::with_capacity(self.len);
        let mut copied = 0;
        for string in &self.strings {
            json.extend_from_slice(&self.outline[copied..string.offset]);
            string.append_to(&mut json);
            copied = string.offset;
        }
        json.extend_from_slice(&self.outline[copied..]);
        json
    }
}

impl DecodedString {
    fn new(text: &str, offset: usize) -> Option<Self> {
        if text.len() < MIN_STRING_BYTES {
            return None;
        }
        let once = STANDARD.decode(text).ok()?;
        let twice = STANDARD.decode(&once).ok();
        Some(Self {
            offset,
            is_encoded_twice: twice.is_some(),
            data: twice.unwrap_or(once).into(),
        })
    }

    fn append_to(&self, json: &mut Vec<u8>) {
        // Nine bytes need no padding in either encoding, so chunks of a multiple can be encoded separately.
        for chunk in self.data.chunks(9 << 10) {
            let mut text = STANDARD.encode(chunk);
            if self.is_encoded_twice {
                text = STANDARD.encode(text);
            }
            json.extend_from_slice(text.as_bytes());
        }
    }
}

/// Lets `Bytes` own an unpacked document.
struct SharedJson(Arc<Vec<u8>>);

impl AsRef<[u8]> for SharedJson {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};
    use serde_json::{Value, json};

    use super::*;
    use crate::registry::object::encode;

    fn secret(annotation: &str, data: Value) -> Bytes {
        let metadata = json!({"name": "s", "annotations": {"a": annotation}});
        let object =
            json!({"kind": "Secret", "apiVersion": "v1", "metadata": metadata, "data": data});
        encode(&object).unwrap().into()
    }

    fn arbitrary_string(rng: &mut StdRng) -> String {
        let mut data = vec![0_u8; rng.random_range(0..20_000)];
        rng.fill(&mut data[..]);
        let mut text = STANDARD.encode(data);
        for _ in 0..rng.random_range(0..3) {
            // Not canonical, or not base64 at all.
            text += ["", "", "", "=", "QR==", "QQ", "\n", "\"", "\\", "é"][rng.random_range(0..10)];
            if rng.random_ratio(3, 4) {
                text = STANDARD.encode(text);
            }
        }
        text
    }

    #[test]
    fn readers_get_the_bytes_that_were_written() {
        let mut packed = 0;
        for seed in 0..100 {
            let mut rng = StdRng::seed_from_u64(seed);
            let [annotation, a, b, c] = [(); 4].map(|()| arbitrary_string(&mut rng));
            let json = secret(&annotation, json!({"a": a, "b": [format!("\"{b}"), c]}));

            let content = Content::compact(json.clone());
            assert!(
                content.bytes() == json && content.json_len() == json.len(),
                "seed {seed}"
            );
            let outline: Value = serde_json::from_slice(content.outline()).unwrap();
            assert!(
                outline["metadata"]["annotations"]["a"] == annotation,
                "seed {seed}"
            );
            packed += usize::from(matches!(content, Content::Packed(_)));
        }
        assert!((50..100).contains(&packed), "{packed}");
    }

    #[test]
    fn a_helm_release_costs_its_archive_once_its_readers_are_gone() {
        let release = STANDARD.encode(STANDARD.encode([0x8b; 30_000]));
        let Content::Packed(packed) = Content::compact(secret("", json!({"release": release})))
        else {
            panic!("not packed");
        };
        assert_eq!(packed.strings[0].data.len(), 30_000);
        assert!(packed.outline.len() < 200);

        let readers = [packed.unpack(), packed.unpack()];
        assert_eq!(readers[0].as_ptr(), readers[1].as_ptr());
        drop(readers);
        assert_eq!(packed.unpacked.lock().strong_count(), 0);
    }
}
