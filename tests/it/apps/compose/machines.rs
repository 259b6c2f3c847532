//! A project on machines with disks of their own: it comes back on a new machine, moves to another, and returns when that dies.

use serde_json::json;

use super::assert_has;
use super::host::write_image;
use crate::support::netns::{self, Namespace};
use crate::support::power::{PoweredMachine, Unsynced};
use crate::support::{Scratch, eventually};

pub(super) const PROJECT: &str = "/var/lib/apps/wiki";
/// Each file's name, owner, mode and content, without Sampan's own directory.
const LIST_FILES: &str =
    "find . -name .sampan-backup -prune -o ! -name large -printf '%p %U:%G %m %l\\n' | sort
    cat compose.yaml .env web.env key motd site/page data/seeded $NAS/photos/*";
/// Version 0.8 has recorded no choice about images.
const AS_UPGRADED: &str =
    r#"sampan kubectl patch configmap sampan-backup -n kube-system -p '{"data":{"images":null}}'"#;
const IMAGE_WAITS: [&str; 2] = [
    "in namespace wiki, image sampan.test/web:1 is not backed up",
    "backup setup --images=true",
];

#[test]
fn a_project_comes_back_on_a_new_machine_and_moves_to_another() {
    let (switch, _) = netns::lan(0);
    let nas = &Scratch::new("nas");
    write_image(nas.path(), "web", &[], |_| {});
    let first = boot("pi1", &switch, 1, nas);
    install_bare(&first, nas, "server --token=home");
    eventually("the image is imported", || {
        try_run(&first, "sampan image import $NAS/web.tar")
    });
    create_project(&first, nas);
    an_upgraded_cluster_backs_up_its_image_once_it_is_included(&first);

    let server = &a_wiped_machine_gets_the_project_back(first, &switch, nas);
    a_deleted_file_comes_back_alone_and_with_a_removed_app(server);

    let mut agent = boot("pi2", &switch, 2, nas);
    install_bare(
        &agent,
        nas,
        &format!(
            "agent --token=home --server=https://{}:6443",
            server.address()
        ),
    );
    a_move_is_refused_before_it_stops_anything(server, &agent);
    the_project_moves_with_its_data_and_files(server, &agent);

    agent.power_off(Unsynced::Lost);
    the_project_returns_from_a_dead_machine(server);
    a_project_that_is_down_keeps_its_image(server);
}

pub(super) fn boot<'lan>(
    name: &str,
    switch: &'lan Namespace,
    host: u8,
    nas: &Scratch,
) -> PoweredMachine<'lan> {
    let machine = PoweredMachine::new(name, switch, host);
    let executable = env!("CARGO_BIN_EXE_sampan");
    machine.shell(&format!(
        "echo {0} >/etc/nas; cp -n {executable} {0}/sampan",
        nas.path().display()
    ));
    machine
}

/// With the image as an archive of that node.
pub(super) fn install(machine: &PoweredMachine, nas: &Scratch, options: &str) {
    let (archive, data) = (nas.path().join("web.tar"), &machine.data_dir);
    machine.shell(&format!(
        "install -Dt {data}/agent/images {}",
        archive.display()
    ));
    install_bare(machine, nas, options);
}

fn install_bare(machine: &PoweredMachine, nas: &Scratch, options: &str) {
    let (nas, data) = (nas.path().display(), &machine.data_dir);
    machine.shell(&format!("{nas}/sampan install {options} --data-dir={data}"));
}

/// Runs a script in the project's directory if that exists, with both output streams in one.
pub(super) fn try_run(machine: &PoweredMachine, script: &str) -> Result<String, String> {
    let result = machine.try_shell(&format!(
        "exec 2>&1; cd {PROJECT} 2>/dev/null || cd /; export NAS=$(cat /etc/nas) DOCKER_HOST=unix:///no-docker.sock\n{script}"
    ));
    println!(
        "{}$ {script}\n{}",
        machine.name,
        result.as_ref().unwrap_or_else(|text| text)
    );
    result
}

pub(super) fn run(machine: &PoweredMachine, script: &str) -> String {
    try_run(machine, script).unwrap()
}

fn pods(server: &PoweredMachine) -> String {
    let fields = "{range .items[*]}{.metadata.name} {.metadata.uid} {.spec.nodeName}; {end}";
    run(
        server,
        &format!("sampan kubectl get pods -n wiki -o jsonpath='{fields}'"),
    )
}

/// Appends a record to both volumes, and returns the records of each.
fn append(server: &PoweredMachine, record: &str) -> String {
    let script = format!(
        "printf {record} | tee -a /data/records >>/db/records; echo $(cat /data/records) $(cat /db/records)"
    );
    let command = format!("sampan kubectl exec -n wiki web-0 -- sh -c '{script}'");
    eventually("the app writes", || try_run(server, &command))
        .trim()
        .to_owned()
}

/// The page has what the service read from its mounts and variables when it started.
fn wait_for_page(machine: &PoweredMachine) {
    eventually("the app answers", || {
        let page = machine.try_shell("curl -sf -m 5 http://localhost:8080/")?;
        (page.trim() == "hello page motd key")
            .then_some(())
            .ok_or(page)
    });
}

/// That service has no restart policy, and so is a Job.
fn wait_for_worker(machine: &PoweredMachine) {
    eventually("the worker runs", || {
        machine.try_shell("curl -sf -m 5 http://localhost:8082/ | grep -x worker")
    });
}

fn assert_up_changes_nothing(server: &PoweredMachine) {
    let before = pods(server);
    assert_has(
        &run(server, "sampan compose up --no-docker-check --dry-run"),
        &["no object would change"],
    );
    run(server, "sampan compose up --no-docker-check");
    assert_eq!(pods(server), before);
}

fn create_project(server: &PoweredMachine, nas: &Scratch) {
    let start = "exec serve $$GREETING $$(cat /site/* /motd /run/secrets/key)";
    let file = json!({"volumes": {"db": {}}, "secrets": {"key": {"file": "./key"}}, "services": {
        "web": {"image": "${IMAGE}", "restart": "always", "command": ["sh", "-c", start], "ports": ["8080:8080"], "env_file": "web.env",
            "secrets": ["key"], "volumes": ["./data:/data", "db:/db", "./site:/site:ro", "./motd:/motd:ro", format!("{}/photos:/photos", nas.path().display())]},
        // It has no volume, so nothing keeps it from starting before its files are back.
        "front": {"image": "${IMAGE}", "restart": "always", "command": ["sh", "-c", "exec serve $$(cat /site/*)"], "ports": ["8081:8080"],
            "volumes": ["./site:/site:ro", "./large:/large:ro"]},
        "worker": {"image": "${IMAGE}", "restart": "no", "command": ["serve", "worker"], "ports": ["8082:8080"], "volumes": ["db:/db"]},
        "seed": {"image": "${IMAGE}", "restart": "no", "command": ["sh", "-c", "echo once >>/data/seeded"], "volumes": ["./data:/data"]},
    }});
    std::fs::create_dir_all(server.path(PROJECT)).unwrap();
    std::fs::write(server.path(PROJECT).join("compose.yaml"), file.to_string()).unwrap();
    let summary = run(
        server,
        "echo IMAGE=sampan.test/web:1 >home.env; ln -s home.env .env; echo GREETING=hello >web.env
        mkdir data site large $NAS/photos; echo cat >$NAS/photos/first; echo page >site/page; echo motd >motd; echo key >key; head -c 1M /dev/zero >large/film
        chown -hR 1000:100 .; chmod 600 home.env key; chmod 750 . site
        sampan compose up --no-docker-check",
    );
    assert_has(
        &summary,
        &["./.env, ./compose.yaml, ./web.env, ./key, ./motd, ./site, ./large"],
    );
    run(server, "echo '# after the last up' >>web.env");
    assert_eq!(append(server, "1"), "1 1");
}

fn an_upgraded_cluster_backs_up_its_image_once_it_is_included(server: &PoweredMachine) {
    let setup = "echo secret >$NAS/password
        sampan backup setup $NAS/repository --password-file=$NAS/password --max-pause=5m --images=false";
    run(server, setup);
    eventually(
        "the leader has taken the backup that setup asks for",
        || {
            let requests = server.try_shell("sampan kubectl get configmap sampan-backup -n kube-system -o jsonpath='{.data.backup-request} {.data.served-request}'")?;
            let is_served = requests
                .trim()
                .split_once(' ')
                .is_some_and(|(last, served)| last == served);
            is_served.then_some(()).ok_or(requests)
        },
    );
    let said = run(server, &format!("{AS_UPGRADED}; sampan backup"));
    assert_has(&said, &["uploaded it"]);
    assert_has(&run(server, "sampan status || true"), &IMAGE_WAITS);
    let said = try_run(
        server,
        "cp -a $NAS/repository $NAS/early; sampan backup rehearse --from=$NAS/early --password-file=$NAS/password",
    );
    assert_has(
        &said.unwrap_err(),
        &["FAILED: image sampan.test/web:1: the repository has no snapshot of it"],
    );

    run(
        server,
        "sampan backup setup --images=true; sampan backup now",
    );
    assert!(!run(server, "sampan status || true").contains("sampan.test/web"));

    // As if another server had imported it, which is gone now. So it must not be read again.
    let said = run(
        server,
        r#"sampan kubectl get importedimages -o json | sed 's/"node": "pi1"/"node": "gone"/' | sampan kubectl replace -f -
        sampan backup now; sampan backup prune; sampan backup offsite $NAS/offsite; sampan backup offsite
        sampan backup rehearse --from=$NAS/offsite --password-file=$NAS/password; sampan backup offsite --off"#,
    );
    assert_has(&said, &["ok: image sampan.test/web:1"]);
}

fn a_project_that_is_down_keeps_its_image(server: &PoweredMachine) {
    // `down` would wait for the Pods of the dead machine.
    let forget = "sampan kubectl delete pods -n wiki --field-selector=spec.nodeName=pi2 --force";
    run(
        server,
        &format!("{forget}; sampan compose down -t 0; {AS_UPGRADED}"),
    );
    assert_has(&run(server, "sampan status || true"), &IMAGE_WAITS);
}

fn a_wiped_machine_gets_the_project_back<'lan>(
    mut lost: PoweredMachine,
    switch: &'lan Namespace,
    nas: &Scratch,
) -> PoweredMachine<'lan> {
    let files = run(&lost, LIST_FILES);
    lost.power_off(Unsynced::Kept);
    let mut server = boot("pi1", switch, 1, nas);
    server.data_dir.clone_from(&lost.data_dir);
    drop(lost);

    let restore = "$NAS/sampan restore --password-file=$NAS/password --no-start";
    let said = try_run(
        &server,
        &format!("{restore} --from=$NAS/early --data-dir=/var/lib/early"),
    );
    assert_has(
        &said.unwrap_err(),
        &[
            "NOT these images",
            "sampan.test/web:1, imported on server pi1",
        ],
    );
    let said = run(
        &server,
        &format!("test ! -e {PROJECT}; {restore} --from=$NAS/repository; $NAS/sampan install"),
    );
    assert_has(&said, &["restored image sampan.test/web:1"]);
    wait_for_page(&server);
    eventually("the service without a volume has read its files", || {
        server.try_shell("curl -sf -m 5 http://localhost:8081/ | grep -x page")
    });
    assert_eq!(run(&server, LIST_FILES), files);
    // Its Pod was lost with the machine, as under Docker.
    run(&server, "sampan compose start worker");
    assert_eq!(append(&server, "2"), "12 12");
    assert_up_changes_nothing(&server);
    server
}

fn a_deleted_file_comes_back_alone_and_with_a_removed_app(server: &PoweredMachine) {
    try_run(server, "sampan app restore wiki --path db/typo --yes").unwrap_err();
    wait_for_worker(server);

    let files = run(server, LIST_FILES);
    let said = run(server, "rm compose.yaml; sampan app restore wiki --files");
    assert_has(
        &said,
        &[
            "Restored the missing files on node pi1",
            "wiki/compose.yaml.",
        ],
    );

    let said = run(server, "sampan app remove wiki --yes; rm key");
    eventually("the passwords have gone with the project", || {
        let left = server.try_shell("sampan kubectl get secrets,roles,rolebindings -n kube-system -l compose.sampan.io/files-of -o name")?;
        left.is_empty().then_some(()).ok_or(left)
    });
    let way_back = said[said.rfind("sampan restore ").unwrap()..]
        .split(['`', '\n'])
        .next()
        .unwrap();
    let checkout = "mv data .data; mkdir data; echo >data/sample";
    let refusal = try_run(server, &format!("{checkout}; {way_back} --yes")).unwrap_err();
    assert_has(&refusal, &["nothing was changed", "wiki/data on node pi1"]);
    run(
        server,
        &format!("rm -r data; mv .data data; {way_back} --yes"),
    );
    assert_eq!(run(server, LIST_FILES), files);
    // A finished Job is not restored, so the set-up service runs again.
    run(server, "sampan compose up --no-docker-check");
    eventually("it has run", || {
        try_run(
            server,
            "sampan kubectl wait -n wiki job/seed --for=condition=Complete --timeout=10s",
        )
    });
}

fn a_move_is_refused_before_it_stops_anything(server: &PoweredMachine, agent: &PoweredMachine) {
    let before = pods(server);
    let can_read = |node: &str| {
        let secret =
            "$(sampan kubectl get secrets -n kube-system -l compose.sampan.io/files-of -o name)";
        try_run(server, &format!("sampan kubectl get {secret} -n kube-system --as=system:node:{node} --as-group=system:nodes")).is_ok()
    };
    let refusal = |expected: &[&str]| {
        let said = try_run(
            server,
            "sampan app move wiki --to pi2 --shared $NAS/photos --yes",
        )
        .unwrap_err();
        assert_has(&said, &[&["nothing was moved"], expected].concat());
    };

    run(
        server,
        "truncate -s 2G large/film; sampan compose up --no-docker-check",
    );
    refusal(&["backups leave out /var/lib/apps/wiki/large"]);
    run(server, "rm large/film; sampan compose up --no-docker-check");

    agent.shell("echo '/dev/sdb /var/lib/apps ext4 nofail' >/etc/fstab");
    refusal(&["/var/lib/apps is listed in /etc/fstab, but is not mounted"]);
    agent.shell("mkdir /var/lib/apps; mount -t tmpfs -o size=64k small /var/lib/apps");
    run(server, "head -c 1M /dev/urandom >data/photo");
    refusal(&["not enough free space in /var/lib/apps"]);
    agent.shell(&format!(
        "umount /var/lib/apps; rm /etc/fstab; mkdir -p {PROJECT}/data; touch {PROJECT}/data/own"
    ));
    refusal(&["/var/lib/apps/wiki/data has files already"]);
    run(agent, "rm data/own; echo other >motd");
    refusal(&["node pi2 has files that differ from the project's: /var/lib/apps/wiki/motd"]);

    assert_eq!(
        run(agent, "find . -type f; cat motd; rm -r /var/lib/apps"),
        "./motd\nother\n"
    );
    assert_eq!([can_read("pi1"), can_read("pi2")], [true, false]);
    assert_eq!(pods(server), before);
}

fn the_project_moves_with_its_data_and_files(server: &PoweredMachine, agent: &PoweredMachine) {
    assert_eq!(append(server, "3"), "123 123");
    run(server, "echo after the last up >large/other");
    let files = run(server, LIST_FILES);
    let said = run(
        server,
        "sampan app move wiki --to pi2 --shared $NAS/photos --yes",
    );
    assert_has(
        &said,
        &[
            "Moved wiki to node pi2",
            "no longer used",
            "pi1:/var/lib/apps/wiki/data",
        ],
    );
    assert!(!said.contains("warning"), "{said}");

    wait_for_page(agent);
    wait_for_worker(agent);
    assert_eq!(
        run(server, "sampan compose exec -T web ls -A /photos"),
        "first\n"
    );
    agent.shell("curl -sf --retry 20 --retry-all-errors --retry-delay 1 http://localhost:8081/ | grep -x page");
    assert_eq!(append(server, "4"), "1234 1234");
    assert_up_changes_nothing(server);
    assert_eq!(
        [run(server, LIST_FILES), run(agent, LIST_FILES)],
        [files.clone(), files]
    );
    assert_eq!(run(server, "cat data/records"), "123");
    run(
        server,
        "echo '# edited' >>compose.yaml; sampan compose up --no-docker-check",
    );
    std::fs::copy(
        server.path("/etc/sampan/sampan.yaml"),
        agent.path("/etc/admin.yaml"),
    )
    .unwrap();
    let older = format!(
        "sed -i s/127.0.0.1/{}/ /etc/admin.yaml; KUBECONFIG=/etc/admin.yaml sampan compose up --no-docker-check </dev/null",
        server.address()
    );
    assert_has(
        &try_run(agent, &older).unwrap_err(),
        &["Node pi1 has a newer version of /var/lib/apps/wiki/compose.yaml"],
    );
    assert_has(
        &run(
            server,
            "sampan app move wiki --to pi2 --shared $NAS/photos --yes; sampan app backup wiki",
        ),
        &["wiki is on node pi2"],
    );
}

fn the_project_returns_from_a_dead_machine(server: &PoweredMachine) {
    // The server has had the Compose file all along, and the owner has gone on editing it there.
    let command = "sampan app move wiki --to pi1 --shared $NAS/photos --yes";
    let said = try_run(server, command).unwrap_err();
    let advice = said
        .split('`')
        .find(|part| part.starts_with("sudo mv "))
        .unwrap();
    run(server, advice.trim_start_matches("sudo "));

    assert_has(
        &run(server, command),
        &[
            "Node pi2 cannot provide the data",
            "node pi1 keeps its own version of /var/lib/apps/wiki/compose.yaml",
            "Moved wiki to node pi1",
        ],
    );
    wait_for_page(server);
    wait_for_worker(server);
    assert_eq!(append(server, "5"), "12345 12345");
}
