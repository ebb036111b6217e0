// Engines with their ranks as a heat map, and the NICs of a host.

/** A rank is marked from this multiple of its peers' median time per token, before routing counts it as slow. */
const BEHIND = 1.5;
const ROLES = { prefill: "Prefill", decode: "Decode", both: "Aggregated" };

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

function showEngines(engines) {
  $("fleet").hidden = !engines.length;
  show($("engines"), engines, () => {
    const scales = scalesOf(engines);
    const card = (engine) => {
      const scale = scales.get(peersKey(engine));
      const paces = engine.ranks.map((rank) => paceOf(engine, rank, scale));
      const cell = (rank, at) => {
        const [className, condition] = paces[at];
        const kv = rank.kv_tokens > 0 && `KV memory ${percent(1 - rank.kv_tokens_free / rank.kv_tokens)}`;
        const pace = rank.token_time_ms != null && `${duration(rank.token_time_ms)} per token`;
        const title = [`rank ${rank.rank}: ${condition}`, `${rank.requests} requests`, `${rank.waiting} waiting`, pace, kv].filter(Boolean).join(", ");
        const load = make("i", { style: { height: `${(100 * rank.requests) / scale.most}%` } });
        return make("span", { className, title, role: "img", ariaLabel: title }, load, make("b", null, String(rank.requests)));
      };
      const troubles = paces.flatMap(([look, condition], at) => (look === "well" ? [] : [[engine.ranks[at].rank, condition]]));
      const isWhole = troubles.length === paces.length && troubles.every(([, condition]) => condition === troubles[0][1]);
      const note = isWhole ? troubles[0][1] : troubles.map(([rank, condition]) => `rank ${rank} ${condition}`).join(", ");
      const head = make("p", { title: engine.url }, make("b", null, engine.name), " ", note);
      return { engine, isWell: !troubles.length, element: make("div", null, head, make("div", { className: "ranks" }, engine.ranks.map(cell))) };
    };
    const cards = engines.map(card).sort((one, other) => one.isWell - other.isWell || byName(one.engine.name, other.engine.name));
    return Object.entries(ROLES).flatMap(([role, title]) => {
      const own = cards.filter((one) => one.engine.role === role).map((one) => one.element);
      return own.length ? [make("h3", { className: "across" }, title), ...own] : [];
    });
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
