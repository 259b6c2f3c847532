//! Runtime values.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde_json::Value as Json;

use super::eval::Outcome;
use crate::quantity::Quantity;

#[derive(Debug, Clone)]
pub enum Value {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    Text(Arc<str>),
    Bytes(Arc<[u8]>),
    /// In nanoseconds.
    Duration(i64),
    Time(Timestamp),
    List(Arc<Items>),
    Map(Arc<Members>),
    Type(&'static str),
    Optional(Option<Box<Value>>),
    Quantity(Quantity),
    Url(Arc<str>),
    Ip(IpAddr),
    Cidr(IpAddr, u8),
    /// A named string format.
    Format(Arc<str>),
    Version(Arc<super::functions::Version>),
    /// An object constructed by the expression: its type name and its fields.
    Message(Arc<str>, Arc<BTreeMap<String, Value>>),
    /// A value implemented by the caller.
    Foreign(Arc<dyn Foreign>),
}

/// Why a value cannot be converted to JSON.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ToJsonError {
    #[error("a value of type {0} cannot be stored in an object")]
    Type(&'static str),
    #[error("the value is too large")]
    TooLarge,
}

/// A value implemented by the caller, with fields and methods that the expression can use.
pub trait Foreign: std::fmt::Debug + Send + Sync {
    fn type_name(&self) -> &'static str;

    /// A field; `None` if there is none of that name.
    fn field(&self, name: &str) -> Option<Value>;

    /// Calls a method; `None` if no overload matches these arguments.
    fn call(&self, name: &str, arguments: &[Value]) -> Option<Outcome>;
}

/// The elements of a list.
#[derive(Debug, Clone, Default)]
pub struct Items {
    all: Vec<Value>,
    told: ListIdentity,
}

/// How a list's elements are identified, which determines list equality and concatenation.
#[derive(Debug, Clone, Default)]
pub enum ListIdentity {
    #[default]
    ByIndex,
    /// A set: each value occurs once.
    ByValue,
    /// A map list: each element is an object with a unique combination of these fields.
    ByFields(Arc<[Key]>),
}

impl Items {
    pub fn new(all: Vec<Value>, told: ListIdentity) -> Self {
        Self { all, told }
    }

    /// The identity of an element; `None` if its index identifies it.
    fn identity(&self, item: &Value) -> Option<Vec<Option<Key>>> {
        match (&self.told, item) {
            (ListIdentity::ByIndex, _) => None,
            (ListIdentity::ByValue, item) => Some(vec![Some(Key::of(item)?)]),
            (ListIdentity::ByFields(fields), Value::Map(map)) => {
                let fields = fields.iter();
                Some(fields.map(|field| Key::of(map.get(field)?)).collect())
            }
            _ => None,
        }
    }

    fn places(&self) -> BTreeMap<Vec<Option<Key>>, usize> {
        let places = self.all.iter().enumerate();
        let places = places.filter_map(|(at, item)| Some((self.identity(item)?, at)));
        places.collect()
    }

    /// Concatenates two lists. An element that is in both occurs once, with the value from `other`.
    pub(super) fn plus(&self, other: &Self) -> Self {
        let mut sum = self.clone();
        let mut places = self.places();
        for item in other.iter() {
            let identity = self.identity(item);
            match identity.as_ref().and_then(|identity| places.get(identity)) {
                Some(at) => sum.all[*at] = item.clone(),
                None => {
                    places.extend(identity.map(|identity| (identity, sum.all.len())));
                    sum.all.push(item.clone());
                }
            }
        }
        sum
    }
}

impl std::ops::Deref for Items {
    type Target = Vec<Value>;

    fn deref(&self) -> &Self::Target {
        &self.all
    }
}

/// Uses the list identity of the left operand.
impl PartialEq for Items {
    fn eq(&self, other: &Self) -> bool {
        if matches!(self.told, ListIdentity::ByIndex) {
            return self.all == other.all;
        }
        let places = self.places();
        let has = |item: &Value| match self.identity(item) {
            Some(identity) => places
                .get(&identity)
                .is_some_and(|at| self.all[*at] == *item),
            None => self.all.contains(item),
        };
        self.all.len() == other.all.len() && other.iter().all(has)
    }
}

/// The entries of a map.
#[derive(Debug, Clone, Default)]
pub struct Members {
    all: BTreeMap<Key, Value>,
    /// Whether missing keys resolve to an empty map.
    endless: bool,
}

impl Members {
    /// A map of maps in which a missing key resolves to an empty map. Such keys do not count as entries.
    pub fn with_empty_default(all: BTreeMap<Key, Value>) -> Self {
        Self { all, endless: true }
    }

    pub(super) fn find(&self, key: &Key) -> Option<Value> {
        let found = self.all.get(key).cloned();
        found.or_else(|| self.endless.then(|| Value::Map(Arc::default())))
    }
}

impl std::ops::Deref for Members {
    type Target = BTreeMap<Key, Value>;

    fn deref(&self) -> &Self::Target {
        &self.all
    }
}

impl From<BTreeMap<Key, Value>> for Members {
    fn from(all: BTreeMap<Key, Value>) -> Self {
        Self {
            all,
            endless: false,
        }
    }
}

impl FromIterator<(Key, Value)> for Members {
    fn from_iter<I: IntoIterator<Item = (Key, Value)>>(all: I) -> Self {
        BTreeMap::from_iter(all).into()
    }
}

impl PartialEq for Members {
    fn eq(&self, other: &Self) -> bool {
        self.all == other.all
    }
}

/// A map key. Numbers compare equal across types.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    Bool(bool),
    Number(i128),
    Text(Arc<str>),
}

impl Key {
    pub fn text(text: &str) -> Self {
        Self::Text(Arc::from(text))
    }

    pub(super) fn of(value: &Value) -> Option<Self> {
        match value {
            Value::Bool(value) => Some(Self::Bool(*value)),
            Value::Int(value) => Some(Self::Number((*value).into())),
            Value::Uint(value) => Some(Self::Number((*value).into())),
            Value::Double(value) if value.fract() == 0.0 && value.abs() < 9e18 => {
                Some(Self::Number(*value as i128))
            }
            Value::Text(text) => Some(Self::Text(text.clone())),
            _ => None,
        }
    }

    pub(super) fn value(&self) -> Value {
        match self {
            Self::Bool(value) => Value::Bool(*value),
            Self::Number(value) => match i64::try_from(*value) {
                Ok(value) => Value::Int(value),
                Err(_) => Value::Uint(u64::try_from(*value).unwrap_or_default()),
            },
            Self::Text(text) => Value::Text(text.clone()),
        }
    }
}

impl std::fmt::Display for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Bool(value) => write!(f, "{value}"),
            Self::Number(value) => write!(f, "{value}"),
            Self::Text(text) => f.write_str(text),
        }
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::Text(Arc::from(text))
    }
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Self::Text(Arc::from(text))
    }
}

impl Value {
    /// Converts JSON that has no schema.
    pub fn of(value: &Json) -> Self {
        match value {
            Json::Null => Self::Null,
            Json::Bool(value) => Self::Bool(*value),
            Json::Number(number) => match (number.as_i64(), number.as_u64()) {
                (Some(value), _) => Self::Int(value),
                (None, Some(value)) => Self::Uint(value),
                _ => Self::Double(number.as_f64().unwrap_or_default()),
            },
            Json::String(string) => Self::from(string.as_str()),
            Json::Array(list) => Self::list(list.iter().map(Self::of).collect()),
            Json::Object(map) => {
                let map = map.iter();
                let map = map.map(|(key, value)| (Key::text(key), Self::of(value)));
                Self::Map(Arc::new(map.collect()))
            }
        }
    }

    /// Converts to JSON, and subtracts the size from `room`: subvalues that are shared here are copied there.
    pub fn to_json(&self, room: &mut usize) -> Result<Json, ToJsonError> {
        let own = match self {
            Self::Text(text) => text.len(),
            Self::Bytes(bytes) => bytes.len().saturating_mul(2),
            _ => 0,
        };
        *room = room.checked_sub(own + 8).ok_or(ToJsonError::TooLarge)?;
        Ok(match self {
            Self::Null | Self::Optional(None) => Json::Null,
            Self::Bool(value) => Json::from(*value),
            Self::Int(value) => Json::from(*value),
            Self::Uint(value) => Json::from(*value),
            Self::Double(value) => Json::from(*value),
            Self::Text(text) => Json::from(&**text),
            Self::Bytes(bytes) => Json::from(STANDARD.encode(bytes)),
            Self::Duration(_) | Self::Time(_) => {
                Json::from(super::functions::shown(self).unwrap_or_default())
            }
            Self::List(items) => {
                let all = items.iter().map(|item| item.to_json(room));
                Json::Array(all.collect::<Result<_, _>>()?)
            }
            Self::Map(map) => {
                let all = map.iter().map(|(key, value)| {
                    let key = key.to_string();
                    *room = room.checked_sub(key.len()).ok_or(ToJsonError::TooLarge)?;
                    Ok((key, value.to_json(room)?))
                });
                Json::Object(all.collect::<Result<_, _>>()?)
            }
            Self::Message(_, fields) => {
                let all = fields.iter();
                let all = all.map(|(name, value)| Ok((name.clone(), value.to_json(room)?)));
                Json::Object(all.collect::<Result<_, _>>()?)
            }
            Self::Optional(Some(inner)) => inner.to_json(room)?,
            other => return Err(ToJsonError::Type(other.type_name())),
        })
    }

    pub fn list(items: Vec<Value>) -> Self {
        Self::List(Arc::new(Items::new(items, ListIdentity::ByIndex)))
    }

    pub fn some(value: Value) -> Self {
        Self::Optional(Some(Box::new(value)))
    }

    /// The result of `type()`.
    pub(super) fn type_name(&self) -> &'static str {
        match self {
            Self::Null => "null_type",
            Self::Bool(_) => "bool",
            Self::Int(_) => "int",
            Self::Uint(_) => "uint",
            Self::Double(_) => "double",
            Self::Text(_) => "string",
            Self::Bytes(_) => "bytes",
            Self::Duration(_) => "google.protobuf.Duration",
            Self::Time(_) => "google.protobuf.Timestamp",
            Self::List(_) => "list",
            Self::Map(_) => "map",
            Self::Type(_) => "type",
            Self::Optional(_) => "optional_type",
            Self::Quantity(_) => "kubernetes.Quantity",
            Self::Url(_) => "kubernetes.URL",
            Self::Ip(_) => "net.IP",
            Self::Cidr(..) => "net.CIDR",
            Self::Format(_) => "kubernetes.NamedFormat",
            Self::Version(_) => "kubernetes.Semver",
            Self::Message(..) => "Object",
            Self::Foreign(inner) => inner.type_name(),
        }
    }

    /// Compares two values, if they are ordered.
    pub(super) fn order(&self, other: &Self) -> Option<Ordering> {
        match (self, other) {
            (Self::Bool(a), Self::Bool(b)) => Some(a.cmp(b)),
            (Self::Text(a), Self::Text(b)) => Some(a.cmp(b)),
            (Self::Bytes(a), Self::Bytes(b)) => Some(a.cmp(b)),
            (Self::Duration(a), Self::Duration(b)) => Some(a.cmp(b)),
            (Self::Time(a), Self::Time(b)) => Some(a.cmp(b)),
            (Self::Double(a), b) => a.partial_cmp(&b.real()?),
            (a, Self::Double(b)) => a.real()?.partial_cmp(b),
            (a, b) => Some(a.whole()?.cmp(&b.whole()?)),
        }
    }

    fn whole(&self) -> Option<i128> {
        match self {
            Self::Int(value) => Some((*value).into()),
            Self::Uint(value) => Some((*value).into()),
            _ => None,
        }
    }

    fn real(&self) -> Option<f64> {
        match self {
            Self::Int(value) => Some(*value as f64),
            Self::Uint(value) => Some(*value as f64),
            Self::Double(value) => Some(*value),
            _ => None,
        }
    }
}

/// Values of different types are different, except numbers.
impl PartialEq for Value {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Null, Self::Null) => true,
            (Self::List(a), Self::List(b)) => a == b,
            (Self::Map(a), Self::Map(b)) => a == b,
            (Self::Type(a), Self::Type(b)) => a == b,
            (Self::Optional(a), Self::Optional(b)) => a == b,
            (Self::Quantity(a), Self::Quantity(b)) => a == b,
            (Self::Url(a), Self::Url(b)) | (Self::Format(a), Self::Format(b)) => a == b,
            (Self::Ip(a), Self::Ip(b)) => a == b,
            (Self::Cidr(a, x), Self::Cidr(b, y)) => a == b && x == y,
            (Self::Version(a), Self::Version(b)) => a == b,
            (Self::Message(a, x), Self::Message(b, y)) => a == b && x == y,
            _ => self.order(other) == Some(Ordering::Equal),
        }
    }
}
