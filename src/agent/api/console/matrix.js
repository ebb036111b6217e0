// The matrix of prefill by decode hosts: a table while it fits, otherwise a canvas with one square per pair.

const MAX_WORDED = { columns: 8, rows: 16 };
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
  const unknown = cell.ratio == null ? "bandwidth unknown" : "the expected bandwidth";
  const gbps = `${cell.ratio == null ? "" : `${percent(cell.ratio)} of `}${cell.isAssumed ? unknown : `${cell.gbps} Gb/s`}`;
  const gfs = cell.gfs != null && !isDoubted(cell) && `GFS ${cell.gfs.toFixed(2)}`;
  const since = cell.since_ms && !cell.taken_out && `since ${clock(cell.since_ms)}`;
  return [state + (cell.only_rail ? ` on ${cell.only_rail}` : ""), [since, fault[cell.blame], cell.cause ?? gbps, gfs].filter(Boolean).join(", ")];
}

function showMatrix(mesh) {
  $("paths").hidden = !mesh.rows.length;
  for (const { source, cells } of mesh.rows) {
    const assumed = Object.values(mesh.assumed_gbps?.[source] ?? {});
    for (const cell of cells) Object.assign(cell, mesh.readings?.[source]?.[cell.to], { isAssumed: assumed.includes(cell.gbps) });
  }
  const every = new Set(mesh.rows.flatMap((row) => row.cells.map((cell) => cell.to)));
  const isLarge = (rows, columns) => columns > MAX_WORDED.columns || rows > MAX_WORDED.rows;
  $("narrow").hidden = !isLarge(mesh.rows.length, every.size);
  const narrow = $("only-bad").checked && !$("narrow").hidden;
  const rows = narrow ? mesh.rows.filter((row) => row.cells.some(isBad)) : mesh.rows;
  const columns = narrow ? new Set(rows.flatMap((row) => row.cells.filter(isBad).map((cell) => cell.to))) : every;
  const order = new Intl.Collator("en", { numeric: true }).compare;
  show($("matrix"), [rows, $("matrix").clientWidth >> 5, matchMedia("(prefers-color-scheme: dark)").matches, narrow], () => {
    const heads = [...columns].sort(order);
    const grid = rows.toSorted((one, other) => order(one.source, other.source)).map(({ source, cells }) => {
      const to = new Map(cells.map((cell) => [cell.to, cell]));
      return { source, cells: heads.map((head) => to.get(head)) };
    });
    if (!isLarge(grid.length, heads.length)) $("pointed").textContent = "";
    if (!grid.length) return "No path is bad.";
    return isLarge(grid.length, heads.length) ? picture(grid, heads) : worded(grid, heads);
  });
}

function worded(grid, heads) {
  const one = (source, cell) => {
    const [state, more] = words(source, cell);
    const parts = [make("b", null, state), " ", make("small", null, more)];
    return button(parts, `${source}>${cell.to}`, () => openPath(source, cell.to), look(cell));
  };
  return make("table", null, table(["from", ...heads], grid.map(({ source, cells }) => [source, ...cells.map((cell) => cell && one(source, cell))])));
}

/** The canvas square selected by the pointer or the arrow keys. */
let pointed = null;

/** One canvas for any mesh size. A faulty host shows as a line; a bad square is larger than a healthy one. */
function picture(grid, heads) {
  const side = Math.max(4, Math.min(24, Math.floor(($("matrix").clientWidth - 20) / heads.length)));
  const [width, height, scale] = [side * heads.length, side * grid.length, devicePixelRatio];
  const canvas = make("canvas", { tabIndex: 0, role: "application", width: width * scale, height: height * scale, style: { width: `${width}px` } });
  canvas.ariaLabel = `${grid.length} by ${heads.length} hosts: arrow keys move, Enter opens`;
  canvas.dataset.key = "picture";
  const colours = {};
  const colour = (name) => {
    const sample = $("pointed").appendChild(make("i", { className: name }));
    const value = getComputedStyle(sample).getPropertyValue(name === "healthy" || name === "doubted" ? "--fill" : "--mark");
    sample.remove();
    return value;
  };
  const pen = canvas.getContext("2d");
  pen.scale(scale, scale);
  grid.forEach(({ cells }, y) => cells.forEach((cell, x) => {
    if (!cell) return;
    pen.fillStyle = colours[look(cell)] ??= colour(look(cell));
    pen.fillRect(x * side, y * side, side - !isBad(cell), side - !isBad(cell));
  }));
  const mark = make("i", { style: { position: "absolute", width: `${side}px`, height: `${side}px`, outline: "2px solid", pointerEvents: "none" } });
  const point = (x, y) => {
    const within = (value, count) => Math.max(0, Math.min(count - 1, Math.floor(value)));
    pointed = [x, y] = [within(x, heads.length), within(y, grid.length)];
    Object.assign(mark.style, { left: `${x * side}px`, top: `${y * side}px` });
    const { source, cells } = grid[y];
    $("pointed").textContent = `${source} > ${heads[x]}: ${cells[x] ? words(source, cells[x]).join(", ") : "no path"}`;
  };
  const open = () => openPath(grid[pointed[1]].source, heads[pointed[0]]);
  canvas.onpointermove = canvas.onpointerdown = (event) => point(event.offsetX / side, event.offsetY / side);
  canvas.onclick = open;
  canvas.onkeydown = (event) => {
    const step = { ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, -1], ArrowDown: [0, 1] }[event.key];
    if (!step && event.key !== "Enter") return;
    event.preventDefault();
    if (!step) return open();
    point(pointed[0] + step[0], pointed[1] + step[1]);
    mark.scrollIntoView({ block: "nearest", inline: "nearest" });
  };
  const worst = grid.findIndex(({ cells }) => cells.some((cell) => cell && isBad(cell)));
  point(...(pointed ?? (worst < 0 ? [0, 0] : [grid[worst].cells.findIndex((cell) => cell && isBad(cell)), worst])));
  return make("div", { style: { position: "relative", margin: "3px" } }, canvas, mark);
}

function openPath(from, to) {
  detail(`${from} > ${to}`, async () => {
    const { paths, not_asked } = await ask(`mesh/paths?${query({ from, to })}`);
    if (!paths.length) return not_asked.length ? `${from} does not answer.` : "There is no such path.";
    return paths.map(({ path: { source, destination, rail }, health, samples = [], rules = [] }) => {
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
