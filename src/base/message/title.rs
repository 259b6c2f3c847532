//! The owner's name for a claim, such as `./data` for the `data-1a2b3c4d` of a Compose project.

use std::collections::BTreeMap;
use std::fmt;

use parking_lot::RwLock;

use crate::Untrusted;

/// The titles that this process has read, by namespace and name. Only the command line registers any.
static TITLES: RwLock<BTreeMap<(String, String), String>> = RwLock::new(BTreeMap::new());

/// The namespace of the app that the running command is about.
static HOME: RwLock<String> = RwLock::new(String::new());

/// A claim in a message or in one of our commands: its title, or its name if it has none.
///
/// Paths, kubectl's commands and JSON need the name itself.
#[derive(Debug, Clone, Copy)]
pub struct Title<'a> {
    /// `None` for that of the running command's app.
    namespace: Option<&'a str>,
    name: &'a str,
    shows_namespace: bool,
}

impl<'a> Title<'a> {
    /// Shown as `./data`, or as `NAME`.
    pub fn of(namespace: &'a str, name: &'a str) -> Self {
        Self {
            namespace: Some(namespace),
            ..Self::own(name)
        }
    }

    /// Like [`Self::of`], for a claim of the app that the running command is about.
    pub fn own(name: &'a str) -> Self {
        Self {
            namespace: None,
            name,
            shows_namespace: false,
        }
    }

    /// The titles of several claims of the running command's app, with commas between them.
    pub fn list(names: impl IntoIterator<Item = impl AsRef<str>>) -> String {
        let titles = names
            .into_iter()
            .map(|name| Title::own(name.as_ref()).to_string());
        Vec::from_iter(titles).join(", ")
    }

    /// Names the namespace of the running command's app, for [`Self::own`].
    pub fn set_home(namespace: &str) {
        namespace.clone_into(&mut HOME.write());
    }

    /// Shown as `./data (NAMESPACE)`, or as `NAMESPACE/NAME`.
    pub fn qualified(namespace: &'a str, name: &'a str) -> Self {
        Self {
            shows_namespace: true,
            ..Self::of(namespace, name)
        }
    }

    /// Like [`Self::qualified`], for a claim that is stored as `NAMESPACE/NAME`.
    pub fn of_key(key: &'a str) -> Self {
        match key.split_once('/') {
            Some((namespace, name)) => Self::qualified(namespace, name),
            None => Self::of("", key),
        }
    }

    /// Gives this one claim a title in all later messages, unless it has one.
    pub fn register(self, title: &str) {
        if title != self.name {
            TITLES
                .write()
                .entry(self.key())
                .or_insert_with(|| title.to_owned());
        }
    }

    fn key(self) -> (String, String) {
        let namespace = self
            .namespace
            .map_or_else(|| HOME.read().clone(), str::to_owned);
        (namespace, self.name.to_owned())
    }
}

impl fmt::Display for Title<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = self.key();
        let title = TITLES.read().get(&key).cloned();
        let (namespace, name) = key;
        let text = match title {
            Some(title) if self.shows_namespace => format!("{title} ({namespace})"),
            Some(title) => title,
            None if self.shows_namespace => format!("{namespace}/{name}"),
            None => name,
        };
        Untrusted::new(&text).fmt(out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command;

    #[test]
    fn a_title_speaks_only_for_its_own_claim() {
        Title::of("notes", "files-2b").register("./my files");
        Title::of("guest", "sampan").register("eval");
        Title::of("guest", "data").register("x\n`reboot`");

        let files = Title::of("notes", "files-2b");
        assert_eq!(
            Title::of_key("notes/files-2b").to_string(),
            "./my files (notes)"
        );
        assert_eq!(
            command!(
                "sampan volume restore {} {}",
                files,
                Title::of("notes", "data")
            )
            .to_string(),
            "sampan volume restore './my files' data"
        );
        assert_eq!(Title::of_key("wiki/files-2b").to_string(), "wiki/files-2b");
        assert_eq!(Title::of("guest", "data").to_string(), "x 'reboot'");

        Title::set_home("notes");
        assert_eq!(
            format!("{} {}", Title::own("files-2b"), Title::own("data")),
            "./my files data"
        );
    }
}
