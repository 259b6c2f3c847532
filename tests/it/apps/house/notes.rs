//! The app that `sampan compose up` runs on the agent, with a volume, a bind mount, an alias and a host name.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use super::checks;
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
