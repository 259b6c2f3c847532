//! The CEL functions: a table of signatures here, and the implementations in one file per library.

use std::collections::HashMap;
use std::sync::LazyLock;

use super::eval::{Outcome, no_overload};
use super::price::CostModel;
use super::types::{Type, Unifier};
use super::value::Value;

mod basic;
mod format;
mod lists;
mod net;
mod resources;
mod text;

pub(crate) use basic::duration;
pub(super) use basic::shown;
pub(super) use format::check as check_format;
pub use resources::Version;

/// Name, signatures and cost model. In a signature, the type before a dot is the receiver and the type after `>` is the
/// result. [`read`] defines the letters.
const TABLE: &[(&str, &str, CostModel)] = &[
    ("_&&_", "bb>b", CostModel::Free),
    ("_||_", "bb>b", CostModel::Free),
    ("_?_:_", "bAA>A", CostModel::Choice),
    ("!_", "b>b", CostModel::One),
    ("@not_strictly_false", "b>b", CostModel::One),
    ("_==_", "AA>b", CostModel::Equal),
    ("_!=_", "AA>b", CostModel::Compare),
    ("_+_", "yy>y", CostModel::Join),
    ("_+_", "dd>d DD>D DT>T TD>T ii>i", CostModel::One),
    ("_+_", "lAlA>lA", CostModel::Lists),
    ("_+_", "ss>s", CostModel::Join),
    ("_+_", "uu>u", CostModel::One),
    ("_-_", "dd>d DD>D ii>i TD>T TT>D uu>u", CostModel::One),
    ("_*_", "dd>d ii>i uu>u", CostModel::One),
    ("_/_", "dd>d ii>i uu>u", CostModel::One),
    ("_%_", "ii>i uu>u", CostModel::One),
    ("-_", "d>d i>i", CostModel::One),
    ("_<_", ORDERED, CostModel::One),
    ("_<_", "ss>b yy>b", CostModel::Compare),
    ("_<=_", ORDERED, CostModel::One),
    ("_<=_", "ss>b yy>b", CostModel::Compare),
    ("_>_", ORDERED, CostModel::One),
    ("_>_", "ss>b yy>b", CostModel::Compare),
    ("_>=_", ORDERED, CostModel::One),
    ("_>=_", "ss>b yy>b", CostModel::Compare),
    ("_[_]", "lAi>A", CostModel::Item),
    ("_[_]", "mABA>B", CostModel::Member),
    ("_[_]", "olAi>oA omABA>oB", CostModel::One),
    ("_?._", "*s>*", CostModel::One),
    ("_[?_]", "lAi>oA olAi>oA mABA>oB omABA>oB", CostModel::One),
    ("@in", "AlA>b", CostModel::Search),
    ("@in", "AmAB>b", CostModel::One),
    (
        "size",
        "y>i y.>i lA>i lA.>i mAB>i mAB.>i s>i s.>i",
        CostModel::One,
    ),
    ("type", "A>t", CostModel::One),
    ("bool", "b>b s>b", CostModel::One),
    ("bytes", "y>y", CostModel::One),
    ("bytes", "s>y", CostModel::Encode),
    ("double", "d>d i>d s>d u>d", CostModel::One),
    ("duration", "D>D i>D s>D", CostModel::One),
    ("dyn", "A>*", CostModel::One),
    ("int", "i>i d>i D>i s>i T>i u>i", CostModel::One),
    (
        "string",
        "s>s b>s d>s D>s i>s T>s u>s I>s C>s",
        CostModel::One,
    ),
    ("string", "y>s", CostModel::Decode),
    ("timestamp", "T>T i>T s>T", CostModel::One),
    ("uint", "u>u d>u i>u s>u", CostModel::One),
    ("contains", "s.s>b", CostModel::Within),
    ("endsWith", "s.s>b", CostModel::Part),
    ("startsWith", "s.s>b", CostModel::Part),
    ("matches", "ss>b", CostModel::One),
    ("matches", "s.s>b", CostModel::Matches),
    ("getFullYear", "T.>i T.s>i", CostModel::One),
    ("getMonth", "T.>i T.s>i", CostModel::One),
    ("getDayOfYear", "T.>i T.s>i", CostModel::One),
    ("getDayOfMonth", "T.>i T.s>i", CostModel::One),
    ("getDate", "T.>i T.s>i", CostModel::One),
    ("getDayOfWeek", "T.>i T.s>i", CostModel::One),
    ("getHours", "T.>i T.s>i D.>i", CostModel::One),
    ("getMinutes", "T.>i T.s>i D.>i", CostModel::One),
    ("getSeconds", "T.>i T.s>i D.>i", CostModel::One),
    ("getMilliseconds", "T.>i T.s>i D.>i", CostModel::One),
    ("optional.of", "A>oA", CostModel::One),
    ("optional.ofNonZeroValue", "A>oA", CostModel::One),
    ("optional.none", ">oA", CostModel::One),
    ("optional.unwrap", "loA>lA", CostModel::One),
    ("unwrapOpt", "loA.>lA", CostModel::One),
    ("hasValue", "oA.>b", CostModel::One),
    ("value", "oA.>A", CostModel::One),
    ("or", "oA.oA>oA", CostModel::One),
    ("orValue", "oA.A>A", CostModel::One),
    ("first", "lA.>oA", CostModel::One),
    ("last", "lA.>oA", CostModel::One),
    ("charAt", "s.i>s", CostModel::One),
    ("indexOf", "s.s>i s.si>i lA.A>i", CostModel::Elements),
    ("lastIndexOf", "s.s>i s.si>i lA.A>i", CostModel::Elements),
    ("lowerAscii", "s.>s", CostModel::Copy),
    ("upperAscii", "s.>s", CostModel::Copy),
    ("trim", "s.>s", CostModel::Copy),
    ("substring", "s.i>s s.ii>s", CostModel::Copy),
    ("replace", "s.ss>s s.ssi>s", CostModel::Replace),
    ("split", "s.s>ls s.si>ls", CostModel::Split),
    ("join", "ls.>s ls.s>s", CostModel::Joined),
    ("format", "s.l*>s", CostModel::Once),
    ("strings.quote", "s>s", CostModel::Quote),
    ("find", "s.s>s", CostModel::Find),
    ("findAll", "s.s>ls s.si>ls", CostModel::Find),
    ("isSorted", "l#.>b", CostModel::Elements),
    ("sum", "l+.>+", CostModel::Elements),
    ("min", "l#.>#", CostModel::Elements),
    ("max", "l#.>#", CostModel::Elements),
    ("slice", "lA.ii>lA", CostModel::Slice),
    ("flatten", "llA.>lA l*.i>l*", CostModel::Flatten),
    ("distinct", "lA.>lA", CostModel::Square),
    ("reverse", "lA.>lA", CostModel::Reverse),
    ("sort", "l#.>l#", CostModel::Sort),
    ("@sortByAssociatedKeys", "lA.l#>lA", CostModel::Sort),
    ("lists.range", "i>li", CostModel::Range),
    ("cel.@mapInsert", "mABAB>mAB mABmAB>mAB", CostModel::One),
    ("sets.contains", "lAlA>b", CostModel::Sets(1)),
    ("sets.intersects", "lAlA>b", CostModel::Sets(1)),
    ("sets.equivalent", "lAlA>b", CostModel::Sets(2)),
    ("quantity", "s>q", CostModel::Once),
    ("isQuantity", "s>b", CostModel::Once),
    ("sign", "q>i", CostModel::One),
    ("isInteger", "q.>b", CostModel::One),
    ("asInteger", "q.>i", CostModel::One),
    ("asApproximateFloat", "q.>d", CostModel::One),
    ("add", "q.q>q q.i>q", CostModel::One),
    ("sub", "q.q>q q.i>q", CostModel::One),
    ("isGreaterThan", "q.q>b V.V>b", CostModel::One),
    ("isLessThan", "q.q>b V.V>b", CostModel::One),
    ("compareTo", "q.q>i V.V>i", CostModel::One),
    ("url", "s>U", CostModel::Copy),
    ("isURL", "s>b", CostModel::One),
    ("getScheme", "U.>s", CostModel::One),
    ("getHost", "U.>s", CostModel::One),
    ("getHostname", "U.>s", CostModel::One),
    ("getPort", "U.>s", CostModel::One),
    ("getEscapedPath", "U.>s", CostModel::One),
    ("getQuery", "U.>msls", CostModel::One),
    ("ip", "s>I", CostModel::Once),
    ("ip", "C.>I", CostModel::One),
    ("isIP", "s>b", CostModel::Once),
    ("ip.isCanonical", "s>b", CostModel::Twice),
    ("family", "I.>i", CostModel::One),
    ("isUnspecified", "I.>b", CostModel::One),
    ("isLoopback", "I.>b", CostModel::One),
    ("isLinkLocalMulticast", "I.>b", CostModel::One),
    ("isLinkLocalUnicast", "I.>b", CostModel::One),
    ("isGlobalUnicast", "I.>b", CostModel::One),
    ("cidr", "s>C", CostModel::Once),
    ("isCIDR", "s>b", CostModel::Once),
    ("containsIP", "C.s>b C.I>b", CostModel::HoldsIp),
    ("containsCIDR", "C.s>b C.C>b", CostModel::HoldsNetwork),
    ("masked", "C.>C", CostModel::One),
    ("prefixLength", "C.>i", CostModel::One),
    ("format.named", "s>oF", CostModel::One),
    ("validate", "F.s>ols", CostModel::Validate),
    ("format.dns1123Label", ">F", CostModel::One),
    ("format.dns1123Subdomain", ">F", CostModel::One),
    ("format.dns1035Label", ">F", CostModel::One),
    ("format.qualifiedName", ">F", CostModel::One),
    ("format.dns1123LabelPrefix", ">F", CostModel::One),
    ("format.dns1123SubdomainPrefix", ">F", CostModel::One),
    ("format.dns1035LabelPrefix", ">F", CostModel::One),
    ("format.labelValue", ">F", CostModel::One),
    ("format.uri", ">F", CostModel::One),
    ("format.uuid", ">F", CostModel::One),
    ("format.byte", ">F", CostModel::One),
    ("format.date", ">F", CostModel::One),
    ("format.datetime", ">F", CostModel::One),
    ("semver", "s>V sb>V", CostModel::Once),
    ("isSemver", "s>b sb>b", CostModel::Once),
    ("major", "V.>i", CostModel::One),
    ("minor", "V.>i", CostModel::One),
    ("patch", "V.>i", CostModel::One),
    ("path", "Z.s>P", CostModel::One),
    ("group", "Z.s>G", CostModel::One),
    ("serviceAccount", "Z.ss>Z", CostModel::One),
    ("resource", "G.s>R", CostModel::One),
    ("subresource", "R.s>R", CostModel::One),
    ("namespace", "R.s>R", CostModel::One),
    ("name", "R.s>R", CostModel::One),
    ("fieldSelector", "R.s>R", CostModel::Selector),
    ("labelSelector", "R.s>R", CostModel::Selector),
    ("check", "P.s>J R.s>J", CostModel::Check),
    ("allowed", "J.>b", CostModel::One),
    ("reason", "J.>s", CostModel::One),
    ("errored", "J.>b", CostModel::One),
    ("error", "J.>s", CostModel::One),
    ("jsonpatch.escapeKey", "s>s", CostModel::Copy),
];

/// The signatures of comparisons, except those of strings. Numbers compare across types.
const ORDERED: &str = "bb>b ii>b id>b iu>b uu>b ud>b ui>b dd>b di>b du>b TT>b DD>b";

/// The types that `#` expands to, one signature each.
const COMPARABLE: &str = "iudbDTsy";
/// The types that `+` expands to.
const SUMMABLE: &str = "iudD";

/// The type of the `authorizer` variable of admission expressions.
pub const AUTHORIZER: Type = Type::Opaque("kubernetes.authorization.Authorizer");

/// One signature of a function.
#[derive(Debug)]
pub(super) struct Overload {
    receiver: bool,
    /// Whether it has type parameters.
    open: bool,
    pub(super) takes: Vec<Type>,
    gives: Type,
    pub(super) price: CostModel,
}

static OVERLOADS: LazyLock<HashMap<&str, Vec<Overload>>> = LazyLock::new(|| {
    let mut all: HashMap<&str, Vec<Overload>> = HashMap::new();
    for (name, signatures, price) in TABLE {
        let overloads = all.entry(name).or_default();
        for signature in signatures.split(' ') {
            let each = [("#", COMPARABLE), ("+", SUMMABLE)];
            match each.iter().find(|(sign, _)| signature.contains(sign)) {
                Some((sign, types)) => overloads.extend(types.chars().map(|letter| {
                    let signature = signature.replace(sign, &letter.to_string());
                    overload(&signature, *price)
                })),
                None => overloads.push(overload(signature, *price)),
            }
        }
    }
    all
});

fn overload(signature: &str, price: CostModel) -> Overload {
    let (takes, gives) = signature.split_once('>').unwrap_or((signature, "*"));
    let mut letters = takes.chars().filter(|letter| *letter != '.').peekable();
    let mut all = Vec::new();
    while letters.peek().is_some() {
        all.push(read(&mut letters));
    }
    Overload {
        receiver: takes.contains('.'),
        open: signature.contains(['A', 'B']),
        takes: all,
        gives: read(&mut gives.chars()),
        price,
    }
}

/// Parses the next type of a signature. `A` and `B` are type parameters.
fn read(letters: &mut dyn Iterator<Item = char>) -> Type {
    match letters.next().unwrap_or('*') {
        'A' => Type::Variable(0),
        'B' => Type::Variable(1),
        'l' => Type::list(read(letters)),
        'o' => Type::optional(read(letters)),
        'm' => {
            let key = read(letters);
            Type::Map(Box::new((key, read(letters))))
        }
        's' => Type::Text,
        'i' => Type::Int,
        'u' => Type::Uint,
        'd' => Type::Double,
        'b' => Type::Bool,
        'y' => Type::Bytes,
        't' => Type::Type,
        'D' => Type::Duration,
        'T' => Type::Time,
        'q' => Type::Opaque("kubernetes.Quantity"),
        'U' => Type::Opaque("kubernetes.URL"),
        'I' => Type::Opaque("net.IP"),
        'C' => Type::Opaque("net.CIDR"),
        'F' => Type::Opaque("kubernetes.NamedFormat"),
        'V' => Type::Opaque("kubernetes.Semver"),
        'Z' => AUTHORIZER,
        'P' => Type::Opaque("kubernetes.authorization.PathCheck"),
        'G' => Type::Opaque("kubernetes.authorization.GroupCheck"),
        'R' => Type::Opaque("kubernetes.authorization.ResourceCheck"),
        'J' => Type::Opaque("kubernetes.authorization.Decision"),
        _ => Type::Dyn,
    }
}

/// The field types of the libraries' opaque types.
pub(super) fn field(of: &str, name: &str) -> Option<Type> {
    match (of, name) {
        ("kubernetes.authorization.Authorizer", "requestResource") => {
            Some(Type::Opaque("kubernetes.authorization.ResourceCheck"))
        }
        _ => None,
    }
}

/// Instantiates a type with fresh type variables for `A` and `B`.
fn own(kind: &Type, variables: &[Type; 2]) -> Type {
    match kind {
        Type::Variable(index) => variables[*index].clone(),
        Type::List(of) => Type::list(own(of, variables)),
        Type::Optional(of) => Type::optional(own(of, variables)),
        Type::Map(of) => Type::Map(Box::new((own(&of.0, variables), own(&of.1, variables)))),
        other => other.clone(),
    }
}

/// The overloads that match these argument types, and the result type; `None` if there are none.
pub(super) fn resolve(
    name: &str,
    receiver: bool,
    types: &[Type],
    search: &mut Unifier,
) -> Option<(Vec<&'static Overload>, Type)> {
    let mut found = Vec::new();
    let mut result: Option<Type> = None;
    for overload in OVERLOADS.get(name)? {
        if overload.receiver != receiver || overload.takes.len() != types.len() {
            continue;
        }
        let before = search.len();
        let variables = match overload.open {
            true => [search.new_variable(), search.new_variable()],
            false => [Type::Dyn, Type::Dyn],
        };
        let takes = overload.takes.iter().map(|kind| own(kind, &variables));
        let takes: Vec<Type> = takes.collect();
        let pairs: Vec<(&Type, &Type)> = types.iter().zip(&takes).collect();
        if !search.unify(&pairs) {
            search.forget(before);
            continue;
        }
        found.push(overload);
        let gives = search.substitute(&own(&overload.gives, &variables));
        // With several candidates, the overload is chosen at run time.
        result = Some(match result {
            None => gives,
            Some(before) if before.is_dyn() || before == gives => before,
            Some(_) => Type::Dyn,
        });
    }
    result.map(|result| (found, result))
}

pub(super) fn is_known(name: &str) -> bool {
    OVERLOADS.contains_key(name)
}

/// Types that can be named in an expression.
pub(super) fn type_named(name: &str) -> Option<&'static str> {
    [
        "null_type",
        "bool",
        "int",
        "uint",
        "double",
        "string",
        "bytes",
        "list",
        "map",
        "type",
        "optional_type",
        "google.protobuf.Duration",
        "google.protobuf.Timestamp",
        "net.IP",
        "net.CIDR",
    ]
    .into_iter()
    .find(|one| *one == name)
}

/// Whether `text` is a valid regular expression.
pub(super) fn is_pattern(text: &str) -> bool {
    crate::custom::pattern::matches_called(text, "").is_some()
}

/// The cost model of a call with these values; a receiver is the first one.
pub(super) fn price(name: &str, receiver: bool, values: &[Value]) -> CostModel {
    let overloads = OVERLOADS.get(name).into_iter().flatten();
    let mut all = overloads
        .filter(|one| one.receiver == receiver && one.takes.len() == values.len())
        .peekable();
    let first = all.peek().map_or(CostModel::One, |one| one.price);
    let fits = |one: &&Overload| {
        let mut pairs = one.takes.iter().zip(values);
        pairs.all(|(kind, value)| is_a(kind, value))
    };
    all.find(fits).map_or(first, |one| one.price)
}

/// Whether a value has this type, ignoring element types.
fn is_a(kind: &Type, value: &Value) -> bool {
    match (kind, value) {
        (Type::Variable(_) | Type::Dyn, _)
        | (Type::Null, Value::Null)
        | (Type::Bool, Value::Bool(_))
        | (Type::Int, Value::Int(_))
        | (Type::Uint, Value::Uint(_))
        | (Type::Double, Value::Double(_))
        | (Type::Text, Value::Text(_))
        | (Type::Bytes, Value::Bytes(_))
        | (Type::Duration, Value::Duration(_))
        | (Type::Time, Value::Time(_))
        | (Type::List(_), Value::List(_))
        | (Type::Map(_), Value::Map(_))
        | (Type::Optional(_), Value::Optional(_))
        | (Type::Type, Value::Type(_)) => true,
        (Type::Opaque(name), value) => value.type_name() == *name,
        _ => false,
    }
}

/// The length of the regular expression of a named string format.
pub(super) fn pattern_of(format: &str) -> u64 {
    resources::pattern_of(format)
}

/// An upper bound on the result's weight, for functions whose output can exceed their input.
pub(super) fn max_result_weight(name: &str, values: &[Value]) -> usize {
    match (name, values) {
        ("lists.range", [Value::Int(to)]) => usize::try_from(*to).unwrap_or_default(),
        ("getQuery", [Value::Url(text)]) => text.len(),
        _ => text::max_result_weight(name, values),
    }
}

/// Calls a function; a receiver is the first value.
pub(super) fn call(name: &str, receiver: bool, values: &[Value]) -> Outcome {
    if let ([Value::Foreign(on), arguments @ ..], true) = (values, receiver)
        && let Some(made) = on.call(name, arguments)
    {
        return made;
    }
    basic::call(name, values)
        .or_else(|| text::call(name, values))
        .or_else(|| lists::call(name, values))
        .or_else(|| resources::call(name, values))
        .or_else(|| net::call(name, receiver, values))
        .unwrap_or_else(no_overload)
}
