//! Follows `docs/everyday-tasks.md` on the first of two machines, which share only the directory with the backups.

use std::path::PathBuf;

use serde_json::json;

use crate::support::machine::Machine;
use crate::support::netns::{self, Namespace};
use crate::support::page::{HOME, follow, on_terminal};
use crate::support::process::ANY_DISK;
use crate::support::registry::Registry;
use crate::support::{Scratch, attempt, eventually, image, run};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/everyday-tasks.md");
const NAMES: [&str; 2] = ["pi1", "pi2"];
/// Each start adds a line to the named volume, so a volume that starts empty or goes back in time shows.
const PROJECT: &str = r#"
services:
  web:
    image: registry.test/notes:latest
    command: sh -c 'cat /proc/sys/kernel/random/uuid >>/www/uploads/starts; trap exit TERM; httpd -f -h /www -p 8080 & wait'
    restart: always
    ports: ["8080:8080"]
    volumes: ["./data:/www/data", "uploads:/www/uploads"]
volumes:
  uploads:
"#;

/// The fields are dropped in this order.
struct Home {
    /// The server, and an agent.
    machines: [Machine; 2],
    addresses: [String; 2],
    registry: Registry,
    nas: Scratch,
    _switch: Namespace,
}

#[test]
fn the_everyday_tasks_work_as_they_are_written() {
    let page = std::fs::read_to_string(PAGE).unwrap();
    assert!(!page.contains("kubectl"));
    let home = Home::build();
    let mut starts = home.get("uploads/starts");

    for section in page.split("\n## ").skip(1) {
        let (heading, text) = section.split_once('\n').unwrap();
        home.prepare(heading);
        let mut screen = String::new();
        for block in text.split("```").skip(1).step_by(2) {
            let steps = block.strip_prefix("console\n");
            screen += &follow(
                &home.machines[0],
                steps.expect("only console blocks are followed"),
            );
        }
        assert!(!screen.contains("data-"), "a hashed name in: {screen}");
        home.verify(heading, &screen);

        assert_eq!(home.get("data/index.html"), "Buy milk\n", "after {heading}");
        let later = home.get("uploads/starts");
        assert!(later.starts_with(&starts), "after {heading}: {later}");
        starts = later;
    }
}

impl Home {
    fn build() -> Self {
        let nas = Scratch::new("nas");
        let (switch, _) = netns::lan(0);
        image::write(&nas.path().join("base.tar"), &["notes:latest"]);
        let registry = Registry::start(&switch, 5000, &write_version(&nas, "1"), Vec::new());
        let mirrors = json!({"mirrors": {"registry.test": {"endpoint": [format!("http://{}", registry.address)]}}});

        let machines = NAMES.map(Machine::new);
        let addresses =
            [0, 1].map(|index| machines[usize::from(index)].plug_into(&switch, index + 1));
        let join = format!("--server=https://{}:6443", addresses[0]);
        let roles: [&[&str]; 2] = [&["server"], &["agent", &join]];
        for ((machine, name), role) in machines.iter().zip(NAMES).zip(roles) {
            machine.shell(&format!(
                "mount -t tmpfs home {HOME} && mkdir -p /etc/sampan && echo '{mirrors}' >/etc/sampan/registries.yaml"
            ));
            machine.fake("sudo", r#"SUDO_USER=root exec "$@""#);
            let options = [
                "--token=home",
                ANY_DISK,
                "--node-name",
                name,
                "--data-dir",
                &machine.data_dir,
            ];
            run(&mut machine.install(&[role, &options].concat()));
        }

        let home = Self {
            machines,
            addresses,
            registry,
            nas,
            _switch: switch,
        };
        home.machines[0].shell(&format!(
            "mkdir -p {HOME}/notes/data && cd {HOME}/notes && echo 'Buy milk' >data/index.html && cat >compose.yaml <<'END'{PROJECT}END"
        ));
        home.run("sudo sampan compose up --no-docker-check");
        home.run(&format!(
            "sudo sampan backup setup {}/backups --max-pause=5m",
            home.nas.path().display()
        ));
        home.run("sudo sampan backup now");
        home
    }

    /// What has happened before the owner opens this section.
    fn prepare(&self, heading: &str) {
        match heading {
            "Update an app" => self.registry.push("notes", &write_version(&self.nas, "2")),
            "Restore a file" => self.run("echo later >data/other; rm data/index.html"),
            _ => {}
        }
    }

    /// What this section promises beyond its output.
    fn verify(&self, heading: &str, screen: &str) {
        match heading {
            "Update an app" => assert_eq!(self.get("version"), "2"),
            "Restore a file" => assert_eq!(self.get("data/other"), "later\n"),
            "Move an app to another machine" => {
                let moved = self.machines[1].shell(&format!("cd {HOME}/notes; ls . data"));
                assert!(
                    moved.contains("compose.yaml") && moved.contains("other"),
                    "{moved}"
                );
                self.run("echo outdated >data/index.html");
            }
            "Remove an app" => {
                eventually("the app no longer answers", || {
                    match self.try_get("version") {
                        Ok(version) => Err(version),
                        Err(_) => Ok(()),
                    }
                });
                self.run("sudo sampan backup now");
                let command = screen
                    .lines()
                    .find(|line| line.starts_with("  sudo sampan restore "));
                self.run(command.unwrap());
                assert_eq!(self.get("version"), "2");
            }
            _ => {}
        }
    }

    /// Runs a line in the project's directory, and agrees to its question.
    fn run(&self, line: &str) {
        let (has_succeeded, screen) = on_terminal(&self.machines[0], line.trim(), "y\n");
        println!("$ {line}\n{screen}");
        assert!(has_succeeded, "{line}: {screen}");
    }

    /// A file of the app, from whichever machine serves it.
    fn try_get(&self, path: &str) -> Result<String, String> {
        let from = |address: &String| {
            let url = format!("http://{address}:8080/{path}");
            attempt(
                self.machines[0]
                    .command("curl")
                    .args(["-fsS", "-m", "5", &url]),
            )
        };
        from(&self.addresses[0]).or_else(|_| from(&self.addresses[1]))
    }

    fn get(&self, path: &str) -> String {
        eventually(&format!("the app serves {path}"), || self.try_get(path))
    }
}

fn write_version(nas: &Scratch, version: &str) -> PathBuf {
    let [archive, base] = ["version.tar", "base.tar"].map(|name| nas.path().join(name));
    image::write_derived(&archive, &base, "www/version", version);
    archive
}
