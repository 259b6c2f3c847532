//! A service keeps its container's files and log for as long as Docker would, and a mounted database keeps its log beyond that.

use std::os::unix::fs::{chown, symlink};
use std::path::Path;

use serde_json::json;

use super::assert_has;
use super::host::{WWW, add_script, write_image};
use super::machines::{PROJECT, boot, install, run, try_run};
use crate::support::power::{PoweredMachine, Unsynced};
use crate::support::{Scratch, eventually, image, netns};

/// Gives a container an ID at its first start, and counts its starts in a file and in the log.
const COUNT_STARTS: &str = "[ -e /id ] || cat /proc/sys/kernel/random/uuid >/id
    echo >>/starts; sync /id /starts /; echo start $(wc -l </starts); exec serve";
/// Leaves what it commits in the write-ahead log, like an app that is killed.
const SQL: &str = "/usr/bin/sqlite3 -cmd '.dbconfig no_ckpt_on_close on' -cmd 'pragma journal_mode=wal' /app/notes.db \"$1\" | tail -1";
const ROWS: &str = "sampan compose exec -T db sql 'select count(*) from notes'";

#[test]
fn a_service_keeps_its_files_and_its_log_until_docker_would_remove_them() {
    let (switch, _) = netns::lan(0);
    let nas = &Scratch::new("nas");
    let add = |root: &Path| {
        image::add_program(root, Path::new("/usr/bin/sqlite3"));
        add_script(root, "bin/count-starts", COUNT_STARTS);
        add_script(root, "bin/sql", SQL);
        std::fs::create_dir_all(root.join("srv/app")).unwrap();
        chown(root.join("srv/app"), Some(WWW), Some(WWW)).unwrap();
        symlink("srv/app", root.join("app")).unwrap();
    };
    for name in ["web", "next"] {
        write_image(nas.path(), name, &[], add);
    }
    let mut machine = boot("keep", &switch, 1, nas);
    install(&machine, nas, "server");
    create_project(&machine);

    let ids = wait_for_starts(&machine, 1);
    run(
        &machine,
        "sampan compose exec -T db sql 'create table notes(n); insert into notes values (1), (2), (3)'",
    );
    run(&machine, "sampan compose restart");
    assert_eq!(wait_for_starts(&machine, 2), ids);
    a_stopped_service_has_its_log(&machine);
    assert_eq!(wait_for_starts(&machine, 3), ids);
    a_long_log_is_whole_and_in_its_place(&machine);

    run(
        &machine,
        "sampan compose exec -T db sql 'insert into notes values (4)'; sync compose.yaml notes.db .",
    );
    machine.power_off(Unsynced::Lost);
    machine.power_on();
    assert_eq!(wait_for_starts(&machine, 4), ids);
    assert_eq!(run(&machine, ROWS).trim(), "4");

    up_recreates_only_what_changed(&machine);
    down_leaves_only_the_databases_log(&machine);
    a_log_follows_its_database_and_meets_no_other(&machine);
    a_restore_and_an_undo_bring_back_the_databases_log(&machine, nas);
    no_start_lacks_the_projects_variables(&machine);
    a_service_that_fills_the_disk_is_stopped_and_named(&machine);
}

fn create_project(machine: &PoweredMachine) {
    let service = |more: serde_json::Value| {
        let mut service =
            json!({"image": "sampan.test/web:1", "restart": "always", "command": ["count-starts"]});
        for (key, value) in more.as_object().unwrap() {
            service[key] = value.clone();
        }
        service
    };
    let file = json!({"services": {
        "db": service(json!({"image": "sampan.test/${DB:-web}:1", "volumes": ["./notes.db:/app/notes.db", "${CACHE:-./data}:/cache"], "environment": {"MODE": "${MODE:-a}"}})),
        "web": service(json!({"scale": "${WEBS:-2}"})),
    }});
    std::fs::create_dir_all(machine.path(PROJECT)).unwrap();
    std::fs::write(machine.path(PROJECT).join("compose.yaml"), file.to_string()).unwrap();
    run(
        machine,
        "touch notes.db; sampan compose up --no-docker-check",
    );
}

/// The IDs of the three containers, once each has started `count` times.
fn wait_for_starts(machine: &PoweredMachine, count: usize) -> Vec<String> {
    eventually("all containers have started", || {
        let text = try_run(
            machine,
            "for pod in $(sampan kubectl get pods -n wiki -o name); do
                sampan kubectl exec -n wiki $pod -- sh -c 'echo $(cat /id) $(wc -l </starts)'
            done | sort -u",
        )?;
        let ids = text
            .lines()
            .filter_map(|line| line.strip_suffix(&format!(" {count}")));
        let ids = Vec::from_iter(ids.map(str::to_owned));
        (ids.len() == 3).then_some(ids).ok_or(text)
    })
}

fn wait_for_retained(machine: &PoweredMachine, count: usize) {
    let list = format!("ls {}/agent/containerd/compose", machine.data_dir);
    eventually("no other container is left on the disk", || {
        let names = machine.try_shell(&list)?;
        (names.lines().count() == count).then_some(()).ok_or(names)
    });
}

fn log(machine: &PoweredMachine, arguments: &str) -> String {
    let text = run(
        machine,
        &format!("sampan compose logs --no-log-prefix {arguments}"),
    );
    Vec::from_iter(text.lines()).join(", ")
}

fn a_stopped_service_has_its_log(machine: &PoweredMachine) {
    run(machine, "sampan compose stop");
    eventually("the log is whole", || {
        let text = log(machine, "db");
        (text == "start 1, start 2").then_some(()).ok_or(text)
    });
    run(machine, "sampan compose start");
    assert_eq!(log(machine, "db"), "start 1, start 2, start 3");
    assert_eq!(log(machine, "--tail 2 db"), "start 2, start 3");
}

fn a_long_log_is_whole_and_in_its_place(machine: &PoweredMachine) {
    run(
        machine,
        "sampan compose exec -T db sh -c 'seq 5000 >/proc/1/fd/1'",
    );
    let starts = "start 1, start 2, start 3";
    let numbers = Vec::from_iter((1..=5000).map(|number| number.to_string())).join(", ");
    let expected = format!("{starts}, {numbers}, {starts}, {starts}");
    eventually("the logs are whole", || {
        let text = log(machine, "");
        (text == expected).then_some(()).ok_or(text)
    });
}

fn up_recreates_only_what_changed(machine: &PoweredMachine) {
    run(machine, "MODE=b WEBS=1 sampan compose up --no-docker-check");
    assert_eq!(log(machine, "db"), "start 1");
    assert_eq!(run(machine, ROWS).trim(), "4");
    wait_for_retained(machine, 2);

    let starts = "sampan compose exec -T web sh -c 'wc -l </starts'";
    assert_eq!(run(machine, starts).trim(), "4");
    // The stopped process uses up its grace period of 10 s, for which the new container has to wait.
    let delay = run(
        machine,
        "id=$(sampan compose exec -T web cat /id) began=$(date +%s)
        kill -STOP $(grep -lsx $id /proc/[0-9]*/root/id | cut -d/ -f3)
        MODE=b WEBS=1 sampan compose up --no-docker-check --force-recreate web >&2
        echo $(($(sampan compose exec -T web stat -c %Y /id) - began))",
    );
    let seconds: u32 = delay.lines().last().unwrap().parse().unwrap();
    assert!(seconds >= 10, "{delay}");
    assert_eq!(run(machine, starts).trim(), "1");
}

fn down_leaves_only_the_databases_log(machine: &PoweredMachine) {
    run(machine, "sampan compose down; test -s notes.db-wal");
    wait_for_retained(machine, 0);

    run(
        machine,
        "WEBS=1 sampan compose up --no-docker-check; test ! -e notes.db-wal",
    );
    assert_eq!(run(machine, ROWS).trim(), "4");
    let owner = run(machine, "sampan compose exec -T db stat -c %U /srv/app");
    assert_eq!(owner.trim(), "www");
}

fn a_log_follows_its_database_and_meets_no_other(machine: &PoweredMachine) {
    let up = "WEBS=1 sampan compose up --no-docker-check";
    run(
        machine,
        &format!("mv notes.db moved.db; sampan compose down; mv moved.db notes.db; {up}"),
    );
    assert_eq!(run(machine, ROWS).trim(), "4");

    run(
        machine,
        &format!("sampan compose down; touch notes.db; {up}"),
    );
    assert_eq!(run(machine, ROWS).trim(), "4");

    let other = "sqlite3 other.db 'create table notes(n); insert into notes values (7), (8)'";
    run(
        machine,
        &format!(
            "sampan compose down; {other}; cp other.db notes.db; {up}; test -s notes.db-wal.conflict-*"
        ),
    );
    assert_eq!(run(machine, ROWS).trim(), "2");
    run(
        machine,
        "sampan compose exec -T db sql 'insert into notes values (9), (10)'",
    );
}

fn no_start_lacks_the_projects_variables(machine: &PoweredMachine) {
    let up = "sampan compose up --no-docker-check --yes";
    run(machine, &format!("echo WEBS=1 >.env; {up}; rm .env"));
    let refusal = try_run(machine, up).unwrap_err();
    assert_has(&refusal, &["would start without", ".env", "--fresh"]);
    run(machine, &format!("sampan app restore wiki --files; {up}"));
}

fn a_restore_and_an_undo_bring_back_the_databases_log(machine: &PoweredMachine, nas: &Scratch) {
    let nas = nas.path().display();
    let insert = "sampan compose exec -T db sql 'insert into notes values (0)'";
    run(
        machine,
        &format!(
            "echo secret >{nas}/password; sampan backup setup {nas}/repository --password-file={nas}/password
            sampan app backup wiki; {insert}; sampan app restore wiki --yes"
        ),
    );
    let wait_for_rows = |count: &str| {
        let rows = eventually("the database answers", || try_run(machine, ROWS));
        assert_eq!(rows.trim(), count);
    };
    wait_for_rows("4");

    run(
        machine,
        &format!(
            "{insert}; sampan image import {nas}/next.tar
            CACHE=./new DB=next WEBS=1 sampan compose up --no-docker-check; {insert}; sampan app undo wiki --yes"
        ),
    );
    wait_for_rows("5");
}

fn a_service_that_fills_the_disk_is_stopped_and_named(machine: &PoweredMachine) {
    let fill = "size=$(($(df -k --output=avail /var/lib | tail -1) - 200000))
        sampan compose exec -T web fallocate -l ${size}k /large";
    run(machine, fill);
    let command = "sampan compose -p wiki down web";
    eventually("`why` names the command", || {
        let text = try_run(machine, "sampan why || true")?;
        text.contains(command).then_some(()).ok_or(text)
    });
    let first = eventually("a Pod is evicted", || {
        machine.try_shell("grep -m1 'evicting a Pod' /var/log/sampan.log")
    });
    assert_has(&first, &["web-"]);

    let large = format!(
        "ls {}/agent/containerd/compose/*/files/large",
        machine.data_dir
    );
    run(machine, &format!("{large}; cd /; {command}"));
    eventually("the file is gone", || {
        machine.try_shell(&format!("! {large}"))
    });
}
