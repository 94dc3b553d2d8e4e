"""Takes a release through its life with Helm, on a real control plane, and checks that no write is lost.

Usage: lifecycle.py BUILT WORK OLD_CHART, in new mount, network and PID namespaces (scripts/test-chart.sh).
"""

import base64
import json
import os
import secrets
import socket
import ssl
import sys
import time
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path
from urllib.error import HTTPError

from control_plane import ControlPlane
from discovery import Client
from kubelet import CORE, NAMESPACE, Kubelet
from support import CHART, TIMEOUT_S, Json, eventually, failure, run

NAME = "flaredb"
# A strong and an eventual one.
NAMESPACES = ["default", "cart"]
SMALL: Json = {
    "anyUser": True,
    "minReadySeconds": 0,
    "shutdownDelaySeconds": 0,
    "config": '[storage]\nmemory = "32MiB"\nreserve = "0"\n[namespaces.cart]\nmode = "eventual"\n',
}
SECURE: Json = {
    "tls": {"certManager": {"enabled": True}},
    "auth": {"rootTokenSecret": "root"},
    "redis": {"sentinel": {"enabled": True, "name": "orders"}, "cluster": {"enabled": True}},
    "spread": {"zones": "required", "nodes": "required"},
    "backup": {"enabled": True, "existingClaim": "backups", "schedule": "0 0 29 2 *"},
    "metrics": {"serviceMonitor": {"enabled": True, "tokenSecret": "monitor"}, "rules": {"enabled": True}},
}
GENERATED = [f"{NAME}-generated-ca", f"{NAME}-generated-root"]
# Chart 0.5.0 runs today's stores here. This makes them as open as those of its own release.
AS_IN_OLD_RELEASE = [{"name": "FLAREDB_AUTH__INSECURE", "value": "true"}]
BATCH = f"/apis/batch/v1/namespaces/{NAMESPACE}"


class Release:
    def __init__(self, built: Path, work: Path, old_chart: Path, released: Path) -> None:
        self.built, self.work, self.old_chart = built, work, old_chart
        self.api = ControlPlane(work)
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.api.call("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE, "labels": labels}})
        for kind in ["Certificate", "Issuer"]:
            self.api.define("cert-manager.io", kind)
        for kind in ["ServiceMonitor", "PrometheusRule"]:
            self.api.define("monitoring.coreos.com", kind)
        self.kubelet = Kubelet(self.api, built, released, work)
        for number, zone in enumerate("aaaabbcc"):
            self.kubelet.add_node(f"{zone}{number}", zone)
        eventually("the controllers run", lambda: self.api.call("GET", f"{CORE}/serviceaccounts/default"))
        # A package, unlike the directory, is what a repository would serve.
        run("helm", "package", CHART, "--destination", work / "chart")
        self.chart = next((work / "chart").iterdir())
        self.values: Json = {}
        self.keys: set[str] = set()
        self.redis = Client(self.kubelet.root / "etc/hosts", work / "certs/ca.crt", token=secrets.token_hex())

    # ---- the steps ----

    def restart_all_stores_of_the_release(self) -> None:
        self.helm("install", chart=self.old_chart, **SMALL, image={"tag": "released"})
        self.check([1, 2, 3])
        self.upgrade_until_the_last_pod_waits()
        run("helm", "rollback", NAME, f"--namespace={NAMESPACE}")
        self.check([1, 2, 3])
        self.upgrade_until_the_last_pod_waits()
        selector = f"app.kubernetes.io/instance={NAME},app.kubernetes.io/component=store"
        manual = (CHART / "../../../docs/operate/kubernetes.md").read_text()
        assert f"kubectl delete pod --selector {selector}" in manual
        self.api.call("DELETE", f"{CORE}/pods?labelSelector={selector}")
        self.check([1, 2, 3])
        assert {it["spec"]["containers"][0]["image"] for it in self.pods()} == {"flaredb:next"}
        self.uninstall()
        self.api.call("DELETE", f"{CORE}/persistentvolumeclaims")
        eventually("the claims are gone", lambda: not self.api.call("GET", f"{CORE}/persistentvolumeclaims")["items"])
        self.keys.clear()

    def upgrade_until_the_last_pod_waits(self) -> None:
        self.helm("upgrade", insecure=True, image={"tag": "next"})
        eventually("the last pod waits", lambda: "restart all stores together" in self.kubelet.pod(f"{NAME}-2").log())
        eventually("the others serve", partial(self.flaredb, 0, "put", "key-0", "key-0"))

    def refuse_to_upgrade_an_unsecured_release(self) -> None:
        self.helm("install", chart=self.old_chart, **SMALL, env=AS_IN_OLD_RELEASE, zone={"podLabel": "absent"})
        self.check([1, 2, 3])
        for flags in [[], ["--reuse-values"], ["--set=metrics.serviceMonitor.enabled=true"]]:
            refusal = self.refusal(*flags)
            assert "set insecure=true" in refusal and "helm uninstall" in refusal, refusal
        # Argo CD renders without the cluster, and then runs the hook.
        secured = "--set=tls.certManager.enabled=true,auth.rootTokenSecret=root"
        hooks = run("helm", "template", NAME, self.chart, f"-n={NAMESPACE}", secured, "-s=templates/drain.yaml")
        self.create_secret("root", {"token": self.redis.token})
        self.api.call("POST", f"{BATCH}/jobs", hooks.split("\n---\n")[-1])
        eventually("the hook fails", lambda: self.api.call("GET", f"{BATCH}/jobs/{NAME}-drain")["status"].get("failed"))
        assert "insecure=true" in self.kubelet.pod(f"{NAME}-drain").log()

    def keep_it_open(self) -> None:
        self.helm("upgrade", "--reuse-values", insecure=True, env=[])
        self.check([1, 2, 3])
        assert self.http_status("/v1/kv/default/key-0") == 200
        assert "set insecure=true" in self.refusal("--set=insecure=false")

    def install_again_with_the_defaults(self) -> None:
        self.uninstall()
        zone = {"podLabel": "absent", "byOrdinal": ["x", "y"], "preferred": ["y", "x"]}
        monitor = {"serviceMonitor": {"enabled": True, "tokenSecret": "monitor"}}
        self.helm("install", **SMALL, zone=zone, metrics=monitor)
        self.check([1, 2, 3])
        eventually("the listed zones apply", lambda: self.zones() == ["x", "y", ""])
        assert json.loads(self.flaredb(0, "cluster", "prefer-zones", "-o", "json"))["zones"] == ["y", "x"]
        ca, token = self.secret(GENERATED[0])["ca.crt"], self.secret(GENERATED[1])["token"]
        assert self.http_status("/v1/kv/default/key-0", ca) == 401
        assert self.http_status("/v1/kv/default/key-0", ca, token) == 200
        files = run(*self.kubelet.pod(f"{NAME}-0").enter, "sh", "-c", "echo /etc/flaredb/*/*")
        assert "store-auto.key" in files and "ca.key" not in files, files
        notes = run("helm", "get", "notes", NAME, f"--namespace={NAMESPACE}")
        assert all(it in notes for it in GENERATED) and "WARNING" not in notes, notes

    def scrape_as_the_service_monitor_says(self) -> None:
        path = f"/apis/monitoring.coreos.com/v1/namespaces/{NAMESPACE}/servicemonitors/{NAME}"
        [endpoint] = self.api.call("GET", path)["spec"]["endpoints"]
        source, name = endpoint["tlsConfig"]["ca"]["secret"], endpoint["tlsConfig"]["serverName"]
        token = self.flaredb(0, "token", "create", "prometheus", "--grant=monitor", "-o", "raw").strip()
        assert self.http_status(endpoint["path"], self.secret(source["name"])[source["key"]], token, name) == 200

    def keep_the_generated_secrets(self) -> None:
        before = [self.secret(it) for it in GENERATED]
        self.helm("upgrade", replicas=4)
        self.check([1, 2, 3, 4])
        run("helm", "rollback", NAME, f"--namespace={NAMESPACE}", f"--timeout={TIMEOUT_S}s")
        self.check([1, 2, 3])
        self.uninstall()
        self.helm("install", **SMALL, tls={"hosts": ["db.example"]})
        self.check([1, 2, 3])
        assert [self.secret(it) for it in GENERATED] == before
        assert self.http_status("/livez", before[0]["ca.crt"], name="db.example") == 200

    def refuse_to_replace_them(self) -> None:
        for value in ["insecure=true", "tls.certManager.enabled=true"]:
            assert "could not talk" in self.refusal(f"--set={value},tls.hosts=null")
        self.api.call("DELETE", f"{CORE}/secrets/{GENERATED[0]}")
        assert f"{GENERATED[0]} is missing" in self.refusal()

    def refuse_to_upgrade_a_release_with_only_tls(self) -> None:
        self.uninstall()
        self.helm("install", chart=self.old_chart, **SMALL, tls=SECURE["tls"])
        # What cert-manager would do.
        spec = self.api.call("GET", f"/apis/cert-manager.io/v1/namespaces/{NAMESPACE}/certificates/{NAME}")["spec"]
        assert spec["uris"] == ["flaredb://store/auto"]
        certs = self.work / "certs"
        run(self.built / "flaredb", "cert", "init", "--dir", certs)
        run(self.built / "flaredb", "cert", "store", "auto", "--dir", certs, "--host", *spec["dnsNames"])
        files = {"ca.crt": "ca.crt", "tls.crt": "store-auto.crt", "tls.key": "store-auto.key"}
        self.create_secret(spec["secretName"], {key: (certs / file).read_text() for key, file in files.items()})
        eventually("the pods are ready", lambda: self.is_rolled_out(3))
        refusal = self.refusal("--reuse-values")
        assert "set insecure=true" in refusal and "set auth.rootTokenSecret" in refusal, refusal
        self.helm("upgrade", "--reuse-values", "--set=insecure=true", "--dry-run=server")
        self.helm("upgrade", "--reuse-values", "--dry-run=server", **SECURE)

    def upgrade_a_secured_release(self) -> None:
        self.helm("upgrade", chart=self.old_chart)
        self.check([1, 2, 3])
        self.helm("upgrade", "--reuse-values")
        self.check([1, 2, 3])
        assert "token" in failure(lambda: self.flaredb(0, "--token=wrong", "scan"))
        assert "cannot be undone" in self.refusal("--set=auth.rootTokenSecret=,insecure=true")

    def follow_the_announced_primary(self) -> None:
        first = eventually("the primary accepts writes", self.write_to_primary)
        anonymous = replace(self.redis, token="")
        assert "NOAUTH" in failure(lambda: anonymous.sentinel_primary(self.service("sentinel"), "orders"))
        assert "NOAUTH" in failure(lambda: anonymous.cluster_primary(self.service("redis-cluster")))
        self.stop(int(first.split(".")[0].split("-")[-1]))
        assert eventually("another primary accepts writes", self.write_to_primary) != first
        self.kubelet.held.clear()
        self.check([1, 2, 3])

    def spread_and_limit_evictions(self) -> None:
        assert {it["spec"]["nodeName"][0] for it in self.pods()} == set("abc")
        on_nodes = [it["spec"]["nodeName"][0] for it in sorted(self.pods(), key=lambda it: it["metadata"]["name"])]
        eventually("each store has its node's zone", lambda: self.zones() == on_nodes)
        self.stop(2)
        eventually("the budget forbids an eviction", lambda: not self.can_evict(0))
        self.kubelet.held.clear()
        eventually("the budget allows an eviction", lambda: self.can_evict(0))

    def lose_a_volume(self) -> None:
        lost = self.lose_volume(1)
        eventually("the new store is up", lambda: self.members().get(5) == 1)
        assert lost in self.members()
        self.flaredb(0, "member", "remove", str(lost), "--accept-missing", "--yes")
        self.check(sorted({1, 2, 3, 5} - {lost}))

    def upgrade_one_store_at_a_time(self) -> None:
        before, self.kubelet.fewest_up = sorted(self.members()), 3
        self.helm("upgrade", image={"tag": "next"}, replaceLost=True, tls={"secretName": f"{NAME}-tls"})
        self.check(before)
        assert {it["spec"]["containers"][0]["image"] for it in self.pods()} == {"flaredb:next"}
        assert self.kubelet.fewest_up == 2

    def refuse_to_restart_while_another_store_is_down(self) -> None:
        before = sorted(self.members())
        self.stop(0)
        self.helm("upgrade", drain={"timeout": "2m"})
        assert "pre-upgrade" in failure(lambda: self.helm("upgrade", image={"tag": "third"}))
        assert f"Cannot restart {NAME}-2" in self.kubelet.pod(f"{NAME}-drain").log()
        assert self.kubelet.fewest_up == 2
        self.helm("upgrade", skipQuorumCheck=True)
        self.kubelet.held.clear()
        self.check(before)
        # A rollout begins with the last pod, and may repair it.
        self.stop(2)
        self.helm("upgrade", skipQuorumCheck=False, image={"tag": "next"})
        self.kubelet.held.clear()
        self.check(before)

    def lose_a_volume_and_replace_the_member(self) -> None:
        before = set(self.members())
        lost = self.lose_volume(0)
        self.check(sorted(before - {lost} | {6}))

    def scale_up_without_restarts(self) -> None:
        before, self.kubelet.fewest_up = sorted(self.members()), 3
        self.helm("upgrade", replicas=5)
        self.check([*before, 7, 8])
        assert self.kubelet.fewest_up == 3

    def refuse_to_scale_down_past_a_stopped_store(self) -> None:
        before = sorted(self.members())
        self.stop(4)
        assert "pre-upgrade" in failure(lambda: self.helm("upgrade", replicas=3))
        assert "--accept-missing" in self.kubelet.pod(f"{NAME}-drain").log()
        assert self.statefulset()["spec"]["replicas"] == 5
        self.kubelet.held.clear()
        self.check(before)

    def scale_down_below_the_first_size(self) -> None:
        staying = sorted(store for store, ordinal in self.members().items() if ordinal < 2)
        # The API server rejects this change of the StatefulSet, after the hook has drained the stores.
        assert "StatefulSet" in failure(lambda: self.helm("upgrade", replicas=2, persistence={"size": "20Gi"}))
        drained = [self.kubelet.pod(f"{NAME}-{ordinal}") for ordinal in [2, 3, 4]]
        eventually("the drained stores stay down", lambda: all(it.exits[-2:] == [1, 1] for it in drained))
        assert all("Finish the scale-down" in it.log() for it in drained)
        assert sorted(self.members()) == staying
        self.helm("upgrade", persistence={"size": "10Gi"})
        self.check(staying)

    def scale_up_on_a_drained_volume_and_roll_back(self) -> None:
        before = sorted(self.members())
        assert (self.kubelet.volume(f"data-{NAME}-2") / "store/DRAINED").exists()
        self.helm("upgrade", replicas=3)
        self.check([*before, 9])
        run("helm", "rollback", NAME, f"--namespace={NAMESPACE}", f"--timeout={TIMEOUT_S}s")
        self.check(before)

    def back_up(self) -> None:
        claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        self.api.call("POST", f"{CORE}/persistentvolumeclaims", {"metadata": {"name": "backups"}, "spec": claim})
        path = f"{CORE}/persistentvolumeclaims/backups"
        eventually("the claim is bound", lambda: self.api.call("GET", path)["status"]["phase"] == "Bound")
        template = self.api.call("GET", f"{BATCH}/cronjobs/{NAME}-backup")["spec"]["jobTemplate"]
        self.api.call("POST", f"{BATCH}/jobs", {"metadata": {"name": "backup"}, "spec": template["spec"]})
        eventually(
            "the backup is done", lambda: self.api.call("GET", f"{BATCH}/jobs/backup")["status"].get("succeeded")
        )
        [file] = self.kubelet.volume("backups").glob("flaredb-???.backup")
        file.replace(self.kubelet.pod(f"{NAME}-0").directory / "tmp/backup")
        self.flaredb(0, "backup", "restore", "/tmp/backup", "-n", "cart", "--as", "restored")
        assert self.scan(0, "restored") == self.keys

    def upgrade_but_do_not_shrink_a_cluster_that_is_down(self) -> None:
        before = sorted(self.members())
        self.stop(0)
        self.stop(1)
        assert "pre-upgrade" in failure(lambda: self.helm("upgrade", replicas=1))
        assert "Cannot scale down" in self.kubelet.pod(f"{NAME}-drain").log()
        self.helm("upgrade", replicas=2)
        self.kubelet.held.clear()
        self.check(before)

    def scale_down_to_one(self) -> None:
        staying = [store for store, ordinal in self.members().items() if ordinal == 0]
        self.helm("upgrade", replicas=1)
        self.check(staying)
        eventually("the last store is the primary", self.write_to_primary)

    # ---- actions and observations ----

    def helm(self, verb: str, *flags: str, chart: Path | None = None, **changes: object) -> None:
        self.values.update(changes)
        common = [f"--namespace={NAMESPACE}", f"--timeout={TIMEOUT_S}s", "--values=-"]
        run("helm", verb, NAME, chart or self.chart, *common, *flags, stdin=json.dumps(self.values))

    def refusal(self, *flags: str) -> str:
        """Returns the error of an upgrade that must fail, and must leave the stores as they are."""
        before = self.statefulset()["metadata"]["generation"]
        error = failure(lambda: self.helm("upgrade", *flags))
        assert self.statefulset()["metadata"]["generation"] == before
        return error

    def uninstall(self) -> None:
        run("helm", "uninstall", NAME, f"--namespace={NAMESPACE}")
        eventually("the pods are gone", lambda: not self.pods())
        self.values = {}

    def http_status(self, path: str, ca: str = "", token: str = "", name: str = "localhost") -> int:
        """Asks the first store from outside its pod, with TLS if there is a CA."""
        connection = socket.create_connection((self.kubelet.pod(f"{NAME}-0").ip, 50061), timeout=60)
        if ca:
            connection = ssl.create_default_context(cadata=ca).wrap_socket(connection, server_hostname=name)
        with connection, connection.makefile("rb") as response:
            login = f"Authorization: Bearer {token}\r\n" if token else ""
            connection.sendall(f"GET {path} HTTP/1.1\r\nHost: {name}\r\n{login}\r\n".encode())
            return int(response.readline().split()[1])

    def secret(self, name: str) -> dict[str, str]:
        return self.kubelet.read("secrets", {"name": name})

    def flaredb(self, ordinal: int, *arguments: str, stdin: str = "") -> str:
        """As `kubectl exec POD -- flaredb`, but connected to that pod's store only."""
        store = f"--endpoints={NAME}-{ordinal}.{NAME}-stores.{NAMESPACE}.svc.cluster.local:50051"
        pod = self.kubelet.pod(f"{NAME}-{ordinal}")
        return run(*pod.enter, "flaredb", store, "--timeout=60s", *arguments, stdin=stdin)

    def service(self, port_name: str) -> tuple[str, int]:
        """Returns the address of a port of the client service."""
        ports = self.api.call("GET", f"{CORE}/services/{NAME}")["spec"]["ports"]
        [port] = [it for it in ports if it["name"] == port_name]
        targets = {it["name"]: it["containerPort"] for it in self.kubelet.pod(f"{NAME}-0").container["ports"]}
        assert targets[port["targetPort"]] == port["port"]
        return f"{NAME}.{NAMESPACE}.svc.cluster.local", port["port"]

    def write_to_primary(self) -> str | None:
        """Writes to the addresses that the Sentinel and Cluster ports announce. Returns their host if they agree."""
        by_sentinel = self.redis.sentinel_primary(self.service("sentinel"), "orders")
        by_cluster = self.redis.cluster_primary(self.service("redis-cluster"))
        assert (by_sentinel[1], by_cluster[1]) == (6379, 7379)
        for address in [by_sentinel, by_cluster]:
            # `check` expects the same keys in both namespaces, so this adds none.
            assert self.redis.call(address, "SET key-0 key-0") == ["OK"]
        return by_sentinel[0] if by_sentinel[0] == by_cluster[0] else None

    def create_secret(self, name: str, data: dict[str, str]) -> None:
        encoded = {key: base64.b64encode(value.encode()).decode() for key, value in data.items()}
        self.api.call("POST", f"{CORE}/secrets", {"metadata": {"name": name}, "data": encoded})

    def stop(self, ordinal: int) -> None:
        pod = self.kubelet.pod(f"{NAME}-{ordinal}")
        self.kubelet.held.add(pod.name)
        assert pod.process
        pod.process.kill()
        eventually(f"{pod.name} is not ready", lambda: not pod.status["is_ready"])

    def lose_volume(self, ordinal: int) -> int:
        """Returns the id of the store that had it."""
        [store] = [store for store, at in self.members().items() if at == ordinal]
        old = self.kubelet.pod(f"{NAME}-{ordinal}")
        self.api.call("DELETE", f"{CORE}/persistentvolumeclaims/data-{old.name}")
        self.api.call("DELETE", f"{CORE}/pods/{old.name}")
        eventually("the pod is replaced", lambda: (it := self.kubelet.pod(old.name)) is not old and it.was_ready)
        return store

    def can_evict(self, ordinal: int) -> bool:
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": f"{NAME}-{ordinal}"}}
        try:
            self.api.call("POST", f"{CORE}/pods/{NAME}-{ordinal}/eviction?dryRun=All", eviction)
        except HTTPError as error:
            if error.code != 429:
                raise
            return False
        return True

    def statefulset(self) -> Json:
        return self.api.call("GET", f"/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/{NAME}")

    def pods(self) -> list[Json]:
        pods: list[Json] = self.api.call("GET", f"{CORE}/pods?labelSelector=app.kubernetes.io/component=store")["items"]
        return pods

    def members(self) -> dict[int, int]:
        """Returns the ordinal of each member, by store id."""
        members = json.loads(self.flaredb(0, "member", "list", "-o", "json"))
        return {it["store_id"]: int(it["address"].split(".")[0].split("-")[-1]) for it in members}

    def zones(self) -> list[str]:
        """Returns the zones of the members, in the order of their ordinals."""
        members = json.loads(self.flaredb(0, "member", "list", "-o", "json"))
        return [it["zone"] for it in sorted(members, key=lambda it: it["address"])]

    def scan(self, ordinal: int, namespace: str) -> set[str]:
        lines = self.flaredb(ordinal, "scan", "--stale", "-n", namespace, "-o", "raw").splitlines()
        return {key for key, value in (line.split("\t") for line in lines) if value == key}

    def is_rolled_out(self, size: int) -> bool:
        statefulset = self.statefulset()
        status = statefulset["status"]
        counts = {status.get(it) for it in ["replicas", "readyReplicas", "updatedReplicas"]}
        return counts == {size} and status["observedGeneration"] == statefulset["metadata"]["generation"]

    def check(self, stores: list[int]) -> None:
        """Checks the members, writes through each store, and finds all writes so far on every store."""
        ordinals = range(len(stores))
        eventually(f"{len(stores)} pods are ready", lambda: self.is_rolled_out(len(stores)))
        eventually(f"the members are {stores}", lambda: sorted(self.members()) == stores)
        for ordinal in ordinals:
            key = f"key-{len(self.keys)}"
            for namespace in NAMESPACES:
                eventually("a write succeeds", partial(self.flaredb, ordinal, "put", key, key, "-n", namespace))
            self.keys.add(key)
        for ordinal, namespace in product(ordinals, NAMESPACES):
            eventually(f"pod {ordinal} has all of {namespace}", partial(self.has_all_keys, ordinal, namespace))

    def has_all_keys(self, ordinal: int, namespace: str) -> bool:
        return self.scan(ordinal, namespace) == self.keys


def main() -> None:
    built, work, old_chart, released = map(Path, sys.argv[1:])
    os.umask(0o022)
    # /run holds the names of the pods' network namespaces.
    for directory in [work, Path("/run")]:
        run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", directory)
    run("ip", "link", "set", "lo", "up")
    release = None
    try:
        release = Release(built, work, old_chart, released)
        for step in [
            *([release.restart_all_stores_of_the_release] if (released / "rdb-server").exists() else []),
            release.refuse_to_upgrade_an_unsecured_release,
            release.keep_it_open,
            release.install_again_with_the_defaults,
            release.scrape_as_the_service_monitor_says,
            release.keep_the_generated_secrets,
            release.refuse_to_replace_them,
            release.refuse_to_upgrade_a_release_with_only_tls,
            release.upgrade_a_secured_release,
            release.follow_the_announced_primary,
            release.spread_and_limit_evictions,
            release.lose_a_volume,
            release.upgrade_one_store_at_a_time,
            release.refuse_to_restart_while_another_store_is_down,
            release.lose_a_volume_and_replace_the_member,
            release.scale_up_without_restarts,
            release.refuse_to_scale_down_past_a_stopped_store,
            release.scale_down_below_the_first_size,
            release.scale_up_on_a_drained_volume_and_roll_back,
            release.back_up,
            release.upgrade_but_do_not_shrink_a_cluster_that_is_down,
            release.scale_down_to_one,
        ]:
            start = time.monotonic()
            step()
            print(f"test-chart: ok: {step.__name__.replace('_', ' ')} ({time.monotonic() - start:.0f} s)", flush=True)
    except BaseException:
        for log in [*work.glob("*.log"), *sorted(work.glob("pods/*/log"), key=os.path.getmtime)[-6:]]:
            print(f"==> {log.relative_to(work)}", *log.read_text().splitlines()[-10:], sep="\n", flush=True)
        for pod in release.api.call("GET", f"{CORE}/pods")["items"] if release else []:
            print(f"==> pod {pod['metadata']['name']}", pod["spec"].get("nodeName"), pod["status"], flush=True)
        raise


if __name__ == "__main__":
    main()
