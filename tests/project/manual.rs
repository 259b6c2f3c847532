//! Every `sampan` command line of the README and `docs/` is one that the executable parses.
//!
//! Each line is parsed with `--help` at its end, as prose often shows half a command. That checks subcommands, flags, the number of
//! positional arguments and the values that have a type. It does not notice that a required argument is missing.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// These pass their arguments, `--help` included, to another program.
const TOOLS: &[&str] = &["kubectl", "ctr", "crictl"];
/// Placeholders that would not parse as they are, with an example of each.
const PLACEHOLDERS: &[(&str, &str)] = &[("COMMAND", "status"), ("TIME", "3h"), ("N", "1")];
/// Its examples include running a server or an agent in the foreground.
const COMMAND_REFERENCE: &str = "docs/reference/commands.md";

/// Where a page shows a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Context {
    /// In a shell block, to be pasted.
    Recipe,
    /// In a sentence or a table, which may name a flag without its value.
    Prose,
}

/// One call of `sampan` on a page.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Call {
    arguments: Vec<String>,
    context: Context,
}

impl Call {
    /// The arguments that make the executable parse this call and print its help.
    fn as_help_request(&self) -> Vec<&str> {
        let mut words: Vec<&str> = self.arguments.iter().map(String::as_str).collect();
        match words[..] {
            [tool, ..] if TOOLS.contains(&tool) => return vec!["help", tool],
            // `install` prints its help without parsing, but takes the options of a role.
            ["install", "server" | "agent", ..] => drop(words.remove(0)),
            ["install", ..] => words[0] = "server",
            // From the service on, all words go to the container.
            ["compose", "exec" | "run", ref rest @ ..] => {
                let flags = rest.iter().take_while(|word| word.starts_with('-')).count();
                words.truncate(2 + flags);
            }
            _ => {}
        }
        // Twice, because a flag such as `--kubelet-arg` would take the first as its value.
        words.extend(["--help", "--help"]);
        words
    }

    fn parse(&self) -> Result<(), String> {
        if self.arguments.iter().any(|word| word == "--") && !TOOLS.contains(&&*self.arguments[0]) {
            return Err(
                "after `--`, the command would run instead of printing its help".to_owned(),
            );
        }
        let words = ["sampan"].into_iter().chain(self.as_help_request());
        let message = match sampan_cli::parse(&Vec::from_iter(words.map(OsString::from))) {
            Err(error) if error.use_stderr() => error.to_string(),
            _ => return Ok(()),
        };
        let error = message.lines().next().unwrap_or_default();

        let last_word = self.arguments.last().unwrap();
        let only_names_a_flag = self.context == Context::Prose
            && error.contains(&format!("a value is required for '{last_word} "));
        if only_names_a_flag {
            Ok(())
        } else {
            Err(error.to_owned())
        }
    }

    /// Whether pasting this would start a second process beside the installed service.
    fn competes_with_the_service(&self) -> bool {
        let has = |flag: &str| self.arguments.iter().any(|word| word == flag);
        let is_a_role = matches!(&*self.arguments[0], "server" | "agent");
        let exits = has("--dry-run") || has("--check") || has("--cluster-reset");
        self.context == Context::Recipe && is_a_role && !exits && !has("--data-dir")
    }
}

/// The calls in a page's shell blocks and code spans, with their line numbers.
fn calls(page: &str) -> Vec<(usize, Call)> {
    let mut found = Vec::new();
    let mut block_language = None;
    // A command or a code span may continue on the next line.
    let mut text = String::new();
    for (index, line) in page.lines().map(str::trim).enumerate() {
        if let Some(language) = line.strip_prefix("```") {
            block_language = block_language.xor(Some(language));
            text.clear();
            continue;
        }
        text.push_str(line.trim_end_matches('\\'));
        text.push(' ');

        let (context, snippets) = match block_language {
            Some(_) if line.ends_with('\\') => continue,
            Some("sh") => (Context::Recipe, vec![text.as_str()]),
            Some("console") => (Context::Recipe, Vec::from_iter(text.strip_prefix("$ "))),
            Some(_) => (Context::Recipe, Vec::new()),
            None if text.matches('`').count() % 2 == 1 && !line.is_empty() => continue,
            None => (Context::Prose, text.split('`').skip(1).step_by(2).collect()),
        };
        let commands = snippets.into_iter().flat_map(shell_commands);
        for arguments in commands.filter_map(|words| sampan_arguments(&words)) {
            found.push((index + 1, Call { arguments, context }));
        }
        text.clear();
    }
    found
}

/// Splits a shell line into commands, and those into unquoted words. Comments and redirections are dropped.
fn shell_commands(line: &str) -> Vec<Vec<String>> {
    let mut commands = vec![Vec::new()];
    let mut word = String::new();
    let mut quote = None;
    for character in line.chars().chain([' ']) {
        match (quote, character) {
            (Some(open), _) if character == open => quote = None,
            (None, '\'' | '"') => quote = Some(character),
            (None, '#') if word.is_empty() => break,
            (None, ' ' | ';' | '(' | ')') => {
                let word = std::mem::take(&mut word);
                // A table escapes the pipe.
                let is_operator = matches!(&*word, "|" | "\\|" | "&&" | "||" | ">" | ">>");
                if !is_operator && !word.is_empty() && !word.starts_with('>') {
                    commands.last_mut().unwrap().push(word);
                }
                if is_operator || character != ' ' {
                    commands.push(Vec::new());
                }
            }
            _ => word.push(character),
        }
    }
    commands
}

/// The arguments of a command, if it calls `sampan` with any.
fn sampan_arguments(words: &[String]) -> Option<Vec<String>> {
    let is_prefix = |word: &&String| *word == "sudo" || word.contains('=');
    let mut words = words.iter().skip_while(is_prefix);
    let program = words.next()?;
    let arguments: Vec<String> = words.filter_map(|word| spell_out(word)).collect();
    let is_sampan = program == "sampan" || program.ends_with("/sampan");
    (is_sampan && !arguments.is_empty()).then_some(arguments)
}

/// Turns a word of a synopsis, such as `[server|agent]`, into one that could be typed.
fn spell_out(word: &str) -> Option<String> {
    let word = word.trim_end_matches("...").trim_matches(['[', ']']);
    let word = word.split('|').next()?;
    if matches!(word, "OPTIONS" | "…") {
        return None;
    }
    let placeholder = PLACEHOLDERS.iter().find(|(name, _)| *name == word);
    let word = placeholder.map_or(word, |(_, example)| example);
    Some(word.to_owned())
}

pub(crate) fn pages_below(directory: &Path) -> Vec<PathBuf> {
    let mut pages = Vec::new();
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            pages.extend(pages_below(&path));
        } else if path.extension().is_some_and(|extension| extension == "md") {
            pages.push(path);
        }
    }
    pages
}

/// Each distinct call of the manual, with the places that show it as `PAGE:LINE`.
fn calls_of_the_manual() -> BTreeMap<Call, Vec<String>> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut pages = pages_below(&root.join("docs"));
    pages.push(root.join("README.md"));

    let mut places: BTreeMap<Call, Vec<String>> = BTreeMap::new();
    for page in pages {
        let name = page.strip_prefix(root).unwrap().display();
        for (line, call) in calls(&std::fs::read_to_string(&page).unwrap()) {
            let place = format!("{name}:{line}");
            places.entry(call).or_default().push(place);
        }
    }
    places
}

#[test]
fn every_command_line_parses() {
    let calls = calls_of_the_manual();
    println!("manual: {} distinct command lines", calls.len());
    assert!(calls.len() > 200, "most command lines were not found");

    let mut failures = Vec::new();
    for (call, places) in &calls {
        if let Err(error) = call.parse() {
            let line = call.arguments.join(" ");
            failures.push(format!("{}: sampan {line}: {error}", places.join(", ")));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn no_recipe_starts_a_second_process() {
    let places: Vec<String> = calls_of_the_manual()
        .into_iter()
        .filter(|(call, _)| call.competes_with_the_service())
        .flat_map(|(_, places)| places)
        .filter(|place| !place.starts_with(COMMAND_REFERENCE))
        .collect();
    assert!(places.is_empty(), "use `sudo sampan install`: {places:?}");
}

#[test]
fn a_wrong_command_line_is_noticed_wherever_it_stands() {
    for page in [
        "Run `sampan stauts`.",
        "Run `sudo sampan volume\nlist --wrong` again.",
        "| `sudo ./sampan backup [--wrong FILE]` |",
        "Run `sampan status extra`.",
        "Run `sampan why -o wrong`.",
        "Run `sampan compose exec --wrong db sh`.",
        "```sh\nsudo sampan install --wrong=1\n```",
        "```sh\nsudo sampan install agent --cluster-init\n```",
        "```sh\nsudo A=1 sampan install server --debug \\\n  --wrong\n```",
        "   ```sh\n   docker save app | sudo sampan image import --wrong -\n   ```",
        "```sh\nsampan restore --from\n```",
        "```console\n$ sampan volume restore a --at '2026-07-01 14:00' --wrong >file\noutput\n```",
    ] {
        let [(_, call)] = &calls(page)[..] else {
            panic!("not exactly one call in {page:?}");
        };
        assert!(call.parse().is_err(), "{page:?}");
    }

    let second_process = &calls("```sh\nsampan server --debug\n```")[0].1;
    assert!(second_process.competes_with_the_service());
}
