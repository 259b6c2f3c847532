//! Checks ECDSA signatures on the curve P-521 (FIPS 186-5), which `ring` does not have.
//!
//! Nothing here is secret, so nothing needs to take constant time. For that reason it must never be made to sign.

use ring::digest;
use x509_parser::num_bigint::{BigInt, Sign};

/// Bytes of a coordinate, and of half a signature.
const WIDTH: usize = 66;
const B: &[u8] = b"51953eb9618e1c9a1f929a21a0b68540eea2da725b99b315f3b8b489918ef109e156193951ec7e937b1652c0bd3bb1bf073573df883d2c34f1ef451fd46b503f00";
const ORDER: &[u8] = b"01fffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffa51868783bf2f966b7fcc0148f709a5d03bb5c9b8899c47aebb6fb71e91386409";
const BASE_X: &[u8] = b"00c6858e06b70404e9cd9e3ecb662395b4429c648139053fb521f828af606b4d3dbaa14b5e77efe75928fe1dc127a2ffa8de3348b3c1856a429bf97e7e31c2e5bd66";
const BASE_Y: &[u8] = b"011839296a789a3bc0045c8a5fb42c7d1bd998f54449579b446817afbd17273e662c97ee72995ef42640c550b9013fad0761353c7086a272c24088be94769fd16650";

/// Projective coordinates, of either sign; the neutral point has a third one of zero.
type Point = [BigInt; 3];

/// y² = x³ − 3x + b, modulo a prime.
struct Curve {
    prime: BigInt,
    b: BigInt,
}

/// `key` is an uncompressed point, `signature` two numbers of fixed width; the message is hashed with SHA-512.
pub(crate) fn verifies(key: &[u8], message: &[u8], signature: &[u8]) -> bool {
    check(key, message, signature) == Some(true)
}

fn check(key: &[u8], message: &[u8], signature: &[u8]) -> Option<bool> {
    let hex = |digits| BigInt::parse_bytes(digits, 16);
    let one = || BigInt::from(1);
    let curve = Curve {
        prime: (one() << 521_u32) - one(),
        b: hex(B)?,
    };
    let order = hex(ORDER)?;
    let [x, y] = pair(key.strip_prefix(&[4])?, &curve.prime)?;
    let [r, s] = pair(signature, &order)?;
    if r == BigInt::ZERO || !curve.has(&x, &y) {
        return None;
    }
    let hash = BigInt::from_bytes_be(
        Sign::Plus,
        digest::digest(&digest::SHA512, message).as_ref(),
    );
    let inverse = s.modinv(&order)?;
    let [x, _, z] = curve.combine(&[
        (
            hash * &inverse % &order,
            [hex(BASE_X)?, hex(BASE_Y)?, one()],
        ),
        (&r * &inverse % &order, [x, y, one()]),
    ]);
    let prime = &curve.prime;
    Some((x + prime) * (z + prime).modinv(prime)? % prime % order == r)
}

/// Two numbers below a bound.
fn pair(bytes: &[u8], bound: &BigInt) -> Option<[BigInt; 2]> {
    let (first, second) = bytes
        .split_at_checked(WIDTH)
        .filter(|(_, second)| second.len() == WIDTH)?;
    let both = [first, second].map(|half| BigInt::from_bytes_be(Sign::Plus, half));
    both.iter().all(|number| number < bound).then_some(both)
}

impl Curve {
    fn has(&self, x: &BigInt, y: &BigInt) -> bool {
        (x * x * x - x * 3_u8 + &self.b - y * y) % &self.prime == BigInt::ZERO
    }

    /// The sum of multiples of points.
    fn combine(&self, terms: &[(BigInt, Point)]) -> Point {
        let mut sum = [0, 1, 0].map(BigInt::from);
        for bit in (0..self.prime.bits()).rev() {
            sum = self.add(&sum, &sum);
            for (_, point) in terms.iter().filter(|(factor, _)| factor.bit(bit)) {
                sum = self.add(&sum, point);
            }
        }
        sum
    }

    /// The complete law of Renes, Costello and Batina (2016): equal, opposite and neutral points are no special cases.
    fn add(&self, [x1, y1, z1]: &Point, [x2, y2, z2]: &Point) -> Point {
        let reduce = |number: BigInt| number % &self.prime;
        let [xx, yy, zz] = [x1 * x2, y1 * y2, z1 * z2].map(reduce);
        let [xy, xz, yz] = [x1 * y2 + x2 * y1, x1 * z2 + x2 * z1, y1 * z2 + y2 * z1].map(reduce);
        let shift = (&self.b * &zz - &xz) * 3_u8;
        let (less, more) = (&yy - &shift, &yy + &shift);
        let mixed = (&self.b * &xz - &xx - &zz * 3_u8) * 3_u8;
        let slope = (xx - zz) * 3_u8;
        [
            &xy * &less - &yz * &mixed,
            &slope * &mixed + &more * &less,
            yz * more + xy * slope,
        ]
        .map(reduce)
    }
}
