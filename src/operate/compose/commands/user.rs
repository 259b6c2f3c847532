//! Keeps the paths and names of a deployed project that come from `$USER` or `$HOME`, whoever runs a command as root.

use sampan_api::json::Json as _;
use serde_json::Value;

use super::Session;
use super::error::{CommandError, Result};
use crate::load::{self, User};
use crate::model::StringMap;

/// On the Namespace, as a JSON object: the variables that described the user at the first `up`.
const USER_VARIABLES: &str = "compose.sampan.io/user-variables";

impl Session {
    /// Returns whom the project's variables describe, or `None` before its first `up`.
    pub async fn deployed_user(&self) -> Result<Option<User>> {
        let record = self.get("Namespace", &self.namespace).await?;
        record.as_ref().map(recorded).transpose()
    }
}

fn recorded(record: &Value) -> Result<User> {
    match record.annotation(USER_VARIABLES) {
        Some(text) => serde_json::from_str(text)
            .map(User::Recorded)
            .map_err(|_| CommandError::Annotation(USER_VARIABLES)),
        None => Ok(User::Root),
    }
}

/// Writes the user into the Namespace that is to replace `record`. Only the first `up` decides it.
pub(super) fn remember(namespace: &mut Value, record: &Value, environment: &StringMap) {
    let text = if record.is_null() {
        serde_json::to_string(&load::describing(environment)).ok()
    } else {
        record.annotation(USER_VARIABLES).map(str::to_owned)
    };
    if let Some(text) = text {
        namespace["metadata"]["annotations"][USER_VARIABLES] = text.into();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn the_first_user_is_recorded_and_an_older_project_keeps_root() {
        let stored = json!({"metadata": {"annotations": {"compose.sampan.io/user-variables": r#"{"USER":"ann"}"#}}});
        let older = json!({"metadata": {"name": "app"}});
        let [ann, bob] = ["ann", "bob"].map(|name| StringMap::from([("USER".into(), name.into())]));
        for (record, environment, expected) in [
            (&Value::Null, &ann, &stored),
            (&stored, &bob, &stored),
            (&older, &bob, &Value::Null),
        ] {
            let mut namespace = Value::Null;
            remember(&mut namespace, record, environment);
            assert_eq!(namespace, *expected);
        }
        assert_eq!(recorded(&stored).unwrap(), User::Recorded(ann));
        assert_eq!(recorded(&older).unwrap(), User::Root);
    }
}
