//! Signs handshakes with keys on the curve P-521, which `ring` does not have.

use p521::ecdsa::signature::Signer as _;
use p521::ecdsa::{Signature, SigningKey};
use rustls::pki_types::{SubjectPublicKeyInfoDer, alg_id};
use rustls::sign::{Signer, public_key_to_spki};
use rustls::{SignatureAlgorithm, SignatureScheme};

/// How an `ECPrivateKey` of this size begins (RFC 5915), alone or inside PKCS #8.
const BEFORE_SCALAR: [u8; 5] = [0x02, 1, 1, 0x04, SCALAR_BYTES as u8];
const SCALAR_BYTES: usize = 66;
const MAX_OFFSET: usize = 40;
const SCHEME: SignatureScheme = SignatureScheme::ECDSA_NISTP521_SHA512;

#[derive(Debug, Clone)]
pub(super) struct Key(SigningKey);

impl Key {
    pub(super) fn parse(der: &[u8]) -> Option<Self> {
        let mut starts = der.windows(BEFORE_SCALAR.len()).take(MAX_OFFSET);
        let start = starts.position(|bytes| bytes == BEFORE_SCALAR)? + BEFORE_SCALAR.len();
        SigningKey::from_slice(der.get(start..start + SCALAR_BYTES)?)
            .ok()
            .map(Self)
    }
}

impl rustls::sign::SigningKey for Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered
            .contains(&SCHEME)
            .then(|| Box::new(self.clone()) as _)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        let point = self.0.verifying_key().to_sec1_point(false);
        Some(public_key_to_spki(&alg_id::ECDSA_P521, point.as_bytes()))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        let signature: Result<Signature, _> = self.0.try_sign(message);
        let signature = signature.map_err(|error| rustls::Error::General(error.to_string()))?;
        Ok(signature.to_der().as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SCHEME
    }
}
