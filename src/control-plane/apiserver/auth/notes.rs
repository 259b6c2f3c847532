//! Warnings and audit annotations produced during authentication.

/// The warnings go to the client as response headers, the annotations to the audit log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AuthenticationNotes {
    pub warnings: Vec<String>,
    pub annotations: Vec<(String, String)>,
}

impl AuthenticationNotes {
    pub(super) fn warn(&mut self, text: &str) {
        self.warnings.push(text.to_owned());
    }

    /// Adds the annotation `authentication.k8s.io/<name>`.
    pub(super) fn annotate(&mut self, name: &str, value: impl Into<String>) {
        let name = format!("authentication.k8s.io/{name}");
        self.annotations.push((name, value.into()));
    }
}
