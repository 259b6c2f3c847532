//! The type checker: rejects undeclared names, fields and functions, and mismatched operands.
//!
//! The result is a tree of typed [`Node`]s in which macros are expanded as upstream expands them; [`super::cost`]
//! estimates its cost.
//!
//! Upstream counterpart: `cel-go/checker`, `cel-go/parser/macro.go`, `cel-go/ext/comprehensions.go`.

use super::ast::{CONVERSIONS, Expr, Fold, Loop, Term};
use super::functions::{self, Overload};
use super::lexer::{CompileError, fault};
use super::price::{Size, size_of};
use super::types::{Type, Unifier};
use super::value::Value;

/// The accumulator variable of comprehensions.
const RESULT: &str = "@result";
const SORTED: &str = "@sorted";
/// A variable of this name enables `cel.bind`.
pub(super) const BINDINGS: &str = "cel.bind";

/// An expression and its type, which may contain type variables that the [`Unifier`] has resolved since.
pub(super) struct Node<'e> {
    pub(super) kind: Type,
    pub(super) form: TypedTerm<'e>,
}

pub(super) enum TypedTerm<'e> {
    /// The literal's size, and its value if it is an integer.
    Literal(Size, Option<i64>),
    Name(&'e str),
    Select(Box<Node<'e>>, &'e str),
    Has(Box<Node<'e>>),
    Call(Call<'e>),
    List(Vec<Node<'e>>),
    Map(Vec<(Node<'e>, Node<'e>)>),
    Message(Vec<Node<'e>>),
    Loop(Box<Comprehension<'e>>),
    /// The name, the bound value and the body.
    Bind(&'e str, Box<(Node<'e>, Node<'e>)>),
    /// Like `Bind`, for the content of an optional. With the flag (`optFlatMap`), the body returns an optional itself.
    OptMap(&'e str, Box<(Node<'e>, Node<'e>)>, bool),
}

pub(super) struct Call<'e> {
    /// The receiver, if any, comes first.
    pub(super) arguments: Vec<Node<'e>>,
    /// The candidate overloads.
    pub(super) overloads: Vec<&'static Overload>,
    /// The call passes its argument's size through, as `dyn(x)` does.
    pub(super) plain: bool,
}

pub(super) struct Comprehension<'e> {
    pub(super) range: Node<'e>,
    pub(super) names: Vec<&'e str>,
    pub(super) start: Node<'e>,
    pub(super) condition: Node<'e>,
    pub(super) step: Node<'e>,
    pub(super) result: Node<'e>,
}

/// The result of type checking.
pub(super) struct CheckedExpr<'e> {
    pub(super) node: Node<'e>,
    pub(super) types: Unifier,
}

type CheckedNode<'e> = Result<Node<'e>, String>;

struct Checker<'e> {
    /// Variables and their types, innermost last.
    names: Vec<(&'e str, Type)>,
    types: Unifier,
    /// The element types of each list or map literal, with their offsets. Each group must resolve to one type.
    alike: Vec<Vec<(usize, Type)>>,
    /// Allows heterogeneous list and map literals, as in the arguments of `format`.
    mixed: bool,
    /// The offset of the current subexpression or, after an error, of the one that failed.
    at: usize,
}

/// The error prefix for an expression that type-checks but can never run.
const PROGRAM: &str = "program instantiation failed: ";

pub(super) fn check<'e>(
    expression: &'e Expr,
    variables: &[(&'e str, Type)],
) -> Result<CheckedExpr<'e>, CompileError> {
    let mut checker = Checker {
        names: variables.to_vec(),
        types: Unifier::default(),
        alike: Vec::new(),
        mixed: false,
        at: 0,
    };
    let node = match checker.node(expression) {
        Ok(node) => node,
        Err(why) if why.starts_with(PROGRAM) => return Err(CompileError::of_all(why)),
        Err(why) => return Err(fault(checker.at, &why)),
    };
    for group in &checker.alike {
        let types = &checker.types;
        let mut group = group.iter().map(|(at, kind)| (at, types.finalize(kind)));
        let first = group.next().map_or(Type::Dyn, |(_, kind)| kind);
        if let Some((at, other)) = group.find(|(_, kind)| *kind != first) {
            return mismatch(&first, &other).map_err(|why| fault(*at, &why));
        }
    }
    Ok(CheckedExpr {
        node,
        types: checker.types,
    })
}

fn fail<T>(why: String) -> Result<T, String> {
    Err(why)
}

fn mismatch<T>(wanted: &Type, found: &Type) -> Result<T, String> {
    let (wanted, found) = (wanted.name(), found.name());
    fail(format!("expected type '{wanted}' but found '{found}'"))
}

fn undeclared<T>(name: &str) -> Result<T, String> {
    fail(format!(
        "undeclared reference to '{name}' (in container '')"
    ))
}

fn literal<'e>(value: &Value) -> Node<'e> {
    let kind = match value {
        Value::Null => Type::Null,
        Value::Bool(_) => Type::Bool,
        Value::Int(_) => Type::Int,
        Value::Uint(_) => Type::Uint,
        Value::Double(_) => Type::Double,
        Value::Text(_) => Type::Text,
        Value::Bytes(_) => Type::Bytes,
        _ => Type::Dyn,
    };
    let number = match value {
        Value::Int(number) => Some(*number),
        _ => None,
    };
    Node {
        kind,
        form: TypedTerm::Literal(Size::of(size_of(value)), number),
    }
}

impl<'e> Checker<'e> {
    fn node(&mut self, expression: &'e Expr) -> CheckedNode<'e> {
        let outer = std::mem::replace(&mut self.at, expression.at);
        let found = self.term(&expression.term);
        // After an error, keep its offset.
        if found.is_ok() {
            self.at = outer;
        }
        found
    }

    fn term(&mut self, term: &'e Term) -> CheckedNode<'e> {
        match term {
            Term::Literal(value) => Ok(literal(value)),
            Term::Name(name) => self.name(name),
            Term::Select {
                of,
                field,
                test,
                optional,
            } => self.select(of, field, *test, *optional),
            Term::Index {
                of,
                index,
                optional,
            } => {
                let name = if *optional { "_[?_]" } else { "_[_]" };
                self.operator(name, &[of, index])
            }
            Term::Not(of) => self.operator("!_", &[of]),
            Term::Negate(of) => self.operator("-_", &[of]),
            Term::Binary(op, a, b) => self.operator(op.function(), &[a, b]),
            Term::And(a, b) => {
                let both = vec![self.truth(a)?, self.truth(b)?];
                self.call("_&&_", false, both)
            }
            Term::Or(a, b) => {
                let both = vec![self.truth(a)?, self.truth(b)?];
                self.call("_||_", false, both)
            }
            Term::Choice(condition, a, b) => self.operator("_?_:_", &[condition, a, b]),
            Term::Call {
                name,
                on,
                arguments,
            } => self.called(name, on.as_deref(), arguments),
            Term::Message(name, fields) => self.message(name, fields),
            Term::List(items) => self.list(items),
            Term::Map(items) => self.map(items),
            Term::Loop(inner) => self.looped(inner),
            Term::Bind { name, value, body } => {
                if !self.names.iter().any(|(one, _)| *one == BINDINGS) {
                    return undeclared("cel");
                }
                let value = self.node(value)?;
                let body = self.with(name, value.kind.clone(), |checker| checker.node(body))?;
                Ok(bind(name, value, body))
            }
            Term::OptMap {
                of,
                name,
                body,
                flat,
            } => self.opt_map(of, name, body, *flat),
        }
    }

    fn with<T>(&mut self, name: &'e str, kind: Type, work: impl FnOnce(&mut Self) -> T) -> T {
        self.names.push((name, kind));
        let done = work(self);
        self.names.pop();
        done
    }

    fn name(&mut self, name: &'e str) -> CheckedNode<'e> {
        let known = self.names.iter().rev().find(|(one, _)| *one == name);
        let kind = match known {
            Some((_, kind)) => kind.clone(),
            None if functions::type_named(name).is_some() => Type::Type,
            None => return undeclared(name),
        };
        Ok(Node {
            kind,
            form: TypedTerm::Name(name),
        })
    }

    fn select(
        &mut self,
        of: &'e Expr,
        field: &'e str,
        test: bool,
        optional: bool,
    ) -> CheckedNode<'e> {
        let of = self.node(of)?;
        let kind = self.types.substitute(&of.kind);
        let found = match kind.unwrapped() {
            Type::Dyn | Type::Any | Type::Message(_) => Type::Dyn,
            wanted @ Type::Variable(_) => {
                self.types.unify(&[(&Type::Dyn, wanted)]);
                Type::Dyn
            }
            Type::Map(of) => of.1.clone(),
            Type::Object(fields) => match fields.get(field) {
                Some(kind) => kind.clone(),
                None => return fail(format!("undefined field '{field}'")),
            },
            Type::Opaque(of) if functions::field(of, field).is_some() => {
                functions::field(of, field).unwrap_or(Type::Dyn)
            }
            other => {
                let name = other.name();
                return fail(format!("type '{name}' does not support field selection"));
            }
        };
        if test {
            return Ok(Node {
                kind: Type::Bool,
                form: TypedTerm::Has(of.into()),
            });
        }
        let found = match kind {
            Type::Optional(_) => Type::optional(found),
            _ if optional => Type::optional(found),
            _ => found,
        };
        if optional {
            let field = literal(&Value::from(field));
            let mut call = self.call("_?._", false, vec![of, field])?;
            call.kind = found;
            return Ok(call);
        }
        Ok(Node {
            kind: found,
            form: TypedTerm::Select(of.into(), field),
        })
    }

    /// Checks an expression that must be a bool.
    fn truth(&mut self, expression: &'e Expr) -> CheckedNode<'e> {
        let node = self.node(expression)?;
        if self.types.unify(&[(&node.kind, &Type::Bool)]) {
            return Ok(node);
        }
        self.at = expression.at;
        mismatch(&Type::Bool, &self.types.finalize(&node.kind))
    }

    fn operator(&mut self, name: &str, operands: &[&'e Expr]) -> CheckedNode<'e> {
        let nodes = operands.iter().map(|operand| self.node(operand));
        let nodes = nodes.collect::<Result<_, _>>()?;
        self.call(name, false, nodes)
    }

    /// Resolves a call whose arguments are checked; a receiver is the first argument.
    fn call(&mut self, name: &str, receiver: bool, arguments: Vec<Node<'e>>) -> CheckedNode<'e> {
        let types: Vec<Type> = arguments.iter().map(|one| one.kind.clone()).collect();
        match functions::resolve(name, receiver, &types, &mut self.types) {
            Some((overloads, kind)) => Ok(Node {
                kind,
                form: TypedTerm::Call(Call {
                    arguments,
                    overloads,
                    plain: name == "dyn",
                }),
            }),
            None if functions::is_known(name) => {
                let mut types = types.iter().map(|kind| self.types.finalize(kind).name());
                let on = if receiver { types.next() } else { None };
                let on = on.map_or(String::new(), |on| format!("{on}."));
                let types = types.collect::<Vec<_>>().join(", ");
                fail(format!(
                    "found no matching overload for '{name}' applied to '{on}({types})'"
                ))
            }
            None => undeclared(name),
        }
    }

    fn called(
        &mut self,
        name: &str,
        on: Option<&'e Expr>,
        arguments: &'e [Expr],
    ) -> CheckedNode<'e> {
        let mixed = self.mixed;
        self.mixed |= name == "format";
        let all = on.into_iter().chain(arguments);
        let nodes = all.map(|part| self.node(part));
        let nodes = nodes.collect::<Result<_, _>>()?;
        self.mixed = mixed;
        // Only available in mutating policies.
        if name.starts_with("jsonpatch.") && !self.is_type(PATCH) {
            return undeclared(name);
        }
        let call = self.call(name, on.is_some(), nodes)?;
        if name == "format" {
            self.formatted(on, arguments, &call)?;
        }
        if let Err((at, why)) = literals(name, on, arguments) {
            self.at = at;
            return Err(why);
        }
        Ok(call)
    }

    /// Checks a literal format string against its arguments.
    fn formatted(
        &mut self,
        text: Option<&Expr>,
        arguments: &[Expr],
        call: &Node<'e>,
    ) -> Result<(), String> {
        let text = text.map(|text| &text.term);
        let list = arguments.first().map(|list| &list.term);
        let (Some(Term::Literal(Value::Text(text))), Some(Term::List(items))) = (text, list) else {
            return Ok(());
        };
        let TypedTerm::Call(call) = &call.form else {
            return Ok(());
        };
        let Some(TypedTerm::List(nodes)) = call.arguments.last().map(|list| &list.form) else {
            return Ok(());
        };
        let types = nodes.iter().map(|node| self.types.finalize(&node.kind));
        let types: Vec<Type> = types.collect();
        functions::check_format(text, &types).map_err(|(index, why)| {
            let wrong = index.and_then(|index| items.get(index));
            self.at = wrong.map_or(self.at, |(_, item)| item.at);
            why
        })
    }

    fn alike(&mut self, types: Vec<Type>, places: impl Iterator<Item = usize>) {
        if !self.mixed && types.len() > 1 {
            self.alike.push(places.zip(types).collect());
        }
    }

    /// The type of a literal's element, unwrapped if the element is optional.
    fn element(&mut self, node: &Node<'e>, optional: bool) -> Result<Type, String> {
        let kind = self.types.substitute(&node.kind);
        match kind {
            Type::Optional(of) if optional => Ok(*of),
            kind if optional && !kind.is_dyn() => mismatch(&Type::optional(kind.clone()), &kind),
            kind => Ok(kind),
        }
    }

    fn list(&mut self, items: &'e [(bool, Expr)]) -> CheckedNode<'e> {
        let (mut nodes, mut types) = (Vec::new(), Vec::new());
        for (optional, item) in items {
            let node = self.node(item)?;
            types.push(self.element(&node, *optional)?);
            nodes.push(node);
        }
        let item = self.joined(&types);
        self.alike(types, items.iter().map(|(_, item)| item.at));
        Ok(Node {
            kind: Type::list(item),
            form: TypedTerm::List(nodes),
        })
    }

    fn joined(&mut self, types: &[Type]) -> Type {
        let mut all = None;
        for kind in types {
            all = Some(self.types.joined(all, kind.clone()));
        }
        all.unwrap_or_else(|| self.types.new_variable())
    }

    fn map(&mut self, items: &'e [(bool, Expr, Expr)]) -> CheckedNode<'e> {
        let (mut nodes, mut keys, mut values) = (Vec::new(), Vec::new(), Vec::new());
        for (optional, key, value) in items {
            let (key, value) = (self.node(key)?, self.node(value)?);
            keys.push(self.types.substitute(&key.kind));
            values.push(self.element(&value, *optional)?);
            nodes.push((key, value));
        }
        let kind = (self.joined(&keys), self.joined(&values));
        self.alike(keys, items.iter().map(|(_, key, _)| key.at));
        self.alike(values, items.iter().map(|(_, _, value)| value.at));
        Ok(Node {
            kind: Type::Map(kind.into()),
            form: TypedTerm::Map(nodes),
        })
    }

    /// Constructible object types are declared as variables.
    fn is_type(&self, name: &str) -> bool {
        let mut all = self.names.iter();
        all.any(|(one, kind)| *one == name && *kind == Type::Type)
    }

    fn message(&mut self, name: &str, fields: &'e [(bool, String, Expr)]) -> CheckedNode<'e> {
        let root = name.split('.').next().unwrap_or_default();
        if !self.is_type(root) || (root == PATCH && name != PATCH) {
            return undeclared(name);
        }
        let mut nodes = Vec::new();
        for (optional, field, value) in fields {
            let node = self.node(value)?;
            let found = self.element(&node, *optional)?;
            nodes.push(node);
            if root != PATCH {
                continue;
            }
            let wanted = match field.as_str() {
                "op" | "path" | "from" => Type::Text,
                "value" => Type::Dyn,
                _ => return fail(format!("undefined field '{field}'")),
            };
            if !self.types.unify(&[(&found, &wanted)]) {
                return fail(format!(
                    "expected type of field '{field}' is 'string' but provided type is '{}'",
                    found.name()
                ));
            }
        }
        Ok(Node {
            kind: Type::Message(name.into()),
            form: TypedTerm::Message(nodes),
        })
    }

    fn opt_map(
        &mut self,
        of: &'e Expr,
        name: &'e str,
        body: &'e Expr,
        flat: bool,
    ) -> CheckedNode<'e> {
        let of = self.node(of)?;
        let types = [of.kind.clone()];
        let Some((_, inner)) = functions::resolve("value", true, &types, &mut self.types) else {
            let name = self.types.finalize(&of.kind).name();
            return fail(format!(
                "found no matching overload for 'hasValue' applied to '{name}.()'"
            ));
        };
        let body = self.with(name, inner, |checker| checker.node(body))?;
        let made = self.types.substitute(&body.kind);
        let kind = if flat {
            let none = Type::optional(self.types.new_variable());
            let types = [Type::Bool, made, none];
            match functions::resolve("_?_:_", false, &types, &mut self.types) {
                Some((_, kind)) => kind,
                None => return mismatch(&Type::optional(Type::Dyn), &types[1]),
            }
        } else {
            Type::optional(made)
        };
        Ok(Node {
            kind,
            form: TypedTerm::OptMap(name, (of, body).into(), flat),
        })
    }

    fn looped(&mut self, inner: &'e Loop) -> CheckedNode<'e> {
        let range = self.node(&inner.range)?;
        if inner.fold != Fold::SortBy {
            return self.gathered(range, inner);
        }
        // Sorts the elements by a list of keys of the same length.
        let kind = range.kind.clone();
        let made = self.with(SORTED, kind, |checker| {
            let (list, again) = (checker.name(SORTED)?, checker.name(SORTED)?);
            let keys = checker.gathered(again, inner)?;
            checker.call("@sortByAssociatedKeys", true, vec![list, keys])
        })?;
        Ok(bind(SORTED, range, made))
    }

    fn gathered(&mut self, range: Node<'e>, inner: &'e Loop) -> CheckedNode<'e> {
        let (key, item) = self.parts(&range, inner.range.at)?;
        let is_list = matches!(self.types.substitute(&range.kind), Type::List(_));
        let start = self.start(inner.fold);
        let kind = start.kind.clone();
        let names: Vec<&str> = inner.names.iter().map(String::as_str).collect();
        self.names.push((RESULT, kind.clone()));
        let before = self.names.len();
        match names.as_slice() {
            [one] => self.names.push((*one, if is_list { item } else { key })),
            [one, two] => self.names.extend([(*one, key), (*two, item)]),
            _ => {}
        }
        let parts = self.steps(inner, &names);
        self.names.truncate(before);
        let (condition, step) = parts?;
        if !self.types.unify(&[(&kind, &step.kind)]) {
            let (wanted, found) = (self.types.finalize(&kind), self.types.finalize(&step.kind));
            return mismatch(&wanted, &found);
        }
        let mut result = self.name(RESULT)?;
        if inner.fold == Fold::ExistsOne {
            result = self.call("_==_", false, vec![result, literal(&Value::Int(1))])?;
        }
        self.names.pop();
        Ok(Node {
            kind: self.types.substitute(&result.kind),
            form: TypedTerm::Loop(Box::new(Comprehension {
                range,
                names,
                start,
                condition,
                step,
                result,
            })),
        })
    }

    /// The types of a range's index or key, and of its element or value.
    fn parts(&mut self, range: &Node<'e>, at: usize) -> Result<(Type, Type), String> {
        match self.types.substitute(&range.kind) {
            Type::List(item) => Ok((Type::Int, *item)),
            Type::Map(of) => Ok(*of),
            Type::Dyn => Ok((Type::Dyn, Type::Dyn)),
            wanted @ Type::Variable(_) => {
                self.types.unify(&[(&Type::Dyn, &wanted)]);
                Ok((Type::Dyn, Type::Dyn))
            }
            // Unlike maps, objects are not iterable.
            other => {
                self.at = at;
                fail(format!(
                    "expression of type '{}' cannot be range of a comprehension (must be list, map, or dynamic)",
                    other.name()
                ))
            }
        }
    }

    /// The initial value of the accumulator.
    fn start(&mut self, fold: Fold) -> Node<'e> {
        match fold {
            Fold::All => literal(&Value::Bool(true)),
            Fold::Exists => literal(&Value::Bool(false)),
            Fold::ExistsOne => literal(&Value::Int(0)),
            Fold::Filter | Fold::Map | Fold::SortBy => Node {
                kind: Type::list(self.types.new_variable()),
                form: TypedTerm::List(Vec::new()),
            },
            Fold::TransformMap | Fold::TransformMapEntry => Node {
                kind: Type::Map((self.types.new_variable(), self.types.new_variable()).into()),
                form: TypedTerm::Map(Vec::new()),
            },
        }
    }

    /// The loop condition and the loop step.
    fn steps(
        &mut self,
        inner: &'e Loop,
        names: &[&'e str],
    ) -> Result<(Node<'e>, Node<'e>), String> {
        let so_far = self.name(RESULT)?;
        let go_on = literal(&Value::Bool(true));
        let (filter, made) = match inner.fold {
            Fold::All => {
                let condition = self.name(RESULT)?;
                let condition = self.call("@not_strictly_false", false, vec![condition])?;
                let body = self.truth(&inner.body)?;
                let step = self.call("_&&_", false, vec![so_far, body])?;
                return Ok((condition, step));
            }
            Fold::Exists => {
                let condition = self.name(RESULT)?;
                let condition = self.call("!_", false, vec![condition])?;
                let condition = self.call("@not_strictly_false", false, vec![condition])?;
                let body = self.truth(&inner.body)?;
                let step = self.call("_||_", false, vec![so_far, body])?;
                return Ok((condition, step));
            }
            Fold::ExistsOne => {
                let one = literal(&Value::Int(1));
                let more = self.call("_+_", false, vec![so_far, one])?;
                (Some(self.node(&inner.body)?), more)
            }
            Fold::Filter => {
                let filter = self.node(&inner.body)?;
                let item = names.first().map(|name| self.name(name));
                let item = item.transpose()?.into_iter().collect();
                (Some(filter), self.appended(so_far, item)?)
            }
            Fold::Map | Fold::SortBy => {
                let filter = self.filter(inner)?;
                let item = self.node(&inner.body)?;
                (filter, self.appended(so_far, vec![item])?)
            }
            Fold::TransformMap | Fold::TransformMapEntry => {
                let filter = self.filter(inner)?;
                let mut all = vec![so_far];
                if let (Fold::TransformMap, Some(key)) = (inner.fold, names.first()) {
                    all.push(self.name(key)?);
                }
                all.push(self.node(&inner.body)?);
                (filter, self.call("cel.@mapInsert", false, all)?)
            }
        };
        let Some(filter) = filter else {
            return Ok((go_on, made));
        };
        let otherwise = self.name(RESULT)?;
        let step = self.call("_?_:_", false, vec![filter, made, otherwise])?;
        Ok((go_on, step))
    }

    fn filter(&mut self, inner: &'e Loop) -> Result<Option<Node<'e>>, String> {
        let filter = inner.filter.as_ref();
        filter.map(|filter| self.node(filter)).transpose()
    }

    fn appended(&mut self, list: Node<'e>, items: Vec<Node<'e>>) -> CheckedNode<'e> {
        let types: Vec<Type> = items.iter().map(|item| item.kind.clone()).collect();
        let more = Node {
            kind: Type::list(self.joined(&types)),
            form: TypedTerm::List(items),
        };
        self.call("_+_", false, vec![list, more])
    }
}

fn bind<'e>(name: &'e str, value: Node<'e>, body: Node<'e>) -> Node<'e> {
    Node {
        kind: body.kind.clone(),
        form: TypedTerm::Bind(name, (value, body).into()),
    }
}

const PATCH: &str = "JSONPatch";

/// Rejects invalid literal arguments at compile time.
fn literals(name: &str, on: Option<&Expr>, arguments: &[Expr]) -> Result<(), (usize, String)> {
    let is_right = |text: &str| match name {
        "duration" => functions::duration(text).is_some(),
        "timestamp" => crate::time::parse(text).is_some(),
        _ => functions::is_pattern(text),
    };
    let argument = match (name, on) {
        ("duration" | "timestamp", None) | ("matches", Some(_)) => arguments.first(),
        ("matches", None) => arguments.get(1),
        _ => None,
    };
    if let Some(argument) = argument
        && let Term::Literal(Value::Text(text)) = &argument.term
        && !is_right(text)
    {
        return Err((argument.at, format!("invalid {name} argument")));
    }
    // Conversions of constants are evaluated at compile time.
    if let (true, None, [argument]) = (CONVERSIONS.contains(&name), on, arguments)
        && let Term::Literal(value) = &argument.term
        && let Err(why) = functions::call(name, false, std::slice::from_ref(value))
    {
        return Err((argument.at, format!("{PROGRAM}{why}")));
    }
    Ok(())
}
