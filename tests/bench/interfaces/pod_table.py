"""The table behind `kubectl get pods`, of Pods that no node runs."""
from machines import CORE
from node import Area, Node, UpstreamNode, pod_spec
from stopwatch import Stopwatch

PODS = 3000


def measure(node: Node, stopwatch: Stopwatch) -> None:
    environment = [{"name": f"NAME_{number}", "value": "value"} for number in range(10)]
    spec = pod_spec(env=environment) | {"schedulerName": "absent"}
    for number in range(PODS):
        node.create(CORE + "pods", f"pod-{number}", spec)
    stopwatch.calibrate()
    stopwatch.time(f"a table of {PODS:,} Pods", "kubectl get pods -A >/dev/null", repeats=3)


AREA = Area(measure, UpstreamNode)
