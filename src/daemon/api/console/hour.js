// The last hour: a timeline lane for each host and path with events, and the same events as a list.

const HOUR_MS = 3_600_000;
const MAX_LANES = 14;
const MAX_LINES = 200;

/** The class that colours an event; empty if it is neither good nor bad news. */
function severity({ kind, text, path }) {
  if (path) return ["healthy", "restored"].includes(path[2]) ? "well" : "warning";
  if (kind === "start" || /^resolved: | (up|has recovered)$/.test(text)) return "well";
  if (/ (left|discovered|removed)$/.test(text)) return "";
  return { gone: "critical", engine: "critical", other: "warning" }[kind] ?? "";
}

function showHour({ history, now_ms }) {
  show($("history"), history.slice(0, MAX_LINES), (newest) => {
    const line = (one) => make("li", null, make("time", null, clock(one.ts, true)), " ", one.text);
    return newest.length ? newest.map(line) : make("li", null, "No events.");
  });
  // The axis starts just before the first event, so that the events of a new mesh do not overlap.
  const end = Math.ceil(now_ms / 10_000) * 10_000;
  const start = Math.max(end - HOUR_MS, Math.floor((history.at(-1)?.ts ?? end) / 60_000 - 0.1) * 60_000);
  show($("lanes"), [history.length, history[0], end], () => {
    const at = (ts) => (100 * (Math.max(ts, start) - start)) / (end - start);
    const lanes = Map.groupBy(history, (one) => one.path?.[0] ?? one.node);
    const span = (from, to, className, title) => make("i", { className, title, style: { left: `${at(from)}%`, width: `${at(to) - at(from)}%` } });
    // A path's measurements are void once its destination goes down or restarts.
    const lives = history.filter((one) => one.kind === "gone" || one.kind === "start");
    const forgotten = ({ ts, path }) => lives.findLast((one) => one.ts > ts && path[0].includes(`>${one.node}/`))?.ts ?? end;
    const marks = (events) => events.map((one, newer) => {
      if (one.path) return span(one.ts, Math.min(events[newer - 1]?.ts ?? end, forgotten(one)), one.path[2], one.text);
      return span(one.ts, one.ts, severity(one), one.text);
    });
    const lane = ([name, events]) => {
      const first = events.at(-1);
      const before = first.path && span(start, first.ts, first.path[1], first.path[1]);
      return [make("span", { title: name }, name), make("div", { className: "lane" }, before, marks(events).reverse())];
    };
    const more = lanes.size > MAX_LANES ? `and ${lanes.size - MAX_LANES} more` : "";
    const axis = make("div", { className: "axis" }, [start, (start + end) / 2, end].map((ts) => make("span", null, clock(ts, end - start < HOUR_MS / 6))));
    const newest = [...lanes].slice(0, MAX_LANES).sort(([one], [other]) => one.localeCompare(other));
    return lanes.size ? [...newest.map(lane), make("span", null, more), axis] : [];
  });
}
