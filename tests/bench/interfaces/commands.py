"""Sampan's everyday commands beside `kubectl get pods -A`, and its Compose beside Docker's."""
import re

from engines import Docker
from machines import CORE, WEB, Sampan, sh, until
from node import Area, Node
from stopwatch import Stopwatch

KUBECTL = "kubectl get pods -A"
DASHBOARD = "127.0.0.1:8480/api/{overview,apps,cronjobs,history,nodes,certificates,events}"
# The Deployments and the Compose services of a small node and of a full one.
SIZES = (3, 3), (60, 20)
MANY_SERVICES = 2000


def measure(node: Node, stopwatch: Stopwatch) -> None:
    if node.is_sampan:
        open_dashboard(node)

    deployed = 0
    for apps, services in SIZES:
        service = {"image": WEB, "pull_policy": "never", "restart": "always"}
        compose = node.compose({f"service-{number}": service for number in range(services)})
        sh(f"{compose} up -d 2>&1")
        if node.is_sampan:
            node.deploy(range(deployed, apps), has_volume=lambda number: number % 3 == 0)
            deployed = apps
        stopwatch.calibrate()

        for verb in "up -d", "ps", "logs":
            stopwatch.time(f"compose {verb}, {services} unchanged services", f"{compose} {verb} 2>&1", with_client=True)
        if node.is_sampan:
            measure_overviews(node, stopwatch, f"{apps} apps")

    if node.is_sampan:
        for number in range(MANY_SERVICES):
            node.create(CORE + "services", f"many-{number}", {"selector": {"app": "app-1"}, "ports": [{"port": 8080}]})
        stopwatch.calibrate()
        for verb in "status", "app list":
            stopwatch.time(f"{verb}, {MANY_SERVICES:,} Services", despite_findings(node.sampan(verb)), with_client=True)


def open_dashboard(node: Node) -> None:
    log = node.machine.disk / "log/dashboard.log"
    node.machine.run(f"{Sampan.executable} dashboard >/var/log/dashboard.log 2>&1 &")
    until(lambda: "token=" in log.read_text())
    address = re.findall(r"http://\S+token=\S+", log.read_text())[0]
    sh(f"curl --fail --silent --cookie-jar ~/cookies '{address}'")


def despite_findings(command: str) -> str:
    """The node has no way to the internet, which is a finding."""
    return f"{command} || [ $? = 1 ]"


def measure_overviews(node: Node, stopwatch: Stopwatch, size: str) -> None:
    operations = {verb: despite_findings(node.sampan(verb)) for verb in ("status", "why", "app list")}
    operations["app list through a kubeconfig"] = f"{Sampan.executable} app list --kubeconfig ~/.kube/config"
    for title, command in operations.items():
        stopwatch.time(f"{title}, {size}", command, with_client=True)
        stopwatch.time(f"{title}, {size}", KUBECTL, side=KUBECTL, with_client=True)

    # The page waits 4 s between two refreshes.
    title = f"a refresh of the dashboard, {size}"
    stopwatch.time(title, f"curl --fail --silent --cookie ~/cookies '{DASHBOARD}'", with_client=True, prepare="sleep 4")
    stopwatch.time(title, KUBECTL, side=KUBECTL, with_client=True)


AREA = Area(measure, Docker)
