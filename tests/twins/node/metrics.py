"""Reads the names and labels of the kubelet's metrics. Values are not compared."""
import re
from collections import defaultdict

from client import Client, url

PATHS = ("metrics", "metrics/resource", "metrics/cadvisor", "metrics/probes")
SAMPLE = re.compile(r"^(\w+)(?:\{(.*)\})? ", re.M)
# Prometheus drops a label whose value is empty.
LABEL = re.compile(r'(\w+)="([^"]+)"')
# Of these labels the values are compared too.
IDENTIFYING = ("pod", "container", "persistentvolumeclaim", "probe_type")


def metric_facts(client: Client, running: set[str]) -> dict[str, set[str]]:
    """By namespace, with the node's own under "". `running` names containers as NAMESPACE/POD/CONTAINER.

    A series of any other container or Pod is left out, because it stays for a while.
    """
    running = running | {f"{name.rpartition('/')[0]}/" for name in running}
    facts: dict[str, set[str]] = defaultdict(set)
    for path in PATHS:
        response = client.request("GET", f"{url('Node', name='n1')}/proxy/{path}")
        facts[""].add(f"Metrics/{path}: response={response.code}")
        for name, text in SAMPLE.findall(response.body["message"]):
            labels = dict(LABEL.findall(text))
            namespace = labels.get("namespace", "")
            if "pod" in labels and f"{namespace}/{labels['pod']}/{labels.get('container', '')}" not in running:
                continue
            shown = (f"{key}={value}" if key in IDENTIFYING else key for key, value in sorted(labels.items()))
            facts[namespace].add(f"Metric/{path}/{name}: labels={','.join(shown)}")
    return facts
