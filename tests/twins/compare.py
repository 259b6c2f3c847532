"""Finds the first difference between two traces."""
import re
from dataclasses import dataclass

from kept import is_kept, parting
from scenario import Scenario, Trace
from situations import Situation

MAX_PRINTED_LINES = 24


@dataclass(frozen=True)
class Failure:
    seed: int
    # The steps up to the first difference.
    scenario: Scenario
    lines: tuple[str, ...]
    # The entry of kept.py that ended the comparison here.
    parting: str | None

    def signature(self) -> frozenset[str]:
        """The kinds and fields that differ, without names and values."""
        return frozenset(re.sub(r"^\w+ +(\w+)[^:]*: ([^= ]*).*", r"\1 \2", line, flags=re.S) for line in self.lines)

    def __str__(self) -> str:
        lines = [f"seed {self.seed}:", *(f"  {step}" for step in self.scenario), "  then only on one side:"]
        lines += [f"    {line}" for line in self.lines[:MAX_PRINTED_LINES]]
        if len(self.lines) > MAX_PRINTED_LINES:
            lines.append(f"    and {len(self.lines) - MAX_PRINTED_LINES} more")
        return "\n".join(lines)


def first_difference(seed: int, scenario: Scenario, theirs: Trace, ours: Trace) -> Failure | None:
    for index in sorted(theirs):
        lines = [f"upstream {fact}" for fact in (theirs[index] - ours[index]).elements()]
        lines += [f"Sampan   {fact}" for fact in (ours[index] - theirs[index]).elements()]
        situation = Situation(scenario[:index + 1], theirs[index], ours[index])
        lines = [line for line in lines if not is_kept(line, situation)]
        if lines:
            lines.sort(key=lambda line: line.split(maxsplit=1)[1])
            return Failure(seed, situation.steps, tuple(lines), parting(lines, situation))
    return None
