//! Evaluates comprehensions, the macros over lists and maps.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::ast::{Fold, Loop, Term};
use super::eval::{Eval, Failure, Outcome, Scope, error, no_overload};
use super::price::{CostModel, LIST};
use super::value::{Key, Value};

/// Lazily yields a range's pairs of index or key, and element.
fn pairs(range: &Value) -> Result<Box<dyn Iterator<Item = (Value, Value)> + '_>, Failure> {
    match range {
        Value::List(items) => Ok(Box::new((0..).map(Value::Int).zip(items.iter().cloned()))),
        Value::Map(map) => Ok(Box::new(
            map.iter().map(|(key, value)| (key.value(), value.clone())),
        )),
        _ => no_overload(),
    }
}

pub(super) fn run(eval: &mut Eval<'_>, inner: &Loop, scope: &Scope<'_>) -> Outcome {
    let range = eval.value(&inner.range, scope)?;
    let is_map = matches!(range, Value::Map(_));
    let mut state = State::new(inner.fold);
    let steps = LoopCosts::of(inner);
    let size = match &range {
        Value::List(items) => items.len(),
        Value::Map(map) => map.len(),
        _ => 0,
    };
    let mut seen = 0;
    for (first, second) in pairs(&range)? {
        seen += 1;
        eval.pay(steps.before)?;
        // With one variable, maps iterate over keys and lists over elements.
        let key = first.clone();
        let (names, item) = match inner.names.as_slice() {
            [one] => {
                let item = if is_map { first } else { second };
                (vec![(one, item.clone())], item)
            }
            [one, two] => (vec![(one, first), (two, second.clone())], second),
            _ => return no_overload(),
        };
        let done = with(eval, &names, scope, &mut |eval, scope| {
            if let Some(filter) = &inner.filter {
                match eval.value(filter, scope)? {
                    Value::Bool(true) => {}
                    Value::Bool(false) => {
                        eval.pay(steps.without)?;
                        return Ok(false);
                    }
                    _ => return no_overload(),
                }
            }
            let made = eval.value(&inner.body, scope);
            let asks = matches!(inner.fold, Fold::ExistsOne | Fold::Filter);
            let taken = !(asks && matches!(made, Ok(Value::Bool(false))));
            eval.pay(if taken { steps.with } else { steps.without })?;
            state.take(made, &key, &item)
        })?;
        if done {
            // Upstream evaluates the loop condition once more.
            let more = seen < size;
            eval.pay(if more { steps.asked } else { 0 })?;
            break;
        }
    }
    eval.pay(steps.after)?;
    if inner.fold == Fold::SortBy {
        let keys = Value::list(state.keys.clone());
        eval.pay(CostModel::Sort.charge(&[keys], &Value::Null))?;
    }
    state.finish()
}

/// The overhead of a comprehension: the cost of the expressions that upstream expands the macro to.
struct LoopCosts {
    /// The loop condition, evaluated before each element.
    asked: u64,
    before: u64,
    /// The step for a selected element; `without` is for a skipped one.
    with: u64,
    without: u64,
    after: u64,
}

impl LoopCosts {
    fn of(inner: &Loop) -> Self {
        // A list of a literal is a constant, and costs nothing to build.
        let list = match inner.body.term {
            Term::Literal(_) => 0,
            _ => LIST,
        };
        let (asked, before, with, without, after) = match inner.fold {
            Fold::All => (2, 3, 0, 0, 1),
            Fold::Exists => (3, 4, 0, 0, 1),
            Fold::ExistsOne => (0, 0, 2, 0, 2),
            Fold::Filter => (0, 0, LIST + 3, 0, 1),
            Fold::Map => (0, 0, list + 2, 0, 1),
            Fold::TransformMap => (0, 0, 3, 0, 1),
            Fold::TransformMapEntry => (0, 0, 2, 0, 1),
            Fold::SortBy => (0, 0, list + 2, 0, 3),
        };
        Self {
            asked,
            before,
            with,
            without,
            after,
        }
    }
}

type Step<'s> = dyn FnMut(&mut Eval<'_>, &Scope<'_>) -> Result<bool, Failure> + 's;

fn with(
    eval: &mut Eval<'_>,
    names: &[(&String, Value)],
    scope: &Scope<'_>,
    step: &mut Step<'_>,
) -> Result<bool, Failure> {
    match names {
        [] => step(eval, scope),
        [(name, value), rest @ ..] => with(eval, rest, &scope.with(name, value.clone()), step),
    }
}

struct State {
    fold: Fold,
    /// For `all` and `exists`: an error that is dropped if another element decides the result.
    failure: Option<Failure>,
    decided: bool,
    count: usize,
    items: Vec<Value>,
    keys: Vec<Value>,
    map: BTreeMap<Key, Value>,
}

impl State {
    fn new(fold: Fold) -> Self {
        Self {
            fold,
            failure: None,
            decided: false,
            count: 0,
            items: Vec::new(),
            keys: Vec::new(),
            map: BTreeMap::new(),
        }
    }

    /// Accumulates one element's result; returns true if the loop can stop.
    fn take(&mut self, made: Outcome, key: &Value, item: &Value) -> Result<bool, Failure> {
        match self.fold {
            Fold::All | Fold::Exists => match made {
                Ok(Value::Bool(value)) => {
                    self.decided = value == (self.fold == Fold::Exists);
                }
                Ok(_) => self.failure = Some(Failure::Error("no such overload".to_owned())),
                Err(Failure::Cost) => return Err(Failure::Cost),
                Err(failure) => self.failure = self.failure.take().or(Some(failure)),
            },
            Fold::ExistsOne => self.count += usize::from(truth(made)?),
            Fold::Filter => {
                if truth(made)? {
                    self.items.push(item.clone());
                }
            }
            Fold::Map => self.items.push(made?),
            Fold::TransformMap => {
                let Some(key) = Key::of(key) else {
                    return error("unsupported key type");
                };
                self.map.insert(key, made?);
            }
            Fold::TransformMapEntry => {
                let Value::Map(entries) = made? else {
                    return no_overload();
                };
                for (key, value) in entries.iter() {
                    if self.map.insert(key.clone(), value.clone()).is_some() {
                        return error(format!("insert failed: key {key} already exists"));
                    }
                }
            }
            Fold::SortBy => {
                self.keys.push(made?);
                self.items.push(item.clone());
            }
        }
        Ok(self.decided)
    }

    fn finish(self) -> Outcome {
        match self.fold {
            Fold::All | Fold::Exists => {
                let exists = self.fold == Fold::Exists;
                match self.failure {
                    Some(failure) if !self.decided => Err(failure),
                    _ => Ok(Value::Bool(self.decided == exists)),
                }
            }
            Fold::ExistsOne => Ok(Value::Bool(self.count == 1)),
            Fold::Filter | Fold::Map => Ok(Value::list(self.items)),
            Fold::TransformMap | Fold::TransformMapEntry => {
                Ok(Value::Map(Arc::new(self.map.into())))
            }
            Fold::SortBy => sorted(self.keys, self.items),
        }
    }
}

fn truth(made: Outcome) -> Result<bool, Failure> {
    match made? {
        Value::Bool(value) => Ok(value),
        _ => no_overload(),
    }
}

/// Sorts `items` by `keys`.
pub(super) fn sorted(keys: Vec<Value>, items: Vec<Value>) -> Outcome {
    let mut pairs: Vec<(Value, Value)> = keys.into_iter().zip(items).collect();
    if pairs
        .windows(2)
        .any(|two| two[0].0.order(&two[1].0).is_none())
    {
        return no_overload();
    }
    pairs.sort_by(|a, b| a.0.order(&b.0).unwrap_or(Ordering::Equal));
    Ok(Value::list(
        pairs.into_iter().map(|(_, item)| item).collect(),
    ))
}
