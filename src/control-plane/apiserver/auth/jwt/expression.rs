//! CEL expressions over a token's claims or the user mapped from them. Pure.

use sampan_api::cel::{Program, Scope, Type, Value};

/// The cost limit of one expression.
const BUDGET: u64 = 1_000_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExpressionInput {
    Claims,
    User,
}

impl ExpressionInput {
    fn variable(self) -> (&'static str, Type) {
        let list = || Type::list(Type::Text);
        match self {
            Self::Claims => ("claims", Type::map(Type::Dyn)),
            Self::User => {
                let fields = [
                    ("username", Type::Text),
                    ("uid", Type::Text),
                    ("groups", list()),
                    ("extra", Type::map(list())),
                ];
                let fields = fields.map(|(name, kind)| (name.to_owned(), kind));
                ("user", Type::object(fields.to_vec()))
            }
        }
    }
}

#[derive(Debug)]
pub struct ClaimExpression {
    program: Program,
    variable: &'static str,
}

impl ClaimExpression {
    /// With `truth`, the expression must evaluate to a bool.
    pub fn new(text: &str, about: ExpressionInput, truth: bool) -> Result<Self, String> {
        let (variable, kind) = about.variable();
        let program = Program::compile(text, &[(variable, kind)])
            .map_err(|why| format!("compilation failed: {why}"))?;
        if truth && *program.result() != Type::Bool {
            return Err("must evaluate to bool".to_owned());
        }
        Ok(Self { program, variable })
    }

    /// Whether the expression reads this claim.
    pub fn reads(&self, claim: &str) -> bool {
        self.program.selects(self.variable, claim)
    }

    pub fn run(&self, value: &Value) -> Result<Value, String> {
        let scope = Scope::new(self.variable, value.clone());
        let mut budget = BUDGET;
        let found = self.program.run(&scope, &mut budget);
        found.map_err(|failure| failure.to_string())
    }
}
