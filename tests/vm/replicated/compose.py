"""A Compose project with a bind mount and a named volume becomes replicated, and loses its machine."""
import os
import shlex
from pathlib import Path

from machines import IMAGE, Cluster, Guest, get, say, shell, wait

PROJECT = f"""name: notes
services:
  web:
    image: {IMAGE}
    restart: always
    ports: ["8081:8080"]
    volumes: ["/ssd/pages:/www/pages", "drafts:/www/drafts"]
  modem:
    image: {IMAGE}
    restart: always
    devices: [/dev/ttyS2]
volumes:
  drafts:
"""


class ComposeGuest(Guest):
    NAMES = "ab"
    DISABLED_COMPONENTS = "traefik"


def compose(cluster: Cluster, arguments: str) -> str:
    environment = f"DOCKER_HOST=unix://{os.getcwd()}/no-docker SAMPAN_DATA_DIR={os.getcwd()}/server"
    return shell(f"{environment} {shlex.quote(cluster.binary)} compose {arguments} 2>&1")


def append(cluster: Cluster, word: str) -> None:
    compose(cluster, f"exec -T web sh -c 'echo {word} | tee -a /www/pages/note /www/drafts/note && sync'")


def await_notes(guest: Guest, words: list[str]) -> None:
    for directory in ("pages", "drafts"):
        request = f"curl -s -m 5 http://{guest.address}:8081/{directory}/note || true"
        wait(f"{guest.name} serves {words} from {directory}", lambda: shell(request).split() == words, 2)


def await_healthy_volumes(count: int) -> None:
    wait("the volumes are healthy", lambda: [volume["status"]["health"] for volume in get("rv")["items"]] == ["Healthy"] * count, 2)


def run(cluster: Cluster) -> None:
    home, standby = cluster.guests.values()
    Path("compose.yaml").write_text(PROJECT)
    compose(cluster, f"up --node {home.name} --yes --no-docker-check")
    append(cluster, "local")

    say("the data is copied, and the original stays")
    report = compose(cluster, "up --replicated --size 1Gi")
    assert any("modem" in line and "/dev/ttyS2" in line for line in report.splitlines()), report
    await_healthy_volumes(2)
    append(cluster, "replicated")
    assert home.run("cat /ssd/pages/note") == "local"

    say("a later up stays replicated")
    compose(cluster, "down")
    compose(cluster, "up")
    await_notes(home, ["local", "replicated"])
    await_healthy_volumes(2)

    say("the home node loses power")
    home.power_off()
    await_notes(standby, ["local", "replicated"])

    say("up works without the home node")
    compose(cluster, "up --force-recreate web")
    await_notes(standby, ["local", "replicated"])
    say("all steps passed")
