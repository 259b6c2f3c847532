//! The abstract syntax tree.

use std::sync::Arc;

use super::functions;
use super::value::{Key, Members, Value};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Op {
    Add,
    Subtract,
    Multiply,
    Divide,
    Modulo,
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    In,
}

impl Op {
    /// The name of the operator's CEL function.
    pub(super) fn function(self) -> &'static str {
        match self {
            Self::Add => "_+_",
            Self::Subtract => "_-_",
            Self::Multiply => "_*_",
            Self::Divide => "_/_",
            Self::Modulo => "_%_",
            Self::Equal => "_==_",
            Self::NotEqual => "_!=_",
            Self::Less => "_<_",
            Self::LessOrEqual => "_<=_",
            Self::Greater => "_>_",
            Self::GreaterOrEqual => "_>=_",
            Self::In => "@in",
        }
    }

    pub(super) fn text(self) -> &'static str {
        match self {
            Self::Add => "+",
            Self::Subtract => "-",
            Self::Multiply => "*",
            Self::Divide => "/",
            Self::Modulo => "%",
            Self::Equal => "==",
            Self::NotEqual => "!=",
            Self::Less => "<",
            Self::LessOrEqual => "<=",
            Self::Greater => ">",
            Self::GreaterOrEqual => ">=",
            Self::In => "in",
        }
    }
}

/// The kind of a comprehension macro.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fold {
    All,
    Exists,
    ExistsOne,
    Filter,
    Map,
    TransformMap,
    TransformMapEntry,
    SortBy,
}

#[derive(Debug)]
pub(super) struct Loop {
    pub(super) fold: Fold,
    pub(super) range: Expr,
    /// One name, or two: index and value, key and value.
    pub(super) names: Vec<String>,
    pub(super) filter: Option<Expr>,
    pub(super) body: Expr,
}

/// A subexpression and its offset in the source; for calls and operators, the offset of their symbol.
#[derive(Debug)]
pub(super) struct Expr {
    pub(super) at: usize,
    pub(super) term: Term,
}

#[derive(Debug)]
pub(super) enum Term {
    Literal(Value),
    Name(String),
    /// `a.b`; with `test`, `has(a.b)`; optional, `a.?b`.
    Select {
        of: Box<Expr>,
        field: String,
        test: bool,
        optional: bool,
    },
    Index {
        of: Box<Expr>,
        index: Box<Expr>,
        optional: bool,
    },
    Not(Box<Expr>),
    Negate(Box<Expr>),
    Binary(Op, Box<Expr>, Box<Expr>),
    And(Box<Expr>, Box<Expr>),
    Or(Box<Expr>, Box<Expr>),
    Choice(Box<Expr>, Box<Expr>, Box<Expr>),
    Call {
        name: String,
        on: Option<Box<Expr>>,
        arguments: Vec<Expr>,
    },
    /// Optional elements are omitted if they are `optional.none()`.
    List(Vec<(bool, Expr)>),
    Map(Vec<(bool, Expr, Expr)>),
    /// `Name{field: value}`
    Message(String, Vec<(bool, String, Expr)>),
    Loop(Box<Loop>),
    /// `cel.bind(name, value, body)`
    Bind {
        name: String,
        value: Box<Expr>,
        body: Box<Expr>,
    },
    /// `o.optMap(name, body)`; with `flat`, `optFlatMap`, whose body returns an optional itself.
    OptMap {
        of: Box<Expr>,
        name: String,
        body: Box<Expr>,
        flat: bool,
    },
}

impl Expr {
    pub(super) fn uses(&self, variable: &str) -> bool {
        self.has(&|part| matches!(&part.term, Term::Name(name) if name == variable))
    }

    /// Whether the expression contains `variable.field`.
    pub(super) fn selects(&self, variable: &str, wanted: &str) -> bool {
        self.has(&|part| match &part.term {
            Term::Select { of, field, .. } => {
                field == wanted && matches!(&of.term, Term::Name(name) if name == variable)
            }
            _ => false,
        })
    }

    /// Whether this expression or any subexpression satisfies `wanted`.
    fn has(&self, wanted: &dyn Fn(&Self) -> bool) -> bool {
        wanted(self) || self.parts().into_iter().any(|part| part.has(wanted))
    }

    fn parts(&self) -> Vec<&Self> {
        match &self.term {
            Term::Literal(_) | Term::Name(_) => Vec::new(),
            Term::Select { of, .. } | Term::Not(of) | Term::Negate(of) => vec![of],
            Term::Index {
                of: a, index: b, ..
            }
            | Term::Binary(_, a, b)
            | Term::And(a, b)
            | Term::Or(a, b)
            | Term::Bind {
                value: a, body: b, ..
            }
            | Term::OptMap { of: a, body: b, .. } => vec![a, b],
            Term::Choice(a, b, c) => vec![a, b, c],
            Term::Call { on, arguments, .. } => {
                on.as_deref().into_iter().chain(arguments).collect()
            }
            Term::List(items) => items.iter().map(|(_, one)| one).collect(),
            Term::Map(items) => items.iter().flat_map(|(_, a, b)| [a, b]).collect(),
            Term::Message(_, fields) => fields.iter().map(|(_, _, value)| value).collect(),
            Term::Loop(inner) => {
                let always = [&inner.range, &inner.body].into_iter();
                always.chain(&inner.filter).collect()
            }
        }
    }

    fn parts_mut(&mut self) -> Vec<&mut Self> {
        match &mut self.term {
            Term::Literal(_) | Term::Name(_) => Vec::new(),
            Term::Select { of, .. } | Term::Not(of) | Term::Negate(of) => vec![of],
            Term::Index {
                of: a, index: b, ..
            }
            | Term::Binary(_, a, b)
            | Term::And(a, b)
            | Term::Or(a, b)
            | Term::Bind {
                value: a, body: b, ..
            }
            | Term::OptMap { of: a, body: b, .. } => vec![a, b],
            Term::Choice(a, b, c) => vec![a, b, c],
            Term::Call { on, arguments, .. } => {
                on.as_deref_mut().into_iter().chain(arguments).collect()
            }
            Term::List(items) => items.iter_mut().map(|(_, one)| one).collect(),
            Term::Map(items) => items.iter_mut().flat_map(|(_, a, b)| [a, b]).collect(),
            Term::Message(_, fields) => fields.iter_mut().map(|(_, _, value)| value).collect(),
            Term::Loop(inner) => {
                let always = [&mut inner.range, &mut inner.body].into_iter();
                always.chain(&mut inner.filter).collect()
            }
        }
    }

    /// Folds constant subexpressions into literals.
    pub(super) fn fold_constants(&mut self) {
        self.parts_mut().into_iter().for_each(Self::fold_constants);
        if let Some(value) = self.settled() {
            self.term = Term::Literal(value);
        }
    }

    fn settled(&self) -> Option<Value> {
        let literal = |part: &Self| match &part.term {
            Term::Literal(value) => Some(value.clone()),
            _ => None,
        };
        match &self.term {
            Term::List(items) => {
                let items = items.iter();
                let items = items.map(|(optional, item)| literal(item).filter(|_| !optional));
                Some(Value::list(items.collect::<Option<_>>()?))
            }
            Term::Map(items) => {
                let items = items.iter().map(|(optional, key, value)| {
                    let key = Key::of(&literal(key)?)?;
                    Some((key, literal(value).filter(|_| !optional)?))
                });
                let all: Members = items.collect::<Option<_>>()?;
                Some(Value::Map(Arc::new(all)))
            }
            Term::Call {
                name,
                on: None,
                arguments,
            } if CONVERSIONS.contains(&name.as_str()) => {
                let [argument] = arguments.as_slice() else {
                    return None;
                };
                functions::call(name, false, &[literal(argument)?]).ok()
            }
            _ => None,
        }
    }
}

/// The type conversion functions.
pub(super) const CONVERSIONS: &[&str] = &[
    "bool",
    "bytes",
    "double",
    "dyn",
    "duration",
    "int",
    "string",
    "timestamp",
    "type",
    "uint",
];
