"""A stand-in for the kubelet, the volume provisioner and DNS, which runs the pods of one namespace as processes.

Each pod has its own network namespace and address. Its container runs as the pod's user, in a root directory that holds
only the two binaries, a shell and a few utilities. Service names resolve to their endpoints through /etc/hosts.
Only the pod fields that the chart uses are supported.
"""

import base64
import http.client
import itertools
import os
import re
import shlex
import shutil
import ssl
import subprocess
import time
import traceback
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from urllib.error import HTTPError

from control_plane import ControlPlane
from support import Json, repeat, run

NAMESPACE = "data"
CORE = f"/api/v1/namespaces/{NAMESPACE}"
UTILITIES = ["sh", "date", "ln", "mv", "rm", "sort", "sleep"]
RESTART_DELAY_S = 1
# The ids of a pod that names none, as OpenShift assigns them.
ASSIGNED = {"runAsUser": 1_000_650_000, "runAsGroup": 0, "fsGroup": 1_000_650_000}


@dataclass
class Pod:
    name: str
    spec: Json
    labels: dict[str, str]
    ip: str
    directory: Path
    process: subprocess.Popen[bytes] | None = None
    # Runs its arguments in the container.
    enter: list[str] = field(default_factory=list)
    exits: list[int] = field(default_factory=list)
    restart_at: float = 0
    is_stopping: bool = False
    was_ready: bool = False
    status: Json = field(default_factory=dict)

    @property
    def container(self) -> Json:
        container: Json = self.spec["containers"][0]
        return container

    @property
    def ids(self) -> Json:
        return {**ASSIGNED, **self.spec["securityContext"]}

    def log(self) -> str:
        return (self.directory / "log").read_text()

    def probe(self, kind: str) -> bool:
        get = self.container[kind]["httpGet"]
        port = next(it["containerPort"] for it in self.container["ports"] if it["name"] == get["port"])
        connection = http.client.HTTPConnection(self.ip, port, timeout=10)
        if get["scheme"] == "HTTPS":
            # The kubelet does not verify certificates either.
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            connection = http.client.HTTPSConnection(self.ip, port, timeout=10, context=context)
        try:
            connection.request("GET", get["path"])
            return connection.getresponse().status == 200
        except (OSError, http.client.HTTPException):
            return False
        finally:
            connection.close()


class Kubelet:
    def __init__(self, api: ControlPlane, built: Path, released: Path, work: Path) -> None:
        self.api, self.work, self.root = api, work, work / "image"
        # The binaries of the image with the tag `released`.
        self.released = released
        # Every pod that has run, by uid, oldest first.
        self.pods: dict[str, Pod] = {}
        # The names of pods that are not restarted.
        self.held: set[str] = set()
        # The fewest stores that were up since a test last set this.
        self.fewest_up = 0
        self.provisioned: set[str] = set()
        self.objects = {it: api.mirror(f"{CORE}/{it}") for it in ["pods", "persistentvolumeclaims"]}
        self.slices = api.mirror(f"/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices")
        self.numbers = itertools.count(2)
        self.build_image(built)
        run("ip", "-batch", "-", stdin="link add name pods up type bridge\naddress add 10.244.0.1/24 dev pods\n")
        repeat(self.sync_all)

    def add_node(self, name: str, zone: str) -> None:
        labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": zone}
        status = {"capacity": {"cpu": "64", "memory": "256Gi", "pods": "100"}}
        self.api.call("POST", "/api/v1/nodes", {"metadata": {"name": name, "labels": labels}, "status": status})

    def pod(self, prefix: str) -> Pod:
        """Returns the newest pod whose name starts with `prefix`."""
        return [it for it in list(self.pods.values()) if it.name.startswith(prefix)][-1]

    def volume(self, claim: str) -> Path:
        uid: str = self.api.call("GET", f"{CORE}/persistentvolumeclaims/{claim}")["metadata"]["uid"]
        return self.work / "volumes" / uid

    def build_image(self, built: Path) -> None:
        for directory in ["bin", "etc", "usr/local/bin"]:
            (self.root / directory).mkdir(parents=True)
        for utility in UTILITIES:
            shutil.copy(shutil.which(utility) or utility, self.root / "bin")
        for program in ["rdb-server", "flaredb"]:
            (self.root / "usr/local/bin" / program).touch()
            run("mount", "--bind", built / program, self.root / "usr/local/bin" / program)
        for directory in ["lib", "lib64", "usr/lib", "usr/lib64", "dev", "proc"]:
            if Path("/", directory).exists():
                (self.root / directory).mkdir()
                run("mount", "--rbind", Path("/", directory), self.root / directory)
        (self.root / "etc/nsswitch.conf").write_text("hosts: files\n")
        (self.root / "etc/host.conf").write_text("multi on\n")

    def sync_all(self) -> None:
        self.publish_names()
        for claim in list(self.objects["persistentvolumeclaims"].values()):
            self.provision(claim)
        for pod in list(self.objects["pods"].values()):
            try:
                self.sync(pod)
            except HTTPError as error:
                # The pod was just deleted, or something that it needs does not exist yet.
                if error.code not in (404, 409, 422):
                    traceback.print_exc()
        up = [it for it in self.pods.values() if it.was_ready and it.process and not it.is_stopping]
        self.fewest_up = min(self.fewest_up, len(up))

    def publish_names(self) -> None:
        lines = []
        for endpoints in list(self.slices.values()):
            service = f"{endpoints['metadata']['labels']['kubernetes.io/service-name']}.{NAMESPACE}.svc.cluster.local"
            for it in endpoints.get("endpoints") or []:
                if it["conditions"]["ready"]:
                    names = [service, f"{it['hostname']}.{service}"] if "hostname" in it else [service]
                    lines += [f"{it['addresses'][0]} {name}\n" for name in names]
        (self.root / "etc/hosts.new").write_text("".join(lines))
        (self.root / "etc/hosts.new").replace(self.root / "etc/hosts")

    def provision(self, claim: Json) -> None:
        uid = claim["metadata"]["uid"]
        if uid in self.provisioned:
            return
        path = self.work / "volumes" / uid
        (path / "lost+found").mkdir(parents=True, exist_ok=True)
        spec = {
            "accessModes": claim["spec"]["accessModes"],
            "capacity": claim["spec"]["resources"]["requests"],
            "claimRef": {"namespace": NAMESPACE, "name": claim["metadata"]["name"], "uid": uid},
            "hostPath": {"path": str(path)},
        }
        self.api.call("POST", "/api/v1/persistentvolumes", {"metadata": {"name": uid}, "spec": spec})
        self.provisioned.add(uid)

    def sync(self, wanted: Json) -> None:
        name, uid = wanted["metadata"]["name"], wanted["metadata"]["uid"]
        if "nodeName" not in wanted["spec"]:
            return
        labels = wanted["metadata"].get("labels", {})
        pod = self.pods.get(uid) or self.pods.setdefault(uid, self.create(name, wanted["spec"], labels))
        if pod.process and (code := pod.process.poll()) is not None:
            pod.exits.append(code if code >= 0 else 128 - code)
            pod.process, pod.restart_at = None, time.monotonic() + RESTART_DELAY_S
        is_done = bool(pod.exits) and pod.spec["restartPolicy"] == "Never"
        if "deletionTimestamp" in wanted["metadata"]:
            if not pod.process:
                options = {"gracePeriodSeconds": 0, "preconditions": {"uid": uid}}
                self.api.call("DELETE", f"{CORE}/pods/{name}", options)
                return
            if not pod.is_stopping:
                pod.process.terminate()
            pod.is_stopping = True
        elif not (pod.process or is_done or name in self.held) and time.monotonic() >= pod.restart_at:
            self.start(pod)

        is_ready = bool(pod.process) and all(
            pod.probe(it) for it in ["startupProbe", "livenessProbe", "readinessProbe"] if self.is_due(pod, it)
        )
        pod.was_ready |= is_ready and "readinessProbe" in pod.container
        phase = "Running" if not is_done else "Failed" if pod.exits[-1] else "Succeeded"
        if pod.status != (status := {"phase": phase, "is_ready": is_ready}):
            now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
            ready = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}
            update = {"phase": phase, "podIP": pod.ip, "podIPs": [{"ip": pod.ip}], "conditions": [ready]}
            self.api.call("PATCH", f"{CORE}/pods/{name}/status", {"metadata": {"uid": uid}, "status": update})
            pod.status = status

    @staticmethod
    def is_due(pod: Pod, probe: str) -> bool:
        """All probes must pass before a pod is first ready. From then on, only readiness is probed."""
        return probe in pod.container and (probe == "readinessProbe" or not pod.was_ready)

    def create(self, name: str, spec: Json, labels: dict[str, str]) -> Pod:
        number = next(self.numbers)
        pod = Pod(name, spec, labels, f"10.244.0.{number}", self.work / "pods" / str(number))
        pod.directory.mkdir(parents=True)
        (pod.directory / "log").touch()
        outside = (
            f"netns add {pod.ip}\nlink add name pod{number} up master pods type veth peer name eth0 netns {pod.ip}"
        )
        run("ip", "-batch", "-", stdin=outside + "\n")
        inside = f"address add {pod.ip}/24 dev eth0\nlink set eth0 up\nlink set lo up\n"
        run("ip", "-netns", pod.ip, "-batch", "-", stdin=inside)
        return pod

    def start(self, pod: Pod) -> None:
        with open(pod.directory / "log", "a") as log:
            # The init containers run once. After a failure, the next sync tries again.
            for container in [] if pod.exits else pod.spec.get("initContainers", []):
                enter, command = self.command_line(pod, container)
                subprocess.run(enter + command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, check=True)
            pod.enter, command = self.command_line(pod, pod.container)
            pod.process = subprocess.Popen(pod.enter + command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def command_line(self, pod: Pod, container: Json) -> tuple[list[str], list[str]]:
        """Returns the words that enter the container, and its command."""
        env = {"PATH": "/usr/local/bin:/bin"}
        for variable in container.get("env", []):
            if (value := self.resolve(pod, variable, env)) is not None:
                env[variable["name"]] = value
        script = ["set -e"]
        if container["image"].endswith(":released"):
            script.append(shlex.join(["mount", "--bind", str(self.released), str(self.root / "usr/local/bin")]))
        for mount in container.get("volumeMounts", []):
            target = self.root / mount["mountPath"].lstrip("/")
            target.mkdir(parents=True, exist_ok=True)
            script.append(shlex.join(["mount", "--bind", str(self.prepare(pod, mount["name"])), str(target)]))
        user = "--userspec={runAsUser}:{runAsGroup} --groups={fsGroup}".format(**pod.ids).split()
        variables = [f"{name}={value}" for name, value in env.items()]
        chroot = ["env", "-i", *variables, shutil.which("chroot") or "chroot", *user, str(self.root)]
        script.append(f'exec {shlex.join(chroot)} "$@"')
        enter = ["ip", "netns", "exec", pod.ip, "unshare", "--mount", "sh", "-c", "\n".join(script), "sh"]
        return enter, [expand(it, env) for it in container["command"] + container.get("args", [])]

    def resolve(self, pod: Pod, variable: Json, env: dict[str, str]) -> str | None:
        source = variable.get("valueFrom", {})
        if "fieldRef" in source:
            path = source["fieldRef"]["fieldPath"]
            if path.startswith("metadata.labels['"):
                return pod.labels.get(path.split("'")[1], "")
            return {"metadata.name": pod.name}[path]
        if reference := source.get("configMapKeyRef"):
            return self.read("configmaps", reference).get(reference["key"])
        return expand(variable["value"], env)

    def read(self, collection: str, reference: Json) -> dict[str, str]:
        try:
            data: dict[str, str] = self.api.call("GET", f"{CORE}/{collection}/{reference['name']}")["data"]
        except HTTPError as error:
            if error.code == 404 and reference.get("optional"):
                return {}
            raise
        return {key: base64.b64decode(it).decode() for key, it in data.items()} if collection == "secrets" else data

    def prepare(self, pod: Pod, name: str) -> Path:
        volume = next(it for it in pod.spec["volumes"] if it["name"] == name)
        claim = volume.get("persistentVolumeClaim")
        path = self.volume(claim["claimName"]) if claim else pod.directory / name
        path.mkdir(exist_ok=True)
        if claim or "emptyDir" in volume:
            os.chown(path, 0, pod.ids["fsGroup"])
            path.chmod(0o2775)
        for file, text in self.files(volume):
            (path / file).write_text(text)
        return path

    def files(self, volume: Json) -> Iterator[tuple[str, str]]:
        for source in volume.get("projected", {}).get("sources", [volume]):
            for kind, collection in [("configMap", "configmaps"), ("secret", "secrets")]:
                if kind in source and (data := self.read(collection, source[kind])):
                    yield from ((it["path"], data[it["key"]]) for it in source[kind]["items"])


def expand(text: str, env: dict[str, str]) -> str:
    """Replaces $(NAME) and $$, as Kubernetes does. An unknown name stays."""
    return re.sub(r"\$\$|\$\(([^)]*)\)", lambda it: env.get(it[1], it[0]) if it[1] is not None else "$", text)
