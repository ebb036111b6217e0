// Polls the gateways' traffic, and draws the parts of the page that show it.

const TRAFFIC_MS = 2_000;
const MAX_MINUTES = 60;

/** Counts queries, so that a late response to an earlier choice is ignored. */
let trafficQueries = 0;
let gateways = [];

/** The start of the range: the chosen one, or that of the oldest gateway. A new one would be a dot in a whole hour. */
function since({ history, now_ms }) {
  if ($("range").value) return now_ms - 60_000 * $("range").value;
  const starts = gateways.map((gateway) => history.find((event) => event.kind === "start" && event.node === gateway)?.ts ?? 0);
  return starts.length ? Math.min(...starts, now_ms - 60_000) : 0;
}

/** Fills a filter. The chosen value stays, also if it has no traffic any more. */
function showOptions(select, values) {
  const chosen = select.value;
  const names = [...new Set([...values, chosen])].filter(Boolean).sort(byName);
  show(select, names, () => [make("option", { value: "" }, "all"), names.map((name) => make("option", { value: name }, name))]);
  select.value = chosen;
}

function showModels(models) {
  showOptions($("model"), Object.keys(models));
  $("models").parentElement.hidden = Object.keys(models).length < 2;
  show($("models"), models, () => {
    const cells = (figures) => CHARTS.map(({ lines, format }) => Object.keys(lines).map((name) => (figures[name] == null ? "–" : format(figures[name]))).join(", "));
    const rows = Object.entries(models).sort(([, one], [, other]) => other.requests_per_s - one.requests_per_s);
    const heads = CHARTS.map(({ title, lines }) => `${title.toLowerCase()} ${Object.values(lines).join(", ")}`);
    return table(["model, in the last minute", ...heads], rows.map(([model, figures]) => [model || "(no known model)", ...cells(figures)]));
  });
}

async function loadTraffic() {
  const number = ++trafficQueries;
  const from = since(newest);
  const minutes = Math.min(MAX_MINUTES, Math.ceil((newest.now_ms - from) / 60_000));
  const parameters = query({ model: $("model").value, class: $("request-class").value, minutes, sort: $("sort").value });
  const traffic = await ask(`mesh/traffic?${parameters}`).catch((error) => error);
  if (number !== trafficQueries || !newest) return;
  const silent = traffic.not_asked?.length && `no answer from ${traffic.not_asked.slice(0, 3).join(", ")}`;
  $("traffic-note").textContent = traffic instanceof Error ? `not live: ${traffic.message}` : silent || "";
  if (traffic instanceof Error) return;
  const hadGateways = gateways.length > 0;
  gateways = traffic.gateways;
  // The range depends on the gateways, which only the first response has named.
  if (!hadGateways && gateways.length) return loadTraffic();
  // A gateway that only watches has no traffic to show. A filter that matches nothing must stay within reach.
  const hasTraffic = traffic.requests.length > 0 || traffic.points.some(([, figures]) => Object.values(figures).some((value) => value > 0));
  $("traffic").hidden = $("notable").hidden = !hasTraffic && !$("model").value && !$("range").value;
  showCharts({ ...traffic, points: traffic.points.filter(([ts]) => ts + traffic.step_ms > from) }, newest);
  showClassStages(traffic.stage_ms_by_class);
  showModels(traffic.models);
  engineViews = traffic.engines;
  showHosts(newest);
  showOptions($("request-class"), [...classesOf(traffic.points), ...traffic.requests.map((request) => request.workload)]);
  showRequests(traffic.requests);
  if (gateways.length) await loadPairs();
  else hasPairs = false;
}

/** Called with each overview, so it stops with them and slows down with them in a large mesh. */
let trafficDue = 0;
function refreshTraffic() {
  if (performance.now() < trafficDue) return;
  trafficDue = Infinity;
  loadTraffic().finally(() => (trafficDue = performance.now() + TRAFFIC_MS));
}

for (const id of ["model", "range", "request-class", "sort"]) $(id).onchange = loadTraffic;
