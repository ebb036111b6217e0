"""Pods that do not belong to the fleet."""

import ipaddress
import json
import time
from pathlib import Path

from cluster import IMAGE, ClusterTest, Namespace, Pod, run, signal_containers, wait_for
from load import RequestError, complete_once, get_json

# The CNI plugin host-local keeps a file for each address in use, and hands out the one after the last.
IPAM = Path("/run/ipam/pods")
ENGINE_PORT = 8000
# Longer than the mesh needs to declare a member dead.
WATCH_SECONDS = 20


def start_pod(namespace: Namespace, name: str, command: list[str], env: dict[str, str]) -> Pod:
    container = {
        "name": name,
        "image": IMAGE,
        "command": command,
        "env": [{"name": key, "value": value} for key, value in env.items()],
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }
    security = {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}}
    spec = {"containers": [container], "securityContext": security}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}
    namespace.kubectl("create", "--filename=-", stdin=json.dumps(pod))
    return wait_for(name, lambda: next((pod for pod in namespace.pods() if pod.name == name and pod.ready), None))


def assert_stranger_gets_no_request(
    test: ClusterTest, fleet: Namespace, deployments: list[str], *settings: str
) -> None:
    """Kills all engines without warning. An engine of the same model then gets the address of one of the first."""
    elsewhere = test.namespace(f"{fleet.name}-neighbour")
    # One gateway, which rejects a request soon if it has no engine.
    fleet.upgrade("gateway.replicas=1", "gateway.config.gateway.wait=2s", *settings)
    fleet.settle()
    (gateway,) = fleet.pods("app.kubernetes.io/component=gateway")
    engines = [pod for pod in fleet.pods() if pod != gateway]
    address = next(pod.ip for pod in engines if pod.name.startswith(deployments[0]))
    wait_for("an answer", lambda: complete_once(gateway.ip))
    test.note("one gateway is left")

    def signal_engines(signal: str) -> None:
        for pod in engines:
            signal_containers(signal, f'labels."io.kubernetes.pod.name"=={pod.name}')

    # Stopped first, so that nothing announces its departure, and the kubelet restarts nothing.
    signal_engines("STOP")
    fleet.kubectl("delete", "horizontalpodautoscalers", "--all")
    fleet.kubectl("scale", "deployment", *deployments, "--replicas=0")
    wait_for("the pods to be deleted", lambda: all(pod.terminating or pod == gateway for pod in fleet.pods()))
    signal_engines("KILL")
    wait_for(f"{address} to be free", lambda: not (IPAM / address).exists())
    (IPAM / "last_reserved_ip.0").write_text(str(ipaddress.ip_address(address) - 1))
    command = ["seamctl", "mock-engine", "--host=0.0.0.0", f"--port={ENGINE_PORT}"]
    test.assertEqual(start_pod(elsewhere, "stranger", command, {}).ip, address)
    # ARP caches still have the dead pod, which would shield the stranger.
    run("ip", "neighbour", "flush", "all")
    run("ip", "-all", "netns", "exec", "ip", "neighbour", "flush", "all")
    fetch = ["busybox", "wget", "-q", "-O", "-", f"http://{address}:{ENGINE_PORT}/version"]
    wait_for("a route from the gateway to the stranger", lambda: fleet.kubectl("exec", gateway.name, "--", *fetch))
    before = get_json(address, "/mock/stats", ENGINE_PORT)

    test.note(f"killed the engines, and gave {address} to a stranger")
    until = time.monotonic() + WATCH_SECONDS
    while time.monotonic() < until:
        with test.assertRaisesRegex(RequestError, r"^(404|50[234]) "):
            complete_once(gateway.ip)
        time.sleep(0.5)
    test.assertEqual(get_json(address, "/mock/stats", ENGINE_PORT), before)
    complete_once(address, port=ENGINE_PORT)
    test.assertNotEqual(get_json(address, "/mock/stats", ENGINE_PORT), before, "the statistics count requests")
    test.note("a pod of another namespace on a dead pod's address got no request")
