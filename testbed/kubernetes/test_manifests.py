"""The chart's options and errors, its vLLM example, and the manifests that need no Helm."""

import json
import re
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cluster import (
    CHART,
    HERE,
    TEST_VALUES,
    ClusterTest,
    CommandError,
    Object,
    run,
    wait_for,
)
from load import complete_once, get

ALL_OPTIONS = f"--values={HERE}/values/all.yaml"
AWKWARD_TEXT = 'a: "b" #$(HOME) {{ c }}'
OTHER_PROJECTS_KINDS = {
    "HTTPRoute": "gateway.networking.k8s.io/v1",
    "PodMonitor": "monitoring.coreos.com/v1",
    "PrometheusRule": "monitoring.coreos.com/v1",
    "ScaledObject": "keda.sh/v1alpha1",
}


def define_kind(kind: str, api_version: str) -> None:
    """Makes the API server accept a kind, with any content."""
    group, version = api_version.split("/")
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    plural = f"{kind.lower()}s"
    definition = {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.{group}", "annotations": {"api-approved.kubernetes.io": "unapproved"}},
        "spec": {
            "group": group,
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": [{"name": version, "served": True, "storage": True, "schema": schema}],
        },
    }
    run("kubectl", "apply", "--filename=-", stdin=json.dumps(definition))
    wait_for(kind, lambda: run("kubectl", "get", plural, "--output=json"))


def dry_run(manifests: str) -> dict[str, Object]:
    """The objects as the API server would store them, by KIND/NAME. A Pod Security warning is an error."""
    command = ["kubectl", "apply", "--dry-run=server", "--warnings-as-errors", "--output=json", "--filename=-"]
    items = json.loads(run(*command, stdin=manifests))["items"]
    return {f"{item['kind']}/{item['metadata']['name']}": item for item in items}


class ChartTest(ClusterTest):
    def test_the_api_server_accepts_every_option(self) -> None:
        options = self.namespace("options")
        options.kubectl("label", "namespace", "options", "pod-security.kubernetes.io/warn=restricted")
        for kind, api_version in OTHER_PROJECTS_KINDS.items():
            define_kind(kind, api_version)
        run("helm", "lint", "--strict", CHART, ALL_OPTIONS)

        def render(settings: str) -> dict[str, Object]:
            return dry_run(options.helm("template", "seam", CHART, ALL_OPTIONS, f"--set={settings}"))

        objects = render("engines.kind=vllm")
        kinds = {name.split("/")[0] for name in objects}
        self.assertLessEqual({*OTHER_PROJECTS_KINDS, "NetworkPolicy", "PodDisruptionBudget", "Secret"}, kinds)
        engine = objects["Deployment/seam-decode"]["spec"]["template"]["spec"]["containers"][0]
        self.assertEqual(engine["args"][0], AWKWARD_TEXT.replace("$", "$$"))
        self.assertEqual(engine["args"][-3:], ["--port=8200", "--max-model-len", "1000000"])
        gateway = objects["Deployment/seam-gateway"]["spec"]["template"]["spec"]["containers"][0]
        for argument in (
            "--selector=!canary,tier in (a, b) zone notin (c),role != prefill,gpu,index<2",
            "--service-discovery-port=8000-8007, 9000",
            "--service-discovery-prefill-port=8100",
            "--service-discovery-decode-port=8200",
            '--set=gateway.discovery.pair_labels=["example.com/revision", "7"]',
        ):
            self.assertIn(argument, gateway["args"])
        dashboard = objects["ConfigMap/seam-dashboard"]["data"]["seam.json"]
        self.assertEqual(json.loads(dashboard), json.loads((HERE / "../monitoring/grafana/seam.json").read_text()))
        groups = objects["PrometheusRule/seam-alerts"]["spec"]["groups"]
        self.assertLessEqual({"seam-rules", "seam-alerts"}, {group["name"] for group in groups})

        objects = render("engines.kind=sglang,autoscaling.kind=hpa,mesh.existingSecret=mine,ipv6=true")
        self.assertIn("HorizontalPodAutoscaler/seam-decode", objects)
        self.assertNotIn("Secret/seam-mesh", objects)

        settings = "--set=discovery.selector=app=vllm,discovery.namespace=default"
        objects = dry_run(options.helm("template", "other", CHART, settings))
        self.assertEqual(objects["Role/options-other-seam-gateway"]["metadata"]["namespace"], "default")

    def test_by_default_only_prometheus_reads_metrics_and_a_stop_ends_in_time(self) -> None:
        objects = dry_run(self.namespace("defaults").helm("template", "seam", CHART, "--set=discovery.selector=app=a"))
        rules = objects["NetworkPolicy/seam-gateway"]["spec"]["ingress"]
        (metrics,) = [rule for rule in rules if any(port["port"] == 7986 for port in rule["ports"])]
        monitoring = {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}
        self.assertEqual(metrics["from"], [{"namespaceSelector": monitoring}])
        pod = objects["Deployment/seam-gateway"]["spec"]["template"]["spec"]
        notice, drain = re.findall(r"gateway\.(?:notice|drain)=(\d+)s", " ".join(pod["containers"][0]["args"]))
        self.assertLess(int(notice) + int(drain), pod["terminationGracePeriodSeconds"])

    def test_bad_values_are_named(self) -> None:
        for settings, message in {
            "gateway.replicas=1": "no engines: set discovery.selector",
            "discovery.selectr=app=vllm": "selectr",
            "discovery.selector=tier in (a": "/discovery/selector",
            "discovery.selector=app=vllm,discovery.port=": "/discovery/port",
            "discovery.selector=app=vllm,discovery.decodePort=8200-": "/discovery/decodePort",
            "discovery.selector=app=vllm,discovery.pairLabels={a=b}": "/discovery/pairLabels",
            "engines.kind=mock,discovery.port=8000-8007": "an example engine has one port",
            "engines.kind=tgi": "/engines/kind",
            "engines.kind=mock,discovery.selector=app=vllm": "selects its own engine pods",
            "engines.kind=mock,discovery.enabled=false": "set discovery.enabled or agents.enabled",
            "engines.kind=mock,httpRoute.enabled=true": "httpRoute.parentRefs",
            "engines.kind=mock,autoscaling.utilization=70": "/autoscaling/utilization",
            "engines.kind=mock,mesh.existingSecret=mine,mesh.rotation=accept": "edit that Secret instead",
            "discovery.selector=app=vllm,agents.enabled=true": "example engines only",
        }.items():
            with self.subTest(settings), self.assertRaisesRegex(CommandError, f"(?s)Error.*{message}"):
                run("helm", "template", "seam", CHART, f"--set={settings}")

    def test_a_deleted_example_engine_finishes_its_response(self) -> None:
        example = self.namespace("example")
        with tempfile.NamedTemporaryFile("w", suffix=".json") as values:
            engines = {"replicas": 1, "resources": {"requests": {"cpu": "10m"}}}
            classes = [{"model": AWKWARD_TEXT, "workload": "batch"}]
            # A resumed stream would finish on the replacement pod, even if the deleted one did not wait for it.
            # An output check would be mistaken for the request.
            config = {"gateway": {"classes": classes, "retries": 2, "resume": "off", "output_check": "off"}}
            json.dump(
                {
                    "engines": {"kind": "vllm", "image": "localhost/vllm:test", "both": engines, "idleSeconds": 2},
                    "gateway": {"replicas": 1, "config": config},
                },
                values,
            )
            values.flush()
            example.helm("install", "seam", CHART, TEST_VALUES, f"--values={values.name}", "--wait")
        service = "seam-gateway.example.svc"
        wait_for("the first answer", lambda: complete_once(service))
        (engine,) = example.pods("app.kubernetes.io/component=engine")
        with ThreadPoolExecutor() as pool:
            # 15 s, much longer than idleSeconds.
            response = pool.submit(complete_once, service, tokens=300)
            running = r"\nvllm:num_requests_running\S+ 1"
            wait_for("the request", lambda: response.done() or re.search(running, get(engine.ip, "/metrics", 8000)))
            example.kubectl("delete", "pod", engine.name, "--timeout=200s")
            self.assertEqual(response.result().engines, [engine.name])


class WithoutHelmTest(ClusterTest):
    def test_the_daemonsets_are_valid_and_the_kustomize_base_serves(self) -> None:
        base = self.namespace("seam")
        daemonsets = base.kubectl("apply", "--dry-run=server", f"--filename={HERE}/daemonsets/seam.yaml")
        self.assertIn("daemonset.apps/", daemonsets)
        small = {"op": "replace", "value": {"requests": {"cpu": "10m"}}}
        containers = {".*": "containers/0", "prefill|decode": "initContainers/1"}
        overlay = {
            "resources": ["../base"],
            "images": [
                {"name": "seam", "newName": "localhost/seam", "newTag": "test"},
                {"name": "vllm/vllm-openai", "newName": "localhost/vllm", "newTag": "test"},
            ],
            "patches": [
                {
                    "target": {"kind": "StatefulSet", "name": name},
                    "patch": json.dumps([{**small, "path": f"/spec/template/spec/{container}/resources"}]),
                }
                for name, container in containers.items()
            ],
        }
        with tempfile.TemporaryDirectory(dir="/srv/seam") as folder:
            Path(folder, "kustomization.yaml").write_text(json.dumps(overlay))
            base.kubectl("create", "secret", "generic", "seam-certificates", "--from-file=/srv/seam/certs")
            base.kubectl("apply", f"--kustomize={folder}")
        wait_for("five ready pods", lambda: sum(pod.ready for pod in base.pods()) == 5)
        wait_for("a split request", lambda: len(complete_once("seam-gateway.seam.svc").engines) == 2)
        self.note("the base serves split requests")
