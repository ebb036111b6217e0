"""The default install: only gateways, in front of engine pods that were there before."""

import http.client
import re
import ssl
import textwrap

from cluster import HERE, IMAGE, ClusterTest, CommandError, Namespace, wait_for
from load import (
    PORT,
    TRAFFIC_WITHIN,
    Load,
    RequestError,
    complete,
    complete_once,
    scale_up,
)
from strangers import assert_stranger_gets_no_request

SERVICE = "seam-gateway.existing.svc"
CLIENT_KEY = "a-key-of-sixteen-characters"


def documented_sidecar() -> str:
    """The snippet of the manual, as a patch for a Deployment of aggregated engines."""
    manual = (HERE / "../../docs/kubernetes.md").read_text()
    snippet = manual.split("## Agents as sidecars")[1].split("```yaml\n")[1].split("```")[0]
    snippet = re.sub(r"REGISTRY/seam:\S+", IMAGE, snippet).replace("decode", "both").replace("200m", "10m")
    return "spec:\n  template:\n" + textwrap.indent(snippet, "    ")


class ExistingEnginesTest(ClusterTest):
    existing: Namespace

    def test_gateways_serve_the_pods_that_a_selector_names(self) -> None:
        self.existing = existing = self.namespace("existing")
        existing.kubectl("apply", f"--filename={HERE}/engines.yaml")
        notes = existing.install("discovery.selector=app=vllm")
        self.assertIn(f"http://{SERVICE}:{PORT}/v1", notes)
        wait_for("the first answer", lambda: complete_once(SERVICE))
        self.note("helm install gave an address that answers")
        existing.settle()
        self.assert_read_only_access()

        load = Load(SERVICE)
        self.addCleanup(load.stop)
        self.assertLess(max(scale_up(self, existing, "vllm", 4, load)), TRAFFIC_WITHIN)
        existing.kubectl("scale", "deployment/vllm", "--replicas=2")
        self.assert_all_serve(load, "scaled the engines from 2 to 4 to 2")
        existing.kubectl("patch", "deployment/vllm", f"--patch={documented_sidecar()}")
        gateway = next(pod.name for pod in existing.settle() if "gateway" in pod.name)
        engines = {pod.name for pod in existing.pods("app=vllm")}
        wait_for("the sidecars to join", lambda: engines <= {m["node"] for m in existing.seamctl(gateway, "members")})
        self.assert_all_serve(load, "added the manual's sidecar to the engines")
        existing.kubectl("rollout", "undo", "deployment/vllm")
        self.assert_all_serve(load, "removed the sidecar")
        load.stop()
        self.assertEqual(load.failures, [])

        assert_stranger_gets_no_request(self, existing, ["vllm"])
        existing.kubectl("scale", "deployment/vllm", "--replicas=1")
        self.assert_https_and_client_keys()

    def assert_all_serve(self, load: Load, what: str) -> None:
        self.existing.settle()
        for pod in self.existing.pods("app=vllm"):
            load.first_sent_to(pod.name)
        load.await_fresh_responses()
        self.assertEqual(load.failures, [], what)
        self.note(what)

    def assert_read_only_access(self) -> None:
        account = "--as=system:serviceaccount:existing:seam-gateway"
        self.existing.kubectl("auth", "can-i", account, "watch", "pods")
        for denied in ("delete", "pods"), ("get", "secrets"), ("list", "pods", "--all-namespaces"):
            with self.assertRaisesRegex(CommandError, r"\nno\n"):
                self.existing.kubectl("auth", "can-i", account, *denied)

    def assert_https_and_client_keys(self) -> None:
        create = self.existing.kubectl
        https = "/srv/seam/https/https"
        create("create", "secret", "tls", "https", f"--cert={https}.pem", f"--key={https}-key.pem")
        create("create", "secret", "generic", "clients", f"--from-literal=keys=alice {CLIENT_KEY}")
        self.existing.upgrade("gateway.tls.secretName=https", "gateway.clientKeys.secretName=clients")
        self.existing.settle()
        trust = ssl.create_default_context(cafile="/srv/seam/authority/ca.pem")

        def ask(key: str) -> bool:
            connection = http.client.HTTPSConnection(SERVICE, PORT, context=trust, timeout=60)
            try:
                return bool(complete(connection, headers={"authorization": f"Bearer {key}"}))
            finally:
                connection.close()

        wait_for("an answer over HTTPS", lambda: ask(CLIENT_KEY))
        with self.assertRaisesRegex(RequestError, "^401 "):
            ask("another-key-of-some-length")
        self.note("HTTPS and client keys work")
