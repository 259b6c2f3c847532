"""Draws an operation that is held up, with the events that come in its middle."""
import dataclasses
from collections.abc import Callable
from dataclasses import dataclass

from node.history import History
from node.pods import IGNORE_TERM
from scenario import Step

# No scenario waits that long.
ENDLESS_GRACE_SECONDS = 3600


@dataclass(frozen=True)
class Episode:
    # The operation is under way after these steps.
    beginning: list[Step]
    ending: list[Step]
    # Whether the kubelet may restart between the two.
    spans_restart: bool = True


def draw_episode(history: History) -> Episode:
    """The history must have the Pod `first`, and no other that uses the claim."""
    draws: list[Callable[[History], Episode]] = [slow_init]
    if not any(IGNORE_TERM in container["command"][-1] for container in history.servers("first")):
        draws.append(slow_stop)
    draws += [driver_outage] * 8 if history.storage.capabilities is not None else []
    draws += [registry_outage] * 6 if history.uses_registry else []
    return history.rng.choice(draws)(history)


def at_once(step: Step) -> Step:
    return dataclasses.replace(step, settles=False)


def driver_outage(history: History) -> Episode:
    rng = history.rng
    mode = rng.choice(["fail", "fail", "delay", "delay", "vanish"])
    operations = ["Publish", "Unpublish"]
    operations += ["Stage", "Unstage"] if "stage" in (history.storage.capabilities or []) else []
    operation = rng.choice(operations)
    outage = Step(mode, "Driver", arguments={} if mode == "vanish" else {"operation": operation}, settles=False)
    recovery = Step("recover", "Driver")
    if operation == "Unpublish":
        return Episode([outage, history.delete("first")], [recovery])
    if operation == "Unstage" and mode != "vanish":
        beginning = [outage, history.delete("first")]
        # A new Pod waits for a call that is under way, but not for one that has failed.
        successors = [dataclasses.replace(history.create("first"), settles=mode == "fail")] if rng.random() < 0.5 else []
        # Kept: after a restart, upstream never unstages a volume that no Pod has.
        return Episode(beginning, [*successors, recovery], spans_restart=False)

    # A volume is staged only for its first Pod.
    beginning = [history.delete("first")] if operation == "Stage" else []
    beginning += [outage, history.create("second")]
    return Episode(beginning, [history.delete("second"), recovery] if rng.random() < 0.5 else [recovery])


def registry_outage(history: History) -> Episode:
    rng = history.rng
    mode = rng.choice(["fail", "deny", "lose", "vanish", "delay", "delay"])
    # Kept: a download that loses its connection is resumed for two minutes before it fails.
    operation = "manifests" if mode == "vanish" else rng.choice(["manifests", "blobs"])
    outage = Step(mode, "Registry", arguments={"operation": operation}, settles=False)
    recovery = Step("recover", "Registry")
    # Kept: upstream reports no status while a pull hangs, and no failed pull of a sidecar. With another policy, it takes
    # a container that it has stopped for a new image for completed.
    if mode != "delay" and history.pods["first"]["spec"]["restartPolicy"] == "Always" and rng.random() < 0.4:
        return Episode([outage, Step("patch", "Pod", "first", history.image_patch("app"))], [recovery])

    beginning = [outage, history.create("second")]
    # Kept: upstream lets a pull end, and even starts the containers of a Pod that was deleted meanwhile.
    deletes = mode != "delay" and rng.random() < 0.4
    return Episode(beginning, [history.delete("second"), recovery] if deletes else [recovery])


def slow_init(history: History) -> Episode:
    rng = history.rng
    beginning = [Step("hold", "Gate", "second/init", settles=False), history.create("second", needs_init=True)]
    event = rng.choice([
        lambda: history.delete("second"),
        lambda: history.edit_data("second"),
        lambda: Step("signal", "Container", "second/init", {"signal": "SIGKILL"}),
    ])()
    return Episode(beginning, [event, Step("release", "Gate", "second/init")])


def slow_stop(history: History) -> Episode:
    """Kept: while upstream stops a Pod, it neither shortens the grace period nor reports a container's end."""
    kills = len(history.servers("first")) == 1 and history.rng.random() < 0.5
    beginning = [Step("hold", "Gate", "first/term", settles=False),
                 history.delete("first", gracePeriodSeconds=ENDLESS_GRACE_SECONDS)]
    events = [Step("signal", "Container", "first/app", {"signal": "SIGKILL"})] if kills else []
    return Episode(beginning, [*events, Step("release", "Gate", "first/term")])
