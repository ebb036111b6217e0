"""A StatefulSet's pod without a cluster: volumes are folders, commands run here."""

import os
import re
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from manifests import Object, containers_of, volume_of


@dataclass(frozen=True)
class Cluster:
    """What pods are given."""

    # The folder with seam-agent and seamctl.
    programs: Path
    config_maps: Mapping[str, Mapping[str, str]]
    # For each, the folder that it was made from.
    secrets: Mapping[str, Path]


class Pod:
    def __init__(
        self, cluster: Cluster, owner: Object, ordinal: int, ip: str, folder: Path
    ) -> None:
        self.name = f"{owner['metadata']['name']}-{ordinal}"
        self.ip = ip
        self.spec: Object = owner["spec"]["template"]["spec"]
        self.containers = {one["name"]: one for one in containers_of(self.spec)}
        self._cluster = cluster
        self._folder = folder / self.name
        self._fields = {
            "metadata.name": self.name,
            "metadata.namespace": owner["metadata"]["namespace"],
            "status.podIP": ip,
        }
        for volume in self.spec["volumes"]:
            (self._folder / volume["name"]).mkdir(parents=True)
            if "secret" in volume:
                # The files of a secret are links in a pod, too.
                for file in cluster.secrets[volume["secret"]["secretName"]].iterdir():
                    (self._folder / volume["name"] / file.name).symlink_to(file)

    def environment(self, container: str) -> dict[str, str]:
        """Without what comes from secrets."""
        found: dict[str, str] = {}
        for source in self.containers[container].get("envFrom", []):
            found |= self._cluster.config_maps[source["configMapRef"]["name"]]
        for one in self.containers[container].get("env", []):
            if "value" in one:
                found[one["name"]] = one["value"]
            elif field := one["valueFrom"].get("fieldRef"):
                found[one["name"]] = self._fields[field["fieldPath"]]
        return found

    def command(self, container: str) -> list[str]:
        """With its variables filled in; one that is not set is a KeyError."""
        spec, known = self.containers[container], self.environment(container)
        return [
            re.sub(r"\$\((\w+)\)", lambda name: known[name[1]], word)
            for word in spec["command"] + spec.get("args", [])
        ]

    def outside(self, container: str, path: str) -> str:
        """Where a path of that container lies on this machine."""
        mount = volume_of(path, self.containers[container])
        if mount is None:
            return path
        return f"{self._folder / mount['name']}{path.removeprefix(mount['mountPath'])}"

    def inside(self, container: str, path: str) -> str:
        """The reverse, for a path that a command of that container has written down."""
        for mount in self.containers[container]["volumeMounts"]:
            folder = self._folder / mount["name"]
            if Path(path).is_relative_to(folder):
                return str(mount["mountPath"] / Path(path).relative_to(folder))
        return path

    def run(self, container: str, command: list[str]) -> str:
        """What it prints; CalledProcessError if it fails."""
        words = [
            re.sub(r"(?<==)/.*", lambda path: self.outside(container, path[0]), word)
            for word in command
        ]
        return subprocess.run(
            words,
            env=self.environment(container)
            | {"PATH": os.fspath(self._cluster.programs)},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            check=True,
            text=True,
        ).stdout
