//! Keeps a service's environment, and the passwords in its commands, in a Secret.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine};
use sampan_yaml::redact;
use serde_json::{Value, json};

use super::context::NamedService;
use super::names;

/// The API's limit for the values of one Secret.
const MAX_SECRET_BYTES: usize = 1 << 20;

/// The variables of a container.
pub(super) struct Environment<'a> {
    service: NamedService<'a>,
    variables: BTreeMap<String, String>,
}

impl<'a> Environment<'a> {
    pub fn new(service: NamedService<'a>) -> Self {
        let mut variables = BTreeMap::new();
        for (name, value) in &service.environment {
            let Some(value) = value else { continue };
            let is_printable = name
                .bytes()
                .all(|byte| matches!(byte, b' '..=b'~') && byte != b'=');
            if name.is_empty() || !is_printable || value.contains('\0') {
                service.refuse(
                    &["environment"],
                    "a name must be printable ASCII, and a value must have no NUL",
                );
            }
            variables.insert(name.clone(), value.clone());
        }
        Self { service, variables }
    }

    /// Returns the words of `key` for `command` or `args`, in which the kubelet expands `$(NAME)`.
    pub fn arguments(&mut self, key: &str, words: &[String]) -> Vec<String> {
        let mut variables = self.hide(&[key], words);
        // Unlike in a probe or hook, a hidden word needs no shell here, so a doubt is enough.
        for (index, word) in words.iter().enumerate() {
            let previous = index.checked_sub(1).map_or("", |index| &words[index]);
            if variables[index].is_none() && may_be_password(previous, word) {
                variables[index] = Some(self.add(&[key], index, word));
            }
        }
        let convert = |(word, variable): (&String, Option<String>)| match variable {
            Some(name) => format!("$({name})"),
            None => escape(word),
        };
        words.iter().zip(variables).map(convert).collect()
    }

    /// Moves each word of `key` that may hold a password into a variable, and returns that variable's name.
    pub fn hide(&mut self, key: &[&str], words: &[String]) -> Vec<Option<String>> {
        let service = self.service;
        let has_variable =
            |index: usize| service.has_variable(&[key, &[&index.to_string()]].concat());
        let was_split = service.has_variable(key) && !(0..words.len()).any(has_variable);
        let credentials = service
            .environment
            .iter()
            .filter(|(name, _)| redact::is_sensitive(name));
        let passwords = Vec::from_iter(
            credentials
                .filter_map(|(_, value)| value.as_deref())
                .filter(|value| value.len() > 3),
        );

        let mut names = Vec::new();
        let mut previous = "";
        for (index, word) in words.iter().enumerate() {
            let is_secret = ((was_split || has_variable(index)) && !is_local_url(word))
                || (is_bare_option(previous) && redact::is_sensitive(previous))
                || (word.contains(['=', ' ']) && redact::is_sensitive(word))
                || (word.contains('@') && redact::urls(word) != *word)
                || passwords.iter().any(|password| word.contains(password));
            let is_keyword = index == 0 && ["CMD", "CMD-SHELL"].contains(&word.as_str());
            names.push((is_secret && !is_keyword).then(|| self.add(key, index, word)));
            previous = word;
        }
        names
    }

    fn add(&mut self, key: &[&str], index: usize, word: &str) -> String {
        let mut name = format!("COMPOSE_{}_{index}", key.join("_").to_ascii_uppercase());
        while self.variables.contains_key(&name) {
            name.push('_');
        }
        self.variables.insert(name.clone(), word.to_owned());
        name
    }

    /// Makes the container read its variables from the Secret `name`, and returns the data of that.
    pub fn attach(self, name: &str, container: &mut Value) -> BTreeMap<String, Vec<u8>> {
        let variables = self.variables.keys();
        if variables
            .clone()
            .any(|variable| key_for(variable) != *variable)
        {
            let source =
                |variable| json!({"secretKeyRef": {"name": name, "key": key_for(variable)}});
            container["env"] = variables
                .map(|variable| json!({"name": variable, "valueFrom": source(variable)}))
                .collect();
        } else if !self.variables.is_empty() {
            container["envFrom"] = json!([{"secretRef": {"name": name}}]);
        }
        self.variables
            .into_iter()
            .map(|(name, value)| (key_for(&name), value.into_bytes()))
            .collect()
    }
}

/// Adds the data to the head of a Secret. It is not `stringData`, from which an apply would never remove a key.
pub(super) fn secret(
    service: NamedService,
    mut object: Value,
    data: &BTreeMap<String, Vec<u8>>,
) -> Value {
    if data.values().map(Vec::len).sum::<usize>() > MAX_SECRET_BYTES {
        service.refuse(
            &[],
            "its environment or one of its files exceeds the 1 MiB of a Secret",
        );
    }
    object["data"] = data
        .iter()
        .map(|(key, bytes)| (key.clone(), BASE64_STANDARD.encode(bytes)))
        .collect();
    object
}

/// Returns `name` if a Secret may have that key, and else a likeness of it.
pub(super) fn key_for(name: &str) -> String {
    let is_legal = name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
    if is_legal && (1..=253).contains(&name.len()) && name != "." && !name.starts_with("..") {
        name.to_owned()
    } else {
        names::hashed(name, name)
    }
}

/// Protects a word from the kubelet's expansion, which changes only `$$` and `$(`.
pub(super) fn escape(word: &str) -> String {
    if word.contains("$$") || word.contains("$(") {
        word.replace('$', "$$")
    } else {
        word.to_owned()
    }
}

/// Returns a shell command for the words, of which the hidden ones come from their variables.
pub(super) fn shell_command(words: &[String], variables: &[Option<String>]) -> String {
    let quote = |(word, variable): (&String, &Option<String>)| match variable {
        Some(name) => format!("\"${name}\""),
        None => format!("'{}'", word.replace('\'', r"'\''")),
    };
    Vec::from_iter(words.iter().zip(variables).map(quote)).join(" ")
}

/// Whether a word of a command may be a password, or a script with one, although nothing calls it so.
fn may_be_password(previous: &str, word: &str) -> bool {
    let parts = Vec::from_iter([previous].into_iter().chain(word.split_whitespace()));
    parts.windows(2).any(|pair| {
        let (name, value) = match pair[1].split_once('=') {
            Some(assignment) if !takes_password(pair[0]) => assignment,
            _ => (pair[0], pair[1]),
        };
        let is_port = name == "-p" && value.parse::<u16>().is_ok();
        let is_attached = ["-p", "-P"].iter().any(|option| {
            value
                .strip_prefix(option)
                .is_some_and(|rest| rest.len() > 3)
        });
        let is_plain = is_port || value.starts_with("--");
        let is_in_query = pair[1].contains("://") && pair[1].contains('?');
        !is_plain && (takes_password(name) || is_attached || is_in_query || is_login(value))
    })
}

/// Whether this option or setting may be followed by a password.
fn takes_password(name: &str) -> bool {
    const WORDS: [&str; 6] = ["auth", "dsn", "key", "login", "psk", "pw"];
    let lower = name.to_ascii_lowercase();
    let is_name = !name.contains(['=', '/', ' ']);
    ["-a", "-k", "-p", "-w"].contains(&lower.as_str())
        || (is_name
            && (redact::is_sensitive(name) || WORDS.iter().any(|word| lower.contains(word))))
}

/// Whether this is like `user:password` or `user;password`, and no address, path or URL.
fn is_login(word: &str) -> bool {
    word.split_once([':', ';', '%'])
        .is_some_and(|(user, rest)| {
            let is_user = user.starts_with(char::is_alphabetic) && !rest.is_empty();
            is_user && rest.parse::<u16>().is_err() && !rest.starts_with('/')
        })
}

fn is_bare_option(word: &str) -> bool {
    word.starts_with('-') && !word.contains('=')
}

/// Whether this is like `http://localhost:8080/health`, where a variable has given the port.
fn is_local_url(word: &str) -> bool {
    let rest = word
        .strip_prefix("http://localhost:")
        .or(word.strip_prefix("http://127.0.0.1:"));
    let path =
        rest.map(|rest| rest.trim_start_matches(|character: char| character.is_ascii_digit()));
    path.is_some_and(|path| ["", "/", "/health", "/healthz", "/ping"].contains(&path))
}
