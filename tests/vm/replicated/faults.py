"""A database with two claims goes through mixed faults. Each is given the primary and the standby, and repairs what it broke."""
import random
import re
import time
from collections.abc import Callable
from typing import Any

from database import Database, check_equal, create_claim
from machines import HAS_RAFT, Cluster, Guest, apply, get, say, shell, wait

Fault = Callable[[Database, Guest, Guest], None]
RESYNC_MIB = 32


def await_failover(database: Database, standby: Guest) -> None:
    began = time.monotonic()
    database.await_commits(standby)
    say(f"    the database is back after {time.monotonic() - began:.0f} s")


def power_of_primary(database: Database, primary: Guest, standby: Guest) -> None:
    primary.power_off()
    await_failover(database, standby)
    primary.power_on()


def power_of_standby(database: Database, primary: Guest, standby: Guest) -> None:
    standby.power_off()
    database.await_commits(primary)
    database.await_health("Degraded")
    standby.power_on()


def cable_of_primary(database: Database, primary: Guest, standby: Guest) -> None:
    primary.plug(False)
    await_failover(database, standby)
    primary.plug(True)


def cable_of_standby(database: Database, primary: Guest, standby: Guest) -> None:
    standby.plug(False)
    database.await_commits(primary)
    database.await_health("Degraded")
    standby.plug(True)


def loose_cable(database: Database, primary: Guest, _: Guest) -> None:
    """The link returns at about the time of the verdict."""
    primary.plug(False)
    time.sleep(random.uniform(4, 18))
    primary.plug(True)
    database.await_commits()


def disk_of_standby(database: Database, primary: Guest, standby: Guest) -> None:
    standby.fail_ssd()
    database.await_commits(primary)
    standby.power_off()
    database.await_health("Degraded")
    standby.replace_ssd()
    standby.power_on()


def disk_of_primary(database: Database, primary: Guest, standby: Guest) -> None:
    primary.fail_ssd()
    await_failover(database, standby)
    primary.power_off()
    primary.power_on()


def whole_house(database: Database, primary: Guest, standby: Guest) -> None:
    """The server comes back last, so the nodes boot offline."""
    database.cluster.stop_server()
    for guest in database.cluster.guests.values():
        guest.power_off()
    for guest in database.cluster.guests.values():
        guest.power_on()
    database.await_commits(primary)
    database.cluster.start_server()


def upgrade(database: Database, primary: Guest, standby: Guest) -> None:
    """Every Sampan process ends and starts again, as in an upgrade. The database must not notice."""
    starts = database.announced("check (.*)")
    database.cluster.stop_server()
    for guest in (primary, standby):
        guest.run("touch /run/stopped && kill $(cat /run/sampan.pid)")
    for guest in (primary, standby):
        wait("Sampan has stopped", lambda: not guest.run("ps | grep '[-]-token=' || true"))
    database.await_commits(primary)

    for guest in (primary, standby):
        guest.run("rm /run/stopped")
    database.cluster.start_server()
    for guest in (primary, standby):
        wait("Sampan runs", lambda: shell(f"kubectl get --raw /api/v1/nodes/{guest.name}/proxy/healthz || true") == "ok")
    database.await_commits(primary)
    assert database.announced("check (.*)") == starts, "the database was restarted"


def cut(guest: Guest) -> None:
    """Its power or its cable, for a moment."""
    if random.random() < 0.5:
        say(f"    {guest.name} loses power")
        guest.power_off()
        guest.power_on()
    else:
        say(f"    {guest.name} loses its cable")
        guest.plug(False)
        time.sleep(random.uniform(4, 12))
        guest.plug(True)


def begin_resync(database: Database, primary: Guest, standby: Guest) -> None:
    """Returns when the standby has got a part of a file that it has missed."""
    standby.plug(False)
    database.await_commits(primary)
    database.await_health("Degraded")
    database.write_file("missed", RESYNC_MIB)
    slot = database.volumes()[0]["status"]["slot"]
    standby.run(f"drbdsetup disk-options {slot} --resync-rate=4M")
    standby.plug(True)

    def missing_kib() -> int:
        return int(re.findall(rf"\b{slot}: cs:.*\n.* oos:(\d+)", primary.run("cat /proc/drbd"))[0])

    wait("a third is copied", lambda: missing_kib() < RESYNC_MIB * 1024 * 2 / 3, 0.1)


def power_of_standby_in_resync(database: Database, primary: Guest, standby: Guest) -> None:
    begin_resync(database, primary, standby)
    standby.power_off()
    standby.power_on()


def cut_of_primary_in_resync(database: Database, primary: Guest, standby: Guest) -> None:
    """The smaller resync may be over. That claim then fails over, and the other follows it once it is in sync."""
    begin_resync(database, primary, standby)
    cut(primary)
    database.await_commits()


def cut_in_growth(database: Database, primary: Guest, standby: Guest) -> None:
    size = (database.volumes()[0]["status"]["bytes"] >> 20) + 8
    create_claim(database.name, size=f"{size}Mi")
    time.sleep(random.uniform(0, 3))
    victim = random.choice([primary, standby])
    cut(victim)
    # The growth may have ended before the cut, and the volume's health is then some seconds behind.
    database.await_commits()
    wait("both copies are connected again", lambda: victim.run("cat /proc/drbd 2>/dev/null || true").count("ds:UpToDate/UpToDate") == len(database.claims))
    wait("the claim has grown", lambda: get(f"pvc {database.name}")["status"]["capacity"]["storage"] == f"{size}Mi")


def create_volumes(cluster: Cluster, count: int, meanwhile: Callable[[], None] = lambda: None) -> None:
    """Checks and deletes the new volumes."""
    apply({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "immediate"}, "provisioner": "sampan.io/replicated"})
    claims = [f"new{number}" for number in range(count)]
    for claim in claims:
        create_claim(claim, "immediate", "32Mi")
    meanwhile()

    def volumes() -> list[Any]:
        return [volume for volume in get("rv").get("items", []) if volume["spec"]["storageClass"] == "immediate"]

    wait("the new volumes are healthy", lambda: [volume.get("status", {}).get("health") for volume in volumes()] == ["Healthy"] * count, 2)
    for volume in volumes():
        assignment = volume["status"]["replication"]["assignment"]
        check_equal(volume["metadata"]["name"], *(cluster.guests[assignment[role]["node"]] for role in ("primary", "standby")))

    shell(f"kubectl delete pvc {' '.join(claims)}")
    wait("they are in the trash", lambda: all(volume["status"]["phase"] == "Trashed" for volume in volumes()))
    cluster.sampan("volume trash --empty --yes")
    wait("they are gone", lambda: not volumes())


def create_over_slow_links(cluster: Cluster, count: int) -> None:
    for guest in list(cluster.guests.values())[1:]:
        guest.slow_link(True)
    for done in range(0, count, 10):
        create_volumes(cluster, min(10, count - done))
        say(f"{min(done + 10, count)} volumes had equal copies")


def slow_link_in_creation(database: Database, _: Guest, standby: Guest) -> None:
    standby.slow_link(True)
    create_volumes(database.cluster, 5)
    standby.slow_link(False)


def cut_in_creation(database: Database, _: Guest, standby: Guest) -> None:
    def cut_soon() -> None:
        time.sleep(random.uniform(1, 8))
        cut(standby)

    create_volumes(database.cluster, 3, cut_soon)


def hung_disk_of_primary(database: Database, primary: Guest, standby: Guest) -> None:
    primary.hang_ssd()
    await_failover(database, standby)
    primary.power_off()
    primary.power_on()


def standby_put_back(database: Database, _: Guest, standby: Guest) -> None:
    """To an image of the running machine, whose DRBD metadata is still the present one."""
    standby.monitor("stop")
    shell(f"cp --sparse=always {standby.name}.ssd image.ssd")
    standby.monitor("cont")
    database.await_health()
    database.write_file("since-image", 4)
    standby.power_off()
    shell(f"mv image.ssd {standby.name}.ssd")
    database.await_health("Degraded")
    standby.power_on()


def server_put_back(database: Database, primary: Guest, standby: Guest) -> None:
    """To an image from before a failover."""
    cluster = database.cluster
    cluster.stop_server()
    shell("cp -a server image")
    cluster.start_server()
    cluster.await_nodes()
    cable_of_primary(database, primary, standby)
    database.await_health()

    cluster.stop_server()
    shell("rm -r server && mv image server")
    cluster.start_server()
    wait("the later roles are back", lambda: database.pair() == (standby, primary))
    wait("the Pod is replaced", lambda: get(f"pod {database.name}-0").get("status", {}).get("hostIP") == standby.address)


FAULTS: list[Fault] = [
    power_of_primary,
    power_of_standby,
    cable_of_primary,
    cable_of_standby,
    loose_cable,
    disk_of_standby,
    disk_of_primary,
    whole_house,
    upgrade,
    power_of_standby_in_resync,
    cut_of_primary_in_resync,
    cut_in_growth,
    slow_link_in_creation,
    cut_in_creation,
    hung_disk_of_primary,
    standby_put_back,
    *([] if HAS_RAFT else [server_put_back]),
]


def mixed(count: int) -> list[Fault]:
    """Each kind comes once before any comes again."""
    return [fault for _ in range(count) for fault in random.sample(FAULTS, len(FAULTS))][:count]


def named(names: list[str]) -> list[Fault]:
    known = {fault.__name__: fault for fault in FAULTS}
    return [known[name] for name in names]


def run(cluster: Cluster, faults: list[Fault]) -> None:
    database = Database(cluster, "db", more_claims=("logs",), size="96Mi")
    database.await_health()
    for number, fault in enumerate(faults, 1):
        primary, standby = database.pair()
        say(f"fault {number}: {fault.__name__} ({primary.name}, {standby.name})")
        database.write_file(f"file{number % 4}", 1)
        fault(database, primary, standby)
        cluster.await_nodes()
        database.await_health()
        database.check()
        database.check_copies()
        cluster.check_kernels()

    database.scale(0)
    say(f"{len(faults)} faults, {len(database.commits())} commits, none lost; equal copies; {len(database.announced('check (.*)'))} integrity checks passed")
