"""The images of the projects. All have busybox and the same app, and differ in their settings."""
import hashlib
import io
import json
import platform
import re
import shutil
import tarfile
from pathlib import Path

from client import Json
from machines import sh, tar

APP, NEWER_APP, DATABASE = "sampan.test/app:1", "sampan.test/app:2", "sampan.test/db:1"
SECOND = 10**9
SETTINGS: dict[str, Json] = {
    APP: {"Cmd": ["app"], "ExposedPorts": {"8080/tcp": {}}},
    NEWER_APP: {"Cmd": ["app"], "ExposedPorts": {"8080/tcp": {}}, "WorkingDir": "/www"},
    DATABASE: {
        "Entrypoint": ["app"], "Cmd": ["database"], "User": "db", "StopSignal": "SIGINT",
        "ExposedPorts": {"8080/tcp": {}}, "Volumes": {"/var/lib/db": {}},
        "Healthcheck": {"Test": ["CMD", "healthy"], "Interval": 60 * SECOND, "StartPeriod": 60 * SECOND,
                        "StartInterval": SECOND},
    },
}
# The mode and owner of each.
DIRECTORIES = {"bin": (0o755, 0), "etc": (0o755, 0), "run": (0o755, 0), "tmp": (0o1777, 0), "state": (0o1777, 0),
               "shared": (0o1777, 0), "cache": (0o1777, 0), "site": (0o755, 0), "site/cgi-bin": (0o755, 0),
               "data": (0o1777, 0), "www": (0o750, 33), "var": (0o755, 0),
               "var/lib": (0o755, 0), "var/lib/db": (0o700, 70)}
FILLED = ("www", "data", "shared", "var/lib/db")
TEXTS = {
    "etc/passwd": "root:x:0:0::/root:\nwww:x:33:33::/www:\ndb:x:70:70::/var/lib/db:\n",
    "etc/group": "root:x:0:\nwww:x:33:\nvideo:x:44:www\ndb:x:70:\nssl:x:101:db\n",
    "site/index.html": "page\n",
    "site/cgi-bin/name": '#!/bin/sh\necho; echo "$TWIN"\n',
    "site/cgi-bin/client": '#!/bin/sh\necho; echo "$REMOTE_ADDR"\n',
    "bin/healthy": '#!/bin/sh\n[ ! -e /dev/shm/sick ] && wget -qO- "127.0.0.1:${LISTEN:-8080}"\n',
}


def write_images(directory: Path) -> None:
    base = base_layer()
    for number, (name, settings) in enumerate(SETTINGS.items()):
        layers = {"base.tar": base, "own.tar": tar({"version": name.rpartition("/")[2].encode()})}
        config = {
            "os": "linux", "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
            "rootfs": {"type": "layers",
                       "diff_ids": ["sha256:" + hashlib.sha256(layer).hexdigest() for layer in layers.values()]},
            "config": {"Env": ["PATH=/bin", "FROM_IMAGE=image"], **settings},
        }
        manifest = [{"Config": "config.json", "RepoTags": [name], "Layers": list(layers)}]
        documents = {"manifest.json": json.dumps(manifest).encode(), "config.json": json.dumps(config).encode()}
        (directory / f"image-{number}.tar").write_bytes(tar(documents | layers))


def base_layer() -> bytes:
    busybox = str(shutil.which("busybox"))
    files = {path.lstrip("/"): Path(path).read_bytes() for path in re.findall(r"/\S+", sh(f"ldd {busybox}"))}
    files |= {f"bin/{name}": Path(__file__).with_name(f"{name}.sh").read_bytes() for name in ("app", "probe")}
    files |= {name: text.encode() for name, text in TEXTS.items()}
    files |= {"bin/busybox": Path(busybox).read_bytes(), **{f"{name}/seed": b"seed\n" for name in FILLED}}

    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as archive:
        for name, (mode, owner) in DIRECTORIES.items():
            entry = tarfile.TarInfo(name)
            entry.type, entry.mode, entry.uid, entry.gid = tarfile.DIRTYPE, mode, owner, owner
            archive.addfile(entry)
        for name, data in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(data), 0o755
            entry.uid = entry.gid = DIRECTORIES.get(name.rpartition("/")[0], (0, 0))[1]
            archive.addfile(entry, io.BytesIO(data))
        for applet in set(sh(f"{busybox} --list").split()) - {"busybox"}:
            entry = tarfile.TarInfo(f"bin/{applet}")
            entry.type, entry.linkname = tarfile.SYMTYPE, "busybox"
            archive.addfile(entry)
    return out.getvalue()
