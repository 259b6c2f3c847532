"""0.3.0 has left one standby blank and another with a hole, and calls both Healthy. The upgrade heals them."""
import os
import shlex
from pathlib import Path

from database import Database
from faults import await_failover
from machines import Cluster, Guest, say, shell, wait


def guest_with(binary: str) -> type[Guest]:
    """Two nodes, which have this executable beside the one that they run."""
    new = os.path.abspath(binary)

    class Upgradable(Guest):
        NAMES = "ab"

        @staticmethod
        def make_disks(image: Path, binary: str) -> None:
            shell(f"mkdir bin && cp {shlex.quote(new)} bin/new")
            Guest.make_disks(image, binary)

    return Upgradable


def await_message(database: Database, text: str) -> None:
    wait(f"the volumes say: {text}", lambda: all(text in volume["status"]["message"] for volume in database.volumes()), 2)


def upgrade_node(guest: Guest) -> None:
    guest.run("mkdir /upgraded && ln -s /opt/sampan/new /upgraded/sampan && sync /upgraded && kill $(cat /run/sampan.pid)")


def run(cluster: Cluster) -> None:
    database = Database(cluster, "db", more_claims=("logs",))
    primary, standby = database.pair()
    # That also ends 0.3.0's own race, should it have happened.
    standby.plug(False)
    database.await_health("Degraded")
    standby.plug(True)
    wait("0.3.0 would fail over", lambda: all(volume["status"]["replication"]["inSync"] for volume in database.volumes()), 2)

    database.write_file("file", 4)
    blank, holed = (f"/ssd/storage/replicas/{volume['metadata']['name']}" for volume in database.volumes())
    standby.run(f"dd if=/dev/zero of={blank}/volume.img bs=1M count=64 conv=notrunc,fsync")
    standby.run(f"dd if=/dev/urandom of={holed}/volume.img bs=1M seek=40 count=1 conv=notrunc,fsync")

    say("the server is upgraded")
    cluster.stop_server()
    cluster.binary = os.path.abspath("bin/new")
    cluster.start_server()
    await_message(database, "failover waits")
    wait("the owner is told", lambda: "failover waits" in shell(f"{cluster.binary} why pvc/db || true"), 3)

    say("the standby is upgraded")
    upgrade_node(standby)
    await_message(database, f"upgrade node {primary.name}")
    database.await_commits(primary)

    say("the primary is upgraded")
    upgrade_node(primary)
    database.await_health()
    database.check_copies()
    assert standby.run("ls -d /ssd/storage/replicas/*.replaced-*").rsplit(".", 1)[0] == holed, "only the copy with a file system is kept"

    say("the primary dies")
    primary.power_off()
    await_failover(database, standby)
    database.check()
    assert standby.run(f"cksum <{database.path()}/file") == database.checksums["file"]
    say("the upgraded volumes have healed, and failed over with their data")
