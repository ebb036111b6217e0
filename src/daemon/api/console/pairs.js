// The matrix of prefill by decode engines, as gateways have timed their KV transfers. A pair opens to its ranks.

/** The colour of a GFS runs from green through yellow to red. It is translucent, so it suits both colour schemes. */
const tint = (gfs) => `hsl(${Math.round(135 * (1 - gfs) ** 4.5)} ${Math.round(55 + 45 * Math.sqrt(gfs))}% 48% / ${(0.22 + 0.6 * gfs).toFixed(2)})`;
const gfsOf = (pair) => pair.fault?.health.gfs ?? 0;
const isGray = (pair) => pair.fault != null && pair.fault.health.state !== "healthy";
const rankName = (engine, rank) => (rank == null ? engine : `${engine} rank ${rank}`);

/** `where` names the ranks that have the fault, if it spares the others. */
function pairCell(pair, where = "") {
  const { fault } = pair;
  if (pair.taken_out) return { look: "out", isBad: true, state: "taken out", more: pair.taken_out.reason };
  if (!fault && pair.age_ms == null) return { look: "doubted", isBad: false, state: "not measured", more: "" };
  const more = [
    `GFS ${gfsOf(pair).toFixed(2)}`,
    pair.transfers && !isGray(pair) && `p50 ${duration(pair.transfers.p50_ms)}, p99 ${duration(pair.transfers.p99_ms)}`,
    fault?.since_ms && `since ${clock(fault.since_ms)}`,
    isGray(pair) && fault.health.p99_latency_ms > 0 && `p99 delay ${duration(fault.health.p99_latency_ms)}, jitter ${duration(fault.health.jitter_ms)}`,
  ].filter(Boolean).join(", ");
  const [look, state] = isGray(pair) ? [fault.health.state, "gray"] : fault ? ["warning", "suspect"] : ["healthy", "healthy"];
  return { look, colour: tint(gfsOf(pair)), isBad: isGray(pair), state: state + where, more };
}

/** The cell of two engines, from their own entry and those of their gray ranks. */
function worstCell(entries) {
  const [worst] = entries.toSorted((one, other) => gfsOf(other) - gfsOf(one));
  const ranks = ["prefill", "decode"].flatMap((side) => {
    const numbers = entries.map((entry) => entry[`${side}_rank`]).filter((rank) => rank != null);
    return numbers.length ? rankName(worst[side], numbers.join(", ")) : [];
  });
  return pairCell(worst, ranks.length ? ` on ${ranks.join(" and ")}` : "");
}

const pairMatrix = { box: $("pair-matrix"), note: $("pair-pointed"), unit: "engines", open: openPair };
$("scale").append(...[0, 0.2, 0.4, 0.6].map((gfs) => make("span", { className: "tag", style: { background: tint(gfs) } }, String(gfs))));

let hasPairs = false;
let prefersPairs = false;

/** Shows one matrix. That of the agents comes first, because it also has the faults that gateways have found. */
function chooseMatrix() {
  const hasPaths = newest.rows.length > 0;
  $("pairs").hidden = !hasPairs || (hasPaths && !prefersPairs);
  $("paths").hidden = !hasPaths || !$("pairs").hidden;
  $("to-pairs").hidden = $("to-paths").hidden = !hasPairs || !hasPaths;
}

function switchMatrix() {
  prefersPairs = !prefersPairs;
  showMatrix(newest);
  $(prefersPairs ? "to-paths" : "to-pairs").focus();
  loadPairs();
}

$("to-pairs").onclick = $("to-paths").onclick = switchMatrix;

async function loadPairs() {
  const { pairs, omitted, not_asked = [], resolutions = {}, message } = await ask("mesh/pairs").catch((error) => error);
  const silent = not_asked.length && `no report from ${not_asked.slice(0, 3).join(", ")}`;
  const notes = [!pairs && `not live: ${message}`, omitted && `${omitted} more are not shown`, silent];
  $("pairs-note").textContent = notes.filter(Boolean).map((note) => `; ${note}`).join("");
  if (!pairs) return;
  const describe = ([model, it]) => `A handover of ${model} usually takes ${duration(it.usual_ms)}, and a stall of over ${duration(it.least_stall_ms)} is noticed.`;
  $("pairs-resolution").textContent = Object.entries(resolutions).map(describe).join(" ");
  hasPairs = pairs.length > 0;
  chooseMatrix();
  const groups = [...Map.groupBy(pairs, (pair) => `${pair.prefill}>${pair.decode}`).values()];
  drawMatrix(pairMatrix, groups.map((entries) => ({ from: entries[0].prefill, to: entries[0].decode, ...worstCell(entries) })));
}

function openPair(from, to) {
  detail(`KV transfers from ${from} to ${to}`, async () => {
    const { pairs } = await ask(`mesh/pairs?${query({ from, to })}`);
    if (!pairs.length) return "These engines are not a pair, or one of them is down.";
    const name = (engine, rank) => (rank == null ? engine : `rank ${rank}`);
    const ranks = { box: make("div", { className: "matrix scroll" }), note: make("p", { ariaLive: "polite" }), unit: "ranks", width: $("detail-body").clientWidth };
    drawMatrix(ranks, pairs.map((pair) => ({ from: name(from, pair.prefill_rank), to: name(to, pair.decode_rank), ...pairCell(pair) })));
    const line = (state, { evidence, inadmissible_for: classes }) => `${state}: ${evidence}. ${classes.length ? `Not admissible for ${classes.join(", ")}.` : ""}`;
    const lines = new Set(pairs.filter((pair) => pair.fault).map((pair) => line(isGray(pair) ? "Gray" : "Suspect", pair.fault)));
    const path = pairs[0].hosts?.join(">") ?? `${from}>${to}`;
    const order = pairs[0].taken_out ? { action: "put_back", path } : { action: "take_out", path, ttl: "1h" };
    return [ranks.box, ranks.note, [...lines].map((text) => make("p", null, text)), !newest.is_watching && orderButton(order)];
  });
}
