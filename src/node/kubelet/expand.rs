//! `$(NAME)` references in commands, arguments, variables and sub paths.

/// The longest string that Linux passes to a process (MAX_ARG_STRLEN).
const MAX_ARG_BYTES: usize = 128 * 1024;
/// Linux's cap on the total size of arguments and environment, regardless of rlimits.
const MAX_TOTAL_BYTES: usize = 6 * 1024 * 1024;

/// Replaces every reference that `lookup` resolves; `$$` is a literal `$`, and unknown references
/// stay as they are. The output size is capped, because nested references can grow exponentially.
pub fn expand<'a>(input: &str, lookup: impl Fn(&str) -> Option<&'a str>) -> Result<String, String> {
    let mut output = String::with_capacity(input.len());
    let mut rest = input;
    while let Some(position) = rest.find('$') {
        if output.len() > MAX_ARG_BYTES {
            break;
        }
        output.push_str(&rest[..position]);
        let tail = &rest[position + 1..];
        rest = if let Some(after) = tail.strip_prefix('$') {
            output.push('$');
            after
        } else if let Some((name, after)) = reference(tail) {
            match lookup(name) {
                Some(value) => output.push_str(value),
                None => output.push_str(&format!("$({name})")),
            }
            after
        } else {
            output.push('$');
            tail
        };
    }
    output.push_str(rest);
    if output.len() > MAX_ARG_BYTES {
        return Err(format!(
            "an expanded value is longer than {MAX_ARG_BYTES} bytes, the Linux limit for one argument or variable"
        ));
    }
    Ok(output)
}

/// Adds `value` to the total size; fails above the limit.
pub fn count(total: &mut usize, value: &str) -> Result<(), String> {
    *total += value.len();
    if *total > MAX_TOTAL_BYTES {
        return Err(format!(
            "arguments or variables total more than {MAX_TOTAL_BYTES} bytes, the Linux limit for a process"
        ));
    }
    Ok(())
}

/// Expands every word of a command.
pub fn expand_all<'a>(
    words: impl IntoIterator<Item = &'a String>,
    lookup: impl Fn(&str) -> Option<&'a str>,
) -> Result<Vec<String>, String> {
    let mut total = 0;
    words
        .into_iter()
        .map(|word| {
            let word = expand(word, &lookup)?;
            count(&mut total, &word)?;
            Ok(word)
        })
        .collect()
}

fn reference(tail: &str) -> Option<(&str, &str)> {
    tail.strip_prefix('(')?.split_once(')')
}

/// As [`expand`], but every name must have a value. In a `subPathExpr`, an empty one would expose the directory above.
pub fn expand_strict<'a>(
    input: &str,
    lookup: impl Fn(&str) -> Option<&'a str>,
) -> Result<String, String> {
    let missing = std::cell::RefCell::new(std::collections::BTreeSet::new());
    let output = expand(input, |name| {
        let value = lookup(name).filter(|value| !value.is_empty());
        if value.is_none() {
            missing.borrow_mut().insert(name.to_owned());
        }
        value
    })?;
    let missing = Vec::from_iter(missing.into_inner());
    if missing.is_empty() {
        Ok(output)
    } else {
        Err(format!("missing value for {}", missing.join(", ")))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn references_escapes_and_leftovers() {
        let lookup = |name: &str| match name {
            "A" => Some("1"),
            "EMPTY" => Some(""),
            _ => None,
        };
        for (input, expected) in [
            ("$(A)", "1"),
            ("x$(A)y$(A)", "x1y1"),
            ("$(NO)", "$(NO)"),
            ("$$(A)", "$(A)"),
            ("$$$(A)", "$1"),
            ("[$(EMPTY)]", "[]"),
            ("$A", "$A"),
            ("$(A", "$(A"),
            ("100$", "100$"),
        ] {
            assert_eq!(expand(input, lookup).unwrap(), expected, "{input}");
        }
        assert_eq!(expand_strict("$(A)/$$(NO)", lookup).unwrap(), "1/$(NO)");
        assert_eq!(
            expand_strict("$(NO)/$(EMPTY)/$(NO)", lookup).unwrap_err(),
            "missing value for EMPTY, NO"
        );
    }

    #[test]
    fn variables_that_double_have_an_end() {
        let mut value = "xxxxxxxxxx".to_owned();
        let grown = (0..64).find_map(|_| {
            let now = value.clone();
            match expand("$(E)$(E)$(E)$(E)", |_| Some(&now)) {
                Ok(next) => {
                    value = next;
                    None
                }
                Err(why) => Some(why),
            }
        });
        assert!(grown.is_some_and(|why| why.contains("131072")));
        let long = "y".repeat(100_000);
        let words = vec!["$(L)".to_owned(); 100];
        assert!(expand_all(&words, |_| Some(&long)).is_err());
    }
}
