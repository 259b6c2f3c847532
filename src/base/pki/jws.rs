//! Signed tokens in JWS compact serialization, such as service account tokens.
//!
//! Signs with ES256 (RS256 with an RSA key) and verifies ES256, ES384 and RS256. Claims are plain JSON values that the
//! authenticator interprets.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use parking_lot::RwLock;
use ring::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use ring::{digest, hmac};
use serde_json::{Value, json};
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo};

use crate::Error;
use crate::key::{Algorithm, PrivateKey};

/// Signs tokens with one key, which can be replaced.
#[derive(Debug)]
pub struct TokenSigner(RwLock<Arc<SigningKey>>);

#[derive(Debug)]
struct SigningKey {
    key: PrivateKey,
    id: String,
}

/// Verifies signatures against a replaceable set of public keys, which clones share.
#[derive(Debug, Clone, Default)]
pub struct TokenVerifier(Arc<RwLock<Arc<Vec<PublicKey>>>>);

#[derive(Debug, Clone)]
struct PublicKey {
    id: String,
    algorithm: Algorithm,
    /// The point (EC) or the PKCS#1 structure (RSA).
    bytes: Vec<u8>,
    spki: Vec<u8>,
}

impl TokenSigner {
    pub fn new(key: PrivateKey) -> Self {
        let id = key_id(&key.spki());
        Self(RwLock::new(Arc::new(SigningKey { key, id })))
    }

    fn current(&self) -> Arc<SigningKey> {
        Arc::clone(&self.0.read())
    }

    pub fn replace(&self, other: &Self) {
        let key = other.current();
        *self.0.write() = key;
    }

    /// The `kid` of its tokens.
    pub fn key_id(&self) -> String {
        self.current().id.clone()
    }

    pub fn sign(&self, claims: &Value) -> Result<String, Error> {
        let current = self.current();
        let algorithm = algorithm_name(current.key.algorithm());
        let header = json!({"alg": algorithm, "kid": current.id});
        let mut token = URL_SAFE_NO_PAD.encode(header.to_string());
        token.push('.');
        token.push_str(&URL_SAFE_NO_PAD.encode(claims.to_string()));
        let mut signature = current.key.sign(token.as_bytes())?;
        if let Some(half) = coordinate_size(current.key.algorithm()) {
            signature = to_fixed(&signature, half)?;
        }
        token.push('.');
        token.push_str(&URL_SAFE_NO_PAD.encode(signature));
        Ok(token)
    }

    /// A verifier for this signer's key only.
    pub fn verifier(&self) -> TokenVerifier {
        TokenVerifier::new([&self.current().key])
    }
}

/// A detached HS256 signature of `text`, which proves that the signer holds the bootstrap token's secret.
pub fn detached_signature(text: &str, token_id: &str, secret: &str) -> String {
    let header = json!({"alg": "HS256", "kid": token_id}).to_string();
    let header = URL_SAFE_NO_PAD.encode(header);
    let signed = format!("{header}.{}", URL_SAFE_NO_PAD.encode(text));
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
    let tag = URL_SAFE_NO_PAD.encode(hmac::sign(&key, signed.as_bytes()));
    format!("{header}..{tag}")
}

impl TokenVerifier {
    pub fn new<'a>(keys: impl IntoIterator<Item = &'a PrivateKey>) -> Self {
        let public = keys.into_iter().map(|key| PublicKey {
            id: key_id(&key.spki()),
            algorithm: key.algorithm(),
            bytes: key.public_key().to_vec(),
            spki: key.spki(),
        });
        Self(Arc::new(RwLock::new(Arc::new(public.collect()))))
    }

    fn keys(&self) -> Arc<Vec<PublicKey>> {
        Arc::clone(&self.0.read())
    }

    pub fn replace(&self, other: &Self) {
        let keys = other.keys();
        *self.0.write() = keys;
    }

    /// The cache key for the result of verifying `token`. It changes with the key set, so compute it before verifying.
    pub fn cache_key(&self, token: &str) -> [u8; 32] {
        let mut context = digest::Context::new(&digest::SHA256);
        let keys = self.keys();
        context.update(&keys.len().to_be_bytes());
        keys.iter()
            .for_each(|key| context.update(key.id.as_bytes()));
        context.update(token.as_bytes());
        let mut hash = [0; 32];
        hash.copy_from_slice(context.finish().as_ref());
        hash
    }

    /// The `kid` in the token's header, unverified.
    pub fn peek_key_id(token: &str) -> Option<String> {
        let header = decode_json(token.split('.').next()?).ok()?;
        header["kid"].as_str().map(str::to_owned)
    }

    /// The claims of `token` if one of the keys has signed it.
    pub fn verify(&self, token: &str) -> Result<Value, Error> {
        let (signed, signature) = token.rsplit_once('.').ok_or(bad("no signature"))?;
        let (header, claims) = signed.split_once('.').ok_or(bad("no claims"))?;
        let header: Value = decode_json(header)?;
        let signature = URL_SAFE_NO_PAD
            .decode(signature)
            .map_err(|_| bad("the signature is not base64"))?;
        let id = header.get("kid").and_then(Value::as_str);
        let algorithm = header.get("alg").and_then(Value::as_str);
        let known = self.keys().iter().any(|key| {
            id.is_none_or(|id| id == key.id)
                && algorithm == Some(algorithm_name(key.algorithm))
                && key.has_signed(signed.as_bytes(), &signature)
        });
        if !known {
            return Err(bad("it is not signed by a known key"));
        }
        decode_json(claims)
    }

    /// The unverified claims, for finding a token's issuer.
    pub fn peek(token: &str) -> Result<Value, Error> {
        let mut parts = token.split('.');
        let (Some(_), Some(claims), Some(_), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(bad("it does not have three segments"));
        };
        decode_json(claims)
    }

    /// The public keys as a JSON Web Key Set.
    pub fn jwks(&self) -> Value {
        let keys: Vec<Value> = self.keys().iter().filter_map(PublicKey::to_jwk).collect();
        json!({ "keys": keys })
    }
}

impl PublicKey {
    fn has_signed(&self, message: &[u8], signature: &[u8]) -> bool {
        let algorithm: &'static dyn VerificationAlgorithm = match self.algorithm {
            Algorithm::EcdsaP256 => &signature::ECDSA_P256_SHA256_FIXED,
            Algorithm::EcdsaP384 => &signature::ECDSA_P384_SHA384_FIXED,
            Algorithm::Rsa => &signature::RSA_PKCS1_2048_8192_SHA256,
        };
        UnparsedPublicKey::new(algorithm, &self.bytes)
            .verify(message, signature)
            .is_ok()
    }

    fn to_jwk(&self) -> Option<Value> {
        let name = algorithm_name(self.algorithm);
        let mut jwk = json!({"use": "sig", "kid": self.id, "alg": name});
        let fields = jwk.as_object_mut()?;
        if let Some(half) = coordinate_size(self.algorithm) {
            let point = self.bytes.get(1..)?;
            let (x, y) = point.split_at_checked(half)?;
            let curve = if half == 32 { "P-256" } else { "P-384" };
            fields.insert("kty".to_owned(), json!("EC"));
            fields.insert("crv".to_owned(), json!(curve));
            fields.insert("x".to_owned(), json!(URL_SAFE_NO_PAD.encode(x)));
            fields.insert("y".to_owned(), json!(URL_SAFE_NO_PAD.encode(y)));
        } else {
            let (_, spki) = SubjectPublicKeyInfo::from_der(&self.spki).ok()?;
            let x509_parser::public_key::PublicKey::RSA(rsa) = spki.parsed().ok()? else {
                return None;
            };
            let modulus = trim_zeros(rsa.modulus);
            fields.insert("kty".to_owned(), json!("RSA"));
            fields.insert("n".to_owned(), json!(URL_SAFE_NO_PAD.encode(modulus)));
            let exponent = trim_zeros(rsa.exponent);
            fields.insert("e".to_owned(), json!(URL_SAFE_NO_PAD.encode(exponent)));
        }
        Some(jwk)
    }
}

fn key_id(spki: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(digest::digest(&digest::SHA256, spki))
}

fn algorithm_name(algorithm: Algorithm) -> &'static str {
    match algorithm {
        Algorithm::EcdsaP256 => "ES256",
        Algorithm::EcdsaP384 => "ES384",
        Algorithm::Rsa => "RS256",
    }
}

fn coordinate_size(algorithm: Algorithm) -> Option<usize> {
    match algorithm {
        Algorithm::EcdsaP256 => Some(32),
        Algorithm::EcdsaP384 => Some(48),
        Algorithm::Rsa => None,
    }
}

/// Converts an ASN.1 `SEQUENCE { r, s }` to the fixed-width `r || s` that JOSE requires.
fn to_fixed(signature: &[u8], half: usize) -> Result<Vec<u8>, Error> {
    let mut rest = signature
        .get(
            if signature.get(1) == Some(&0x81) {
                3
            } else {
                2
            }..,
        )
        .ok_or(Error::Sign)?;
    let mut out = Vec::with_capacity(half * 2);
    for _ in 0..2 {
        let length = usize::from(*rest.get(1).ok_or(Error::Sign)?);
        let number = trim_zeros(rest.get(2..2 + length).ok_or(Error::Sign)?);
        let padding = half.checked_sub(number.len()).ok_or(Error::Sign)?;
        out.resize(out.len() + padding, 0);
        out.extend_from_slice(number);
        rest = &rest[2 + length..];
    }
    Ok(out)
}

fn trim_zeros(bytes: &[u8]) -> &[u8] {
    let skip = bytes.iter().take_while(|byte| **byte == 0).count();
    &bytes[skip..]
}

fn decode_json(part: &str) -> Result<Value, Error> {
    let bytes = URL_SAFE_NO_PAD
        .decode(part)
        .map_err(|_| bad("a segment is not base64"))?;
    serde_json::from_slice(&bytes).map_err(|_| bad("a segment is not JSON"))
}

fn bad(reason: &'static str) -> Error {
    Error::Token { reason }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn signed_tokens_verify_and_changed_ones_do_not() {
        for _ in 0..32 {
            let signer = TokenSigner::new(PrivateKey::generate().unwrap());
            let claims = json!({"sub": "system:serviceaccount:a:b", "exp": 5});
            let token = signer.sign(&claims).unwrap();
            let verifier = signer.verifier();
            assert_eq!(verifier.verify(&token).unwrap(), claims);
            let (head, _) = token.rsplit_once('.').unwrap();
            let (header, _) = head.split_once('.').unwrap();
            let (_, signature) = token.rsplit_once('.').unwrap();
            let forged = URL_SAFE_NO_PAD.encode(r#"{"sub":"root"}"#);
            assert!(
                verifier
                    .verify(&format!("{header}.{forged}.{signature}"))
                    .is_err()
            );
            let stranger = TokenSigner::new(PrivateKey::generate().unwrap());
            assert!(stranger.verifier().verify(&token).is_err());
        }
    }

    /// Test vectors from upstream's `cluster-bootstrap`.
    #[test]
    fn detached_signatures_are_those_that_clients_check() {
        let text = "Hello from the other side. I must have called a thousand times.";
        assert_eq!(
            detached_signature(text, "joshua", "my voice is my passcode"),
            "eyJhbGciOiJIUzI1NiIsImtpZCI6Impvc2h1YSJ9..VShe2taLd-YTrmWuRkcL_8QTNDHYxQIEBsAYYiIj1_8"
        );
        assert_eq!(
            detached_signature("", "joshua", "my voice is my passcode"),
            "eyJhbGciOiJIUzI1NiIsImtpZCI6Impvc2h1YSJ9..7Ui1ALizW4jXphVUB7xUqC9vLYLL9RZeOFfVLoB7Tgk"
        );
    }

    #[test]
    fn key_set_has_the_point() {
        let signer = TokenSigner::new(PrivateKey::generate().unwrap());
        let set = signer.verifier().jwks();
        assert_eq!(set["keys"][0]["kty"], "EC");
        assert_eq!(set["keys"][0]["x"].as_str().unwrap().len(), 43);
    }
}
