//! The app that `sampan compose up` runs on the agent, with a volume, a bind mount, an alias and a host name.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use super::checks::{self, poll};
use super::events::{SERVERS, pick};
use super::setup::{AGENT, House, IMAGE};
use crate::support::run;

const HOST: &str = "notes.home.test";

/// Puts an empty database into the image. The app can commit only if its volume was filled from there.
pub(super) fn add_database(root: &Path) {
    std::fs::create_dir(root.join("data")).unwrap();
    run(Command::new("sqlite3")
        .arg(root.join("data/db"))
        .arg("create table commits(n integer)"));
}

pub(super) fn install(house: &House) {
    let (nas, node) = (house.nas.path(), &house.machines[AGENT].name);
    std::fs::write(nas.join("compose.yaml"), include_str!("compose.yaml")).unwrap();
    house.machines[AGENT].shell("mkdir /var/lib/uploads");
    house.machines[0].shell(&format!(
        "cd {}; export IMAGE={IMAGE} DOCKER_HOST=unix://$PWD/no-docker.sock
        sampan compose up --yes --no-docker-check --node={node} --host=web={HOST}",
        nas.display()
    ));
}

/// The app answers over HTTPS, reaches itself by its alias, takes a note, and has all earlier ones.
pub(super) fn check(house: &House) {
    checks::answers(house, &format!("{HOST}/cgi-bin/fetch?notes_web"), "notes");

    let number = house.note_count.get() + 1;
    checks::answers(
        house,
        &format!("{HOST}/cgi-bin/commit?{number}"),
        "committed",
    );
    house.note_count.set(number);
    assert_eq!(
        checks::stored_commits(house, HOST),
        BTreeSet::from_iter(1..=number),
        "notes are lost"
    );
}

/// The owner removes the app on any server, and brings it back by the printed command. The checks then count its records.
pub(super) fn remove_and_bring_back(house: &mut House) {
    let server = pick(house, SERVERS);
    let server = &house.machines[server];
    let said = server.shell("sampan app remove notes --yes 2>&1");
    println!("{said}");

    poll("the app no longer answers", || {
        match house.laptop.get(HOST) {
            Ok(page) => Err(page),
            Err(_) => Ok(()),
        }
    });
    let apps = server.shell("sampan app list");
    assert!(!apps.contains("notes"), "{apps}");
    // Backups go on without it, and this one must not take the place of its way back.
    server.shell("sampan backup now");

    let command = said
        .lines()
        .find(|line| line.starts_with("  sampan restore "));
    println!(
        "{}",
        server.shell(&format!("echo y | {} 2>&1", command.unwrap()))
    );
}
