//! How often policies decided, and how: upstream's series.

use sampan_util::metrics::series::Counter;

/// Counts of one kind of policies.
pub struct Checks(Counter);

/// What kind of fault a message tells of.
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

impl Checks {
    /// `name` is that of the series.
    pub fn new(name: &'static str) -> Self {
        let help = "[BETA] Decisions of admission policies, by policy and binding.";
        Self(Counter::new(name, help))
    }

    /// `action` is empty where there is only one.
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
        self.0.measure(out);
    }
}
