"""A registry that has the repository NAMESPACE/web for each scenario, with any tag."""
import contextlib
import functools
import hashlib
import io
import json
import re
import tarfile
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from script import Script

ADDRESS = "127.0.0.1", 5000
MEDIA = "application/vnd.oci.image"
STATUSES = {"fail": 500, "deny": 403, "lose": 404}


def digest(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


class Registry(ThreadingHTTPServer):
    request_queue_size = 256

    def __init__(self, archive: Path) -> None:
        super().__init__(ADDRESS, Handler)
        with tarfile.open(archive) as image:
            self.base, config = (image.extractfile(name).read() for name in ("layer.tar", "config.json"))
        self.config = json.loads(config)
        self.blobs: dict[str, bytes] = {}

    def describe(self, kind: str, content: bytes) -> dict[str, object]:
        self.blobs[digest(content)] = content
        return {"mediaType": f"{MEDIA}.{kind}", "digest": digest(content), "size": len(content)}

    @functools.cache
    def manifest(self, namespace: str, tag: str) -> bytes:
        """Each image has a layer of its own, so that each pull has something to download."""
        own = io.BytesIO()
        with tarfile.open(fileobj=own, mode="w") as layer:
            layer.addfile(tarfile.TarInfo(f"{namespace}-{tag}"))
        layers = self.base, own.getvalue()
        config = self.config | {"rootfs": {"type": "layers", "diff_ids": list(map(digest, layers))}}

        manifest = json.dumps({
            "schemaVersion": 2, "mediaType": f"{MEDIA}.manifest.v1+json",
            "config": self.describe("config.v1+json", json.dumps(config).encode()),
            "layers": [self.describe("layer.v1.tar", layer) for layer in layers],
        }).encode()
        self.blobs[digest(manifest)] = manifest
        return manifest


class Handler(BaseHTTPRequestHandler):
    server: Registry

    def do_GET(self) -> None:
        match = re.match(r"/v2/(\w+)/web/(manifests|blobs)/([^?]+)", self.path)
        if not match:
            return self.reply(200 if self.path == "/v2/" else 404)

        namespace, kind, reference = match.groups()
        outage = Script(namespace).obstruct("Registry", kind)
        if outage == "vanish":
            return
        if outage:
            return self.reply(STATUSES[outage])

        if not reference.startswith("sha256:"):
            return self.reply(200, self.server.manifest(namespace, reference))
        content = self.server.blobs.get(reference)
        self.reply(200 if content else 404, content or b"")

    do_HEAD = do_GET

    def reply(self, status: int, content: bytes = b"") -> None:
        # A client may have given up during a delay.
        with contextlib.suppress(ConnectionError):
            self.send_response(status)
            self.send_header("Content-Type", f"{MEDIA}.manifest.v1+json")
            self.send_header("Content-Length", str(len(content)))
            self.send_header("Docker-Content-Digest", digest(content))
            self.end_headers()
            if self.command == "GET":
                self.wfile.write(content)
