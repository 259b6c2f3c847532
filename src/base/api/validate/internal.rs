//! Prints objects as upstream's internal types, for the diffs in errors about immutable specs.
//!
//! Only those messages use this. The names and order of the fields come from `data/internal.txt`, the values from the
//! versioned object.

use std::collections::HashMap;
use std::sync::LazyLock;

use serde_json::Value;

use super::difference::unified;
use crate::meta::get;

struct Field {
    /// The internal name, which is printed.
    name: &'static str,
    /// The name in the API.
    member: &'static str,
    form: &'static str,
    /// In the API, the field is in the pod spec rather than in this struct.
    of_spec: bool,
    /// Not printed when empty.
    optional: bool,
}

type Types = HashMap<&'static str, Vec<Field>>;

static TYPES: LazyLock<Types> = LazyLock::new(|| parse(include_str!("../data/internal.txt")));

fn parse(text: &'static str) -> Types {
    let mut types = Types::new();
    let mut current = "";
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let Some(field) = line.strip_prefix(' ') else {
            current = line;
            continue;
        };
        let mut words = field.split(' ');
        let mut word = || words.next().unwrap_or_default();
        let (name, member, form) = (word(), word(), word());
        types.entry(current).or_default().push(Field {
            name: name.trim_end_matches('?'),
            member: member.trim_start_matches('^'),
            form,
            of_spec: member.starts_with('^'),
            optional: name.ends_with('?'),
        });
    }
    types
}

/// The diff of two objects of a type, as upstream prints it.
pub(crate) fn difference(form: &str, old: &Value, new: &Value) -> String {
    // Stored objects have no empty lists.
    let before = Printer::new(old, true).print(form, old);
    let after = Printer::new(new, false).print(form, new);
    unified(&before, &after)
}

struct Printer<'a> {
    /// The pod spec, some of whose fields are printed in nested structs.
    spec: &'a Value,
    stored: bool,
    text: String,
    depth: usize,
}

impl<'a> Printer<'a> {
    fn new(spec: &'a Value, stored: bool) -> Self {
        Self {
            spec,
            stored,
            text: String::new(),
            depth: 0,
        }
    }

    fn print(mut self, form: &str, value: &Value) -> String {
        self.value(form, value);
        self.text.push('\n');
        self.text
    }

    fn line(&mut self) {
        self.text.push('\n');
        self.text.extend(std::iter::repeat_n(' ', self.depth));
    }

    /// Members or elements, one a line.
    fn block<T>(
        &mut self,
        brackets: (char, char),
        parts: impl IntoIterator<Item = T>,
        mut each: impl FnMut(&mut Self, T),
    ) {
        self.text.push(brackets.0);
        self.depth += 1;
        let mut any = false;
        for part in parts {
            if any {
                self.text.push(',');
            }
            any = true;
            self.line();
            each(self, part);
        }
        self.depth -= 1;
        if any {
            self.line();
        }
        self.text.push(brackets.1);
    }

    fn value(&mut self, form: &str, value: &Value) {
        if let Some(form) = form.strip_prefix('*') {
            return match value {
                Value::Null => self.text.push_str("null"),
                value => self.value(form, value),
            };
        }
        if let Some(form) = form.strip_prefix("[]") {
            return match value.as_array() {
                Some(list) if !(self.stored && list.is_empty()) => {
                    self.block(('[', ']'), list, |printer, one| printer.value(form, one));
                }
                _ => self.text.push_str("null"),
            };
        }
        if let Some(form) = form.strip_prefix("{}") {
            return self.map(form, value);
        }
        match (form, value) {
            ("text", Value::Null) => self.text.push_str("\"\""),
            ("number", Value::Null) => self.text.push('0'),
            ("flag", Value::Null) => self.text.push_str("false"),
            ("text" | "number" | "flag", value) => self.plain(value),
            ("any", value) => self.any(value),
            (name, value) => self.object(name, value),
        }
    }

    fn map(&mut self, form: &str, value: &Value) {
        let Some(map) = value
            .as_object()
            .filter(|map| !(self.stored && map.is_empty()))
        else {
            self.text.push_str("null");
            return;
        };
        let mut members: Vec<(&String, &Value)> = map.iter().collect();
        members.sort_by_key(|member| member.0);
        self.block(('{', '}'), members, |printer, (key, value)| {
            printer.text.push_str(&quoted(key));
            printer.text.push_str(": ");
            printer.value(form, value);
        });
    }

    fn object(&mut self, name: &str, value: &Value) {
        let mut fields: Vec<&Field> = Vec::new();
        for field in TYPES.get(name).map_or(&[][..], Vec::as_slice) {
            if field.name == "-" {
                let inlined = TYPES.get(field.form).map_or(&[][..], Vec::as_slice);
                let metadata = get(value, "metadata");
                fields.extend(
                    inlined
                        .iter()
                        .filter(|one| !is_empty(get(metadata, one.member))),
                );
            } else if !(field.optional && is_empty(get(value, field.member))) {
                fields.push(field);
            }
        }
        let spec = self.spec;
        self.block(('{', '}'), fields, |printer, field| {
            printer.text.push_str(&format!("\"{}\": ", field.name));
            let own = match field.of_spec {
                true => get(spec, field.member),
                false => get(value, field.member),
            };
            let of_metadata = field.optional && own.is_null();
            let own = match of_metadata {
                true => get(get(value, "metadata"), field.member),
                false => own,
            };
            printer.value(field.form, own);
        });
    }

    fn any(&mut self, value: &Value) {
        match value {
            Value::Array(list) => {
                self.block(('[', ']'), list, |printer, one| printer.any(one));
            }
            Value::Object(map) => self.block(('{', '}'), map, |printer, (key, value)| {
                printer.text.push_str(&quoted(key));
                printer.text.push_str(": ");
                printer.any(value);
            }),
            plain => self.plain(plain),
        }
    }

    fn plain(&mut self, value: &Value) {
        match value {
            Value::String(text) => self.text.push_str(&quoted(text)),
            other => self.text.push_str(&other.to_string()),
        }
    }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(list) => list.is_empty(),
        Value::Object(map) => map.is_empty(),
        _ => false,
    }
}

/// A JSON string with Go's HTML escaping.
fn quoted(text: &str) -> String {
    Value::from(text)
        .to_string()
        .replace('<', "\\u003c")
        .replace('>', "\\u003e")
        .replace('&', "\\u0026")
        .replace('\u{2028}', "\\u2028")
        .replace('\u{2029}', "\\u2029")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn forms_are_known() {
        for fields in TYPES.values() {
            for field in fields {
                let base = field.form.trim_start_matches(['*', '[', ']', '{', '}']);
                let plain = ["text", "number", "flag", "any"].contains(&base);
                assert!(plain || TYPES.contains_key(base), "{}", field.form);
            }
        }
    }

    #[test]
    fn a_claim_that_shrinks() {
        let spec = |size: &str| json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}});
        assert_eq!(
            difference("PersistentVolumeClaimSpec", &spec("1Gi"), &spec("1Mi")),
            "@@ -6,7 +6,7 @@\n  \"Resources\": {\n   \"Limits\": null,\n   \"Requests\": {\n-   \"storage\": \"1Gi\"\n+   \"storage\": \"1Mi\"\n   }\n  },\n  \"VolumeName\": \"\",\n"
        );
    }
}
