//! Static types and their unification.

use std::sync::Arc;

/// The fields of an object type. Object types are nominal: equal only if they come from the same declaration.
#[derive(Debug, Clone)]
pub struct Fields(Arc<Vec<(String, Type)>>);

impl Fields {
    pub(super) fn get(&self, name: &str) -> Option<&Type> {
        let found = self.0.iter().find(|(one, _)| one == name);
        found.map(|(_, kind)| kind)
    }
}

impl PartialEq for Fields {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

#[derive(Debug, Clone, PartialEq)]
pub enum Type {
    /// Any type; checked at run time.
    Dyn,
    /// Like `Dyn`, but not iterable.
    Any,
    /// A type variable. A compiled program has none.
    Variable(usize),
    Null,
    Bool,
    Int,
    Uint,
    Double,
    Text,
    Bytes,
    Duration,
    Time,
    List(Box<Type>),
    /// The key and value types.
    Map(Box<(Type, Type)>),
    Object(Fields),
    Optional(Box<Type>),
    Type,
    /// A type defined by a library.
    Opaque(&'static str),
    /// An object type that expressions can construct, by name.
    Message(Arc<str>),
}

impl Type {
    pub fn list(of: Self) -> Self {
        Self::List(Box::new(of))
    }

    /// A map with string keys.
    pub fn map(of: Self) -> Self {
        Self::Map(Box::new((Self::Text, of)))
    }

    pub fn optional(of: Self) -> Self {
        Self::Optional(Box::new(of))
    }

    /// A new object type with exactly these fields; clones of the result are the same type.
    pub fn object(fields: Vec<(String, Self)>) -> Self {
        Self::Object(Fields(Arc::new(fields)))
    }

    /// The name in the checker's error messages.
    pub fn name(&self) -> String {
        match self {
            Self::Null => "null".to_owned(),
            Self::Duration => "duration".to_owned(),
            Self::Time => "timestamp".to_owned(),
            Self::Any => "any".to_owned(),
            other => other.written(Self::name),
        }
    }

    /// The declared name, such as `google.protobuf.Duration`.
    pub fn declared(&self) -> String {
        match self {
            Self::Null => "null_type".to_owned(),
            Self::Duration => "google.protobuf.Duration".to_owned(),
            Self::Time => "google.protobuf.Timestamp".to_owned(),
            Self::Any => "google.protobuf.Any".to_owned(),
            other => other.written(Self::declared),
        }
    }

    fn written(&self, inner: fn(&Self) -> String) -> String {
        match self {
            Self::Bool => "bool".to_owned(),
            Self::Int => "int".to_owned(),
            Self::Uint => "uint".to_owned(),
            Self::Double => "double".to_owned(),
            Self::Text => "string".to_owned(),
            Self::Bytes => "bytes".to_owned(),
            Self::List(of) => format!("list({})", inner(of)),
            Self::Map(of) => format!("map({}, {})", inner(&of.0), inner(&of.1)),
            Self::Object(_) => "object".to_owned(),
            Self::Optional(of) => format!("optional_type({})", inner(of)),
            Self::Type => "type".to_owned(),
            Self::Opaque(name) => (*name).to_owned(),
            Self::Message(name) => name.to_string(),
            _ => "dyn".to_owned(),
        }
    }

    pub(super) fn is_dyn(&self) -> bool {
        matches!(self, Self::Dyn | Self::Any)
    }

    /// The type inside an optional, or else the type itself.
    pub(super) fn unwrapped(&self) -> &Self {
        match self {
            Self::Optional(of) => of,
            other => other,
        }
    }
}

/// The maximum size of a substituted type; repeated type variables could otherwise expand without bound.
const PARTS: usize = 1_000;
/// The maximum number of unification steps for one expression.
const PAIRS: usize = 1_000_000;

/// The substitution that is built while an expression is checked: the binding of each [`Type::Variable`].
pub(super) struct Unifier {
    found: Vec<Option<Type>>,
    /// The undo log, so that a failed unification has no effect.
    changes: Vec<(usize, Option<Type>)>,
    left: usize,
}

impl Default for Unifier {
    fn default() -> Self {
        Self {
            found: Vec::new(),
            changes: Vec::new(),
            left: PAIRS,
        }
    }
}

impl Unifier {
    /// A fresh type variable.
    pub(super) fn new_variable(&mut self) -> Type {
        self.found.push(None);
        Type::Variable(self.found.len() - 1)
    }

    pub(super) fn len(&self) -> usize {
        self.found.len()
    }

    /// Drops the type variables from index `since` on, which must no longer be referenced.
    pub(super) fn forget(&mut self, since: usize) {
        self.found.truncate(since);
    }

    /// Unifies each pair. The new bindings are retained only if all pairs unify.
    pub(super) fn unify(&mut self, pairs: &[(&Type, &Type)]) -> bool {
        let before = self.changes.len();
        let fits = pairs.iter().all(|(a, b)| self.fits(a, b));
        if !fits {
            while self.changes.len() > before {
                if let Some((wanted, old)) = self.changes.pop() {
                    self.found[wanted] = old;
                }
            }
        }
        fits
    }

    fn fits(&mut self, a: &Type, b: &Type) -> bool {
        let Some(left) = self.left.checked_sub(1) else {
            return true;
        };
        self.left = left;
        if let Type::Variable(wanted) = b {
            match self.may_be(*wanted, a) {
                (true, _) => return true,
                (false, true) => return false,
                (false, false) => {}
            }
        }
        if let Type::Variable(wanted) = a {
            return self.may_be(*wanted, b).0;
        }
        if a.is_dyn() || b.is_dyn() {
            return true;
        }
        match (a, b) {
            (Type::Null, other) | (other, Type::Null) => matches!(
                other,
                Type::Null
                    | Type::Optional(_)
                    | Type::Opaque(_)
                    | Type::Object(_)
                    | Type::Message(_)
                    | Type::Duration
                    | Type::Time
            ),
            (Type::List(a), Type::List(b)) | (Type::Optional(a), Type::Optional(b)) => {
                self.fits(a, b)
            }
            (Type::Map(a), Type::Map(b)) => self.fits(&a.0, &b.0) && self.fits(&a.1, &b.1),
            _ => a == b,
        }
    }

    /// Unifies a type variable with `kind`. Returns whether that succeeded, and whether the variable was already bound.
    fn may_be(&mut self, wanted: usize, kind: &Type) -> (bool, bool) {
        if *kind == Type::Variable(wanted) {
            return (true, true);
        }
        if let Some(known) = self.found[wanted].clone() {
            if *kind == known {
                return (true, true);
            }
            if !self.fits(kind, &known) {
                return (false, true);
            }
            let wider = wider(kind, &known).clone();
            if !self.holds(&wider, wanted) {
                self.set(wanted, wider);
            }
            return (true, true);
        }
        if self.holds(kind, wanted) {
            return (false, false);
        }
        self.set(wanted, kind.clone());
        (true, false)
    }

    fn set(&mut self, wanted: usize, kind: Type) {
        let old = self.found[wanted].replace(kind);
        self.changes.push((wanted, old));
    }

    /// The occurs check: whether `kind` contains the type variable.
    fn holds(&mut self, kind: &Type, wanted: usize) -> bool {
        let Some(left) = self.left.checked_sub(1) else {
            return true;
        };
        self.left = left;
        match kind {
            Type::Variable(other) => {
                let known = self.found[*other].clone();
                *other == wanted || known.is_some_and(|known| self.holds(&known, wanted))
            }
            Type::List(of) | Type::Optional(of) => self.holds(of, wanted),
            Type::Map(of) => self.holds(&of.0, wanted) || self.holds(&of.1, wanted),
            _ => false,
        }
    }

    /// The type with its bound variables substituted.
    pub(super) fn substitute(&self, kind: &Type) -> Type {
        self.written_out(kind, false, &mut { PARTS })
    }

    /// The final type: like `substitute`, but unbound variables become `Dyn`.
    pub(super) fn finalize(&self, kind: &Type) -> Type {
        self.written_out(kind, true, &mut { PARTS })
    }

    fn written_out(&self, kind: &Type, end: bool, room: &mut usize) -> Type {
        let Some(left) = room.checked_sub(1) else {
            return Type::Dyn;
        };
        *room = left;
        match kind {
            Type::Variable(wanted) => match &self.found[*wanted] {
                Some(known) => self.written_out(known, end, room),
                None if end => Type::Dyn,
                None => kind.clone(),
            },
            Type::List(of) => Type::list(self.written_out(of, end, room)),
            Type::Optional(of) => Type::optional(self.written_out(of, end, room)),
            Type::Map(of) => {
                let key = self.written_out(&of.0, end, room);
                Type::Map(Box::new((key, self.written_out(&of.1, end, room))))
            }
            other => other.clone(),
        }
    }

    /// The common type of both, or `Dyn` if they do not unify.
    pub(super) fn joined(&mut self, before: Option<Type>, next: Type) -> Type {
        match before {
            None => next,
            Some(before) if self.unify(&[(&before, &next)]) => wider(&before, &next).clone(),
            Some(_) => Type::Dyn,
        }
    }
}

/// The more general of two unified types.
fn wider<'t>(a: &'t Type, b: &'t Type) -> &'t Type {
    if says_no_more(a, b) { a } else { b }
}

fn says_no_more(a: &Type, b: &Type) -> bool {
    let open = |kind: &Type| kind.is_dyn() || matches!(kind, Type::Variable(_));
    match (a, b) {
        _ if open(a) => true,
        _ if open(b) => false,
        (Type::List(a), Type::List(b)) | (Type::Optional(a), Type::Optional(b)) => {
            says_no_more(a, b)
        }
        (Type::Map(a), Type::Map(b)) => says_no_more(&a.0, &b.0) && says_no_more(&a.1, &b.1),
        _ => a == b,
    }
}
