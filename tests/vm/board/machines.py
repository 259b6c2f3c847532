"""An emulated ARM board, and the home network that it shares with the owner's laptop. The network has no route out."""
import contextlib
import hashlib
import os
import re
import shlex
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

HERE = Path(__file__).resolve().parent
REPOSITORY = HERE.parents[2]
LAPTOP_ADDRESS = "10.0.0.1"
BOARD_ADDRESS = "10.0.0.11"
TIMEOUT_SECONDS = 1200
STARTED = time.monotonic()


@dataclass(frozen=True)
class Model:
    emulator: str
    cpu: str
    memory_mib: int
    kubernetes_architecture: str


# The processors are those of a Raspberry Pi 3 and of a Raspberry Pi 2.
MODELS = {
    "arm64": Model("qemu-system-aarch64", "cortex-a53", 512, "arm64"),
    "armv7": Model("qemu-system-arm", "cortex-a7", 256, "arm"),
}

# Each program that the laptop needs, and its package.
PACKAGES = {
    "qemu-arm-static": "qemu-user-static",
    "mmdebstrap": "mmdebstrap",
    "apt-ftparchive": "apt-utils",
    "depmod": "kmod",
    "mke2fs": "e2fsprogs",
    "xz": "xz-utils",
    "dnsmasq": "dnsmasq-base",
    "ssh": "openssh-client",
    "ip": "iproute2",
    "curl": "curl",
}


def say(text: str) -> None:
    print(f"{time.monotonic() - STARTED:5.0f} s: {text}", flush=True)


def attempt(line: str, keys: str = "") -> subprocess.CompletedProcess[str]:
    """Runs a line on the laptop, and appends it with its output to `commands.log`."""
    result = subprocess.run(
        line, shell=True, input=keys, text=True, errors="replace", stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=TIMEOUT_SECONDS
    )
    with open("commands.log", "a") as log:
        print(f"{time.monotonic() - STARTED:.0f} s $ {line}\n{result.stdout}", file=log)
    return result


def shell(line: str, keys: str = "") -> str:
    result = attempt(line, keys)
    assert result.returncode == 0, f"{line}:\n{result.stdout}"
    return result.stdout


def wait(what: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not holds():
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(3)


def install_packages() -> None:
    missing = [package for program, package in PACKAGES.items() if not shutil.which(program)]
    if missing:
        subprocess.run(["apt-get", "update", "-qq"], check=True)
        subprocess.run(["apt-get", "install", "-y", "-qq", "--no-install-recommends", *missing], check=True)


def cached(script: str, *arguments: str) -> Path:
    """Returns the directory that one of this directory's scripts fills, once for each version of the script."""
    digest = hashlib.sha256((HERE / script).read_bytes()).hexdigest()
    cache = os.environ.get("SAMPAN_VM_CACHE", f"{tempfile.gettempdir()}/sampan-vm")
    directory = Path(cache, "-".join(["board", script, *arguments, digest[:12]])).resolve()
    if not (directory / "done").exists():
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True)
        subprocess.run([HERE / script, directory, *arguments], check=True)
        (directory / "done").touch()
    return directory


class Board:
    """A machine with one core and no swap, which the laptop reaches with `ssh pi@pi1`."""

    def __init__(self, model: Model, image: Path) -> None:
        self.model = model
        self.image = image
        self.qemu: subprocess.Popen[bytes] | None = None
        shell(f"cp --sparse=always {image}/disk disk")

    def power_on(self) -> None:
        """Boots the board until sshd answers."""
        # The emulator reuses its translation of a library only where that is loaded at the same address.
        kernel_options = "console=ttyAMA0 loglevel=5 panic=-1 norandmaps cryptomgr.notests systemd.mask=getty.target systemd.mask=timers.target"
        command = f"""{self.model.emulator} -M virt -cpu {self.model.cpu} -m {self.model.memory_mib} -nodefaults -no-reboot -display none
            -kernel {self.image}/kernel -initrd {self.image}/initrd -device virtio-rng-device
            -drive file=disk,format=raw,if=none,id=card -device virtio-blk-device,drive=card
            -netdev tap,id=lan,ifname=board,script=no,downscript=no -device virtio-net-device,netdev=lan
            -chardev file,id=console,path=console.log,append=on -serial chardev:console -append"""
        self.qemu = qemu = subprocess.Popen([*command.split(), kernel_options], stdin=subprocess.DEVNULL)

        def accepts_logins() -> bool:
            assert qemu.poll() is None, "the emulator has ended"
            return self.succeeds("true")

        wait("the board accepts a login", accepts_logins)

    def cut_power(self) -> None:
        if self.qemu:
            self.qemu.kill()
            self.qemu.wait()
        attempt("ssh -O exit pi@pi1")

    def run(self, line: str, text: str = "") -> str:
        return shell(f"ssh pi@pi1 {shlex.quote(line)}", text)

    def succeeds(self, line: str) -> bool:
        return attempt(f"ssh pi@pi1 {shlex.quote(line)}").returncode == 0

    def type(self, line: str, keys: str) -> str:
        """Runs a line on a terminal, and returns the screen."""
        return shell(f"ssh -qtt pi@pi1 {shlex.quote(line)}", keys).replace("\x1b[K", "")

    def check_kernel(self) -> None:
        trouble = re.search(r".*(BUG:|Oops|Kernel panic|Out of memory|Alignment trap).*", Path("console.log").read_text(errors="replace"))
        assert not trouble, f"the kernel reports: {trouble[0]}"


def configure_ssh(image: Path) -> None:
    """Puts an `ssh` on PATH that knows the board. ssh finds its own configuration through the password file, not through HOME."""
    work = Path.cwd()
    Path("ssh_config").write_text(f"""Host pi1
        HostName {BOARD_ADDRESS}
        IdentityFile {image}/key
        UserKnownHostsFile {image}/known_hosts
        StrictHostKeyChecking yes
        BatchMode yes
        ConnectTimeout 60
        ControlMaster auto
        ControlPath {work}/ssh
        ControlPersist 1h\n""")
    wrapper = work / "bin/ssh"
    wrapper.parent.mkdir()
    wrapper.write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {work}/ssh_config "$@"\n')
    wrapper.chmod(0o755)
    os.environ["PATH"] = f"{wrapper.parent}:{os.environ['PATH']}"


@contextlib.contextmanager
def home(model: Model, image: Path) -> Iterator[Board]:
    """Moves this process into a new directory, which is also its HOME. It must already have a network namespace of its own."""
    for name in [name for name in os.environ if name.startswith(("SAMPAN_", "KUBE")) or name.lower().endswith("_proxy")]:
        del os.environ[name]
    work = tempfile.mkdtemp(prefix="sampan-board.")
    os.chdir(work)
    os.environ["HOME"] = work
    say(f"logs and the disk are in {work}, and stay there after a failure")

    configure_ssh(image)
    shell(f"""set -e; ip link set lo up; ip link add lan type bridge; ip address add {LAPTOP_ADDRESS}/24 dev lan; ip link set lan up
        ip tuntap add board mode tap; ip link set board master lan up""")
    # The router: it leases one address, and refuses every name.
    options = f"""--keep-in-foreground --conf-file=/dev/null --pid-file --user=root --no-resolv --no-hosts --interface=lan
        --no-ping --dhcp-authoritative --leasefile-ro --dhcp-range={BOARD_ADDRESS},{BOARD_ADDRESS},infinite"""
    router = subprocess.Popen(["dnsmasq", *options.split()])
    board = Board(model, image)
    try:
        yield board
        board.check_kernel()
    except Exception:
        attempt("timeout 120 ssh pi@pi1 sudo journalctl --no-pager >journal.log")
        raise
    finally:
        board.cut_power()
        router.kill()
    shutil.rmtree(work)
