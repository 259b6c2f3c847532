//! Estimates the worst-case cost of an expression, with every input at its maximum size.
//!
//! Upstream accepts or rejects CRDs by this estimate, so the numbers match upstream's, including its quirks.
//!
//! Upstream counterpart: `cel-go/checker/cost.go`.

use super::check::{Call, CheckedExpr, Comprehension, Node, TypedTerm};
use super::price::{Argument, CostModel, LIST, MAP, MESSAGE, Size};
use super::types::{Type, Unifier};

/// Size bounds of a variable and of its contents.
pub trait Sizes: Sized + Clone {
    /// The bounds of a field.
    fn field(&self, name: &str) -> Option<Self>;

    /// The elements of a list or the values of a map.
    fn element(&self) -> Option<Self>;

    /// The keys of a map.
    fn key(&self) -> Option<Self>;

    /// The maximum number of characters, elements or entries; 0 for other types.
    fn most(&self) -> u64;
}

#[derive(Clone, Copy)]
enum Step<'s> {
    Field(&'s str),
    Element,
    Key,
    Index,
}

/// The location of an expression's value within a variable.
#[derive(Clone)]
enum ValueLocation<S> {
    /// Not within a variable.
    Nowhere,
    /// At a location without known bounds.
    Lost,
    At(S),
}

impl<S: Sizes> ValueLocation<S> {
    fn size(&self) -> Option<Size> {
        match self {
            Self::At(at) => Some(Size::up_to(at.most())),
            _ => None,
        }
    }
}

/// The sizes of the keys (or indices) and values of a list or map that the expression builds.
#[derive(Clone, Copy)]
struct EntrySizes {
    list: bool,
    key: Size,
    value: Size,
}

impl EntrySizes {
    fn either(one: Option<Self>, other: Option<Self>) -> Option<Self> {
        let (one, other) = (one?, other?);
        Some(Self {
            list: one.list,
            key: one.key.either(other.key),
            value: one.value.either(other.value),
        })
    }
}

#[derive(Clone)]
struct NodeEstimate<S> {
    cost: u64,
    place: ValueLocation<S>,
    size: Option<Size>,
    entries: Option<EntrySizes>,
}

impl<S> NodeEstimate<S> {
    fn known(&self) -> Size {
        self.size.unwrap_or(Size::UNKNOWN)
    }
}

struct Local<'e, S> {
    name: &'e str,
    place: ValueLocation<S>,
    size: Option<Size>,
    entries: Option<EntrySizes>,
}

struct CostEstimator<'c, 'e, S, R> {
    types: &'c Unifier,
    /// Returns the size bounds of a variable.
    root: R,
    locals: Vec<Local<'e, S>>,
}

/// `root` returns the size bounds of a variable. For a path that does not start at one, it is called with the first
/// step.
pub(super) fn estimate<S: Sizes>(
    checked: &CheckedExpr<'_>,
    root: impl Fn(&str) -> Option<S>,
) -> u64 {
    let mut estimate = CostEstimator {
        types: &checked.types,
        root,
        locals: Vec::new(),
    };
    estimate.node(&checked.node).cost
}

impl<'e, S: Sizes, R: Fn(&str) -> Option<S>> CostEstimator<'_, 'e, S, R> {
    fn node(&mut self, node: &Node<'e>) -> NodeEstimate<S> {
        match &node.form {
            TypedTerm::Literal(size, _) => self.plain(0, Some(*size)),
            TypedTerm::Name(name) => self.name(node, name),
            TypedTerm::Has(of) => {
                let cost = self.node(of).cost;
                self.plain(cost, Some(Size::of(1)))
            }
            TypedTerm::Select(of, field) => {
                let of_kind = self.types.finalize(&of.kind);
                let of = self.node(of);
                let found = matches!(
                    of_kind,
                    Type::Map(_) | Type::Object(_) | Type::Message(_) | Type::Opaque(_)
                );
                let place = self.step(&of.place, Step::Field(field));
                self.at(node, of.cost.saturating_add(found.into()), place)
            }
            TypedTerm::Call(call) => self.call(node, call),
            TypedTerm::List(items) => self.list(items),
            TypedTerm::Map(items) => self.map(items),
            TypedTerm::Message(fields) => {
                let fields = fields.iter().map(|field| self.node(field).cost);
                let cost = fields.fold(MESSAGE, u64::saturating_add);
                self.plain(cost, None)
            }
            TypedTerm::Loop(inner) => self.looped(inner),
            TypedTerm::Bind(name, parts) => self.bind(name, &parts.0, &parts.1),
            TypedTerm::OptMap(name, parts, flat) => self.opt_map(node, name, parts, *flat),
        }
    }

    fn plain(&self, cost: u64, size: Option<Size>) -> NodeEstimate<S> {
        NodeEstimate {
            cost,
            place: ValueLocation::Nowhere,
            size,
            entries: None,
        }
    }

    fn at(&self, node: &Node<'e>, cost: u64, place: ValueLocation<S>) -> NodeEstimate<S> {
        NodeEstimate {
            cost,
            size: place.size().or_else(|| self.scalar(&node.kind)),
            place,
            entries: None,
        }
    }

    /// Scalars have a fixed size.
    fn scalar(&self, kind: &Type) -> Option<Size> {
        let kind = self.types.finalize(kind);
        let mut kind = &kind;
        while let Type::Optional(of) = kind {
            kind = of;
        }
        let scalar = matches!(
            kind,
            Type::Bool | Type::Double | Type::Duration | Type::Int | Type::Time | Type::Uint
        );
        scalar.then(|| Size::of(1))
    }

    fn step(&self, from: &ValueLocation<S>, step: Step<'_>) -> ValueLocation<S> {
        let found = match (from, step) {
            (ValueLocation::Nowhere, Step::Field(name)) => (self.root)(name),
            (ValueLocation::Nowhere, _) => (self.root)("@"),
            (ValueLocation::At(at), Step::Field(name)) => at.field(name),
            (ValueLocation::At(at), Step::Element) => at.element(),
            (ValueLocation::At(at), Step::Key) => at.key(),
            (ValueLocation::At(_), Step::Index) | (ValueLocation::Lost, _) => None,
        };
        found.map_or(ValueLocation::Lost, ValueLocation::At)
    }

    fn name(&mut self, node: &Node<'e>, name: &str) -> NodeEstimate<S> {
        let Some(local) = self.locals.iter().rev().find(|local| local.name == name) else {
            let place = self.step(&ValueLocation::Nowhere, Step::Field(name));
            return self.at(node, 1, place);
        };
        let mut seen = self.at(node, 1, local.place.clone());
        seen.size = seen.size.or(local.size);
        seen.entries = local.entries;
        seen
    }

    fn list(&mut self, items: &[Node<'e>]) -> NodeEstimate<S> {
        let (mut cost, mut value) = (LIST, None);
        for item in items {
            let item = self.node(item);
            cost = cost.saturating_add(item.cost);
            value = Some(value.map_or(item.known(), |size: Size| size.either(item.known())));
        }
        let mut seen = self.plain(cost, Some(Size::of(items.len() as u64)));
        seen.entries = Some(EntrySizes {
            list: true,
            key: Size::of(1),
            value: value.unwrap_or(Size::of(0)),
        });
        seen
    }

    fn map(&mut self, items: &[(Node<'e>, Node<'e>)]) -> NodeEstimate<S> {
        let (mut cost, mut sizes) = (MAP, None);
        for (key, value) in items {
            let (key, value) = (self.node(key), self.node(value));
            cost = cost.saturating_add(key.cost).saturating_add(value.cost);
            let (key, value) = (key.known(), value.known());
            sizes = Some(match sizes {
                None => (key, value),
                Some((keys, values)) => (key.either(keys), value.either(values)),
            });
        }
        let (key, value) = sizes.unwrap_or((Size::of(0), Size::of(0)));
        let mut seen = self.plain(cost, Some(Size::of(items.len() as u64)));
        seen.entries = Some(EntrySizes {
            list: false,
            key,
            value,
        });
        seen
    }

    fn argument(&self, node: &Node<'e>, seen: &NodeEstimate<S>) -> Argument {
        let item = match &seen.place {
            ValueLocation::Nowhere => None,
            place => self.step(place, Step::Element).size(),
        };
        Argument {
            kind: self.types.finalize(&node.kind),
            size: seen.size,
            item,
            number: match node.form {
                TypedTerm::Literal(_, number) => number,
                _ => None,
            },
        }
    }

    fn call(&mut self, node: &Node<'e>, call: &Call<'e>) -> NodeEstimate<S> {
        let nodes = &call.arguments;
        let all: Vec<NodeEstimate<S>> = nodes.iter().map(|node| self.node(node)).collect();
        if let (true, [of]) = (call.plain, all.as_slice()) {
            let mut seen = self.plain(of.cost.saturating_add(1), of.size);
            seen.entries = of.entries;
            return seen;
        }
        let arguments = nodes.iter().zip(&all);
        let arguments = arguments.map(|(node, seen)| self.argument(node, seen));
        let arguments: Vec<Argument> = arguments.collect();
        let costs = || all.iter().map(|seen| seen.cost);
        let sum = costs().fold(0, u64::saturating_add);
        // The most expensive candidate overload counts.
        let (mut cost, mut size, mut place, mut entries) = (0, None, ValueLocation::Nowhere, None);
        for overload in &call.overloads {
            let (own, made) = overload.price.estimate(&arguments, &overload.takes);
            let mut whole = sum.saturating_add(own);
            let mut made: Option<Size> = match (size, made) {
                (Some(size), Some(made)) => Some(made.either(size)),
                (size, made) => made.or(size),
            };
            match (overload.price, all.as_slice()) {
                (CostModel::Choice, [condition, a, b]) => {
                    whole = condition.cost.saturating_add(a.cost.max(b.cost));
                    made = Some(a.known().either(b.known()));
                    entries = EntrySizes::either(a.entries, b.entries);
                }
                (CostModel::Join | CostModel::Lists, [a, b]) => {
                    entries = EntrySizes::either(a.entries, b.entries).or(entries);
                }
                (CostModel::Item | CostModel::Member, [of, _]) => {
                    made = of.entries.map(|entries| entries.value);
                    place = self.step(&of.place, Step::Element);
                }
                _ => {}
            }
            cost = cost.max(whole);
            size = made
                .or_else(|| place.size())
                .or_else(|| self.scalar(&node.kind));
        }
        NodeEstimate {
            cost,
            place,
            size,
            entries,
        }
    }

    fn local(&mut self, name: &'e str, seen: &NodeEstimate<S>) {
        self.locals.push(Local {
            name,
            place: seen.place.clone(),
            size: seen.size,
            entries: seen.entries,
        });
    }

    /// A binding costs as much as a comprehension over an empty list.
    fn bind(&mut self, name: &'e str, value: &Node<'e>, body: &Node<'e>) -> NodeEstimate<S> {
        let value = self.node(value);
        self.local(name, &value);
        let body = self.node(body);
        self.locals.pop();
        let cost = value.cost.saturating_add(body.cost).saturating_add(LIST);
        let mut seen = self.plain(cost, body.size);
        seen.entries = body.entries;
        seen
    }

    /// `of.hasValue() ? optional.of(cel.bind(name, of.value(), body)) : optional.none()`
    fn opt_map(
        &mut self,
        node: &Node<'e>,
        name: &'e str,
        parts: &(Node<'e>, Node<'e>),
        flat: bool,
    ) -> NodeEstimate<S> {
        let of = self.node(&parts.0).cost.saturating_add(1);
        let inner = self.types.finalize(&parts.0.kind);
        let value = self.plain(of, self.scalar(inner.unwrapped()));
        self.local(name, &value);
        let body = self.node(&parts.1);
        self.locals.pop();
        let made = of.saturating_add(body.cost).saturating_add(LIST);
        let wrapped = if flat { 0 } else { 1 };
        let size = if flat { body.size } else { None };
        let size = size.or_else(|| self.scalar(&node.kind));
        self.plain(of.saturating_add(made).saturating_add(wrapped), size)
    }

    fn looped(&mut self, inner: &Comprehension<'e>) -> NodeEstimate<S> {
        let range = self.node(&inner.range);
        let start = self.node(&inner.start);
        self.local("@result", &start);
        let before = self.locals.len();
        let list = match range.entries {
            Some(entries) => entries.list,
            None => matches!(self.types.finalize(&inner.range.kind), Type::List(_)),
        };
        let (key, value) = (
            range.entries.map(|entries| entries.key),
            range.entries.map(|entries| entries.value),
        );
        let first = match (inner.names.len(), list) {
            (1, true) => (Step::Element, value),
            (_, true) => (Step::Index, key),
            _ => (Step::Key, key),
        };
        let steps = [first, (Step::Element, value)];
        for (name, (step, size)) in inner.names.iter().zip(steps) {
            let place = self.step(&range.place, step);
            self.locals.push(Local {
                name,
                place,
                size,
                entries: None,
            });
        }
        let each = self.node(&inner.condition).cost;
        let step = self.node(&inner.step);
        self.locals.truncate(before);
        let result = self.node(&inner.result).cost;
        self.locals.pop();
        let each = each.saturating_add(step.cost);
        let all = range.known().most.saturating_mul(each);
        let once = [range.cost, start.cost, result].into_iter();
        let cost = once.fold(all, u64::saturating_add);
        match inner.start.form {
            TypedTerm::Literal(..) => self.plain(cost, start.size),
            _ => {
                let mut seen = self.plain(cost, Some(range.known()));
                seen.entries = step.entries;
                seen
            }
        }
    }
}
