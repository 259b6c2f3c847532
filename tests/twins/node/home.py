"""A scenario's directory on the node: its volumes, its apps' notes, and the files that steer its peers."""
import json
import os
from pathlib import Path

from client import Json
from node.pods import STATIC
from node.systems import MANIFESTS, NodeMachine
from quiet import read

# What each volume holds at first: an app's private files, and a public one.
FIRST_FILES = {"": 0o755, "private/": 0o700, "private/key": 0o600, "file": 0o644}
FIRST_OWNER = 1000
VOLUMES = ("claim", "host", "inline")


class Home:
    def __init__(self, machine: NodeMachine, namespace: str) -> None:
        self.machine = machine
        self.namespace = namespace
        self.path = Path(machine.disk, "twins", namespace)
        self.notes = self.path / "notes"
        self.manifest = Path(machine.disk, MANIFESTS, f"{namespace}.json")
        self.outage = self.path / "outage.json"
        self.driver_settings = self.path / "driver.json"
        # A peer makes it when its outage has held something up.
        self.obstructed = self.path / "obstructed"

    def create(self) -> None:
        for pod in "first", "second", STATIC:
            (self.notes / pod).mkdir(parents=True)
            (self.notes / pod).chmod(0o777)
        for volume in VOLUMES:
            for name, mode in FIRST_FILES.items():
                path = self.path / volume / name
                if not name or name.endswith("/"):
                    path.mkdir()
                else:
                    path.write_text("kept\n")
                path.chmod(mode)
                os.chown(path, FIRST_OWNER, FIRST_OWNER)

    def write(self, path: Path, content: Json) -> None:
        """No reader sees a part of it."""
        draft = self.path / "draft"
        draft.write_text(json.dumps(content))
        draft.rename(path)

    def gate(self, pod: str, name: str) -> Path:
        return self.notes / pod / f"{name}.gate"

    def last_note(self, pod: str, container: str) -> str:
        return read(self.notes / pod / f"{container}.notes").rstrip().rpartition("\n")[2]

    def driver_report(self) -> Json:
        return read_json(Path(f"/proc/{self.machine.init}/root/run/twins/{self.namespace}.json"))


def read_json(path: Path) -> Json:
    content: Json = json.loads(read(path) or "{}")
    return content
