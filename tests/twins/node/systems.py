"""The two systems, each with a control plane and one node."""
import json
import shutil
from pathlib import Path

from machines import Sampan, UpstreamOnEtcd

# How often upstream's kubelet refreshes mounted files. Its default is a minute.
SYNC_SECONDS = 5


class SampanNode(Sampan):
    def install(self) -> None:
        super().install()
        shutil.copy(self.work / "pause.tar", self.disk / "lib/sampan/agent/images")

    def restart_kubelet(self) -> None:
        self.kill(Path(str(self.executable)).name)
        self.start(first=False)


class UpstreamNode(UpstreamOnEtcd):
    arguments = {"kube-controller-manager": "--pvclaimbinder-sync-period=2s"}

    def install(self) -> None:
        super().install()
        path = self.disk / "lib/kubelet.json"
        path.write_text(json.dumps({**json.loads(path.read_text()), "syncFrequency": f"{SYNC_SECONDS}s"}))

    def restart_kubelet(self) -> None:
        self.kill("kubelet")
        self.daemon(self.commands["kubelet"])
