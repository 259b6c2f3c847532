//! JSON Web Key Sets of external issuers, and verification of the tokens they sign.
//!
//! [`ALGORITHMS`] lists the supported algorithms.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{
    self, EcdsaVerificationAlgorithm, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey,
};
use serde_json::Value;

use crate::Error;

enum Algorithm {
    Rsa(&'static RsaParameters),
    /// With the name of its curve.
    Ec(&'static EcdsaVerificationAlgorithm, &'static str),
    P521,
}

/// The supported signature algorithms.
const ALGORITHMS: &[(&str, Algorithm)] = &[
    (
        "RS256",
        Algorithm::Rsa(&signature::RSA_PKCS1_2048_8192_SHA256),
    ),
    (
        "RS384",
        Algorithm::Rsa(&signature::RSA_PKCS1_2048_8192_SHA384),
    ),
    (
        "RS512",
        Algorithm::Rsa(&signature::RSA_PKCS1_2048_8192_SHA512),
    ),
    (
        "PS256",
        Algorithm::Rsa(&signature::RSA_PSS_2048_8192_SHA256),
    ),
    (
        "PS384",
        Algorithm::Rsa(&signature::RSA_PSS_2048_8192_SHA384),
    ),
    (
        "PS512",
        Algorithm::Rsa(&signature::RSA_PSS_2048_8192_SHA512),
    ),
    (
        "ES256",
        Algorithm::Ec(&signature::ECDSA_P256_SHA256_FIXED, "P-256"),
    ),
    (
        "ES384",
        Algorithm::Ec(&signature::ECDSA_P384_SHA384_FIXED, "P-384"),
    ),
    ("ES512", Algorithm::P521),
];

/// Names of all algorithms.
pub fn algorithms() -> impl Iterator<Item = &'static str> {
    ALGORITHMS.iter().map(|(name, _)| *name)
}

/// A set of public keys.
#[derive(Debug, Clone, Default)]
pub struct KeySet(Vec<Key>);

#[derive(Debug, Clone)]
struct Key {
    id: String,
    /// If empty, any algorithm for the key type is accepted.
    algorithm: String,
    material: KeyMaterial,
}

#[derive(Debug, Clone)]
enum KeyMaterial {
    Rsa { n: Vec<u8>, e: Vec<u8> },
    Ec { curve: String, point: Vec<u8> },
}

/// A parsed token whose signature has not been verified.
#[derive(Debug, Clone)]
pub struct UnverifiedToken<'t> {
    signed: &'t str,
    signature: Vec<u8>,
    pub key_id: Option<String>,
    pub algorithm: String,
    pub claims: Value,
}

impl<'t> UnverifiedToken<'t> {
    pub fn parse(token: &'t str) -> Result<Self, Error> {
        let bad = |reason| Error::Token { reason };
        let (signed, signature) = token.rsplit_once('.').ok_or(bad("no signature"))?;
        let (header, claims) = signed.split_once('.').ok_or(bad("no claims"))?;
        let decode = |part: &str| URL_SAFE_NO_PAD.decode(part).map_err(|_| bad("not base64"));
        let json = |part: &str| -> Result<Value, Error> {
            serde_json::from_slice(&decode(part)?).map_err(|_| bad("a segment is not JSON"))
        };
        let header = json(header)?;
        let text = |key: &str| header.get(key)?.as_str().map(str::to_owned);
        Ok(Self {
            signed,
            signature: decode(signature)?,
            key_id: text("kid"),
            algorithm: text("alg").unwrap_or_default(),
            claims: json(claims)?,
        })
    }
}

impl KeySet {
    /// Skips keys of unsupported types and keys that are not for signatures.
    pub fn parse(document: &Value) -> Option<Self> {
        let keys = document.get("keys")?.as_array()?;
        Some(Self(keys.iter().filter_map(Key::parse).collect()))
    }

    pub fn has_signed(&self, token: &UnverifiedToken<'_>) -> bool {
        let mut keys = self.0.iter().filter(|key| key.may_have_signed(token));
        keys.any(|key| key.has_signed(token))
    }
}

impl Key {
    fn parse(key: &Value) -> Option<Self> {
        let text = |name: &str| key.get(name).and_then(Value::as_str);
        let bytes = |name: &str| {
            URL_SAFE_NO_PAD
                .decode(text(name)?.trim_end_matches('='))
                .ok()
        };
        if text("use").is_some_and(|usage| usage != "sig") {
            return None;
        }
        let material = match text("kty")? {
            "RSA" => KeyMaterial::Rsa {
                n: bytes("n")?,
                e: bytes("e")?,
            },
            "EC" => {
                let mut point = vec![4];
                point.extend(bytes("x")?);
                point.extend(bytes("y")?);
                KeyMaterial::Ec {
                    curve: text("crv")?.to_owned(),
                    point,
                }
            }
            _ => return None,
        };
        Some(Self {
            id: text("kid").unwrap_or_default().to_owned(),
            algorithm: text("alg").unwrap_or_default().to_owned(),
            material,
        })
    }

    fn may_have_signed(&self, token: &UnverifiedToken<'_>) -> bool {
        let named = token.key_id.as_ref().is_none_or(|id| *id == self.id);
        named && (self.algorithm.is_empty() || self.algorithm == token.algorithm)
    }

    fn has_signed(&self, token: &UnverifiedToken<'_>) -> bool {
        let known = ALGORITHMS.iter().find(|(name, _)| *name == token.algorithm);
        let message = token.signed.as_bytes();
        let result = match (known.map(|(_, algorithm)| algorithm), &self.material) {
            (Some(Algorithm::Rsa(parameters)), KeyMaterial::Rsa { n, e }) => {
                RsaPublicKeyComponents { n, e }.verify(parameters, message, &token.signature)
            }
            (Some(Algorithm::Ec(algorithm, own)), KeyMaterial::Ec { curve, point })
                if curve == own =>
            {
                UnparsedPublicKey::new(*algorithm, point).verify(message, &token.signature)
            }
            (Some(Algorithm::P521), KeyMaterial::Ec { curve, point }) if curve == "P-521" => {
                return crate::p521::verifies(point, message, &token.signature);
            }
            _ => return false,
        };
        result.is_ok()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::{PrivateKey, TokenSigner};

    #[test]
    fn tokens_are_checked_against_published_keys() {
        let signer = TokenSigner::new(PrivateKey::generate().unwrap());
        let token = signer.sign(&json!({"sub": "a"})).unwrap();
        let published = signer.verifier().jwks();
        let keys = KeySet::parse(&published).unwrap();
        let parsed = UnverifiedToken::parse(&token).unwrap();
        assert_eq!(
            (parsed.algorithm.as_str(), &parsed.claims),
            ("ES256", &json!({"sub": "a"}))
        );
        assert!(keys.has_signed(&parsed));
        let other = TokenSigner::new(PrivateKey::generate().unwrap());
        let others = KeySet::parse(&other.verifier().jwks()).unwrap();
        assert!(!others.has_signed(&parsed));
        let (head, _) = token.rsplit_once('.').unwrap();
        let forged = format!("{head}.{}", URL_SAFE_NO_PAD.encode([7; 64]));
        assert!(!keys.has_signed(&UnverifiedToken::parse(&forged).unwrap()));
    }

    #[test]
    fn a_token_that_openssl_signed_on_the_largest_curve() {
        const X: &str = "AX-hUpxgAfUBIYO7V5EdQ3yIc5j4FIXCbV25ebAKUCyYCjTXb0FNO3pCAXJ009yNIKMcGEyuKQ4IlgneBxHgjIPU";
        const Y: &str = "AEDKBZLQUUV3N_wi2MtMUufZR_DgTs2Q--Cop_sXWyuGHBAGRGwFiILq7LyyLozTfiHpYNEuaWmvUQPoisnU0UY0";
        const TOKEN: &str = "eyJhbGciOiJFUzUxMiJ9.eyJhIjoxfQ.ACLwLK0wFNVmrJ7EJwNDYfLFueuLaVScbeNABjIUjfq_yCPM8B3ZOGJHmMJGUQAJ591kDIfC8O2jrMH-Pousc9SsAHJuUIMidPhchs3jdjNtRXfSsjGBkd6_ZY_hPd6-3bd7lecriwdfJQ79pHOzn_Ni9EYVa_YcD17A_Xlfmuds-78y";
        let keys = |y| {
            KeySet::parse(&json!({"keys": [{"kty": "EC", "crv": "P-521", "x": X, "y": y}]}))
                .unwrap()
        };
        let token = UnverifiedToken::parse(TOKEN).unwrap();
        assert!(keys(Y).has_signed(&token));
        assert!(!keys(X).has_signed(&token), "not on the curve");
        assert!(!keys(Y).has_signed(&UnverifiedToken {
            signed: "other",
            ..token.clone()
        }));
        for signature in [vec![], vec![0; 132], vec![1; 132], vec![255; 132]] {
            assert!(!keys(Y).has_signed(&UnverifiedToken {
                signature,
                ..token.clone()
            }));
        }
    }

    const MODULUS: &str = "qp-EceQCU3CTjouJf77Nv-BEBQEBZD1nudWLESqLfi3x-vdCQ20DvWfUPlzpJeKaw03INNLk2dski0Ra2ibuDsUmJVjGnPHzCp8MH12i7dLLvIHxuAxDYtaCBiJfUs4x0yO7nomE7EMPmuip0nK98qqvCarNbyVkjuemenn-Q5SySbiCCc_ZjxjGYGeXTwsygIsC7Y-qQoVoG7cWcENLQJdzxFIp_NNeD0sLh-MJE3Z2iDyUdS4mYUN6dNrq-SRSH0bvoBc5iPWK8ntYkMGjlmUz6gOaKosMIf-Vfc7h7DMAa-XKBd0Eo7C2wPrBATMblWWkrPrvu4bDhfa-2LPyqQ";
    const SIGNED: [&str; 2] = [
        "eyJhbGciOiJSUzI1NiJ9.eyJhIjoxfQ.G-dXZ4ZClHKheWz9--gKXQ8XF-QmUAubBSl4Y4xVLAwuR70TrrqTVHB9-D1flQLAHB7Sy8fhJmF8BeZLkchjfVKHUZ0ddmDfGryAgcs2qfBvLvfYmB7kdVfu4Wz55R91VS3cetqmg2kXsXRtOYLixecKoJtagjo961gVyYhMcvlc4ZEcoJNjNXBF7QTflYlOj1tTWSRDQdS5sn9-iRCPk8XYTUli0klmyqO3OMyDt1ueiHOSXSfxjbKEBHTndbhtu67_coU0LT0r6oyHxLr6WqUpc97XDHsSAlznS0h6yfQO3xyvAPNvtLPGunxojjs3VzU62FkX6O9i6kTvNO8ZPA",
        "eyJhbGciOiJQUzM4NCJ9.eyJhIjoxfQ.gXa0YzETOxw3FY_JEtp4cj5-LvejPTx9PrP6Z4ngIM4FkM3F2ACx4KFrVf8lflUwQrvvhiIExZpTpICiVC_eO6t_4WsMcNFutd06WeV2gQT5S51uQDggt9lS7j_B_BA0SbmaN0VDL2GM9RIaby8OXSedZKYDgt103a2BbBouCbsOKn4VQeUVdSh2Hme-RQ1_nyXQMGXgyrOGyZvaOs-Z1oNCQoYy6wY6dFLzvgt4DFBC5mHYyq_w7i22piadA5h95ghEBsNovYxfpAIyz9EYhVCSmDsYwOW27oOEjpDZNQSdtBKPH2ZcLGIPQxSA6NlvD7qnoFl2DP5uN9MeiklU8g",
    ];

    #[test]
    fn rsa_keys_are_understood_and_others_left_out() {
        let keys = json!({"keys": [
            {"kty": "oct", "k": "AAAA"},
            {"kty": "RSA", "use": "enc", "n": MODULUS, "e": "AQAB"},
            {"kty": "RSA", "n": MODULUS, "e": "AQAB"},
        ]});
        let keys = KeySet::parse(&keys).unwrap();
        assert_eq!(keys.0.len(), 1);
        for token in SIGNED {
            let parsed = UnverifiedToken::parse(token).unwrap();
            assert!(keys.has_signed(&parsed), "{}", parsed.algorithm);
            let mut other = parsed.clone();
            "RS512".clone_into(&mut other.algorithm);
            assert!(!keys.has_signed(&other));
        }
    }
}
