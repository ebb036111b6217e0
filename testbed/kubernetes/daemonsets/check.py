"""Checks what a schema cannot: that seam.yaml's references resolve and its configurations are valid.

Run by testbed/kubernetes/daemonsets/check. Needs PyYAML, and seam-agent to validate the configurations.
"""

import os
import re
import subprocess
import sys
import tempfile
import tomllib

import yaml

from manifests import faults_of, is_writable, port_of, ports_of, volume_of

HERE = os.path.dirname(os.path.abspath(__file__))
AGENT = os.path.abspath(sys.argv[1])
# A node name, and the name on its certificate. Cloud node names often exceed 64 characters.
NODE = "gpu-decode-worker-01a346cae00e2fcda.inference.region-2.cloud.example.org"
NAME = "gpu-decode-worker-01a346cae00e2fcda.inference.r-39257cd482b9a616"

with open(f"{HERE}/seam.yaml", encoding="utf-8") as file:
    text = file.read()
objects = list(yaml.safe_load_all(text))
# The secrets that the commands in the file's header create.
made = set(re.findall(r"^#   kubectl -n seam create secret generic (\S+)", text, re.MULTILINE))
with open(f"{HERE}/podmonitor.yaml", encoding="utf-8") as file:
    monitor = yaml.safe_load(file)

with open(f"{HERE}/prometheusrule.yaml", encoding="utf-8") as file:
    rule = yaml.safe_load(file)

wrong = []
groups = [group["name"] for group in rule["spec"]["groups"]]
if len(set(groups)) < len(groups):
    wrong.append(f"PrometheusRule: duplicate group names: {groups}")
of_kind = {}
for one in objects:
    of_kind.setdefault(one["kind"], []).append(one)
for kind in ("DaemonSet", "Service", "ConfigMap", "NetworkPolicy"):
    if kind not in of_kind:
        wrong.append(f"no {kind}")
if "Secret" in of_kind:
    wrong.append("seam.yaml contains a Secret, which everyone who applies it would share")
config = of_kind["ConfigMap"][0]["data"]


def selected(selector):
    """The DaemonSets whose pods have these labels."""
    return [one for one in of_kind["DaemonSet"]
            if selector.items() <= one["spec"]["template"]["metadata"]["labels"].items()]


def agent_of(daemons, ips=("192.0.2.1",)):
    """Returns the agent's container, and the configuration that its pod writes given these addresses."""
    pod = daemons["spec"]["template"]["spec"]
    (render,) = pod["initContainers"]
    given = {"spec.nodeName": NODE, "status.podIP": ips[0], "status.podIPs": ",".join(ips)}
    env = {one["name"]: one.get("value") or given[one["valueFrom"]["fieldRef"]["fieldPath"]] for one in render["env"]}
    with tempfile.TemporaryDirectory() as root:
        script = config[os.path.basename(render["command"][-1])]
        for mount in render["volumeMounts"]:
            os.makedirs(root + mount["mountPath"])
            script = re.sub(rf"(?<![\w/]){mount['mountPath']}/", f"{root}{mount['mountPath']}/", script)
        for name, text in config.items():
            with open(f"{root}/config/{name}", "w", encoding="utf-8") as file:
                file.write(text)
        for name in ("ca.pem", f"{NAME}.pem", f"{NAME}-key.pem"):
            open(f"{root}/certificates/{name}", "w", encoding="utf-8").close()
        path = f"{os.path.dirname(AGENT)}:{os.environ['PATH']}"
        subprocess.run(["sh", "-c", script], env={**env, "PATH": path}, check=True)
        with open(f"{root}/etc/seam/agent.toml", encoding="utf-8") as file:
            return pod["containers"][0], file.read()


def bound(toml):
    """The ports that a configuration binds, each with its protocol."""
    udp = [toml["mesh"]["bind"], *(rail["bind"] for rail in toml["rails"])]
    return {(port_of(toml["api"]["bind"]), "TCP"), *((port_of(bind), "UDP") for bind in udp)}


for service in of_kind["Service"]:
    name, targets = service["metadata"]["name"], selected(service["spec"]["selector"])
    if not targets:
        wrong.append(f"Service {name}: selects no pods")
    for daemons in targets:
        ports = ports_of(agent_of(daemons)[0]).values()
        wrong += [f"Service {name}: {daemons['metadata']['name']} has no port {port['port']}"
                  for port in service["spec"]["ports"]
                  if (port.get("targetPort", port["port"]), port.get("protocol", "TCP")) not in ports]

for policy in of_kind["NetworkPolicy"]:
    targets = selected(policy["spec"]["podSelector"]["matchLabels"])
    if len(targets) < len(of_kind["DaemonSet"]):
        wrong.append("NetworkPolicy: does not select every agent")

    def opened(rules):
        return {(port["port"], port["protocol"]) for rule in rules for port in rule["ports"]}

    among_agents = [rule for rule in policy["spec"]["egress"] if "to" in rule]
    # A DNS server on the node is not a pod, so no selector matches it.
    if not {(53, "UDP"), (53, "TCP")} <= opened(rule for rule in policy["spec"]["egress"] if "to" not in rule):
        wrong.append("NetworkPolicy: blocks DNS servers that are not pods, such as NodeLocal DNSCache")
    for daemons in targets:
        ports = bound(tomllib.loads(agent_of(daemons)[1]))
        if opened(policy["spec"]["ingress"]) != ports:
            wrong.append(f"NetworkPolicy: its ingress ports are not those that {daemons['metadata']['name']} binds")
        if opened(among_agents) != {port for port in ports if port[1] == "UDP"}:
            wrong.append(f"NetworkPolicy: egress of {daemons['metadata']['name']} is not exactly the agents' UDP ports")

for daemons in of_kind["DaemonSet"]:
    name, pod = daemons["metadata"]["name"], daemons["spec"]["template"]
    spec, labels = pod["spec"], pod["metadata"]["labels"]
    if daemons["spec"]["selector"]["matchLabels"] != labels:
        wrong.append(f"{name}: its selector is not its pods' labels")
    wrong += [f"{name}: {fault}" for fault in faults_of(spec)]
    wrong += [f"{name}: no command in the header creates the secret {volume['secret']['secretName']}"
              for volume in spec["volumes"] if "secret" in volume and volume["secret"]["secretName"] not in made]
    agent, text = agent_of(daemons)
    toml = tomllib.loads(text)
    ports = ports_of(agent)
    if set(ports.values()) != bound(toml):
        wrong.append(f"{name}: its ports are not those that its configuration binds")
    services = {(f"{one['metadata']['name']}.{one['metadata']['namespace']}.svc", port["port"])
                for one in of_kind["Service"] for port in one["spec"]["ports"]}
    wrong += [f"{name}: no Service matches its seed {seed}"
              for seed in toml["mesh"]["seeds"] if (seed.rsplit(":", 1)[0], port_of(seed)) not in services]
    written = [toml["node"]["data_dir"], toml["journal"]["dir"], toml["arena"]["path"]]
    wrong += [f"{name}: {path} cannot be written" for path in written if not is_writable(path, agent)]
    # The file `leases` must live as long as the arena.
    if volume_of(toml["node"]["data_dir"], agent) != volume_of(toml["arena"]["path"], agent):
        wrong.append(f"{name}: node.data_dir and arena.path are not on the same volume")
    wrong += [f"{name}: {path} is not on a volume"
              for path in (*toml["tls"].values(), toml["api"]["token_file"]) if volume_of(path, agent) is None]
    wrong += [f"PodMonitor: {name} has no port {end['port']}"
              for end in monitor["spec"]["podMetricsEndpoints"] if end["port"] not in ports]
    if not monitor["spec"]["selector"]["matchLabels"].items() <= labels.items():
        wrong.append(f"PodMonitor: does not select {name}")

    # Clusters may be IPv4, IPv6 or dual-stack.
    for ips in (("192.0.2.1",), ("2001:db8::1",), ("192.0.2.1", "2001:db8::1"), ("2001:db8::1", "192.0.2.1")):
        text = agent_of(daemons, ips)[1]
        toml = tomllib.loads(text)
        binds = [toml["mesh"]["bind"], toml["api"]["bind"], *(rail["bind"] for rail in toml["rails"])]
        has_ipv6 = any(":" in ip for ip in ips)
        wrong += [f"{name}: with the addresses {ips} it listens at {bind}" for bind in binds
                  if bind.rsplit(":", 1)[0] != ("[::]" if has_ipv6 else "0.0.0.0")]
        with tempfile.NamedTemporaryFile("w", suffix=".toml") as file:
            file.write(text)
            file.flush()
            done = subprocess.run([AGENT, "--config", file.name, "--check"], capture_output=True, check=False, text=True)
            if done.returncode != 0:
                wrong.append(f"{name}: {done.stderr.strip()}")

if wrong:
    sys.exit("\n".join(wrong))
print(f"{len(objects) + 2} manifests are valid")
