//! `install.sh` and `sampan uninstall`, on machines made of namespaces: own network, own /etc, /run, /usr/local, /var.

mod architectures;
mod build;
mod data_dir;
mod piped;
mod playbook;
mod readme;
mod remote;
mod tools;

use std::path::Path;

use sampan_network::overlay::VXLAN4_LINK;
use sampan_network::settings::ROUTE_PROTOCOL;

use crate::support::machine::{Ended, Machine, difference, fails};
use crate::support::{Scratch, attempt, eventually, output, run, tools};

const POD: &str = "{apiVersion: v1, kind: Pod, metadata: {name: p}, spec: {terminationGracePeriodSeconds: 0, \
    containers: [{name: main, image: 'sampan.io/pause:1', imagePullPolicy: Never}]}}";

#[test]
fn installs_upgrades_and_leaves_without_an_init_system() {
    let machine = Machine::new("none");
    let before = machine.picture();
    let (data, kubeconfig) = (
        format!("--data-dir={}", machine.data_dir),
        "/etc/sampan/other.yaml",
    );
    let options = [
        "server",
        &data,
        "--write-kubeconfig",
        kubeconfig,
        "--node-name=i",
        "--token=not-for-others",
    ];
    let said = run(&mut machine.install(&options));
    assert!(
        said.contains(&format!("export KUBECONFIG={kubeconfig}")),
        "{said}"
    );
    assert!(
        said.contains(&format!("{}/server/node-token", machine.data_dir)),
        "{said}"
    );
    let processes = machine.shell("cat /proc/[0-9]*/cmdline | tr '\\0' ' '");
    assert!(
        !processes.contains("not-for-others"),
        "the token is in the process list"
    );
    assert!(run(&mut machine.kubectl(kubeconfig, "get nodes")).contains(" Ready"));
    machine.shell(&format!("echo \"{POD}\" >/var/log/pod.yaml"));
    run(&mut machine.kubectl(kubeconfig, "apply -f /var/log/pod.yaml"));
    run(&mut machine.kubectl(
        kubeconfig,
        "wait --for=condition=Ready pod/p --timeout=180s",
    ));
    let id = || {
        run(&mut machine.kubectl(
            kubeconfig,
            "get pod p -o jsonpath={.status.containerStatuses[0].containerID}",
        ))
    };
    let container = id();

    let said = run(&mut machine.install(&[]));
    assert!(
        said.contains("options as before: server --data-dir="),
        "{said}"
    );
    assert!(
        said.contains(&format!("export KUBECONFIG={kubeconfig}")),
        "{said}"
    );
    assert_eq!(id(), container, "an upgrade leaves containers alone");

    let answer = tour(&machine, kubeconfig);
    let refused = refusals(&machine, &data);
    assert_eq!(id(), container, "what was refused has stopped nothing");
    // This shows only at the start: beforehand, the port seems to be held by the running server.
    let squatter = machine.serve_at("http://[::1]:6443", Path::new("/var/log"));
    let taken = "the service exited: cannot listen on [::1]:6443";
    let base = ["server", &data, "--write-kubeconfig", kubeconfig];
    let told = fails(&mut machine.install(&[&base[..], &["--bind-address=0.0.0.0,::1"]].concat()));
    assert!(told.contains(taken), "{told}");
    run(&mut machine.install(&[]));
    let told = fails(
        machine
            .install(&[])
            .env("SAMPAN_BIND_ADDRESS", "0.0.0.0,::1"),
    );
    assert!(told.contains(taken), "{told}");
    drop(squatter);
    run(&mut machine.install(&[]));
    // The one that runs is not known any more, and answers.
    machine.shell("cp /run/sampan.pid /run/kept.pid; rm /run/sampan.pid");
    let told = fails(&mut machine.install(&[]));
    assert!(
        told.contains("the service exited: another sampan already runs"),
        "{told}"
    );
    machine.shell("mv /run/kept.pid /run/sampan.pid");
    run(&mut machine.install(&[]));
    assert_eq!(id(), container);

    let would = run(&mut machine.sampan(&["uninstall", "--dry-run"]));
    assert!(
        would.contains("would remove file /usr/local/bin/sampan"),
        "{would}"
    );
    assert_eq!(id(), container, "a dry run does nothing");
    let said = run(&mut machine.sampan(&["uninstall"]));
    assert!(
        said.contains(&format!("kept: {}", machine.data_dir)),
        "{said}"
    );
    machine.shell("rm -rf /var/log/pod.yaml /var/lib/.kube");
    let left = difference(&before, &machine.picture());
    let data_only = |line: &&String| !line.starts_with(&format!("+{}", machine.data_dir));
    let left: Vec<_> = left.iter().filter(data_only).collect();
    assert!(left.is_empty(), "left after an uninstall: {left:#?}");

    // The same cluster again, from what was kept.
    run(&mut machine.install(&[
        "server",
        &data,
        "--write-kubeconfig",
        kubeconfig,
        "--node-name=i",
    ]));
    eventually("the Pod runs again", || {
        attempt(&mut machine.kubectl(kubeconfig, "wait --for=condition=Ready pod/p --timeout=1s"))
    });
    let said = run(&mut machine.sampan(&["uninstall", "--purge"]));
    machine.shell("rm -rf /var/lib/.kube");
    let left = difference(&before, &machine.picture());
    assert!(left.is_empty(), "left after a purge: {left:#?}");
    println!(
        "install (no init system): installed, an archive written over 3 s imported once (its Pod {answer} answers by name), \
         upgraded in place 4 times, {refused} wrong calls refused with the server going on, \
         3 failed starts told their reason, uninstalled 2 times; {} facts of the machine as before, {} steps taken back",
        before.len(),
        said.lines().count()
    );
}

/// The tutorial's way without a registry: an image of the machine's own busybox, copied slowly, imported once.
fn tour(machine: &Machine, kubeconfig: &str) -> String {
    let root = env!("CARGO_MANIFEST_DIR");
    let folder = format!("{}/agent/images", machine.data_dir);
    let busybox = tools().join("busybox/bin/busybox").display().to_string();
    // A copy in twenty parts, as over a slow line.
    machine.shell(&format!(
        "BUSYBOX={busybox} {root}/packaging/web-image.sh >/var/lib/web.tar && mkdir -p {folder} && \
         size=$(wc -c </var/lib/web.tar) && exec 3>{folder}/web.tar && part=0 && while [ $part -lt 20 ]; do \
         dd if=/var/lib/web.tar bs=$((size / 19)) skip=$part count=1 status=none >&3; part=$((part + 1)); sleep 0.15; done"
    ));
    let kubectl = |arguments: &str| run(&mut machine.kubectl(kubeconfig, arguments));
    kubectl("create deployment web --image=sampan.test/web:1 --replicas=2");
    kubectl("expose deployment web --port=80 --target-port=8080");
    kubectl("rollout status deployment web --timeout=180s");
    let answer = eventually("the Service answers by its name", || {
        let url = "http://web.default.svc.cluster.local";
        let asking = format!("exec deploy/web -- wget -qO- {url}");
        attempt(&mut machine.kubectl(kubeconfig, &asking))
    });
    assert!(answer.starts_with("web-"), "{answer}");
    let log = machine.shell("cat /var/log/sampan.log");
    let about = |text: &str| log.lines().filter(|line| line.contains(text)).count();
    assert_eq!(about("images imported"), 1, "{log}");
    assert_eq!(about("cannot import"), 0, "{log}");
    assert_eq!(about("another program changed the pod network"), 0, "{log}");
    kubectl("delete service/web deployment/web --wait=true");
    machine.shell("rm /var/lib/web.tar");
    answer.trim().to_owned()
}

/// Calls that are refused before anything is done: the process goes on, and so does every file. Returns how many.
fn refusals(machine: &Machine, data: &str) -> usize {
    const ROWS: &[(&[&str], &str)] = &[
        (&["--cluster-cidr=none"], "option --cluster-cidr (flag)"),
        (
            &["--cluster-cidr=10.43.0.0/17"],
            "--cluster-cidr=10.43.0.0/17 and --service-cidr=10.43.0.0/16 overlap",
        ),
        (
            &["--cluster-cidr=10.44.0.0/16"],
            "the cluster was created with --cluster-cidr=10.42.0.0/16, and now it is 10.44.0.0/16",
        ),
        (
            &["--service-cidr=10.97.0.0/16", "--data-dir=/var/lib/new"],
            "--service-cidr=10.97.0.0/16 contains 10.97.0.1, an address of this host",
        ),
        (
            &["--kube-apiserver-arg=token-auth-flie=/x"],
            "unsupported API server argument token-auth-flie",
        ),
        (
            &["--bind-address=10.97.0.99"],
            "this machine does not have that address",
        ),
        (&["--kubelet-arg=max-pods=x"], "--kubelet-arg=max-pods=x"),
        (&["--clutser-cidr=10.44.0.0/16"], "--clutser-cidr"),
        (
            &["--flannel-backend", "ipsec"],
            "expected vxlan, host-gw, wireguard-native or none",
        ),
        (&["surplus"], "surplus"),
        (&["--tls-san"], "a value is required for '--tls-san"),
    ];
    let picture = "md5sum /etc/sampan/* /usr/local/bin/sampan; cat /run/sampan.pid; kill -0 $(cat /run/sampan.pid)";
    let before = machine.shell(picture);
    for (options, expected) in ROWS {
        let told = fails(&mut machine.install(&[&["server", data], *options].concat()));
        assert!(
            told.contains(expected) && told.contains("nothing was done"),
            "{told}"
        );
        assert_eq!(machine.shell(picture), before, "{options:?}");
    }
    for call in [&["--help"][..], &["server", "--help"], &["agent", "-h"]] {
        let said = run(&mut machine.install(call));
        assert!(
            said.contains("./install.sh [--quick] [server|agent]"),
            "{said}"
        );
        assert_eq!(machine.shell(picture), before, "{call:?}");
    }
    let mut check = machine.sampan(&["server", data, "--check"]);
    let checked = output(check.env("SAMPAN_DATADIR", "/x"));
    let told = String::from_utf8_lossy(&checked.stderr).into_owned();
    let warning = "warning: ignoring unknown environment variable SAMPAN_DATADIR; did you mean SAMPAN_DATA_DIR?";
    assert!(checked.status.success() && told.contains(warning), "{told}");
    ROWS.len() + 3
}

/// Starts what the unit says, as systemd would.
const SYSTEMCTL: &str = r#"
unit=/etc/systemd/system/sampan.service
case $* in
"restart --no-block sampan")
    [ ! -f /run/fake.pid ] || kill "$(cat /run/fake.pid)"
    set -a; . /etc/sampan/sampan.env; set +a
    setsid sh -c "exec $(sed -n 's/%%/%/g; s/[$][$]/\\$/g; s/^ExecStart=//p' $unit)" >>/var/log/journal.txt 2>&1 </dev/null &
    echo $! >/run/fake.pid ;;
"disable --now sampan") kill "$(cat /run/fake.pid)"; rm /run/fake.pid ;;
esac
"#;
const RC_SERVICE: &str = r#"
case $* in
"sampan restart")
    . /etc/conf.d/sampan
    eval "set -- $SAMPAN_OPTIONS"
    set -a; . /etc/sampan/sampan.env; set +a
    setsid "$SAMPAN_BIN" "$SAMPAN_ROLE" "$@" >>/var/log/sampan.log 2>&1 </dev/null &
    echo $! >/run/fake.pid ;;
"--ifstarted sampan stop") kill "$(cat /run/fake.pid)"; rm /run/fake.pid ;;
esac
"#;

/// A control plane alone: what is tried here is the service.
fn service_round(machine: &Machine, expected_start: &[&str], expected_end: &[&str]) -> usize {
    machine.calls();
    let before = machine.picture();
    let odd = "--private-registry=/a\"b $HOME %n 'c'";
    let data = format!("--data-dir={}", machine.data_dir);
    let said = run(&mut machine.install(&["server", "--disable-agent", &data, odd]));
    assert!(
        said.contains("export KUBECONFIG=/etc/sampan/sampan.yaml"),
        "{said}"
    );
    assert_eq!(machine.calls(), expected_start);
    // The options of the service are known: it has no node to wait for.
    assert!(run(&mut machine.sampan(&["status"])).contains("server: ready"));
    let processes = machine.shell("cat /proc/[0-9]*/cmdline | tr '\\0' '\\n'");
    assert!(
        processes.lines().any(|line| line == odd),
        "an option was changed on its way: {processes}"
    );
    run(&mut machine.sampan(&["uninstall", "--purge"]));
    assert_eq!(machine.calls(), expected_end);
    machine.shell(
        "rm -f /var/log/journal.txt /etc/sampan/sampan.yaml; rmdir /etc/sampan 2>/dev/null || true",
    );
    let left = difference(&before, &machine.picture());
    assert!(left.is_empty(), "left: {left:#?}");
    before.len()
}

#[test]
fn installs_a_systemd_service() {
    let mut machine = Machine::new("systemd");
    machine.without_a_clone();
    machine.shell("mkdir -p /run/systemd/system");
    machine.fake("systemctl", SYSTEMCTL);
    machine.fake("journalctl", "cat /var/log/journal.txt");
    let start = [
        "systemctl daemon-reload",
        "systemctl enable --quiet sampan",
        "systemctl restart --no-block sampan",
    ];
    let end = [
        "systemctl disable --now sampan",
        "systemctl stop sampan-containers",
        "systemctl daemon-reload",
    ];
    let facts = service_round(&machine, &start, &end);
    let data = format!("--data-dir={}", machine.data_dir);
    run(machine
        .install(&["server", "--private-registry=/a b", &data])
        .env("SAMPAN_SKIP_START", "1"));
    machine.calls();
    let unit = "/etc/systemd/system/sampan.service";
    let about_it = machine.shell(&format!("sed -n '/^.Unit.$/,/^$/p' {unit}"));
    assert!(
        about_it.contains("\nStartLimitIntervalSec=0\n"),
        "systemd gives up after some failed starts: {about_it}"
    );
    let verified = output(
        machine
            .command("/usr/bin/systemd-analyze")
            .args(["verify", "--man=no", unit]),
    );
    let told = String::from_utf8_lossy(&verified.stderr).into_owned();
    assert!(
        verified.status.success() && !told.contains("sampan.service:"),
        "{told}"
    );
    machine.fake("systemctl", "");
    run(&mut machine.sampan(&["uninstall", "--purge"]));
    println!(
        "install (systemd): unit verified by systemd-analyze, started, removed; {facts} facts as before"
    );
}

#[test]
fn installs_an_openrc_service() {
    let machine = Machine::new("openrc");
    machine.shell("mkdir -p /etc/conf.d /etc/init.d");
    machine.fake("rc-service", RC_SERVICE);
    machine.fake("rc-update", "");
    let start = [
        "rc-update -q add sampan default",
        "rc-service sampan restart",
    ];
    let end = [
        "rc-service --ifstarted sampan stop",
        "rc-update -q delete sampan",
    ];
    let facts = service_round(&machine, &start, &end);
    println!("install (OpenRC): service started, removed; {facts} facts as before");
}

#[test]
fn crun_is_added_only_on_request_and_may_be_missing() {
    const INSTALL: &str = "apt-get install -y -qq --no-install-recommends --no-remove crun";
    let machine = Machine::new("crun");
    machine.shell("rm /usr/local/sbin/crun");
    machine.hide("crun");
    machine.hide("rc-service");
    let data = &machine.data_dir;
    let install = |option: &str| {
        let mut command = machine.install(&["server", &format!("--data-dir={data}"), option]);
        let said = run(command.env("SAMPAN_SKIP_START", "1"));
        (machine.calls().iter().any(|call| call == INSTALL), said)
    };

    machine.fake(
        "apt-get",
        "echo 'E: Unable to locate package crun' >&2; exit 100",
    );
    assert!(!install("--default-runtime=runc").0);
    assert!(!install("--default-runtime=").0);
    let (is_tried, said) = install("--default-runtime=crun");
    assert!(
        is_tried && said.contains("warning: Pods will run on runc"),
        "{said}"
    );

    machine.fake("apt-get", "");
    assert!(install("--default-runtime=crun").0);
    let would = run(&mut machine.sampan(&["uninstall", "--dry-run"]));
    assert!(would.contains("kept: the packages crun"), "{would}");
}

#[test]
fn packages_come_from_the_distribution_and_none_is_removed() {
    const ROWS: &[(&str, &str)] = &[
        (
            "apt-get",
            "apt-get install -y -qq --no-install-recommends --no-remove containerd runc",
        ),
        ("apk", "apk add --quiet containerd runc"),
        (
            "dnf",
            "dnf install -y -q --setopt=clean_requirements_on_remove=False containerd runc",
        ),
        ("pacman", "pacman -S --noconfirm --needed containerd runc"),
        (
            "zypper",
            "zypper --non-interactive install --no-recommends containerd runc",
        ),
    ];
    let machine = Machine::new("pkg");
    let data = format!("--data-dir={}", machine.data_dir);
    let skip = |machine: &Machine| {
        let mut command = machine.install(&["server", &data]);
        command.env("SAMPAN_SKIP_START", "1");
        command
    };
    // Neither a runtime nor a package manager of the machine's own.
    for name in ["containerd", "runc", "apt-get", "rc-service"] {
        machine.hide(name);
    }
    let failed = output(&mut skip(&machine));
    assert!(String::from_utf8_lossy(&failed.stderr).contains("cannot install containerd runc"));
    for (name, expected) in ROWS {
        machine.fake(name, "");
        machine.calls();
        run(&mut skip(&machine));
        let calls = machine.calls();
        assert_eq!(
            calls.last().map(String::as_str),
            Some(*expected),
            "{calls:?}"
        );
        machine.shell(&format!("rm /usr/local/bin/{name}"));
    }
    let would = run(&mut machine.sampan(&["uninstall", "--dry-run"]));
    assert!(
        would.contains("kept: the packages containerd runc"),
        "{would}"
    );
    // Automatic upgrades hold the lock, and the package brings a service along.
    machine.fake(
        "apt-get",
        "if [ $2 = -y ] && mkdir /run/held; then echo 'E: Could not get lock /x' >&2; exit 100; fi",
    );
    machine.shell("mkdir -p /run/systemd/system");
    machine.fake("systemctl", "");
    let said = run(&mut skip(&machine));
    assert!(said.contains("waiting for the package manager"), "{said}");
    let expected = [ROWS[0].1, ROWS[0].1, "systemctl disable --now containerd"];
    assert_eq!(machine.calls()[2..5], expected);

    // A machine with Docker's packages, which conflict with the distribution's.
    machine.fake(
        "apt-get",
        "[ \"$2\" != -s ] || echo 'Remv containerd.io [1.7]'",
    );
    let failed = output(&mut skip(&machine));
    let told = String::from_utf8_lossy(&failed.stderr).into_owned();
    assert!(
        !failed.status.success() && told.contains("would remove containerd.io"),
        "{told}"
    );
    let calls = machine.calls();
    assert!(
        !calls
            .iter()
            .any(|call| call.starts_with("apt-get install -y")),
        "{calls:?}"
    );
    machine.shell("rm /usr/local/bin/apt-get");
    run(&mut machine.sampan(&["uninstall", "--purge"]));
    println!(
        "install: {} package managers called right; an installation that would remove a package is refused",
        ROWS.len()
    );
}

#[test]
fn check_names_the_command_that_lets_pods_through() {
    let machine = Machine::new("check");
    let sampan = env!("CARGO_BIN_EXE_sampan");
    let check = || {
        output(
            machine
                .command(sampan)
                .args(["check", "--data-dir", &machine.data_dir]),
        )
    };
    let clean = check();
    assert!(
        clean.status.success(),
        "{}",
        String::from_utf8_lossy(&clean.stdout)
    );
    machine.shell("nft add table ip filter; nft add chain ip filter FORWARD '{ type filter hook forward priority 0; policy drop; }'; nft add rule ip filter FORWARD drop");
    let told = check();
    let text = String::from_utf8_lossy(&told.stdout).into_owned();
    assert!(!told.status.success());
    for command in [
        "iptables -I FORWARD -s 10.42.0.0/16 -j ACCEPT",
        "iptables -I FORWARD -d 10.42.0.0/16 -j ACCEPT",
    ] {
        assert!(text.contains(command), "{text}");
    }
    let rules = machine.shell("nft list ruleset");
    assert!(
        !rules.contains("accept;"),
        "others' rules are not changed: {rules}"
    );
    println!(
        "check: a FORWARD chain that drops is named with 2 exact commands; {} lines",
        text.lines().count()
    );
}

#[test]
fn options_that_are_not_given_again_stay() {
    let machine = Machine::new("kept");
    let folder = &machine.data_dir;
    let data = format!("--data-dir={folder}");
    let install = |options: &[&str]| {
        let mut command = machine.install(options);
        command.env("SAMPAN_SKIP_START", "1");
        command
    };
    let kept = || {
        machine
            .shell("cat /etc/sampan/arguments")
            .replace('\n', " ")
    };
    let rest = "--tls-san a --node-label=x=y";
    let first = [
        &["server", "--disable-agent", &data][..],
        &rest.split(' ').collect::<Vec<_>>(),
    ];
    run(&mut install(&first.concat()));
    run(&mut install(&["--https-listen-port=7443", "--tls-san=b"]));
    let base = format!("server --disable-agent {data}");
    assert_eq!(
        kept().trim(),
        format!("{base} --node-label=x=y --https-listen-port=7443 --tls-san=b")
    );
    let listed = machine.shell("cat /etc/sampan/installed");
    assert!(listed.contains(&format!("data-dir {folder}\n")), "{listed}");
    run(install(&["--https-listen-port="]).env("SAMPAN_NODE_LABEL", "x=z"));
    assert_eq!(kept().trim(), format!("{base} --tls-san=b"));

    // Options that are unknown are not dropped.
    machine.shell(
        "mv /etc/sampan/arguments /var/lib/whole; head -n 2 /var/lib/whole >/etc/sampan/arguments",
    );
    let told = fails(&mut install(&[]));
    assert!(told.contains("/etc/sampan/arguments is damaged"), "{told}");
    machine.shell("mv /var/lib/whole /etc/sampan/arguments");

    machine.shell("umask 000; SAMPAN_SKIP_START=1 SAMPAN_BIN_DIR=/var/lib/new/bin sampan install");
    assert_eq!(
        machine.shell("find /var/lib/new /etc/sampan -perm /022"),
        ""
    );

    // Other data would be another cluster, and nobody would look after the containers of this one.
    machine.shell(&format!("mkdir -p {folder}/server"));
    let told = fails(&mut install(&["--data-dir=/var/lib/elsewhere"]));
    assert!(
        told.contains(folder) && told.contains("nothing was done"),
        "{told}"
    );
    run(&mut install(&[&format!("{data}/")]));
    machine.shell(&format!("mv {folder} /var/lib/moved"));
    run(&mut install(&["--data-dir=/var/lib/moved"]));
    run(&mut machine.sampan(&["uninstall", "--purge"]));
    println!(
        "install: 4 options kept, replaced and dropped one by one; another data directory refused"
    );
}

#[test]
fn a_server_waits_for_its_data_disk() {
    let machine = Machine::new("late");
    let point = &machine.data_dir;
    let mount = format!("mkdir -p /var/lib/disk {point} && mount --bind /var/lib/disk {point}");
    machine.shell(&mount);
    let options = ["server", "--disable-agent", "--data-dir", point];
    run(&mut machine.install(&options));
    let kubectl = |arguments| machine.kubectl("/etc/sampan/sampan.yaml", arguments);
    run(&mut kubectl("create configmap mine"));
    machine.shell(&format!(
        "kill $(cat /run/sampan.pid); flock {point}/lock true; umount -l {point}"
    ));

    let line = format!("exec sampan {} 2>/var/log/late", options.join(" "));
    let server = Ended(machine.command("sh").args(["-c", &line]).spawn().unwrap());
    let reason = format!("is not mounted at {point}");
    eventually("the server says what it waits for", || {
        attempt(machine.command("grep").args([&reason, "/var/log/late"]))
    });
    for command in ["status", "install"] {
        let said = fails(&mut machine.sampan(&[command]));
        assert!(said.contains(&reason), "{said}");
    }
    // A record that is empty, cut or unreadable does not end the wait.
    let record = "/etc/sampan/installed";
    machine.shell(&format!("cp {record} /var/lib/whole"));
    for damage in [
        format!("truncate -s 30 {record}"),
        format!("truncate -s 0 {record}"),
        format!("ln -sfT /etc {record}"),
    ] {
        machine.shell(&damage);
        let said = fails(&mut machine.sampan(&["status", "--data-dir", point]));
        assert!(
            said.contains("cannot tell") && said.contains(record),
            "{said}"
        );
    }
    machine.shell(&format!(
        "cp /var/lib/whole {record}.new; mv -T {record}.new {record}"
    ));
    assert_eq!(machine.shell(&format!("ls -A {point}")), "");

    machine.shell(&mount);
    eventually("the same cluster is back", || {
        attempt(&mut kubectl("get configmap mine"))
    });
    drop(server);
    machine.shell(&format!("umount -l {point}"));
}

#[test]
fn an_uninstall_that_failed_goes_on_later() {
    let machine = Machine::new("again");
    let before = machine.picture();
    let data = format!("--data-dir={}", machine.data_dir);
    run(machine
        .install(&["server", "--disable-agent", &data])
        .env("SAMPAN_SKIP_START", "1"));
    // Neither a record that is cut nor a slip purges the directory above.
    let record = "/etc/sampan/installed";
    machine.shell(&format!(
        "mv {record} /var/lib/whole; printf 'service none\\ndata-dir /var/lib' >{record}"
    ));
    let told = fails(&mut machine.sampan(&["uninstall", "--purge"]));
    assert!(told.contains(&format!("{record} is damaged")), "{told}");
    machine.shell(&format!("cp /var/lib/whole {record}"));
    let told = fails(&mut machine.sampan(&["uninstall", "--purge", "--data-dir=/var/lib"]));
    assert!(told.contains("is not a data directory"), "{told}");
    machine.shell("rm /var/lib/whole");

    let disk = format!("{}/server/disk", machine.data_dir);
    machine.shell(&format!(
        "mkdir -p {disk} && mount -t tmpfs disk {disk} && touch {disk}/theirs"
    ));
    let told = fails(&mut machine.sampan(&["uninstall", "--purge"]));
    assert!(told.contains("`sampan uninstall --purge` again"), "{told}");
    machine.shell(&format!(
        "test -f {disk}/theirs && test -x /usr/local/bin/sampan && test -f /etc/sampan/installed && umount {disk}"
    ));
    run(&mut machine.sampan(&["uninstall", "--purge"]));
    let left = difference(&before, &machine.picture());
    assert!(left.is_empty(), "left after a purge: {left:#?}");
    println!("uninstall: stopped by a disk in the data, gone on with after it was unmounted");
}

#[test]
fn an_uninstall_that_nobody_listens_to_is_finished() {
    let machine = Machine::new("deaf");
    let before = machine.picture();
    let data = format!("--data-dir={}", machine.data_dir);
    run(machine
        .install(&["server", "--disable-agent", &data])
        .env("SAMPAN_SKIP_START", "1"));
    let deaf = |arguments: &[&str]| {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut command = machine.sampan(arguments);
        command.stdout(writer.try_clone().unwrap()).stderr(writer);
        command.status().unwrap().code()
    };
    assert_eq!(deaf(&["version"]), Some(0));
    // It says no, and nobody hears it.
    assert_eq!(deaf(&["agent", "--check"]), Some(1));
    assert_eq!(deaf(&["uninstall", "--purge"]), Some(0));
    let left = difference(&before, &machine.picture());
    assert!(left.is_empty(), "left after a purge: {left:#?}");
    println!("uninstall: finished although its output led nowhere");
}

#[test]
fn the_commands_that_check_names_are_enough() {
    const ROWS: &[&str] = &[
        "add chain inet fw in { type filter hook input priority 0; policy drop; }",
        "add chain inet fw through { type filter hook forward priority 0; policy drop; }",
        // As firewalld and others do: the policy is to accept, and the last rule is not.
        "add chain inet fw in { type filter hook input priority 0; }; add rule inet fw in ct state established accept; add rule inet fw in reject",
    ];
    let machine = Machine::new("enough");
    let check = || {
        let mut command = machine.command(env!("CARGO_BIN_EXE_sampan"));
        let found = output(command.args(["check", "--data-dir", &machine.data_dir]));
        (
            found.status.success(),
            String::from_utf8_lossy(&found.stdout).into_owned(),
        )
    };
    let mut count = 0;
    for row in ROWS {
        machine.shell(&format!("nft 'add table inet fw; {row}'"));
        let (well, told) = check();
        assert!(!well, "{row}: {told}");
        let commands = told.lines().filter_map(|line| line.split_once("run: "));
        for command in commands.flat_map(|(_, commands)| commands.split("; ")) {
            machine.shell(command);
            count += 1;
        }
        let (well, told) = check();
        assert!(well, "{row}: {told}");
        machine.shell("nft delete table inet fw");
    }

    // firewalld trusts the Pod range. Of two other nodes, one has a direct route and one is behind the overlay.
    machine.shell(&format!(
        "nft 'add table inet firewalld; add chain inet firewalld through {{ type filter hook forward priority 0; policy drop; }}; \
         add rule inet firewalld through ip saddr 10.42.0.0/16 accept' && ip link add lan up type veth peer name {VXLAN4_LINK} && \
         ip link set {VXLAN4_LINK} up && ip route add 10.42.1.0/24 via 192.0.2.8 dev lan onlink proto {ROUTE_PROTOCOL} && \
         ip route add 10.42.2.0/24 via 192.0.2.9 dev {VXLAN4_LINK} onlink proto {ROUTE_PROTOCOL}"
    ));
    let (well, told) = check();
    let remedy = "run: firewall-cmd --permanent --zone=trusted --add-source=192.0.2.8; firewall-cmd --reload";
    assert!(well && told.contains(remedy), "{told}");
    machine.shell("nft add rule inet firewalld through ip saddr 192.0.2.8 accept");
    let (_, told) = check();
    assert!(told.contains("ok: firewall"), "{told}");
    println!(
        "check: {} chains that drop were told, and no more after the {count} commands that it named",
        ROWS.len()
    );
}

#[test]
fn a_node_that_cannot_run_pods_fails_the_installation() {
    let machine = Machine::new("broken");
    machine.shell(
        "nft 'add table inet fw; add chain inet fw through { type filter hook forward priority 0; policy drop; }'",
    );
    let data = format!("--data-dir={}", machine.data_dir);
    let told = fails(&mut machine.install(&[&data]));
    assert!(told.contains("this node cannot run Pods"), "{told}");
    let (_, remedy) = told
        .lines()
        .find_map(|line| line.split_once("run: "))
        .unwrap();
    machine.shell(remedy);
    // The machine's name server is dead, as in an air gap: that only warns.
    let said = run(&mut machine.sampan(&["install"]));
    assert!(
        said.contains("warning: upstream DNS") && said.contains("sampan: ready"),
        "{said}"
    );
}

#[test]
fn installs_an_agent() {
    let machine = Machine::new("agent");
    let before = machine.picture();
    // A server beside it, as another machine would run it.
    let other = Scratch::new("srv");
    let folder = other.path().display().to_string();
    let server = machine
        .command(env!("CARGO_BIN_EXE_sampan"))
        .args(["server", "--disable-agent", "--advertise-address=10.97.0.1"])
        .arg(format!("--data-dir={folder}/d"))
        .arg(format!("--write-kubeconfig={folder}/kubeconfig"))
        .stderr(std::fs::File::create(other.path().join("log")).unwrap())
        .spawn()
        .unwrap();
    let server = Ended(server);
    let token = eventually("the server has a token", || {
        std::fs::read_to_string(other.path().join("d/server/node-token"))
            .map_err(|error| error.to_string())
    });
    let with_server = machine.picture();
    let data = format!("--data-dir={}", machine.data_dir);
    let url = "--server=https://10.97.0.1:6443";
    let told = fails(
        machine
            .install(&[&data])
            .env("SAMPAN_SERVER", "https://10.97.0.1"),
    );
    assert!(told.contains("but no role"), "a second cluster: {told}");
    let told = fails(&mut machine.install(&["agent", url, &data]));
    assert!(
        told.contains("no token was given") && told.contains("nothing was done"),
        "{told}"
    );
    // A first start that fails: what comes next is an agent all the same.
    let options = ["agent", url, &data, "--node-name=i", "--token"];
    let told = fails(&mut machine.install(&[&options[..], &["wrong"]].concat()));
    assert!(told.contains("the service exited: the server"), "{told}");
    let told = fails(&mut machine.install(&[]));
    assert!(told.contains("the service exited: the server"), "{told}");
    let said = run(&mut machine.install(&[&options[..], &[token.trim()]].concat()));
    assert!(said.contains("the agent runs"), "{said}");
    let nodes = run(&mut machine.kubectl(&format!("{folder}/kubeconfig"), "get nodes"));
    assert!(
        nodes
            .lines()
            .any(|line| line.starts_with("i ") && line.contains(" Ready ")),
        "{nodes}"
    );
    // What another machine's node says is no word about this server's own.
    let status = |options: &[&str]| {
        let mut command = machine.sampan(&["status", "--data-dir", &format!("{folder}/d")]);
        command.args(options);
        command
    };
    let told = fails(&mut status(&[]));
    assert!(
        told.contains("the node of this machine is not ready"),
        "{told}"
    );
    assert!(run(&mut status(&["--disable-agent"])).contains("node i: ready"));
    let kubectl = |arguments: &str| machine.kubectl(&format!("{folder}/kubeconfig"), arguments);
    machine.shell(&format!("echo \"{POD}\" >/var/log/pod.yaml"));
    run(&mut kubectl("apply -f /var/log/pod.yaml"));
    run(&mut kubectl(
        "wait --for=condition=Ready pod/p --timeout=180s",
    ));
    let id = || {
        run(&mut kubectl(
            "get pod p -o jsonpath={.status.containerStatuses[0].containerID}",
        ))
    };
    let container = id();
    // The token is not needed again, nor are the options.
    let said = run(&mut machine.install(&[]));
    assert!(
        said.contains("options as before: agent --server=https://10.97.0.1:6443"),
        "{said}"
    );
    assert!(fails(&mut machine.install(&["server"])).contains("is installed as agent"));
    // Even if nobody knows any more how it was installed, an agent does not become a server.
    machine.shell("mv /etc/sampan/arguments /etc/sampan/kept");
    let told = fails(&mut machine.install(&[]));
    assert!(told.contains("this machine is an agent"), "{told}");
    let told = fails(&mut machine.install(&["server", &data]));
    assert!(
        told.contains("is the data directory of an agent") && told.contains("nothing was done"),
        "{told}"
    );
    machine.shell("mv /etc/sampan/kept /etc/sampan/arguments");
    run(&mut machine.install(&[]));
    assert_eq!(id(), container, "the Pod goes on");
    machine.shell("rm /var/log/pod.yaml");

    // A stop leaves only files: no process, mount, link or rule.
    run(&mut machine.sampan(&["stop-all"]));
    let mut left = difference(&with_server, &machine.picture());
    let is_file = |line: &str| matches!(line.rsplit(' ').nth(1), Some("f" | "d" | "l" | "s"));
    left.retain(|line| !is_file(line));
    assert!(left.is_empty(), "left after a stop: {left:#?}");
    let data_dir = &machine.data_dir;
    machine.shell(&format!("mv {data_dir} /var/lib/aside"));
    let told = fails(&mut machine.install(&[]));
    assert!(told.contains("has held this machine's data"), "{told}");
    machine.shell(&format!("mv /var/lib/aside {data_dir}"));

    run(&mut machine.sampan(&["uninstall", "--purge"]));
    drop(server);
    machine.shell("rm -rf /var/lib/.kube");
    let left = difference(&before, &machine.picture());
    assert!(left.is_empty(), "left after a purge: {left:#?}");
    println!(
        "install (agent): 2 starts with a wrong token told so, joined, upgraded 2 times without its token being given again \
         with 1 Pod going on, 3 calls that would make it a server refused, purged; {} facts as before",
        before.len()
    );
}
