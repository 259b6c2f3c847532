//! The variables that describe the user. Under sudo they describe root, which is not whom a Compose file means.

use std::path::Path;

use super::paths::{ROOT_HOME, owner_home, passwd_field};
use crate::model::StringMap;

const ROOT: &str = "root";
const NAMES: [&str; 3] = ["LOGNAME", "USER", "USERNAME"];
const OTHERS: [&str; 4] = ["HOME", "MAIL", "SHELL", "XDG_RUNTIME_DIR"];
const SHELL_FIELD: usize = 6;

/// Whom the variables describe when root runs a command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum User {
    /// The one who called sudo.
    #[default]
    AtKeyboard,
    /// The one who first started the project, by the values that [`describing`] had then.
    Recorded(StringMap),
    /// Root, apart from `HOME`, as for every project that 0.6.0 or an older release has started.
    Root,
}

/// Returns the environment with the user's variables in place of root's. A value that is not root's was set on purpose, and stays.
pub(super) fn environment(process: &StringMap, user: &User) -> StringMap {
    let mut variables = process.clone();
    let mut set = |name: &str, value: Option<String>| match value {
        Some(value) => variables.insert(name.to_owned(), value),
        None => variables.remove(name),
    };
    set("HOME", owner_home(process));

    let is_root = is_roots(process, "USER") || process.contains_key("SUDO_USER");
    let names = NAMES.into_iter().chain(OTHERS);
    for name in names.filter(|name| is_root && is_roots(process, name)) {
        match user {
            User::Recorded(values) => set(name, values.get(name).cloned()),
            User::AtKeyboard => of_caller(process, name).and_then(|value| set(name, Some(value))),
            User::Root => None,
        };
    }
    variables
}

/// The user's variables as a new project gets them, for [`User::Recorded`].
pub fn describing(process: &StringMap) -> StringMap {
    let mut variables = environment(process, &User::AtKeyboard);
    variables.retain(|name, _| is_about_user(name));
    variables
}

pub(super) fn is_about_user(name: &str) -> bool {
    NAMES.contains(&name) || OTHERS.contains(&name)
}

/// Whether a variable is unset, or has the value that root gets.
fn is_roots(process: &StringMap, name: &str) -> bool {
    process.get(name).is_none_or(|value| match name {
        "HOME" => value == ROOT_HOME,
        "MAIL" => Path::new(value).ends_with(ROOT),
        "SHELL" => passwd_field(ROOT, SHELL_FIELD).as_ref() == Some(value),
        "XDG_RUNTIME_DIR" => value == "/run/user/0",
        _ => value == ROOT,
    })
}

/// The value that the caller of sudo has, if that is known.
fn of_caller(process: &StringMap, name: &str) -> Option<String> {
    let caller = process.get("SUDO_USER")?;
    if name == "XDG_RUNTIME_DIR" {
        let directory = format!("/run/user/{}", process.get("SUDO_UID")?);
        return Path::new(&directory).is_dir().then_some(directory);
    }

    // What sudo has not set is left to `.env`.
    let own = process.get(name)?;
    match name {
        "HOME" => None,
        "MAIL" => Some(format!("{}{caller}", own.strip_suffix(ROOT)?)),
        "SHELL" => passwd_field(caller, SHELL_FIELD),
        _ => Some(caller.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SUDO: &str =
        "HOME=/root USER=root LOGNAME=root MAIL=/var/mail/root SUDO_USER=ann SUDO_HOME=/home/ann";

    fn variables(text: &str) -> StringMap {
        let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
        pairs
            .map(|(name, value)| (name.into(), value.into()))
            .collect()
    }

    fn seen(process: &str, user: &User) -> String {
        let found = environment(&variables(process), user);
        let values = ["USER", "LOGNAME", "HOME", "MAIL", "USERNAME"]
            .map(|name| found.get(name).map_or("-", String::as_str));
        values.join(" ")
    }

    #[test]
    fn a_new_project_gets_the_one_at_the_keyboard() {
        for (process, expected) in [
            (SUDO, "ann ann /home/ann /var/mail/ann -"),
            (
                &format!("{SUDO} USER=app"),
                "app ann /home/ann /var/mail/ann -",
            ),
            ("HOME=/root USER=root", "root - /root - -"),
            ("HOME=/home/bob USER=bob", "bob - /home/bob - -"),
        ] {
            assert_eq!(seen(process, &User::AtKeyboard), expected, "{process}");
        }
    }

    #[test]
    fn a_deployed_project_keeps_its_user() {
        let older = "root root /home/ann /var/mail/root -";
        assert_eq!(seen(SUDO, &User::Root), older);

        let ann = User::Recorded(describing(&variables(SUDO)));
        for process in [SUDO, &SUDO.replace("ann", "bob"), "HOME=/root"] {
            assert_eq!(seen(process, &ann), "ann ann /home/ann /var/mail/ann -");
        }
        assert_eq!(seen("HOME=/h USER=bob", &ann), "bob - /h - -");

        let root = User::Recorded(describing(&variables("HOME=/root USER=root")));
        assert_eq!(seen(SUDO, &root), "root - /root - -");
    }
}
