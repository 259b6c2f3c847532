"""The two control planes of `density`, as processes in the current directory, and what they use of the machine."""
import json
import os
import shutil
import subprocess
from pathlib import Path

from client import Client
from machines import proc, sh, until

ADDRESS, JOIN_TOKEN = "10.77.0.1", "bench"
# The default of both sides has room for 256 nodes.
CLUSTER_CIDR = "10.64.0.0/12"
MIB = 2**20


class MemoryLimit:
    """A control group, of version 1 or 2, without swap."""

    def __init__(self, mib: int) -> None:
        own = dict(line.split(":", 2)[1:] for line in proc("self", "cgroup").split())
        if "memory" in own:
            self.group = Path(f"/sys/fs/cgroup/memory{own['memory']}/density.{os.getpid()}")
            settings, self.events = {"limit_in_bytes": mib * MIB, "swappiness": 0}, "memory.oom_control"
        else:
            self.group = Path(f"/sys/fs/cgroup/density.{os.getpid()}")
            settings, self.events = {"max": mib * MIB, "swap.max": 0}, "memory.events"
        self.group.mkdir()
        for name, value in settings.items():
            (self.group / f"memory.{name}").write_text(str(value))

    def has_killed(self) -> bool:
        return "oom_kill 0" not in (self.group / self.events).read_text().splitlines()


class ControlPlane:
    def __init__(self, limit: MemoryLimit | None) -> None:
        self.limit = limit
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        Path("tokens.csv").write_text("admin,admin,admin,system:masters\n")

    def start(self) -> None:
        raise NotImplementedError

    def spawn(self, program: str, arguments: str) -> None:
        name = Path(program).name
        command = ["setpriv", "--pdeathsig=KILL", program, *arguments.split()]
        if self.limit:
            command = ["sh", "-ec", 'echo $$ >"$0"; exec "$@"', str(self.limit.group / "cgroup.procs"), *command]
        with open(f"{name}.log", "a") as log:
            self.processes = {**self.processes, name: subprocess.Popen(command, stdout=log, stderr=log)}

    def kill(self) -> None:
        processes, self.processes = self.processes, {}
        for process in processes.values():
            process.kill()
        for process in processes.values():
            process.wait()

    def pids(self) -> list[int]:
        return [process.pid for process in self.processes.values()]

    def cpu_seconds(self) -> float:
        times = (proc(pid, "stat").rpartition(")")[2].split()[11:13] for pid in self.pids())
        return sum(int(ticks) for pair in times for ticks in pair) / os.sysconf("SC_CLK_TCK")

    def private_mib(self) -> float:
        """Resident pages that no file backs."""
        sizes = (proc(pid, "statm").split() for pid in self.pids())
        return sum(int(pages[1]) - int(pages[2]) for pages in sizes if pages) * os.sysconf("SC_PAGE_SIZE") / MIB

    def fault(self) -> str | None:
        for name, process in self.processes.items():
            # `kill` forgets a process first.
            if process.poll() is not None and process in self.processes.values():
                if self.limit and self.limit.has_killed():
                    return f"{name} was OOM-killed"
                return f"{name} has ended:\n{Path(f'{name}.log').read_text()[-1000:]}"
        return None


class Sampan(ControlPlane):
    def __init__(self, executable: str, limit: MemoryLimit | None) -> None:
        super().__init__(limit)
        self.executable = executable
        if limit:
            # A page counts for the group that reads it first, so the server gets a copy that is not in the cache.
            self.executable = os.path.abspath(shutil.copy(executable, "sampan"))
            sh("sync sampan; dd if=sampan iflag=nocache count=0 status=none")

    def start(self) -> None:
        self.spawn(self.executable, f"""server --disable-agent --data-dir=data --write-kubeconfig=kubeconfig
            --token={JOIN_TOKEN} --cluster-cidr={CLUSTER_CIDR}
            --kube-apiserver-arg=token-auth-file={os.path.abspath("tokens.csv")}""")


class Upstream(ControlPlane):
    def __init__(self) -> None:
        super().__init__(None)
        sh("openssl genrsa -out service.key 2048 2>/dev/null")
        cluster = {"server": "https://127.0.0.1:6443", "insecure-skip-tls-verify": True}
        Path("kubeconfig").write_text(json.dumps({
            "apiVersion": "v1", "kind": "Config", "current-context": "c",
            "clusters": [{"name": "c", "cluster": cluster}], "users": [{"name": "c", "user": {"token": "admin"}}],
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "c"}}]}))

    def start(self) -> None:
        self.spawn("kine", "--listen-address=127.0.0.1:2379 --metrics-bind-address=0")
        self.spawn("kube-apiserver", """--etcd-servers=http://127.0.0.1:2379 --cert-dir=. --token-auth-file=tokens.csv
            --authorization-mode=Node,RBAC --service-cluster-ip-range=10.43.0.0/16
            --service-account-issuer=https://kubernetes.default.svc --service-account-key-file=service.key
            --service-account-signing-key-file=service.key""")
        client = Client()
        until(lambda: client.request("GET", "/readyz").code == 200, 0.3)
        shared = """--kubeconfig=kubeconfig --leader-elect=false --secure-port=0
            --kube-api-qps=5000 --kube-api-burst=5000"""
        self.spawn("kube-scheduler", shared)
        self.spawn("kube-controller-manager", f"{shared} --allocate-node-cidrs --cluster-cidr={CLUSTER_CIDR}")
