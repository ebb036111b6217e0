// The table of hosts, with their engines' ranks as a heat map, and their NICs.

/** A rank is marked from this multiple of its peers' median time per token, before routing counts it as slow. */
const BEHIND = 1.5;

/** The engines as the gateways know them. */
let engineViews = [];

const peersKey = (engine) => JSON.stringify([engine.role, engine.models[0]]);

/** For each group of engines with one role and model: the requests of its busiest rank, and its median time per token. */
function scalesOf(engines) {
  return new Map([...Map.groupBy(engines, peersKey)].map(([key, peers]) => {
    const ranks = peers.flatMap((engine) => engine.ranks);
    const times = ranks.map((rank) => rank.token_time_ms).filter((ms) => ms != null).sort((one, other) => one - other);
    return [key, { most: Math.max(1, ...ranks.map((rank) => rank.requests)), median: times[(times.length - 1) >> 1] }];
  }));
}

/** A rank's class and its condition in words. */
function paceOf(engine, rank, { median }) {
  if (engine.unreachable) return ["critical", "unreachable"];
  if (rank.state !== "up") return ["critical", engine.down_reason ?? rank.state];
  if (rank.wrong) return ["critical", "wrong output"];
  if (rank.ejected) return ["critical", "ejected"];
  if (rank.failing) return ["critical", "failing"];
  if (engine.draining) return ["draining", "draining"];
  if (rank.slow) return ["degraded_restricted", "slow"];
  if (rank.nic_fault) return ["degraded_restricted", rank.nic_fault];
  return rank.token_time_ms >= BEHIND * median ? ["warning", "behind"] : ["well", "up"];
}

function rankCell(rank, [className, condition], scale) {
  const kv = rank.kv_tokens > 0 && `KV memory ${percent(1 - rank.kv_tokens_free / rank.kv_tokens)}`;
  const pace = rank.token_time_ms != null && `${duration(rank.token_time_ms)} per token`;
  const title = [`rank ${rank.rank}: ${condition}`, `${rank.requests} requests`, `${rank.waiting} waiting`, pace, kv].filter(Boolean).join(", ");
  const load = make("i", { style: { height: `${(100 * rank.requests) / scale.most}%` } });
  return make("span", { className, title, role: "img", ariaLabel: title }, load, make("b", null, String(rank.requests)));
}

/** An engine's ranks, with its model and a note on those that have trouble. Its name is added if its host has another. */
function engineCard(engine, scale) {
  const paces = engine.ranks.map((rank) => paceOf(engine, rank, scale));
  const troubles = paces.flatMap(([look, condition], at) => (look === "well" ? [] : [[engine.ranks[at].rank, condition]]));
  const isWhole = troubles.length === paces.length && troubles.every(([, condition]) => condition === troubles[0][1]);
  const note = isWhole ? troubles[0]?.[1] : troubles.map(([rank, condition]) => `rank ${rank} ${condition}`).join(", ");
  const words = [engine.agent && engine.agent !== engine.name && engine.name, engine.models[0], note].filter(Boolean).join(", ");
  const ranks = make("div", { className: "ranks" }, engine.ranks.map((rank, at) => rankCell(rank, paces[at], scale)));
  return { host: engine.agent ?? engine.name, isWell: !troubles.length, element: make("div", { title: engine.url }, ranks, make("small", null, words)) };
}

function hostRow(host, nics, cards, isWatching) {
  const { node, roles, pool, condition, words, engine, sessions, waiting, kv_used, token_time_ms } = host;
  const isDrained = ["draining", "empty"].includes(condition);
  const takesWork = condition !== "down" && (engine || roles.some((role) => role !== "prefill"));
  const order = isDrained ? { action: "undrain", host: node } : { action: "drain", host: node, ttl: "1h" };
  return [
    [node, nics && nicTags(nics)],
    make("span", { className: `tag ${condition}` }, words),
    roles.join(", ").replace("prefill, decode", "both").replace("router", "gateway") + (pool ? ` (${pool})` : ""),
    cards?.map((card) => card.element) ?? (engine && [engine.state, ...engine.models.slice(0, 1)].join(", ")),
    sessions?.join(" of "),
    waiting?.toString(),
    kv_used == null ? null : percent(kv_used),
    token_time_ms == null ? null : `${token_time_ms.toFixed(1)} ms`,
    takesWork && (isDrained || !isWatching) ? orderButton(order, "link", isDrained ? "Undrain" : "Drain") : "",
  ];
}

function showHosts({ hosts, nics: allNics = {}, is_watching }) {
  show($("hosts"), [hosts, allNics, is_watching, engineViews], () => {
    const nics = new Map(Object.entries(allNics));
    const scales = scalesOf(engineViews);
    const cards = Map.groupBy(engineViews.map((engine) => engineCard(engine, scales.get(peersKey(engine)))), (card) => card.host);
    const isWell = ({ node, condition }) => condition === "ready" && !nics.get(node)?.some((nic) => nic.fault) && !cards.get(node)?.some((card) => !card.isWell);
    const rank = (host) => 2 * isWell(host) + !host.roles.includes("decode");
    const sorted = hosts.toSorted((one, other) => rank(one) - rank(other) || byName(one.node, other.node));
    const heads = ["host", "state", "role", "engine: requests by rank", "sessions", "waiting", "KV memory", "token time", "order"];
    return table(heads, sorted.map((host) => hostRow(host, nics.get(host.node), cards.get(host.node), is_watching)));
  });
}

/** A host's NICs, the faulty ones first and with their faults. */
function nicTags(nics) {
  const tag = ({ name, rdma_layer, is_up, gbps, fault, saturated, ...rates }) => {
    const count = (value) => (Number.isFinite(value) ? amount(value) : "unknown");
    const rate = (bytes) => count(bytes / 1.25e8);
    const title = [
      rdma_layer ? `RDMA over ${rdma_layer}` : "network device",
      is_up ? `${gbps ?? "?"} Gb/s` : "down",
      `sends ${rate(rates.sent_bytes_per_s)} and receives ${rate(rates.received_bytes_per_s)} Gb/s`,
      `per second: ${count(rates.errors_per_s)} link errors, ${count(rates.retransmissions_per_s)} retransmissions, ${count(rates.congestion_notices_per_s)} congestion notices`,
      ...saturated.map((counter) => `${counter} is saturated`),
    ].join("\n");
    return [make("span", { className: `tag ${fault ? "critical" : is_up ? "well" : "out"}`, title }, fault ? `${name} ${fault}` : name), " "];
  };
  return make("div", { className: "nics" }, nics.toSorted((one, other) => !one.fault - !other.fault).map(tag));
}
