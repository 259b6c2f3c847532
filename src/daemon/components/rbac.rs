//! Renders the roles and bindings of the components that have a user of their own.

use super::{COMPONENTS, Grant, Identity};

/// What the scheduler needs beyond Kubernetes' default role, which stays as upstream defines it.
const SCHEDULER_POLICY: &str = "clusterrole sampan:scheduler
  list scheduling.sampan.io homeworkloads
clusterrolebinding sampan:scheduler sampan:scheduler user:system:kube-scheduler
";

/// In the format of the API server's `policy.txt`. Each role and binding is named after the user.
pub(crate) fn policies() -> String {
    let mut text = SCHEDULER_POLICY.to_owned();
    for component in COMPONENTS {
        if let (Identity::Own(grants), Some(user)) = (&component.identity, component.user()) {
            text.extend(grants.iter().map(|grant| render(&user, grant)));
        }
    }
    text
}

fn render(user: &str, grant: &Grant) -> String {
    let (kind, name) = match grant.namespace {
        None => ("clusterrole", user.to_owned()),
        Some(namespace) => ("role", format!("{namespace} {user}")),
    };
    let rules = grant.rules.join("\n  ");
    format!("{kind} {name}\n  {rules}\n{kind}binding {name} {user} user:{user}\n")
}
