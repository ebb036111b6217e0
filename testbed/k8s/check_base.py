"""What a schema cannot say of configs/k8s: that its commands work and its names meet.

    check_base.py PROGRAMS [RENDERED]

PROGRAMS is the folder with seam-agent and seamctl, RENDERED what kustomize made of it.
"""

import itertools
import json
import re
import shlex
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from pathlib import Path

from kubelet import Cluster, Pod
from manifests import (
    Labels,
    Object,
    Port,
    containers_of,
    faults_of,
    is_writable,
    parse,
    port_of,
    ports_of,
    selects,
    volume_of,
)
from policies import End, connects

BASE = Path(__file__).resolve().parents[2] / "configs/k8s"
NAMESPACE = "seam"
(KUSTOMIZATION,) = parse((BASE / "kustomization.yaml").read_text())
TEXT = "---\n".join((BASE / name).read_text() for name in KUSTOMIZATION["resources"])
OBJECTS = parse(TEXT)
MESH = (BASE / "mesh.yaml").read_text()


def named(kind: str) -> dict[str, Object]:
    return {one["metadata"]["name"]: one for one in OBJECTS if one["kind"] == kind}


SETS = named("StatefulSet")
LABELS: dict[str, Labels] = {
    name: one["spec"]["template"]["metadata"]["labels"] for name, one in SETS.items()
}


def selected(selector: Object) -> list[str]:
    return [name for name, labels in LABELS.items() if selects(selector, labels)]


def declared(name: str) -> dict[str, Port]:
    """The ports of a StatefulSet's pods."""
    containers = containers_of(SETS[name]["spec"]["template"]["spec"])
    return {name: port for one in containers for name, port in ports_of(one).items()}


def files(rendered: Path | None) -> Iterator[str]:
    """They are the same with kustomize and without."""
    there = {file.name for file in BASE.iterdir()} - {"kustomization.yaml"}
    if there != set(KUSTOMIZATION["resources"]):
        yield f"kustomization.yaml: its resources are not {sorted(there)}"
    for one in OBJECTS:
        metadata = one["metadata"]
        if one["kind"] != "Namespace" and metadata.get("namespace") != NAMESPACE:
            yield f"{one['kind']} {metadata['name']}: is not in {NAMESPACE}"
    images = {f"{one['name']}:{one['newTag']}" for one in KUSTOMIZATION["images"]}
    if set(re.findall(r"image: (\S+)", TEXT)) != images:
        yield "kustomization.yaml: its images are not those of the pods"
    if rendered:
        made = parse(rendered.read_text())
        if len(made) != len(OBJECTS) or any(one not in made for one in OBJECTS):
            yield "kustomize makes other objects than the files hold"


def references() -> Iterator[str]:
    """What one object names, another is."""
    for name, one in SETS.items():
        spec, pod = one["spec"], one["spec"]["template"]["spec"]
        yield from (f"{name}: {fault}" for fault in faults_of(pod))
        if selected(spec["selector"]) != [name]:
            yield f"{name}: selects other pods than its own"
        if pod["serviceAccountName"] not in named("ServiceAccount"):
            yield f"{name}: no account {pod['serviceAccountName']}"
    budgets = named("PodDisruptionBudget").values()
    if [selected(one["spec"]["selector"]) for one in budgets] != [
        [one] for one in SETS
    ]:
        yield "not each StatefulSet has a disruption budget of its own"
    for name, service in named("Service").items():
        targets = selected({"matchLabels": service["spec"]["selector"]})
        if not targets:
            yield f"Service {name}: selects no pods"
        for target, port in itertools.product(targets, service["spec"]["ports"]):
            wanted = (port["port"], port.get("protocol", "TCP"))
            if declared(target).get(port.get("targetPort", port["name"])) != wanted:
                yield f"Service {name}: {target} has no port {wanted}"


def monitor() -> Iterator[str]:
    """The PodMonitor that stands as a comment."""
    (one,) = parse(re.sub(r"(?m)^# ", "", MESH.split("# ---\n")[1]))
    spec = one["spec"]
    (endpoint,) = spec["podMetricsEndpoints"]
    if {rule["targetLabel"] for rule in endpoint["relabelings"]} != {"node", "role"}:
        yield "PodMonitor: the alerts need the labels node and role"
    for name, labels in LABELS.items():
        if not selects(spec["selector"], labels) or endpoint["port"] not in declared(
            name
        ):
            yield f"PodMonitor: does not scrape {name}"
        if labels.get(spec["jobLabel"]) != "seam":
            yield f"PodMonitor: the job of {name} is not seam"


def network() -> Iterator[str]:
    """The policies let through what is needed, and shut what would do harm."""
    ends = {name: End(NAMESPACE, labels) for name, labels in LABELS.items()} | {
        "client": End("default", {}),
        "neighbour": End(NAMESPACE, {}),
        "prometheus": End("monitoring", {}),
        "outside": End(None, {}),
    }
    agents, engines, strangers = (
        list(SETS),
        ["prefill", "decode"],
        ["client", "neighbour"],
    )
    port = declared("gateway") | declared("prefill")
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
    policies = list(named("NetworkPolicy").values())
    for is_open, sources, targets, ports in rules:
        for source, target, one in itertools.product(sources, targets, ports):
            if connects(policies, ends[source], ends[target], one) != is_open:
                state = "shut" if is_open else "open"
                yield f"NetworkPolicy: {one} is {state} from {source} to {target}"


def seeds() -> set[str]:
    """The names that lead to agents, ready or not."""
    found = set()
    for name, service in named("Service").items():
        spec, domain = service["spec"], f"{name}.{NAMESPACE}.svc"
        if spec.get("clusterIP") == "None" and spec.get("publishNotReadyAddresses"):
            members = [one for one in SETS if SETS[one]["spec"]["serviceName"] == name]
            found |= {domain, *(f"{one}-0.{domain}" for one in members)}
    return found


def agent(pod: Pod, config: Object) -> Iterator[str]:
    """The agent's container fits the configuration that was written for it."""
    container = pod.containers["agent"]
    udp = [config["mesh"], *config.get("rails", [])]
    tcp = [config[section] for section in ("gateway", "metrics") if section in config]
    bound = {(port_of(one["bind"]), "UDP") for one in udp}
    bound |= {(port_of(one["bind"]), "TCP") for one in tcp}
    if bound != set(ports_of(container).values()):
        yield f"its ports are not those that it binds, {sorted(bound)}"
    reached = (f"[{pod.ip}]", "[::]") if ":" in pod.ip else (pod.ip, "0.0.0.0")
    for one in udp + tcp:
        if one["bind"].rsplit(":", 1)[0] not in reached:
            yield f"it listens at {one['bind']}"
    for seed in config["mesh"]["seeds"]:
        if seed.removesuffix(f":{declared('gateway')['mesh'][0]}") not in seeds():
            yield f"no service is its seed {seed}"
    if not is_writable(config["node"]["data_dir"], container):
        yield "it cannot write into node.data_dir"
    for key in ("ca", "cert", "key"):
        path = pod.inside("agent", config["tls"][key])
        if (
            not volume_of(path, container)
            or not Path(pod.outside("agent", path)).exists()
        ):
            yield f"it has no {path}"
    folders = [
        pod.outside("agent", one["mountPath"]) for one in container["volumeMounts"]
    ]
    seen = [file for folder in folders for file in Path(folder).rglob("*.pem")]
    if sum("PRIVATE KEY" in file.read_text() for file in seen) != 1:
        yield "it sees other keys than its own"
    for action in (
        container["livenessProbe"],
        *container.get("lifecycle", {}).values(),
    ):
        pod.run("agent", [*action["exec"]["command"], "--help"])


def gateway(pod: Pod, config: Object) -> Iterator[str]:
    """It has the time to end in order."""
    needed = seconds(config["gateway"]["notice"]) + seconds(config["gateway"]["drain"])
    if needed >= pod.spec["terminationGracePeriodSeconds"]:
        yield f"it is killed within the {needed} s that it may take to end"


def seconds(time: str) -> int:
    units = {"h": 3600, "m": 60, "s": 1}
    return sum(int(part[:-1]) * units[part[-1]] for part in time.split())


def engine(pod: Pod, config: Object) -> Iterator[str]:
    """vLLM and its agent agree."""
    vllm = pod.containers["vllm"]
    flags = dict(word.split("=", 1) for word in pod.command("vllm") if "=" in word)
    ports = {int(flags["--port"]), port_of(config["engine"]["url"])}
    if ports != {ports_of(vllm)["engine"][0]}:
        yield "vLLM's port is not the same everywhere"
    if flags["--host"] != ("::" if ":" in pod.ip else "0.0.0.0"):
        yield f"vLLM listens at {flags['--host']}"
    if pod.environment("vllm").get("VLLM_NIXL_SIDE_CHANNEL_HOST") != pod.ip:
        yield "the side channel is not at the pod's address"
    (role,) = config["node"]["roles"]
    sessions = flags.get("--max-num-seqs")
    if role == "decode" and sessions != str(config["decode"]["max_sessions"]):
        yield "--max-num-seqs is not decode.max_sessions"
    transfer = json.loads(pod.command("vllm")[-1])
    if transfer["kv_role"] != {"prefill": "kv_producer", "decode": "kv_consumer"}[role]:
        yield f"a {role} engine is no {transfer['kv_role']}"
    if pod.containers["agent"].get("restartPolicy") != "Always":
        yield "the agent is no sidecar, and would end before its engine"
    hook = vllm["lifecycle"]["preStop"]["exec"]["command"][-1]
    compile(hook, "preStop", "exec")
    if f'"127.0.0.1", {port_of(config["api"]["bind"])}' not in hook:
        yield "vLLM's preStop does not ask the agent's API"


def started(pod: Pod) -> Iterator[str]:
    try:
        # The kubelet may run an init container again, over what it has written.
        for _ in range(2):
            pod.run("configure", pod.command("configure"))
        config = tomllib.loads(pod.run("agent", [*pod.command("agent"), "--check"]))
        yield from agent(pod, config)
        yield from (engine if "vllm" in pod.containers else gateway)(pod, config)
    except subprocess.CalledProcessError as error:
        yield f"{shlex.join(error.cmd)}: {error.stderr.strip()}"


def pods(programs: Path, folder: Path) -> Iterator[str]:
    """Every pod, with the certificates and the settings that mesh.yaml's comments name."""
    for words in re.findall(r"(?m)^#   seamctl (.*)", MESH):
        command = [str(programs / "seamctl"), *shlex.split(words)]
        subprocess.run(command, cwd=folder, check=True, stdout=subprocess.DEVNULL)
    made = re.findall(r"create secret generic (\S+) --from-file=(\S+)", MESH)
    secrets = {name: folder / source for name, source in made}
    if any((source / "ca-key.pem").exists() for source in secrets.values()):
        yield "the authority's key would be in the secret"
    ((name, settings),) = named("ConfigMap").items()
    sixth = {"ENGINE_HOST": "::", "METRICS_BIND": "[::]:7986"}
    for ip, changed in (("192.0.2.1", {}), ("2001:db8::1", sixth)):
        cluster = Cluster(programs, {name: settings["data"] | changed}, secrets)
        for owner in SETS.values():
            for ordinal in range(owner["spec"]["replicas"]):
                pod = Pod(cluster, owner, ordinal, ip, folder / ip)
                yield from (f"{pod.name} at {ip}: {fault}" for fault in started(pod))


def main() -> None:
    programs = Path(sys.argv[1]).resolve()
    rendered = Path(sys.argv[2]) if sys.argv[2:] else None
    with tempfile.TemporaryDirectory() as folder:
        wrong = [*files(rendered), *references(), *monitor(), *network()]
        wrong += pods(programs, Path(folder))
    if wrong:
        sys.exit("\n".join(wrong))
    print(f"{len(OBJECTS)} objects of configs/k8s are valid")


if __name__ == "__main__":
    main()
