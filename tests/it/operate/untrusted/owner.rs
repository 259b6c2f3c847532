//! The owner of the cluster: their own apps, and what they read in a terminal, on the dashboard and on the phone.

use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use serde_json::Value;

use super::commands::OWN_APPS;
use super::findings::{Fault, Findings};
use super::values::MARK;
use crate::support::cluster::IMAGE;
use crate::support::machine::Ended;
use crate::support::process::Sampan;
use crate::support::{PATIENCE, attempt, eventually, output, run};

const PHOTOS: &str =
    "services: {web: {image: IMAGE, volumes: ['data:/data']}}\nvolumes: {data: {}}";
/// It never starts, and so always has the same problem.
const WIKI: &str = "{apiVersion: apps/v1, kind: Deployment, metadata: {name: wiki}, spec: {selector: {matchLabels: {app: wiki}}, \
    template: {metadata: {labels: {app: wiki}}, spec: {nodeSelector: {disk: fast}, containers: [{name: app, image: IMAGE}]}}}}";
const DASHBOARD: &str = "http://127.0.0.1:8480";
const PAGES: [&str; 7] = [
    "overview",
    "apps",
    "cronjobs",
    "history",
    "nodes",
    "pods?node=a",
    "certificates",
];

pub struct Owner<'a> {
    server: &'a Sampan,
    /// That of the Compose project `photos`.
    directory: PathBuf,
}

impl<'a> Owner<'a> {
    /// Starts the apps, the backups and the notifications. The calling thread must be in the server's network namespace.
    pub fn set_up(server: &'a Sampan, topic_url: &str) -> Self {
        let directory = server.data_dir.with_file_name("photos");
        std::fs::create_dir(&directory).unwrap();
        std::fs::write(
            directory.join("compose.yaml"),
            PHOTOS.replace("IMAGE", IMAGE),
        )
        .unwrap();
        std::fs::write(directory.join("password"), "a password for the test").unwrap();
        let repository = server.data_dir.with_file_name("repository");
        server.apply(&WIKI.replace("IMAGE", IMAGE));
        let owner = Self { server, directory };
        for line in [
            format!("notify add ntfy {topic_url}"),
            format!(
                "backup setup {} --password-file password",
                repository.display()
            ),
            "compose up -d".to_owned(),
            "app backup photos".to_owned(),
        ] {
            run(&mut owner.command(&line));
        }
        owner
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new("timeout");
        command
            .args([
                &PATIENCE.as_secs().to_string(),
                env!("CARGO_BIN_EXE_sampan"),
            ])
            .args(line.split(' '))
            .env("SAMPAN_DATA_DIR", &self.server.data_dir)
            .env("KUBECONFIG", self.server.kubeconfig())
            .current_dir(&self.directory)
            .stdin(Stdio::null());
        command
    }

    pub fn says(&self, line: &str) -> String {
        both_streams(&output(&mut self.command(line)))
    }

    /// Runs a line of [`READERS`](super::commands::READERS).
    pub fn read(&self, reader: &str, namespace: &str, findings: &mut Findings) {
        let done = output(&mut self.command(&reader.replace("NS", namespace)));
        let text = both_streams(&done);
        // Any other code is a wrong usage, a panic or the timeout.
        if !matches!(done.status.code(), Some(0 | 1)) {
            findings.add(
                Fault::BrokenReader,
                reader,
                &format!("{}: {text}", done.status),
            );
        } else if !reader.ends_with("-o json") {
            findings.check_text(reader, &text);
        } else if let Ok(json) = serde_json::from_slice(&done.stdout) {
            findings.check_json(reader, &json);
        } else {
            findings.add(Fault::BrokenReader, reader, &text);
        }
    }

    /// The output of each of [`OWN_APPS`], without what changes by itself: progress, evidence, sizes, times and IDs.
    pub fn own_apps(&self) -> Vec<String> {
        let steady = |line: &&str| {
            let done = output(&mut self.command(line));
            let [out, errors] =
                [&done.stdout, &done.stderr].map(|bytes| String::from_utf8_lossy(bytes));
            let lines = out
                .lines()
                .chain(errors.lines().filter(|line| !is_progress(line)))
                .filter(|line| !line.trim_start().starts_with("severity:"));
            let is_steady = |word: &&str| {
                let mut units = ["second", "minute", "hour"].iter();
                let is_figure = word.contains(|c: char| c.is_ascii_digit())
                    || units.any(|unit| word.starts_with(unit));
                !is_figure || word.contains(MARK)
            };
            Vec::from_iter(lines.flat_map(str::split_whitespace).filter(is_steady)).join(" ")
        };
        Vec::from_iter(OWN_APPS.iter().map(steady))
    }

    /// Reads all that the page's script asks for. That it shows text as text is checked in a browser, by `why`.
    pub fn read_dashboard(&self, namespace: &str, objects: &[String], findings: &mut Findings) {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sampan"));
        command
            .arg("dashboard")
            .env("KUBECONFIG", self.server.kubeconfig());
        let mut dashboard = Ended(command.stdout(Stdio::piped()).spawn().unwrap());
        let mut lines = BufReader::new(dashboard.0.stdout.take().unwrap()).lines();
        let invitation = lines.next().unwrap().unwrap();
        let get = |url: &str| {
            let mut curl = Command::new("curl");
            curl.args([
                "-sS",
                "--fail-with-body",
                "--noproxy",
                "*",
                "-b",
                "cookies",
                "-c",
                "cookies",
                url,
            ]);
            attempt(curl.current_dir(&self.directory))
        };
        eventually("the login", || get(invitation.rsplit(' ').next().unwrap()));

        let whys = objects
            .iter()
            .map(|object| format!("why?object={object}&namespace={namespace}"));
        let events = format!("events?namespace={namespace}&names=photos,secret,probe,default");
        for page in PAGES
            .map(str::to_owned)
            .into_iter()
            .chain(whys)
            .chain([events])
        {
            let reader = format!("dashboard {}", page.split('?').next().unwrap());
            let body = get(&format!("{DASHBOARD}/api/{page}"));
            match body.and_then(|body| serde_json::from_str::<Value>(&body).or(Err(body))) {
                Ok(json) => findings.check_json(&reader, &json),
                Err(body) => findings.add(Fault::BrokenReader, &reader, &body),
            }
        }
    }
}

/// A command prints the phase that a node's task is in whenever it looks, so it misses a short one now and then.
fn is_progress(line: &str) -> bool {
    let is_phase = line.ends_with(" on node a") || line.starts_with("waiting for ");
    is_phase && !line.contains(MARK)
}

fn both_streams(done: &Output) -> String {
    String::from_utf8_lossy(&[&done.stdout[..], &done.stderr].concat()).into_owned()
}
