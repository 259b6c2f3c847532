//! Metrics of admission policy decisions, under upstream's names.

use sampan_util::metrics::series::Counter;

/// The decision counter for one kind of policy.
pub struct PolicyMetrics(Counter);

/// The `error_type` label for a message.
pub fn error_type(message: &str, is_fault: bool) -> &'static str {
    if !is_fault {
        "no_error"
    } else if message.starts_with("compilation") {
        "compile_error"
    } else if message.starts_with("validation failed due to running out of cost budget") {
        "out_of_budget"
    } else {
        "invalid_error"
    }
}

impl PolicyMetrics {
    /// `name` is the metric's name.
    pub fn new(name: &'static str) -> Self {
        let help = "[BETA] Decisions of admission policies, by policy and binding.";
        Self(Counter::new(name, help))
    }

    /// An empty `action` omits the `enforcement_action` label.
    pub fn count(&self, policy: &str, binding: &str, error: &'static str, action: &'static str) {
        let labels = [
            ("enforcement_action", action),
            ("error_type", error),
            ("policy", policy),
            ("policy_binding", binding),
        ];
        self.0.count(&labels[usize::from(action.is_empty())..]);
    }

    pub fn measure(&self, out: &mut String) {
        self.0.render(out);
    }
}
