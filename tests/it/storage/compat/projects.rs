//! The Compose projects of release 0.7.0, on the server `a` and the agent `b`. Each has the service `db`, with a named volume, a
//! bind-mounted directory and a mounted file. Its notes said `before` in the first backup, and say `after` since.
//!
//! | project | what the release left |
//! |---|---|
//! | `shop` | it is up on `a` |
//! | `notes` | it was removed, and its directory is gone |
//! | `blog` | its move to `b` was killed when the directory was in place there, and the named volume only downloaded |
//! | `wiki` | its move to `b` was killed when both were in place. Its service is a Job, which that move has suspended |

use super::node::{kubectl, sampan, start_server, unpack};
use super::updates::{turn_back_clock, use_clock};
use crate::support::machine::{Ended, Machine};
use crate::support::process::ANY_DISK;
use crate::support::{Scratch, attempt, eventually, netns, run};

/// A minute after the nodes were stopped.
const FROZEN_AT: &str = "2027-01-04T17:22:00Z";
const REMOVAL_FILE: &str = "backups/removed.notes.notes.1799083189.tar.gz";
/// The objects of `shop` that must not be replaced, with their UIDs.
const SHOP_OBJECTS: [(&str, &str); 3] = [
    ("pvc/data-72184c", "34031997-a047-4f2a-a1fa-fd6943196bab"),
    ("pvc/state", "83ad6ea3-2e67-4f3a-ad02-9a37558799dc"),
    ("pod/db-0", "7c6ff33e-a5ae-4f53-a638-fa988e56d786"),
];

#[test]
fn a_project_a_removed_app_and_interrupted_moves_are_continued() {
    let repository = Scratch::new("repository");
    super::unpack("0.7.0/repository.tar.gz", repository.path());
    let (mut switch, _) = netns::lan(0);
    // The machines take their network from this, and the nodes' certificates name their addresses.
    "10.97.0.254".clone_into(&mut switch.address);
    let server = machine("server", "/var/lib/sampan-origin", &repository);
    let agent = machine("agent", "/var/lib/sampan-destination", &repository);
    let server_address = server.plug_into(&switch, 1);
    agent.plug_into(&switch, 2);
    let clock = turn_back_clock(&server, FROZEN_AT);
    use_clock(&agent, &clock);

    let _server = start_server(&server);
    let _agent = start_agent(&agent, &server_address);
    wait_for_this_version(&server);

    the_project_keeps_its_claims_data_and_files(&server);
    the_removed_app_returns(&server);
    a_move_is_given_up(&server);
    a_move_is_finished(&server, &agent);
}

/// Both machines mount the repository, as from a NAS.
fn machine(role: &str, data_dir: &str, repository: &Scratch) -> Machine {
    let mut machine = Machine::new(role);
    data_dir.clone_into(&mut machine.data_dir);
    unpack(&machine, &format!("0.7.0/{role}.tar.gz"), "/var/lib");
    machine.shell(&format!(
        "mkdir /var/lib/repository && mount --bind {} /var/lib/repository",
        repository.path().display()
    ));
    machine
}

fn start_agent(machine: &Machine, server_address: &str) -> Ended {
    let agent = format!(
        "agent --node-name=b --server=https://{server_address}:6443 --token=test-only-token {ANY_DISK}"
    );
    Ended(sampan(machine, &agent).spawn().unwrap())
}

/// The release left both Nodes ready, so only their version tells that they have started.
fn wait_for_this_version(server: &Machine) {
    let get = "get nodes -o jsonpath={.items[*].status.nodeInfo.kubeletVersion}";
    let version = concat!("+sampan", env!("CARGO_PKG_VERSION"));
    eventually("both nodes have started", || {
        let versions = attempt(&mut kubectl(server, get))?;
        let has_both = versions.matches(version).count() == 2;
        has_both.then_some(()).ok_or(versions)
    });
}

fn get(server: &Machine, project: &str, what: &str) -> String {
    run(&mut kubectl(server, &format!("-n {project} get {what}")))
}

/// Compares the first response, because the service must not start before its data and its file are there.
fn assert_runs_on(server: &Machine, project: &str, node: &str) {
    let script = "echo $NAME $(cat /state/note /data/note /app.conf)";
    let mut exec = sampan(server, &format!("compose -p {project} exec db sh -c"));
    exec.arg(script);
    assert_eq!(
        eventually("the service runs", || attempt(&mut exec)).trim(),
        format!("{project} state-after data-after settings-of-{project}")
    );
    let nodes = "pods -o jsonpath={.items[*].spec.nodeName}";
    assert_eq!(get(server, project, nodes), node, "{project}");
}

fn assert_has_files(machine: &Machine, project: &str) {
    let list =
        "stat -c '%n %u:%g %a' .env app.conf; cat .env app.conf; grep -o 'image: .*' compose.yaml";
    assert_eq!(
        machine.shell(&format!("cd /var/lib/{project}; {list}")),
        format!(
            ".env 0:0 600\napp.conf 12:34 640\nNAME={project}\nsettings-of-{project}\nimage: sampan.test/diary:1\n"
        )
    );
}

fn the_project_keeps_its_claims_data_and_files(server: &Machine) {
    assert_runs_on(server, "shop", "a");

    // Before any `up`, which would replace the release's record of the files. The mounted file stays, because its
    // restore would replace the Pod.
    server.shell("cd /var/lib/shop && rm .env compose.yaml");
    run(&mut sampan(server, "app restore shop --files --yes"));
    assert_has_files(server, "shop");

    let up = "compose --file=/var/lib/shop/compose.yaml up";
    run(&mut sampan(server, up));
    assert_runs_on(server, "shop", "a");
    for (object, uid) in SHOP_OBJECTS {
        let get_uid = format!("{object} -o jsonpath={{.metadata.uid}}");
        assert_eq!(get(server, "shop", &get_uid), uid, "{object}");
    }
}

/// Runs the command that the release printed. Only the repository has the data of the bind mount.
fn the_removed_app_returns(server: &Machine) {
    let file = format!("{}/{REMOVAL_FILE}", server.data_dir);
    let restore = format!("restore {file} --namespace notes --yes");
    run(&mut sampan(server, &restore));
    assert_runs_on(server, "notes", "a");
    assert_has_files(server, "notes");
}

fn a_move_is_given_up(server: &Machine) {
    let is_suspended = "job/db -o jsonpath={.spec.suspend}";
    assert_eq!(get(server, "wiki", is_suspended), "true");

    run(&mut sampan(server, "app move wiki --to a --yes"));
    assert_runs_on(server, "wiki", "a");
    assert_has_files(server, "wiki");
}

fn a_move_is_finished(server: &Machine, agent: &Machine) {
    let phase = "pod/db-0 -o jsonpath={.status.phase}";
    assert_eq!(get(server, "blog", phase), "Pending");

    run(&mut sampan(server, "app move blog --to b --yes"));
    assert_runs_on(server, "blog", "b");
    assert_has_files(agent, "blog");
    let holds = "configmaps -l sampan.io/volume-hold -o name";
    assert_eq!(get(server, "kube-system", holds), "");

    let originals = format!(
        "cat {}/storage/replaced/*_blog_state-*/note /var/lib/blog/data/note",
        server.data_dir
    );
    let notes = eventually("the old node has kept the originals", || {
        attempt(server.command("sh").args(["-c", &originals]))
    });
    assert_eq!(notes, "state-after\ndata-after\n");
}
