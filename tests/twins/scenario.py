"""Scenarios as data, and what running one returns."""
import json
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from random import Random

from client import Json

# Stands for the scenario's namespace, which also begins the names of its nodes and volumes.
NAMESPACE = "$NS"
# The verbs of steps that reach every scenario on the machine.
SHARED_VERBS = ("restart", "power-cut", "fill-disk", "free-disk")


def namespace_of(number: int) -> str:
    return f"twin{number:03}"


def some(rng: Random, chance: float, **fields: object) -> Json:
    """Each of the fields, with the given chance."""
    return {key: value for key, value in fields.items() if rng.random() < chance}


@dataclass(frozen=True)
class Step:
    """One action. It must be harmless, and the same on both sides, when its target does not exist."""

    verb: str
    kind: str = ""
    name: str = ""
    arguments: Json = field(default_factory=dict)
    # Whether the system settles and is observed before the next step.
    settles: bool = True

    def __str__(self) -> str:
        arguments = json.dumps(self.arguments, separators=(",", ":")) if self.arguments else ""
        words = [self.verb, self.kind, self.name, arguments, "" if self.settles else "&"]
        return " ".join(filter(None, words))

    def placed_in(self, namespace: str) -> "Step":
        arguments = json.loads(json.dumps(self.arguments).replace(NAMESPACE, namespace))
        return Step(self.verb, self.kind, self.name.replace(NAMESPACE, namespace), arguments, self.settles)


Scenario = tuple[Step, ...]
# What can be observed at one time, as lines of the form "SUBJECT: FACT". Interchangeable Pods give equal lines.
Facts = Counter[str]
# The facts after each step that settles, by the index of that step.
Trace = dict[int, Facts]


@dataclass
class Round:
    """What happens between two observations: steps of many scenarios, then perhaps one step for the whole machine."""

    # The steps of each scenario that takes part, by its index.
    steps: dict[int, list[Step]] = field(default_factory=dict)
    # The index of the step that each of them has then reached.
    reached: dict[int, int] = field(default_factory=dict)
    shared_verb: str = ""


def rounds(scenarios: list[Scenario]) -> Iterator[Round]:
    """Runs scenarios in lockstep. One that reaches a shared step waits there until no other can go on."""
    groups = {number: list(step_groups(scenario)) for number, scenario in enumerate(scenarios)}
    while groups := {number: left for number, left in groups.items() if left}:
        verbs = {number: scenarios[number][left[0][-1]].verb for number, left in groups.items()}
        due = {verb if verb in SHARED_VERBS else "" for verb in verbs.values()}
        current = Round(shared_verb=next(verb for verb in ("", *SHARED_VERBS) if verb in due))

        for number, verb in verbs.items():
            if (verb if verb in SHARED_VERBS else "") == current.shared_verb:
                group = groups[number].pop(0)
                steps = (scenarios[number][index] for index in group)
                current.steps[number] = [step for step in steps if step.verb not in SHARED_VERBS]
                current.reached[number] = group[-1]
        yield current


def step_groups(scenario: Scenario) -> Iterator[list[int]]:
    """The indexes of the steps, split after each that settles."""
    group: list[int] = []
    for index, step in enumerate(scenario):
        group.append(index)
        if step.settles or index == len(scenario) - 1:
            yield group
            group = []
