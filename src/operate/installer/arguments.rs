//! The service's command line, stored one word per line so that the next run can start from it.

use std::fmt;
use std::path::Path;

use sampan_config::Role;
use sampan_util::disk;

pub const ARGUMENTS_FILE: &str = "/etc/sampan/arguments";
/// What the installer last wrote there. It tells a file that was cut off after a line from one with fewer options.
pub const ARGUMENTS_COPY: &str = "/etc/sampan/arguments.copy";

/// One option. A switch has no value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Flag {
    pub name: String,
    pub value: Option<String>,
}

impl Flag {
    pub fn new(name: &str, value: Option<&str>) -> Self {
        Self {
            name: name.to_owned(),
            value: value.map(str::to_owned),
        }
    }

    /// Options such as `--kubelet-arg` hold arguments of a component, which are replaced one by one.
    pub(crate) fn component_argument(&self) -> Option<&str> {
        let value = self.value.as_deref().filter(|_| self.is_for_component())?;
        value.trim_start_matches('-').split('=').next()
    }

    fn is_for_component(&self) -> bool {
        self.name.ends_with("-arg")
    }
}

impl fmt::Display for Flag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.value {
            Some(value) => write!(f, "--{}={value}", self.name),
            None => write!(f, "--{}", self.name),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Arguments {
    pub role: Role,
    pub flags: Vec<Flag>,
}

pub fn role_name(role: Role) -> &'static str {
    match role {
        Role::Agent => "agent",
        Role::Server | Role::Both => "server",
    }
}

pub fn parse_role(word: &str) -> Option<Role> {
    [Role::Server, Role::Agent]
        .into_iter()
        .find(|role| role_name(*role) == word)
}

impl Arguments {
    /// The stored arguments. Those of a file that is empty or cut off are unknown, and an installation would drop them.
    pub fn read() -> Result<Option<Self>, disk::Error> {
        let Some(text) = disk::read_text(Path::new(ARGUMENTS_FILE))? else {
            return Ok(None);
        };
        // Releases up to 0.4.0 wrote no copy.
        let copy = disk::read(Path::new(ARGUMENTS_COPY)).ok().flatten();
        Self::parse_whole(&text, &copy.unwrap_or_default()).map(Some)
    }

    fn parse_whole(text: &str, copy: &[u8]) -> Result<Self, disk::Error> {
        if copy.trim_ascii_end().len() > text.len() && copy.starts_with(text.as_bytes()) {
            let reason = format!(
                "it is cut off. Copy {ARGUMENTS_COPY} over it, or remove that if you shortened the file yourself"
            );
            return Err(disk::Error::damaged(Path::new(ARGUMENTS_FILE), reason));
        }
        // Beside a copy that it is not the beginning of, the file was edited, and may lack its last line break.
        let is_whole = (text.ends_with('\n') || !copy.is_empty()) && !text.contains('\0');
        Self::parse(text).filter(|_| is_whole).ok_or_else(|| {
            disk::Error::damaged(
                Path::new(ARGUMENTS_FILE),
                "expected the role and then one option per line, each with its line break. Repair it, or move it aside and give \
                 `sampan install` all options again",
            )
        })
    }

    /// Does not consult the option table, so that an option which is no longer valid can still be removed with
    /// `--NAME=`. A value may be on the line after its option. `None` if the first line is not a role.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut lines = text.lines().filter(|line| !line.is_empty());
        let role = parse_role(lines.next()?.trim())?;
        let mut flags: Vec<Flag> = Vec::new();
        for line in lines {
            let open = flags.last_mut().filter(|flag| flag.value.is_none());
            match open {
                Some(flag) if flag.is_for_component() || !line.starts_with("--") => {
                    flag.value = Some(line.to_owned());
                }
                _ => {
                    let option = line.trim_start_matches('-');
                    flags.push(match option.split_once('=') {
                        Some((name, value)) => Flag::new(name, Some(value)),
                        None => Flag::new(option, None),
                    });
                }
            }
        }
        Some(Self { role, flags })
    }

    /// The role, then the options.
    pub fn words(&self) -> Vec<String> {
        let flags = self.flags.iter().map(Flag::to_string);
        let role = role_name(self.role).to_owned();
        std::iter::once(role).chain(flags).collect()
    }

    pub(crate) fn render(&self) -> String {
        self.words().join("\n") + "\n"
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn values_on_their_own_line_are_joined() {
        let text = "agent\r\n--tls-san\r\na b\r\n--debug\r\n--kubelet-arg\r\n--max-pods=3\r\n--node-label=x=y\r\n";
        let arguments = Arguments::parse(text).unwrap();
        let rendered = arguments.render();
        assert_eq!(
            rendered,
            "agent\n--tls-san=a b\n--debug\n--kubelet-arg=--max-pods=3\n--node-label=x=y\n"
        );
        assert_eq!(Arguments::parse(&rendered), Some(arguments));
    }

    #[test]
    fn a_file_without_a_role_is_not_guessed_at() {
        assert_eq!(Arguments::parse(""), None);
        assert_eq!(Arguments::parse("--server=https://a\n"), None);
    }

    #[test]
    fn a_file_that_is_empty_or_cut_off_is_named() {
        for text in [
            "",
            "\n",
            "serv",
            "server\n--data-dir=/var/l",
            "server\n\0\0\n",
        ] {
            let error = Arguments::parse_whole(text, b"").unwrap_err().to_string();
            assert!(error.contains(ARGUMENTS_FILE), "{error}");
        }

        let copy = b"server\n--debug\n--disable-agent\n";
        assert!(Arguments::parse_whole("server\n--debug\n", copy).is_err());
        for edited in [
            "server\n--disable-agent\n",
            "server\n--disable-agent",
            "server\r\n--debug\r\n",
        ] {
            assert_eq!(Arguments::parse_whole(edited, copy).unwrap().flags.len(), 1);
        }
    }
}
