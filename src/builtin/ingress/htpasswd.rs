//! Checks passwords against an htpasswd file.

use std::collections::{HashMap, HashSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest as _, Md5};
use parking_lot::Mutex;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use sampan_util::encoding::lenient_base64;
use sampan_util::{encoding, task};
use tokio::sync::Semaphore;

/// Seconds of a small board's time for each guess.
const MAX_BCRYPT_COST: u32 = 14;
const MAX_PASSWORD_BYTES: usize = 256;
const MAX_CACHED: usize = 1024;
/// Guessing passwords gets one core at most.
static HASHING: Semaphore = Semaphore::const_new(1);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HtpasswdError {
    #[error(
        "line {0} is not USER:HASH with an apr1, SHA-1 or bcrypt hash (cost at most {MAX_BCRYPT_COST})"
    )]
    Line(usize),
    #[error("it has no users under the key auth or users")]
    Empty,
}

pub(crate) struct Users {
    hashes: HashMap<String, String>,
    /// Digests of the headers that passed: bcrypt is too slow to run for every request.
    verified: Mutex<HashSet<Vec<u8>>>,
}

impl Users {
    pub(crate) fn parse(file: &[u8]) -> Result<Self, HtpasswdError> {
        let text = encoding::utf8_lossy(file);
        let lines = text.lines().map(str::trim);
        let mut hashes = HashMap::new();
        for (number, line) in (1..).zip(lines) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let mut fields = line.split(':');
            let entry = fields.next().zip(fields.next().filter(|h| is_supported(h)));
            let (user, hash) = entry.ok_or(HtpasswdError::Line(number))?;
            hashes.insert(user.to_owned(), hash.to_owned());
        }
        if hashes.is_empty() {
            return Err(HtpasswdError::Empty);
        }
        let verified = Mutex::default();
        Ok(Self { hashes, verified })
    }

    /// A line of an htpasswd file for a password that is stored in the clear.
    pub(crate) fn line(user: &[u8], password: &[u8]) -> Vec<u8> {
        let sum = STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, password));
        [user, b":{SHA}", sum.as_bytes(), b"\n"].concat()
    }

    pub(crate) async fn admit(&self, header: &[u8]) -> bool {
        let key = sha256(header);
        if self.verified.lock().contains(&key) {
            return true;
        }
        let Some((user, password)) = credentials(header) else {
            return false;
        };
        // An unknown user costs the same time as a known one.
        let known = self.hashes.get(&user);
        let Some(hash) = known.or_else(|| self.hashes.values().next()).cloned() else {
            return false;
        };
        let permit = HASHING.acquire().await;
        let check = task::spawn_blocking(move || {
            let _permit = permit;
            verify(&password, &hash)
        });
        let passed = check.await.unwrap_or(false) && known.is_some();
        if passed {
            let mut verified = self.verified.lock();
            if verified.len() >= MAX_CACHED {
                verified.clear();
            }
            verified.insert(key);
        }
        passed
    }
}

fn sha256(bytes: &[u8]) -> Vec<u8> {
    digest(&SHA256, bytes).as_ref().to_vec()
}

pub(crate) fn credentials(header: &[u8]) -> Option<(String, Vec<u8>)> {
    let (scheme, encoded) = str::from_utf8(header).ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("basic").then_some(())?;
    let decoded = lenient_base64::decode(encoded.trim()).ok()?;
    let colon = decoded.iter().position(|byte| *byte == b':')?;
    let (user, password) = (&decoded[..colon], &decoded[colon + 1..]);
    let user = String::from_utf8(user.to_vec()).ok()?;
    (password.len() <= MAX_PASSWORD_BYTES).then(|| (user, password.to_vec()))
}

fn is_supported(hash: &str) -> bool {
    let bcrypt = hash.parse::<bcrypt::HashParts>();
    hash.starts_with("$apr1$")
        || hash.starts_with("{SHA}")
        || bcrypt.is_ok_and(|parts| parts.get_cost() <= MAX_BCRYPT_COST)
}

fn verify(password: &[u8], hash: &str) -> bool {
    let computed = if let Some(rest) = hash.strip_prefix("$apr1$") {
        apr1(password, rest.split('$').next().unwrap_or_default())
    } else if hash.starts_with("{SHA}") {
        let sum = digest(&SHA1_FOR_LEGACY_USE_ONLY, password);
        format!("{{SHA}}{}", STANDARD.encode(sum))
    } else {
        return bcrypt::verify(password, hash).unwrap_or(false);
    };
    // Comparing digests shows nothing of the stored hash in the time that it takes.
    sha256(computed.as_bytes()) == sha256(hash.as_bytes())
}

/// Apache's variant of MD5-crypt, which `htpasswd` writes by default.
fn apr1(password: &[u8], salt: &str) -> String {
    const ALPHABET: &[u8] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    /// The digest's bytes in the order of the output, least significant first in each group.
    const GROUPS: [&[usize]; 6] = [
        &[12, 6, 0],
        &[13, 7, 1],
        &[14, 8, 2],
        &[15, 9, 3],
        &[5, 10, 4],
        &[11],
    ];
    let alternate = Md5::digest([password, salt.as_bytes(), password].concat());
    let mut input = [password, b"$apr1$", salt.as_bytes()].concat();
    input.extend(alternate.iter().cycle().take(password.len()));
    let mut bits = password.len();
    while bits > 0 {
        input.push(if bits & 1 == 1 { 0 } else { password[0] });
        bits >>= 1;
    }
    let mut sum = Md5::digest(input);
    for round in 0..1000 {
        let (first, last) = match round % 2 {
            0 => (&sum[..], password),
            _ => (password, &sum[..]),
        };
        let salt = if round % 3 == 0 { "" } else { salt };
        let middle = if round % 7 == 0 { &[] } else { password };
        sum = Md5::digest([first, salt.as_bytes(), middle, last].concat());
    }
    let mut text = format!("$apr1${salt}$");
    for group in GROUPS {
        let bytes = group.iter().rev().map(|&index| usize::from(sum[index]));
        let value = bytes.fold(0, |value, byte| value << 8 | byte);
        text.extend((0..=group.len()).map(|digit| char::from(ALPHABET[value >> (6 * digit) & 63])));
    }
    text
}
