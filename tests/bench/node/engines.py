"""The apps of whole-node without Kubernetes, each on a machine of machines.py: under Docker with Compose, under Podman, and
under a bare OCI runtime. An app is known by its number, and has a fixed address.
"""
import json
import os
import shutil

from machines import HTTPD, WEB, Machine, sh, until

SUBNET = "10.42.0"


def name_of(number):
    return f"app-{number:03}"


def address_of(number):
    return f"{SUBNET}.{number + 2}"


class Engine(Machine):
    """`install(numbers)` prepares every app that will run. `up` and `recover` return commands; `down` runs its own."""

    def start(self, first):
        pass

    def write_out(self):
        sh(f"sync -f {self.disk}")


class Docker(Engine):
    name, programs = "docker", ["dockerd", "docker-compose", "containerd"]

    def service(self, number):
        return {"image": WEB, "pull_policy": "never", "hostname": name_of(number), "restart": "always", "stop_grace_period": "1s",
                "networks": {"default": {"ipv4_address": address_of(number)}}}

    def install(self, numbers):
        project = {"name": "apps", "services": {name_of(number): self.service(number) for number in numbers},
                   "networks": {"default": {"ipam": {"config": [{"subnet": f"{SUBNET}.0/24"}]}}}}
        (self.disk / "lib/compose.yaml").write_text(json.dumps(project))

    def start(self, first):
        self.run("export DOCKER_HOST=unix:///run/docker.sock; echo {} >/run/daemon.json")
        self.daemon("dockerd --config-file /run/daemon.json --host unix:///run/docker.sock --data-root /var/lib/docker")
        if first:
            until(lambda: os.stat(f"/proc/{self.init}/root/run/docker.sock"))
            self.run(f"docker load -q -i {self.work}/web.tar")

    def up(self, numbers):
        return f"docker-compose --progress quiet up -d {' '.join(map(name_of, numbers))}"

    def recover(self, _):
        return "true"  # dockerd restarts them

    def down(self, _):
        self.run("docker-compose --progress quiet down")


class DockerChecked(Docker):
    name = "docker-checked"

    def service(self, number):
        check = {"test": ["CMD", *"/busybox wget -q -O /dev/null http://127.0.0.1:8080/hostname".split()], "interval": "10s"}
        return {**super().service(number), "ports": [f"0.0.0.0:{9000 + number}:8080"], "healthcheck": check}


class Podman(Engine):
    name, programs = "podman", ["podman", "conmon"]

    def install(self, _):
        usr = os.path.dirname(os.path.dirname(shutil.which("podman")))
        home = self.disk / "lib/etc/containers"  # the machine's /etc
        home.mkdir(parents=True)
        (home / "policy.json").write_text(json.dumps({"default": [{"type": "insecureAcceptAnything"}]}))
        (home / "storage.conf").write_text("""[storage]
            driver = "overlay"
            runroot = "/run/containers/storage"
            graphroot = "/var/lib/containers/storage"
            """)
        # Without systemd. The limits are inherited, as under the other systems: raising them may be forbidden here.
        (home / "containers.conf").write_text(f"""[containers]
            log_driver = "k8s-file"
            seccomp_profile = "{usr}/share/containers/seccomp.json"
            default_ulimits = ["nofile=1024:1024", "nproc=4096:4096"]
            [network]
            network_backend = "netavark"
            [engine]
            cgroup_manager = "cgroupfs"
            events_logger = "file"
            helper_binaries_dir = ["{usr}/lib/podman"]
            """)

    def start(self, first):
        if first:
            self.run(f"podman load -q -i {self.work}/web.tar; podman network create --subnet {SUBNET}.0/24 apps")

    def up(self, numbers):
        """As many at a time as there are cores."""
        apps = " ".join(f"--name={name_of(number)} --hostname={name_of(number)} --ip={address_of(number)} {WEB}" for number in numbers)
        return f"echo {apps} | xargs -n 4 -P {os.cpu_count()} podman run -d --pull=never --restart=always --network=apps"

    def recover(self, _):
        return "podman start --all --filter restart-policy=always"  # as podman-restart.service does

    def down(self, _):
        self.run("podman rm --all --force --time 0")


class Bare(Engine):
    name, programs = "bare", ["crun"]

    def install(self, numbers):
        home = self.disk / "lib"
        sh(f"cd {home}; mkdir -p image/etc; tar xOf {self.work}/web.tar layer.tar | tar x -C image; runc spec")
        spec = json.loads((home / "config.json").read_text())
        spec["process"].update(args=HTTPD.split(), terminal=False, rlimits=[])
        spec["root"]["readonly"] = False
        network = next(namespace for namespace in spec["linux"]["namespaces"] if namespace["type"] == "network")
        for name in map(name_of, numbers):
            sh(f"cd {home}; mkdir -p {name}/{{upper/etc,work,rootfs}}; echo {name} >{name}/upper/etc/hostname")
            network["path"] = f"/run/netns/{name}"
            spec["linux"]["cgroupsPath"] = f"/{name}"
            (home / name / "config.json").write_text(json.dumps(spec))

    def start(self, first):
        self.run(f"ip link add apps up type bridge; ip addr add {SUBNET}.1/24 dev apps")

    def up(self, numbers):
        return "\n".join(
            f"""ip -batch - <<<$'netns add {name}\\nlink add {name} master apps up type veth peer name eth0 netns {name}'
                ip -n {name} -batch - <<<$'addr add {address_of(number)}/24 dev eth0\\nlink set eth0 up\\nlink set lo up'
                mount -t overlay app -o lowerdir=image,upperdir={name}/upper,workdir={name}/work {name}/rootfs
                crun run -d -b {name} {name}"""
            for number, name in zip(numbers, map(name_of, numbers)))

    recover = up

    def down(self, numbers):
        for name in map(name_of, numbers):
            self.run(f"crun delete -f {name}; umount {name}/rootfs; ip netns del {name}")
