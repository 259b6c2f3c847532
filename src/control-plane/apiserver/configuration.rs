//! Configuration files with a `kind` and `apiVersion`, like upstream's: policies, encryption, authentication.
//!
//! Pure; the caller reads the file and adds its name to errors.

use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::yaml::yaml_to_json;

/// Parses a YAML or JSON document and checks that it has this kind and one of these API versions.
pub fn document(text: &str, kind: &str, versions: &[&str]) -> Result<Value, String> {
    let json = yaml_to_json(text.as_bytes())?;
    let document: Value = serde_json::from_slice(&json).map_err(|error| error.to_string())?;
    let said = |key: &str| document[key].as_str().unwrap_or_default();
    if said("kind") != kind || !versions.contains(&said("apiVersion")) {
        return Err(format!(
            "expected kind {kind} of {}, got kind {:?} of {:?}",
            versions.join(" or "),
            said("kind"),
            said("apiVersion")
        ));
    }
    Ok(document)
}

/// Like [`document`], and deserializes it into `T`, which must know all of its fields.
pub fn strict<T: DeserializeOwned>(text: &str, kind: &str, versions: &[&str]) -> Result<T, String> {
    let mut document = document(text, kind, versions)?;
    if let Some(fields) = document.as_object_mut() {
        for known in ["kind", "apiVersion", "metadata"] {
            fields.remove(known);
        }
    }
    serde_json::from_value(document).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct One {
        a: u8,
    }

    #[test]
    fn kind_version_and_fields_are_looked_at() {
        let read = |text: &str| strict::<One>(text, "Thing", &["x.test/v1", "x.test/v2"]);
        assert_eq!(
            read("{kind: Thing, apiVersion: x.test/v2, a: 1}"),
            Ok(One { a: 1 })
        );
        assert_eq!(
            read("kind: Thing\na: 1").unwrap_err(),
            "expected kind Thing of x.test/v1 or x.test/v2, got kind \"Thing\" of \"\""
        );
        assert!(
            read("{kind: Thing, apiVersion: x.test/v1, a: 1, b: 2}")
                .unwrap_err()
                .contains("unknown field `b`")
        );
        assert!(read("a: [").is_err());
    }
}
