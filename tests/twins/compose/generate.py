"""Draws a scenario: a project, its first `up`, and the events that it then meets.

"Kept" marks where the generator avoids a deliberate difference of docs/reference/compose.md, after which the two sides
would part for good.
"""
from collections.abc import Callable
from random import Random

from client import Json
from compose import services
from compose.images import APP, NEWER_APP
from compose.services import draw, merged
from scenario import Scenario, Step

EVENTS_BEFORE_BOOT = 3
# One for each event that may be an edit.
FURTHER_CAPABILITIES = ("IPC_LOCK", "LEASE", "SYS_PACCT", "SYS_TTY_CONFIG")


def generate(seed: int) -> Scenario:
    history = History(Random(seed))
    steps = [*history.draw_project(), compose("up", "-d")]
    for _ in range(EVENTS_BEFORE_BOOT):
        steps += history.draw_event()
    return (*steps, *history.draw_boot(), *history.draw_event())


def count_services(scenario: Scenario) -> int:
    return sum(step.verb == "add" for step in scenario)


def compose(verb: str, *words: str, settles: bool = True) -> Step:
    return Step("compose", name=verb, arguments={"words": words} if words else {}, settles=settles)


def anonymous_volumes(keys: Json) -> list[str]:
    return [entry for entry in keys.get("volumes", []) if isinstance(entry, str) and ":" not in entry]


class History:
    """Draws a project, and then events that fit it."""

    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self.services: dict[str, Json] = {}

    def add(self, name: str, fragments: list[Json]) -> list[Step]:
        self.services[name] = services.base(name)
        return [Step("add", "Service", name, settles=False), *(self.set(name, fragment) for fragment in fragments)]

    def set(self, name: str, fragment: Json) -> Step:
        self.services[name] = merged(self.services[name], fragment)
        return Step("set", "Service", name, fragment, settles=False)

    def draw_project(self) -> list[Step]:
        rng = self.rng
        steps = self.add("web", self.draw_server_keys())
        layouts = [self.draw_database, self.draw_workers, self.draw_sidecar, self.draw_special_network, list]
        steps += rng.choices(layouts, [9, 2, 2, 2, 4])[0]()
        if "network_mode" not in self.services["web"]:
            fragments = draw(rng, services.NETWORK_KEYS) + services.draw_names(rng, "web") + services.draw_ports(rng)
            steps += [self.set("web", fragment) for fragment in fragments]
        if len(self.services) == 1 or "db" in self.services:
            policies = [{"restart": policy} for policy in (None, "no", "on-failure")]
            steps += [self.set("web", fragment) for fragment in draw(rng, [(0.2, policies)])]
        return steps + (self.draw_task() if rng.random() < 0.15 else [])

    def draw_server_keys(self, factor: float = 1) -> list[Json]:
        rng = self.rng
        fragments = draw(rng, services.PROCESS_KEYS + services.MOUNT_KEYS, factor)
        if not any("read_only" in fragment for fragment in fragments):
            # Docker fails to copy a secret that has a `uid` for most forms of `user`.
            has_user = any("user" in fragment for fragment in fragments)
            files = [keys for keys in services.COPIED_FILES if not (has_user and "'uid'" in str(keys))]
            fragments += draw(rng, [(0.15, files)], factor)
        checks = [{"healthcheck": check} for check in (*services.HEALTH_CHECKS, services.FAST_HEALTH_CHECK)]
        restart = {"restart": rng.choice(["always", "unless-stopped"])}
        return [restart, *fragments, *draw(rng, [(0.25, checks)], factor)]

    def draw_database(self) -> list[Step]:
        rng = self.rng
        fragments = [fragment for fragment in self.draw_server_keys(0.5) if "command" not in fragment]
        fragments += services.draw_names(rng, "db") + draw(rng, [
            (0.6, [{"volumes": ["rows:/var/lib/db"]}, {"volumes": ["./rows:/var/lib/db"]}]),
            (0.5, [{"environment": {"START_SECONDS": "3"}}]),
            (0.2, [{"ports": ["127.0.0.1:${PORT}2:8080"]}, {"expose": ["8080"]}])])
        steps = self.add("db", fragments)

        awaited = {"condition": "service_healthy", **({"restart": True} if rng.random() < 0.3 else {})}
        dependencies: list[Json] = [{"depends_on": {"db": awaited}, "environment": {"AWAITS": "db"}},
                                    {"depends_on": {"db": {"condition": "service_started"}}}]
        networks = rng.choices([{}, {"web": {"front": {}, "back": {}}, "db": {"back": {"aliases": ["sql"]}}},
                                {"web": {"front": {}}, "db": {"default": {}}}], [6, 3, 1])[0]
        steps += [self.set(name, {"networks": joined}) for name, joined in networks.items()]
        if "default" not in networks.get("db", {}):
            fragments = draw(rng, [(0.8, dependencies), (0.1, [{"links": ["db:sql"]}])])
            steps += [self.set("web", fragment) for fragment in fragments]
        if rng.random() < 0.3:
            steps += [self.set(name, {"volumes": ["shared:/shared"]}) for name in ("web", "db")]
        return steps

    def draw_workers(self) -> list[Step]:
        # Docker fails to inherit a tmpfs.
        if self.rng.random() < 0.4 and "'type': 'tmpfs'" not in str(self.services["web"]):
            return self.add("worker", [{"restart": "always"}, {"volumes_from": ["web"]}])
        replicas = self.rng.choice([{"scale": 2}, {"deploy": {"replicas": 2}}])
        # Kept: an anonymous volume of several replicas is refused.
        fragments = [keys for keys in self.draw_server_keys(0.5) if not anonymous_volumes(keys)]
        return self.add("worker", [*fragments, replicas])

    def draw_sidecar(self) -> list[Step]:
        shared = {"network_mode": "service:web", "environment": {"LISTEN": "8081"}}
        return self.add("side", [*self.draw_server_keys(0.5), shared])

    def draw_special_network(self) -> list[Step]:
        on_host = {"network_mode": "host", "environment": {"LISTEN": "${PORT}0"}}
        return [self.set("web", self.rng.choice([on_host, on_host, {"network_mode": "none"}]))]

    def draw_task(self) -> list[Step]:
        steps = self.add("task", [{"command": "app once", "volumes": ["shared:/shared"]}])
        if "shared:/shared" not in self.services["web"].get("volumes", []):
            steps.append(self.set("web", {"volumes": ["shared:/shared"]}))
        awaited = {"task": {"condition": "service_completed_successfully"}}
        return [*steps, self.set("web", {"depends_on": awaited, "environment": {"AWAITS_TASK": "1"}})]

    def draw_event(self) -> list[Step]:
        draws: dict[Callable[[str], list[Step]], int] = {
            self.signal: 6, self.restart: 3, self.stop_and_start: 2, self.edit: 5, self.down_and_up: 3,
            self.edit_file: 2, self.repeat_up: 2, self.enter: 1, self.fall_ill: 2}
        name = self.rng.choice([name for name in self.services if name != "task"])
        return self.rng.choices(list(draws), list(draws.values()))[0](name)

    def draw_boot(self) -> list[Step]:
        # Docker may try a service before the one whose network it shares, and then gives up on it.
        if "side" in self.services:
            return []
        # Kept: a stopped service stays so, also with `restart: always`.
        if self.services["web"]["restart"] == "unless-stopped" and self.rng.random() < 0.15:
            return [compose("stop", "web", settles=False), Step("power-cut"), compose("start", "web")]
        return [Step("power-cut")]

    def some_or_all(self, name: str) -> list[str]:
        # Kept: services that share a network stop and start together.
        return [name] if "side" not in self.services and self.rng.random() < 0.5 else []

    def signal(self, name: str) -> list[Step]:
        # Docker leaves a service without a network once the one whose network it shares has restarted.
        name = "side" if "side" in self.services else name
        # Kept: `up` does not repeat what has completed.
        clean_exit = ["SIGALRM"] if self.services[name]["restart"] in ("always", "unless-stopped") else []
        return [Step("signal", "Service", name, {"signal": self.rng.choice(["SIGKILL", "SIGUSR2", *clean_exit])})]

    def restart(self, name: str) -> list[Step]:
        return [compose("restart", *self.some_or_all(name))]

    def stop_and_start(self, name: str) -> list[Step]:
        start = compose("start") if self.rng.random() < 0.6 else compose("up", "-d")
        return [compose("stop", *self.some_or_all(name)), start]

    def edit(self, name: str) -> list[Step]:
        rng = self.rng
        lacking = [entry for entry in FURTHER_CAPABILITIES if entry not in self.services[name].get("cap_add", [])]
        edits: list[Json] = [{"environment": {"SETTING": f"setting {rng.randrange(10**6)}"}}, {"cap_add": lacking[:1]}]
        if self.services[name]["image"] == APP:
            edits.append({"image": NEWER_APP})
        if "scale" in self.services[name]:
            edits += [{"scale": 1}, {"scale": 3}]
        edit = self.set(name, rng.choice(edits))
        # Kept: this Docker Compose also recreates the dependents, and we restart all that share a network.
        others = [self.set(other, {"environment": {"EDIT": rng.randrange(10**6)}}) for other in self.tied_to(name)]
        return [edit, *others, compose("up", "-d")]

    def tied_to(self, name: str) -> list[str]:
        """The other services that depend on this one, or share its network."""
        if name != "web":
            return [] if name == "worker" else ["web"]
        return [other for other, keys in self.services.items() if other == "side" or "volumes_from" in keys]

    def down_and_up(self, _: str) -> list[Step]:
        # Kept: `up` finds the anonymous volumes again.
        words = ["-v"] if self.has_anonymous_volume() or self.rng.random() < 0.2 else []
        return [compose("down", *words, settles=self.rng.random() < 0.3), compose("up", "-d")]

    def has_anonymous_volume(self) -> bool:
        mounts = [str(entry) for keys in self.services.values() for entry in keys.get("volumes", [])]
        has_image_volume = "db" in self.services and not any(entry.endswith("rows:/var/lib/db") for entry in mounts)
        return has_image_volume or "/data" in mounts

    def edit_file(self, name: str) -> list[Step]:
        rng = self.rng
        used = [file for file in ("settings.ini", "settings.env", "private", "public")
                if file.removesuffix(".ini") in str(self.services[name])]
        edit = Step("append", "File", rng.choice(used or ["settings.ini"]), settles=False)
        recreate = compose("up", "-d", "--force-recreate")
        # Kept: `up` restarts a service whose secret or config has changed since the last one.
        has_copies = any("secrets" in keys or "configs" in keys for keys in self.services.values())
        return [edit, *rng.choice([[compose("restart"), *([recreate] if has_copies else [])], [recreate]])]

    def repeat_up(self, name: str) -> list[Step]:
        words = self.rng.choice([[], ["--force-recreate", *([] if self.tied_to(name) else [name])]])
        return [compose("up", "-d", *words)]

    def enter(self, name: str) -> list[Step]:
        script = "id; pwd; umask; echo $HOME $SETTING; cat; exit 3"
        words = self.rng.choice([["exec", "-T", name, "sh"], ["run", "--rm", "-T", "--entrypoint=sh", name]])
        # Kept: a one-off container does not join another service's network.
        return [compose(*words, "-c", script)] if name != "side" else self.restart(name)

    def fall_ill(self, name: str) -> list[Step]:
        if self.services[name].get("healthcheck") != services.FAST_HEALTH_CHECK:
            return self.signal(name)
        return [Step("fall-ill", "Service", name), Step("recover", "Service", name)]
