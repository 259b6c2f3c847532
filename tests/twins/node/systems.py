"""The two systems, each with a control plane and one node, on a machine from which k3s was uninstalled."""
import json
import shutil
import sys
from pathlib import Path

from machines import Machine, Sampan, UpstreamOnEtcd, until
from node.pods import REGISTRY

# How often upstream's kubelet refreshes mounted files. Its default is a minute.
SYNC_SECONDS = 10
# Go programs then spend less time on their garbage.
GO_SETTINGS = "export GOGC=300"
# Both systems read their static Pods here.
MANIFESTS = "lib/manifests"
PRESSURE_TRANSITION = "eviction-pressure-transition-period=10s"
OLD_UID = "0b1c2d3e-0000-4000-8000-000000000001"


def leave_k3s_files(disk: Path) -> None:
    """What k3s's uninstall script does not remove: a log with its link, and a link whose log is gone."""
    log = Path(f"log/pods/kube-system_coredns_{OLD_UID}/coredns/0.log")
    (disk / log).parent.mkdir(parents=True)
    (disk / log).write_text("2020-01-01T00:00:00.000000000Z stdout F an old line\n")
    (disk / "log/containers").mkdir()
    for number, target in enumerate([log, log.with_name("1.log")]):
        (disk / f"log/containers/coredns_kube-system_coredns-{number:064}.log").symlink_to("/var" / target)


def prepare_disk(machine: Machine) -> None:
    leave_k3s_files(machine.disk)
    (machine.disk / MANIFESTS).mkdir()


def prepare_boot(machine: Machine) -> None:
    machine.run(GO_SETTINGS)
    machine.daemon(f"{sys.executable} -B {Path(__file__).with_name('peers')} {machine.work}/web.tar")


class SampanNode(Sampan):
    pod_directory = "lib/sampan/agent/pods"
    # Upstream has no limit on parallel pulls, and one scenario's delayed pull must not hold up another's.
    options = (f"--private-registry=/var/lib/registries.yaml --kubelet-arg=pod-manifest-path=/var/{MANIFESTS} "
               f"--kubelet-arg={PRESSURE_TRANSITION} --kubelet-arg=max-parallel-image-pulls=200")

    def install(self) -> None:
        super().install()
        prepare_disk(self)
        shutil.copy(self.work / "pause.tar", self.disk / "lib/sampan/agent/images")
        mirrors = {REGISTRY: {"endpoint": [f"http://{REGISTRY}"]}}
        (self.disk / "lib/registries.yaml").write_text(json.dumps({"mirrors": mirrors}))

    def start(self, first: bool) -> None:
        prepare_boot(self)
        super().start(first)

    def restart_kubelet(self) -> None:
        self.kill(Path(str(self.executable)).name)
        super().start(first=False)


class UpstreamNode(UpstreamOnEtcd):
    pod_directory = "lib/kubelet/pods"
    arguments = {
        # A power cut ends the processes, and loses nothing that they have written.
        "etcd": "--unsafe-no-fsync",
        "kube-apiserver": "--kubelet-preferred-address-types=InternalIP",
        "kube-controller-manager": "--pvclaimbinder-sync-period=5s --node-monitor-grace-period=1h",
        # No events are compared, and of the statistics only their names.
        "kubelet": "--housekeeping-interval=1m --volume-stats-agg-period=20s --event-qps=1 --event-burst=1 "
                   f"--pod-manifest-path=/var/{MANIFESTS} --{PRESSURE_TRANSITION} --registry-qps=0 "
                   "--node-status-max-images=-1 --anonymous-auth --authorization-mode=AlwaysAllow",
    }

    def install(self) -> None:
        super().install()
        prepare_disk(self)
        path = self.disk / "lib/kubelet.json"
        path.write_text(json.dumps({**json.loads(path.read_text()), "syncFrequency": f"{SYNC_SECONDS}s"}))

    def start(self, first: bool) -> None:
        prepare_boot(self)
        super().start(first)

    def restart_kubelet(self) -> None:
        """With containerd, as under k3s and Sampan. The kubelet ends if that has not yet recovered its containers."""
        def starts() -> int:
            return (self.disk / "log/containerd.log").read_text().count("Start streaming server")

        before = starts()
        self.kill("kubelet", "containerd")
        self.daemon(self.commands["containerd"])
        until(lambda: starts() > before, pause=0.5)
        self.daemon(self.commands["kubelet"])


NodeMachine = SampanNode | UpstreamNode
