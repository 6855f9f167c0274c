"""Starts the three nodes of kubernetes.yaml from an image, writes a key, and replaces a node.

It then starts the image's default command and the services of compose.yaml, and uses them by their published ports.

It needs root, PyYAML and iproute2, but no container engine, because an engine seldom works inside another container.
Instead `unshare` gives each pod its own network and processes, with the image's files as a read-only root.
The command, user, variables, volumes and probes come from the manifest. Its seccomp profile is not applied.
"""

import argparse
import http.client
import json
import os
import re
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import yaml  # type: ignore[import-untyped]

MANIFESTS = {it["kind"]: it for it in yaml.safe_load_all(Path(__file__).with_name("kubernetes.yaml").read_text())}
STATEFUL_SET = MANIFESTS["StatefulSet"]["spec"]
POD = STATEFUL_SET["template"]["spec"]
[CONTAINER] = POD["containers"]
NUMBERS = [STATEFUL_SET["ordinals"]["start"] + it for it in range(STATEFUL_SET["replicas"])]
SERVICE = "{name}.{namespace}.svc".format(**MANIFESTS["Service"]["metadata"])
COMPOSE = yaml.safe_load(Path(__file__).with_name("compose.yaml").read_text())["services"]
# These addresses exist only in the network namespaces of this check.
NETWORK = "10.0.0"
# The last number in the address of the first service.
COMPOSE_START = 11
TIMEOUT_SECONDS = 120


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("image", type=Path, help="the file that image.py has written")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.inside:
        check(args.image, args.inside)
        return
    # All mounts, links and processes end with these namespaces.
    unshare = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    with tempfile.TemporaryDirectory() as folder:
        code = subprocess.call([*unshare, sys.executable, __file__, args.image, f"--inside={folder}"])
        if code != 0:
            for log in sorted(Path(folder).glob("*/log")):
                print(f"== {log.parent.name}\n{log.read_text()[-4000:]}")
    sys.exit(code)


def check(image: Path, folder: Path) -> None:
    config = unpack(image, folder / "image")
    security = POD["securityContext"]
    assert config["User"] == f"{security['runAsUser']}:{security['fsGroup']}", config["User"]
    assert (folder / "image/var/lib/atoll").stat().st_uid == security["runAsUser"], "a new volume copies this owner"
    run("mount -t tmpfs tmpfs /run")
    run("ip link add pods type bridge")
    run(f"ip address add {NETWORK}.254/24 dev pods")
    run("ip link set pods up")
    run("ip link set lo up")
    hosts = [f"{NETWORK}.{it} atoll-{it}.{SERVICE}" for it in NUMBERS]
    hosts += [f"{NETWORK}.{number} {name}" for number, name in enumerate(COMPOSE, COMPOSE_START)]
    (folder / "image/etc/hosts").write_text("\n".join(["127.0.0.1 localhost", *hosts, ""]))
    check_kubernetes(folder, config)
    check_default_command(folder, config)
    check_compose(folder, config)


def check_kubernetes(folder: Path, config: Any) -> None:
    for number in NUMBERS:
        names = f"--node atoll-{number}.{SERVICE} --alt-name {SERVICE}"
        run(f"{folder}/image/usr/bin/atoll certs create {folder}/certs {names}")

    pods = [Pod(number, folder, config) for number in NUMBERS]
    for pod in pods:
        pod.start(CONTAINER["args"])
    for pod in pods:
        pod.await_probes()
    print(pods[0].atoll("put", "hello", "world"), end="")
    pods[-1].stop()
    pods[-1].start(CONTAINER["args"])
    pods[-1].await_probes()
    assert pods[-1].atoll("get", "hello") == "world"
    print(pods[0].atoll("cluster", "status"), end="")
    for pod in pods:
        pod.stop()
    print(f"{len(pods)} nodes of {CONTAINER['image']} have run as the user {config['User']}")


def check_default_command(folder: Path, config: Any) -> None:
    trial = Container("trial", 21, folder, config)
    trial.start_with_volume(config["Cmd"])
    # The node advertises 0.0.0.0:7400, where this host has nothing.
    trial.publish("127.0.0.1:17400:7400")
    trial.publish("127.0.0.1:17402:7402")
    use_from_host(folder, ["127.0.0.1:17400"], "127.0.0.1:17402")
    assert "ok    versions" in on_host(folder, "doctor --endpoints 127.0.0.1:17400")
    trial.stop()
    assert "for trials only" in (trial.folder / "log").read_text()

    real = Container("real", 22, folder, config)
    real.variables["ATOLL_NODE_ID"] = "7"
    real.start_with_volume(config["Cmd"])
    await_text(real.folder / "log", "node is up node=7 client=127.0.0.1:7400")
    real.stop()
    print("the default command has run a trial without settings, and a real node with them")


def check_compose(folder: Path, config: Any) -> None:
    containers = []
    for number, (name, service) in enumerate(COMPOSE.items(), COMPOSE_START):
        assert service["image"] == CONTAINER["image"], service["image"]
        container = Container(f"compose-{name}", number, folder, config)
        container.variables |= service["environment"]
        container.start_with_volume(service["command"])
        for mapping in service["ports"]:
            container.publish(mapping)
        containers.append(container)
    endpoints = [service["ports"][0].removesuffix(":7400") for service in COMPOSE.values()]
    use_from_host(folder, endpoints, "127.0.0.1:7402")
    containers[0].stop()
    assert on_host(folder, f"get hello --endpoints {','.join(endpoints)}") == "world"
    for container in containers[1:]:
        container.stop()
    print(f"{len(containers)} services of compose.yaml have run")


def use_from_host(folder: Path, endpoints: list[str], console: str) -> None:
    for line in ["put hello world", "keyspace create shop", "stream create mail", "stream publish mail hello"]:
        on_host(folder, f"{line} --endpoints {','.join(endpoints)}")
    connection = http.client.HTTPConnection(console, timeout=TIMEOUT_SECONDS)
    headers = {"atoll-console": "1", "content-type": "application/json"}
    connection.request("POST", "/api/keys", json.dumps({"keyspace": "default"}), headers)
    assert [row["key"] for row in json.load(connection.getresponse())["rows"]] == ["hello"]


def on_host(folder: Path, line: str) -> str:
    command = [f"{folder}/image/usr/bin/atoll", *line.split(), f"--timeout={TIMEOUT_SECONDS}s"]
    return subprocess.check_output(command, env={}, text=True)


def await_text(log: Path, text: str) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while text not in log.read_text():
        assert time.monotonic() < deadline, f"{log} lacks {text!r}"
        time.sleep(0.2)


def unpack(image: Path, root: Path) -> Any:
    """Writes the image's files, and returns its configuration."""
    archive = root.with_name("archive")
    with tarfile.open(image) as file:
        file.extractall(archive)
    [manifest] = json.loads((archive / "manifest.json").read_text())
    assert manifest["RepoTags"][0].endswith(CONTAINER["image"]), manifest["RepoTags"]
    for layer in manifest["Layers"]:
        with tarfile.open(archive / layer) as file:
            file.extractall(root, numeric_owner=True)
    return json.loads((archive / manifest["Config"]).read_text())["config"]


class Container:
    """Does for one container what an engine would do."""

    def __init__(self, name: str, number: int, folder: Path, config: Any) -> None:
        self.name = name
        self.address = f"{NETWORK}.{number}"
        self.image = folder / "image"
        self.folder = folder / name
        self.root = self.folder / "root"
        self.root.mkdir(parents=True)
        self.config = config
        self.variables = dict(it.split("=", 1) for it in config["Env"])
        self.connect()

    def connect(self) -> None:
        run(f"ip netns add {self.name}")
        run(f"ip link add {self.name} type veth peer name eth0 netns {self.name}")
        run(f"ip link set {self.name} master pods up")
        run(f"ip -n {self.name} address add {self.address}/24 dev eth0")
        run(f"ip -n {self.name} link set eth0 up")
        run(f"ip -n {self.name} link set lo up")

    def mount(self, sources: dict[str, Path]) -> None:
        for path in [*sources, "/proc", "/dev"]:
            (self.image / path.lstrip("/")).mkdir(parents=True, exist_ok=True)
        for device in ["/dev/null", "/dev/urandom"]:
            (self.image / device.lstrip("/")).touch()
            sources[device] = Path(device)
        run(f"mount --bind -o ro {self.image} {self.root}")
        for path, source in sources.items():
            run(f"mount --bind {source} {self.root}{path}")

    def command(self, arguments: list[str]) -> list[str]:
        user, group = self.config["User"].split(":")
        ip, setpriv, unshare = (shutil.which(it) or it for it in ["ip", "setpriv", "unshare"])
        isolation = [ip, "netns", "exec", self.name, setpriv, "--no-new-privs", unshare, "--pid", "--fork"]
        place = [f"--root={self.root}", "--mount-proc", f"--wd={self.config['WorkingDir']}"]
        return [*isolation, *place, f"--setuid={user}", f"--setgid={group}", *self.config["Entrypoint"], *arguments]

    def start(self, arguments: list[str]) -> None:
        with (self.folder / "log").open("a") as log:
            self.process = subprocess.Popen(self.command(arguments), env=self.variables, stdout=log, stderr=log)

    def start_with_volume(self, arguments: list[str]) -> None:
        """A new volume of Docker is a copy of the image's folder."""
        [path] = self.config["Volumes"]
        run(f"cp --archive {self.image}{path} {self.folder}/volume")
        self.mount({path: self.folder / "volume"})
        self.start(arguments)

    def publish(self, mapping: str) -> None:
        """Forwards connections for `HOST:PORT:CONTAINER_PORT`, as Docker's proxy does."""
        host, port, target = mapping.split(":")
        server = socket.create_server((host, int(port)))

        def copy(source: socket.socket, sink: socket.socket) -> None:
            with suppress(OSError):
                while data := source.recv(1 << 16):
                    sink.sendall(data)
            with suppress(OSError):
                sink.shutdown(socket.SHUT_RDWR)

        def accept() -> None:
            while True:
                with suppress(OSError), server.accept()[0] as outer:
                    inner = socket.create_connection((self.address, int(target)))
                    for ends in [(outer.dup(), inner), (inner, outer.dup())]:
                        threading.Thread(target=copy, args=ends, daemon=True).start()

        threading.Thread(target=accept, daemon=True).start()

    def stop(self) -> None:
        """The node is process 1 of its pod, so it gets SIGTERM only if it handles that signal."""
        node = int(subprocess.check_output(["pgrep", "--parent", str(self.process.pid)]))
        assert Path(f"/proc/{node}").stat().st_uid != 0, f"{self.name} runs as root"
        os.kill(node, signal.SIGTERM)
        assert self.process.wait(TIMEOUT_SECONDS) == 0, f"{self.name} has not stopped in order"


class Pod(Container):
    """Does for one pod what Kubernetes would do."""

    def __init__(self, number: int, folder: Path, config: Any) -> None:
        super().__init__(f"atoll-{number}", number, folder, config)
        for variable in CONTAINER["env"]:
            # The manifest's only field reference is the pod's index.
            value = variable.get("value", str(number))
            self.variables[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda it: self.variables[it[1]], value)
        self.mount({it["mountPath"]: self.volume(it["name"], folder / "certs") for it in CONTAINER["volumeMounts"]})

    def volume(self, name: str, certs: Path) -> Path:
        """Creates a volume. It belongs to root and to the pod's group."""
        path = self.folder / name
        volume: Any = next((it for it in POD["volumes"] if it["name"] == name), {})
        path.mkdir()
        if "secret" in volume:
            shutil.copytree(certs / f"{volume['secret']['secretName']}.{SERVICE}", path, dirs_exist_ok=True)
        if "configMap" in volume:
            for file, text in MANIFESTS["ConfigMap"]["data"].items():
                (path / file).write_text(text)
        for entry in path.iterdir():
            entry.chmod(0o644)
        os.chown(path, 0, POD["securityContext"]["fsGroup"])
        path.chmod(0o755 if "secret" in volume or "configMap" in volume else 0o2775)
        return path

    def await_probes(self) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        for probe in ["startupProbe", "readinessProbe", "livenessProbe"]:
            while not self.passes(CONTAINER[probe]["httpGet"]):
                assert self.process.poll() is None, f"{self.name} has ended"
                assert time.monotonic() < deadline, f"the {probe} of {self.name} fails"
                time.sleep(0.2)

    def passes(self, probe: Any) -> bool:
        [port] = [it["containerPort"] for it in CONTAINER["ports"] if it["name"] == probe["port"]]
        context = ssl.create_default_context(cafile=self.folder / "tls-1/ca.crt")
        # A probe connects to the pod's address, and has no certificate of its own.
        context.check_hostname = False
        connection = http.client.HTTPSConnection(self.address, port, timeout=15, context=context)
        try:
            connection.request("GET", probe["path"])
            return connection.getresponse().status == 200
        except OSError:
            return False
        finally:
            connection.close()

    def atoll(self, *arguments: str) -> str:
        """Runs a client command in the pod, as `kubectl exec` does."""
        command = self.command([*arguments, "--as-node", f"--timeout={TIMEOUT_SECONDS}s"])
        return subprocess.check_output(command, env=self.variables, text=True)


def run(line: str) -> None:
    subprocess.run(line.split(), check=True, stdout=subprocess.DEVNULL)


if __name__ == "__main__":
    main()
