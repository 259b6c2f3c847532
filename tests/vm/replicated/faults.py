"""A database with two claims goes through mixed faults. Each is given the primary and the standby, and repairs what it broke."""
import random
import time

from database import Database
from machines import Cluster, Guest, say, shell, wait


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


FAULTS = [power_of_primary, power_of_standby, cable_of_primary, cable_of_standby, loose_cable, disk_of_standby, disk_of_primary, whole_house, upgrade]


def run(cluster: Cluster, count: int) -> None:
    database = Database(cluster, "db", more_claims=("logs",))
    database.await_health()
    rounds = [fault for _ in range(count) for fault in random.sample(FAULTS, len(FAULTS))]
    for number, fault in enumerate(rounds[:count], 1):
        primary, standby = database.pair()
        say(f"fault {number}: {fault.__name__} ({primary.name}, {standby.name})")
        fault(database, primary, standby)
        cluster.await_nodes()
        database.await_health()
        database.check()
        cluster.check_kernels()

    database.scale(0)
    say(f"{count} faults, {len(database.commits())} commits, none lost; {len(database.announced('check (.*)'))} integrity checks passed")
