"""The two systems, each with a control plane and one node."""
import json
import shutil
from pathlib import Path

from machines import Sampan, UpstreamOnEtcd

# How often upstream's kubelet refreshes mounted files. Its default is a minute.
SYNC_SECONDS = 10
# Go programs then spend less time on their garbage.
GO_SETTINGS = "export GOGC=300"


class SampanNode(Sampan):
    def install(self) -> None:
        super().install()
        shutil.copy(self.work / "pause.tar", self.disk / "lib/sampan/agent/images")

    def start(self, first: bool) -> None:
        self.run(GO_SETTINGS)
        super().start(first)

    def restart_kubelet(self) -> None:
        self.kill(Path(str(self.executable)).name)
        self.start(first=False)


class UpstreamNode(UpstreamOnEtcd):
    arguments = {
        # A power cut ends the processes, and loses nothing that they have written.
        "etcd": "--unsafe-no-fsync",
        "kube-controller-manager": "--pvclaimbinder-sync-period=5s --node-monitor-grace-period=1h",
        # No statistics or events are compared.
        "kubelet": "--housekeeping-interval=1m --volume-stats-agg-period=-1s --event-qps=1 --event-burst=1",
    }

    def install(self) -> None:
        super().install()
        path = self.disk / "lib/kubelet.json"
        path.write_text(json.dumps({**json.loads(path.read_text()), "syncFrequency": f"{SYNC_SECONDS}s"}))

    def start(self, first: bool) -> None:
        self.run(GO_SETTINGS)
        super().start(first)

    def restart_kubelet(self) -> None:
        self.kill("kubelet")
        self.daemon(self.commands["kubelet"])
