"""Draws the keys of a service. Each draw is a fragment of the file, so that a failure can be cut down to its keys.

The variables come from the project's `.env`: `${PORT}` lacks its last digit, and `${LOW_PORT}` is below 1024.
"""
from random import Random

from client import Json
from compose.images import APP, DATABASE
from compose.lan import OTHER_RESOLVER
from machines import GATEWAY
from scenario import NAMESPACE

# What the services can refer to. A project declares those that it uses.
DEFINITIONS: dict[str, Json] = {
    "volumes": {"site": {}, "data": {}, "shared": {}, "rows": {}},
    "networks": {"default": {}, "front": {}, "back": {"internal": True}},
    "secrets": {"private": {"file": "private"}, "public": {"file": "public"}, "token": {"environment": "TOKEN"}},
    "configs": {"inline": {"content": "name=${TOKEN}\n"}, "settings": {"file": "settings.ini"}},
}

# The chance of each key, and its values. One list is one choice.
PROCESS_KEYS: list[tuple[float, list[Json]]] = [
    (0.3, [{"user": user} for user in ("www", "www:video", "33", "1000:1000", "1000", "0:44")]),
    (0.1, [{"group_add": groups} for groups in (["video"], ["993", "44"])]),
    (0.2, [{"init": True}]),
    (0.15, [{"read_only": True}]),
    (0.1, [{"working_dir": path} for path in ("/www", "/srv/new")]),
    (0.1, [{"tty": True}, {"stdin_open": True}, {"tty": True, "stdin_open": True}]),
    (0.2, [{"cap_drop": ["ALL"]}, {"cap_drop": ["NET_RAW"]}, {"cap_drop": ["ALL"], "cap_add": ["CHOWN", "SETUID"]},
           {"cap_add": ["SYS_NICE", "CAP_SYS_PTRACE"]}]),
    (0.1, [{"security_opt": [option]} for option in ("no-new-privileges:true", "seccomp=unconfined")]),
    (0.05, [{"devices": [device]} for device in ("/dev/net/tun", "/dev/fuse:/dev/fuse")]),
    (0.2, [{"stop_signal": name} for name in ("SIGINT", "SIGQUIT", "USR1", "SIGKILL")]),
    (0.25, [{"environment": {"STOP_SECONDS": "2"}},
            {"environment": {"STOP_SECONDS": "12"}, "stop_grace_period": "1m"},
            {"environment": {"STOP_SECONDS": "30"}, "stop_grace_period": "3s"}]),
    (0.2, [{"mem_limit": "64m"}, {"mem_limit": "64m", "memswap_limit": "96m"}, {"mem_reservation": "16m"},
           {"deploy": {"resources": {"limits": {"memory": "80M", "cpus": "0.5", "pids": 70}}}}, {"cpus": 1.5},
           {"pids_limit": 60}]),
    (0.1, [{"ulimits": limits} for limits in ({"nofile": {"soft": 500, "hard": 600}}, {"nproc": 4000, "core": 0})]),
    (0.15, [{"shm_size": size} for size in ("128mb", "1m")]),
    (0.3, [{"environment": variables} for variables in (
        {"SETTING": "${TOKEN}", "EMPTY": "", "UNSET": None}, {"SETTING": "pa$$$$word $$(PATH)", "dotted.name": 1},
        {"FROM_IMAGE": "replaced", "HOME": "/www", "LINES": "one\ntwo\n"}, {"LONG_LINE": "1"})]),
    (0.15, [{"env_file": "settings.env"}]),
    (0.15, [{"command": "app --port 80 'two words'"}, {"command": ["app", "--password", "${TOKEN}", "$$(HOME)", ""]},
            {"entrypoint": ["/bin/app", "first"]}, {"entrypoint": ["/bin/sh", "-c", "exec app $$TWIN"]}]),
]
MOUNT_KEYS: list[tuple[float, list[Json]]] = [
    (0.3, [{"volumes": [entry]} for entry in (
        "site:/www", "site:/www:ro", "/www",
        {"type": "volume", "source": "site", "target": "/www", "volume": {"nocopy": True}})]),
    (0.35, [{"volumes": [entry]} for entry in (
        "data:/data", "data:/data", "/data", "./data:/data", "./missing:/data", "./data:/data:ro")]),
    (0.2, [{"volumes": entries} for entries in (
        ["./files:/srv/files"], ["./files:/srv/files:ro"], ["./files:/srv/files", "/srv/files/modules"],
        ["./files:/srv/files", "./settings.ini:/srv/files/settings.ini:ro"])]),
    (0.2, [{"volumes": [entry]} for entry in ("./settings.ini:/conf/app.ini:ro", "./settings.ini:/conf/app.ini")]),
    (0.25, [{"tmpfs": ["/cache"]}, {"tmpfs": ["/run"]}, {"tmpfs": ["/cache:size=8m,uid=33,gid=44", "/tmp:exec"]},
            {"volumes": [{"type": "tmpfs", "target": "/cache", "tmpfs": {"size": 4 << 20}}]}]),
    (0.2, [{"secrets": entries} for entries in (
        ["private"], ["public", "private"], [{"source": "private", "target": "/conf/key"}])]),
    (0.1, [{"configs": [{"source": "settings", "target": "/conf/config.ini"}]}]),
]
# Docker copies these into the container, which a read-only one refuses.
COPIED_FILES: list[Json] = [{"secrets": ["token"]}, {"secrets": [{"source": "token", "uid": "33", "mode": 0o400}]},
                            {"configs": [{"source": "inline", "target": "/conf/inline"}]}]
# These need a network of the service's own.
NETWORK_KEYS: list[tuple[float, list[Json]]] = [
    (0.15, [{"dns": [OTHER_RESOLVER]}, {"dns": [OTHER_RESOLVER, GATEWAY]}, {"dns_search": ["example.test"]}]),
    (0.15, [{"extra_hosts": [entry]} for entry in ("printer:192.0.2.7", "host.docker.internal:host-gateway")]),
    (0.1, [{"sysctls": {"net.core.somaxconn": 1024}}, {"sysctls": {"kernel.shmmax": 1 << 26}}]),
    (0.15, [{"cap_add": ["NET_ADMIN"], "environment": {"VPN": "1"},
             "sysctls": {"net.ipv4.conf.all.src_valid_mark": 1}}]),
]
HEALTH_CHECKS: list[Json] = [
    {"test": ["CMD", "healthy"], "interval": "1m", "start_period": "1m", "start_interval": "1s"},
    {"test": "healthy || exit $$?", "interval": "1m", "start_period": "1m", "start_interval": "1s"},
]
FAST_HEALTH_CHECK: Json = {"test": ["CMD-SHELL", "healthy"], "interval": "4s", "retries": 1, "start_period": "1m",
                           "start_interval": "1s"}


def base(name: str) -> Json:
    return {"image": DATABASE if name == "db" else APP, "environment": {"TWIN": f"{NAMESPACE}/{name}", "LAN": GATEWAY}}


def draw(rng: Random, keys: list[tuple[float, list[Json]]], factor: float = 1) -> list[Json]:
    return [rng.choice(choices) for chance, choices in keys if rng.random() < chance * factor]


def draw_names(rng: Random, name: str) -> list[Json]:
    hostnames: list[Json] = [{"hostname": f"{name}-host"}, {"hostname": f"{name}-host", "domainname": "example.test"},
                             {"hostname": f"{name}-host.example.test"}]
    return draw(rng, [(0.3, [{"container_name": f"{NAMESPACE}_{name}"}]), (0.2, hostnames)])


def draw_ports(rng: Random) -> list[Json]:
    choices = [["${PORT}0:8080"], ["127.0.0.1:${PORT}0:8080"], ["${LOW_PORT}:8080"],
               ["${PORT}0:8080", "${PORT}1:8080"], ["${PORT}0:8080/tcp", "${PORT}0:8080/udp"]]
    return draw(rng, [(0.75, [{"ports": ports} for ports in choices])])


def merged(first: Json, second: Json) -> Json:
    """Mappings are merged, lists of mounts and capabilities are joined, and any other value is replaced."""
    result = dict(first)
    for key, value in second.items():
        if isinstance(value, dict) and isinstance(result.get(key), dict):
            value = merged(result[key], value)
        elif key in ("volumes", "secrets", "configs", "cap_add"):
            value = [entry for entry in result.get(key, []) if entry not in value] + value
        result[key] = value
    return result


def without_unset_keys(service: Json) -> Json:
    return {key: value for key, value in service.items() if value is not None}
