"""Evaluates the NetworkPolicies of configs/k8s. The cluster of testbed/kubernetes does not enforce them."""

import itertools
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from manifests import Labels, Object, Port, containers_of, parse, ports_of, selects

BASE = Path(__file__).resolve().parents[3] / "configs/k8s"
NAMESPACE = "seam"


@dataclass(frozen=True)
class End:
    """One end of a connection: a pod, or any other address if there is no namespace."""

    namespace: str | None
    labels: Labels


def connects(policies: list[Object], source: End, target: End, port: Port) -> bool:
    leaves = _allows(policies, "Egress", source, target, port)
    return leaves and _allows(policies, "Ingress", target, source, port)


def _allows(policies: list[Object], direction: str, own: End, other: End, port: Port) -> bool:
    """A pod that no policy selects is open; otherwise one rule must match."""
    specs = [
        policy["spec"]
        for policy in policies
        if policy["metadata"]["namespace"] == own.namespace
        and direction in policy["spec"]["policyTypes"]
        and selects(policy["spec"]["podSelector"], own.labels)
    ]
    for rule in (rule for spec in specs for rule in spec.get(direction.lower(), [])):
        peers = rule.get("from" if direction == "Ingress" else "to", [])
        ports = [(one["port"], one["protocol"]) for one in rule.get("ports", [])]
        is_named = not peers or any(_names(peer, own, other) for peer in peers)
        if is_named and (not ports or port in ports):
            return True
    return not specs


def _names(peer: Object, own: End, other: End) -> bool:
    if other.namespace is None or "ipBlock" in peer:
        return False
    name = "kubernetes.io/metadata.name"
    namespaces = peer.get("namespaceSelector", {"matchLabels": {name: own.namespace}})
    is_there = selects(namespaces, {name: other.namespace})
    return is_there and selects(peer.get("podSelector", {}), other.labels)


def violations(objects: list[Object]) -> Iterator[str]:
    """The policies must allow what is needed, and block what would do harm."""
    pods = {one["metadata"]["name"]: one["spec"]["template"] for one in objects if one["kind"] == "StatefulSet"}
    ends = {name: End(NAMESPACE, pod["metadata"]["labels"]) for name, pod in pods.items()} | {
        "client": End("default", {}),
        "neighbour": End(NAMESPACE, {}),
        "prometheus": End("monitoring", {}),
        "outside": End(None, {}),
    }
    agents, engines, strangers = (
        list(pods),
        ["prefill", "decode"],
        ["client", "neighbour"],
    )
    containers = containers_of(pods["gateway"]["spec"]) + containers_of(pods["prefill"]["spec"])
    port = {name: port for one in containers for name, port in ports_of(one).items()}
    any_port = (40000, "TCP")
    rules: list[tuple[bool, list[str], list[str], list[Port]]] = [
        (True, agents, agents, [port["mesh"]]),
        (True, engines, engines, [port["probes"], any_port]),
        (True, ["gateway"], engines, [port["engine"]]),
        (True, strangers, ["gateway"], [port["http"]]),
        (True, ["prometheus"], agents, [port["metrics"]]),
        (True, agents, ["outside"], [(53, "UDP"), (53, "TCP")]),
        (True, engines, ["outside"], [(443, "TCP")]),
        (False, strangers, engines, [*port.values(), any_port]),
        (False, strangers, ["gateway"], [port["mesh"], port["metrics"]]),
        (False, agents, ["outside", *strangers], [any_port]),
    ]
    policies = [one for one in objects if one["kind"] == "NetworkPolicy"]
    for is_open, sources, targets, ports in rules:
        for source, target, one in itertools.product(sources, targets, ports):
            if connects(policies, ends[source], ends[target], one) != is_open:
                state = "closed" if is_open else "open"
                yield f"NetworkPolicy: {one} is {state} from {source} to {target}"


if __name__ == "__main__":
    if found := list(violations([one for file in BASE.iterdir() for one in parse(file.read_text())])):
        sys.exit("\n".join(found))
    print("the network policies of configs/k8s allow and block what they should")
