//! Splits a command into arguments. Compose's rules are not the shell's: a backslash escapes any character between
//! double quotes, `\n` and `\t` are control characters, and an operator ends the command.

/// A split command.
#[derive(Default)]
pub struct Words {
    pub arguments: Vec<String>,
    /// The unquoted shell operator at which the rest was dropped.
    pub cut_at: Option<char>,
}

/// Returns `None` for an unclosed quote or a stray parenthesis.
pub fn split(command: &str) -> Option<Words> {
    let mut words = Words::default();
    let mut word: Option<String> = None;
    let mut closer = None;
    let mut characters = command.chars();

    while let Some(character) = characters.next() {
        match (closer, character) {
            (_, '\\') if closer != Some('\'') => {
                word.get_or_insert_default().push(match characters.next()? {
                    'n' => '\n',
                    't' => '\t',
                    other => other,
                })
            }
            (Some('\'' | '"'), _) if closer == Some(character) => closer = None,
            // A substitution is not run, and stays in one word with its delimiters.
            (Some(_), _) => {
                closer.take_if(|closer| *closer == character);
                word.get_or_insert_default().push(character);
            }
            (None, ' ' | '\t' | '\r' | '\n') => words.arguments.extend(word.take()),
            (None, '\'' | '"') => {
                closer = Some(character);
                word.get_or_insert_default();
            }
            (None, '`') => {
                closer = Some('`');
                word.get_or_insert_default().push('`');
            }
            (None, '(') => {
                closer = Some(')');
                word.as_mut().filter(|word| word.ends_with('$'))?.push('(');
            }
            (None, ')') => return None,
            (None, ';' | '&' | '|' | '<' | '>') => {
                // The descriptor in `2>` is a part of the operator.
                word.take_if(|word| character == '>' && word.parse::<u64>().is_ok());
                words.cut_at = Some(character);
                break;
            }
            (None, _) => word.get_or_insert_default().push(character),
        }
    }
    words.arguments.extend(word);
    closer.is_none().then_some(words)
}
