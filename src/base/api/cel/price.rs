//! The cost of calls: the worst-case estimate from size bounds, and the actual cost for given values.
//!
//! The numbers are upstream's, because it accepts or rejects CRDs by them. One unit is about 50 ns.
//!
//! Upstream counterpart: `apiserver/pkg/cel/library/cost.go`, `cel-go/checker/cost.go`, `cel-go/ext`.

use super::types::Type;
use super::value::Value;

/// The cost per character of traversing a string.
const TEXT: f64 = 0.1;
/// The cost per pattern character of trying a regular expression at one position.
const PATTERN: f64 = 0.25;
pub(super) const LIST: u64 = 10;
pub(super) const MAP: u64 = 30;
pub(super) const MESSAGE: u64 = 40;
/// The cost of an authorization check; an expression can afford at most two.
const CHECK: u64 = 350_000;
/// The maximum length of a named string format's regular expression.
const FORMAT: f64 = 128.0;
/// The maximum length of a format's name.
const FORMAT_NAME: u64 = 64;
/// The size of an IP address in comparisons.
const ADDRESS: u64 = 16;

/// How a call is charged, excluding its arguments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CostModel {
    Free,
    One,
    /// A conditional; only the more expensive branch counts.
    Choice,
    Compare,
    /// Like `Compare`, except for types with constant-time equality.
    Equal,
    /// String concatenation.
    Join,
    /// List concatenation.
    Lists,
    /// A list index.
    Item,
    /// A map lookup.
    Member,
    /// A linear search.
    Search,
    /// One traversal of the first argument.
    Once,
    Twice,
    /// One traversal, with a result of the same size.
    Copy,
    Encode,
    Decode,
    Quote,
    /// A prefix or suffix test.
    Part,
    Within,
    Matches,
    Find,
    /// A traversal of a list's elements or a string's characters.
    Elements,
    Replace,
    Split,
    Joined,
    Slice,
    Flatten,
    Reverse,
    Range,
    /// Every element is compared with every other.
    Square,
    Sort,
    Sets(u64),
    HoldsIp,
    HoldsNetwork,
    Validate,
    Selector,
    Check,
}

/// The range of a value's number of characters, elements or entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Size {
    pub(super) least: u64,
    pub(super) most: u64,
}

impl Size {
    pub(super) const UNKNOWN: Self = Self {
        least: 0,
        most: u64::MAX,
    };

    pub(super) fn of(size: u64) -> Self {
        Self {
            least: size,
            most: size,
        }
    }

    pub(super) fn up_to(most: u64) -> Self {
        Self { least: 0, most }
    }

    pub(super) fn either(self, other: Self) -> Self {
        Self {
            least: self.least.min(other.least),
            most: self.most.max(other.most),
        }
    }

    fn plus(self, other: Self) -> Self {
        Self {
            least: self.least.saturating_add(other.least),
            most: self.most.saturating_add(other.most),
        }
    }

    fn times(self, other: Self) -> Self {
        Self {
            least: self.least.saturating_mul(other.least),
            most: self.most.saturating_mul(other.most),
        }
    }
}

/// Rounds up and saturates.
fn scaled(size: u64, factor: f64) -> u64 {
    (size as f64 * factor).ceil() as u64
}

fn searched(text: u64, pattern: u64) -> u64 {
    // An empty string costs one step too.
    let steps = scaled(text.saturating_add(1), TEXT);
    steps.saturating_mul(scaled(pattern, PATTERN))
}

fn selector(length: u64) -> u64 {
    // A requirement takes at least two characters, and is an object with a list.
    let requirements = scaled(length, 0.5) as f64;
    let each = (LIST + MESSAGE) as f64;
    let parsed = scaled(length, TEXT) + LIST;
    parsed.saturating_add((requirements * each).ceil() as u64)
}

/// The static information about a call's argument.
pub(super) struct Argument {
    pub(super) kind: Type,
    pub(super) size: Option<Size>,
    /// The size of an element.
    pub(super) item: Option<Size>,
    /// The value of an integer literal.
    pub(super) number: Option<i64>,
}

impl Argument {
    fn size(&self) -> Size {
        self.size.unwrap_or(Size::UNKNOWN)
    }

    fn number(&self, otherwise: u64) -> u64 {
        self.number
            .map_or(otherwise, |number| u64::try_from(number).unwrap_or(0))
    }

    fn item_kind(&self) -> Option<&Type> {
        match &self.kind {
            Type::List(item) => Some(item),
            _ => None,
        }
    }
}

fn is_text(kind: &Type) -> bool {
    matches!(kind, Type::Text | Type::Bytes)
}

impl CostModel {
    /// The worst-case cost of a call, and the size of its result if known. A receiver is the first argument; `takes`
    /// are the parameter types of the overload.
    pub(super) fn estimate(self, arguments: &[Argument], takes: &[Type]) -> (u64, Option<Size>) {
        let size = |index: usize| arguments.get(index).map_or(Size::UNKNOWN, Argument::size);
        let text = |index: usize, times: f64| scaled(size(index).most, TEXT * times);
        let list = |factor: f64, size: Size| {
            let cost = scaled(size.most, factor);
            (cost.saturating_add(1 + LIST), Some(size))
        };
        let cost = match self {
            // The estimator adds the cost of the operands.
            Self::Free | Self::Choice => 0,
            Self::One | Self::Item | Self::Member => 1,
            Self::Equal => match arguments {
                [a, b] if a.kind == b.kind => at_a_glance(b).unwrap_or_else(|| compared(a, b)),
                [a, b] => compared(a, b),
                _ => 1,
            },
            Self::Compare => match arguments {
                [a, b] => compared(a, b),
                _ => 1,
            },
            Self::Join => {
                let size = size(0).plus(size(1));
                return (scaled(size.most, TEXT), Some(size));
            }
            Self::Lists => return (1, Some(size(0).plus(size(1)))),
            Self::Search => size(1).most,
            Self::Once => text(0, 1.0),
            Self::Twice => text(0, 2.0),
            Self::Copy => return (text(0, 1.0), Some(size(0))),
            Self::Encode => {
                let Size { least, most } = size(0);
                let most = most.wrapping_mul(4);
                return (text(0, 1.0), Some(Size { least, most }));
            }
            Self::Decode => {
                let Size { least, most } = size(0);
                let least = least / 4;
                return (text(0, 1.0), Some(Size { least, most }));
            }
            Self::Quote => {
                let Size { least, most } = size(0);
                let least = least.wrapping_add(2);
                let most = most.wrapping_mul(2).wrapping_add(2);
                return (text(0, 1.0), Some(Size { least, most }));
            }
            Self::Part => text(1, 1.0),
            Self::Within => text(0, 1.0).saturating_mul(text(1, 1.0)),
            Self::Matches => searched(size(0).most, size(1).most),
            Self::Find => {
                let cost = searched(size(0).most, size(1).most);
                return (cost, Some(Size::up_to(size(0).most)));
            }
            Self::Elements => match arguments.first() {
                Some(list) => elements(list),
                None => 1,
            },
            Self::Replace => return (text(0, 2.0), Some(replaced(size(0), size(1), size(2)))),
            Self::Split => {
                let limit = arguments.get(2).and_then(|limit| limit.number);
                let most = limit.map_or(size(0).most, |limit| limit as u64);
                return (text(0, 2.0), Some(Size::up_to(most)));
            }
            Self::Joined => {
                let size = arguments.first().map_or(Size::UNKNOWN, |list| {
                    joined(list, arguments.get(1).map(Argument::size))
                });
                return (scaled(size.most, TEXT), Some(size));
            }
            Self::Slice => {
                let number = |index: usize, otherwise: u64| match arguments.get(index) {
                    Some(argument) => argument.number(otherwise),
                    None => otherwise,
                };
                let (from, to) = (number(1, 0), number(2, size(0).most));
                return list(1.0, Size::of(to.wrapping_sub(from)));
            }
            Self::Flatten => {
                let depth = arguments.get(1).map_or(1, |depth| depth.number(u64::MAX));
                return list(depth as f64, size(0));
            }
            Self::Reverse => return list(1.0, size(0)),
            Self::Range => {
                let most = arguments.first().map_or(0, |most| most.number(u64::MAX));
                return list(1.0, Size::of(most));
            }
            Self::Square => return list(2.0, size(0).times(size(0))),
            Self::Sort => {
                // The last list counts: the sort keys, if there are any.
                let keys = size(arguments.len().saturating_sub(1));
                let long = matches!(takes.last(), Some(Type::List(item)) if is_text(item));
                let factor = if long { 2.0 + TEXT } else { 2.0 };
                return list(factor, keys.times(keys));
            }
            Self::Sets(times) => {
                let pairs = size(0).times(size(1)).most;
                scaled(pairs, times as f64).saturating_add(1)
            }
            Self::HoldsIp | Self::HoldsNetwork => {
                let parsed = match takes.last() {
                    Some(Type::Text) => text(1, 1.0),
                    _ => 0,
                };
                let masked = match self {
                    Self::HoldsNetwork => scaled(ADDRESS, TEXT) + 1,
                    _ => 0,
                };
                parsed.saturating_add(scaled(2 * ADDRESS, TEXT) + masked)
            }
            Self::Validate => scaled(text(1, 1.0), FORMAT * PATTERN),
            Self::Selector => selector(size(1).most),
            Self::Check => CHECK,
        };
        (cost, None)
    }

    /// The actual cost of a call; a receiver is the first value.
    pub(super) fn charge(self, values: &[Value], made: &Value) -> u64 {
        let size = |index: usize| values.get(index).map_or(1, size_of);
        let text = |index: usize, times: f64| scaled(size(index), TEXT * times);
        let list = |factor: f64, size: u64| (size as f64 * factor) as u64 + 1 + LIST;
        match self {
            Self::Free | Self::Choice => 0,
            Self::One | Self::Item | Self::Member | Self::Lists => 1,
            Self::Equal if values.first().is_some_and(is_simple) => 1,
            Self::Equal | Self::Compare => scaled(size(0).min(size(1)), TEXT),
            Self::Join => scaled(size(0).saturating_add(size(1)), TEXT),
            Self::Search => size(1),
            Self::Once | Self::Copy | Self::Encode | Self::Decode | Self::Quote | Self::Part => {
                text(0, 1.0)
            }
            Self::Twice | Self::Replace | Self::Split => text(0, 2.0),
            Self::Within => text(0, 1.0).saturating_mul(text(1, 1.0)),
            Self::Matches | Self::Find => searched(size(0), size(1)),
            Self::Elements => values.first().map_or(1, walked),
            Self::Joined => scaled(size_of(made), 2.0 * TEXT),
            Self::Slice | Self::Range | Self::Reverse => list(1.0, size_of(made)),
            Self::Flatten => match values.get(1) {
                Some(Value::Int(depth)) => list(*depth as f64, size(0)),
                _ => list(1.0, size(0)),
            },
            Self::Square | Self::Sort => {
                let keys = values.last();
                let long = matches!(keys, Some(Value::List(items))
                    if matches!(items.first(), Some(Value::Text(_) | Value::Bytes(_))));
                let factor = if long { 2.0 + TEXT } else { 2.0 };
                let size = keys.map_or(0, size_of);
                list(factor, size.saturating_mul(size))
            }
            Self::Sets(times) => size(0).saturating_mul(size(1)).saturating_mul(times) + 1,
            Self::HoldsIp | Self::HoldsNetwork => {
                let parsed = match values.get(1) {
                    Some(Value::Text(_)) => text(1, 1.0),
                    _ => 0,
                };
                let masked = match self {
                    Self::HoldsNetwork => text(0, 1.0) + 1,
                    _ => 0,
                };
                parsed + scaled(2 * size(0), TEXT) + masked
            }
            Self::Validate => match values.first() {
                Some(Value::Format(format)) => {
                    searched(size(1), super::functions::pattern_of(format))
                }
                _ => 1,
            },
            Self::Selector => selector(size(1)),
            Self::Check => CHECK,
        }
    }
}

fn compared(a: &Argument, b: &Argument) -> u64 {
    scaled(a.size().most.min(b.size().most), TEXT)
}

/// The comparison cost of opaque types, which are not traversed.
fn at_a_glance(value: &Argument) -> Option<u64> {
    let Type::Opaque(name) = &value.kind else {
        return None;
    };
    Some(match *name {
        "kubernetes.NamedFormat" => scaled(FORMAT_NAME, TEXT),
        "kubernetes.URL" => scaled(value.size.map_or(1, |size| size.most).max(1), TEXT),
        _ => 1,
    })
}

fn elements(list: &Argument) -> u64 {
    let size = list.size().most;
    match list.item_kind() {
        Some(item) if is_text(item) => {
            let item = list.item.unwrap_or(Size::UNKNOWN).most;
            size.saturating_mul(scaled(item, TEXT).saturating_add(1))
        }
        Some(_) => size,
        None => scaled(size, TEXT),
    }
}

/// The size of a string after replacement.
fn replaced(text: Size, part: Size, by: Size) -> Size {
    let times = |text: u64, part: u64| (text as f64 / part as f64).ceil() as u64;
    // An empty pattern matches between all characters.
    let between = |text: u64, by: u64| {
        text.saturating_add(1)
            .saturating_mul(by)
            .saturating_add(text)
    };
    let most = if part.least == 0 {
        between(text.most, by.most)
    } else if by.most <= part.least {
        text.most
    } else {
        times(text.most, part.least).saturating_mul(by.most)
    };
    let least = if part.most == 0 {
        between(text.least, by.least)
    } else if part.most <= by.least {
        text.least
    } else {
        times(text.least, part.most).saturating_mul(by.least)
    };
    Size { least, most }
}

fn joined(list: &Argument, between: Option<Size>) -> Size {
    let size = list.size();
    let texts = match list.item_kind() {
        Some(_) => size.times(list.item.unwrap_or(Size::UNKNOWN)),
        None => Size::of(0),
    };
    let gaps = Size {
        least: size.least.saturating_sub(1),
        most: size.most.saturating_sub(1),
    };
    between.map_or(texts, |between| texts.plus(between.times(gaps)))
}

/// Whether the value has constant-time equality.
fn is_simple(value: &Value) -> bool {
    matches!(
        value,
        Value::Quantity(_)
            | Value::Ip(_)
            | Value::Cidr(..)
            | Value::Format(_)
            | Value::Url(_)
            | Value::Version(_)
            | Value::Foreign(_)
    )
}

pub(super) fn size_of(value: &Value) -> u64 {
    let size = match value {
        Value::Text(text) => text.chars().count(),
        Value::Bytes(bytes) => bytes.len(),
        Value::List(items) => items.len(),
        Value::Map(map) => map.len(),
        Value::Ip(ip) => match ip.is_ipv4() {
            true => 4,
            false => 16,
        },
        Value::Cidr(_, bits) => usize::from(*bits).div_ceil(8),
        Value::Optional(Some(inner)) => return size_of(inner),
        _ => 1,
    };
    size as u64
}

/// The cost of a deep traversal.
fn walked(value: &Value) -> u64 {
    match value {
        Value::Text(text) => (text.len() as f64 * TEXT) as u64,
        Value::Bytes(bytes) => (bytes.len() as f64 * TEXT) as u64,
        Value::List(items) => items.iter().map(walked).sum(),
        Value::Map(map) => {
            let all = map.iter();
            all.map(|(key, value)| walked(&key.value()) + walked(value))
                .sum()
        }
        _ => 1,
    }
}
