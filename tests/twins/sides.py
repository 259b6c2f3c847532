"""Runs a batch of scenarios on two systems at once, each on a new machine and in a process of its own."""
import multiprocessing
import signal
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path

from machines import NEWNET, Machine, checked, libc, prepare
from scenario import Scenario, Trace

# A batch of the node twin takes up to half an hour on two slow cores, and far longer beside other load.
BATCH_TIMEOUT_SECONDS = 7200


def count_bare_pods(scenario: Scenario) -> int:
    return sum((step.verb, step.kind) == ("create", "Pod") for step in scenario)


@dataclass(frozen=True)
class Twin:
    generate: Callable[[int], Scenario]
    # Takes a machine that is powered on, the scenarios, and a factor for the time that counts as quiet.
    perform: Callable[[Machine, list[Scenario], float], list[Trace]]
    upstream: type[Machine]
    sampan: type[Machine]
    batch_size: int
    # Only scenarios with the same key share a machine.
    batch_key: Callable[[Scenario], bool] = lambda _: False
    # How many more times upstream runs a scenario that has differed.
    upstream_repeats: int = 1
    # What the summary counts.
    unit: str = "bare Pods"
    count_units: Callable[[Scenario], int] = count_bare_pods


def run_side(twin: Twin, side: type[Machine], scenarios: list[Scenario], slowness: float, results: Connection) -> None:
    signal.alarm(BATCH_TIMEOUT_SECONDS)
    checked(libc.unshare(NEWNET))
    with tempfile.TemporaryDirectory(prefix="twin.") as work:
        prepare(Path(work))
        machine = side(Path(work))
        try:
            machine.install()
            machine.power_on()
            traces = twin.perform(machine, scenarios, slowness)
            # The result is read only once the other side has sent its own.
            signal.alarm(0)
            results.send((traces, machine.counters()[1] + time.process_time()))
            signal.alarm(BATCH_TIMEOUT_SECONDS)
        finally:
            machine.discard()


def run_both(twin: Twin, scenarios: list[Scenario], slowness: float, copies: int) -> list[tuple[list[Trace], Trace]]:
    """For each scenario, the traces of its copies on upstream, and Sampan's trace."""
    began = time.monotonic()
    running = []
    for side, batch in (twin.upstream, scenarios * copies), (twin.sampan, scenarios):
        receiver, sender = multiprocessing.Pipe(duplex=False)
        process = multiprocessing.get_context("fork").Process(
            target=run_side, args=(twin, side, batch, slowness, sender))
        process.start()
        sender.close()
        running.append((process, receiver))

    try:
        (theirs, their_cpu), (ours, our_cpu) = [receiver.recv() for _, receiver in running]
    except BaseException:
        for process, _ in running:
            process.terminate()
        raise
    finally:
        for process, _ in running:
            process.join()

    print(f"ran {len(scenarios)} scenarios in {time.monotonic() - began:.0f} s; "
          f"CPU-seconds: upstream {their_cpu:.0f}, Sampan {our_cpu:.0f}", flush=True)
    return [(theirs[index::len(scenarios)], trace) for index, trace in enumerate(ours)]
