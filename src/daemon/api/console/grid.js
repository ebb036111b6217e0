// Draws a matrix of paths: a table while it fits, otherwise a canvas with one square per path.

const MAX_WORDED = { columns: 8, rows: 16 };
/** Squares of at least this size have names beside them, in a margin of at most that width. */
const LABELS = { fromPx: 12, maxPx: 120, font: "11px system-ui, sans-serif" };

const namesOf = (cells, end) => [...new Set(cells.map((cell) => cell[end]))].sort(byName);
const isLarge = (cells) => namesOf(cells, "to").length > MAX_WORDED.columns || namesOf(cells, "from").length > MAX_WORDED.rows;

/**
 * `matrix` has the elements `box` and `note`, the `unit` of its rows, and optionally `open(from, to)` and a `width`.
 * A cell has `from`, `to`, `isBad`, the texts `state` and `more`, the class `look`, and optionally a `colour`.
 */
function drawMatrix(matrix, cells) {
  const width = matrix.width ?? matrix.box.clientWidth;
  show(matrix.box, [cells, width >> 5, matchMedia("(prefers-color-scheme: dark)").matches], () => {
    const [sources, heads] = [namesOf(cells, "from"), namesOf(cells, "to")];
    const byPath = new Map(cells.map((cell) => [`${cell.from}>${cell.to}`, cell]));
    const grid = sources.map((from) => heads.map((to) => byPath.get(`${from}>${to}`)));
    matrix.note.textContent = "";
    if (!cells.length) return "No path is bad.";
    return (isLarge(cells) ? picture : worded)(matrix, { grid, sources, heads, width });
  });
}

function worded({ open, unit }, { grid, sources, heads }) {
  const one = ({ from, to, state, more, look, colour }) => {
    const parts = [make("b", null, state), " ", make("small", null, more)];
    const className = `cell ${look}`;
    const element = open ? button(parts, `${unit} ${from}>${to}`, () => open(from, to), className) : make("div", { className }, parts);
    element.style.background = colour ?? "";
    return element;
  };
  return make("table", null, table(["from", ...heads], grid.map((cells, y) => [sources[y], ...cells.map((cell) => cell && one(cell))])));
}

function colourOf(look) {
  const sample = document.body.appendChild(make("i", { className: look }));
  const value = getComputedStyle(sample).getPropertyValue(look === "healthy" || look === "doubted" ? "--fill" : "--mark");
  sample.remove();
  return value;
}

/** Paints the squares and their names. Returns the size of a square, and the corner of the first. */
function paint(canvas, { grid, sources, heads, width }) {
  const pen = Object.assign(canvas.getContext("2d"), { font: LABELS.font });
  const hasLabels = width - LABELS.maxPx >= LABELS.fromPx * heads.length;
  const margin = (names) => (hasLabels ? Math.min(LABELS.maxPx, 6 + Math.ceil(Math.max(...names.map((name) => pen.measureText(name).width)))) : 0);
  const [left, top] = [margin(sources), margin(heads)];
  const side = Math.max(4, Math.min(24, Math.floor((width - left - 20) / heads.length)));
  Object.assign(canvas, { width: (left + side * heads.length) * devicePixelRatio, height: (top + side * grid.length) * devicePixelRatio });
  canvas.style.width = `${left + side * heads.length}px`;
  pen.scale(devicePixelRatio, devicePixelRatio);
  const colours = {};
  grid.forEach((cells, y) => cells.forEach((cell, x) => {
    if (!cell) return;
    pen.fillStyle = cell.colour ?? (colours[cell.look] ??= colourOf(cell.look));
    pen.fillRect(left + x * side, top + y * side, side - !cell.isBad, side - !cell.isBad);
  }));
  if (hasLabels) {
    Object.assign(pen, { font: LABELS.font, fillStyle: colourOf("notice"), textBaseline: "middle" });
    sources.forEach((name, y) => pen.fillText(name, 0, top + (y + 0.5) * side, left - 4));
    pen.rotate(-Math.PI / 2);
    heads.forEach((name, x) => pen.fillText(name, 4 - top, left + (x + 0.5) * side, top - 4));
  }
  return { side, left, top };
}

/** One canvas for any size. A faulty host shows as a line; a bad square is larger than a healthy one. */
function picture(matrix, layout) {
  const { grid, sources, heads } = layout;
  const canvas = make("canvas", { tabIndex: 0, role: "application" });
  canvas.ariaLabel = `${grid.length} by ${heads.length} ${matrix.unit}: arrow keys move${matrix.open ? ", Enter opens" : ""}`;
  canvas.dataset.key = "picture";
  const { side, left, top } = paint(canvas, layout);
  const mark = make("i", { style: { position: "absolute", width: `${side}px`, height: `${side}px`, outline: "2px solid", pointerEvents: "none" } });
  let [x, y] = [0, 0];
  const point = (column, row) => {
    const within = (value, count) => Math.max(0, Math.min(count - 1, Math.floor(value)));
    [x, y] = [within(column, heads.length), within(row, grid.length)];
    Object.assign(mark.style, { left: `${left + x * side}px`, top: `${top + y * side}px` });
    const { state, more } = grid[y][x] ?? { state: "no path" };
    matrix.note.textContent = `${sources[y]} > ${heads[x]}: ${[state, more].filter(Boolean).join(", ")}`;
    return [x, y];
  };
  const open = () => matrix.open?.(sources[y], heads[x]);
  canvas.onpointermove = canvas.onpointerdown = (event) => (matrix.chosen = point((event.offsetX - left) / side, (event.offsetY - top) / side));
  canvas.onclick = open;
  canvas.onkeydown = (event) => {
    const step = { ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, -1], ArrowDown: [0, 1] }[event.key];
    if (!step && event.key !== "Enter") return;
    event.preventDefault();
    if (!step) return open();
    matrix.chosen = point(x + step[0], y + step[1]);
    mark.scrollIntoView({ block: "nearest", inline: "nearest" });
  };
  // Until the operator chooses a square, the mark follows the first bad one.
  const worst = grid.findIndex((cells) => cells.some((cell) => cell?.isBad));
  point(...(matrix.chosen ?? (worst < 0 ? [0, 0] : [grid[worst].findIndex((cell) => cell?.isBad), worst])));
  return make("div", { style: { position: "relative", margin: "3px" } }, canvas, mark);
}
