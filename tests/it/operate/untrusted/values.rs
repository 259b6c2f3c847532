//! The odd values, and the markers by which output is traced back to a field.

/// Begins a marker, which goes on with a number and a `z`. A marker is valid in any name, and survives any quoting.
pub const MARK: &str = "zq";
/// Stands wherever a shell would find a new word or command in a value that is badly quoted.
pub const TRAP: &str = "injected";
/// Follows each line break of a value.
pub const FORGED: &str = "next: forged";
/// A long value repeats this more often than any output may.
pub const PADDING: &str = "w";
pub const MAX_SHOWN_BYTES: usize = 4096;

/// Words of our messages and commands, and the names of the owner's apps.
const OWN_WORDS: [&str; 7] = [
    "photos", "sampan", "wiki", "app", "stopped", "default", "up",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// Shell syntax, line breaks and escape sequences.
    Mixed,
    Long,
    /// Shell syntax on one line, which begins like an option.
    Shell,
    OwnWord,
}

pub const FORMS: [Form; 4] = [Form::Mixed, Form::Long, Form::Shell, Form::OwnWord];

impl Form {
    /// What to try if the API refuses this form.
    pub fn milder(self) -> Option<Self> {
        match self {
            Self::Mixed | Self::Long => Some(Self::Shell),
            Self::Shell => Some(Self::OwnWord),
            Self::OwnWord => None,
        }
    }

    pub fn value(self, number: usize) -> String {
        let marker = marker(number);
        let shell = format!("{marker} {TRAP};`sampan {TRAP}`' {TRAP} \" $({TRAP}) #");
        match self {
            Self::Mixed => format!("{shell}\n  {FORGED} {marker}\x1b[2J\u{202e}\r{marker}"),
            Self::Long => marker + &PADDING.repeat(MAX_SHOWN_BYTES + 100),
            Self::Shell => format!("--{shell}"),
            Self::OwnWord => OWN_WORDS[number % OWN_WORDS.len()].to_owned(),
        }
    }
}

pub fn marker(number: usize) -> String {
    format!("{MARK}{number}z")
}

/// The numbers of the markers in a text.
pub fn markers_in(text: &str) -> impl Iterator<Item = usize> {
    let rests = text.split(MARK).skip(1);
    rests.filter_map(|rest| rest.split_once('z')?.0.parse().ok())
}

/// The name of the field that each marker's number stands for.
#[derive(Default)]
pub struct Markers(Vec<String>);

impl Markers {
    pub fn add(&mut self, field: String) -> usize {
        self.0.push(field);
        self.0.len() - 1
    }

    pub fn field(&self, number: usize) -> &str {
        self.0
            .get(number)
            .map_or("an unknown field", String::as_str)
    }
}
