"""The kubelet's statistics, as a monitoring system scrapes them."""
from node import Area, Node, UpstreamNode
from stopwatch import Stopwatch

PODS = 20


def measure(node: Node, stopwatch: Stopwatch) -> None:
    node.deploy(range(PODS))
    stopwatch.calibrate()
    for path in "metrics/resource", "stats/summary", "metrics/cadvisor":
        stopwatch.time(f"the kubelet's /{path}, {PODS} Pods", node.download(f"/api/v1/nodes/n1/proxy/{path}"))


AREA = Area(measure, UpstreamNode)
