// The traffic's charts, which share one time axis and its marks for faults and moves.

const CHARTS = [
  { title: "Requests per second", lines: { requests_per_s: "" }, format: amount },
  { title: "Errors per second", lines: { errors_per_s: "" }, format: amount, className: "critical" },
  { title: "Time to first token", lines: { first_token_p50_ms: "p50", first_token_p99_ms: "p99" }, format: duration },
  { title: "Time per token", lines: { per_token_p50_ms: "p50", per_token_p99_ms: "p99" }, format: duration },
  { title: "Cache hits", lines: { cache_hit_ratio: "" }, format: percent, top: 1 },
  { title: "Queued requests", lines: { queued: "" }, format: amount },
];
const MAX_MARK_TEXTS = 3;
const MAX_CLASS_CHARTS = 12;

/** The time of the point under the pointer; null for the newest. */
let pointedMs = null;

function shape(tag, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children.flat());
  return element;
}

/** The next of 1, 2, 5, 10, … at or above `value`. */
function roundUp(value) {
  const unit = 10 ** Math.floor(Math.log10(value || 1));
  return unit * [1, 2, 5, 10].find((factor) => factor * unit >= value);
}

/** For each point, the faults, recoveries and moves in its step. Events after the last point count for that one. */
function marksOf({ points, step_ms }, history) {
  const marks = points.map(([, { moves }]) => (moves ? [{ look: "move", text: `${moves} stream${moves > 1 ? "s" : ""} moved` }] : []));
  for (const event of history.toReversed()) {
    const look = severity(event);
    const at = Math.min(points.length - 1, Math.floor((event.ts - points[0][0]) / step_ms));
    if (look && look !== "well") marks[at]?.push({ look, text: event.text });
  }
  return marks;
}

function chart({ title, lines, format, top, target, className = "" }, points, marks) {
  const names = Object.keys(lines);
  top ??= roundUp(Math.max(0, ...points.flatMap(([, figures]) => names.map((name) => figures[name] ?? 0))));
  // A line ends where nothing was measured. Its round caps show a single point.
  const path = (name) => points.map(([, figures], x) =>
    figures[name] == null ? "" : `${points[x - 1]?.[1][name] == null ? "M" : "L"}${x + 0.5} ${100 - (100 * figures[name]) / top}h0`).join("");
  const upright = (x, look) => shape("path", { class: `mark ${look}`, d: `M${x + 0.5} 0V100` });
  const cursor = upright(-1, "cursor");
  const picture = shape("svg", { viewBox: `0 0 ${points.length} 100`, preserveAspectRatio: "none", "aria-hidden": true },
    marks.flatMap((all, x) => [...new Set(all.map((mark) => mark.look))].map((look) => upright(x, look))),
    target ? shape("path", { class: "mark warning", d: `M0 ${100 - (100 * target) / top}H${points.length}` }) : [],
    names.map((name) => shape("path", { class: `line ${lines[name]} ${className}`, d: path(name) })), cursor);
  const value = make("span");
  const axis = make("div", { className: "axis" }, [points[0], points.at(-1)].map(([ts]) => make("span", null, clock(ts))));
  const figure = make("figure", null, make("figcaption", null, make("b", null, title), " ", value), make("div", { className: "plot" }, make("small", null, format(top)), picture), axis);
  const point = (x) => {
    const [, figures] = points[x] ?? points.findLast(([, it]) => it[names[0]] != null) ?? points[0];
    value.replaceChildren(...names.map((name) => make("span", { className: `value ${lines[name]}` }, `${lines[name]} ${figures[name] == null ? "–" : format(figures[name])}`)));
    cursor.setAttribute("d", x < 0 ? "" : `M${x + 0.5} 0V100`);
  };
  return { figure, picture, point };
}

const classesOf = (points) => [...new Set(points.flatMap(([, figures]) => Object.keys(figures.first_token_by_class)))].sort(byName);

/** One chart of first tokens for each class, if there are several or one has a target. Those without one share a scale. */
function classCharts(points, marks, attainment) {
  const names = classesOf(points).slice(0, MAX_CLASS_CHARTS);
  const targets = names.map((name) => attainment.find((it) => it.class === name)?.goal?.ttft_ms);
  if (names.length < 2 && !targets[0]) return [];
  const series = names.map((name) => points.map(([ts, figures]) => [ts, figures.first_token_by_class[name] ?? {}]));
  const highest = (all) => Math.max(...all.map(([, times]) => times.p99_ms ?? 0));
  return names.map((name, at) => {
    const target = targets[at];
    const title = `First token of ${name}${target ? `, target ${duration(target)}` : ""}`;
    const top = roundUp(target ? Math.max(1.1 * target, highest(series[at])) : highest(series.flat()));
    return chart({ title, target, top, lines: { p50_ms: "p50", p99_ms: "p99" }, format: duration }, series[at], marks);
  });
}

function showCharts(traffic, { history, attainment }) {
  const { points } = traffic;
  const marks = marksOf(traffic, history);
  show($("charts"), [points, marks], () => {
    const groups = [CHARTS.map((one) => chart(one, points, marks)), classCharts(points, marks, attainment)];
    const charts = groups.flat();
    const point = (ms) => {
      pointedMs = ms;
      const x = points.findIndex(([ts]) => ts === ms);
      for (const one of charts) one.point(x);
      const marked = x < 0 ? marks.findLastIndex((all) => all.length) : x;
      const all = marks[marked] ?? [];
      const more = all.length > MAX_MARK_TEXTS && `and ${all.length - MAX_MARK_TEXTS} more`;
      const texts = all.slice(0, MAX_MARK_TEXTS).map(({ look, text }) => [make("span", { className: `tag ${look}` }, text), " "]);
      $("marked").replaceChildren(make("span", null, marked >= 0 && make("time", null, `${x < 0 ? "Last mark, " : ""}${clock(points[marked][0], true)} `), texts, more));
    };
    for (const { picture } of charts) {
      picture.onpointermove = (event) => {
        const { left, width } = picture.getBoundingClientRect();
        point(points[Math.floor((points.length * (event.clientX - left)) / width)]?.[0]);
      };
      picture.onpointerleave = () => point(null);
    }
    point(pointedMs);
    return groups.map((group) => make("div", null, group.map((one) => one.figure)));
  });
}
