"""The two control planes, without a node."""
from pathlib import Path

from machines import Sampan, UpstreamOnEtcd

# Off in the version that the twin runs, and on in ours.
GATES = "--feature-gates=DeploymentReplicaSetTerminatingReplicas=true,PodTopologyLabelsAdmission=true"
# A batch may last longer than the default five minutes, which would then end at a different step on each side.
TOLERATIONS = [f"default-{state}-toleration-seconds=86400" for state in ("not-ready", "unreachable")]
# The default has room for only 256 nodes.
MASK = "node-cidr-mask-size=28"


class SampanServer(Sampan):
    options = ("--disable-agent --node-failover=upstream --disable=local-storage,servicelb,ingress "
               "--kube-controller-manager-arg=terminated-pod-gc-threshold=0 "
               f"--kube-controller-manager-arg={MASK} "
               + " ".join(f"--kube-apiserver-arg={argument}" for argument in TOLERATIONS))

    def set_grace_period(self, duration: str) -> None:
        self.options += f" --kube-controller-manager-arg=node-monitor-grace-period={duration}"

    def restart(self) -> None:
        self.kill(Path(str(self.executable)).name)
        self.start(first=False)


class UpstreamServer(UpstreamOnEtcd):
    """Its rate limits are lifted and its binder's period shortened, so that a quiet cluster has nothing left to do."""

    arguments = {
        "etcd": "--unsafe-no-fsync",
        "kube-apiserver": f"{GATES} --enable-priority-and-fairness=false --{' --'.join(TOLERATIONS)}",
        "kube-controller-manager": f"{GATES} --kube-api-qps=5000 --kube-api-burst=5000 "
                                   f"--pvclaimbinder-sync-period=1s --{MASK}",
        "kube-scheduler": "--kube-api-qps=5000 --kube-api-burst=5000",
    }

    def set_grace_period(self, duration: str) -> None:
        name = "kube-controller-manager"
        self.arguments = {**self.arguments, name: f"{self.arguments[name]} --node-monitor-grace-period={duration}"}

    def daemon(self, command: str) -> None:
        # Go's collector runs less often, and no idle thread spins, which saves CPU time.
        self.run("export GOGC=400 GOMAXPROCS=1")
        super().daemon(command)

    def start(self, first: bool) -> None:
        self.start_api(self.start_store())
        self.start_controllers()

    def restart(self) -> None:
        self.kill("kube-apiserver", "kube-controller-manager", "kube-scheduler")
        self.daemon(self.commands["kube-apiserver"])
        self.start_controllers()
