"""A node of Sampan or of upstream Kubernetes on a machine of its own: its own processes, mounts, network without a way out,
control groups, and an ext4 disk as /var. Needs root, cgroup v1 and a loop device.
"""
import contextlib
import ctypes
import glob
import hashlib
import http.client
import io
import json
import os
import platform
import re
import select
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
import uuid
from pathlib import Path

NODE, GATEWAY, WEB, PAUSE = "10.97.1.1", "10.97.1.254", "sampan.test/web:1", "sampan.test/pause:1"
PEERS = ["kine", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet", "kube-proxy"]
# Which part of a system a program is, by its name. All others, such as Sampan and dockerd, are its "daemons".
PART_OF = {"containerd": "containerd", "containerd-shim-runc-v2": "shims", "conmon": "shims", "pause": "pause", "busybox": "pause",
           "docker-proxy": "proxies"}
SERVING = "--tls-cert-file=tls.crt --tls-private-key-file=tls.key --profiling=false"
HTTPD = "/busybox httpd -f -h /etc -p 8080"
# A kubelet writes these, and no namespace covers them. It finds plain files that already have its values.
KERNEL = {"vm/overcommit_memory": 1, "vm/panic_on_oom": 0, "kernel/panic": 10, "kernel/panic_on_oops": 1,
          "kernel/keys/root_maxkeys": 1000000, "kernel/keys/root_maxbytes": 25000000}
CORE, DEPLOYMENTS = "/api/v1/namespaces/default/", "/apis/apps/v1/namespaces/default/deployments"
NEWNET, libc, now = 0x40000000, ctypes.CDLL(None, use_errno=True), time.monotonic


def sh(script):
    return subprocess.run(["bash", "-ec", script], check=True, text=True, stdout=subprocess.PIPE).stdout.strip()


def checked(result):
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def until(test, pause=0.05):
    while True:
        try:
            if test():
                return
        except (OSError, KeyError, http.client.HTTPException):
            pass
        time.sleep(pause)


def tar(files):
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as archive:
        for name, data in files.items():
            entry = tarfile.TarInfo(name.lstrip("/"))
            entry.size, entry.mode = len(data), 0o755
            archive.addfile(entry, io.BytesIO(data))
    return out.getvalue()


def image(name, files, command):
    layer = tar(files)
    config = {"os": "linux", "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
              "rootfs": {"type": "layers", "diff_ids": ["sha256:" + hashlib.sha256(layer).hexdigest()]},
              "config": {"Entrypoint": command.split()}}
    manifest = [{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]
    return tar({"manifest.json": json.dumps(manifest).encode(), "config.json": json.dumps(config).encode(), "layer.tar": layer})


def prepare(work):
    """What both sides share: images, tokens, and a resolver on the LAN that knows no name."""
    busybox = shutil.which("busybox")
    files = {path: Path(path).read_bytes() for path in re.findall(r"/\S+", sh(f"ldd {busybox} 2>/dev/null || true"))}
    files["/busybox"] = Path(busybox).read_bytes()
    (work / "web.tar").write_bytes(image(WEB, files, HTTPD))
    (work / "pause.tar").write_bytes(image(PAUSE, files, "/busybox sleep 99999"))  # until Sampan has shown its own
    users = ["admin,admin,admin,system:masters", "kubelet,system:node:n1,n1,system:nodes"]
    users += [f"kube-{name},system:kube-{name},{name}" for name in ("controller-manager", "scheduler", "proxy")]
    (work / "tokens.csv").write_text("\n".join(users) + "\n")
    (work / "resolv.conf").write_text(f"nameserver {GATEWAY}\n")
    resolver = socket.socket(type=socket.SOCK_DGRAM)
    resolver.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # another may then take one address
    resolver.bind(("", 53))

    def resolve():
        while True:
            query, sender = resolver.recvfrom(4096)
            resolver.sendto(query[:2] + b"\x81\x83" + query[4:], sender)
    threading.Thread(target=resolve, daemon=True).start()


class Machine:
    libraries = []  # directories of shared libraries that are not installed
    arguments = {}  # further arguments of a daemon, by its program's name

    def __init__(self, work):
        self.work, self.disk, self.holder, self.connection = work, work / self.name, None, None
        self.commands = {}  # the last command line of each daemon, by its program's name
        self.lan = os.open("/proc/self/ns/net", os.O_RDONLY)
        own = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().split())
        self.groups = {kind: Path(f"/sys/fs/cgroup/{kind.removeprefix('name=')}{path}/{work.name}") for _, kind, path in own if kind}
        self.device = sh(f"""mkdir {self.disk}; mkfs.ext4 -q -b 4096 -E lazy_itable_init=0,lazy_journal_init=0 {self.disk}.img 4G >/dev/null
            mount -o loop,noatime {self.disk}.img {self.disk}; cd {self.disk}; mkdir lib log tmp; ln -s /run run; mountpoint -d .""")

    def power_on(self):
        sh("echo 0 >/proc/sys/net/ipv4/ip_forward")
        checked(libc.unshare(NEWNET))  # this script is a client on the node
        sh(f"""ip link set lo up; lan=/proc/{os.getpid()}/fd/{self.lan}; ip link add eth0 up type veth peer name port netns $lan
            nsenter --net=$lan sh -c 'ip link set port up; ip addr add {GATEWAY}/24 dev port'
            ip addr add {NODE}/24 dev eth0; ip route add default via {GATEWAY}""")
        for kind, group in self.groups.items():
            group.mkdir()
            for name in ("cpuset.cpus", "cpuset.mems") if kind == "cpuset" else ():
                (group / name).write_text((group.parent / name).read_text())
        enter = "".join(f"echo $$ >{group}/cgroup.procs; " for group in self.groups.values())
        enter += "exec unshare --mount --uts --ipc --cgroup --pid --fork --mount-proc --kill-child bash -e"
        self.holder = subprocess.Popen(["sh", "-ec", enter], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1,
                                       stderr=open(self.disk / "log/machine.log", "a"), env={"PATH": os.environ["PATH"], "HOME": "/var/tmp"})
        self.run(f"""mount -t tmpfs run /run; mount --bind {self.disk} /var; cd /var/lib; hostname n1; mkdir -p etc etc.work
            mount -t overlay etc -o lowerdir=/etc,upperdir=etc,workdir=etc.work /etc; mount -t tmpfs opt /usr/libexec
            cp --remove-destination {self.work}/resolv.conf /etc; umount -R /sys; mount -t sysfs sys /sys; mount -t tmpfs groups /sys/fs/cgroup""")
        for kind in self.groups:
            at = "/sys/fs/cgroup/" + kind.removeprefix("name=")
            self.run(f"mkdir {at}; mount -t cgroup -o {kind.replace('name=', 'none,name=')} cgroup {at}")
        for path, value in {**KERNEL, "kernel/random/boot_id": uuid.uuid4()}.items():
            self.run(f"f=$(mktemp -p /run); echo {value} >$f; mount --bind $f /proc/sys/{path}")
        if self.libraries:
            self.run(f"ldconfig -X {' '.join(self.libraries)}")
        self.run("mount -t tmpfs shm /dev/shm; mount --make-rshared /")
        self.init = next(pid for pid in self.pids() if pid != self.holder.pid)

    def power_off(self):
        if self.holder:
            self.holder.kill()  # the machine's first process follows, and takes all others with it
            self.holder.wait()
        self.holder = self.connection = None
        for group in self.groups.values():
            until(lambda: not any(os.rmdir(folder) for folder, _, _ in os.walk(group, topdown=False)))
        checked(libc.setns(self.lan, NEWNET))
        sh("ip link del port 2>/dev/null || true")

    def discard(self):
        self.power_off()
        for log in glob.glob(f"{self.disk}/log/*.log") if "KEEP_LOGS" in os.environ else ():
            shutil.copy(log, Path(os.environ["KEEP_LOGS"], f"{self.name}-{Path(log).name}"))
        sh(f"umount -l {self.disk}; rm {self.disk}.img; rmdir {self.disk}")

    def run(self, script):
        self.holder.stdin.write(f"{{ {script}\n}} >&2 </dev/null; echo\n")
        if not self.holder.stdout.readline():
            sys.exit(f"failed: {script}\n" + (self.disk / "log/machine.log").read_text()[-500:])

    def output(self, script):
        self.run(f"{{ {script}\n}} >/run/output")
        return proc(self.init, "root/run/output").strip()

    def daemon(self, command):
        words = command.split()
        name = Path(words[0]).name
        self.commands[name] = command
        self.run(f"{' '.join(words)} {self.arguments.get(name, '')} >>/var/log/{name}.log 2>&1 &")

    def kill(self, *names):
        """Kills the daemons with these names, and returns when they have ended."""
        pids = [pid for pid, (_, name) in self.processes().items() if name in names]
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        until(lambda: self.pids().isdisjoint(pids))

    def api(self, method, path, body=None):
        if self.connection and select.select([self.connection.sock], [], [], 0)[0]:
            self.connection = None  # the server has closed it
        connection = self.connection or http.client.HTTPSConnection("127.0.0.1", 6443, context=ssl._create_unverified_context())
        self.connection = None
        kind = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
        connection.request(method, path, body and json.dumps(body), {"Authorization": "Bearer admin", "Content-Type": kind})
        response = connection.getresponse()
        text, self.connection = response.read(), connection.sock and connection
        if response.status >= 300:
            raise OSError(f"{method} {path}: {text[:300]}")
        return json.loads(text) if text[:1] == b"{" else text

    def ready(self):
        conditions = self.api("GET", "/api/v1/nodes/n1")["status"]["conditions"]
        return any((c["type"], c["status"]) == ("Ready", "True") for c in conditions) and self.api("GET", CORE + "serviceaccounts/default")

    def write_out(self):
        """Brings everything to the disk. Sampan holds Leases and Events back for five minutes, or until another write."""
        self.api("POST", CORE + "configmaps", {"metadata": {"generateName": "mark-"}})
        sh(f"sync -f {self.disk}")

    def runtimes(self):
        """The OCI runtimes that hold the state of a running container, whatever was configured. Each has its own file for that."""
        files = {"runc": ("state.json", "init_process_pid"), "crun": ("status", "process-start-time")}
        return [runtime for runtime, (name, key) in files.items()
                if self.output(f"find /run /var/ -xdev -type f -name {name} -exec grep -l {key} {{}} + || true")]

    def pids(self):
        found = set()
        for group, _, _ in os.walk(self.groups["pids"]):
            with contextlib.suppress(OSError):  # a container's group may just have been removed
                found.update(map(int, Path(group, "cgroup.procs").read_text().split()))
        return found

    def processes(self):
        """pid: (part, name)"""
        found = {}
        for pid in self.pids() - {self.init, self.holder.pid}:
            words = proc(pid, "cmdline").split("\0")
            name = Path(words[0]).name
            if name:
                found[pid] = "apps" if "httpd" in words else PART_OF.get(name, "daemons"), name
        return found

    def counters(self):
        """Seconds, CPU-seconds, MiB written, flushes."""
        disk = Path(f"/sys/dev/block/{self.device}/stat").read_text().split()
        group = next(group for kind, group in self.groups.items() if "cpuacct" in kind)
        return now(), int((group / "cpuacct.usage").read_text()) / 1e9, int(disk[6]) / 2048, int(disk[15])

    def since(self, before):
        return [b - a for a, b in zip(before, self.counters())]


class Sampan(Machine):
    name, executable = "sampan", None
    options = ""

    def install(self):
        sh(f"install -D -t {self.disk}/lib/sampan/agent/images {self.work}/web.tar")

    def start(self, first):
        self.daemon(f"{self.executable} server {self.options} --kube-apiserver-arg=token-auth-file={self.work}/tokens.csv")


class Upstream(Machine):
    name, programs = "upstream", ["kubelet", "kine", "containerd"]

    def install(self):
        home = self.disk / "lib"
        sh(f"""cd {home}; mkdir net.d; exec 2>/dev/null; openssl genrsa -out service.key 2048
            openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout tls.key -out tls.crt -subj /CN=n1 \
                -addext subjectAltName=IP:127.0.0.1,IP:{NODE},IP:10.43.0.1""")
        tls = {"server": "https://127.0.0.1:6443", "certificate-authority": "/var/lib/tls.crt"}
        files = {f"{name}.conf": {"apiVersion": "v1", "kind": "Config", "current-context": "c", "clusters": [{"name": "c", "cluster": tls}],
                                  "users": [{"name": "c", "user": {"token": name}}],
                                  "contexts": [{"name": "c", "context": {"cluster": "c", "user": "c"}}]} for name in PEERS[2:]}
        files["kubelet.json"] = {"apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration", "failSwapOn": False,
                                 "failCgroupV1": False, "clusterDNS": ["10.43.0.10"], "clusterDomain": "cluster.local",
                                 "tlsCertFile": "tls.crt", "tlsPrivateKeyFile": "tls.key", "serializeImagePulls": False,
                                 "evictionHard": {"imagefs.available": "5%", "nodefs.available": "5%"}}
        files["net.d/10.conflist"] = {"cniVersion": "1.0.0", "name": "pods", "plugins": [
            {"type": "bridge", "isDefaultGateway": True, "hairpinMode": True, "ipam": {"type": "host-local", "subnet": "10.42.0.0/24"}},
            {"type": "portmap", "capabilities": {"portMappings": True}}]}
        for name, content in files.items():
            (home / name).write_text(json.dumps(content))
        (home / "containerd.toml").write_text(f"""version = 2
            [plugins."io.containerd.internal.v1.opt"]
            path = "/var/lib/opt"
            [plugins."io.containerd.grpc.v1.cri"]
            sandbox_image = "{PAUSE}"
            restrict_oom_score_adj = true
            [plugins."io.containerd.grpc.v1.cri".cni]
            bin_dir = "{Path(shutil.which("host-local")).resolve().parent}"
            conf_dir = "/var/lib/net.d"
            """)

    def start_store(self):
        self.daemon("kine --listen-address unix:///run/kine.sock --metrics-bind-address 0")
        until(lambda: os.stat(f"/proc/{self.init}/root/run/kine.sock"))
        return "unix:///run/kine.sock"

    def start_api(self, store):
        self.daemon(f"""kube-apiserver {SERVING} --etcd-servers={store} --allow-privileged --advertise-address={NODE} --anonymous-auth=false
            --token-auth-file={self.work}/tokens.csv --authorization-mode=Node,RBAC --enable-admission-plugins=NodeRestriction
            --service-cluster-ip-range=10.43.0.0/16 --service-account-issuer=https://kubernetes.default.svc.cluster.local
            --service-account-key-file=service.key --service-account-signing-key-file=service.key""")

    def start_controllers(self):
        until(lambda: self.api("GET", "/readyz"))
        self.daemon(f"""kube-controller-manager {SERVING} --kubeconfig=kube-controller-manager.conf --leader-elect=false
            --use-service-account-credentials --service-account-private-key-file=service.key --root-ca-file=tls.crt
            --allocate-node-cidrs --cluster-cidr=10.42.0.0/16 --controllers=*,-service,-route,-cloud-node-lifecycle""")
        self.daemon(f"kube-scheduler {SERVING} --kubeconfig=kube-scheduler.conf --leader-elect=false")

    def start(self, first):
        self.daemon("containerd --config containerd.toml")
        self.start_api(self.start_store())
        until(lambda: os.stat(f"/proc/{self.init}/root/run/containerd/containerd.sock"))
        for archive in ("pause", "web") if first else ():
            self.run(f"ctr -n k8s.io images import {self.work}/{archive}.tar")
        self.start_controllers()
        self.daemon(f"kubelet --config=kubelet.json --kubeconfig=kubelet.conf --node-ip={NODE}")
        self.daemon("""kube-proxy --kubeconfig=kube-proxy.conf --proxy-mode=iptables --cluster-cidr=10.42.0.0/16
            --conntrack-max-per-core=0 --conntrack-tcp-timeout-established=0s --conntrack-tcp-timeout-close-wait=0s""")


class UpstreamOnEtcd(Upstream):
    programs = ["kubelet", "etcd", "containerd"]

    def start_store(self):
        self.daemon("etcd")
        return "http://127.0.0.1:2379"


def proc(pid, name):
    try:
        return Path(f"/proc/{pid}/{name}").read_text()
    except OSError:
        return ""


def isolate():
    if not os.environ.get("WHOLE_NODE_ISOLATED"):
        os.environ["WHOLE_NODE_ISOLATED"] = "1"
        os.execvp("unshare", ["unshare", "--net", "--mount", sys.executable, *sys.argv])
    for number in (signal.SIGALRM, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit("out of time" if number == signal.SIGALRM else "stopped"))


@contextlib.contextmanager
def one_machine(executable, options):
    """A machine on which Sampan is yet to be started, for ten minutes."""
    isolate()
    signal.alarm(600)
    with tempfile.TemporaryDirectory(prefix="machine.") as work:
        prepare(Path(work))
        machine = Sampan(Path(work))
        machine.executable, machine.options = os.path.realpath(executable), options
        try:
            machine.install()
            machine.power_on()
            yield machine
        finally:
            machine.discard()


def expect(claim, test):
    print(claim, end=": ", flush=True)
    until(lambda: test() or time.sleep(0.5))
    print("ok", flush=True)
