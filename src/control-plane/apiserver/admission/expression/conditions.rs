//! Match conditions, shared by policies and webhooks.

use sampan_api::cel;
use sampan_api::meta::{items, text};
use sampan_api::policy::{Environment, ExpectedType};
use serde_json::Value;

use super::{CONDITIONS_BUDGET, EvaluationError, Expression, RequestActivation, VariableValues};

/// `matchConditions` of a policy or a webhook.
#[derive(Debug)]
pub struct MatchConditions(Vec<Expression>);

impl MatchConditions {
    pub fn new(holder: &Value, environment: &Environment) -> Self {
        let all = items(holder, &["matchConditions"]).iter();
        let all = all.map(|condition| {
            let expression = text(condition, &["expression"]);
            Expression::new(expression, environment, ExpectedType::Bool)
        });
        Self(all.collect())
    }

    /// The match conditions of a webhook.
    pub fn of_webhook(webhook: &Value) -> Self {
        Self::new(webhook, &Environment::new(false, true))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether all conditions are true. A false condition takes precedence over errors in others; otherwise the errors
    /// are returned.
    pub fn hold(
        &self,
        sight: &RequestActivation<'_>,
        own: Option<&VariableValues<'_>>,
    ) -> Result<bool, String> {
        let mut budget = CONDITIONS_BUDGET;
        let mut faults: Vec<String> = Vec::new();
        let mut holds = true;
        for condition in &self.0 {
            match condition.run(sight, own, &mut budget) {
                Ok(cel::Value::Bool(true)) => {}
                Ok(_) => holds = false,
                Err(fault @ EvaluationError::Budget) => return Err(fault.to_string()),
                Err(fault) => {
                    let text = fault.to_string();
                    if !faults.contains(&text) {
                        faults.push(text);
                    }
                }
            }
        }
        if !holds {
            return Ok(false);
        }
        match faults.as_slice() {
            [] => Ok(true),
            [one] => Err(one.clone()),
            many => Err(format!("[{}]", many.join(", "))),
        }
    }
}
