"""Turns a scenario's objects into facts, without what two correct control planes may choose freely.

That is times, UIDs, addresses, messages, hashes and generated names. A hash gives way to the version of its template,
and a Pod's generated name to its app, version, node and the round since which it is ready.
"""
import json
import re
from collections import Counter
from collections.abc import Iterator
from typing import Any

from client import Json, condition
from scenario import NAMESPACE, Facts

# The annotation by which the twin wakes a controller.
RESYNC = "twins.test/resync"
POD_NAME_LABEL = "statefulset.kubernetes.io/pod-name"
FREE_FIELDS = {
    "uid", "resourceVersion", "message", "apiVersion", "podIP", "podIPs", "clusterIPs", "podCIDR", "podCIDRs",
    "lastProbeTime", "lastTransitionTime", "lastUpdateTime", "lastHeartbeatTime", "lastPhaseTransitionTime",
    "creationTimestamp", "containerStatuses", "endpoints.kubernetes.io/last-change-trigger-time", RESYNC,
    # How often a controller wrote on its way to the settled state.
    "generation", "observedGeneration",
}
HASH_LABELS = ("pod-template-hash", "controller-revision-hash", "controller.kubernetes.io/hash")
FREE_VALUES = [
    (re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z"), "TIME"),
    (re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"), "UID"),
    (re.compile(r"10\.\d+\.\d+\.\d+"), "IP"),
    (re.compile(r"kube-api-access-\w+"), "kube-api-access"),
]


def version_of(item: Json) -> str:
    """The version in the Pod template of a ReplicaSet or a ControllerRevision, or that of a Pod."""
    template = item.get("data", item).get("spec", {}).get("template", item)
    return str(template["metadata"].get("labels", {}).get("version"))


def flatten(path: str, value: Any) -> Iterator[str]:
    if isinstance(value, dict):
        for key, inner in value.items():
            if key not in FREE_FIELDS:
                yield from flatten(f"{path}.{key}" if path else key, inner)
    elif isinstance(value, list) and path.endswith("conditions"):
        for entry in value:
            yield f"{path}.{entry['type']}={entry['status']} {entry.get('reason', '')}".rstrip()
    elif isinstance(value, list):
        for entry in value:
            yield f"{path}={','.join(sorted(flatten('', entry))) if isinstance(entry, dict) else entry}"
    elif value is not None:
        yield f"{path}={json.dumps(value) if isinstance(value, bool) else value}"


class Observer:
    """Observes one scenario, round after round."""

    def __init__(self, namespace: str) -> None:
        self.namespace = namespace
        self.round = 0
        self.ready_since: dict[str, int] = {}
        self.hashes: dict[str, str] = {}
        # The subject of each object at the last observation, by UID.
        self.subjects: dict[str, str] = {}

    def observe(self, items: list[Json]) -> Facts:
        for item in items:
            self.learn(item)
        items = without_races(items)
        before = self.subjects
        self.subjects = {item["metadata"]["uid"]: self.subject(item) for item in items if is_compared(item)}

        lines = [f"{subject}: deleted" for uid, subject in before.items() if uid not in self.subjects]
        for item in items:
            if item["kind"] == "EndpointSlice":
                lines += self.slice_facts(item)
            elif item["kind"] == "Endpoints":
                lines += self.endpoints_facts(item)
            if is_compared(item):
                lines += [f"{self.subjects[item['metadata']['uid']]}: {fact}" for fact in own_facts(item)]

        if any(item["kind"] == "Namespace" and "deletionTimestamp" in item["metadata"] for item in items):
            # Its kinds are deleted in any order, so chance decides which references the collector still removes.
            lines = [line for line in lines if "metadata.ownerReferences=" not in line or "controller=true" in line]

        self.round += 1
        return Counter(self.anonymous("\n".join(lines)).splitlines())

    def learn(self, item: Json) -> None:
        metadata = item["metadata"]
        if item["kind"] in ("ReplicaSet", "ControllerRevision", "Pod"):
            for label in HASH_LABELS:
                if value := metadata.get("labels", {}).get(label):
                    self.hashes.setdefault(value.rpartition("-")[2], f"<{version_of(item)}>")
        if item["kind"] == "Pod" and condition(item, "Ready").get("status") == "True":
            self.ready_since.setdefault(metadata["uid"], self.round)
        else:
            self.ready_since.pop(metadata["uid"], None)

    def anonymous(self, text: str) -> str:
        for pattern, replacement in FREE_VALUES:
            text = pattern.sub(replacement, text)
        for value, replacement in self.hashes.items():
            text = text.replace(value, replacement)
        return text.replace(self.namespace, NAMESPACE)

    def subject(self, item: Json) -> str:
        metadata = item["metadata"]
        if item["kind"] != "Pod":
            state = " suspended" if item.get("spec", {}).get("suspend") else ""
            return self.anonymous(f"{item['kind']}/{metadata['name']}{state}")

        has_own_name = POD_NAME_LABEL in metadata["labels"] or "generateName" not in metadata
        words = [metadata["name"] if has_own_name else metadata["generateName"] + "*", version_of(item),
                 item["spec"].get("nodeName", "unscheduled"), item["status"]["phase"]]
        if metadata["uid"] in self.ready_since:
            words.append(f"ready since {self.ready_since[metadata['uid']]}")
        if "deletionTimestamp" in metadata:
            words.append("terminating")
        return self.anonymous(f"Pod/{' '.join(words)}")

    def describe(self, endpoint: Json, ports: list[str]) -> str:
        pod = self.subjects.get(endpoint.get("targetRef", {}).get("uid"), "no Pod")
        return " ".join([pod, *sorted(flatten("", {**endpoint, "targetRef": None})), *ports])

    def slice_facts(self, item: Json) -> Iterator[str]:
        """How endpoints are packed into slices is free, so each is a fact of the Service."""
        service = item["metadata"]["labels"]["kubernetes.io/service-name"]
        ports = sorted(flatten("port", item.get("ports")))
        for endpoint in item.get("endpoints") or []:
            yield f"EndpointSlice/{service}: endpoint={self.describe(endpoint, ports)}"

    def endpoints_facts(self, item: Json) -> Iterator[str]:
        for subset in item.get("subsets") or []:
            ports = sorted(flatten("port", subset.get("ports")))
            for key in "addresses", "notReadyAddresses":
                for address in subset.get(key, []):
                    yield f"Endpoints/{item['metadata']['name']}: {key}={self.describe(address, ports)}"


def without_races(items: list[Json]) -> list[Json]:
    """Leaves out what upstream's controllers restore, for an owner that is being deleted, in a race with the collector.

    That is the revision of a StatefulSet, and the owner reference of an orphaned EndpointSlice.
    """
    leaving = {item["metadata"]["uid"] for item in items
               if item["kind"] == "StatefulSet" and "deletionTimestamp" in item["metadata"]}
    has_service = any(item["kind"] == "Service" for item in items)

    def is_racy(item: Json) -> bool:
        owners = {owner["uid"] for owner in item["metadata"].get("ownerReferences", [])}
        if item["kind"] == "EndpointSlice":
            return not owners and not has_service
        return item["kind"] == "ControllerRevision" and bool(owners & leaving)

    return [item for item in items if not is_racy(item)]


def is_compared(item: Json) -> bool:
    return bool(item["kind"] != "EndpointSlice" and item["metadata"]["name"] != "kube-root-ca.crt")


def own_facts(item: Json) -> Iterator[str]:
    metadata = {**item["metadata"], "name": None, "namespace": None}
    # A revision's data is the template, which its name stands for.
    yield from flatten("", {**item, "metadata": metadata, "subsets": None, "data": None})
    observed = item.get("status", {}).get("observedGeneration")
    if observed and item["kind"] != "Pod" and "deletionTimestamp" not in metadata:
        yield f"status.isCurrent={observed == metadata['generation']}"
