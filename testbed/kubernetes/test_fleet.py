"""The chart's prefill and decode engines with agents, while the fleet changes under load."""

import base64
from collections import Counter

from cluster import ClusterTest, CommandError, Namespace, wait_for
from load import Load, complete_once, get, get_json, scale_up
from strangers import assert_stranger_gets_no_request, start_pod

GATEWAYS = "app.kubernetes.io/component=gateway"
DECODE = "app.kubernetes.io/component=decode"
SERVICE = "seam-gateway.fleet.svc"
METRICS_PORT = 7986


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
        # The times are only printed: an agent wants three samples of a new path first, and discards those that it takes
        # while it is short of CPU.
        self.assertEqual(len(scale_up(self, self.fleet, "seam-decode", 6, self.load)), 4)
        self.checkpoint("scaled decode from 2 to 6")
        self.scale_down()
        old_secret = self.rotate_secret()
        self.await_members()
        self.fleet.kubectl("rollout", "restart", "deployment")
        self.checkpoint("rolled out every Deployment")
        self.fleet.kubectl("delete", "pod", self.fleet.pods(GATEWAYS)[0].name, "--wait=false")
        self.checkpoint("deleted a gateway")
        self.load.stop()
        self.assertEqual(self.load.failures, [])
        split = sum(len(response.engines) == 2 for response in self.load.responses)
        self.note(f"{len(self.load.responses)} requests, {split} of them split, none failed")
        self.assertGreater(split, 0)

        self.await_members()
        self.assert_outsider_learns_nothing(old_secret)
        # Without discovery, no API server tells the gateways that a pod is gone.
        assert_stranger_gets_no_request(self, self.fleet, ["seam-decode", "seam-prefill"], "discovery.enabled=false")

    def checkpoint(self, what: str) -> None:
        self.fleet.settle()
        self.load.await_fresh_responses()
        self.assertEqual(self.load.failures, [], what)
        self.note(what)

    def await_members(self) -> None:
        """Every gateway lists exactly the pods that exist, as members and as engines."""
        pods = {pod.name for pod in self.fleet.pods()}
        for gateway in self.fleet.pods(GATEWAYS):

            def agrees(name: str = gateway.name) -> bool:
                members = {one["node"]: one["state"] for one in self.fleet.seamctl(name, "members")}
                workers = self.fleet.seamctl(name, "engines")
                engines = sum("gateway" not in pod for pod in pods)
                if members != dict.fromkeys(pods, "alive") or len(workers) != engines:
                    raise CommandError(f"{name} has {members} and {workers}, but the pods are {pods}")
                return True

            wait_for("the members to be the live pods", agrees)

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

    def reloads(self) -> Counter[str]:
        """How often each container has logged which secrets it uses."""
        logs = self.fleet.kubectl("logs", "--selector=seam.mesh=seam", "--all-containers", "--prefix", "--tail=-1")
        return Counter(line.split()[0] for line in logs.splitlines() if "issuing with secret" in line)

    def rotate_to(self, step: str) -> list[str]:
        before = self.reloads()
        self.fleet.upgrade(f"mesh.rotation={step}")
        secrets = self.secrets()
        self.fleet.upgrade()
        self.assertEqual(self.secrets(), secrets, "repeating a step changes nothing")
        pods = len(self.fleet.pods())
        wait_for("every pod to reload", lambda: len(self.reloads() - before) == pods)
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
        command = ["seam-agent", "--host=0.0.0.0", "--set=node.name=outsider", "--seed=seam-mesh.fleet.svc"]
        outsider = start_pod(outside, "outsider", command, {"SEAM_SECRET": secret})
        wait_for("the outsider to name the cause", lambda: "wrong secret" in outside.kubectl("logs", "outsider"))
        self.assertEqual([one["node"] for one in outside.seamctl("outsider", "members")], ["outsider"])
        self.assertEqual(get_json(outsider.ip, "/v1/models")["data"], [])
        self.assertEqual(outside.seamctl("outsider", "engines"), [])
        for gateway in self.fleet.pods(GATEWAYS):
            self.assertNotIn("outsider", [one["node"] for one in self.fleet.seamctl(gateway.name, "members")])
        self.note("an agent with the dropped secret learned nothing")
        outside.kubectl("delete", "pod", "outsider", "--wait=false")
