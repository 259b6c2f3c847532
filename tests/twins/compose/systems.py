"""The two machines, on which the same commands run."""
import json
import os
import shutil
import subprocess
from collections import Counter

from client import Client, Json, condition, url
from compose import lan
from compose.images import SETTINGS, write_images
from machines import GATEWAY, Machine, Sampan, until

# Garbage collection and idle threads are a third of the CPU time of a Go program's short run.
GO_SETTINGS = {"GOGC": "400", "GOMAXPROCS": "1"}
COMMAND_TIMEOUT_SECONDS = 400


class Host(Machine):
    """A machine with a Compose command."""

    compose: list[str]

    def install(self) -> None:
        write_images(self.work)
        (self.work / "resolv.conf").write_text(f"nameserver {GATEWAY}\nsearch lan\n")
        lan.serve(self)

    def boot(self, first: bool) -> None:
        """Starts the engine, and a web server of the machine's own."""
        lan.plug_in(self)
        self.run("mkdir /run/site; echo host >/run/site/index.html; export GOGC=400")
        self.daemon("busybox httpd -f -h /run/site -p 8000")
        self.start_engine(first)

    def start_engine(self, first: bool) -> None:
        raise NotImplementedError

    def wanted_containers(self) -> Counter[str]:
        """How many containers of each project run, or are yet to be started or to end."""
        raise NotImplementedError

    def command(self, directory: str, words: list[str], text: str = "") -> subprocess.CompletedProcess[str]:
        """Runs a command on the machine. Threads may do so at once.

        It has the lowest priority there, or its polling would starve the engine that it waits for.
        """
        groups = [group for kind, group in self.groups.items() if {"cpu", "cpuacct"} & {*kind.split(",")}]
        script = "".join(f"echo $$ >{group}/cgroup.procs; " for group in groups)
        script += (f'exec nice -n 19 nsenter --target={self.init} --all '
                   f'env --chdir={directory} timeout {COMMAND_TIMEOUT_SECONDS} "$@"')
        environment = {"PATH": os.environ["PATH"], "HOME": "/var/tmp", **GO_SETTINGS}
        return subprocess.run(["sh", "-ec", script, "sh", *words], input=text, text=True, capture_output=True,
                              env=environment)


class SampanHost(Host, Sampan):
    options = "--kubelet-arg=max-pods=250"

    def install(self) -> None:
        super().install()
        self.compose = [str(self.executable), "compose"]
        images = self.disk / "lib/sampan/agent/images"
        images.mkdir(parents=True)
        for archive in self.work.glob("image-*.tar"):
            shutil.copy(archive, images)

    def start_engine(self, first: bool) -> None:
        self.start(first)
        self.client = Client()
        until(self.ready, pause=0.5)
        until(self.has_images, pause=0.5)

    def has_images(self) -> bool:
        images = self.api("GET", url("Node", name="n1"))["status"]["images"]
        return set(SETTINGS) <= {name for image in images for name in image["names"]}

    def wanted_containers(self) -> Counter[str]:
        wanted: Counter[str] = Counter()
        for kind in "Deployment", "StatefulSet", "Job":
            for workload in self.client.request("GET", url(kind)).checked()["items"]:
                pod = workload["spec"]["template"]["spec"]
                sidecars = [entry for entry in pod.get("initContainers", []) if "restartPolicy" in entry]
                wanted[workload["metadata"]["namespace"]] += replicas(workload) * len(pod["containers"] + sidecars)
        return wanted


def replicas(workload: Json) -> int:
    spec = workload["spec"]
    if spec.get("suspend") or condition(workload, "Complete") or condition(workload, "Failed"):
        return 0
    return int(spec.get("replicas", spec.get("parallelism")))


class DockerHost(Host):
    name = "docker"
    compose = ["docker-compose", "--ansi=never"]

    def install(self) -> None:
        super().install()
        # The default pools have room for 31 networks.
        settings = {"default-address-pools": [{"base": "172.20.0.0/16", "size": 24}], "log-level": "warn",
                    "containerd": "/run/containerd/containerd.sock", "group": "root"}
        (self.disk / "lib/daemon.json").write_text(json.dumps(settings))
        plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]
        (self.disk / "lib/containerd.toml").write_text(f"version = 2\ndisabled_plugins = {json.dumps(plugins)}\n")

    def start_engine(self, first: bool) -> None:
        self.daemon("containerd --config=containerd.toml --log-level=error")
        until(lambda: os.stat(f"/proc/{self.init}/root/run/containerd/containerd.sock"))
        # With this variable, no AppArmor profile is loaded into the kernel.
        self.run("export container=twin")
        self.daemon("dockerd --config-file=daemon.json")
        until(lambda: self.command("/", ["docker", "version"]).returncode == 0, pause=0.5)
        for archive in self.work.glob("image-*.tar") if first else ():
            self.run(f"docker load --quiet --input={archive}")

    def wanted_containers(self) -> Counter[str]:
        listing = self.command("/", ["docker", "ps", '--format={{.Label "com.docker.compose.project"}}'])
        listing.check_returncode()
        return Counter(listing.stdout.split())
