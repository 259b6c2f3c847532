//! CEL device selectors of claims and classes, and their `device` variable; the names of extended resources that devices back.
//!
//! Upstream counterpart: `staging/src/k8s.io/dynamic-resource-allocation/cel`.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use crate::cel::{self, Failure, Key, Members, Program, Scope, Sizes, Type, Value, Version};
use crate::quantity::Quantity;

/// Followed by the name of a DeviceClass, this is an extended resource that the class backs.
pub const CLASS_RESOURCE_PREFIX: &str = "deviceclass.resource.kubernetes.io/";

/// The cost limit of evaluating a selector on one device.
const COST_MAX: u64 = 1_000_000;
/// The maximum number of attributes and capacities of a device.
const PARTS_MAX: u64 = 32;
const DRIVER_MAX: u64 = 63;
const DOMAIN_MAX: u64 = 63;
const ID_MAX: u64 = 32;
const TEXT_MAX: u64 = 64;

static VARIABLES: LazyLock<[(&str, Type); 2]> = LazyLock::new(|| {
    let of_domains = |inner: Type| Type::map(Type::map(inner));
    let fields = [
        ("driver", Type::Text),
        ("allowMultipleAllocations", Type::Bool),
        ("attributes", of_domains(Type::Any)),
        ("capacity", of_domains(Type::Opaque("kubernetes.Quantity"))),
    ];
    let fields = fields.map(|(name, kind)| (name.to_owned(), kind));
    [("device", Type::object(fields.to_vec())), cel::BINDINGS]
});

/// The name of the claim that the scheduler generates for a pod's extended resources. It is not random, so that a pod never
/// has two.
pub fn extended_claim_name(pod: &str, uid: &str) -> String {
    let pod = pod.get(..200).unwrap_or(pod).trim_end_matches('.');
    let suffix: String = uid
        .chars()
        .filter(char::is_ascii_alphanumeric)
        .take(8)
        .collect();
    format!("{pod}-extended-resources-{suffix}")
}

/// The size bounds of a device's fields.
#[derive(Debug, Clone, Copy)]
enum DeviceBounds {
    Device,
    /// Attributes by domain, or capacities.
    Domains {
        attributes: bool,
    },
    Names {
        attributes: bool,
    },
    Attribute,
    Other(u64),
}

impl Sizes for DeviceBounds {
    fn field(&self, name: &str) -> Option<Self> {
        match (self, name) {
            (Self::Device, "driver") => Some(Self::Other(DRIVER_MAX)),
            (Self::Device, "allowMultipleAllocations") => Some(Self::Other(1)),
            (Self::Device, "attributes") => Some(Self::Domains { attributes: true }),
            (Self::Device, "capacity") => Some(Self::Domains { attributes: false }),
            (Self::Names { attributes: true }, _) => Some(Self::Attribute),
            _ => None,
        }
    }

    fn element(&self) -> Option<Self> {
        match *self {
            Self::Domains { attributes } => Some(Self::Names { attributes }),
            Self::Names { attributes: true } => Some(Self::Attribute),
            Self::Names { attributes: false } => Some(Self::Other(0)),
            _ => None,
        }
    }

    fn key(&self) -> Option<Self> {
        match self {
            Self::Domains { .. } => Some(Self::Other(DOMAIN_MAX)),
            Self::Names { .. } => Some(Self::Other(ID_MAX)),
            _ => None,
        }
    }

    fn most(&self) -> u64 {
        match self {
            Self::Device => 0,
            Self::Domains { .. } | Self::Names { .. } => PARTS_MAX,
            Self::Attribute => TEXT_MAX,
            Self::Other(most) => *most,
        }
    }
}

/// Whether an expression's worst-case cost exceeds the limit.
pub fn is_too_complex(expression: &str) -> bool {
    let root = |name: &str| (name == "device").then_some(DeviceBounds::Device);
    let cost = cel::max_cost(expression, &*VARIABLES, root);
    cost.is_ok_and(|cost| cost > COST_MAX)
}

/// A compiled device selector.
#[derive(Debug)]
pub struct Selector(Program);

impl Selector {
    /// The error is the API's validation message.
    pub fn compile(expression: &str) -> Result<Self, String> {
        let program = Program::compile(expression, &*VARIABLES)
            .map_err(|why| format!("compilation failed: {why}"))?;
        match program.result() {
            Type::Bool | Type::Any => Ok(Self(program)),
            other => Err(format!(
                "must evaluate to bool or the unknown type, not {}",
                other.declared()
            )),
        }
    }

    pub fn matches(&self, device: &DeviceValue) -> Result<bool, Failure> {
        let mut budget = COST_MAX;
        let scope = Scope::new("device", device.0.clone());
        match self.0.run(&scope, &mut budget)? {
            Value::Bool(matches) => Ok(matches),
            _ => Err(Failure::Error(
                "CEL result could not be converted to bool".to_owned(),
            )),
        }
    }
}

/// The value of an attribute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Attribute {
    Int(i64),
    Bool(bool),
    Text(String),
    Version(String),
}

/// A device as the value of the `device` variable.
#[derive(Debug, Clone)]
pub struct DeviceValue(Value);

impl DeviceValue {
    /// Attribute and capacity names without a domain are in the driver's domain. `None` if a version is invalid.
    pub fn new<'a>(
        driver: &str,
        allows_many: bool,
        attributes: impl Iterator<Item = (&'a str, &'a Attribute)>,
        capacity: impl Iterator<Item = (&'a str, Quantity)>,
    ) -> Option<Self> {
        let attributes: Option<Vec<(&str, Value)>> = attributes
            .map(|(name, attribute)| Some((name, value_of(attribute)?)))
            .collect();
        let capacity = capacity.map(|(name, quantity)| (name, Value::Quantity(quantity)));
        let fields = [
            ("driver", Value::from(driver)),
            ("allowMultipleAllocations", Value::Bool(allows_many)),
            ("attributes", by_domain(driver, attributes?.into_iter())),
            ("capacity", by_domain(driver, capacity)),
        ];
        let fields = fields.map(|(name, value)| (Key::text(name), value));
        Some(Self(Value::Map(Arc::new(fields.into_iter().collect()))))
    }
}

fn value_of(attribute: &Attribute) -> Option<Value> {
    Some(match attribute {
        Attribute::Int(value) => Value::Int(*value),
        Attribute::Bool(value) => Value::Bool(*value),
        Attribute::Text(value) => Value::from(value.as_str()),
        Attribute::Version(value) => Value::Version(Arc::new(Version::parse(value, false)?)),
    })
}

/// The domain and the rest of an attribute's name.
pub fn split_name<'a>(name: &'a str, driver: &'a str) -> (&'a str, &'a str) {
    name.split_once('/').unwrap_or((driver, name))
}

/// Groups values by domain. A missing domain resolves to an empty map, so that expressions can test its contents.
fn by_domain<'a>(driver: &str, all: impl Iterator<Item = (&'a str, Value)>) -> Value {
    let mut domains: BTreeMap<Key, BTreeMap<Key, Value>> = BTreeMap::new();
    for (name, value) in all {
        let (domain, id) = split_name(name, driver);
        let domain = domains.entry(Key::text(domain)).or_default();
        domain.insert(Key::text(id), value);
    }
    let domains = domains.into_iter();
    let domains = domains.map(|(name, values)| (name, Value::Map(Arc::new(values.into()))));
    Value::Map(Arc::new(Members::with_empty_default(domains.collect())))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn matches(expression: &str) -> Result<bool, String> {
        let attributes = [
            ("model", Attribute::Text("a100".to_owned())),
            ("other.example/index", Attribute::Int(3)),
            ("driverVersion", Attribute::Version("1.2.3".to_owned())),
        ];
        let capacity = [("memory", "40Gi".parse().unwrap())];
        let device = DeviceValue::new(
            "gpu.example",
            false,
            attributes.iter().map(|(name, value)| (*name, value)),
            capacity.into_iter(),
        );
        let selector = Selector::compile(expression)?;
        selector
            .matches(&device.unwrap())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn expressions_see_driver_attributes_and_capacity() {
        for expression in [
            "device.driver == 'gpu.example'",
            "device.attributes['gpu.example'].model == 'a100'",
            "device.attributes['other.example'].index > 2",
            "device.attributes['gpu.example'].driverVersion.isGreaterThan(semver('1.2.0'))",
            "device.capacity['gpu.example'].memory.compareTo(quantity('20Gi')) >= 0",
            "!device.allowMultipleAllocations",
            "'other.example' in device.attributes && !('x' in device.attributes)",
            "size(device.attributes) == 2 && device.attributes.size() == 2 && size(device.capacity) == 1",
            "size(device.attributes['gpu.example']) == 2 && device.attributes['x'].size() == 0",
            "device.attributes.exists(domain, domain == 'other.example')",
            "device.attributes.all(domain, device.attributes[domain].size() > 0)",
            "device.attributes.map(domain, domain).size() == 2",
            "device.attributes['gpu.example'].filter(name, name.startsWith('driver')) == ['driverVersion']",
            "device.capacity.exists(domain, names, names.exists(name, name == 'memory'))",
            "device.attributes['gpu.example'].?model.orValue('') == 'a100'",
            "device.attributes['x'].?model.orValue('none') == 'none' && !device.attributes['x'].?y.hasValue()",
            "device.attributes[?'x'].hasValue() && has(device.attributes.x)",
            "cel.bind(gpu, device.attributes['gpu.example'], gpu.model == 'a100')",
        ] {
            assert_eq!(matches(expression), Ok(true), "{expression}");
        }
    }

    #[test]
    fn an_unknown_domain_is_empty_and_an_unknown_attribute_an_error() {
        assert_eq!(matches("has(device.attributes['x.example'].y)"), Ok(false));
        let failed = matches("device.attributes['x.example'].y == 1").unwrap_err();
        assert!(failed.contains("no such key"), "{failed}");
    }

    #[test]
    fn what_may_cost_too_much_is_told() {
        assert!(!is_too_complex(
            "device.attributes.all(d, device.attributes[d].size() > 0)"
        ));
        let loops = "device.attributes.all(a, device.attributes.all(b, device.attributes.all(c, device.attributes.all(d, a == b))))";
        assert!(is_too_complex(loops));
    }

    #[test]
    fn what_is_no_condition_is_refused() {
        assert!(matches("device.driver").unwrap_err().contains("not string"));
        assert!(matches("device.unknown").is_err());
    }
}
