"""A started node, and the objects that the areas create on it."""
import http.client
import json
import shutil
import ssl
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

from engines import Docker
from machines import CORE, DEPLOYMENTS, WEB, Machine, Sampan, Upstream, UpstreamOnEtcd, until
from stopwatch import Stopwatch

type Json = dict[str, Any]


class UpstreamNode(Upstream if shutil.which("kine") else UpstreamOnEtcd):  # type: ignore[misc]
    """With a kubelet that its API server can reach."""

    arguments = {"kubelet": "--client-ca-file=tls.crt --authorization-mode=AlwaysAllow",
                 "kube-apiserver": "--kubelet-client-certificate=tls.crt --kubelet-client-key=tls.key "
                                   "--kubelet-preferred-address-types=InternalIP"}


def write_kubeconfig(path: Path) -> None:
    cluster = {"server": "https://127.0.0.1:6443", "insecure-skip-tls-verify": True}
    path.parent.mkdir()
    path.write_text(json.dumps({
        "apiVersion": "v1", "kind": "Config", "current-context": "bench",
        "clusters": [{"name": "bench", "cluster": cluster}], "users": [{"name": "admin", "user": {"token": "admin"}}],
        "contexts": [{"name": "bench", "context": {"cluster": "bench", "user": "admin"}}]}))


def pod_spec(claim: str = "", **container: object) -> Json:
    mounts = [{"name": "data", "mountPath": "/data"}] if claim else []
    return {"terminationGracePeriodSeconds": 0,
            "containers": [{"name": "app", "image": WEB, "imagePullPolicy": "Never", "volumeMounts": mounts, **container}],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}] if claim else []}


class Node:
    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.is_sampan = isinstance(machine, Sampan)

    @classmethod
    def start(cls, machine: Machine) -> Self:
        if isinstance(machine, Docker):
            machine.install([])
        else:
            machine.install()
        machine.power_on()
        machine.start(first=True)
        if not isinstance(machine, Docker):
            until(machine.ready)
        return cls(machine)

    def inside(self, command: str) -> str:
        """The command as one that root runs on the node, where no kubeconfig is set."""
        return f"HOME=/var/tmp nsenter --target {self.machine.init} --mount --uts --pid {command}"

    def sampan(self, arguments: str) -> str:
        return self.inside(f"{Sampan.executable} {arguments}")

    def download(self, path: str, accept: str = "*/*") -> Callable[[], None]:
        """An operation that reads a response of the API without parsing it, over a connection that is open already."""
        connection = http.client.HTTPSConnection("127.0.0.1", 6443, context=ssl._create_unverified_context())
        connection.connect()

        def get() -> None:
            connection.request("GET", path, headers={"Authorization": "Bearer admin", "Accept": accept})
            response = connection.getresponse()
            body = response.read()
            if response.status != 200:
                raise OSError(f"GET {path}: {body[:300]!r}")
        return get

    def create(self, collection: str, name: str, spec: Json) -> None:
        self.machine.api("POST", collection, {"metadata": {"name": name}, "spec": spec})

    def deploy(self, numbers: Iterable[int], has_volume: Callable[[int], bool] = lambda _: False) -> None:
        """Creates a Deployment with a Service for each number, and waits until all are available."""
        for number in numbers:
            name = f"app-{number}"
            claim = name if has_volume(number) else ""
            if claim:
                size = {"requests": {"storage": "1Gi"}}
                self.create(CORE + "persistentvolumeclaims", claim, {"accessModes": ["ReadWriteOnce"], "resources": size})
            template = {"metadata": {"labels": {"app": name}}, "spec": pod_spec(claim)}
            self.create(DEPLOYMENTS, name, {"selector": {"matchLabels": {"app": name}}, "template": template})
            self.create(CORE + "services", name, {"selector": {"app": name}, "ports": [{"port": 8080}]})
        until(lambda: all(one["status"]["availableReplicas"] for one in self.machine.api("GET", DEPLOYMENTS)["items"]), pause=1)

    def compose(self, services: Json, **project: object) -> str:
        """Writes the project's file, and returns the command that works on it."""
        directory = self.machine.disk / "lib/project"
        directory.mkdir(exist_ok=True)
        (directory / "compose.yaml").write_text(json.dumps({"services": services, **project}))
        option = "--file /var/lib/project/compose.yaml"
        return self.sampan(f"compose {option}") if self.is_sampan else self.inside(f"docker-compose {option}")


@dataclass(frozen=True)
class Area:
    measure: Callable[[Node, Stopwatch], None]
    # Without one, the peers are programs that run on Sampan's node.
    peer: type[Machine] | None
