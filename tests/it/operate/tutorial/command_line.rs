//! The rules that all commands share, on the tutorial's machine.

use std::collections::BTreeSet;

use serde_json::Value;

use super::on_terminal;
use crate::support::machine::{Machine, fails};
use crate::support::run;

pub(super) fn reports_have_json_and_colour(machine: &Machine) {
    machine.shell("sampan token create --description shed && sampan dashboard enable && sampan dashboard pair phone");
    machine.shell("sampan notify add webhook http://127.0.0.1:8000/hook");
    for (command, pointer, expected) in [
        ("status", "/nodes/0/status", "ready"),
        ("check", "/ok", "true"),
        ("why notes", "/layer", "none"),
        ("app ls", "/0/name", "notes"),
        ("backup ls", "/0/repository", "/mnt/usb/sampan"),
        ("certificate check", "/files/0/status", "ok"),
        ("compose ls", "/0/directory", "/srv/notes"),
        ("dashboard devices", "/0/name", "phone"),
        ("image ls", "/0/importedOn", "pi1"),
        ("node ls", "/0/role", "server"),
        ("notify ls", "/0/kind", "webhook"),
        ("replaced", "/0/kind", "volume"),
        ("secrets-encrypt status", "/outdated", "0"),
        ("token ls", "/0/description", "shed"),
        ("volume ls", "/0/namespace", "notes"),
    ] {
        let mut json: Value =
            serde_json::from_str(&machine.shell(&format!("sampan {command} -o json")))
                .expect(command);
        // A scheduled backup may have left a file, and those are listed first.
        if let Value::Array(items) = &mut json {
            items.retain(|item| item["file"].is_null());
        }
        let found = json
            .pointer(pointer)
            .map(ToString::to_string)
            .unwrap_or_default();
        assert_eq!(found.trim_matches('"'), expected, "{command}: {json}");
    }

    for command in ["status", "check", "why notes"] {
        let has_colour = |line: String| on_terminal(machine, &line, "").1.contains("\x1b[");
        assert!(
            has_colour(format!("NO_COLOR= sampan {command}")),
            "{command}"
        );
        assert!(
            !has_colour(format!(
                "sampan {command}; NO_COLOR= sampan {command} | cat"
            )),
            "{command}"
        );
    }
}

/// The owner's files, the keys, the installation, the running process and the app's objects.
fn data(machine: &Machine) -> String {
    let files = format!(
        "find /srv/notes /etc/sampan /usr/local/bin/sampan /run/sampan.pid {0}/server/tls {0}/server/cred -type f -printf '%p %s %T@\\n' | sort",
        machine.data_dir
    );
    let objects = "get deployments,services,ingresses,pvc,secrets -n notes -o jsonpath={.items[*].metadata['name','uid','generation']}";
    machine.shell(&files) + &run(&mut machine.kubectl("/etc/sampan/sampan.yaml", objects))
}

pub(super) fn previews_and_refusals_change_nothing(machine: &Machine) {
    let server = format!("--data-dir={} --tls-san=new.example", machine.data_dir);
    let previews = [
        (
            "agent",
            "--data-dir=/srv/notes/agent --node-name=b --server=https://127.0.0.1:6443 --token=secret",
        ),
        ("certificate adopt", ""),
        ("compose up", "--host web=other.local --force-recreate"),
        ("install", "--tls-san=new.example"),
        ("server", &server),
        ("uninstall", "--purge"),
        ("upgrade", "/srv/newer"),
    ];
    // `install` parses its own options.
    let mut declared = BTreeSet::from(["install".to_owned()]);
    for parent in sampan_cli::command().get_subcommands() {
        let children = parent
            .get_subcommands()
            .map(|child| (format!("{parent} {child}"), child));
        for (path, command) in children.chain([(parent.to_string(), parent)]) {
            // The tests of `migrate` have a k3s to leave unchanged.
            if path != "migrate"
                && command
                    .get_arguments()
                    .any(|flag| flag.get_long() == Some("dry-run"))
            {
                declared.insert(path);
            }
        }
    }
    assert_eq!(Vec::from_iter(declared), previews.map(|(path, _)| path));

    machine.shell("cp /usr/local/bin/sampan /srv/newer && echo >>/srv/newer");
    let before = data(machine);
    for (command, arguments) in previews {
        machine.shell(&format!(
            "cd /srv/notes && sampan {command} {arguments} --dry-run"
        ));
        assert_eq!(data(machine), before, "{command}");
    }
    // Ctrl-D is no answer, and must not keep one from being read.
    for (command, keys) in [
        ("certificate rotate-ca", "n\n"),
        ("secrets-encrypt rotate-keys", "\x04n\n"),
    ] {
        let (has_succeeded, screen) = on_terminal(machine, &format!("sampan {command}"), keys);
        assert!(!has_succeeded && screen.contains("[y/N]"), "{screen}");
    }
    let refusal = fails(&mut machine.sampan(&["app", "undo", "notes", "--redo"]));
    assert!(
        refusal.contains("without a terminal, add --yes"),
        "{refusal}"
    );
    assert_eq!(data(machine), before);
}

pub(super) fn a_question_waits_for_a_yes(machine: &Machine) {
    // Longer than the 30 s after which earlier releases went on.
    let remove = "sampan notify remove webhook";
    let line = format!("timeout --foreground 33 {remove}");
    let (has_succeeded, screen) = on_terminal(machine, &line, "");
    assert!(!has_succeeded && screen.contains("[y/N]"), "{screen}");
    let (_, screen) = on_terminal(machine, remove, "y\n");
    assert!(screen.contains("Removed the target"), "{screen}");
    let (has_succeeded, screen) = on_terminal(machine, "sampan dashboard disable --yes", "");
    assert!(has_succeeded && !screen.contains("[y/N]"), "{screen}");
}
