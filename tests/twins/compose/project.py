"""One scenario's directory on the machine, and the steps that act on it."""
import contextlib
import json
import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

from client import Json
from compose import services
from compose.processes import Apps, serving_apps
from compose.systems import Host
from machines import proc, until
from scenario import Step, namespace_of

# The mode, owner and content of what the directory holds at first. A name without content is a directory.
FIRST_FILES = {"data": (0o775, 1000, None), "files": (0o777, 1000, None), "rows": (0o700, 70, None),
               "files/note": (0o640, 33, "kept\n"), "settings.ini": (0o644, 1000, "colour=blue\n"),
               "settings.env": (0o600, 1000, "SETTING='from a file'\n"), "private": (0o640, 33, "hunter2\n"),
               "public": (0o644, 1000, "hello\n")}
# Two runs of the fast health check.
ILLNESS_SECONDS = 9


class Project:
    def __init__(self, host: Host, number: int) -> None:
        self.host = host
        self.name = namespace_of(number)
        self.directory = Path(host.disk, "twins", self.name)
        self.services: dict[str, Json] = {}
        self.ports = {f"PORT{digit}": 20000 + number * 10 + digit for digit in range(3)} | {"LOW_PORT": 500 + number}

        self.directory.mkdir(parents=True)
        (self.directory / ".env").write_text(f"PORT={2000 + number}\nLOW_PORT={500 + number}\nTOKEN=s3cret\n")
        for name, (mode, owner, content) in FIRST_FILES.items():
            path = self.directory / name
            if content is None:
                path.mkdir()
            else:
                path.write_text(content)
            path.chmod(mode)
            os.chown(path, owner, owner)

    def perform(self, steps: list[Step]) -> list[str]:
        """Returns the outcomes as facts."""
        return [fact for step in steps for fact in self.perform_step(step.placed_in(self.name))]

    def perform_step(self, step: Step) -> Iterator[str]:
        match step.verb:
            case "add":
                self.services[step.name] = Step("", arguments=services.base(step.name)).placed_in(self.name).arguments
            case "set" if step.name in self.services:
                self.services[step.name] = services.merged(self.services[step.name], step.arguments)
            case "append":
                with open(self.directory / step.name, "a") as file:
                    file.write("EDITED=yes\n")
            case "compose":
                yield from self.run_compose(step.name, step.arguments.get("words", []))
            case "signal" | "fall-ill" | "recover":
                pids = self.apps().get(step.name, [])
                for pid in pids:
                    disturb(pid, step)
                yield f"Step/{step.verb}: found={len(pids)}"

    def apps(self) -> Apps:
        return serving_apps(self.host).get(self.name, {})

    def run_compose(self, verb: str, words: list[str]) -> Iterator[str]:
        (self.directory / "compose.yaml").write_text(json.dumps(self.document(), indent=1))
        if verb in ("stop", "down") and "db" not in words:
            for pid in self.apps().get("web", []):
                Path(f"/proc/{pid}/root/dev/ordered").touch()

        code, output, errors = self.compose(verb, *words, text="input\n")
        yield f"Command/{verb}: status={code}"
        if verb in ("exec", "run"):
            yield f"Command/{verb}: output={output!r}"
        elif code:
            # Each side has its own words, so a file that both refuse fails the twin too.
            yield f"Command/{verb}: error={errors[-600:]!r}"

    def compose(self, *words: str, text: str = "") -> tuple[int, str, str]:
        result = self.host.command(f"/var/twins/{self.name}", [*self.host.compose, *words], text)
        with open(self.host.disk / "log/commands.log", "a") as log:
            log.write(f"{self.name}$ {' '.join(words)}\n{result.stdout}{result.stderr}")
        return result.returncode, result.stdout, result.stderr

    def document(self) -> Json:
        document: Json = {"services": {name: services.without_unset_keys(keys) for name, keys in self.services.items()}}
        for key, definitions in services.DEFINITIONS.items():
            entries = [entry for service in self.services.values() for entry in service.get(key, [])]
            used = {entry.get("source") if isinstance(entry, dict) else entry.partition(":")[0] for entry in entries}
            document[key] = {name: definition for name, definition in definitions.items() if name in used}
        return document


def disturb(pid: int, step: Step) -> None:
    if step.verb == "signal":
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.Signals[step.arguments["signal"]])
        until(lambda: not proc(pid, "cmdline"))
        return

    mark = Path(f"/proc/{pid}/root/dev/shm/sick")
    if step.verb == "fall-ill":
        mark.touch()
    else:
        mark.unlink(missing_ok=True)
    time.sleep(ILLNESS_SECONDS)
