"""Planned moves find a closed file in the page cache, in front of a slow disk. It has to arrive whole."""
import os
import time
from collections.abc import Callable

from database import Database
from machines import Guest, say, shell, wait

MIB = 24
# Well over the minute after which 0.4.0 took the volume away.
FLUSH_SECONDS = int(os.environ.get("SAMPAN_VM_FLUSH_SECONDS", "150"))


def await_message(database: Database, text: str) -> None:
    wait(f"the volume says: {text}", lambda: text in database.volumes()[0]["status"]["message"])


def move_unwritten_file(database: Database, move: Callable[[Guest], None]) -> None:
    (primary, standby), path = database.pair(), f"{database.path()}/unwritten"
    primary.run("echo 60 >/proc/sys/vm/dirty_ratio && echo 50 >/proc/sys/vm/dirty_background_ratio")
    primary.run(f"rm -f {path} && head -c {MIB << 20} /dev/urandom >/run/unwritten")
    primary.monitor(f"block_set_io_throttle ssd 0 0 {(MIB << 20) // FLUSH_SECONDS} 0 0 0")
    began = time.monotonic()
    written = primary.run(f"cp /run/unwritten {path} && cksum </run/unwritten && rm /run/unwritten")

    move(primary)
    wait("the standby takes over", lambda: database.pair()[0] == standby)
    seconds = time.monotonic() - began
    database.await_commits(standby)
    found = standby.run(f"cksum <{path}")
    say(f"    moved after {seconds:.0f} s; written: {written}; found: {found}")
    assert found == written, "the file has changed"
    assert seconds > FLUSH_SECONDS * 0.8, "the disk was not slow, so this has shown nothing"


def a_drain_waits_for_a_slow_disk(database: Database) -> None:
    def drain(primary: Guest) -> None:
        shell(f"kubectl drain {primary.name}")
        await_message(database, "is still writing the app's data to disk")

    primary = database.pair()[0]
    move_unwritten_file(database, drain)
    primary.monitor("block_set_io_throttle ssd 0 0 0 0 0 0")
    shell(f"kubectl uncordon {primary.name}")


def a_deleted_node_still_writes_to_its_slow_disk(database: Database) -> None:
    def remove(primary: Guest) -> None:
        shell(f"kubectl drain {primary.name} && kubectl delete node {primary.name}")

    primary = database.pair()[0]
    move_unwritten_file(database, remove)
    primary.monitor("block_set_io_throttle ssd 0 0 0 0 0 0")
    primary.run("systemctl restart --no-block sampan")


def a_shutdown_waits_for_a_slow_disk(database: Database, is_stopped: bool = False) -> None:
    """With `is_stopped`, the owner has stopped Sampan before."""

    def shut_down(primary: Guest) -> None:
        if is_stopped:
            primary.run("systemctl stop sampan")
        primary.run("(sleep 1; systemctl poweroff) &")
        await_message(database, "as in a shutdown")
        # The eviction that would come after five minutes.
        shell(f"kubectl delete pod {database.name}-0 --wait=false")

    primary = database.pair()[0]
    move_unwritten_file(database, shut_down)
    wait(f"{primary.name} is off", lambda: primary.qemu.poll() is not None)
    primary.power_on()


def a_stuck_switchover_is_forced(database: Database) -> None:
    (primary, standby), path = database.pair(), database.path()
    holder = primary.run(f"echo unsynced >{path}/held; cd {path}; sleep 1000 >/dev/null 2>&1 & echo $!")
    shell(f"kubectl drain {primary.name}")

    command = f"volume promote {database.name} -n default --node {standby.name}"
    wait("the command is offered", lambda: command in shell(f"{database.cluster.binary} why pvc/{database.name} || true"), 3)
    assert database.pair()[0] == primary
    assert "LOST" in database.cluster.sampan(command, code=1)
    database.cluster.sampan(f"{command} --yes")
    database.await_commits(standby)
    assert standby.run(f"cat {path}/held") == "unsynced"
    primary.run(f"kill {holder}")
    shell(f"kubectl uncordon {primary.name}")
