//! The ciphers of upstream's encryption providers, with upstream's storage formats.

use aes::cipher::block_padding::Pkcs7;
use aes::cipher::{
    BlockCipherDecrypt, BlockCipherEncrypt, BlockModeDecrypt as _, BlockModeEncrypt as _,
    InnerIvInit as _, KeyInit, KeyIvInit as _, StreamCipher as _,
};
use aes::{Aes128, Aes192, Aes256};
use aes_gcm::AesGcm;
use aes_gcm::aead::consts::U12;
use aes_gcm::aead::{Aead, Payload};
use poly1305::Poly1305;

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};
use salsa20::XSalsa20;

/// A cipher with its key.
pub(super) trait Cipher: Send + Sync {
    /// Returns a fresh nonce followed by the ciphertext.
    fn seal(&self, random: &SystemRandom, context: &[u8], plain: &[u8]) -> Option<Vec<u8>>;
    /// `None` if the value was encrypted with another key, modified, or (if the cipher can detect it) moved to another
    /// context.
    fn open(&self, context: &[u8], sealed: &[u8]) -> Option<Vec<u8>>;

    /// Whether the value would be encrypted the same way now.
    fn is_current(&self, _: &[u8]) -> bool {
        true
    }
}

/// The cipher of a provider.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The default: AES-256-GCM with the server's key file.
    Own,
    AesCbc,
    AesGcm,
    SecretBox,
    /// A KMS plugin holds the key.
    Kms,
}

impl Kind {
    /// The prefix before the key name in an encrypted value.
    pub(super) const fn prefix(self) -> &'static str {
        match self {
            Self::Own => "sampan:enc:v1:",
            Self::AesCbc => "k8s:enc:aescbc:v1:",
            Self::AesGcm => "k8s:enc:aesgcm:v1:",
            Self::SecretBox => "k8s:enc:secretbox:v1:",
            Self::Kms => "k8s:enc:kms:v2:",
        }
    }

    /// The display name.
    pub(crate) const fn title(self) -> &'static str {
        match self {
            Self::Own | Self::AesGcm => "AES-GCM",
            Self::AesCbc => "AES-CBC",
            Self::SecretBox => "XSalsa20-POLY1305",
            Self::Kms => "KMS",
        }
    }

    /// The valid key lengths, in bytes.
    pub(super) const fn key_lengths(self) -> &'static [usize] {
        match self {
            Self::Own | Self::SecretBox => &[32],
            Self::AesCbc | Self::AesGcm => &[16, 24, 32],
            Self::Kms => &[],
        }
    }

    /// `None` if the key has an invalid length.
    pub(super) fn cipher(self, key: &[u8]) -> Option<Box<dyn Cipher>> {
        match (self, key.len()) {
            (Self::Own, _) => {
                let key = UnboundKey::new(&AES_256_GCM, key).ok()?;
                Some(Box::new(KeyringCipher(LessSafeKey::new(key))))
            }
            (Self::AesCbc, 16) => cbc::<Aes128>(key),
            (Self::AesCbc, 24) => cbc::<Aes192>(key),
            (Self::AesCbc, _) => cbc::<Aes256>(key),
            (Self::AesGcm, 16) => gcm::<AesGcm<Aes128, U12>>(key),
            (Self::AesGcm, 24) => gcm::<AesGcm<Aes192, U12>>(key),
            (Self::AesGcm, _) => gcm::<AesGcm<Aes256, U12>>(key),
            (Self::SecretBox, _) => Some(Box::new(SecretBox(key.try_into().ok()?))),
            (Self::Kms, _) => None,
        }
    }
}

pub(super) fn fresh<const N: usize>(random: &SystemRandom) -> Option<[u8; N]> {
    let mut nonce = [0; N];
    random.fill(&mut nonce).ok()?;
    Some(nonce)
}

pub(super) struct KeyringCipher(pub(super) LessSafeKey);

impl Cipher for KeyringCipher {
    fn seal(&self, random: &SystemRandom, context: &[u8], plain: &[u8]) -> Option<Vec<u8>> {
        let nonce = fresh::<NONCE_LEN>(random)?;
        let mut sealed = Vec::with_capacity(nonce.len() + plain.len() + AES_256_GCM.tag_len());
        sealed.extend_from_slice(&nonce);
        sealed.extend_from_slice(plain);
        let nonce = ring::aead::Nonce::assume_unique_for_key(nonce);
        let (_, body) = sealed.split_at_mut(NONCE_LEN);
        let tag = self
            .0
            .seal_in_place_separate_tag(nonce, Aad::from(context), body);
        sealed.extend_from_slice(tag.ok()?.as_ref());
        Some(sealed)
    }

    fn open(&self, context: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, body) = sealed.split_first_chunk::<NONCE_LEN>()?;
        let nonce = ring::aead::Nonce::assume_unique_for_key(*nonce);
        let mut body = body.to_vec();
        let opened = self.0.open_in_place(nonce, Aad::from(context), &mut body);
        let length = opened.ok()?.len();
        body.truncate(length);
        Some(body)
    }
}

struct Gcm<T>(T);

fn gcm<T: Aead + KeyInit + Send + Sync + 'static>(key: &[u8]) -> Option<Box<dyn Cipher>> {
    Some(Box::new(Gcm(T::new_from_slice(key).ok()?)))
}

impl<T: Aead + Send + Sync> Cipher for Gcm<T> {
    fn seal(&self, random: &SystemRandom, context: &[u8], plain: &[u8]) -> Option<Vec<u8>> {
        let mut sealed = fresh::<NONCE_LEN>(random)?.to_vec();
        let payload = Payload {
            msg: plain,
            aad: context,
        };
        let nonce = sealed.as_slice().try_into().ok()?;
        let body = self.0.encrypt(&nonce, payload).ok()?;
        sealed.extend_from_slice(&body);
        Some(sealed)
    }

    fn open(&self, context: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, body) = sealed.split_at_checked(NONCE_LEN)?;
        let payload = Payload {
            msg: body,
            aad: context,
        };
        self.0.decrypt(&nonce.try_into().ok()?, payload).ok()
    }
}

const BLOCK: usize = 16;

struct Cbc<T>(T);

fn cbc<T>(key: &[u8]) -> Option<Box<dyn Cipher>>
where
    T: BlockCipherEncrypt + BlockCipherDecrypt + KeyInit + Clone + Send + Sync + 'static,
{
    Some(Box::new(Cbc(T::new_from_slice(key).ok()?)))
}

impl<T> Cipher for Cbc<T>
where
    T: BlockCipherEncrypt + BlockCipherDecrypt + Clone + Send + Sync,
{
    fn seal(&self, random: &SystemRandom, _: &[u8], plain: &[u8]) -> Option<Vec<u8>> {
        let mut sealed = fresh::<BLOCK>(random)?.to_vec();
        let start = sealed.as_slice().try_into().ok()?;
        let work = cbc::Encryptor::inner_iv_init(self.0.clone(), &start);
        sealed.extend_from_slice(&work.encrypt_padded_vec::<Pkcs7>(plain));
        Some(sealed)
    }

    /// The padding check alone can miss a wrong key, so the plaintext must also be a JSON object.
    fn open(&self, _: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let (start, body) = sealed.split_at_checked(BLOCK)?;
        let work = cbc::Decryptor::inner_iv_init(self.0.clone(), &start.try_into().ok()?);
        let plain = work.decrypt_padded_vec::<Pkcs7>(body).ok()?;
        let whole = serde_json::from_slice::<serde::de::IgnoredAny>(&plain).is_ok();
        (whole && plain.starts_with(b"{")).then_some(plain)
    }
}

const BOX_NONCE: usize = 24;
const TAG: usize = 16;

/// NaCl's secretbox: nonce, tag, ciphertext.
struct SecretBox([u8; 32]);

impl SecretBox {
    /// The keystream for the text, and the one-time Poly1305 authenticator.
    fn begin(&self, nonce: &[u8; BOX_NONCE]) -> (XSalsa20, Poly1305) {
        let mut stream = XSalsa20::new(&self.0.into(), &(*nonce).into());
        let mut once = [0; 32];
        stream.apply_keystream(&mut once);
        (stream, Poly1305::new(&once.into()))
    }
}

impl Cipher for SecretBox {
    fn seal(&self, random: &SystemRandom, _: &[u8], plain: &[u8]) -> Option<Vec<u8>> {
        let nonce = fresh(random)?;
        let (mut stream, tagger) = self.begin(&nonce);
        let mut body = plain.to_vec();
        stream.apply_keystream(&mut body);
        let tag = tagger.compute_unpadded(&body);
        Some([&nonce[..], &tag[..], &body[..]].concat())
    }

    fn open(&self, _: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, rest) = sealed.split_first_chunk::<BOX_NONCE>()?;
        let (tag, body) = rest.split_at_checked(TAG)?;
        let (mut stream, tagger) = self.begin(nonce);
        let own = tagger.compute_unpadded(body);
        // Constant-time comparison.
        let differs = own.iter().zip(tag).fold(0, |seen, (a, b)| seen | (a ^ b));
        if differs != 0 {
            return None;
        }
        let mut body = body.to_vec();
        stream.apply_keystream(&mut body);
        Some(body)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn bytes(hex: &str) -> Vec<u8> {
        let digits: Vec<char> = hex.chars().collect();
        let pairs = digits.chunks(2).map(|pair| pair.iter().collect::<String>());
        pairs
            .map(|pair| u8::from_str_radix(&pair, 16).unwrap())
            .collect()
    }

    #[test]
    fn every_cipher_opens_what_it_has_sealed_and_nothing_else() {
        let random = SystemRandom::new();
        for kind in [Kind::Own, Kind::AesCbc, Kind::AesGcm, Kind::SecretBox] {
            for length in kind.key_lengths() {
                let cipher = kind.cipher(&vec![7; *length]).unwrap();
                let other = kind.cipher(&vec![8; *length]).unwrap();
                let sealed = cipher.seal(&random, b"/a", b"{\"a\":1}").unwrap();
                assert_eq!(cipher.open(b"/a", &sealed).unwrap(), b"{\"a\":1}");
                assert_eq!(other.open(b"/a", &sealed), None, "{kind:?} {length}");
                assert_ne!(sealed, cipher.seal(&random, b"/a", b"{\"a\":1}").unwrap());
                let bound = matches!(kind, Kind::Own | Kind::AesGcm);
                assert_eq!(cipher.open(b"/b", &sealed).is_none(), bound, "{kind:?}");
                for cut in 0..sealed.len() {
                    assert_eq!(cipher.open(b"/a", &sealed[..cut]), None, "{kind:?} {cut}");
                }
            }
            assert!(kind.cipher(&[1; 5]).is_none());
        }
    }

    /// The test vector from NaCl.
    #[test]
    fn what_others_have_sealed_opens() {
        let key = bytes("1b27556473e985d462cd51197a9a46c76009549eac6474f206c4ee0844f68389");
        let nonce = "69696ee955b62b73cd62bda875fc73d68219e0036b7a0b37";
        let sealed = "f3ffc7703f9400e52a7dfb4b3d3305d98e993b9f48681273c29650ba32fc76ce48332ea7164d96a4476fb8c531a1186ac0dfc17c98dce87b4da7f011ec48c97271d2c20f9b928fe2270d6fb863d51738b48eeee314a7cc8ab932164548e526ae90224368517acfeabd6bb3732bc0e9da99832b61ca01b6de56244a9e88d5f9b37973f622a43d14a6599b1f654cb45a74e355a5";
        let plain = "be075fc53c81f2d5cf141316ebeb0c7b5228c52a4c62cbd44b66849b64244ffce5ecbaaf33bd751a1ac728d45e6c61296cdc3c01233561f41db66cce314adb310e3be8250c46f06dceea3a7fa1348057e2f6556ad6b1318a024a838f21af1fde048977eb48f59ffd4924ca1c60902e52f0a089bc76897040e082f937763848645e0705";
        let cipher = Kind::SecretBox.cipher(&key).unwrap();
        let sealed = bytes(&format!("{nonce}{sealed}"));
        assert_eq!(cipher.open(b"", &sealed), Some(bytes(plain)));
    }
}
