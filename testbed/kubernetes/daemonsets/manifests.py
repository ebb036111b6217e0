"""Helpers that interpret Kubernetes manifests by Kubernetes' rules."""

from collections.abc import Iterator, Mapping
from pathlib import PurePosixPath
from typing import Any

import yaml  # type: ignore[import-untyped]

Object = dict[str, Any]
Labels = Mapping[str, str]
# A number, and TCP or UDP.
Port = tuple[int, str]

RESTRICTED_VOLUMES = {
    "configMap", "csi", "downwardAPI", "emptyDir", "ephemeral",
    "persistentVolumeClaim", "projected", "secret",
}  # fmt: skip


def parse(text: str) -> list[Object]:
    return [one for one in yaml.safe_load_all(text) if one is not None]


def selects(selector: Object, labels: Labels) -> bool:
    """Whether a label selector matches. Supports only the operator `In`."""
    return selector.get("matchLabels", {}).items() <= labels.items() and all(
        term["operator"] == "In" and labels.get(term["key"]) in term["values"]
        for term in selector.get("matchExpressions", [])
    )


def port_of(address: str) -> int:
    return int(address.rsplit(":", 1)[1])


def ports_of(container: Object) -> dict[str, Port]:
    """Returns the container's declared ports, by name."""
    return {
        port["name"]: (port["containerPort"], port.get("protocol", "TCP"))
        for port in container.get("ports", [])
    }


def containers_of(pod: Object) -> list[Object]:
    return [*pod.get("initContainers", []), *pod["containers"]]


def volume_of(path: str, container: Object) -> Object | None:
    """Returns the deepest mount that contains a path, or None if it is in the image."""
    mounts: list[Object] = [
        mount
        for mount in container["volumeMounts"]
        if PurePosixPath(path).is_relative_to(mount["mountPath"])
    ]
    return max(mounts, key=lambda mount: len(mount["mountPath"]), default=None)


def is_writable(path: str, container: Object) -> bool:
    mount = volume_of(path, container)
    return mount is not None and not mount.get("readOnly")


def faults_of(pod: Object) -> Iterator[str]:
    """Yields problems that stop a pod from starting or give Seam excess privileges."""
    yield from (f"Pod Security forbids {what}" for what in _forbidden(pod))
    volumes = {volume["name"] for volume in pod["volumes"]}
    for container in containers_of(pod):
        name = container["name"]
        is_sealed = container["securityContext"].get("readOnlyRootFilesystem")
        if container["image"].startswith("seam:") and not is_sealed:
            yield f"{name} has a writable root file system"
        for mount in container["volumeMounts"]:
            if mount["name"] not in volumes:
                yield f"{name} mounts {mount['name']}, which is not a volume"
        for probe in ("startupProbe", "readinessProbe", "livenessProbe"):
            get = container.get(probe, {}).get("httpGet")
            if get and get["port"] not in ports_of(container):
                yield f"{name} has no port {get['port']}, named by its {probe}"


def _forbidden(pod: Object) -> Iterator[str]:
    """Yields violations of the `restricted` Pod Security level."""
    for volume in pod["volumes"]:
        for kind in volume.keys() - {"name"} - RESTRICTED_VOLUMES:
            yield f"a volume of the kind {kind}"
    yield from (key for key in ("hostNetwork", "hostPID", "hostIPC") if pod.get(key))
    for container in containers_of(pod):
        context = pod["securityContext"] | container["securityContext"]
        capabilities = context.get("capabilities", {})
        seccomp = context.get("seccompProfile", {}).get("type")
        ports = container.get("ports", [])
        rules = {
            "a hostPort": not any(port.get("hostPort") for port in ports),
            "privileged": not context.get("privileged"),
            "escalation": context.get("allowPrivilegeEscalation") is False,
            "root": context.get("runAsNonRoot") and context.get("runAsUser") != 0,
            "no seccompProfile": seccomp in ("RuntimeDefault", "Localhost"),
            "capabilities": capabilities.get("drop") == ["ALL"]
            and set(capabilities.get("add", [])) <= {"NET_BIND_SERVICE"},
        }
        for what, is_met in rules.items():
            if not is_met:
                yield f"{container['name']}: {what}"
