"""A copy of the scenarios' objects, kept current by one watch for each kind."""
import re
import threading
from collections import Counter, defaultdict
from collections.abc import Callable
from functools import partial

from client import PREFIXES, Client, Json, in_background

KINDS = [kind for kind in PREFIXES if kind not in ("Lease", "StorageClass", "Secret", "ServiceAccount")]
Listener = Callable[[Json, bool], None]


class Mirror:
    def __init__(self, client: Client) -> None:
        self.client = client
        self.lock = threading.Lock()
        # By scenario and UID. A scenario's cluster-scoped objects have names that begin with its namespace.
        self.objects: dict[str, dict[str, Json]] = defaultdict(dict)
        self.changes: Counter[str] = Counter()

    def start(self, listeners: dict[str, Listener]) -> None:
        for kind in KINDS:
            in_background(self.client.follow, kind, partial(self.on_change, kind, listeners.get(kind)))

    def on_change(self, kind: str, listener: Listener | None, item: Json, deleted: bool) -> None:
        metadata = item["metadata"]
        scenario = re.match(r"twin\d+", metadata.get("namespace") or metadata["name"])
        if not scenario:
            return

        item["kind"] = kind
        metadata.pop("managedFields", None)
        with self.lock:
            self.changes[scenario[0]] += 1
            if deleted:
                self.objects[scenario[0]].pop(metadata["uid"], None)
            else:
                self.objects[scenario[0]][metadata["uid"]] = item
        if listener:
            listener(item, deleted)

    def change_counts(self) -> Counter[str]:
        with self.lock:
            return self.changes.copy()

    def items(self, namespace: str, kind: str = "") -> list[Json]:
        with self.lock:
            return [item for item in self.objects[namespace].values() if kind in ("", item["kind"])]
