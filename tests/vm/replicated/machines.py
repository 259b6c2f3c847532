"""Three agents under qemu, and their server outside them, in a network namespace with no route out."""
import contextlib
import hashlib
import json
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
REPOSITORY = HERE.parents[2]
IMAGE = "sampan.test/busybox:1"
NEXT_IMAGE = "sampan.test/busybox:2"
TIMEOUT_SECONDS = int(os.environ.get("SAMPAN_VM_TIMEOUT_SECONDS", 420))
KERNEL_TROUBLE = re.compile(r"BUG:|Oops|Kernel panic|Split-Brain")
# With Raft, two guests are servers too, and the one outside is their third vote.
HAS_RAFT = os.environ.get("SAMPAN_VM_RAFT") == "1"
# Some virtual machines have a /dev/kvm without hardware support, on which a guest never boots.
ACCELERATORS = "-accel kvm -accel tcg" if {"vmx", "svm"} & set(Path("/proc/cpuinfo").read_text().split()) else "-accel tcg"
STARTED = time.monotonic()


def say(text: str) -> None:
    print(f"{time.monotonic() - STARTED:5.0f} s: {text}", flush=True)


def shell(line: str, text: str = "", code: int = 0) -> str:
    result = subprocess.run(line, shell=True, input=text, text=True, capture_output=True, timeout=2 * TIMEOUT_SECONDS)
    assert result.returncode == code, f"{line}: {result.stdout}{result.stderr}"
    return result.stdout + (result.stderr if code else "")


def wait(what: str, holds: Callable[[], object], interval: float = 1) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not holds():
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(interval)


def get(arguments: str) -> Any:
    # A fault may take the leader, and reads fail until there is another.
    line = f"kubectl get --ignore-not-found -o json {arguments}"
    return json.loads(shell(f'for _ in $(seq {10 if HAS_RAFT else 1}); do out=$({line}) && exec printf %s "$out"; sleep 1; done; false') or "{}")


def apply(manifest: dict[str, Any]) -> None:
    shell("kubectl apply --server-side --force-conflicts --validate=false -f -", json.dumps(manifest))


class Guest:
    """A small node whose init is the script `guest`."""

    NAMES = "ab" if HAS_RAFT else "abc"
    KERNEL_OPTIONS = ""
    DISABLED_COMPONENTS = "traefik,servicelb"
    # Whether the SSD loses what was not flushed when the power goes. That makes it slower.
    HAS_VOLATILE_CACHE = False

    @staticmethod
    def make_image() -> Path:
        suite = os.environ.get("SAMPAN_VM_KERNEL", "bookworm")
        return cached_image(f"replicated-{suite}", suite, HERE / "image")

    @staticmethod
    def make_disks(image: Path, binary: str) -> None:
        shell(f"""set -e; cp -a {image}/root root; cp {HERE}/guest root; mkdir -p bin root/var/lib/sampan/agent/images
            BUSYBOX=root/bin/busybox {REPOSITORY}/packaging/web-image.sh {IMAGE} >root/var/lib/sampan/agent/images/busybox.tar
            BUSYBOX=root/bin/busybox {REPOSITORY}/packaging/web-image.sh {NEXT_IMAGE} >root/var/lib/sampan/agent/images/next.tar
            cp {shlex.quote(binary)} bin/sampan
            mke2fs -q -t ext4 -E lazy_itable_init=0 -d root root.disk 3G; mke2fs -q -t ext4 -d bin sampan.disk $(($(du -sm bin | cut -f1) + 200))M; rm -r root""")

    def __init__(self, name: str, number: int, image: Path) -> None:
        self.name, self.number, self.image = name, number, image
        self.address = f"10.0.0.{number}"
        shell(f"cp --sparse=always root.disk {name}.root && ip tuntap add tap-{name} mode tap && ip link set tap-{name} up")
        self.replace_ssd()
        self.plug(True)
        self.power_on()

    def replace_ssd(self) -> None:
        shell(f"rm -f {self.name}.ssd && mke2fs -q -t ext4 -E lazy_itable_init=0 {self.name}.ssd 10G")

    def monitor(self, command: str) -> None:
        with socket.socket(socket.AF_UNIX) as monitor:
            monitor.connect(f"{self.name}.monitor")
            monitor.sendall(f"{command}\n".encode())
            time.sleep(1)

    def fail_ssd(self) -> None:
        """Every request fails, until the next boot."""
        self.monitor("drive_del ssd")

    def hang_ssd(self) -> None:
        """It does one byte a second, until the next boot."""
        self.monitor("block_set_io_throttle ssd 1 0 0 0 0 0")

    def slow_link(self, is_slow: bool) -> None:
        """Packets wait for up to 300 ms in each direction."""
        self.monitor("object_add filter-buffer,id=slow,netdev=lan,queue=all,interval=300000" if is_slow else "object_del slow")

    def serve_ssd(self) -> str:
        """Returns the SSD's name for qemu. nbdkit keeps writes to itself until a flush."""
        self.cache: subprocess.Popen[bytes] | None = None
        if not self.HAS_VOLATILE_CACHE:
            return f"{self.name}.ssd"
        address = Path(f"{self.name}.nbd")
        address.unlink(missing_ok=True)
        self.cache = subprocess.Popen(f"nbdkit --exit-with-parent -U {address} --filter=cache file {self.name}.ssd cache=writeback".split())
        wait("the SSD is served", address.exists, 0.1)
        return f"nbd:unix:{address}"

    def plug(self, is_plugged: bool) -> None:
        shell(f"ip link set tap-{self.name} {'master lan' if is_plugged else 'nomaster'}")

    def power_on(self) -> None:
        name = self.name
        console, commits, log = (f"-chardev file,id={port},path={name}.{port},append=on -serial chardev:{port}" for port in ("console", "commits", "log"))
        command = f"""qemu-system-x86_64 {ACCELERATORS} -m 768 -nodefaults -no-reboot -display none
            -kernel {self.image}/kernel -initrd {self.image}/initrd -monitor unix:{name}.monitor,server=on,wait=off
            -drive file={name}.root,format=raw,if=virtio -drive file=sampan.disk,format=raw,if=virtio,readonly=on
            -drive file={self.serve_ssd()},format=raw,if=virtio,id=ssd -netdev tap,id=lan,ifname=tap-{name},script=no,downscript=no
            -device virtio-net-pci,netdev=lan,romfile=,mac=52:54:00:00:00:{self.number} {console} -serial stdio {commits} {log} -append"""
        # The emulator reuses its translation of a library only where that is loaded at the same address.
        options = "console=ttyS0 loglevel=5 panic=-1 no_timer_check mitigations=off cryptomgr.notests init_on_alloc=0 norandmaps"
        with open(f"{name}.shell", "w") as output:
            arguments = [*command.split(), f"{options} {self.KERNEL_OPTIONS} node={name} role={'server' if HAS_RAFT else 'agent'} address={self.address}"]
            self.qemu = subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=output, stderr=output, bufsize=0)
        self.commands = 0

    def power_off(self) -> None:
        for process in filter(None, (self.qemu, self.cache)):
            process.kill()
            process.wait()

    def read(self, port: str) -> str:
        return Path(f"{self.name}.{port}").read_text(errors="replace")

    def run(self, line: str) -> str:
        def results() -> list[str]:
            return re.split(r"^exit (\d+)\n", self.read("shell"), flags=re.MULTILINE)[:-1]

        wait(f"{self.name} boots", results, 0.1)
        assert self.qemu.stdin
        self.qemu.stdin.write(f"{line}\n".encode())
        self.commands += 1
        wait(f"{self.name}: {line}", lambda: len(results()) > 2 * self.commands, 0.1)
        output, code = results()[-2:]
        assert code == "0", f"{self.name}: {line}: {output}"
        return output.strip()


class VolatileGuest(Guest):
    HAS_VOLATILE_CACHE = True


class Cluster:
    def __init__(self, binary: str, disabled_components: str) -> None:
        self.binary = binary
        self.disabled_components = disabled_components
        self.guests: dict[str, Guest] = {}
        self.repository: subprocess.Popen[bytes] | None = None
        shell("ip link set lo up && ip link add lan address 52:54:00:00:00:01 type bridge && ip addr add 10.0.0.1/24 dev lan && ip link set lan up")
        self.start_server()

    def start_server(self) -> None:
        options = f"""server --disable-agent --data-dir={os.getcwd()}/server --write-kubeconfig=kubeconfig --token=replicated
            --node-name=server --node-ip=10.0.0.1 --disable={self.disabled_components} --default-local-storage-path=/ssd/storage"""
        options += " --cluster-init --raft-profile=slow" if HAS_RAFT else ""
        with open("server.log", "a") as log:
            self.server = subprocess.Popen([self.binary, *options.split()], stdout=log, stderr=log)
        wait("the server is ready", lambda: Path("kubeconfig").exists() and shell("kubectl get --raw /readyz || true") == "ok")

    def stop_server(self) -> None:
        self.server.kill()
        self.server.wait()

    def sampan(self, arguments: str, code: int = 0) -> str:
        return shell(f"{shlex.quote(self.binary)} {arguments} --data-dir={os.getcwd()}/server", code=code)

    def serve_repository(self) -> str:
        self.repository = subprocess.Popen("rclone serve restic -q --addr=10.0.0.1:8000 ./repository".split())
        wait("the repository is served", lambda: shell("ss -Hltn sport 8000"))
        return "rest:http://10.0.0.1:8000/"

    def start_guests(self, kind: type[Guest], image: Path) -> None:
        kind.make_disks(image, self.binary)
        for number, name in enumerate(kind.NAMES, 11):
            self.guests[name] = kind(name, number, image)
        self.await_nodes()

    def await_nodes(self) -> None:
        wait("all nodes are ready", lambda: shell("kubectl get nodes || true").count(" Ready") == len(self.guests), 2)

    def check_kernels(self) -> None:
        for guest in self.guests.values():
            trouble = KERNEL_TROUBLE.search(guest.read("console"))
            assert not trouble, f"{guest.name}: {trouble}"

    def save_kernel_logs(self) -> None:
        """Adds each kernel's log, with the stacks of blocked tasks, to the guest's `shell` file. A shell may be blocked too."""
        for guest in self.guests.values():
            if guest.qemu.poll() is None and guest.qemu.stdin:
                guest.qemu.stdin.write(b"echo w >/proc/sysrq-trigger; dmesg; cat /proc/drbd; grep . /sys/block/*/inflight\n")
        time.sleep(10)


def cached_image(name: str, suite: str, script: Path, *inputs: Path) -> Path:
    """Installs what is missing, and returns the directory of the image that the script makes."""
    if not all(map(shutil.which, ["qemu-system-x86_64", "depmod", "mke2fs", "xz", "mmdebstrap", "nbdkit"])):
        shell("apt-get update -qq && apt-get install -y -qq --no-install-recommends qemu-system-x86 kmod e2fsprogs xz-utils mmdebstrap nbdkit")

    digest = hashlib.sha256(b"".join(file.read_bytes() for file in (script, *inputs))).hexdigest()
    image = Path(os.environ.get("SAMPAN_VM_CACHE", f"{tempfile.gettempdir()}/sampan-vm"), f"{name}-{digest:.12}").resolve()
    if not (image / "done").exists():
        shutil.rmtree(image, ignore_errors=True)
        image.mkdir(parents=True)
        subprocess.run([script, image, suite], check=True)
        (image / "done").touch()
    return image


@contextlib.contextmanager
def cluster(binary: str, kind: type[Guest] = Guest) -> Iterator[Cluster]:
    image, binary = kind.make_image(), os.path.abspath(binary)
    if not os.environ.get("IS_IN_OWN_NETWORK"):
        os.execvpe("unshare", ["unshare", "--net", sys.executable, *sys.argv], {**os.environ, "IS_IN_OWN_NETWORK": "1"})
    for name in [name for name in os.environ if name.startswith("SAMPAN_") or name.lower().endswith("_proxy")]:
        del os.environ[name]

    work = tempfile.mkdtemp(prefix="sampan-replicated.")
    os.chdir(work)
    os.environ.update(KUBECONFIG=f"{work}/kubeconfig", KUBECACHEDIR=f"{work}/cache")
    say(f"logs and disks are in {work}, and stay there after a failure")
    running = Cluster(binary, kind.DISABLED_COMPONENTS)
    try:
        running.start_guests(kind, image)
        yield running
        running.check_kernels()
    except AssertionError:
        running.save_kernel_logs()
        raise
    finally:
        running.stop_server()
        if running.repository:
            running.repository.kill()
        for guest in running.guests.values():
            guest.power_off()
    shutil.rmtree(work)
