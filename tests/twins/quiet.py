"""Tells when a machine has nothing left to do, however busy its host is."""
import os
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from machines import Machine, proc

# The fact about a scenario that has not settled.
UNSETTLED = "Scenario: settled=False"


@dataclass
class Settling:
    """Waits for the scenarios of one machine, which it knows by their namespaces."""

    machine: Machine
    # Returns for each scenario something that changes when the scenario does.
    poll: Callable[[], Mapping[str, object]]
    # Returns the scenarios that a timer or queued work is known to change later.
    due: Callable[[], set[str]]
    poll_seconds: float
    quiet_seconds: float
    timeout_seconds: float
    # The scenarios that hang or keep changing. They hold up no later round, unless one that hung has recovered.
    stuck: set[str] = field(default_factory=set)
    # Those among them that keep changing with nothing due.
    restless: set[str] = field(default_factory=set)

    def wait(self) -> None:
        """Returns once no scenario has changed for a while and none is due, or after the timeout.

        Time in which the machine wants a core counts for a quarter, so that a starved system does not look settled.
        """
        last = self.poll()
        changed_at: dict[str, float] = {}
        clock = 0.0
        while True:
            time.sleep(self.poll_seconds)
            clock += self.poll_seconds / 4 if wants_cpu(self.machine) else self.poll_seconds
            current = self.poll()
            changed_at |= {name: clock for name in {*last, *current} if last.get(name) != current.get(name)}
            last = current
            if clock < self.quiet_seconds:
                continue

            due = self.due()
            busy = due | {name for name, moment in changed_at.items() if clock - moment < self.quiet_seconds}
            if busy <= (self.stuck & due) | self.restless or clock > self.timeout_seconds + self.quiet_seconds:
                self.stuck, self.restless = busy, busy - due
                return


def wants_cpu(machine: Machine) -> bool:
    """Whether a thread of the machine runs, or waits for a core or the disk."""
    # Unlike `rglob`, this passes over a control group that is removed meanwhile.
    groups = (group for group, _, _ in os.walk(machine.groups["pids"]))
    threads = (thread for group in groups for thread in read(Path(group, "tasks")).split())
    return any(proc(thread, "stat").rpartition(") ")[2][:1] in ("R", "D") for thread in threads)


def read(path: Path) -> str:
    try:
        return path.read_text()
    except OSError:
        return ""
