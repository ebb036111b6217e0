"""The values in configs/helm/llm-d, in front of mock engines with the labels, ports and sidecar of llm-d."""

import json
import re
import uuid
from contextlib import closing, suppress

from cluster import (
    CHART,
    HERE,
    TEST_VALUES,
    ClusterTest,
    Namespace,
    Object,
    run,
    signal_containers,
    wait_for,
)
from load import complete, complete_once, connect, new_prompt

PORT = 8000
DECODE_PORT = 8200
GPU = "example.com/gpu"
GATEWAY = "app.kubernetes.io/component=gateway"


def container(name: str, *command: str) -> Object:
    return {
        "name": name,
        "image": "localhost/vllm:test",
        "command": command,
        "env": [{"name": "TOKIO_WORKER_THREADS", "value": "1"}],
        # Without a request, a container gets almost no CPU on a busy node.
        "resources": {"requests": {"cpu": "100m"}},
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }


def status(host: str, port: int, method: str, path: str) -> int:
    with closing(connect(host, port)) as connection:
        connection.request(method, path)
        return connection.getresponse().status


class Guide:
    """The pods of one guide, and a gateway. A pod's name begins with its role."""

    def __init__(self, namespace: Namespace, ranks: int) -> None:
        self.namespace = namespace
        self.ranks = ranks
        self.decode_port = DECODE_PORT
        capacity = json.dumps({"status": {"capacity": {GPU: "64"}}})
        run("kubectl", "patch", "node/node", "--subresource=status", f"--patch={capacity}")

    def add_pod(self, name: str, revision: str = "old", worker: int = 0, headless: bool = False) -> None:
        role = name.partition("-")[0]
        first = PORT if role == "prefill" else DECODE_PORT
        mocks = [
            f"seamctl mock-engine --host=0.0.0.0 --port={first + rank} --role={role} --name={name}:{rank} "
            f"--first-rank={worker * self.ranks + rank} &"
            for rank in range(0 if headless else self.ranks)
        ]
        # The container outlives its engines and has no readiness probe, so only the gateway can notice a dead one.
        engine = container("vllm", "sh", "-c", " ".join([*mocks, "exec busybox sleep 86400"]))
        engine["ports"] = [{"containerPort": first + rank} for rank in range(self.ranks)]
        engine["resources"]["limits"] = {GPU: self.ranks}
        spec: Object = {
            "containers": [engine, container("logs", "busybox", "sleep", "86400")],
            "securityContext": {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}},
        }
        if role == "decode" and not headless:
            source = (HERE / "routing_sidecar.py").read_text()
            sidecar = container("routing", "python3", "-c", source, str(self.ranks), str(PORT), str(DECODE_PORT))
            ports = [{"containerPort": PORT + rank} for rank in range(self.ranks)]
            spec["initContainers"] = [{**sidecar, "ports": ports, "restartPolicy": "Always"}]
        labels = {
            "llm-d.ai/guide": self.namespace.name,
            "llm-d.ai/role": role,
            "disaggregatedset.x-k8s.io/revision": revision,
            "leaderworkerset.sigs.k8s.io/worker-index": str(worker),
        }
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": labels}, "spec": spec}
        self.namespace.kubectl("create", "--filename=-", stdin=json.dumps(pod))

    def install(self) -> None:
        values = f"--values={HERE}/../../configs/helm/llm-d/{self.namespace.name}.yaml"
        small = "--set=gateway.replicas=1,gateway.noticeSeconds=0"
        self.namespace.helm("install", "seam", CHART, values, TEST_VALUES, small)
        self.find_gateway()

    def go_through_sidecars(self, *options: str) -> None:
        self.decode_port = PORT
        ports = f"--set=discovery.decodePort={PORT}-{PORT + self.ranks - 1}"
        self.namespace.helm("upgrade", "seam", CHART, "--reuse-values", ports, *options)
        self.find_gateway()

    def find_gateway(self) -> None:
        self.namespace.settle()
        (self.gateway,) = self.namespace.pods(GATEWAY)

    def ip(self, pod: str) -> str:
        return str(self.namespace.get("pod", pod)["status"]["podIP"])

    def url(self, pod: str, ip: str, rank: int) -> str:
        return f"http://{ip}:{(PORT if pod.startswith('prefill') else self.decode_port) + rank}"

    def states(self) -> dict[str, str]:
        engines = self.namespace.seamctl(self.gateway.name, "engines")
        return {one["url"]: "draining" if one["draining"] else one["state"] for one in engines}

    def await_engines(self, *pods: str, dead: tuple[str, int] | None = None) -> None:
        """Waits until the gateway lists exactly the ranks of these pods: all up, but for the pod and rank `dead`."""
        ips = {pod.name: pod.ip for pod in self.namespace.settle()}
        expected = {
            self.url(pod, ips[pod], rank): "dead" if (pod, rank) == dead else "up"
            for pod in pods
            for rank in range(self.ranks)
        }
        try:
            wait_for(f"the engines {expected}", lambda: self.states() == expected)
        except TimeoutError as error:
            raise AssertionError(f"the gateway lists {self.states()}") from error

    def pairs(self, requests: int) -> set[tuple[str, ...]]:
        """Sends requests, and returns who answered them: a prefill and a decode engine, each as POD:RANK."""
        try:
            return {tuple(complete_once(self.gateway.ip, tokens=4).engines) for _ in range(requests)}
        except OSError as error:
            # wait_for would retry after an OSError.
            raise AssertionError("a request failed") from error

    def cached_tokens(self, prompt: str) -> int:
        """Sends a request, and returns how many of its tokens the gateway expected the decode engine to have."""
        request = uuid.uuid4().hex
        with closing(connect(self.gateway.ip)) as connection:
            complete(connection, 4, {"x-request-id": request}, prompt)
        explanation = self.namespace.kubectl("exec", self.gateway.name, "--", "seamctl", "explain", "-v", request)
        # The summary names the decode engine too, but only an attempt's line has a colon after the name.
        (cached,) = re.findall(r"decode on \S+: .*? (\d+) of \d+ cached", " ".join(explanation.split()))
        return int(cached)

    def restart(self, pod: str, *containers: str) -> None:
        def running_after() -> dict[str, int]:
            state = self.namespace.get("pod", pod)["status"]
            statuses = state["containerStatuses"] + state.get("initContainerStatuses", [])
            return {one["name"]: one["restartCount"] for one in statuses if "running" in one["state"]}

        before = running_after()
        of_pod = f'labels."io.kubernetes.pod.namespace"=={self.namespace.name},labels."io.kubernetes.pod.name"=={pod}'
        for name in containers:
            signal_containers("KILL", f'{of_pod},labels."io.kubernetes.container.name"=={name}')
        wait_for("the restart", lambda: all(running_after().get(name, 0) > before[name] for name in containers))


class LlmDTest(ClusterTest):
    def test_pd_disaggregation(self) -> None:
        guide = Guide(self.namespace("pd-disaggregation"), ranks=1)
        guide.add_pod("prefill-old")
        guide.add_pod("decode-old")
        guide.add_pod("decode-headless", worker=1, headless=True)
        guide.add_pod("prefill-new", revision="new")
        guide.install()
        pods = ["prefill-old", "decode-old", "prefill-new"]
        old, new = ("prefill-old:0", "decode-old:0"), ("prefill-new:0", "decode-new:0")
        guide.await_engines(*pods)
        self.assertEqual(guide.pairs(6), {old})
        self.note("requests are split; the headless worker is not listed, and the lone new pod is not paired")

        def cached_after_restart(*containers: str) -> int:
            prompt = new_prompt()
            self.assertEqual(guide.cached_tokens(prompt), 0)
            guide.restart("decode-old", *containers)
            guide.namespace.settle()
            # A watch keeps the order of events, so a gateway that has seen this change has seen the restart.
            guide.namespace.kubectl("label", "pod", "prefill-new", "llm-d.ai/role=none", "--overwrite")
            guide.await_engines("prefill-old", "decode-old")
            guide.namespace.kubectl("label", "pod", "prefill-new", "llm-d.ai/role=prefill", "--overwrite")
            guide.await_engines(*pods)
            return guide.cached_tokens(prompt)

        self.assertGreater(cached_after_restart("routing", "logs"), 0)
        self.assertEqual(cached_after_restart("vllm"), 0)
        self.note("the prefix index survives the restart of sidecars, and not that of the engine")

        selector = "llm-d.ai/role in (decode, both),llm-d.ai/guide != other !canary"
        guide.go_through_sidecars(f"--set-literal=discovery.decodeSelector={selector}")
        guide.await_engines(*pods)
        self.assertEqual(guide.pairs(4), {old})
        with self.subTest("a restart of the sidecar through which the gateway reaches the engine"):
            self.assertGreater(cached_after_restart("routing", "logs"), 0)
        self.note("requests are split through the sidecar")

        guide.add_pod("decode-new", revision="new")
        pods.append("decode-new")
        guide.await_engines(*pods)
        seen: set[tuple[str, ...]] = set()

        def both_revisions_serve() -> bool:
            seen.update(guide.pairs(12))
            return {old, new} <= seen

        wait_for("both revisions to serve", both_revisions_serve)
        self.assertEqual(seen, {old, new})
        self.note("both revisions serve, and are never paired")

        self.kill_behind_sidecar(guide, pods, "decode-old", 0)
        self.assertEqual(guide.pairs(4), {new})

    def test_wide_ep_lws(self) -> None:
        guide = Guide(self.namespace("wide-ep-lws"), ranks=8)
        guide.add_pod("prefill-0")
        guide.add_pod("decode-0")
        guide.add_pod("decode-0-1", worker=1)
        pods = ["prefill-0", "decode-0", "decode-0-1"]
        engines = {f"{pod}:{rank}" for pod in pods for rank in range(guide.ranks)}
        guide.install()
        guide.await_engines(*pods)
        self.assert_all_serve(guide, engines)
        self.note("all 24 ports serve split requests, also those of the worker")

        guide.go_through_sidecars()
        guide.await_engines(*pods)
        self.assert_all_serve(guide, engines)
        self.note("they do so through the sidecars too")

        self.kill_behind_sidecar(guide, pods, "decode-0-1", 3)
        self.assertEqual({len(pair) for pair in guide.pairs(16)}, {2})

    def assert_all_serve(self, guide: Guide, engines: set[str]) -> None:
        unused = set(engines)

        def all_have_served() -> bool:
            pairs = guide.pairs(16)
            self.assertEqual({len(pair) for pair in pairs}, {2})
            unused.difference_update(*pairs)
            return not unused

        wait_for("every engine to serve", all_have_served)

    def kill_behind_sidecar(self, guide: Guide, pods: list[str], pod: str, rank: int) -> None:
        ip = guide.ip(pod)
        with suppress(ConnectionError):
            status(ip, DECODE_PORT + rank, "POST", "/mock/kill")
        guide.await_engines(*pods, dead=(pod, rank))
        self.assertEqual([status(ip, PORT + rank, "GET", path) for path in ("/health", "/v1/models")], [200, 503])
        self.note("an engine that was killed behind its sidecar is dead")
