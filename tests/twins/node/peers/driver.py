"""A CSI driver whose volumes are directories of its scenario. It notes each call that the specification forbids."""
import os
import subprocess
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
from script import Script
from wire import Message, encode

REGISTRATIONS = Path("/var/lib/kubelet/plugins_registry")
PLUGINS = Path("/var/lib/kubelet/plugins")
CAPABILITIES = {"stage": 1, "multi-writer": 5, "mount-group": 6}
# Each system has a value of its own for this.
POD_UID = "csi.storage.k8s.io/pod.uid"

# By path: the volume, and the arguments of the call that mounted it.
Mounts = dict[str, tuple[str, str]]


def describe_capability(capability: Message) -> str:
    mount = capability.message(2)
    return f"fs={mount.text(1)} flags={mount.texts(2)} group={mount.text(3)} mode={capability.message(3).numbers[1]}"


def describe_maps(request: Message, **numbers: int) -> str:
    maps = {name: request.mapping(number) for name, number in numbers.items()}
    return " ".join(f"{name}={sorted(key if key == POD_UID else f'{key}:{value}' for key, value in entries.items())}"
                    for name, entries in maps.items())


class Driver:
    def __init__(self, script: Script) -> None:
        self.script = script
        self.name = f"{script.namespace}.csi.test"
        self.capabilities: list[str] = script.read("driver.json")["capabilities"]
        self.sockets = PLUGINS / f"{self.name}.sock", REGISTRATIONS / f"{self.name}.sock"
        self.server: grpc.Server | None = None
        self.lock = threading.Lock()
        # The volumes for which a call is under way.
        self.busy: set[str] = set()
        self.staged: Mounts = {}
        self.published: Mounts = {}
        self.violations: set[str] = set()

    def follow_script(self) -> None:
        """Vanishes, or comes back. Its mounts stay."""
        is_wanted = self.script.outage("Driver", "") != "vanish"
        if is_wanted and not self.server:
            self.server = self.serve()
        elif self.server and not is_wanted:
            self.server.stop(grace=None).wait()
            self.server = None
            for socket in self.sockets:
                socket.unlink(missing_ok=True)
            (self.script.home / "obstructed").touch()

    def serve(self) -> grpc.Server:
        info = encode(1, "CSIPlugin") + encode(2, self.name) + encode(3, str(self.sockets[0])) + encode(4, "1.0.0")
        capabilities = b"".join(encode(1, encode(1, encode(1, CAPABILITIES[name]))) for name in self.capabilities)
        replies = {
            "pluginregistration.Registration": {"GetInfo": info, "NotifyRegistrationStatus": b""},
            "csi.v1.Node": {"NodeGetInfo": encode(1, "n1"), "NodeGetCapabilities": capabilities},
        }
        services = {service: {method: grpc.unary_unary_rpc_method_handler(lambda *_, reply=reply: reply)
                              for method, reply in methods.items()} for service, methods in replies.items()}
        operations = {"Stage": self.stage, "Unstage": self.unstage, "Publish": self.publish, "Unpublish": self.unpublish}
        services["csi.v1.Node"] |= {f"Node{name}Volume": self.handler(name, run) for name, run in operations.items()}

        handlers = [grpc.method_handlers_generic_handler(service, methods) for service, methods in services.items()]
        server = grpc.server(ThreadPoolExecutor(), handlers)
        PLUGINS.mkdir(exist_ok=True)
        for socket in self.sockets:
            socket.unlink(missing_ok=True)
            server.add_insecure_port(f"unix:{socket}")
        server.start()
        return server

    def handler(self, operation: str, run: Callable[[str, Message], None]) -> grpc.RpcMethodHandler:
        """A delayed call takes effect in the end, even if its caller has given up."""
        def handle(request: Message, context: grpc.ServicerContext) -> bytes:
            volume_id = request.text(1)
            with self.lock:
                if volume_id in self.busy:
                    context.abort(grpc.StatusCode.ABORTED, "an operation on this volume is under way")
                self.busy.add(volume_id)

            volume = "claim" if volume_id == "claim" else "inline"
            try:
                if volume == "claim" and self.script.obstruct("Driver", operation):
                    context.abort(grpc.StatusCode.INTERNAL, "the storage does not answer")
                with self.lock:
                    run(volume, request)
                    self.script.report({"staged": self.staged, "published": self.published,
                                        "violations": list(self.violations)})
            finally:
                self.busy.remove(volume_id)
            return b""

        return grpc.unary_unary_rpc_method_handler(handle, request_deserializer=Message)

    def stage(self, volume: str, request: Message) -> None:
        arguments = f"{describe_capability(request.message(4))} {describe_maps(request, attachment=2, secrets=5, context=6)}"
        self.mount(volume, request.text(3), "rw", arguments, self.staged)

    def publish(self, volume: str, request: Message) -> None:
        if volume == "claim" and "stage" in self.capabilities and os.path.realpath(request.text(3)) not in self.staged:
            self.violations.add("a volume is published that is not staged")

        arguments = f"{describe_capability(request.message(5))} {describe_maps(request, attachment=2, secrets=7, context=8)}"
        Path(request.text(4)).mkdir(exist_ok=True)
        self.mount(volume, request.text(4), "ro" if request.numbers[6] else "rw", arguments, self.published)

    def unpublish(self, _: str, request: Message) -> None:
        self.unmount(request.text(2), self.published)
        if os.path.isdir(request.text(2)):
            os.rmdir(request.text(2))

    def unstage(self, volume: str, request: Message) -> None:
        if any(name == volume for name, _ in self.published.values()):
            self.violations.add("a volume is unstaged that is still published")
        self.unmount(request.text(2), self.staged)

    def mount(self, volume: str, path: str, access: str, arguments: str, mounts: Mounts) -> None:
        path = os.path.realpath(path)
        if path not in mounts:
            subprocess.run(["mount", "-n", "-o", f"bind,{access}", self.script.home / volume, path], check=True)
            mounts[path] = volume, f"{access} {arguments}"

    def unmount(self, path: str, mounts: Mounts) -> None:
        path = os.path.realpath(path)
        if path in mounts:
            subprocess.run(["umount", "-n", path], check=True)
            del mounts[path]
