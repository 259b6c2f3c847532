//! Evaluation with a budget.

use std::cell::{Cell, OnceCell};
use std::collections::BTreeMap;
use std::sync::Arc;

use super::ast::{Expr, Op, Term};
use super::price::{CostModel, LIST, MAP, MESSAGE};
use super::value::{Key, Value};
use super::{functions, looping};

/// An evaluation error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// A runtime error, with its message.
    #[error("{0}")]
    Error(String),
    /// The cost budget is exhausted.
    #[error("operation cancelled: actual cost limit exceeded")]
    Cost,
}

pub(super) type Outcome = Result<Value, Failure>;

pub(super) fn error<T>(why: impl Into<String>) -> Result<T, Failure> {
    Err(Failure::Error(why.into()))
}

pub(super) fn no_overload<T>() -> Result<T, Failure> {
    error("no such overload")
}

/// A variable whose fields are evaluated lazily.
pub trait Fields {
    fn field(&self, name: &str, budget: &mut u64) -> Result<Value, Failure>;
}

enum VariableBinding<'a> {
    Value(Value),
    Fields(&'a dyn Fields),
    /// Evaluated on first use.
    Late(&'a Expr, &'a Scope<'a>, OnceCell<Outcome>),
    /// Already evaluated, but charged on first use.
    Owed(Value, Cell<u64>),
}

/// Variables in scope; inner ones shadow outer ones.
pub struct Scope<'a> {
    name: &'a str,
    held: VariableBinding<'a>,
    outer: Option<&'a Scope<'a>>,
}

impl<'a> Scope<'a> {
    pub fn new(name: &'a str, value: Value) -> Self {
        Self {
            name,
            held: VariableBinding::Value(value),
            outer: None,
        }
    }

    pub fn with_fields<'b>(&'b self, name: &'b str, fields: &'b dyn Fields) -> Scope<'b> {
        Scope {
            name,
            held: VariableBinding::Fields(fields),
            outer: Some(self),
        }
    }

    pub fn with<'b>(&'b self, name: &'b str, value: Value) -> Scope<'b> {
        Scope {
            name,
            held: VariableBinding::Value(value),
            outer: Some(self),
        }
    }

    fn find(&self, name: &str) -> Option<&VariableBinding<'a>> {
        let mut scope = self;
        while scope.name != name {
            scope = scope.outer?;
        }
        Some(&scope.held)
    }
}

pub(super) fn run(expression: &Expr, scope: &Scope<'_>, budget: &mut u64) -> Outcome {
    let mut eval = Eval { budget };
    eval.value(expression, scope)
}

pub(super) struct Eval<'b> {
    budget: &'b mut u64,
}

thread_local! {
    /// Per thread, like the stack that it limits: a lazy variable is evaluated on top of the evaluation that reads it.
    static LEVELS: Cell<usize> = const { Cell::new(0) };
}

/// Counts one level of nested evaluation.
struct DepthGuard;

impl DepthGuard {
    const MOST: usize = 256;

    fn enter() -> Result<Self, Failure> {
        if LEVELS.get() >= Self::MOST {
            return error("expressions and the variables they use are nested too deeply");
        }
        LEVELS.set(LEVELS.get() + 1);
        Ok(Self)
    }
}

impl Drop for DepthGuard {
    fn drop(&mut self) {
        LEVELS.set(LEVELS.get() - 1);
    }
}

impl Eval<'_> {
    pub(super) fn pay(&mut self, cost: u64) -> Result<(), Failure> {
        *self.budget = self.budget.checked_sub(cost).ok_or(Failure::Cost)?;
        Ok(())
    }

    /// The weight that can be traversed before the budget is certainly exceeded.
    fn left(&self) -> usize {
        usize::try_from(self.budget.saturating_add(1).saturating_mul(SEEN)).unwrap_or(usize::MAX)
    }

    pub(super) fn value(&mut self, expression: &Expr, scope: &Scope<'_>) -> Outcome {
        let _level = DepthGuard::enter()?;
        match &expression.term {
            Term::Literal(value) => Ok(value.clone()),
            Term::Name(name) => self.name(name, scope),
            Term::Select {
                of,
                field,
                test,
                optional,
            } => self.select(of, field, *test, *optional, scope),
            Term::Index {
                of,
                index,
                optional,
            } => {
                // An operand that is a variable, or a path into one, is charged by its lookup.
                let steps = [of, index].map(|part| u64::from(!is_place(part)));
                self.pay(steps[0])?;
                let of = self.value(of, scope)?;
                let index = self.value(index, scope)?;
                let found = at(&of, &index, *optional);
                if !is_none(&found) {
                    self.pay(steps[1])?;
                } else if steps[1] == 0 {
                    self.give_back();
                }
                found
            }
            Term::Not(of) => match (self.pay(1)?, self.value(of, scope)?) {
                ((), Value::Bool(value)) => Ok(Value::Bool(!value)),
                _ => no_overload(),
            },
            Term::Negate(of) => {
                self.pay(1)?;
                negate(&self.value(of, scope)?)
            }
            Term::Binary(op, a, b) => {
                let known = matches!(b.term, Term::Literal(_));
                let pair = [self.value(a, scope), self.value(b, scope)];
                let [Ok(a), Ok(b)] = pair else {
                    return self.failed(pair);
                };
                let pair = [a, b];
                let price = price_of(*op, known, &pair);
                self.pay(price.max(labour_of(*op, &pair, self.left())))?;
                binary(*op, &pair[0], &pair[1])
            }
            Term::And(a, b) => self.junction(a, b, scope, false),
            Term::Or(a, b) => self.junction(a, b, scope, true),
            Term::Choice(condition, yes, no) => match self.value(condition, scope)? {
                Value::Bool(true) => self.branch(yes, scope),
                Value::Bool(false) => self.branch(no, scope),
                _ => no_overload(),
            },
            Term::Call {
                name,
                on,
                arguments,
            } => self.call(name, on.as_deref(), arguments, scope),
            Term::List(items) => self.list(items, scope),
            Term::Map(items) => self.map(items, scope),
            Term::Message(name, fields) => self.message(name, fields, scope),
            Term::Loop(inner) => looping::run(self, inner, scope),
            Term::Bind { name, value, body } => {
                let inner = Scope {
                    name,
                    held: VariableBinding::Late(value, scope, OnceCell::new()),
                    outer: Some(scope),
                };
                self.value(body, &inner)
            }
            Term::OptMap {
                of,
                name,
                body,
                flat,
            } => self.opt_map(of, name, body, *flat, scope),
        }
    }

    fn select(
        &mut self,
        of: &Expr,
        field: &str,
        test: bool,
        optional: bool,
        scope: &Scope<'_>,
    ) -> Outcome {
        self.pay(u64::from(!is_place(of)))?;
        if let Term::Name(name) = &of.term
            && let Some(VariableBinding::Fields(fields)) = scope.find(name)
        {
            self.pay(2)?;
            let found = fields.field(field, self.budget)?;
            return Ok(match (test, optional) {
                (true, _) => Value::Bool(true),
                (_, true) => Value::some(found),
                _ => found,
            });
        }
        match self.value(of, scope)? {
            of if test => has(&of, field),
            of => {
                let found = select(&of, field, optional);
                self.pay(u64::from(!is_none(&found)))?;
                found
            }
        }
    }

    /// Evaluates one branch of a conditional. The first step of a path into a variable is free.
    fn branch(&mut self, expression: &Expr, scope: &Scope<'_>) -> Outcome {
        let found = self.value(expression, scope)?;
        if is_place(expression) && !starts_with_choice(expression) {
            self.give_back();
        }
        Ok(found)
    }

    /// Refunds one unit for a lookup that upstream counts differently.
    fn give_back(&mut self) {
        *self.budget = self.budget.saturating_add(1);
    }

    /// Returns the first error among operands that are all evaluated; an exhausted budget takes precedence.
    fn failed(&mut self, values: impl IntoIterator<Item = Outcome>) -> Outcome {
        let failures = values.into_iter().filter_map(Result::err);
        let mut failures = failures.peekable();
        let first = failures.peek().cloned();
        if failures.any(|failure| failure == Failure::Cost) {
            return Err(Failure::Cost);
        }
        self.pay(1)?;
        first.map_or_else(no_overload, Err)
    }

    fn name(&mut self, name: &str, scope: &Scope<'_>) -> Outcome {
        let found = match scope.find(name) {
            Some(VariableBinding::Value(value)) => value.clone(),
            Some(VariableBinding::Fields(_)) => return no_overload(),
            Some(VariableBinding::Owed(value, price)) => {
                self.pay(price.replace(0))?;
                value.clone()
            }
            Some(VariableBinding::Late(value, outer, found)) => match found.get() {
                Some(found) => found.clone()?,
                None => {
                    let made = self.value(value, outer);
                    found.get_or_init(|| made).clone()?
                }
            },
            None => match functions::type_named(name) {
                Some(found) => return Ok(Value::Type(found)),
                None => return error(format!("no such attribute(s): {name}")),
            },
        };
        self.pay(1)?;
        Ok(found)
    }

    /// `&&` and `||`: either side may decide the result even if the other fails.
    fn junction(&mut self, a: &Expr, b: &Expr, scope: &Scope<'_>, decides: bool) -> Outcome {
        let left = self.value(a, scope);
        match left {
            Ok(Value::Bool(value)) if value == decides => return Ok(Value::Bool(decides)),
            Err(Failure::Cost) => return Err(Failure::Cost),
            _ => {}
        }
        match (left, self.value(b, scope)?) {
            (_, Value::Bool(value)) if value == decides => Ok(Value::Bool(decides)),
            (Ok(Value::Bool(_)), Value::Bool(_)) => Ok(Value::Bool(!decides)),
            (Err(failure), _) => Err(failure),
            _ => no_overload(),
        }
    }

    fn call(
        &mut self,
        name: &str,
        on: Option<&Expr>,
        arguments: &[Expr],
        scope: &Scope<'_>,
    ) -> Outcome {
        // The alternative is evaluated lazily.
        if let (Some(on), "or" | "orValue", [other]) = (on, name, arguments) {
            return match self.value(on, scope)? {
                Value::Optional(Some(value)) if name == "orValue" => Ok(*value),
                Value::Optional(None) => self.value(other, scope),
                found @ Value::Optional(_) => Ok(found),
                _ => no_overload(),
            };
        }
        let all = on.into_iter().chain(arguments);
        let all: Vec<Outcome> = all.map(|one| self.value(one, scope)).collect();
        if all.iter().any(Result::is_err) {
            return self.failed(all);
        }
        let values: Vec<Value> = all.into_iter().flatten().collect();
        let labour = labour(name, on.is_some(), arguments, &values, self.left());
        self.pay(labour)?;
        // Fail before building a result that is too large.
        if functions::max_result_weight(name, &values) as u64 > *self.budget {
            return Err(Failure::Cost);
        }
        let made = functions::call(name, on.is_some(), &values)?;
        let price = functions::price(name, on.is_some(), &values).charge(&values, &made);
        let room = if SHALLOW.contains(&name) {
            0
        } else {
            room(&made) / MADE
        };
        self.pay(price.max(room).saturating_sub(labour))?;
        Ok(made)
    }

    fn list(&mut self, items: &[(bool, Expr)], scope: &Scope<'_>) -> Outcome {
        self.pay(LIST)?;
        let mut all = Vec::with_capacity(items.len());
        for (optional, item) in items {
            match (optional, self.value(item, scope)?) {
                (true, Value::Optional(found)) => all.extend(found.map(|value| *value)),
                (true, _) => return no_overload(),
                (false, value) => all.push(value),
            }
        }
        Ok(Value::list(all))
    }

    fn map(&mut self, items: &[(bool, Expr, Expr)], scope: &Scope<'_>) -> Outcome {
        self.pay(MAP)?;
        let mut all = BTreeMap::new();
        for (optional, key, value) in items {
            let key = self.value(key, scope)?;
            let value = match (optional, self.value(value, scope)?) {
                (true, Value::Optional(None)) => continue,
                (true, Value::Optional(Some(value))) => *value,
                (true, _) => return no_overload(),
                (false, value) => value,
            };
            let Some(key) = Key::of(&key) else {
                return error("unsupported key type");
            };
            all.insert(key, value);
        }
        Ok(Value::Map(Arc::new(all.into())))
    }

    fn message(
        &mut self,
        name: &str,
        fields: &[(bool, String, Expr)],
        scope: &Scope<'_>,
    ) -> Outcome {
        self.pay(MESSAGE)?;
        let mut all = BTreeMap::new();
        for (optional, field, value) in fields {
            let value = match (optional, self.value(value, scope)?) {
                (true, Value::Optional(None)) => continue,
                (true, Value::Optional(Some(value))) => *value,
                (true, _) => return no_overload(),
                (false, value) => value,
            };
            all.insert(field.clone(), value);
        }
        Ok(Value::Message(Arc::from(name), Arc::new(all)))
    }

    fn opt_map(
        &mut self,
        of: &Expr,
        name: &str,
        body: &Expr,
        flat: bool,
        scope: &Scope<'_>,
    ) -> Outcome {
        let before = *self.budget;
        let found = self.value(of, scope)?;
        let spent = before - *self.budget;
        self.pay(1)?;
        let value = match found {
            Value::Optional(Some(value)) => *value,
            none @ Value::Optional(None) => {
                self.pay(1)?;
                return Ok(none);
            }
            _ => return no_overload(),
        };
        self.pay(u64::from(!flat))?;
        // Upstream evaluates the value again when it is read.
        let inner = Scope {
            name,
            held: VariableBinding::Owed(value, Cell::new(spent + 1)),
            outer: Some(scope),
        };
        let value = self.value(body, &inner)?;
        Ok(if flat { value } else { Value::some(value) })
    }
}

/// The work of traversing a value once, counted up to `most`, because a shared subvalue counts for every occurrence.
fn weight(value: &Value, most: usize) -> usize {
    let sum = |items: &mut dyn Iterator<Item = (usize, &Value)>| {
        let mut total: usize = 1;
        for (key, item) in items {
            if total > most {
                break;
            }
            let left = most - total;
            total = total.saturating_add(1 + key + weight(item, left));
        }
        total
    };
    let of_key = |key: &Key| match key {
        Key::Text(text) => text.len().div_ceil(10),
        _ => 0,
    };
    match value {
        Value::Text(text) | Value::Url(text) => text.len().div_ceil(10),
        Value::Bytes(bytes) => bytes.len().div_ceil(10),
        Value::List(items) => sum(&mut items.iter().map(|item| (0, item))),
        Value::Map(map) => sum(&mut map.iter().map(|(key, value)| (of_key(key), value))),
        Value::Message(_, fields) => sum(&mut fields.values().map(|value| (0, value))),
        Value::Optional(Some(inner)) => weight(inner, most),
        _ => 0,
    }
}

/// The weight that can be traversed per unit of cost.
const SEEN: u64 = 16;
/// The weight that can be allocated per unit of cost.
const MADE: u64 = 4;

/// Whether an expression is a variable or a path into one, which is resolved as a single lookup.
fn is_place(expression: &Expr) -> bool {
    match &expression.term {
        Term::Name(_) | Term::Index { .. } | Term::Choice(..) => true,
        Term::Select { test, .. } => !test,
        _ => false,
    }
}

fn starts_with_choice(expression: &Expr) -> bool {
    match &expression.term {
        Term::Choice(..) => true,
        Term::Select { of, .. } | Term::Index { of, .. } => starts_with_choice(of),
        _ => false,
    }
}

fn is_none(found: &Outcome) -> bool {
    matches!(found, Ok(Value::Optional(None)))
}

/// Upstream's cost of an operator.
fn price_of(op: Op, known: bool, pair: &[Value; 2]) -> u64 {
    let price = match (op, &pair[0], &pair[1]) {
        // Membership in a constant list is a lookup.
        (Op::In, _, Value::List(_)) if known => return 0,
        (Op::In, _, Value::List(_)) => CostModel::Search,
        (Op::Equal, ..) => CostModel::Equal,
        (Op::NotEqual, ..) => CostModel::Compare,
        (Op::Add, Value::Text(_), _) | (Op::Add, Value::Bytes(_), _) => CostModel::Join,
        (
            Op::Less | Op::LessOrEqual | Op::Greater | Op::GreaterOrEqual,
            Value::Text(_) | Value::Bytes(_),
            _,
        ) => CostModel::Compare,
        _ => CostModel::One,
    };
    price.charge(pair, &Value::Null)
}

/// The actual work of an operator, where it can exceed upstream's cost: upstream traverses less, or concatenates lists
/// lazily.
fn labour_of(op: Op, pair: &[Value; 2], left: usize) -> u64 {
    let weights = || pair.iter().map(|value| weight(value, left) as u64);
    match (op, &pair[1]) {
        (Op::In, Value::List(_)) => weights().sum::<u64>() / SEEN,
        (Op::Equal | Op::NotEqual, _) => weights().min().unwrap_or(0) / SEEN,
        (Op::Add, Value::List(more)) => match &pair[0] {
            Value::List(items) => (items.len() + more.len()) as u64 / MADE,
            _ => 0,
        },
        _ => 0,
    }
}

/// The memory that a result takes, excluding the values that it shares.
fn room(made: &Value) -> u64 {
    let text = |value: &Value| match value {
        Value::Text(text) => text.len() / 10,
        Value::Bytes(bytes) => bytes.len() / 10,
        _ => 0,
    };
    let size = match made {
        Value::List(items) => items.len() + items.iter().map(text).sum::<usize>(),
        Value::Map(map) => map.len(),
        other => text(other),
    };
    size as u64
}

/// The base cost of compiling a non-literal regular expression; its length is added.
const PATTERN: usize = 2_000;

/// Functions that do not traverse their argument.
const SHALLOW: &[&str] = &[
    "size",
    "type",
    "dyn",
    "first",
    "last",
    "value",
    "hasValue",
    "optional.of",
    "optional.ofNonZeroValue",
];

/// Functions that compare every element of one list with every element of another.
const SQUARE: &[&str] = &[
    "sets.contains",
    "sets.equivalent",
    "sets.intersects",
    "distinct",
];

/// The actual work of a call, which can exceed upstream's cost.
fn labour(name: &str, receiver: bool, arguments: &[Expr], values: &[Value], left: usize) -> u64 {
    if SHALLOW.contains(&name) {
        return 0;
    }
    let work = match values {
        // The length of one list times the weight of the other.
        [Value::List(items), ..] if SQUARE.contains(&name) => {
            let other = values.last().map_or(0, |value| weight(value, left));
            items.len().saturating_mul(other)
        }
        _ => values.iter().map(|value| weight(value, left)).sum(),
    };
    let made = match (name, values) {
        ("matches" | "find" | "findAll", [_, Value::Text(pattern), ..]) => {
            match arguments.get(usize::from(!receiver)).map(|one| &one.term) {
                Some(Term::Literal(_)) => 0,
                _ => PATTERN + pattern.len(),
            }
        }
        _ => 0,
    };
    (work as u64 / SEEN).saturating_add(made as u64)
}

fn has(of: &Value, field: &str) -> Outcome {
    match of {
        Value::Map(map) => Ok(Value::Bool(map.find(&Key::text(field)).is_some())),
        Value::Message(_, fields) => Ok(Value::Bool(fields.contains_key(field))),
        Value::Optional(Some(inner)) => has(inner, field),
        // Other values have no fields.
        _ => Ok(Value::Bool(false)),
    }
}

fn select(of: &Value, field: &str, optional: bool) -> Outcome {
    at(of, &Value::from(field), optional)
}

/// Indexes a value. For an optional operand or index, a missing element is `optional.none()`.
fn at(of: &Value, index: &Value, optional: bool) -> Outcome {
    if let Value::Optional(inner) = of {
        return match inner {
            Some(inner) => at(inner, index, true),
            None => Ok(Value::Optional(None)),
        };
    }
    let found = match of {
        Value::Map(map) => {
            let Some(key) = Key::of(index) else {
                return no_overload();
            };
            map.find(&key).ok_or(format!("no such key: {key}"))
        }
        Value::Message(_, fields) => match index {
            Value::Text(field) => fields
                .get(&**field)
                .cloned()
                .ok_or(format!("no such key: {field}")),
            _ => return no_overload(),
        },
        Value::Foreign(inner) => match index {
            Value::Text(field) => inner.field(field).ok_or(format!("no such key: {field}")),
            _ => return no_overload(),
        },
        Value::List(items) => {
            let Some(Key::Number(number)) = Key::of(index) else {
                return no_overload();
            };
            let item = usize::try_from(number).ok().and_then(|at| items.get(at));
            item.cloned()
                .ok_or(format!("index out of bounds: {number}"))
        }
        _ => match Key::of(index) {
            Some(key) => Err(format!("no such key: {key}")),
            None => return no_overload(),
        },
    };
    match (found, optional) {
        (Ok(value), false) => Ok(value),
        (Ok(value), true) => Ok(Value::some(value)),
        (Err(_), true) => Ok(Value::Optional(None)),
        (Err(why), false) => error(why),
    }
}

fn negate(value: &Value) -> Outcome {
    match value {
        Value::Int(value) => value
            .checked_neg()
            .map(Value::Int)
            .ok_or_else(|| Failure::Error("integer overflow".to_owned())),
        Value::Double(value) => Ok(Value::Double(-value)),
        _ => no_overload(),
    }
}

/// Whether the operator accepts this type as its left operand.
fn takes(op: Op, a: &Value) -> bool {
    let number = matches!(a, Value::Int(_) | Value::Uint(_) | Value::Double(_));
    let time = matches!(a, Value::Duration(_) | Value::Time(_));
    let text = matches!(a, Value::Text(_) | Value::Bytes(_));
    match op {
        Op::Equal | Op::NotEqual | Op::In => true,
        Op::Add => number || time || text || matches!(a, Value::List(_)),
        Op::Subtract => number || time,
        Op::Multiply | Op::Divide => number,
        Op::Modulo => matches!(a, Value::Int(_) | Value::Uint(_)),
        _ => number || time || text || matches!(a, Value::Bool(_)),
    }
}

fn binary(op: Op, a: &Value, b: &Value) -> Outcome {
    if !takes(op, a) {
        return error(format!("no such overload: _{}_", op.text()));
    }
    match op {
        Op::Equal => Ok(Value::Bool(a == b)),
        Op::NotEqual => Ok(Value::Bool(a != b)),
        Op::In => contains(a, b),
        Op::Less | Op::LessOrEqual | Op::Greater | Op::GreaterOrEqual => {
            let not_a_number =
                |value: &Value| matches!(value, Value::Double(value) if value.is_nan());
            let Some(order) = a.order(b) else {
                return if not_a_number(a) || not_a_number(b) {
                    Ok(Value::Bool(false))
                } else {
                    no_overload()
                };
            };
            Ok(Value::Bool(match op {
                Op::Less => order.is_lt(),
                Op::LessOrEqual => order.is_le(),
                Op::Greater => order.is_gt(),
                _ => order.is_ge(),
            }))
        }
        _ => arithmetic(op, a, b),
    }
}

fn contains(item: &Value, of: &Value) -> Outcome {
    match of {
        Value::List(items) => Ok(Value::Bool(items.contains(item))),
        Value::Map(map) => Ok(Value::Bool(
            Key::of(item).is_some_and(|key| map.contains_key(&key)),
        )),
        _ => no_overload(),
    }
}

fn arithmetic(op: Op, a: &Value, b: &Value) -> Outcome {
    let overflow =
        |value: Option<Value>| value.ok_or_else(|| Failure::Error("integer overflow".to_owned()));
    let divides = matches!(op, Op::Divide | Op::Modulo);
    match (a, b) {
        (_, Value::Int(0)) | (_, Value::Uint(0)) if divides && a.type_name() == b.type_name() => {
            error(if op == Op::Divide {
                "division by zero"
            } else {
                "modulus by zero"
            })
        }
        (Value::Int(a), Value::Int(b)) => overflow(
            match op {
                Op::Add => a.checked_add(*b),
                Op::Subtract => a.checked_sub(*b),
                Op::Multiply => a.checked_mul(*b),
                Op::Divide => a.checked_div(*b),
                _ => a.checked_rem(*b),
            }
            .map(Value::Int),
        ),
        (Value::Uint(a), Value::Uint(b)) => overflow(
            match op {
                Op::Add => a.checked_add(*b),
                Op::Subtract => a.checked_sub(*b),
                Op::Multiply => a.checked_mul(*b),
                Op::Divide => a.checked_div(*b),
                _ => a.checked_rem(*b),
            }
            .map(Value::Uint),
        ),
        (Value::Double(a), Value::Double(b)) => match op {
            Op::Add => Ok(Value::Double(a + b)),
            Op::Subtract => Ok(Value::Double(a - b)),
            Op::Multiply => Ok(Value::Double(a * b)),
            Op::Divide => Ok(Value::Double(a / b)),
            _ => no_overload(),
        },
        _ if op == Op::Add => join(a, b),
        _ if op == Op::Subtract => subtract(a, b),
        _ => no_overload(),
    }
}

fn join(a: &Value, b: &Value) -> Outcome {
    match (a, b) {
        (Value::Text(a), Value::Text(b)) => Ok(Value::from(format!("{a}{b}"))),
        (Value::Bytes(a), Value::Bytes(b)) => Ok(Value::Bytes([&a[..], &b[..]].concat().into())),
        (Value::List(a), Value::List(b)) => Ok(Value::List(Arc::new(a.plus(b)))),
        (Value::Duration(a), Value::Duration(b)) => match a.checked_add(*b) {
            Some(sum) => Ok(Value::Duration(sum)),
            None => error("integer overflow"),
        },
        (Value::Time(at), Value::Duration(by)) | (Value::Duration(by), Value::Time(at)) => {
            shifted(*at, *by)
        }
        _ => no_overload(),
    }
}

fn shifted(at: jiff::Timestamp, by: i64) -> Outcome {
    match at.checked_add(jiff::SignedDuration::from_nanos(by)) {
        Ok(at) => Ok(Value::Time(at)),
        Err(_) => error("timestamp overflow"),
    }
}

fn subtract(a: &Value, b: &Value) -> Outcome {
    match (a, b) {
        (Value::Duration(a), Value::Duration(b)) => match a.checked_sub(*b) {
            Some(value) => Ok(Value::Duration(value)),
            None => error("integer overflow"),
        },
        (Value::Time(at), Value::Duration(by)) => shifted(*at, by.saturating_neg()),
        (Value::Time(a), Value::Time(b)) => match i64::try_from(a.duration_since(*b).as_nanos()) {
            Ok(nanos) => Ok(Value::Duration(nanos)),
            Err(_) => error("integer overflow"),
        },
        _ => no_overload(),
    }
}
