//! The Common Expression Language (CEL): parser, type checker, cost estimator and evaluator.
//!
//! [`Program::compile`] parses and type-checks against the [`Type`]s of the variables. [`Program::run`] evaluates and
//! charges the cost to a budget, so that no rule can keep the server busy. Pure: no clock, no randomness.

mod ast;
mod check;
mod cost;
mod eval;
mod functions;
mod lexer;
mod looping;
mod parser;
mod price;
mod types;
mod value;

pub use cost::Sizes;
pub use eval::{Failure, Fields, Scope};
pub use functions::AUTHORIZER;
pub(crate) use functions::{Version, duration};
pub(crate) use parser::RESERVED;
pub use types::Type;
pub use value::{Foreign, Items, Key, ListIdentity, Members, ToJsonError, Value};

/// Declaring this variable enables `cel.bind(name, value, expression)`.
pub const BINDINGS: (&str, Type) = (check::BINDINGS, Type::Type);

/// A compiled expression.
#[derive(Debug)]
pub struct Program {
    expression: ast::Expr,
    result: Type,
    /// The variables that it reads.
    used: Vec<String>,
}

impl Program {
    /// Parses and type-checks `text`. The error message includes the position.
    pub fn compile(text: &str, variables: &[(&str, Type)]) -> Result<Self, String> {
        let mut expression = parser::parse(text).map_err(|fault| fault.render(text))?;
        let result = {
            let checked = check::check(&expression, variables);
            let checked = checked.map_err(|fault| fault.render(text))?;
            checked.types.finalize(&checked.node.kind)
        };
        expression.fold_constants();
        let used = variables.iter().map(|(name, _)| *name);
        let used = used.filter(|name| expression.uses(name)).map(str::to_owned);
        Ok(Self {
            used: used.collect(),
            expression,
            result,
        })
    }

    /// The static result type.
    pub fn result(&self) -> &Type {
        &self.result
    }

    /// Whether the expression reads this variable.
    pub fn uses(&self, variable: &str) -> bool {
        self.used.iter().any(|name| name == variable)
    }

    /// Whether the expression reads this field of a variable.
    pub fn selects(&self, variable: &str, field: &str) -> bool {
        self.expression.selects(variable, field)
    }

    /// Evaluates the expression and subtracts its cost from `budget`.
    pub fn run(&self, scope: &Scope<'_>, budget: &mut u64) -> Result<Value, Failure> {
        eval::run(&self.expression, scope, budget)
    }
}

/// Estimates the worst-case cost of an expression. `root` returns the size bounds of a variable. As upstream, for a
/// path that does not start at a variable it is called with the path's first step.
pub fn max_cost<S: Sizes>(
    text: &str,
    variables: &[(&str, Type)],
    root: impl Fn(&str) -> Option<S>,
) -> Result<u64, String> {
    let told = |fault: lexer::CompileError| fault.render(text);
    let expression = parser::parse(text).map_err(told)?;
    let checked = check::check(&expression, variables).map_err(told)?;
    Ok(cost::estimate(&checked, root))
}

#[cfg(test)]
mod tests;
