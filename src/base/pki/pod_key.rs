//! Generates the key of a Pod certificate, and the stub request that proves its possession.

use ::p521::ecdsa::signature::Signer as _;
use ::p521::elliptic_curve::Generate as _;
use getrandom::SysRng;
use ring::rand::SystemRandom;
use ring::signature::{self, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair as _};
use rsa::traits::{PrivateKeyParts as _, PublicKeyParts as _};

use crate::certificate::pem_block;
use crate::key::{EC_PUBLIC_KEY, RSA_ENCRYPTION, unusable};
use crate::p521::{ECDSA_WITH_SHA512, P521};
use crate::{Error, PrivateKey, der};

const ED25519: &[u64] = &[1, 3, 101, 112];

/// A new private key for a `podCertificate` projection.
pub struct PodKey {
    /// The key in PKCS#8.
    pub pem: String,
    /// A PKCS#10 request in DER with an empty subject, signed by the key.
    pub stub_request: Vec<u8>,
}

impl PodKey {
    /// Generates a key of a projection's `keyType`. An RSA key takes seconds of CPU time.
    pub fn generate(key_type: &str) -> Result<Self, Error> {
        match key_type {
            "RSA3072" => Self::rsa(3072),
            "RSA4096" => Self::rsa(4096),
            "ECDSAP256" => Self::ecdsa(&signature::ECDSA_P256_SHA256_ASN1_SIGNING),
            "ECDSAP384" => Self::ecdsa(&signature::ECDSA_P384_SHA384_ASN1_SIGNING),
            "ECDSAP521" => Self::p521(),
            "ED25519" => Self::ed25519(),
            _ => Err(unusable(format!("unknown key type {key_type:?}"))),
        }
    }

    /// The `rsa` crate only generates the key; `ring` checks it and signs.
    fn rsa(bits: usize) -> Result<Self, Error> {
        let key = rsa::PrivateKey::new(&mut SysRng, bits).map_err(unusable)?;
        let ([p, q], Some(dp), Some(dq), Some(coefficient)) =
            (key.primes(), key.dp(), key.dq(), key.crt_coefficient())
        else {
            return Err(unusable("the RSA key lacks its CRT values"));
        };

        let numbers: [&rsa::BoxedUint; 8] = [key.n(), key.e(), key.d(), p, q, dp, dq, &coefficient];
        let numbers = numbers.map(|number| der::unsigned(&number.to_be_bytes()));
        let pkcs1 = der::sequence(&[&der::unsigned(&[0]), &numbers.concat()]);
        let algorithm = der::sequence(&[&der::oid(RSA_ENCRYPTION), &[5, 0]]);
        Self::signed_by_ring(&pkcs8(&algorithm, &pkcs1))
    }

    fn ecdsa(curve: &'static EcdsaSigningAlgorithm) -> Result<Self, Error> {
        let document = EcdsaKeyPair::generate_pkcs8(curve, &SystemRandom::new());
        Self::signed_by_ring(document.map_err(|_| Error::Random)?.as_ref())
    }

    fn signed_by_ring(pkcs8: &[u8]) -> Result<Self, Error> {
        let key = PrivateKey::from_pem(&pem_block("PRIVATE KEY", pkcs8))?;
        Self::new(pkcs8, &key.spki(), &key.signature_algorithm(), |body| {
            key.sign(body)
        })
    }

    fn p521() -> Result<Self, Error> {
        let key = ::p521::ecdsa::SigningKey::try_generate_from_rng(&mut SysRng)
            .map_err(|_| Error::Random)?;
        let public = der::bits(0, key.verifying_key().to_sec1_point(false).as_bytes());
        let algorithm = der::sequence(&[&der::oid(EC_PUBLIC_KEY), &der::oid(P521)]);
        let sec1 = der::sequence(&[
            &der::unsigned(&[1]),
            &der::octets(&key.to_bytes()),
            &der::context(1, true, &public),
        ]);

        Self::new(
            &pkcs8(&algorithm, &sec1),
            &der::sequence(&[&algorithm, &public]),
            &der::sequence(&[&der::oid(ECDSA_WITH_SHA512)]),
            |body| {
                let signature: ::p521::ecdsa::Signature =
                    key.try_sign(body).map_err(|_| Error::Sign)?;
                Ok(signature.to_der().as_bytes().to_vec())
            },
        )
    }

    /// `ring` would write version 2 of PKCS#8, which OpenSSL 3.0 cannot read.
    fn ed25519() -> Result<Self, Error> {
        let mut seed = [0; 32];
        getrandom::fill(&mut seed).map_err(|_| Error::Random)?;
        let key = Ed25519KeyPair::from_seed_unchecked(&seed).map_err(unusable)?;
        let algorithm = der::sequence(&[&der::oid(ED25519)]);

        Self::new(
            &pkcs8(&algorithm, &der::octets(&seed)),
            &der::sequence(&[&algorithm, &der::bits(0, key.public_key().as_ref())]),
            &algorithm,
            |body| Ok(key.sign(body).as_ref().to_vec()),
        )
    }

    fn new(
        pkcs8: &[u8],
        spki: &[u8],
        signature_algorithm: &[u8],
        sign: impl FnOnce(&[u8]) -> Result<Vec<u8>, Error>,
    ) -> Result<Self, Error> {
        let subject = der::sequence(&[]);
        let attributes = der::context(0, true, &[]);
        let body = der::sequence(&[&der::unsigned(&[0]), &subject, spki, &attributes]);
        let signature = der::bits(0, &sign(&body)?);
        Ok(Self {
            pem: pem_block("PRIVATE KEY", pkcs8),
            stub_request: der::sequence(&[&body, signature_algorithm, &signature]),
        })
    }
}

fn pkcs8(algorithm: &[u8], key: &[u8]) -> Vec<u8> {
    der::sequence(&[&der::unsigned(&[0]), algorithm, &der::octets(key)])
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::CertificateRequest;

    #[test]
    fn each_key_type_signs_its_request() {
        for (key_type, spki_len) in [
            ("RSA3072", 422),
            ("RSA4096", 550),
            ("ECDSAP256", 91),
            ("ECDSAP384", 120),
            ("ECDSAP521", 158),
            ("ED25519", 44),
        ] {
            let mut stub = PodKey::generate(key_type).unwrap().stub_request;
            let request = CertificateRequest::from_der(&stub).unwrap();
            assert_eq!(request.spki_der().len(), spki_len, "{key_type}");

            *stub.last_mut().unwrap() ^= 1;
            assert!(CertificateRequest::from_der(&stub).is_err(), "{key_type}");
        }
        assert!(PodKey::generate("RSA1024").is_err());
    }
}
