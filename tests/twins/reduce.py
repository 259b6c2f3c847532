"""Cuts failing scenarios down to the steps that matter. Each pass tries all its candidates in one batch."""
import dataclasses
from collections.abc import Callable

from compare import Failure
from scenario import Scenario, Step

MAX_PASSES = 4

# Runs scenarios, each with its seed, on both sides.
Check = Callable[[list[tuple[int, Scenario]]], list[Failure | None]]
# Some steps of a scenario, by their indexes.
Selection = tuple[int, ...]


def reduce(failures: list[Failure], check: Check) -> list[Failure]:
    reductions = [Reduction(failure) for failure in failures]
    for _ in range(MAX_PASSES):
        cases = [(reduction.best.seed, select(reduction.original.scenario, candidate))
                 for reduction in reductions for candidate in reduction.candidates]
        results = iter(check(cases))
        for reduction in reductions:
            reduction.advance([next(results) for _ in reduction.candidates])
    return [reduction.best for reduction in reductions]


class Reduction:
    """Alternates between two passes: which single steps are needless, and how many of those can go together."""

    def __init__(self, failure: Failure) -> None:
        self.original = failure
        self.best = failure
        self.selection = tuple(range(len(failure.scenario)))
        self.try_single_steps()

    def try_single_steps(self) -> None:
        self.drops_single_steps = True
        self.candidates = [without(self.selection, [index]) for index in self.selection]

    def advance(self, results: list[Failure | None]) -> None:
        before = self.selection
        failing = [(candidate, failure) for candidate, failure in zip(self.candidates, results)
                   if failure and failure.signature() & self.original.signature()]
        if failing:
            candidate, self.best = min(failing, key=lambda pair: len(pair[1].scenario))
            self.selection = candidate[:len(self.best.scenario)]

        if self.drops_single_steps:
            needless = [index for index in before if any(index not in candidate for candidate, _ in failing)]
            self.drops_single_steps = False
            self.candidates = [without(before, needless[:count]) for count in range(2, len(needless) + 1)]
        elif failing:
            self.try_single_steps()
        else:
            self.candidates = []


def without(selection: Selection, dropped: list[int]) -> Selection:
    return tuple(index for index in selection if index not in dropped)


def select(scenario: Scenario, selection: Selection) -> Scenario:
    """A step settles if a dropped one after it did, so that dropping steps makes no race."""
    steps: list[Step] = []
    for index, step in enumerate(scenario):
        if index in selection:
            steps.append(step)
        elif steps and step.settles:
            steps[-1] = dataclasses.replace(steps[-1], settles=True)
    return tuple(steps)
