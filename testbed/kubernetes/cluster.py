"""kubectl and helm for the tests, which run on the node."""

import json
import subprocess
import threading
import time
import unittest
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

Object = dict[str, Any]
T = TypeVar("T")

HERE = Path(__file__).resolve().parent
CHART = "/srv/seam/chart"
IMAGE = "localhost/seam:test"
# Small requests, so that the scheduler fits every pod on a node with two CPUs.
TEST_VALUES = f"--values={HERE}/values/test.yaml"
TIMEOUT = 240


class CommandError(Exception):
    """A command failed; the message has its standard error."""


def run(*command: str, stdin: str = "") -> str:
    done = subprocess.run(
        command, input=stdin, capture_output=True, text=True, timeout=2 * TIMEOUT, check=False
    )
    if done.returncode != 0:
        raise CommandError(f"{' '.join(command)}: {done.stderr.strip()}\n{done.stdout}")
    return done.stdout


def wait_for(what: str, condition: Callable[[], T | None]) -> T:
    """Returns the condition's first true result. A failed command or connection counts as false."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        error = None
        try:
            if result := condition():
                return result
        except (CommandError, OSError) as raised:
            error = raised
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {TIMEOUT} s for {what}") from error
        time.sleep(1)


@dataclass(frozen=True, order=True)
class Instant:
    """A time, and how long the machine had been short of CPU until then. Both are in seconds."""

    time: float
    stalled: float

    @staticmethod
    def now() -> "Instant":
        try:
            # "some avg10=… total=MICROSECONDS": the time during which a task waited for a CPU.
            stalled = int(Path("/proc/pressure/cpu").read_text().splitlines()[0].rpartition("=")[2]) / 1e6
        except OSError:
            stalled = 0.0
        return Instant(time.monotonic(), stalled)


@dataclass(frozen=True)
class Pod:
    name: str
    ip: str
    ready: bool
    terminating: bool

    @staticmethod
    def parse(pod: Object) -> "Pod":
        metadata, status = pod["metadata"], pod["status"]
        conditions = {one["type"]: one["status"] for one in status.get("conditions", [])}
        ready = conditions.get("Ready") == "True"
        return Pod(metadata["name"], status.get("podIP", ""), ready, "deletionTimestamp" in metadata)


class Namespace:
    """A namespace that enforces the Pod Security level `restricted`."""

    def __init__(self, name: str) -> None:
        self.name = name
        # An earlier test's namespace of this name may still be terminating.
        wait_for(f"the namespace {name}", lambda: run("kubectl", "create", "namespace", name))
        self.kubectl("label", "namespace", name, "pod-security.kubernetes.io/enforce=restricted")
        wait_for("the default account", lambda: self.kubectl("get", "serviceaccount", "default"))

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        return run("kubectl", f"--namespace={self.name}", *arguments, stdin=stdin)

    def helm(self, *arguments: str) -> str:
        return run("helm", f"--namespace={self.name}", *arguments)

    def install(self, *settings: str) -> str:
        return self.helm("install", "seam", CHART, TEST_VALUES, *(f"--set={one}" for one in settings))

    def upgrade(self, *settings: str) -> str:
        return self.helm("upgrade", "seam", CHART, "--reuse-values", *(f"--set={one}" for one in settings))

    def get(self, *arguments: str) -> Any:
        return json.loads(self.kubectl("get", "--output=json", *arguments))

    def pods(self, selector: str = "") -> list[Pod]:
        return [Pod.parse(pod) for pod in self.get("pods", f"--selector={selector}")["items"]]

    def seamctl(self, pod: str, *arguments: str, container: str = "") -> Any:
        command = ["seamctl", *arguments, "--json"]
        return json.loads(self.kubectl("exec", pod, f"--container={container}", "--", *command))

    def settle(self) -> list[Pod]:
        """Waits until every Deployment is up to date, and no pod is starting or terminating."""

        def settled() -> list[Pod] | None:
            items = self.get("deployments,pods")["items"]
            pods = [Pod.parse(item) for item in items if item["kind"] == "Pod"]
            for item in (item for item in items if item["kind"] == "Deployment"):
                status = item["status"]
                counts = {status.get(key, 0) for key in ("replicas", "updatedReplicas", "readyReplicas")}
                observed = status.get("observedGeneration") == item["metadata"]["generation"]
                if not observed or counts != {item["spec"]["replicas"]}:
                    return None
            return pods if all(pod.ready and not pod.terminating for pod in pods) else None

        return wait_for(f"the pods of {self.name} to settle", settled)

    def print_logs(self) -> None:
        print(self.kubectl("get", "pods", "--output=wide"))
        print(self.kubectl("get", "events", "--field-selector=type=Warning"))
        for pod in self.pods():
            try:
                print(self.kubectl("logs", pod.name, "--all-containers", "--prefix", "--tail=60"))
            except CommandError as error:
                print(error)

    def delete(self) -> None:
        """Kills the pods, so that they take no CPU from the next test."""
        self.kubectl("delete", "namespace", self.name, "--wait=false")
        self.kubectl("delete", "pods", "--all", "--wait=false")
        signal_containers("KILL", f'labels."io.kubernetes.pod.namespace"=={self.name}')


def signal_containers(signal: str, containerd_filter: str) -> None:
    """Signals containers directly, without the kubelet's hooks and grace period."""
    ctr = ["ctr", "--namespace=k8s.io"]
    running = run(*ctr, "tasks", "list", "--quiet").split()
    for container in run(*ctr, "containers", "list", "--quiet", containerd_filter).split():
        if container in running:
            # It fails for a container that has exited meanwhile.
            command = [*ctr, "tasks", "kill", "--all", f"--signal=SIG{signal}", container]
            subprocess.run(command, capture_output=True, check=False)


class ReadyTimes:
    """Watches a namespace, and records when each pod became ready. Pods' own timestamps have only seconds."""

    def __init__(self, namespace: Namespace) -> None:
        self.times: dict[str, Instant] = {}
        path = f"/api/v1/namespaces/{namespace.name}/pods?watch=true"
        self._watch = subprocess.Popen(["kubectl", "get", "--raw", path], stdout=subprocess.PIPE)
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self) -> None:
        assert self._watch.stdout
        with self._watch.stdout as events:
            for line in events:
                if line.endswith(b"\n") and (pod := Pod.parse(json.loads(line)["object"])).ready:
                    self.times.setdefault(pod.name, Instant.now())

    def close(self) -> None:
        self._watch.terminate()
        self._watch.wait()
        self._reader.join()


class ClusterTest(unittest.TestCase):
    """Prints the pods' logs if a test fails, and deletes its namespaces."""

    def namespace(self, name: str) -> Namespace:
        namespace = Namespace(name)
        self.addCleanup(namespace.delete)
        self.addCleanup(self._print_logs_if_failed, namespace)
        return namespace

    def run(self, result: unittest.TestResult | None = None) -> unittest.TestResult | None:
        self._result = result or self.defaultTestResult()
        self._began = time.monotonic()
        return super().run(self._result)

    def note(self, text: str) -> None:
        print(f"\n  {time.monotonic() - self._began:4.0f} s  {text}", end=" ")

    def _print_logs_if_failed(self, namespace: Namespace) -> None:
        if any(test is self for test, _ in self._result.errors + self._result.failures):
            namespace.print_logs()
