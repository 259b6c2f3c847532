//! Replaces `$NAME`, `${NAME}` and `${NAME:-default}` with its relatives. A variable's value is never expanded again.

use super::Result;
use super::context::{Context, check_depth};
use super::node::{NODE_BYTES, Node};
use crate::model::StringMap;

const INVALID: &str = "invalid `${...}` expression; write `$$` for a literal `$`";

/// Returns the value of a variable.
pub type Lookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Interpolates every string of a tree, but no key.
pub fn tree(context: &mut Context, node: &mut Node, variables: &StringMap) -> Result<()> {
    let result = string(context, node, &|name| variables.get(name).cloned());
    context.recover(result)?;
    node.children_mut()
        .into_iter()
        .try_for_each(|child| tree(context, child, variables))
}

/// Interpolates a node if it is a string.
pub fn string(context: &mut Context, node: &mut Node, lookup: Lookup) -> Result<()> {
    let Some(template) = node.as_text().map(str::to_owned) else {
        return Ok(());
    };
    let mut expansion = Expansion {
        context,
        node,
        lookup,
        output: String::new(),
    };
    expansion.template(&template, 0)?;
    node.value = expansion.output.into();
    Ok(())
}

struct Expansion<'a, 'options> {
    context: &'a mut Context<'options>,
    node: &'a mut Node,
    lookup: Lookup<'a>,
    output: String,
}

impl Expansion<'_, '_> {
    fn template(&mut self, mut text: &str, depth: usize) -> Result<()> {
        check_depth(depth, "a variable", &self.node.location)?;
        while let Some((literal, rest)) = text.split_once('$') {
            self.output.push_str(literal);
            let (name, after_name) = split_name(rest);

            if let Some(braced) = rest.strip_prefix('{') {
                let end = closing_brace(braced).ok_or_else(|| self.node.error(INVALID))?;
                self.expression(&braced[..end], depth)?;
                text = &braced[end + 1..];
            } else if name.is_empty() {
                self.output.push('$');
                text = rest.strip_prefix('$').unwrap_or(rest);
            } else {
                // In `pa$sword`, the name is a part of a password.
                let is_conventional =
                    !name.contains(char::is_lowercase) && !literal.ends_with(char::is_alphanumeric);
                self.variable(name, is_conventional)?;
                text = after_name;
            }
        }
        self.output.push_str(text);
        Ok(())
    }

    /// Expands what is between the braces.
    fn expression(&mut self, text: &str, depth: usize) -> Result<()> {
        let (name, modifier) = split_name(text);
        if name.is_empty() {
            return Err(self.node.error(INVALID));
        }
        if modifier.is_empty() {
            return self.variable(name, true);
        }

        let after_colon = modifier.strip_prefix(':');
        let value = self
            .value(name)?
            .filter(|value| after_colon.is_none() || !value.is_empty());
        match (after_colon.unwrap_or(modifier).split_at_checked(1), value) {
            (Some(("-" | "?", _)), Some(value)) => self.output.push_str(&value),
            (Some(("-", word)), None) | (Some(("+", word)), Some(_)) => {
                self.template(word, depth + 1)?
            }
            (Some(("+", _)), None) => {}
            (Some(("?", hint)), None) => {
                let message = format!("required variable {name} has no value: {hint}");
                return Err(self.node.error(message.trim_end_matches(": ")));
            }
            _ => return Err(self.node.error(INVALID)),
        }
        Ok(())
    }

    fn variable(&mut self, name: &str, may_show_name: bool) -> Result<()> {
        if let Some(value) = self.value(name)? {
            self.output.push_str(&value);
            return Ok(());
        }
        let message = if may_show_name {
            &format!("variable {name} is not set, and is left empty")
        } else {
            "a `$` begins a variable that is not set, and is left empty; write `$$` for a literal `$`"
        };
        self.context.warnings.insert(self.node.error(message));
        Ok(())
    }

    fn value(&mut self, name: &str) -> Result<Option<String>> {
        let value = (self.lookup)(name);
        self.node.has_variable = true;
        self.context.variables.insert(name.to_owned());
        self.context.charge(
            NODE_BYTES + value.as_ref().map_or(0, String::len),
            &self.node.location,
        )?;
        Ok(value)
    }
}

/// Splits off the variable name that `text` begins with, which may be empty.
fn split_name(text: &str) -> (&str, &str) {
    if text.starts_with(|first: char| first.is_ascii_digit()) {
        return ("", text);
    }
    let end = text.find(|character: char| !character.is_ascii_alphanumeric() && character != '_');
    text.split_at(end.unwrap_or(text.len()))
}

/// Finds the brace that ends an expression: the matching one, or else the last.
fn closing_brace(text: &str) -> Option<usize> {
    let mut open = 1;
    let matching = text.bytes().position(|byte| {
        open += i32::from(byte == b'{') - i32::from(byte == b'}');
        open == 0
    });
    matching.or_else(|| text.rfind('}'))
}
