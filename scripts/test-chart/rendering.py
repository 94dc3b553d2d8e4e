"""Tests what Helm renders, without a cluster."""

import json
import re
import shutil
import tempfile
import unittest
from pathlib import Path

from support import CHART, REPOSITORY, CommandError, run

RULES = "metrics.serviceMonitor.enabled=true,metrics.rules.enabled=true"
EVERYTHING = (
    f"{RULES},metrics.serviceMonitor.tokenSecret=monitor,tls.certManager.enabled=true,auth.rootTokenSecret=root,"
    "backup.enabled=true,backup.s3=s3://bucket/prefix/,backup.envSecret=aws,ipv6=true,image.pullSecrets={registry},"
    "archive.enabled=true,archive.existingClaim=archive,"
    "redis.sentinel.enabled=true,redis.sentinel.anonymous=true,redis.cluster.enabled=true,zone.preferred={b,a}"
)


def render(values: str, template: str = "", release: str = "db", chart: Path = CHART) -> str:
    """Helm cannot generate secrets here, so a release without a root token is insecure by default."""
    values = values if "rootTokenSecret" in values else f"insecure=true,{values}"
    only = [f"--show-only=templates/{template}.yaml"] if template else []
    return run("helm", "template", release, chart, "--namespace=up", f"--set={values}", *only)


def alerts(rules: str) -> list[str]:
    return re.findall(r"alert: (\w+)", rules)


class Rendering(unittest.TestCase):
    def test_lint(self) -> None:
        for values in ["replicas=1", EVERYTHING]:
            run("helm", "lint", "--strict", CHART, f"--set={values}")

    def test_versions_are_those_of_the_workspace(self) -> None:
        version = re.findall(r'(?m)^version = "(.*)"', (REPOSITORY / "Cargo.toml").read_text())[0]
        self.assertEqual(re.findall(r"(?m)^(?:appV|v)ersion: (.*)", (CHART / "Chart.yaml").read_text()), [version] * 2)

    def test_bad_values_are_rejected(self) -> None:
        for values, message in [
            ("replicas=0", "replicas"),
            ("replica=5", "replica"),
            ("persistence.size=10GB", "size"),
            ("spread.zones=always", "zones"),
            ("zone.byOrdinal={a b}", "byOrdinal"),
            ("zone.preferred={a,a}", "preferred"),
            ("redis.sentinel.name=a b", "name"),
            ("redis.enabled=false,redis.sentinel.enabled=true", "set redis.enabled"),
            ("auth.rootTokenSecret=root,tls.secretName=tls,insecure=true", "or insecure, not both"),
            ("tls.secretName=tls,tls.hosts={db.example}", "only to the certificates of the generated CA"),
            ("tls.hosts={--ttl}", "hosts"),
            (f"{RULES},metrics.serviceMonitor.tokenSecret=monitor", "needs TLS"),
            ("tls.secretName=tls,tls.certManager.enabled=true", "not both"),
            ("backup.enabled=true", "one destination"),
            ("archive.enabled=true", "archive needs one destination"),
            ("archive.every=often", "every"),
            ("backup.encryptTo={AGE-SECRET-KEY-1Q}", "encryptTo"),
            ("backup.enabled=true,backup.s3=s3://bucket,backup.existingClaim=claim", "one destination"),
            (f"{RULES},tls.secretName=tls,auth.rootTokenSecret=root", "monitor grant"),
            (f"{RULES},metrics.rules.disabled={{Typo}}", "names no alert: Typo"),
        ]:
            with self.subTest(values), self.assertRaisesRegex(CommandError, message):
                render(values)

    def test_secrets_are_not_generated_without_a_cluster(self) -> None:
        # `helm upgrade --reuse-values` from chart 0.5.0 leaves the key out.
        for values in ["insecure=null", "insecure=false,tls.secretName=tls", "auth.rootTokenSecret=root"]:
            with self.subTest(values), self.assertRaisesRegex(CommandError, "no access to the cluster.*insecure=true"):
                render(values)
        self.assertEqual(render(EVERYTHING), render(EVERYTHING))

    def test_only_an_insecure_release_is_open(self) -> None:
        self.assertNotIn("INSECURE", render(EVERYTHING))
        self.assertNotRegex(render("insecure=true"), "kind: Secret|--tls-|--root-token")
        self.assertRegex(render("insecure=true,tls.secretName=tls"), "(?s)--tls-cert.*FLAREDB_AUTH__INSECURE")

    def test_any_user_removes_the_ids_from_every_pod(self) -> None:
        self.assertEqual(render(EVERYTHING).count("runAsUser: 10001"), 5)
        self.assertNotIn(": 10001", render(f"{EVERYTHING},anyUser=true"))

    def test_discovery_is_optional(self) -> None:
        self.assertIn("--sentinel-anonymous=true", render(EVERYTHING))
        # `helm upgrade --reuse-values` from chart 0.3.0 leaves these keys out.
        for values in ["replicas=3", "redis.sentinel=null,redis.cluster=null"]:
            self.assertNotRegex(render(values), "sentinel|resp-cluster|redis-cluster")
        self.assertNotIn("--sentinel-name", render("redis.sentinel.enabled=true,redis.sentinel.name=null"))

    def test_preferred_zones_are_optional(self) -> None:
        self.assertIn('value: "b,a"', render(EVERYTHING, "zones"))
        for values in ["replicas=3", "zone.preferred=null"]:
            self.assertNotIn("prefer-zones", render(values))

    def test_encryption_is_optional(self) -> None:
        self.assertIn('value: "age1q,age1p"', render(EVERYTHING + ",backup.encryptTo={age1q,age1p}", "backup"))
        self.assertNotIn("name: BACKUP_ENCRYPT_TO", render(EVERYTHING + ",backup.encryptTo=null", "backup"))

    def test_an_archive_has_one_follower(self) -> None:
        values = "archive.enabled=true,archive.s3=s3://bucket/prod/,archive.keep=30d,archive.encryptTo={age1q}"
        follower = render(values, "archive")
        for part in ["replicas: 1", "type: Recreate", '"s3://bucket/prod"', '"1s"', '"30d"', '"age1q"']:
            self.assertIn(part, follower)
        self.assertRegex(render(EVERYTHING, "archive"), r'(?s)"/backups/archive".*root.token.*claimName: "archive"')
        for values in ["replicas=3", "archive=null"]:
            self.assertNotIn("kind: Deployment", render(values))

    def test_the_longest_release_name_fits_a_cron_job(self) -> None:
        name = re.findall(r"(?m)^  name: (.*)", render(EVERYTHING, "backup", release="x" * 53))[0]
        self.assertLessEqual(len(name), 52)

    def test_a_given_issuer_replaces_the_ca_of_the_release(self) -> None:
        own = render("tls.certManager.enabled=true", "certificate")
        given = render("tls.certManager.enabled=true,tls.certManager.issuerRef.name=vault", "certificate")
        self.assertIn("isCA: true", own)
        self.assertNotIn("isCA", given)
        self.assertIn("name: vault", given)

    def test_a_package_has_every_alert(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            run("helm", "package", CHART, "--destination", directory)
            rules = render(RULES, "rules", chart=next(Path(directory).iterdir()))
        self.assertEqual(alerts(rules), alerts((REPOSITORY / "deploy/prometheus/flaredb.rules.yml").read_text()))
        fewer = render(f"{RULES},metrics.rules.disabled={{FlareDBBackupMissing}}", "rules")
        self.assertEqual(set(alerts(rules)) - set(alerts(fewer)), {"FlareDBBackupMissing"})

    @unittest.skipUnless(shutil.which("promtool"), "needs promtool")
    def test_alerts_fire_for_the_job_of_the_release_only(self) -> None:
        job = re.findall(r"targetLabel: job, replacement: (.*)}", render(RULES, "service-monitor"))[0]
        groups = render(RULES, "rules").split("\nspec:\n")[1]
        self.assertEqual(re.findall(r'flaredb_\w+\b(?!\{job=")', groups), [])
        down = [{"series": f'up{{job="{it}",instance="db-0"}}', "values": "0x5"} for it in [job, "flaredb-other"]]
        firing = {
            "expr": "count by (job, alertname) (ALERTS)",
            "eval_time": "3m",
            "exp_samples": [{"labels": f'{{job="{job}",alertname="FlareDBStoreDown"}}', "value": 1}],
        }
        with tempfile.TemporaryDirectory() as directory:
            Path(directory, "rules.yml").write_text(groups)
            test = {"interval": "1m", "input_series": down, "promql_expr_test": [firing]}
            Path(directory, "tests.yml").write_text(json.dumps({"rule_files": ["rules.yml"], "tests": [test]}))
            run("promtool", "test", "rules", Path(directory, "tests.yml"))


if __name__ == "__main__":
    unittest.main()
