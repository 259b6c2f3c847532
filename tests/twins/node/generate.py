"""Draws a scenario: a Pod with what it mounts, and the events that it then meets.

"Kept" marks where a generator avoids a deliberate difference of docs/reference/node.md, after which the two sides
would part for good.
"""
from random import Random

from node.episodes import at_once, draw_episode
from node.history import DATA_FIELDS, History
from node.storage import draw_storage
from scenario import Scenario, Step

DATA = {"a": "first a", "b": "first b"}


def generate(seed: int) -> Scenario:
    rng = Random(seed)
    steps = [Step("create", kind, name, {field: DATA}, settles=False)
             for kind, field in DATA_FIELDS.items() for name in ("main", "extra")]
    storage, storage_steps = draw_storage(rng)
    history = History(rng, storage)
    steps += [*storage_steps, history.create("first"), *around_restart(history)]

    # After a boot, two Pods would race to mount the claim first.
    steps += [history.delete("second") if "second" in history.pods else history.draw_event()]
    if storage.claim_options is None or not regroups_at_boot(steps):
        steps += [Step("power-cut"), history.draw_event()]
        # The machine's disk fills after its power cut, which no scenario that waits for it could avoid.
        # A node evicts one Pod at a time, so few scenarios take part.
        if rng.random() < 0.12:
            steps += under_disk_pressure(history)

    deletions = [history.delete(name) for name in list(history.pods)]
    return (*steps, *map(at_once, deletions[:-1]), *deletions[-1:])


def around_restart(history: History) -> list[Step]:
    rng = history.rng
    if rng.random() < 0.4:
        return [history.draw_event(), history.draw_event(), Step("restart"), history.draw_event()]

    episode = draw_episode(history)
    if rng.random() < 0.4 and episode.spans_restart:
        return [*episode.beginning, Step("restart"), *episode.ending]
    return [*episode.beginning, *episode.ending, Step("restart"), history.draw_event()]


def under_disk_pressure(history: History) -> list[Step]:
    """No Pod starts afterwards, because upstream deletes the images that came from archives."""
    steps = [at_once(history.delete("second"))] if "second" in history.pods else []
    late = history.create("second")
    # The scheduler would not send it to the node.
    late.arguments["spec"]["nodeName"] = "n1"
    return [*steps, Step("fill-disk"), late, Step("free-disk")]


def regroups_at_boot(steps: list[Step]) -> bool:
    """Kept: after a reboot, only upstream applies fsGroup to a claim again."""
    contexts = [step.arguments["spec"]["securityContext"] for step in steps
                if (step.verb, step.kind) == ("create", "Pod")]
    return any("fsGroup" in context and (len(contexts) > 1 or "fsGroupChangePolicy" not in context)
               for context in contexts)
