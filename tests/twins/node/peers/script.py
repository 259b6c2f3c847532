"""The files through which a scenario steers its peers, and through which they report."""
import json
import threading
import time
from pathlib import Path
from typing import Any

HOMES = Path("/var/twins")
# A power cut empties it, as it does the mount table.
REPORTS = Path("/run/twins")
POLL_SECONDS = 0.5


class Script:
    def __init__(self, namespace: str) -> None:
        self.namespace = namespace
        self.home = HOMES / namespace

    def read(self, name: str) -> dict[str, Any]:
        try:
            content: dict[str, Any] = json.loads((self.home / name).read_text())
        except FileNotFoundError:
            return {}
        return content

    def outage(self, peer: str, operation: str) -> str | None:
        """How the operation is to go wrong, if at all."""
        outage = self.read("outage.json")
        is_affected = outage.get("peer") == peer and outage.get("operation") in (None, operation)
        return outage["mode"] if is_affected else None

    def obstruct(self, peer: str, operation: str) -> str | None:
        """Waits for the end of a delay. Returns the mode of any other outage."""
        if self.outage(peer, operation):
            (self.home / "obstructed").touch()
        while (mode := self.outage(peer, operation)) == "delay":
            time.sleep(POLL_SECONDS)
        return mode

    def report(self, content: dict[str, Any]) -> None:
        REPORTS.mkdir(exist_ok=True)
        draft = REPORTS / f"{self.namespace}.{threading.get_ident()}"
        draft.write_text(json.dumps(content))
        draft.rename(REPORTS / f"{self.namespace}.json")
