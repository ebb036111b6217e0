// The matrix of prefill by decode hosts, as their agents have probed the paths.

const STATES = {
  healthy: "healthy",
  restored: "restored",
  degraded_usable: "gray",
  degraded_restricted: "gray, restricted",
  quarantine_candidate: "unusable",
  quarantined: "unusable",
};

const isBad = (cell) => cell.taken_out || !["healthy", "restored"].includes(cell.state);
const isDoubted = (cell) => cell.doubt && !isBad(cell);
const look = (cell) => (cell.taken_out ? "out" : isDoubted(cell) ? "doubted" : cell.state);

/** A cell's state and details, as text. */
function words(source, cell) {
  const state = cell.taken_out ? "taken out" : isDoubted(cell) ? cell.doubt : cell.is_recovering ? "recovering" : (STATES[cell.state] ?? cell.state);
  const fault = { source: `${source}'s fault`, destination: `${cell.to}'s fault`, between: "the network's fault" };
  const declared = cell.isAssumed ? "bandwidth unknown" : `${cell.gbps} Gb/s`;
  const gbps = cell.ratio == null ? declared : `${percent(cell.ratio)} of the expected bandwidth`;
  const gfs = cell.gfs != null && !isDoubted(cell) && `GFS ${cell.gfs.toFixed(2)}`;
  const since = cell.since_ms && !cell.taken_out && `since ${clock(cell.since_ms)}`;
  return [state + (cell.only_rail ? ` on ${cell.only_rail}` : ""), [since, fault[cell.blame], cell.cause ?? gbps, gfs].filter(Boolean).join(", ")];
}

const hostMatrix = { box: $("matrix"), note: $("pointed"), unit: "hosts", open: openPath };

function showMatrix(mesh) {
  chooseMatrix();
  const all = mesh.rows.flatMap(({ source, cells }) => cells.map((cell) => {
    const isAssumed = Object.values(mesh.assumed_gbps?.[source] ?? {}).includes(cell.gbps);
    const [state, more] = words(source, { ...cell, ...mesh.readings?.[source]?.[cell.to], isAssumed });
    return { from: source, to: cell.to, isBad: isBad(cell), look: look(cell), state, more };
  }));
  $("narrow").hidden = !isLarge(all);
  const wanted = $("only-bad").checked && !$("narrow").hidden ? all.filter((cell) => cell.isBad) : all;
  const [rows, columns] = ["from", "to"].map((end) => new Set(namesOf(wanted, end)));
  drawMatrix(hostMatrix, all.filter((cell) => rows.has(cell.from) && columns.has(cell.to)));
}

function openPath(from, to) {
  detail(`${from} > ${to}`, async () => {
    const { paths, not_asked } = await ask(`mesh/paths?${query({ from, to })}`);
    if (!paths.length) return not_asked.length ? `${from} does not answer.` : "There is no such path.";
    // A path between engines has no rail of its own, and so no bandwidth. The matrix of KV transfers shows it.
    return paths.filter(({ gbps }) => gbps > 0).map(({ path: { source, destination, rail }, health, samples = [], rules = [] }) => {
      const path = `${source}>${destination}/${rail}`;
      const most = Math.max(...samples.map((sample) => sample.latency_ms), 0.001);
      const said = (sample) => (sample.drop_rate >= 1 ? "lost" : sample.latency_ms.toFixed(2));
      const bar = (sample) => make("i", { className: sample.drop_rate > 0 ? "critical" : "", style: { height: `${(100 * sample.latency_ms) / most}%` } });
      const meets = (order) => order.host === source && order.to === destination && (order.rail ?? rail) === rail;
      const isOut = newest.orders.findLast(meets)?.action === "take_out";
      const order = isOut ? { action: "put_back", path } : { action: "take_out", path, ttl: "1h" };
      return [
        make("p", null, make("b", null, path), " ", make("span", { className: `tag ${health.state}` }, health.state), " ", orderButton(order)),
        make("div", { className: "samples", ariaHidden: "true" }, samples.map(bar)),
        make("p", null, make("small", null, `Samples in ms, oldest first: ${samples.map(said).join(", ") || "none"}`)),
        make("ul", null, rules.map((rule) => make("li", null, rule))),
      ];
    });
  });
}
