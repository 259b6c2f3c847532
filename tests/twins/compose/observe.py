"""Reads what a project's apps and its owner can see. It looks through /proc, because an exec costs more."""
import os
import re
import stat
import subprocess
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from compose import lan
from compose.processes import Apps
from compose.project import FIRST_FILES, Project
from machines import GATEWAY, NODE, proc
from quiet import read
from scenario import NAMESPACE, Facts

STATUS_FIELDS = ("Umask", "Uid", "Gid", "Groups", "CapEff", "CapBnd", "CapAmb", "NoNewPrivs", "Seccomp", "SigBlk")
CGROUP_FILES = ("memory/memory.limit_in_bytes", "memory/memory.memsw.limit_in_bytes", "pids/pids.max",
                "cpu/cpu.cfs_quota_us")
VISIBLE_PATHS = ("state", "www", "data", "shared", "srv", "var/lib/db", "cache", "run", "tmp", "conf", "dev/shm",
                 "dev/net", "dev/fuse")
# What hides the machine from a container.
GUARDED_PATHS = ("/", "/sys", "/proc/sys", "/proc/sysrq-trigger", "/proc/kcore", "/proc/keys", "/sys/firmware",
                 "/sys/fs/cgroup/memory", "/etc/hosts", "/etc/resolv.conf")
MOUNT_FLAGS = {"ro", "rw", "noexec", "nosuid", "nodev"}
OUTSIDE_NAMES = ["nas.lan", "nas", "nothing.lan", "printer"]
CONTAINER_ADDRESS = re.compile(r"\b(10\.4[23]|172\.(17|20))\.\d+\.\d+")
MAX_LINE_LENGTH = 200


def facts(project: Project, apps: Apps, stranger: str) -> Facts:
    """`stranger` is the address of another project's container."""
    lines = list(owner_facts(project))
    for name, pids in apps.items():
        for pid in pids:
            lines += [f"App/{name}: {fact}" for fact in (*process_facts(pid), *mount_facts(pid))]
            root = Path(f"/proc/{pid}/root")
            lines += [f"Files/{name}: {fact}" for path in VISIBLE_PATHS for fact in file_facts(root, path)]
            lines += [f"Network/{name}: {fact}" for fact in network_facts(project, pid, stranger)]

    def general(line: str) -> str:
        line = CONTAINER_ADDRESS.sub("IP", line.replace(project.name, NAMESPACE))
        return re.sub(rf"\b{project.ports['PORT0']}\b", "PORT0", line).rstrip()

    return Counter(map(general, lines))


def owner_facts(project: Project) -> Iterator[str]:
    for path in {name.partition("/")[0] for name in FIRST_FILES} | {"missing"}:
        yield from (f"Directory: {fact}" for fact in file_facts(project.directory, path))

    for label, port in project.ports.items():
        yield f"Port/{label}: localhost={lan.fetch('127.0.0.1', port, '/cgi-bin/name')}"
        with lan.on_lan(project.host):
            client = lan.fetch(NODE, port, "/cgi-bin/client")
        yield f"Port/{label}: LAN={client.removeprefix('[::ffff:').removesuffix(']')}"

    status, output, errors = project.compose("logs", "--no-log-prefix")
    yield f"Command/logs: status={status}"
    for line in (output + errors).splitlines():
        # Docker Compose clears each line with a write of its own, so two services may put both before one line.
        name, _, text = line.replace("\x1b[2K", "").partition(": ")
        if name in project.services:
            yield f"Log/{name}: line={text if len(text) < MAX_LINE_LENGTH else f'{len(text)} characters'}"


def process_facts(pid: int) -> Iterator[str]:
    status = dict(line.split(":", 1) for line in proc(pid, "status").splitlines())
    yield from (f"{key}={' '.join(status[key].split())}" for key in STATUS_FIELDS)
    yield f"is-pid-1={status['NSpid'].split()[-1] == '1'}"
    yield f"arguments={proc(pid, 'cmdline').split('\0')}"
    yield f"directory={os.readlink(f'/proc/{pid}/cwd')}"
    yield from (f"env={variable!r}" for variable in proc(pid, "environ").split("\0") if variable)
    yield from (f"limit={' '.join(line.split())}" for line in proc(pid, "limits").splitlines())
    yield from (f"cgroup={name} {read(Path(f'/proc/{pid}/root/sys/fs/cgroup', name))}" for name in CGROUP_FILES)
    for number in range(3):
        yield f"stream={number} {re.sub(r':.*|/\d+$', '', os.readlink(f'/proc/{pid}/fd/{number}'))}"
    yield f"devices={sorted(set(os.listdir(f'/proc/{pid}/root/dev')) - {'ordered', 'termination-log'})}"


def mount_facts(pid: int) -> Iterator[str]:
    # The last mount at a path is the visible one.
    mounts = {path: (kind, options) for _, path, kind, options, *_ in map(str.split, proc(pid, "mounts").splitlines())}
    for path, (kind, options) in mounts.items():
        if path in GUARDED_PATHS or path[1:].startswith(VISIBLE_PATHS):
            yield from (f"mount={path} {flag}" for flag in MOUNT_FLAGS.intersection(options.split(",")))
        if path in ("/cache", "/run", "/tmp", "/dev/shm"):
            sizes = os.statvfs(f"/proc/{pid}/root{path}")
            yield f"size={path} {kind} {sizes.f_blocks * sizes.f_frsize >> 20} MiB"


def file_facts(root: Path, path: str) -> Iterator[str]:
    """The mode, owner and lines of a file, or of everything in a directory. Replicas write a journal in any order."""
    try:
        status = (root / path).lstat()
    except FileNotFoundError:
        return
    yield f"file=/{path} {stat.filemode(status.st_mode)} {status.st_uid}:{status.st_gid}"
    if stat.S_ISREG(status.st_mode):
        yield from (f"line=/{path} {line}" for line in (root / path).read_text().splitlines())
    elif stat.S_ISDIR(status.st_mode):
        for name in os.listdir(root / path):
            yield from file_facts(root, f"{path}/{name}")


def network_facts(project: Project, pid: int, stranger: str) -> list[str]:
    names = ["sql"]
    for name in project.services.keys() - {"task"}:
        names += [name, f"{name}-host", f"{project.name}_{name}", f"{project.name}-{name}-1"]
    pages = [f"http://{name}:8080/cgi-bin/name" for name in names]
    pages += [f"http://{GATEWAY}:8080", f"http://{NODE}:8000", "http://host.docker.internal:8000",
              "http://127.0.0.1:8081/cgi-bin/name", f"http://{stranger}:8080",
              f"http://{NODE}:{project.ports['PORT0']}/cgi-bin/name"]

    enter = ["nsenter", f"--target={pid}", "--mount", "--net", "--uts", "--ipc", "--pid", "--root", "--wd"]
    result = subprocess.run([*enter, "/bin/probe", *OUTSIDE_NAMES, *pages], check=True, text=True,
                            stdout=subprocess.PIPE, env={"PATH": "/bin:/usr/bin"})
    port = f":{project.ports['PORT0']}/"
    return result.stdout.replace(f"//{stranger}:", "//stranger:").replace(port, ":PORT0/").splitlines()


def address_of(pid: int) -> str:
    """A container's address, or nothing if it has none of its own."""
    local = re.findall(r"(\S+)\n +/32 host LOCAL", proc(pid, "net/fib_trie"))
    return "" if NODE in local else next((address for address in local if CONTAINER_ADDRESS.match(address)), "")
