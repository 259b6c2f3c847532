//! The same Compose files and commands under Docker and under Sampan, and what the app and the LAN see of them.
//!
//! Each file in `oracle/` is a scenario, with `files` to write and `steps` to take; `long: true` leaves it to `--long`.
//! A step is `in` a project's directory on the node, a container (`PROJECT/SERVICE`) or the `lan`. It can `run` a script that must
//! succeed, and has `checks`:
//!
//! - `[SCRIPT, OUTPUT]` prints the same under both engines;
//! - `[SCRIPT, OUTPUT, {sampan: OUTPUT, row: TOPIC}]` differs, as that row of the reference's table says;
//! - `[SCRIPT, {keep: NAME}]` sets a variable for later steps.
//!
//! Docker must print the output too, so no check passes by failing twice. Scripts can call the functions of `oracle/functions.sh`.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use sampan_apiserver::yaml::yaml_to_json;
use serde_json::Value;

use super::host::{Host, add_nginx, add_script, write_image};
use crate::support::{attempt, image, long};

const REFERENCE: &str = "docs/reference/compose.md";
const TABLE_HEADING: &str = "## Differences from Docker\n";
const SEPARATOR: &str = "--- end of a check ---";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Engine {
    Docker,
    Sampan,
}

#[test]
fn the_app_and_the_lan_see_what_they_see_under_docker() {
    let mut archive = PathBuf::new();
    let host = Host::start(|images| archive = write_image(images, "probe", &[], add_probes));
    host.run(
        "",
        &format!("docker load --quiet --input {}", archive.display()),
    );
    // Something on the LAN for containers to connect to.
    let _registry = host.serve_image(&archive);

    let mut failures = Vec::new();
    for (name, scenario) in scenarios() {
        if scenario["long"] == true && !long() {
            continue;
        }
        for engine in [Engine::Docker, Engine::Sampan] {
            let found = Run::new(&host, engine, &name).play(&scenario);
            failures.extend(
                found
                    .iter()
                    .map(|failure| format!("{name} under {engine:?}: {failure}")),
            );
            // Sampan is to find free ports, and no data to take over.
            host.run(
                "",
                "docker ps -aq | xargs -r docker rm -fv; docker volume prune -af",
            );
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn the_reference_lists_exactly_the_allowed_differences() {
    let mut allowed = BTreeSet::new();
    for (name, scenario) in scenarios() {
        let checks = items(&scenario["steps"]).flat_map(|step| items(&step["checks"]));
        for check in checks.filter(|check| !check[2].is_null()) {
            assert_ne!(
                text(&check[1]),
                text(&check[2]["sampan"]),
                "{name}: {check}"
            );
            allowed.insert(text(&check[2]["row"]).to_owned());
        }
    }

    let page = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(REFERENCE)).unwrap();
    let section = page.split_once(TABLE_HEADING).unwrap().1;
    let lines = section.lines().take_while(|line| !line.starts_with('#'));
    let first_cells = lines.filter_map(|line| line.strip_prefix("| ")?.split(" |").next());
    let listed = BTreeSet::from_iter(first_cells.skip(1).map(str::to_owned));
    assert_eq!(listed, allowed);
}

/// One scenario under one engine.
struct Run<'a> {
    host: &'a Host,
    engine: Engine,
    /// Where the scenario's files are, below the test's directory.
    directory: String,
    /// Shell assignments of the variables that scripts get.
    variables: String,
}

impl<'a> Run<'a> {
    fn new(host: &'a Host, engine: Engine, scenario: &str) -> Self {
        Self {
            host,
            engine,
            directory: format!("{engine:?}-{scenario}"),
            variables: format!(
                "ENGINE={engine:?} NODE={} LAPTOP={}",
                host.node.address, host.laptop.address
            ),
        }
    }

    /// Returns all failures, up to that of a step on which later ones depend.
    fn play(mut self, scenario: &Value) -> Vec<String> {
        for (name, content) in scenario["files"].as_object().unwrap() {
            self.host
                .write_file(&format!("{}/{name}", self.directory), text(content));
        }

        let mut failures = Vec::new();
        for step in items(&scenario["steps"]) {
            if let Err(output) = self.take(step, &mut failures) {
                failures.push(format!("a step in {} failed: {output}", step["in"]));
                break;
            }
        }
        failures
    }

    fn take(&mut self, step: &Value, failures: &mut Vec<String>) -> Result<(), String> {
        let location = text(&step["in"]);
        if let Some(script) = step["run"].as_str() {
            let output = self.execute(location, script)?;
            println!("{}/{location}$ {script}\n{output}", self.directory);
        }

        // One process runs all checks, since `exec` is costly.
        let checks = Vec::from_iter(items(&step["checks"]));
        if checks.is_empty() {
            return Ok(());
        }
        let line =
            |check: &&Value| format!("({}) 2>&1 || true; echo {SEPARATOR}\n", text(&check[0]));
        let output = self.execute(location, &String::from_iter(checks.iter().map(line)))?;
        if output.matches(SEPARATOR).count() != checks.len() {
            return Err(output);
        }

        for (check, seen) in checks.into_iter().zip(output.split(SEPARATOR)) {
            let seen = Vec::from_iter(seen.split_whitespace()).join(" ");
            if let Some(name) = check[1]["keep"].as_str() {
                self.variables += &format!(" {name}='{seen}'");
                continue;
            }
            let expected = match (self.engine, check[2]["sampan"].as_str()) {
                (Engine::Sampan, Some(different)) => different,
                _ => text(&check[1]),
            };
            if seen != expected {
                failures.push(format!(
                    "in {location}, {} printed {seen:?}, not {expected:?}",
                    check[0]
                ));
            }
        }
        Ok(())
    }

    fn execute(&self, location: &str, script: &str) -> Result<String, String> {
        let compose = match self.engine {
            Engine::Docker => "compose() { docker-compose \"$@\"; }",
            Engine::Sampan => "compose() { sampan compose \"$@\"; }",
        };
        let script = format!(
            "{}\n{}\n{script}",
            self.variables,
            include_str!("oracle/functions.sh")
        );
        let (machine, project, line) = match location.split_once('/') {
            Some((project, service)) => (
                &self.host.node,
                project,
                format!("compose exec -T {service} sh -ec \"$SCRIPT\""),
            ),
            None if location == "lan" => (&self.host.laptop, "", script.clone()),
            None => (&self.host.node, location, script.clone()),
        };

        let directory = format!("{}/{project}", self.directory);
        let mut command = self
            .host
            .shell(machine, &directory, &format!("{compose}\n{line}"));
        attempt(command.env("SCRIPT", script))
    }
}

/// The scenarios with their names, in the order of those.
fn scenarios() -> Vec<(String, Value)> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/apps/compose/oracle");
    let mut scenarios = Vec::new();
    for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
        if let Some(name) = entry.file_name().to_str().unwrap().strip_suffix(".yaml") {
            let json = yaml_to_json(&fs::read(entry.path()).unwrap()).unwrap();
            scenarios.push((name.to_owned(), serde_json::from_slice(&json).unwrap()));
        }
    }
    assert!(!scenarios.is_empty());
    scenarios.sort_by(|a, b| a.0.cmp(&b.0));
    scenarios
}

/// Adds nginx, Perl, the C library's resolver and a page that shows the client's address.
fn add_probes(root: &Path) {
    add_nginx(root);
    image::add_program(root, Path::new("/usr/bin/getent"));
    image::add_program(root, Path::new("/usr/bin/perl"));
    add_script(root, "www/cgi-bin/client", "echo; echo \"$REMOTE_ADDR\"");
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

#[track_caller]
fn text(value: &Value) -> &str {
    value
        .as_str()
        .unwrap_or_else(|| panic!("{value} is not a string"))
}
