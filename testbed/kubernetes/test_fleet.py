"""The chart's prefill and decode engines with agents, while the fleet changes under load."""

import base64
import re
import statistics

from cluster import ClusterTest, CommandError, Namespace, ReadyTimes, wait_for
from load import Load, complete_once, get, get_json
from strangers import assert_stranger_gets_no_request, start_pod

GATEWAYS = "app.kubernetes.io/component=gateway"
DECODE = "app.kubernetes.io/component=decode"
SERVICE = "seam-gateway.fleet.svc"
METRICS_PORT = 7986
TRAFFIC_WITHIN = 3.0


class FleetTest(ClusterTest):
    fleet: Namespace
    load: Load

    def test_no_request_fails_while_the_fleet_changes(self) -> None:
        self.fleet = self.namespace("fleet")
        slow_tokens = [f"engines.{role}.extraArgs={{--token-ms=50}}" for role in ("prefill", "decode")]
        self.fleet.install("engines.kind=mock", "engines.disaggregated=true", "agents.enabled=true", *slow_tokens)
        wait_for("the first answer", lambda: complete_once(SERVICE))
        self.note("helm install gave an address that answers")
        self.fleet.settle()
        self.await_members()

        self.load = Load(SERVICE)
        self.addCleanup(self.load.stop)
        self.scale_up()
        self.scale_down()
        old_secret = self.rotate_secret()
        self.fleet.kubectl("rollout", "restart", "deployment")
        self.checkpoint("rolled out every Deployment")
        self.fleet.kubectl("delete", "pod", self.fleet.pods(GATEWAYS)[0].name, "--wait=false")
        self.checkpoint("deleted a gateway")
        self.load.stop()
        self.assertEqual(self.load.failures, [])
        split = sum(len(response.engines) == 2 for response in self.load.responses)
        self.note(f"{len(self.load.responses)} requests, {split} of them split, none failed")
        self.assertGreater(split, len(self.load.responses) / 2)

        self.await_members()
        self.assert_outsider_learns_nothing(old_secret)
        # Without discovery, no API server tells the gateways that a pod is gone.
        self.fleet.upgrade("discovery.enabled=false", "gateway.replicas=1", "gateway.noticeSeconds=0")
        self.fleet.settle()
        assert_stranger_gets_no_request(self, self.fleet, "seam-decode", "seam-prefill")

    def checkpoint(self, what: str) -> None:
        self.fleet.settle()
        self.load.await_fresh_responses()
        self.assertEqual(self.load.failures, [], what)
        self.note(what)

    def await_members(self) -> None:
        """Every gateway lists exactly the pods that exist, as members and as engines."""
        pods = {pod.name for pod in self.fleet.pods()}
        for gateway in self.fleet.pods(GATEWAYS):

            def agrees(name: str = gateway.name, ip: str = gateway.ip) -> bool:
                members = {one["node"]: one["state"] for one in self.fleet.seamctl(name, "members")}
                workers = get_json(ip, "/workers")["workers"]
                engines = sum("gateway" not in pod for pod in pods)
                if members != dict.fromkeys(pods, "alive") or len(workers) != engines:
                    raise CommandError(f"{name} has {members} and {workers}, but the pods are {pods}")
                return True

            wait_for("the members to be the live pods", agrees)

    def scale_up(self) -> None:
        before = {pod.name for pod in self.fleet.pods(DECODE)}
        ready = ReadyTimes(self.fleet)
        self.addCleanup(ready.close)
        self.fleet.kubectl("scale", "deployment/seam-decode", "--replicas=6")
        self.checkpoint("scaled decode from 2 to 6")
        added = {pod.name for pod in self.fleet.pods(DECODE)} - before
        # Negative where a pod's agent reported the engine before the kubelet did.
        delays = sorted(self.load.first_sent_to(pod) - ready.times[pod] for pod in added)
        self.note("seconds from ready to the first request: " + ", ".join(f"{delay:.1f}" for delay in delays))
        self.assertEqual(len(delays), 4)
        # Not the slowest: four pods that start at once can starve one another of CPU.
        self.assertLess(statistics.median_low(delays), TRAFFIC_WITHIN)

    def scale_down(self) -> None:
        """Also hands the replica count to an HPA, which has no metrics here and so leaves it alone."""
        target = "autoscaling.targets[0]"
        self.fleet.upgrade("autoscaling.kind=hpa", f"{target}.role=decode", f"{target}.maxReplicas=8")
        self.assertEqual(self.fleet.get("deployment/seam-decode")["spec"]["replicas"], 6)
        self.fleet.kubectl("scale", "deployment/seam-decode", "--replicas=1")
        self.checkpoint("scaled decode from 6 to 1")
        demand = get(self.fleet.pods(GATEWAYS)[0].ip, "/metrics", METRICS_PORT)
        self.assertRegex(demand, r'\nseam_gateway_demand\{model="tiny",role="decode"\} ')

    def secrets(self) -> list[str]:
        return base64.b64decode(self.fleet.get("secret/seam-mesh")["data"]["secret"]).decode().split()

    def reloads(self) -> dict[str, float]:
        pattern = r'\nseam_config_reloads_total\{[^}]*"ok"[^}]*\} (\S+)'
        texts = {pod.name: get(pod.ip, "/metrics", METRICS_PORT) for pod in self.fleet.pods()}
        return {pod: sum(map(float, re.findall(pattern, text))) for pod, text in texts.items()}

    def rotate_to(self, step: str) -> list[str]:
        before = self.reloads()
        self.fleet.upgrade(f"mesh.rotation={step}")
        secrets = self.secrets()
        self.fleet.upgrade()
        self.assertEqual(self.secrets(), secrets, "repeating a step changes nothing")
        wait_for("every pod to reload", lambda: all(now > before[pod] for pod, now in self.reloads().items()))
        self.checkpoint(f"rotated the secret: {step}")
        return secrets

    def rotate_secret(self) -> str:
        pods, (old,) = self.fleet.pods(), self.secrets()
        with self.assertRaisesRegex(CommandError, "mesh.rotation: found issue, allowed accept"):
            self.fleet.upgrade("mesh.rotation=issue")
        first, new = self.rotate_to("accept")
        self.assertTrue(first == old != new)
        self.assertEqual(self.rotate_to("issue"), [new, old])
        self.assertEqual(self.rotate_to("drop"), [new])
        self.assertEqual(self.fleet.pods(), pods, "no pod is replaced, and the autoscaler's count stays")
        return old

    def assert_outsider_learns_nothing(self, secret: str) -> None:
        outside = self.namespace("outside")
        command = ["seam-agent", "--host=0.0.0.0", "--port=7985", "--seed=seam-mesh.fleet.svc"]
        outsider = start_pod(outside, "outsider", command, {"SEAM_SECRET": secret})
        wait_for("the outsider to name the cause", lambda: "different secret" in outside.kubectl("logs", "outsider"))
        self.assertEqual([one["node"] for one in outside.seamctl("outsider", "members")], ["outsider"])
        self.assertEqual(get_json(outsider.ip, "/v1/models")["data"], [])
        self.assertEqual(get_json(outsider.ip, "/workers")["workers"], [])
        for gateway in self.fleet.pods(GATEWAYS):
            self.assertNotIn("outsider", [one["node"] for one in self.fleet.seamctl(gateway.name, "members")])
        self.note("an agent with the dropped secret learned nothing")
        outside.kubectl("delete", "pod", "outsider", "--wait=false")
