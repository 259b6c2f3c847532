//! Splits a command into words as a shell would, without running it.

#[derive(Debug, PartialEq, Eq)]
pub enum Flaw {
    OpenQuote,
    /// `$(…)` or a backquote outside single quotes.
    Substitution,
}

/// The words before any comment. Operators separate words, and the escapes of `$'…'` stay as they are.
pub fn words(line: &str) -> Result<Vec<String>, Flaw> {
    let (mut words, mut word) = (Vec::new(), String::new());
    // The opening quote; `$` for `$'`.
    let mut quote = None;
    let mut characters = line.chars().peekable();
    while let Some(character) = characters.next() {
        match (quote, character) {
            (Some('\'' | '$'), '\'') | (Some('"'), '"') => quote = None,
            (None | Some('"' | '$'), '\\') => word.extend(characters.next()),
            (None | Some('"'), '`') => return Err(Flaw::Substitution),
            (None | Some('"'), '$') if characters.peek() == Some(&'(') => {
                return Err(Flaw::Substitution);
            }
            (None, '$') if characters.next_if_eq(&'\'').is_some() => quote = Some('$'),
            (None, '\'' | '"') => quote = Some(character),
            (None, '#') if word.is_empty() => break,
            (None, _) if " \t\n;&|<>()".contains(character) => {
                words.push(std::mem::take(&mut word))
            }
            _ => word.push(character),
        }
    }
    words.push(word);
    words.retain(|word| !word.is_empty());
    quote.map_or(Ok(words), |_| Err(Flaw::OpenQuote))
}
