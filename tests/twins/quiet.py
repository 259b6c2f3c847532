"""Tells when a machine has nothing left to do, however busy its host is."""
import time
from collections.abc import Callable
from pathlib import Path

from machines import Machine, proc


def wants_cpu(machine: Machine) -> bool:
    """Whether a thread of the machine runs, or waits for a core or the disk."""
    threads = (thread for tasks in Path(machine.groups["pids"]).rglob("tasks") for thread in read(tasks).split())
    return any(proc(thread, "stat").rpartition(") ")[2][:1] in ("R", "D") for thread in threads)


def read(path: Path) -> str:
    try:
        return path.read_text()
    except OSError:
        return ""


def wait_until_quiet(machine: Machine, state: Callable[[], object], is_due: Callable[[], bool], seconds: float,
                     timeout: float, poll_seconds: float = 0.25) -> None:
    """Returns once `state` has stayed the same for `seconds`, and `is_due` expects no timer to change it.

    Time in which the machine wants a core counts for a quarter, so that a starved system does not pass for a settled
    one. After `timeout` seconds on that clock the caller observes what there is, and the comparison shows what hangs.
    """
    last = state()
    quiet = 0.0
    waited = 0.0
    while waited < timeout and (quiet < seconds or is_due()):
        time.sleep(poll_seconds)
        tick = poll_seconds / 4 if wants_cpu(machine) else poll_seconds
        current = state()
        quiet = quiet + tick if current == last else 0
        waited += tick
        last = current
