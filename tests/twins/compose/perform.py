"""Runs scenarios side by side on one machine."""
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from compose import observe
from compose.generate import compose
from compose.processes import Apps, serving_apps
from compose.project import Project
from compose.systems import Host
from machines import Machine
from quiet import UNSETTLED, Settling
from scenario import Scenario, Step, Trace, rounds

POLL_SECONDS = 2
QUIET_SECONDS = 2
# Longer than the back-off of a container's fourth restart.
SETTLE_TIMEOUT_SECONDS = 90
# More commands at once only starve the apps, whose timeouts then decide what they see.
PARALLEL_COMMANDS = 10
PARALLEL_OBSERVATIONS = 10
# A project that the others must not reach.
STRANGER = [Step("add", "Service", "web"), Step("set", "Service", "web", {"restart": "always"}), compose("up", "-d")]


def perform(host: Machine, scenarios: list[Scenario], slowness: float) -> list[Trace]:
    assert isinstance(host, Host)
    host.boot(first=True)
    projects = [Project(host, number) for number in range(len(scenarios))]
    stranger = Project(host, len(scenarios))
    stranger.perform(STRANGER)
    census = Census(host)
    settling = Settling(host, census.poll, census.unsettled, POLL_SECONDS, QUIET_SECONDS * slowness,
                        SETTLE_TIMEOUT_SECONDS)

    traces: list[Trace] = [{} for _ in scenarios]
    for current in rounds(scenarios):
        active = [projects[number] for number in current.steps]
        with ThreadPoolExecutor(PARALLEL_COMMANDS) as pool:
            outcomes = list(pool.map(Project.perform, active, current.steps.values()))
        if current.shared_verb:
            host.power_off()
            host.power_on()
            host.boot(first=False)
        settling.wait()

        address = observe.address_of(census.apps[stranger.name]["web"][0])
        with ThreadPoolExecutor(PARALLEL_OBSERVATIONS) as pool:
            seen = pool.map(lambda one: observe.facts(one, census.apps.get(one.name, {}), address), active)
            for number, outcome, facts in zip(current.steps, outcomes, seen):
                unsettled = [UNSETTLED] if projects[number].name in settling.stuck else []
                traces[number][current.reached[number]] = facts + Counter(outcome + unsettled)
    return traces


class Census:
    """The apps that served at the last poll."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self.apps: dict[str, Apps] = {}

    def poll(self) -> dict[str, set[int]]:
        self.apps = serving_apps(self.host)
        return {name: {pid for pids in apps.values() for pid in pids} for name, apps in self.apps.items()}

    def unsettled(self) -> set[str]:
        wanted = self.host.wanted_containers()
        serving = {name: sum(map(len, apps.values())) for name, apps in self.apps.items()}
        return {name for name in {*wanted, *serving} if wanted[name] != serving.get(name, 0)}
