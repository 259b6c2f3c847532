"""Backups and restores beside one run of restic on the same directories, and an update with its snapshot."""
import itertools

from machines import PAUSE, WEB, sh, until
from node import Area, Node
from slow_link import delayed_port
from stopwatch import Stopwatch

VOLUMES = 20
PEER = "restic"
REST_PORT = 8000
ROUND_TRIP_SECONDS = 0.05


class Repositories:
    """Sampan's repository, and one that only restic uses, below the same address."""

    def __init__(self, node: Node, stopwatch: Stopwatch, address: str) -> None:
        self.node = node
        self.stopwatch = stopwatch
        password = "--password-file /var/lib/password"
        self.restic = node.inside(f"restic --quiet --repo {address}/restic {password}")
        sh(f"{node.sampan(f'backup setup {address}/sampan {password} --images false')} 2>&1; {self.restic} init")

    def compare(self, title: str, arguments: str, restic_arguments: str, prepare: str = "") -> None:
        for side, command in ("", self.node.sampan(arguments)), (PEER, f"{self.restic} {restic_arguments}"):
            # The first run stores everything, and fills the cache.
            sh(f"{command} 2>&1")
            self.stopwatch.time(title, f"{command} 2>&1", side=side, with_client=True, prepare=prepare)

    def compare_backup(self, title: str, prepare: str = "") -> None:
        self.compare(f"backup now, {title}", "backup now", f"backup {directories()}", prepare)


def directories() -> str:
    return str(sh("kubectl get pv --output jsonpath='{.items[*].spec.local.path}'"))


def measure(node: Node, stopwatch: Stopwatch) -> None:
    (node.machine.disk / "lib/password").write_text("a password for the benchmark\n")
    node.deploy(range(1), has_volume=lambda _: True)
    stopwatch.calibrate()
    local = Repositories(node, stopwatch, "/var/repositories")

    # Files that are newer than the sleep would be copied as being in use.
    rewrite = node.inside(f"sh -c 'cd {directories()}; head -c 50M /dev/urandom | split -a 4 -b 25k; sleep 3'")
    local.compare_backup("1 volume, 2,000 changed files of 50 MB", prepare=rewrite)
    local.compare_backup("1 unchanged volume")
    local.compare("volume files, 2,000 files", "volume files app-0", "ls latest")
    local.compare("volume restore, 2,000 files of 50 MB", "volume restore app-0 --yes", "restore latest --target /var/tmp/restored",
                  prepare=node.inside("rm -rf /var/tmp/restored"))

    node.deploy(range(1, VOLUMES), has_volume=lambda _: True)
    stopwatch.calibrate()
    local.compare_backup(f"{VOLUMES} unchanged volumes")

    node.machine.daemon(f"rclone serve restic --addr 127.0.0.1:{REST_PORT} /var/served")
    until(lambda: sh(f"curl --silent --output /dev/null 127.0.0.1:{REST_PORT} && echo open || true"))
    with delayed_port(REST_PORT, ROUND_TRIP_SECONDS / 2) as port:
        remote = Repositories(node, stopwatch, f"rest:http://127.0.0.1:{port}")
        remote.compare_backup(f"{VOLUMES} unchanged volumes, over a link of 50 ms")
        measure_update(node, stopwatch)


def measure_update(node: Node, stopwatch: Stopwatch) -> None:
    """Each `up` changes to the other of two images, and so takes a snapshot first."""
    other = node.machine.work / "pause.tar"
    sh(f"{node.sampan(f'image import {other}')} 2>&1")
    images = itertools.cycle([WEB, PAUSE])

    def update() -> None:
        service = {"image": next(images), "pull_policy": "never", "restart": "always", "stop_grace_period": "0s",
                   "volumes": ["data:/data"]}
        sh(f"{node.compose({'app': service}, volumes={'data': {}})} up -d 2>&1")

    update()
    stopwatch.time("compose up of a new image, with its snapshot", update, with_client=True)


AREA = Area(measure, None)
