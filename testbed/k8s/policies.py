"""Whom network policies let talk to whom."""

from dataclasses import dataclass

from manifests import Labels, Object, Port, selects


@dataclass(frozen=True)
class End:
    """A pod; without a namespace, whatever else has an address."""

    namespace: str | None
    labels: Labels


def connects(policies: list[Object], source: End, target: End, port: Port) -> bool:
    leaves = _allows(policies, "Egress", source, target, port)
    return leaves and _allows(policies, "Ingress", target, source, port)


def _allows(policies: list[Object], way: str, own: End, other: End, port: Port) -> bool:
    """A pod that no policy selects is open; otherwise one rule must fit."""
    specs = [
        policy["spec"]
        for policy in policies
        if policy["metadata"]["namespace"] == own.namespace
        and way in policy["spec"]["policyTypes"]
        and selects(policy["spec"]["podSelector"], own.labels)
    ]
    for rule in (rule for spec in specs for rule in spec.get(way.lower(), [])):
        peers = rule.get("from" if way == "Ingress" else "to", [])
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
