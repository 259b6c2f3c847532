//! What happens in a house. Every event starts from a healthy cluster, and ends with all machines on and connected.

use std::ops::Range;
use std::time::Duration;

use rand::RngExt as _;

use super::checks::{self, poll};
use super::setup::{AGENT, House, K3S_SERVER, KUBECTL, copy_executable};
use super::{calendar, failover, messages, notes, shed, year};
use crate::support::image;
use crate::support::power::{PoweredMachine, Unsynced};

pub(super) struct Event {
    pub(super) name: &'static str,
    pub(super) run: fn(&mut House),
    /// Whether the short form of the test may draw it.
    pub(super) is_quick: bool,
}

const fn quick(name: &'static str, run: fn(&mut House)) -> Event {
    Event {
        name,
        run,
        is_quick: true,
    }
}

const fn slow(name: &'static str, run: fn(&mut House)) -> Event {
    Event {
        name,
        run,
        is_quick: false,
    }
}

pub(super) const TABLE: &[Event] = &[
    quick("power-cut", power_cut),
    quick("blackout", blackout),
    slow("late-boot", late_boot),
    quick("offline-boot", offline_boot),
    slow("database-boots-alone", database_boots_alone),
    slow("pulled-cable", pulled_cable),
    slow("dead-machine", dead_machine),
    slow("dead-agent", dead_agent),
    slow("lost-quorum", lost_quorum),
    slow("no-registry", no_registry),
    slow("cuts-without-registry", failover::cuts_without_registry),
    slow("long-reboots", failover::long_reboots),
    slow("pool-restart", failover::pool_restart),
    slow("rolling-reboot", super::reboot::servers),
    slow("reboot-window", super::reboot::window),
    slow("restored-reboot", super::reboot::restored_order),
    quick("new-address", new_address),
    slow("new-router", new_router),
    quick("restart", restart),
    slow("upgrade", upgrade),
    quick("backup", backup),
    slow("restore", restore),
    slow("volume-restore", volume_restore),
    slow("undo", super::undo::by_manifest),
    slow("compose-undo", super::undo::by_compose),
    slow("helm-undo", super::undo::by_helm),
    slow("shared-undo", super::undo::beside_another_project),
    slow("app-remove", notes::remove_and_bring_back),
    quick("volume-move", volume_move),
    slow("app-move", super::moving::through_a_power_cut),
    slow("ca-rotation", ca_rotation),
    slow("uplink-flaps", shed::uplink_flaps),
    slow("slow-uplink", shed::slow_uplink),
    slow("shed-boots-offline", shed::boots_without_uplink),
    quick("new-image", new_image),
    slow("new-disk", new_disk),
    quick("month", calendar::month),
    quick("boot-in-1970", calendar::boot_in_1970),
    quick("boot-last-year", calendar::boot_last_year),
    slow("off-400-days", calendar::off_400_days),
    slow("all-off-400-days", calendar::all_off_400_days),
    slow("year-ten", calendar::year_ten),
];
/// A step of the year that is never drawn.
pub(super) const MEASURE: Event = slow("measure", year::measure);

pub(super) const MACHINES: Range<usize> = 0..AGENT + 1;
pub(super) const SERVERS: Range<usize> = 0..AGENT;
const CLAIM: &str = "data-db-0";
/// Some outages end before a node is declared dead, and some after its Pods have been replaced.
const OUTAGE_SECONDS: Range<u64> = 1..45;
/// The offline cache is written with a delay. It is complete once it has not changed for this long.
const CACHE_QUIET_SECONDS: u64 = 5;

pub(super) fn pick(house: &mut House, among: Range<usize>) -> usize {
    let index = house.random.random_range(among);
    println!("  on {}", house.machines[index].name);
    index
}

fn wait_out_outage(house: &mut House) {
    let seconds = house.random.random_range(OUTAGE_SECONDS);
    println!("  for {seconds}s");
    std::thread::sleep(Duration::from_secs(seconds));
}

/// Runs `sampan ARGUMENTS` on any server.
fn sampan(house: &mut House, arguments: &str) -> String {
    let server = pick(house, SERVERS);
    house.machines[server].shell(&format!("sampan {arguments}"))
}

fn reboot(machine: &mut PoweredMachine) {
    machine.power_off(Unsynced::Lost);
    machine.power_on();
}

/// Cuts the power at home. The shed has its own.
pub(super) fn power_off_all(house: &mut House, unsynced: Unsynced) {
    // At the same time, so that no machine sees another one die.
    std::thread::scope(|scope| {
        for machine in &mut house.machines {
            scope.spawn(move || machine.power_off(unsynced));
        }
    });
}

pub(super) fn power_on_all(house: &mut House) {
    let nodes = house.machines.iter_mut().chain([&mut house.shed]);
    nodes
        .filter(|machine| !machine.is_on())
        .for_each(PoweredMachine::power_on);
}

/// Turns on whatever a failed event has left off, and prints the end of each log.
pub(super) fn recover(house: &mut House) {
    calendar::correct_clocks(house);
    power_on_all(house);
    shed::repair_uplink(house);
    house.start_registry();
    for machine in house.nodes() {
        println!(
            "--- {}:\n{}",
            machine.log().display(),
            machine.shell("tail /var/log/sampan.log")
        );
        machine.set_connected(true);
        if machine.try_shell("kill -0 $(</run/sampan.pid)").is_err() {
            machine.start_service();
        }
    }
}

fn power_cut(house: &mut House) {
    let index = pick(house, MACHINES);
    reboot(&mut house.machines[index]);
}

fn blackout(house: &mut House) {
    power_off_all(house, Unsynced::Lost);
    power_on_all(house);
}

/// After a blackout, two servers have a quorum before the third one and the agent boot.
fn late_boot(house: &mut House) {
    power_off_all(house, Unsynced::Lost);
    let late = pick(house, SERVERS);
    for index in SERVERS.filter(|index| *index != late) {
        house.machines[index].power_on();
    }
    checks::answers(house, "news.gateway.test", "news");
    wait_out_outage(house);
    power_on_all(house);
}

/// After a blackout only one machine boots, and must serve its app by Service, Ingress and cluster DNS.
fn boot_alone(house: &mut House, index: usize, app: &str) {
    let read = |path: String| {
        poll(&path, || {
            house.read_api(&format!("/api/v1/namespaces/default/{path}"))
        })
    };
    let service = read(format!("services/{app}"))["spec"]["clusterIP"].take();
    let former =
        read(format!("pods?labelSelector=app={app}"))["items"][0]["status"]["podIP"].take();
    let machine = &house.machines[index];
    poll("the offline cache is written", || {
        let changed = machine.try_shell(&format!(
            "touch /run/now; sleep {CACHE_QUIET_SECONDS}; find {}/agent/offline-cache -newer /run/now",
            machine.data_dir
        ))?;
        changed.is_empty().then_some(()).ok_or(changed)
    });

    power_off_all(house, Unsynced::Kept);
    house.machines[index].power_on();
    poll(
        &format!("the Service {app} answers without the API"),
        || {
            let line = format!("ip route show scope link; curl -fsS -m 2 {service}");
            let response = house.machines[index].try_shell(&line);
            response.map_err(|error| format!("its Pod had the address {former}; routes on {error}"))
        },
    );
    checks::answers(house, &format!("{app}.home.test/cgi-bin/fetch?{app}"), app);
    checks::route_is_guarded(house);
}

fn offline_boot(house: &mut House) {
    boot_alone(house, AGENT, "lights");
    checks::answers(house, "lights.gateway.test", "lights");
    notes::check(house);
    power_on_all(house);
}

/// Until the volume is moved to the agent, this is a server without a quorum.
fn database_boots_alone(house: &mut House) {
    let index = checks::database_machine(house);
    boot_alone(house, index, "db");
    checks::database_is_intact(house);
    power_on_all(house);
}

fn pulled_cable(house: &mut House) {
    let index = pick(house, MACHINES);
    house.machines[index].set_connected(false);
    wait_out_outage(house);
    checks::answers(house, "news.gateway.test", "news");
    house.machines[index].set_connected(true);
}

/// The owner switches the machines on again only after a message about `key`.
fn outage_until_message(house: &mut House, machines: &[usize], key: &str) {
    for index in machines {
        house.machines[*index].power_off(Unsynced::Lost);
    }
    messages::wait_for(house, key, "firing");
    power_on_all(house);
}

fn dead_machine(house: &mut House) {
    let index = pick(house, MACHINES);
    let key = format!("node/{}/down", house.machines[index].name);
    outage_until_message(house, &[index], &key);
}

fn dead_agent(house: &mut House) {
    house.machines[AGENT].power_off(Unsynced::Lost);
    checks::why_blames_the_agent(house);
    power_on_all(house);
}

fn lost_quorum(house: &mut House) {
    let survivor = pick(house, SERVERS);
    let others = Vec::from_iter(SERVERS.filter(|index| *index != survivor));
    outage_until_message(house, &others, "cluster/quorum");
}

/// Running apps need no registry, and neither does the start of a pinned one.
fn no_registry(house: &mut House) {
    house.registry = None;
    restart(house);
    checks::apps_answer(house);
    reboot(&mut house.machines[AGENT]);
    checks::answers(house, "lights.home.test", "lights");
    house.start_registry();
}

/// The first server keeps its address, which the options of the others name.
fn new_address(house: &mut House) {
    let index = pick(house, 1..MACHINES.end);
    let machine = &mut house.machines[index];
    machine.host = (machine.host + 10) % 100;
    reboot(machine);
}

/// Every machine boots with another address, and the owner follows the manual.
fn new_router(house: &mut House) {
    power_off_all(house, Unsynced::Lost);
    for machine in &mut house.machines {
        machine.host = (machine.host + 10) % 100;
    }
    power_on_all(house);

    for machine in [&house.machines[1], &house.machines[AGENT]] {
        let findings = machine.shell("sampan check || true");
        assert!(findings.contains("sampan install --server="), "{findings}");
    }
    for machine in house.nodes().skip(1) {
        machine.shell(&format!("sampan install --server={}", house.server_url()));
    }
}

fn restart(house: &mut House) {
    let index = pick(house, MACHINES);
    house.machines[index].stop_service();
    house.machines[index].start_service();
}

/// Bytes at its end make the executable another one.
fn upgrade(house: &mut House) {
    let executable = format!("{}/sampan", house.nas.path().display());
    copy_executable(house.nas.path());
    house.machines[0].shell(&format!("date >>{executable}"));
    sampan(house, &format!("upgrade --cluster {executable}"));
    for machine in house.nodes() {
        machine.shell(&format!("cmp {executable} /usr/local/bin/sampan"));
    }
}

/// The registry gets a new `:latest`, with a layer of about a megabyte, and the owner restarts the app.
fn new_image(house: &mut House) {
    let edition = format!("{}\n", house.clock.now());
    let [news, base] = ["news.tar", "image.tar"].map(|name| house.nas.path().join(name));
    image::write_derived(&news, &base, "www/edition", &edition.repeat(32_000));
    house.start_registry();

    house.machines[0].shell(&format!("{KUBECTL} rollout restart deployment/news"));
    poll("the new image runs", || {
        let page = house.laptop.get("news.gateway.test/edition")?;
        checks::containing(&edition, page.chars().take(edition.len()).collect())
    });
}

fn backup(house: &mut House) {
    sampan(house, "volume backup");
    sampan(house, "backup check");
}

/// Restores the cluster to before a reboot of the agent, by the steps of the manual. Volumes lose nothing.
pub(super) fn restore(house: &mut House) {
    let file = "/var/lib/cluster.backup";
    house.machines[0].shell(&format!("rm -f {file}; sampan backup --output={file}"));
    reboot(&mut house.machines[AGENT]);
    checks::all(house);

    let servers = &house.machines[SERVERS];
    servers.iter().for_each(PoweredMachine::stop_service);
    let output = servers[0].shell(&format!("sampan restore {file}"));
    assert!(output.contains("sampan notify list"), "{output}");
    for server in &servers[1..] {
        server.shell(&format!(
            "sampan member rejoin; sampan install server --server={}",
            house.server_url()
        ));
    }
}

/// The disk with the database dies, and the owner restores its server from the repository. The commits since the backup are lost.
fn new_disk(house: &mut House) {
    if checks::database_machine(house) != K3S_SERVER {
        move_database(house, K3S_SERVER);
    }
    let before_backup = checks::next_commit(house);
    sampan(house, "volume backup");
    house.machines[K3S_SERVER].fit_data_disk();

    let restored = &house.machines[K3S_SERVER];
    let others = [&house.machines[0], &house.machines[2]];
    others.into_iter().for_each(PoweredMachine::stop_service);
    house.traffic.record().commits = before_backup;
    let nas = house.nas.path().display();
    restored.shell(&format!(
        "sampan restore --from={nas}/repository --password-file={nas}/password --as-server={} --no-start",
        restored.name
    ));
    house.copy_image_to(restored);
    restored.shell("sampan install");
    for server in others {
        server.shell(&format!(
            "sampan member rejoin; sampan install server --cluster-init= --server=https://{}:6443",
            restored.address()
        ));
    }
}

/// Loses the commits since the backup, as the command says.
fn volume_restore(house: &mut House) {
    let before_backup = checks::next_commit(house);
    sampan(house, &format!("volume backup {CLAIM}"));
    // A scheduled backup may follow at any time.
    let time = house.machines[0].shell("printf %s $(date -u +%FT%T.%NZ)");
    // The first commit may have been under way during the backup.
    checks::next_commit(house);
    let too_late = checks::next_commit(house).pop_last().unwrap();

    sampan(house, &format!("volume restore {CLAIM} --at={time} --yes"));
    house.traffic.record().commits = before_backup;
    assert!(
        !checks::stored_commits(house, checks::DATABASE).contains(&too_late),
        "the volume was not restored"
    );
}

fn volume_move(house: &mut House) {
    let from = checks::database_machine(house);
    let to = (from + house.random.random_range(1..MACHINES.end)) % MACHINES.end;
    move_database(house, to);
}

fn move_database(house: &mut House, to: usize) {
    let arguments = format!("volume move {CLAIM} --to={} --yes", house.machines[to].name);
    sampan(house, &arguments);
    assert_eq!(checks::database_machine(house), to);
}

fn ca_rotation(house: &mut House) {
    let read_ca = format!(
        "cat {}/server/tls/server-ca.crt",
        house.machines[0].data_dir
    );
    let old = house.machines[0].shell(&read_ca);
    sampan(house, "certificate rotate-ca --grace=5s");
    assert_ne!(house.machines[0].shell(&read_ca), old);
    // An agent gets the certificate for backups only when it needs it.
    sampan(house, "volume backup");
}
