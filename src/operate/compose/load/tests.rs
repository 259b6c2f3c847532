//! Files in, `config` or errors out.
#![allow(clippy::unwrap_used)]

mod errors;
mod files;
mod properties;
mod syntax;

use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::{Value as Json, json};

use super::*;

/// A project in a temporary directory named `My.App`.
struct Fixture {
    root: PathBuf,
    options: LoadOptions,
}

impl Fixture {
    fn new(files: &[(&str, &str)]) -> Self {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let root = std::env::temp_dir().join(format!(
            "sampan-load-{}-{number}/My.App",
            std::process::id()
        ));
        let options = LoadOptions {
            working_dir: root.clone(),
            ..LoadOptions::default()
        };
        let fixture = Self { root, options };
        for (name, text) in files {
            fixture.write(name, text);
        }
        fixture
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        let path = self.root.join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
    }

    fn export(&mut self, name: &str, value: &str) {
        self.options.environment.insert(name.into(), value.into());
    }

    fn project(&self) -> Project {
        load(&self.options).unwrap().project
    }

    /// What `config` prints for the service `web`, with `/ROOT` for the directory.
    fn web(&self) -> Json {
        let text = load(&self.options).unwrap().config.to_json();
        web_of(&text.replace(self.root.to_str().unwrap(), "/ROOT"))
    }

    fn error(&self) -> String {
        load(&self.options).unwrap_err().to_string()
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        std::fs::remove_dir_all(self.root.parent().unwrap()).unwrap();
    }
}

/// A file of one line with the service `web`.
fn file_with(keys: &str) -> String {
    format!("services: {{web: {{image: app, {keys}}}}}\n")
}

fn web_of(config: &str) -> Json {
    serde_json::from_str::<Json>(config).unwrap()["services"]["web"].take()
}

/// What `config` prints for the service `web` of one file.
fn web(file: &str) -> Json {
    web_of(
        &from_text(file, &[("HOME", "/home/ann")])
            .unwrap()
            .config
            .to_json(),
    )
}

/// The rows of a table whose columns are separated by `=>`.
fn rows<const N: usize>(table: &str) -> impl Iterator<Item = [&str; N]> {
    table.trim().lines().map(|line| {
        Vec::from_iter(line.split("=>").map(str::trim))
            .try_into()
            .unwrap()
    })
}

fn parse_yaml(text: &str) -> Json {
    serde_saphyr::from_str(text).unwrap()
}
