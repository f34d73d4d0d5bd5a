"""Tests the Helm chart without a cluster: what it refuses, what it renders, and what must stay as it was released.

Usage: HELM=PATH python3 tests/kubernetes/chart.py
"""

import json
import os
import shutil
import subprocess
import tempfile
import tomllib
import unittest
from pathlib import Path
from typing import Any

import yaml

HERE = Path(__file__).resolve().parent
DEPLOY = HERE.parent.parent / "deploy"
CHART = DEPLOY / "helm/ublkstor"
Objects = dict[str, Any]

DRIVER_ONLY = {"metad": {"enabled": False}, "storaged": {"enabled": False}, "externalMetad": ["metad.example:7700"]}
# The smallest values for a whole cluster.
CLUSTER = {
    "metad": {"storage": {"nodes": ["a", "b", "c"]}},
    "storaged": {"nodes": {"a": {"stores": [{"device": "/dev/sdb"}]}}},
}
EVERYTHING = yaml.safe_load((HERE / "chart-values.yaml").read_text())
API = {"enabled": True, "tokenSecret": "api", "identitySecret": "api"}
TWO_REACTORS = {"reactors": 2, "stores": [{"device": "/dev/sdb"}, {"device": "/dev/sdc"}]}

# Each row has a key, a wrong value for it in CLUSTER, and a part of the error message.
WRONG_VALUES: list[tuple[str, Any, str]] = [
    ("metda", {}, "metda"),
    ("image.repository", "ublkstor:0.3", "move that to image.tag"),
    ("image.repository", "localhost:5000/ublkstor@sha256:00", "move that to image.tag"),
    ("kubeletDir", "var/lib/kubelet", "kubeletDir is var/lib/kubelet; use an absolute path"),
    ("kubeletDir", "/var/lib/kubelet/", "does not end with a slash"),
    ("storaged.dataDir", "/", "storaged.dataDir is /;"),
    ("externalMetad", ["metad.example"], "externalMetad"),
    ("externalMetad", ["metad.example:7700"], "set metad.enabled to false"),
    ("metad.enabled", False, "externalMetad is empty"),
    ("metad.replicas", 2, "replicas"),
    ("metad.replicas", 5, "one node for each member"),
    ("metad.updateStrategy", "Recreate", "updateStrategy"),
    ("metad.clusterName", 'a"b', "clusterName"),
    ("metad.storage.nodes", [], "exactly one of"),
    ("metad.storage.nodes", ["a", "a", "c"], "a node twice"),
    ("metad.extraConfig", 'listen = "[::]:7700"', "metad.extraConfig is not valid TOML, or repeats a key"),
    ("storaged.extraConfig", "scrub_days: 14", "storaged.extraConfig is not valid TOML"),
    ("clientd.extraConfig", "metad = []", "clientd.extraConfig is not valid TOML"),
    ("metad.storage.className", "local", "exactly one of"),
    ("metad.storage", {"nodes": [], "className": "ublkstor"}, "whose volumes need metad"),
    ("metad.restore.enabled", True, "set backups.metadataBucket"),
    ("metad.recover.enabled", True, "set metad.recover.pod"),
    ("metad.recover", {"enabled": True, "pod": "metad-3"}, "counted from 0"),
    ("metad.reset.enabled", True, "set metad.reset.pods"),
    ("metad.rebuild", {"enabled": True, "lostNodes": ["a"]}, "a node that is not lost"),
    ("metad.rebuild", {"enabled": True, "excludeStores": {"x": []}}, "the node x, which is not in storaged.nodes"),
    ("drainGuard.tolerations", [{"operator": "Exists"}], "return to a drained node"),
    ("storaged.nodes.a.advertise", "192.0.2.0/24", "advertise"),
    ("storaged.nodes.a.advertise", "127.0.0.1", "that the others can reach"),
    ("storaged.nodes.a.stores", [{"device": "/dev/sdb", "checksumCache": "1MB"}], "at least 1MiB"),
    ("storaged.nodes", None, "nodes"),
    ("storaged.nodes.a.stores", [], "stores"),
    ("storaged.nodes.a.stores", [{"device": "sdb"}], "device"),
    ("storaged.nodes.a.stores", [{"device": "/dev/sd*"}], "device"),
    ("storaged.nodes.a.stores", [{"device": "/dev/sdb", "wipe": "false"}], "wipe"),
    ("storaged.nodes.a.stores", [{"device": "/dev/sdb", "size": "1GiB"}], "size"),
    ("storaged.nodes.a.stores", [{"device": "/dev/sdb"}, {"device": "/dev/sdb", "wipe": True}], "twice"),
    ("storaged.nodes.a.stores", [{"file": "a.img"}], "size"),
    ("storaged.nodes.a.stores", [{"file": "identity.toml", "size": "1GiB"}], "file"),
    ("storaged.nodes.a.stores", [{"file": "../a.img", "size": "1GiB"}], "file"),
    ("storaged.nodes.a.stores", [{"file": "a.img", "size": "31MiB"}], "at least 32MiB"),
    ("storaged.nodes.a.stores", [{"file": "a.img", "size": "33MB"}], "at least 32MiB"),
    ("storaged.nodes.a.stores", [{"file": "a.img", "size": "20"}], "at least 32MiB"),
    ("storaged.nodes.a.stores", [{"device": "/dev/x-part1"}, {"device": "/dev/x"}], "and its partition /dev/x-part1"),
    ("storaged.nodes.a.reactors", 2, "use at most 1"),
    ("storaged", {"port": 9701, "nodes": {"a": TWO_REACTORS}}, "the same port"),
    ("storaged", {"port": 65535, "nodes": {"a": TWO_REACTORS}}, "lower storaged.port"),
    ("storaged.nodes.a.wipe", True, "wipe"),
    ("storaged.wipe", True, "wipe"),
    ("storaged.metricsPort", 9703, "the same port"),
    ("clientd.updateStrategy", "Recreate", "updateStrategy"),
    ("clientd.udevRules", "false", "udevRules"),
    ("csi.sidecars.attacher.image", "csi-attacher", "image"),
    ("storageClasses.ublkstor.parameters.replicas", "6", "replicas"),
    ("storageClasses.ublkstor.parameters.replica", "2", "replica"),
    ("storageClasses", {"a": {"default": True}, "b": {"default": True}}, "at most one"),
    ("storageClasses.ublkstor.parameters.encrypted", "true", "set its keySecret"),
    ("storageClasses.ublkstor-encrypted.parameters.encrypted", "false", "remove one of them"),
    ("storageClasses.ublkstor-single.parameters.minInSync", "2", "lower its minInSync"),
    ("storageClasses.ublkstor.parameters.s3Replica", "site", "set backups.secretName"),
    ("storageClasses.ublkstor.parameters.s3Replica", "site.toml", "without .toml"),
    ("storageClasses.ublkstor.parameters.local", "true", "set its replicas to 1"),
    ("storageClasses.ublkstor-single.parameters.local", "true", "set csi.localVolumes"),
    ("storageClasses.ublkstor.parameters.iopsMax", "99", "iopsMax"),
    ("volumeAttributesClasses.slow.parameters.bytesPerSecondMax", "8MB", "at least 8MiB"),
    ("storaged.nodes.a.stores", [{"device": "/dev/sdb", "pool": "hard disks"}], "pool"),
    ("backups.metadataBucket", "site", "set backups.secretName"),
    ("backups", {"secretName": "s", "metadataBucket": "site.toml"}, "without .toml"),
    ("backups.schedules.a", {"bucket": "site.toml", "every": "1h"}, "without .toml"),
    ("backups.schedules.a", {"snapshots": True, "at": "02:00", "timeZone": "Berlin", "keep": {"last": 1}}, "timeZone"),
    ("backups.schedules.a", {"bucket": "site", "every": "1h"}, "set backups.secretName"),
    ("backups.schedules.a", {"snapshots": True, "every": "1h"}, "keep"),
    ("backups.schedules.a", {"snapshots": True, "at": "24:00", "keep": {"last": 1}}, "at"),
    ("backups.schedules.a", {"snapshots": True, "every": "1h", "at": "02:00", "keep": {"last": 1}}, "schedules"),
    ("security.enabled", "yes", "enabled"),
    ("security", {"enabled": False, "existingSecret": "key"}, "security.existingSecret has no effect"),
    ("security.existingSecret", "ubs-csi-identity", "a Secret of its own"),
    ("networkPolicy.enabled", True, "nodeCIDRs"),
    ("changedBlocks.enabled", True, "caCert"),
    ("api.enabled", True, "set api.tokenSecret"),
    ("api", {**API, "identitySecret": ""}, "set api.identitySecret"),
    ("api", {**API, "identitySecret": "ubs-csi-identity"}, "api.identitySecret is ubs-csi-identity"),
    ("api", {**API, "tokenSecret": "ublkstor-cluster-key"}, "give the API a Secret of its own"),
    ("api", {**API, "hostNames": ["storage.example"]}, "set api.tlsSecret"),
    ("api.hostNames", ["storage.example:443"], "hostNames"),
    ("api.hostNames", ["https://storage.example"], "hostNames"),
    ("api.hostNames", ["a,b"], "hostNames"),
    ("api.token", "secret", "token"),
]

# Kubernetes refuses a change of these fields, so they must stay as they were in the manifests of release 0.2.
RELEASED: Objects = yaml.safe_load((HERE / "released-objects.yaml").read_text())


def with_value(values: Objects, key: str, value: Any) -> Objects:
    first, _, rest = key.partition(".")
    return {**values, first: with_value(values.get(first, {}), rest, value) if rest else value}


def helm_template(values: Objects, chart: Path = CHART) -> subprocess.CompletedProcess[str]:
    command = [os.environ["HELM"], "template", "test", str(chart)]
    command += ["--namespace=storage", "--kube-version=1.34.0", "--values=-"]
    return subprocess.run(command, input=json.dumps(values), capture_output=True, text=True, check=False)


def parse(text: str) -> Objects:
    return {f"{one['kind']}/{one['metadata']['name']}": one for one in yaml.safe_load_all(text) if one}


def render(values: Objects, chart: Path = CHART) -> Objects:
    result = helm_template(values, chart)
    assert result.returncode == 0, result.stderr
    return parse(result.stdout)


def pod(objects: Objects, name: str) -> Objects:
    spec: Objects = objects[name]["spec"]["template"]["spec"]
    return spec


def config(objects: Objects, daemon: str) -> Objects:
    return tomllib.loads(objects[f"ConfigMap/{daemon}"]["data"][f"{daemon}.toml"])


def variables(container: Objects) -> dict[str, str]:
    return {variable["name"]: variable.get("value") for variable in container["env"]}


def pods_with_secret(objects: Objects, secret: str) -> set[str]:
    names = [name for name, one in objects.items() if "template" in one.get("spec", {})]
    volumes = [(name, volume) for name in names for volume in pod(objects, name).get("volumes", [])]
    return {name for name, volume in volumes if volume.get("secret", {}).get("secretName") == secret}


class ChartTest(unittest.TestCase):
    everything: Objects

    @classmethod
    def setUpClass(cls) -> None:
        cls.everything = render(EVERYTHING)

    def test_wrong_values_are_refused(self) -> None:
        render(CLUSTER)
        for key, value, message in WRONG_VALUES:
            with self.subTest(key=key, value=value):
                result = helm_template(with_value(CLUSTER, key, value))
                self.assertNotEqual(result.returncode, 0)
                self.assertIn(message, result.stderr)

    def test_values_near_the_limits_are_accepted(self) -> None:
        for size in ["32MiB", "32M", "34 MB", "0.5Gi", "33554432", "2PiB"]:
            render(with_value(CLUSTER, "storaged.nodes.a.stores", [{"file": "a.img", "size": size}]))
        render(with_value(CLUSTER, "storaged", {"port": 9700, "nodes": {"a": TWO_REACTORS}}))
        render(with_value(DRIVER_ONLY, "storageClasses.ublkstor.parameters.s3Replica", "site"))
        volume = render(with_value(CLUSTER, "metad.storage.size", "2GiB"))["PersistentVolume/storage-metad-0"]
        self.assertEqual(volume["spec"]["capacity"], {"storage": "2Gi"})

    def test_a_snapshot_class_needs_the_snapshotter(self) -> None:
        without = with_value(CLUSTER, "csi.sidecars.snapshotter.enabled", False)
        render(without)
        for key in ["snapshotClass.enabled", "groupSnapshotClass.enabled"]:
            self.assertIn(f"{key} needs the snapshotter", helm_template(with_value(without, key, True)).stderr)

    def test_every_pod_with_bucket_files_has_the_token_for_a_web_identity(self) -> None:
        names = [name for name, one in self.everything.items() if "template" in one.get("spec", {})]
        pods = [pod(self.everything, name) for name in names]
        paths = [{mount["mountPath"] for mount in one["containers"][0].get("volumeMounts", [])} for one in pods]
        tokens = ["/var/run/secrets/tokens" in own for own in paths if "/etc/ublkstor/buckets" in own]
        self.assertEqual(tokens, [True] * 6)
        self.assertNotIn("bucket-token", json.dumps(render(CLUSTER)))

    def test_a_new_cluster_is_secure_and_the_chart_contains_no_key(self) -> None:
        objects = render(CLUSTER)
        self.assertNotIn("allow_plaintext_network", config(objects, "metad"))
        self.assertEqual(objects, render(CLUSTER))
        self.assertEqual(objects, render(with_value(CLUSTER, "security", None)))
        secret = objects["Secret/ublkstor-cluster-key"]
        self.assertEqual(secret.keys(), {"apiVersion", "kind", "metadata", "type"})
        self.assertEqual(secret["metadata"]["annotations"]["helm.sh/resource-policy"], "keep")

    def test_security_can_be_disabled(self) -> None:
        objects = render({**EVERYTHING, "security": {"enabled": False}, "api": {"enabled": False}})
        self.assertTrue(config(objects, "metad")["allow_plaintext_network"])
        for word in ["issuer", "identity", "UBS_IDENTITY", "cluster-key", "certificatesigningrequests"]:
            self.assertNotIn(word, json.dumps(objects))
        values = with_value(with_value(CLUSTER, "security.enabled", False), "metad.restore.newKey", True)
        self.assertIn("set security.enabled to true", helm_template(values).stderr)

    def test_the_cluster_key_reaches_only_the_nodes_of_metad(self) -> None:
        names = pods_with_secret(self.everything, "ublkstor-cluster-key")
        self.assertEqual([name.startswith("Job/ubs-schedule-") for name in names], [True, True])
        for name in names:
            affinity = pod(self.everything, name)["affinity"]["podAffinity"]
            (term,) = affinity["requiredDuringSchedulingIgnoredDuringExecution"]
            self.assertEqual(term["labelSelector"], {"matchLabels": {"app": "metad"}})
        roles = {name: one for name, one in self.everything.items() if "rules" in one}
        readers = [name for name, one in roles.items() if any("secrets" in rule["resources"] for rule in one["rules"])]
        self.assertEqual(readers, ["Role/ubs-issuer"])
        self.assertEqual([one["name"] for one in self.everything["RoleBinding/ubs-issuer"]["subjects"]], ["metad"])

    def test_an_existing_secret_is_only_read(self) -> None:
        objects = render(with_value(EVERYTHING, "security.existingSecret", "own"))
        self.assertNotIn("ublkstor-cluster-key", json.dumps(objects))
        self.assertNotIn("Secret/own", objects)
        rules = objects["Role/ubs-issuer"]["rules"]
        self.assertEqual([rule["verbs"] for rule in rules if "own" in rule["resourceNames"]], [["get"]])

    def test_the_pods_for_an_external_cluster_use_the_secrets_of_the_operator(self) -> None:
        self.assertNotIn("identity", json.dumps(render(DRIVER_ONLY)))
        values = with_value(DRIVER_ONLY, "security.enabled", True)
        objects = render(values)
        self.assertNotIn("ubs-enroll", json.dumps(objects))
        self.assertEqual([name for name in objects if name.startswith("Secret/")], [])
        for secret, user in [
            ("ubs-csi-identity", "Deployment/ubs-csi-controller"),
            ("ubs-backup-identity", "Deployment/ubs-backups"),
            ("ubs-clientd-token", "DaemonSet/clientd"),
        ]:
            self.assertEqual(pods_with_secret(objects, secret), {user})
        values = with_value(values, "backups.schedules.a", {"snapshots": True, "every": "1h", "keep": {"last": 1}})
        self.assertIn("run `ubsctl schedule create` there", helm_template(values).stderr)

    def test_the_api_is_disabled_by_default(self) -> None:
        for values in [CLUSTER, with_value(CLUSTER, "api", None), with_value(EVERYTHING, "api.enabled", False)]:
            self.assertNotIn("ubs-api", json.dumps(render(values)))

    def test_without_tls_the_api_listens_only_on_loopback(self) -> None:
        objects = render(with_value(CLUSTER, "api", API))
        (container,) = pod(objects, "Deployment/ubs-api")["containers"]
        self.assertEqual(variables(container)["UBS_API_LISTEN"], "127.0.0.1:7780")
        self.assertNotIn("Service/ubs-api", objects)
        self.assertNotIn("UBS_API_TLS", json.dumps(container))
        # kubelet cannot reach loopback in a pod.
        self.assertFalse({"ports", "startupProbe", "livenessProbe", "readinessProbe"} & container.keys())

    def test_with_tls_the_api_has_a_service_and_accepts_its_names(self) -> None:
        (container,) = pod(self.everything, "Deployment/ubs-api")["containers"]
        (port,) = self.everything["Service/ubs-api"]["spec"]["ports"]
        self.assertEqual(container["ports"], [{"name": port["targetPort"], "containerPort": 7780}])
        self.assertEqual(container["readinessProbe"]["httpGet"]["scheme"], "HTTPS")
        self.assertEqual(variables(container)["UBS_API_LISTEN"], "0.0.0.0:7780")
        own = ["ubs-api", "ubs-api.storage", "ubs-api.storage.svc", "ubs-api.storage.svc.cluster.local"]
        names = variables(container)["UBS_API_HOST_NAMES"].split(",")
        self.assertEqual(names, [*own, "storage.example", "2001:db8::1"])

    def test_the_files_of_the_api_are_private_and_where_its_variables_say(self) -> None:
        spec = pod(self.everything, "Deployment/ubs-api")
        (container,) = spec["containers"]
        self.assertIn("fsGroup", spec["securityContext"])
        secrets = {volume["name"]: volume["secret"] for volume in spec["volumes"] if "secret" in volume}
        self.assertEqual({secret["defaultMode"] for secret in secrets.values()}, {0o440})
        files = {
            f"{mount['mountPath']}/{item['path']}": (secrets[mount["name"]]["secretName"], item["key"])
            for mount in container["volumeMounts"]
            for item in secrets.get(mount["name"], {}).get("items", [])
        }
        for variable, secret, entry in [
            ("UBS_API_TOKEN_FILE", "api-token", "token"),
            ("UBS_IDENTITY", "api-identity", "identity.pem"),
            ("UBS_API_TLS_CERT", "api-tls", "tls.crt"),
            ("UBS_API_TLS_KEY", "api-tls", "tls.key"),
        ]:
            self.assertEqual(files[variables(container)[variable]], (secret, entry))
            self.assertEqual(pods_with_secret(self.everything, secret), {"Deployment/ubs-api"})
        self.assertIn("of its own", helm_template(with_value(EVERYTHING, "api.tokenSecret", "buckets")).stderr)

    def test_without_security_the_api_has_no_identity(self) -> None:
        for cluster in [with_value(CLUSTER, "security.enabled", False), DRIVER_ONLY]:
            spec = pod(render(with_value(cluster, "api", {**API, "identitySecret": ""})), "Deployment/ubs-api")
            self.assertEqual(variables(spec["containers"][0])["UBS_IDENTITY"], "none")
            self.assertNotIn("identity", json.dumps(spec))
            self.assertIn("would allow everything", helm_template(with_value(cluster, "api", API)).stderr)

    def test_the_network_policy_lets_the_api_reach_metad(self) -> None:
        labels = self.everything["Deployment/ubs-api"]["spec"]["template"]["metadata"]["labels"]
        peer = self.everything["NetworkPolicy/metad"]["spec"]["ingress"][0]["from"][0]
        self.assertLessEqual(peer["podSelector"]["matchLabels"].items(), labels.items())

    def test_the_api_can_be_enabled_with_the_defaults_of_release_0_4(self) -> None:
        """`helm upgrade --reuse-values` replaces the chart's defaults with those of the installed release."""
        values = with_value(CLUSTER, "api", {**API, "tlsSecret": "tls"})
        with tempfile.TemporaryDirectory() as directory:
            chart = shutil.copytree(CHART, Path(directory) / CHART.name)
            shutil.copy(HERE.parent / "interface/helm/0.4/defaults.yaml", chart / "values.yaml")
            self.assertEqual(render(values, chart)["Deployment/ubs-api"], render(values)["Deployment/ubs-api"])

    def test_the_udev_rules_are_installed_only_on_nodes_with_block_devices(self) -> None:
        cases: list[tuple[Objects, bool]] = [
            ({}, True),
            # The values of release 0.4 lack the key.
            ({"udevRules": None}, True),
            ({"ublk": False, "nbdDevices": True}, True),
            ({"udevRules": False}, False),
            ({"ublk": False}, False),
        ]
        for values, is_installed in cases:
            with self.subTest(values=values):
                spec = pod(render(with_value(CLUSTER, "clientd", values)), "DaemonSet/clientd")
                first = spec["initContainers"][0]
                self.assertEqual("59-ublkstor-vm.rules" in " ".join(first["command"]), is_installed)
                for users in [first["volumeMounts"], spec["volumes"]]:
                    self.assertEqual("/run/udev/rules.d" in json.dumps(users), is_installed)

    def test_only_the_named_device_is_wiped(self) -> None:
        servers = config(self.everything, "storaged")["server"]
        wiped = [(server["name"], store["path"]) for server in servers for store in server["store"] if "wipe" in store]
        self.assertEqual(wiped, [("node1", "/dev/disk/by-id/wiped")])
        self.assertNotIn("wipe", json.dumps(render(CLUSTER)))

    def test_extra_configuration_does_not_displace_the_generated_keys(self) -> None:
        metad = config(self.everything, "metad")
        self.assertEqual((metad["raft"], metad["bucket"]), ({"heartbeat_ms": 300}, "site"))
        members = [{"id": n + 1, "address": f"metad-{n}.metad.storage.svc:7700"} for n in range(3)]
        self.assertEqual(metad["member"], members)
        self.assertEqual(config(self.everything, "storaged")["scrub_days"], 14.0)

    def test_the_driver_can_be_installed_alone(self) -> None:
        objects = render(with_value(with_value(DRIVER_ONLY, "clientd.enabled", False), "backups.replicas", 0))
        workloads = {name for name, one in objects.items() if "template" in one.get("spec", {})}
        self.assertEqual(workloads, {"Deployment/ubs-csi-controller", "DaemonSet/ubs-csi-node"})
        self.assertEqual(objects["ConfigMap/ublkstor"]["data"], {"metad": "metad.example:7700"})

    def test_only_a_cluster_with_its_own_metad_uses_the_new_topology_key(self) -> None:
        for objects, key in [(render(DRIVER_ONLY), "shared"), (self.everything, "per-cluster")]:
            driver = pod(objects, "DaemonSet/ubs-csi-node")["containers"][0]
            self.assertEqual(variables(driver)["UBS_TOPOLOGY_KEY"], key)

    def test_a_restore_stops_only_the_member_whose_volume_it_fills(self) -> None:
        objects = render(with_value(EVERYTHING, "metad.restore.enabled", True))
        during, before = (each["StatefulSet/metad"]["spec"] for each in (objects, self.everything))
        self.assertEqual(during, {**before, "replicas": 2, "ordinals": {"start": 1}})
        claim = pod(objects, "Job/metad-restore-1")["volumes"][0]["persistentVolumeClaim"]
        self.assertEqual(claim, {"claimName": "data-metad-0"})
        self.assertNotIn("Job/metad-restore-1", self.everything)

    def test_a_recovery_stops_its_member_and_keeps_others_running(self) -> None:
        for ordinal, running in [(0, (1, 2)), (1, (2, 1)), (2, (0, 2))]:
            values = with_value(CLUSTER, "metad.recover", {"enabled": True, "pod": f"metad-{ordinal}"})
            objects = render(values)
            members, job = objects["StatefulSet/metad"]["spec"], pod(objects, "Job/metad-recover-1")
            self.assertEqual((members["ordinals"]["start"], members["replicas"]), running)
            self.assertEqual(job["volumes"][0]["persistentVolumeClaim"]["claimName"], f"data-metad-{ordinal}")
            self.assertEqual(variables(job["containers"][0])["UBS_METAD__NODE_ID"], str(ordinal + 1))
            self.assertEqual(job["containers"][0]["command"][6:], ["--recover=ublkstor"])
            self.assertEqual(objects["Job/metad-recover-1"]["spec"]["backoffLimit"], 0)
        self.assertIn("one at a time", helm_template(with_value(values, "metad.rebuild.enabled", True)).stderr)

    def test_a_reset_touches_only_the_named_members(self) -> None:
        objects = render(with_value(CLUSTER, "metad.reset", {"enabled": True, "pods": ["metad-0", "metad-2"]}))
        jobs = [pod(objects, name) for name in objects if name.startswith("Job/")]
        claims = [job["volumes"][0]["persistentVolumeClaim"]["claimName"] for job in jobs]
        self.assertEqual(claims, ["data-metad-0", "data-metad-2"])
        self.assertEqual(objects["StatefulSet/metad"]["spec"]["replicas"], 0)

    def test_a_rebuild_stops_the_daemons_and_reads_an_inventory_of_each_remaining_node(self) -> None:
        options = {"enabled": True, "partial": True, "lostNodes": ["node2"], "excludeStores": {"node3": ["store.img"]}}
        objects = render(with_value(EVERYTHING, "metad.rebuild", options))
        self.assertFalse({"DaemonSet/storaged", "DaemonSet/clientd"} & objects.keys())
        rebuild, arguments = pod(objects, "Job/metad-rebuild-1"), {}
        self.assertEqual(rebuild["containers"][0]["command"][4:], ["--partial"])
        for source in rebuild["volumes"][-1]["projected"]["sources"]:
            name = source["secret"]["name"]
            job = pod(objects, f"Job/{name}")
            arguments[job["nodeName"]] = job["containers"][0]["command"][4:]
            self.assertEqual([rule["resourceNames"] for rule in objects[f"Role/{name}"]["rules"]], [[name]])
        self.assertEqual(arguments, {"node1": [], "node3": ["--exclude=/var/lib/ublkstor/storaged/store.img"]})

    def test_drains_are_guarded_without_the_new_values_and_metad_has_one_budget(self) -> None:
        cases = [("drainGuard", None, True), ("drainGuard.enabled", False, False), ("image.tag", "0.3.0-dev", False)]
        for key, value, is_guarded in cases:
            objects = render(with_value(EVERYTHING, key, value))
            for kind in ["Deployment", "PodDisruptionBudget", "ValidatingAdmissionPolicy"]:
                self.assertEqual(f"{kind}/ubs-drain-guard" in objects, is_guarded)
            self.assertEqual(sum("ubs-drain-lock" in name for name in objects), 3 * is_guarded)
            self.assertEqual("PodDisruptionBudget/metad" in objects, not is_guarded)
        single = with_value(CLUSTER, "metad", {"replicas": 1, "storage": {"nodes": ["a"]}})
        self.assertNotIn("ubs-drain", json.dumps(render(single)))

    def test_the_guard_holds_only_members_that_have_the_security_of_the_release(self) -> None:
        for is_secure, operator in [(True, "=="), (False, "!=")]:
            objects = render(with_value(CLUSTER, "security.enabled", is_secure))
            condition = objects["ValidatingAdmissionPolicy/ubs-drain-guard"]["spec"]["matchConditions"][-1]
            self.assertIn(f"serviceAccountName {operator} 'metad'", condition["expression"])
            self.assertEqual(pod(objects, "StatefulSet/metad").get("serviceAccountName") == "metad", is_secure)

    def test_a_server_has_its_own_address_and_checksum_caches(self) -> None:
        servers = config(self.everything, "storaged")["server"]
        self.assertEqual([server.get("advertise") for server in servers], ["198.51.100.1", None, None])
        self.assertEqual([store.get("checksum_cache_bytes") for store in servers[0]["store"]], ["1GiB", None])

    def test_storaged_is_sized_by_its_node_only_on_request(self) -> None:
        nodes = {"a": {"stores": TWO_REACTORS["stores"]}, "b": TWO_REACTORS}
        for auto, reactors, percent in [(None, 1, "0"), (False, 1, "0"), (True, "auto", None)]:
            objects = render(with_value(CLUSTER, "storaged", {"autoSize": auto, "nodes": nodes}))
            self.assertEqual([server["reactors"] for server in config(objects, "storaged")["server"]], [reactors, 2])
            found = variables(pod(objects, "DaemonSet/storaged")["containers"][0])
            self.assertEqual(found.get("UBS_STORAGED__CHECKSUM_CACHE_MEMORY_PERCENT"), percent)
        overlapping = {"autoSize": True, "port": 9701, "nodes": {"a": nodes["a"]}}
        self.assertIn("the same port", helm_template(with_value(CLUSTER, "storaged", overlapping)).stderr)

    def test_each_store_has_its_own_pool(self) -> None:
        stores = [store for server in config(self.everything, "storaged")["server"] for store in server["store"]]
        self.assertEqual([store.get("pool") for store in stores], [None, "hdd", None, "files"])

    def test_a_local_class_waits_for_a_node_that_reports_its_name(self) -> None:
        modes = [self.everything[f"StorageClass/{name}"]["volumeBindingMode"] for name in ["nearby", "ublkstor"]]
        self.assertEqual(modes, ["WaitForFirstConsumer", "Immediate"])
        without = render(with_value(CLUSTER, "csi.localVolumes", None))
        for word in ["UBS_NODE_NAME", "--strict-topology"]:
            self.assertIn(word, json.dumps(self.everything))
            self.assertNotIn(word, json.dumps(without))

    def test_the_trim_can_be_disabled(self) -> None:
        plugin = pod(render(with_value(CLUSTER, "csi.node.trimIntervalSeconds", 0)), "DaemonSet/ubs-csi-node")
        self.assertEqual(variables(plugin["containers"][0])["UBS_TRIM_INTERVAL"], "0")

    def test_velero_finds_the_snapshot_classes(self) -> None:
        for kind in ["VolumeSnapshot", "VolumeGroupSnapshot"]:
            labels = self.everything[f"{kind}Class/ublkstor"]["metadata"]["labels"]
            self.assertEqual(labels, {f"velero.io/csi-{kind.lower()}-class": "true"})

    def test_a_changed_schedule_gets_a_new_job(self) -> None:
        changed = render(with_value(EVERYTHING, "backups.schedules.nightly.keep.daily", 8))
        (name,) = changed.keys() - self.everything.keys()
        self.assertIn("--keep-daily=8", pod(changed, name)["containers"][0]["args"])

    def test_the_namespace_and_the_directory_of_kubelet_are_not_fixed(self) -> None:
        text = json.dumps(self.everything)
        for fixed in ["/var/lib/kubelet", 'namespace": "ublkstor"', ".ublkstor.svc"]:
            self.assertNotIn(fixed, text)

    def test_the_controllers_are_unprivileged_and_have_their_own_host_names(self) -> None:
        for name in ["Deployment/ubs-csi-controller", "Deployment/ubs-csi-changes"]:
            self.assertNotIn("hostNetwork", pod(self.everything, name))
            self.assertTrue(pod(self.everything, name)["securityContext"]["runAsNonRoot"])

    def test_selinux_is_declared_only_with_the_files_that_mount_needs(self) -> None:
        for objects, enabled in [(render(DRIVER_ONLY), False), (self.everything, True)]:
            self.assertEqual(objects["CSIDriver/csi.ublkstor.io"]["spec"]["seLinuxMount"], enabled)
            self.assertEqual("/etc/selinux" in json.dumps(objects["DaemonSet/ubs-csi-node"]), enabled)

    def test_selinux_lets_exactly_the_pods_that_need_it_use_directories_of_the_node(self) -> None:
        def unconfined(values: Objects) -> set[str]:
            objects = render(with_value(values, "metad.restore.enabled", True))
            names = [name for name, one in objects.items() if "template" in one.get("spec", {})]
            contexts = {name: pod(objects, name).get("securityContext", {}) for name in names}
            return {name for name, context in contexts.items() if context.get("seLinuxOptions") == {"type": "spc_t"}}

        on_nodes = with_value(EVERYTHING, "metad.storage", {"nodes": ["a", "b", "c"]})
        on_claims = with_value(EVERYTHING, "metad.storage", {"className": "local"})
        self.assertEqual(unconfined(on_nodes), {"DaemonSet/ubs-csi-node", "StatefulSet/metad", "Job/metad-restore-1"})
        self.assertEqual(unconfined(on_claims), {"DaemonSet/ubs-csi-node"})
        self.assertEqual(unconfined(with_value(on_nodes, "csi.seLinuxMount", False)), set())

    def test_the_changed_block_sidecar_may_read_snapshot_classes(self) -> None:
        rules = self.everything["ClusterRole/ubs-csi-changes"]["rules"]
        (verbs,) = [rule["verbs"] for rule in rules if "volumesnapshotclasses" in rule["resources"]]
        self.assertEqual(verbs, ["get", "list"])

    def test_the_daemons_have_requests_and_probes(self) -> None:
        for name in ["StatefulSet/metad", "DaemonSet/storaged", "DaemonSet/clientd"]:
            container = pod(self.everything, name)["containers"][0]
            self.assertLessEqual({"startupProbe", "livenessProbe", "readinessProbe"}, container.keys())
            self.assertEqual(container["resources"]["requests"].keys(), {"cpu", "memory"})

    def test_the_alert_rules_are_those_of_the_packages(self) -> None:
        rules = yaml.safe_load((DEPLOY / "prometheus/ublkstor.rules.yml").read_text())
        self.assertEqual(self.everything["PrometheusRule/ublkstor"]["spec"], rules)

    def test_the_manifests_can_be_applied_over_those_of_release_0_2(self) -> None:
        objects = parse("\n---\n".join(file.read_text() for file in (DEPLOY / "kubernetes").glob("*.yaml")))
        for name, fields in RELEASED.items():
            for path, released in fields.items():
                value = objects[name]
                for key in path.split("."):
                    value = value[key]
                self.assertEqual(value, released, f"{name}: {path}")
            self.assertIn(name, objects)


if __name__ == "__main__":
    unittest.main()
