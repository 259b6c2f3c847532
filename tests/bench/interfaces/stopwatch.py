"""Measures the time and CPU time of an operation, and prints the results as a table."""
import resource
import statistics
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass

from machines import Machine, now, sh

ROUNDS = 3
# A node is quiet once it uses no more than this in a step, beyond its idle use.
QUIET_CPU_SECONDS, QUIET_STEP_SECONDS, MAX_QUIET_STEPS = 0.008, 0.1, 50

# A shell command, or a function.
type Operation = str | Callable[[], object]


@dataclass(frozen=True)
class Figure:
    milliseconds: float
    cpu_milliseconds: float


# By operation, and then by side.
type Results = dict[str, dict[str, Figure]]


class Stopwatch:
    def __init__(self, machine: Machine, results: Results) -> None:
        self.machine = machine
        self.results = results
        self.idle_share = 0.0

    def daemons_cpu(self) -> float:
        """The seconds so far, without the idle use."""
        group = next(group for kind, group in self.machine.groups.items() if "cpuacct" in kind)
        groups = [group, *group.glob("kubepods"), *group.glob("*/kubepods"), *group.glob("docker")]
        total, *apps = (int((one / "cpuacct.usage").read_text()) / 1e9 for one in groups)
        return total - sum(apps) - self.idle_share * now()

    def calibrate(self) -> None:
        """Measures the idle use, which depends on the Pods."""
        self.idle_share = 0.0
        self.idle_share = statistics.median(self.cpu_within(1) for _ in range(5))

    def cpu_within(self, seconds: float) -> float:
        before = self.daemons_cpu()
        time.sleep(seconds)
        return self.daemons_cpu() - before

    def await_quiet(self) -> None:
        for _ in range(MAX_QUIET_STEPS):
            if self.cpu_within(QUIET_STEP_SECONDS) < QUIET_CPU_SECONDS:
                return

    def time(self, title: str, operation: Operation, *, repeats: int = 1, side: str = "", with_client: bool = False,
             prepare: Operation = "") -> None:
        """`side` names a peer that runs on this node. `prepare` precedes each round, and is not counted."""
        def cpu() -> float:
            clients = resource.getrusage(resource.RUSAGE_CHILDREN)
            return self.daemons_cpu() + (clients.ru_utime + clients.ru_stime if with_client else 0)

        seconds, cpu_seconds = [], []
        for _ in range(ROUNDS):
            perform(prepare)
            self.await_quiet()
            cpu_before, began = cpu(), now()
            for _ in range(repeats):
                perform(operation)
            seconds.append(now() - began)
            self.await_quiet()
            cpu_seconds.append(max(0, cpu() - cpu_before))

        figure = Figure(*(1000 * statistics.median(column) / repeats for column in (seconds, cpu_seconds)))
        side = side or self.machine.name
        self.results.setdefault(title, {})[side] = figure
        print(f"{side}: {title}: {figure.milliseconds:.0f} ms, {figure.cpu_milliseconds:.0f} CPU-ms", file=sys.stderr, flush=True)


def perform(operation: Operation) -> None:
    if callable(operation):
        operation()
    elif operation:
        sh(operation)


def report(results: Results) -> str:
    rows = [["operation", "Sampan: ms", "CPU-ms", "peer", "ms", "CPU-ms", "ratio", "ratio of CPU time"], ["---"] * 8]
    for title, sides in results.items():
        ours = sides["sampan"]
        own = [title, *cells(ours)]
        peers = [[*own, name, *cells(theirs), ratio(theirs.milliseconds, ours.milliseconds),
                  ratio(theirs.cpu_milliseconds, ours.cpu_milliseconds)] for name, theirs in sides.items() if name != "sampan"]
        rows += peers or [own + [""] * 5]
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def cells(figure: Figure) -> list[str]:
    return [f"{value:,.0f}" if value >= 10 else f"{value:.1f}" for value in (figure.milliseconds, figure.cpu_milliseconds)]


def ratio(theirs: float, ours: float) -> str:
    return f"{theirs / ours:.2f}" if ours else ""
