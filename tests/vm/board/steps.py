"""What an owner does with a board, from the installation to the uninstall."""
import json
import os
import re
import time
from pathlib import Path

from machines import BOARD_ADDRESS, REPOSITORY, Board, attempt, say, shell, wait

APP_PORTS = range(8101, 8110)
# The host's links, addresses and routes, and Sampan's places in the file system.
FOOTPRINT = """ip -brief link | cut -d' ' -f1; ip -4 -brief address; ip route; grep -c sampan /proc/self/mounts
    sudo find /etc /usr/local /var/lib /sys/fs/cgroup -maxdepth 4 -name '*sampan*' | sort; pgrep -l 'sampan|containerd|httpd|pause' || :"""


def install_from_laptop(executable: Path, role: str = "", variables: str = "") -> str:
    return shell(f"{variables} SAMPAN_BINARY={executable} {REPOSITORY}/install.sh --on pi@pi1 {role}")


def install(board: Board, executable: Path) -> None:
    board.run("""set -e; grep -x 'VERSION_ID="13"' /etc/os-release; systemctl is-active NetworkManager; ! command -v cc cargo containerd""")
    advice = install_from_laptop(executable)

    fetch_kubeconfig = re.search(r"^  (mkdir .* ssh .*)$", advice, re.MULTILINE)
    assert fetch_kubeconfig, advice
    os.environ["KUBECONFIG"] = shell(f"{fetch_kubeconfig[1]} && echo $KUBECONFIG").splitlines()[-1]
    check_node(board)
    board.run("sudo sampan check")


def check_node(board: Board) -> None:
    status = json.loads(shell("kubectl get node pi1 -o json"))["status"]
    assert status["nodeInfo"]["architecture"] == board.model.kubernetes_architecture, status
    # The disk is larger than 32 bits can count.
    disk_kib = int(board.run("df -k --output=size /").split()[1])
    assert status["capacity"]["ephemeral-storage"] in (f"{disk_kib}Ki", f"{disk_kib * 1024}"), status


def report_memory(board: Board, state: str) -> None:
    time.sleep(60)
    lines = board.run("sudo grep -h '^Pss' /proc/$(systemctl show --value -p MainPID sampan)/smaps_rollup; grep ^Mem /proc/meminfo")
    mib = {name: int(kib) // 1024 for name, kib in re.findall(r"(\w+): +(\d+) kB", lines)}
    say(f"{state}: Sampan has {mib['Pss']} MiB of PSS, {mib['Pss_Anon']} of them private; {mib['MemAvailable']} of {mib['MemTotal']} MiB are available")


def steady_words(text: str) -> str:
    """The words of a text, without those that differ from run to run: IDs, addresses, sizes and times."""
    return " ".join(word for word in text.split() if not re.search(r"\d|^second|^minute", word))


def follow_step(board: Board, step: str) -> None:
    """`step` is a command, followed by the lines that the tutorial shows of its output."""
    line, _, shown = step.partition("\n")
    screen = board.type(f"export TERM=xterm NO_COLOR=1; [ ! -d ~/notes ] || cd ~/notes; {line}", "y\n" if "undo" in line else "")
    rest = steady_words(re.sub(r"\x1b\[[0-9;]*m", "", screen))
    for part in re.split("[\n…]", shown.replace("[y/N] y", "[y/N]")):
        expected = steady_words(part)
        assert expected in rest, f"`{line}` does not print {part!r}:\n{screen}"
        rest = rest[rest.index(expected) + len(expected) :]
    say(f"$ {line}")


def copy_image_script(board: Board) -> None:
    board.run("mkdir packaging && cat >packaging/web-image.sh && chmod +x packaging/*", (REPOSITORY / "packaging/web-image.sh").read_text())


def follow_tutorial(board: Board) -> None:
    copy_image_script(board)
    for block in (REPOSITORY / "docs/tutorial.md").read_text().split("```")[1::2]:
        match block.split("\n", 1):
            case ["sh", lines]:
                board.run(lines)
            case ["yaml", text]:
                board.run("cat >notes/compose.yaml", text)
            case ["console", steps]:
                for step in steps.removeprefix("$ ").split("\n$ "):
                    follow_step(board, step)
            case _:
                raise AssertionError(f"this block is not followed: {block}")


def page(port: int) -> str:
    return attempt(f"curl -fsS --max-time 20 http://{BOARD_ADDRESS}:{port}").stdout


def await_apps() -> None:
    wait("the tutorial's app answers with its data", lambda: page(8080) == "Buy milk\nCall the plumber\n")
    for port in APP_PORTS:
        wait(f"port {port} answers with its data", lambda: page(port) == f"{port}\n")


def add_nine_apps(board: Board) -> None:
    """With the tutorial's, that makes ten, each with a volume."""
    services = {
        f"app{port}": {
            "image": "busybox:1.36",
            "command": "httpd -f -h /data -p 8080",
            "restart": "always",
            "stop_grace_period": "1s",
            "ports": [f"{port}:8080"],
            "volumes": [f"./{port}:/data"],
        }
        for port in APP_PORTS
    }
    ports = " ".join(map(str, APP_PORTS))
    board.run(f"mkdir apps && cd apps && for port in {ports}; do mkdir $port; echo $port >$port/index.html; done")
    board.run("cd apps && cat >compose.yaml && sync && sudo sampan compose up", json.dumps({"services": services}))
    await_apps()


def back_up_ten_apps(board: Board) -> None:
    output = board.run("sudo sampan backup now")
    assert "Backed up the cluster and 10 volumes." in output, output
    assert container_restarts() == 0, "a container has restarted"


def container_restarts() -> int:
    return sum(map(int, shell("kubectl get pods -A -o jsonpath='{..restartCount}'").split()))


def cut_power(board: Board) -> None:
    shell("kubectl create configmap last-words --from-literal=said=yes")
    board.cut_power()
    board.power_on()
    say("the board has booted again")

    await_apps()
    assert shell("kubectl get configmap last-words -o jsonpath='{.data.said}'") == "yes"
    wait("all is healthy", lambda: board.succeeds("sudo sampan status"))
    # NetworkManager has now seen our links during a boot.
    holders = board.run(f"ip -o address show to {BOARD_ADDRESS}/32 | cut -d' ' -f2").split()
    assert holders == ["eth0"], holders


def upgrade(board: Board, executable: Path) -> None:
    newer = Path("newer").resolve()
    newer.write_bytes(executable.read_bytes() + b"\0")
    processes = board.run("pgrep -x httpd")
    install_from_laptop(newer)
    assert int(board.run("stat -c %s /usr/local/bin/sampan")) == newer.stat().st_size
    assert board.run("pgrep -x httpd") == processes, "the apps were restarted"


def uninstall(board: Board, footprint: str) -> None:
    board.run("sudo sampan uninstall --purge --yes")
    left = board.run(FOOTPRINT)
    assert left == footprint, f"before:\n{footprint}\nafter:\n{left}"
    assert board.run("cat notes/data/index.html") == "Buy milk\nCall the plumber\n"


def run(board: Board, executable: Path) -> None:
    say(f"the executable has {executable.stat().st_size / 1e6:.1f} MB")
    board.power_on()
    footprint = board.run(FOOTPRINT)
    say(f"booted Linux {board.run('uname -rm').strip()}")

    install(board, executable)
    say("installed over ssh")
    report_memory(board, "idle")
    follow_tutorial(board)

    add_nine_apps(board)
    say("ten apps answer")
    back_up_ten_apps(board)
    say("ten apps are backed up")
    cut_power(board)
    say("ten apps answer after a power cut")
    report_memory(board, "with ten apps")

    upgrade(board, executable)
    say("upgraded over ssh")
    uninstall(board, footprint)
    say("uninstalled")
