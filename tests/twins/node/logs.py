"""Reads containers' logs, as kubectl and as a log collector do."""
import re
from collections.abc import Iterator
from pathlib import Path

from client import Client, Json, url_of
from node import observe
from node.systems import NodeMachine
from quiet import read

QUERIES = ("", "previous=true", "tailLines=1&timestamps=true", "limitBytes=3")
# The kubelet pads the fraction, and the runtime does not.
TIMESTAMP = re.compile(r"^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{9}Z ", re.M)
FILE_TIMESTAMP = re.compile(r"^\S+Z ", re.M)
# Upstream's answer, with status 200, for a run that it has removed.
REMOVED = "unable to retrieve container logs"


def client_facts(client: Client, pod: Json) -> Iterator[str]:
    for status in observe.container_statuses(pod):
        for query in QUERIES:
            response = client.request("GET", f"{url_of('Pod', pod)}/log?container={status['name']}&{query}")
            text = TIMESTAMP.sub("TIME ", response.body["message"])
            answer = repr(text) if response.code == 200 and not text.startswith(REMOVED) else "none"
            yield f"Log/{pod['metadata']['name']}/{status['name']}: kubectl?{query}={answer}"


def collector_facts(machine: NodeMachine, pod: Json) -> Iterator[str]:
    """The log of each running container, by the two patterns that collectors watch."""
    name, namespace = pod["metadata"]["name"], pod["metadata"]["namespace"]
    logs = Path(f"/proc/{machine.init}/root/var/log")
    for status in observe.container_statuses(pod):
        if "running" not in status["state"]:
            continue
        container, container_id = status["name"], status["containerID"].partition("://")[2]
        own = f"pods/{namespace}_{name}_{observe.uid_on_node(pod)}/{container}/{status['restartCount']}.log"
        link = logs / f"containers/{name}_{namespace}_{container}-{container_id}.log"

        subject = f"Log/{name}/{container}"
        yield f"{subject}: file={FILE_TIMESTAMP.sub('TIME ', read(logs / own))!r}"
        yield f"{subject}: linked={link.is_symlink() and link.readlink() == Path('/var/log', own)}"
