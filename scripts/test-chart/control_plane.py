"""A Kubernetes control plane on loopback: etcd, the API server, the controllers and the scheduler.

Run it in network and PID namespaces of its own. The ports are fixed, and only the end of the namespace stops it.
"""

import json
import os
import secrets
import ssl
import subprocess
import urllib.request
from http.client import HTTPResponse
from pathlib import Path

from support import Json, eventually, repeat, run

SERVER = "https://127.0.0.1:6443"
CONTROLLERS = (
    "statefulset,job,cronjob,disruption,endpointslice,garbagecollector,serviceaccount,"
    "persistentvolume-binder,pvc-protection"
)


class ControlPlane:
    def __init__(self, work: Path) -> None:
        self.work, self.token = work, secrets.token_hex()
        key, certificate, kubeconfig = work / "api.key", work / "api.crt", Path(os.environ["KUBECONFIG"])
        request = "req -x509 -newkey rsa:2048 -nodes -subj /CN=api -addext subjectAltName=IP:127.0.0.1"
        run("openssl", *request.split(), "-keyout", key, "-out", certificate)
        self.tls = ssl.create_default_context(cafile=certificate)
        (work / "tokens.csv").write_text(f"{self.token},admin,admin,system:masters\n")
        config = {
            "clusters": [{"name": "test", "cluster": {"server": SERVER, "certificate-authority": str(certificate)}}],
            "users": [{"name": "test", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        kubeconfig.touch(0o600)
        kubeconfig.write_text(json.dumps(config))

        self.start("etcd", f"--data-dir={work}/etcd")
        self.start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.96.0.0/24",
            f"--tls-cert-file={certificate}",
            f"--tls-private-key-file={key}",
            f"--token-auth-file={work}/tokens.csv",
            f"--service-account-issuer={SERVER}",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
            # On by default since 1.35.
            "--feature-gates=PodTopologyLabelsAdmission=true",
            # No controller would remove the taint of a new node.
            "--disable-admission-plugins=TaintNodesByCondition",
        )
        eventually("the API server is ready", lambda: self.open("GET", "/readyz").read())
        common = [f"--kubeconfig={kubeconfig}", "--leader-elect=false", "--secure-port=0"]
        self.start("kube-controller-manager", *common, f"--controllers={CONTROLLERS}")
        # By default, a pod that has missed the event which made it schedulable waits for five minutes.
        self.start("kube-scheduler", *common, "--pod-max-in-unschedulable-pods-duration=1s")

    def start(self, program: str, *flags: str) -> None:
        with open(self.work / f"{program}.log", "w") as log:
            subprocess.Popen([program, *flags], stdout=log, stderr=log, env={"PATH": os.environ["PATH"]})

    def open(self, method: str, path: str, body: Json | str | None = None) -> HTTPResponse:
        """A string is sent as YAML."""
        kind = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
        kind = "application/yaml" if isinstance(body, str) else kind
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind}
        data = None if body is None else (body if isinstance(body, str) else json.dumps(body)).encode()
        opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=self.tls)
        )
        response: HTTPResponse = opener.open(urllib.request.Request(SERVER + path, data, headers, method=method))
        return response

    def call(self, method: str, path: str, body: Json | str | None = None) -> Json:
        with self.open(method, path, body) as response:
            result: Json = json.load(response)
        return result

    def mirror(self, path: str) -> dict[str, Json]:
        """Returns the objects of a collection by name, and keeps them current."""
        objects: dict[str, Json] = {}

        def follow() -> None:
            # The server may end a watch at any time, with or without an error event. A new listing then catches up.
            listing = self.call("GET", path)
            listed = {it["metadata"]["name"]: it for it in listing["items"]}
            objects.update(listed)
            for name in objects.keys() - listed.keys():
                del objects[name]
            version = listing["metadata"]["resourceVersion"]
            with self.open("GET", f"{path}?watch=true&resourceVersion={version}") as lines:
                for event in map(json.loads, lines):
                    if event["type"] == "DELETED":
                        del objects[event["object"]["metadata"]["name"]]
                    elif event["type"] != "ERROR":
                        objects[event["object"]["metadata"]["name"]] = event["object"]

        repeat(follow)
        return objects

    def define(self, group: str, kind: str) -> None:
        """Defines a custom resource that accepts any fields."""
        plural = f"{kind.lower()}s"
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        spec = {
            "group": group,
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
        }
        definition = {"metadata": {"name": f"{plural}.{group}"}, "spec": spec}
        self.call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
        eventually(f"{kind} is served", lambda: self.call("GET", f"/apis/{group}/v1/{plural}"))
