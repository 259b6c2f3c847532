"""The two control planes, without a node."""
from pathlib import Path

from machines import Sampan, UpstreamOnEtcd

# Off in the version that the twin runs, and on in ours.
GATES = "--feature-gates=DeploymentReplicaSetTerminatingReplicas=true,PodTopologyLabelsAdmission=true"
# A batch may last longer than the default five minutes, which would then end at a different step on each side.
TOLERATIONS = [f"default-{state}-toleration-seconds=86400" for state in ("not-ready", "unreachable")]


class SampanServer(Sampan):
    options = ("--disable-agent --node-failover=upstream --disable=local-storage,servicelb,ingress "
               "--kube-controller-manager-arg=terminated-pod-gc-threshold=0 "
               + " ".join(f"--kube-apiserver-arg={argument}" for argument in TOLERATIONS))

    def restart(self) -> None:
        self.kill(Path(str(self.executable)).name)
        self.start(first=False)


class UpstreamServer(UpstreamOnEtcd):
    """Its rate limits are lifted and its periods shortened, so that a quiet cluster has nothing left to do."""

    arguments = {
        "etcd": "--unsafe-no-fsync",
        "kube-apiserver": f"{GATES} --enable-priority-and-fairness=false --{' --'.join(TOLERATIONS)}",
        "kube-controller-manager": f"{GATES} --kube-api-qps=5000 --kube-api-burst=5000 --node-monitor-period=1s "
                                   "--pvclaimbinder-sync-period=1s",
        "kube-scheduler": "--kube-api-qps=5000 --kube-api-burst=5000",
    }

    def daemon(self, command: str) -> None:
        # Go's collector runs less often, which saves CPU time.
        self.run("export GOGC=400")
        super().daemon(command)

    def start(self, first: bool) -> None:
        self.start_api(self.start_store())
        self.start_controllers()

    def restart(self) -> None:
        self.kill("kube-apiserver", "kube-controller-manager", "kube-scheduler")
        self.daemon(self.commands["kube-apiserver"])
        self.start_controllers()
