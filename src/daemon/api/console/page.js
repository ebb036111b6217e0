// Streams overviews of the mesh, draws them, and shows their age.

/** Milliseconds by which an overview may be late before the page counts as stale. */
const GRACE_MS = 3_000;
const AGAIN_MS = 1_000;

/** The newest overview, its arrival time on the browser's clock, and the current stream error. */
let newest = null;
let came = 0;
let trouble = "";

function draw(mesh) {
  const first = mesh.findings.find((finding) => finding.text === mesh.headline);
  const steps = ({ next, alert }, className) => [
    next ? orderButton(next, className) : [],
    " ",
    alert ? button("What to do", `What to do at ${alert}`, () => runbook(alert)) : [],
  ];
  const parts = (finding) => mesh.diagnoses[mesh.findings.indexOf(finding)] ?? { line: mesh.headline };
  const basis = ({ evidence, advice }) => [["Evidence: ", evidence], ["Action: ", advice]]
    .filter(([, text]) => text).map(([label, text]) => make("p", { className: "basis" }, make("b", null, label), text));
  members = mesh.hosts.filter((host) => host.condition !== "down").map((host) => host.node);
  $("mesh").hidden = false;
  $("verdict").className = first?.level ?? "well";
  show($("headline"), parts(first).line, (text) => text);
  show($("basis"), parts(first), basis);
  show($("next"), { next: first?.next, alert: first?.alert }, (finding) => steps(finding, "main"));
  document.title = `Seam: ${parts(first).line}`;
  const others = mesh.findings.filter((finding) => finding !== first);
  $("wrong").hidden = !others.length;
  show($("findings"), others, () => others.map((finding) =>
    make("li", null, make("span", { className: `tag ${finding.level}` }, finding.level), " ", parts(finding).line, " ", steps(finding), basis(parts(finding)))));
  const isRepeated = (answer) => mesh.findings.some((finding) => answer.includes(finding.text));
  const notable = mesh.answers.filter(({ question, answer }) => !mesh.all_clear.includes(question) && !isRepeated(answer));
  // The questions and modes are about hosts and their paths, which only agents report.
  const hasAgents = mesh.rows.length > 0 || mesh.hosts.some((host) => host.pool);
  $("answers").parentElement.hidden = !hasAgents || !notable.length;
  $("orders").parentElement.hidden = !hasAgents && !mesh.orders.length;
  $("advise").hidden = !hasAgents;
  $("recent").hidden = !hasAgents && $("pairs").hidden;
  $("h-hosts").textContent = hasAgents ? "Hosts" : "Engines and gateways";
  show($("answers"), notable, (answers) => answers.map(({ question, answer }) => [make("dt", null, question), make("dd", null, answer)]));
  show($("orders"), mesh.orders.map(({ text, by, end }) => ({ text, by, end })), (orders) => {
    const line = ({ text, by, end }) => make("li", null, text, make("small", null, ` (given at ${by}) `), end && orderButton(end, "link", "Cancel order"));
    return orders.length ? orders.map(line) : make("li", null, "No active orders.");
  });
  showTargets(mesh);
  showHosts(mesh);
  showMatrix(mesh);
  showHour(mesh);
  refreshTraffic();
}

function runbook(alert) {
  detail(alert, async () => make("p", { className: "prose" }, await (await call(`runbook/${encodeURIComponent(alert)}`)).text()));
}

const isLate = () => performance.now() - came > (newest?.next_in_ms ?? 0) + GRACE_MS;

function showAge() {
  const isOld = newest != null && (trouble !== "" || isLate());
  const seconds = Math.round((performance.now() - came) / 1000);
  document.body.classList.toggle("stale", isOld);
  $("age").textContent = newest ? `as ${newest.by} saw the mesh at ${clock(newest.now_ms, true)} UTC, ${isOld ? `${seconds} s ago` : "live"}` : "";
  $("stale").hidden = !isOld && !trouble;
  const old = newest && `Not live: showing data from ${clock(newest.now_ms, true)} UTC, and ${trouble || "the agent has sent nothing since"}. You can open this page on any other agent.`;
  show($("stale"), old ?? trouble, (text) => text);
  if (isOld) document.title = "Seam: not live";
}

/** Reads the stream until it breaks, stalls, or the tab is hidden. `EventSource` cannot send the token. */
async function read() {
  const stop = new AbortController();
  let heard = performance.now();
  const watch = setInterval(() => {
    if (document.hidden || performance.now() - heard > (newest?.next_in_ms ?? 0) + 3 * GRACE_MS) stop.abort();
  }, AGAIN_MS);
  try {
    const reader = (await call("mesh/stream", { signal: stop.signal })).body.pipeThrough(new TextDecoderStream()).getReader();
    for (let text = "", part; !(part = await reader.read()).done; ) {
      const events = (text + part.value).split("\n\n");
      text = events.pop();
      const last = events.findLast((event) => event.startsWith("data: "));
      if (!last) continue;
      [newest, came, heard, trouble] = [JSON.parse(last.slice("data: ".length)), performance.now(), performance.now(), ""];
      draw(newest);
      showAge();
    }
  } finally {
    clearInterval(watch);
    stop.abort();
  }
}

function askForToken() {
  $("headline").textContent = sessionStorage.getItem("token") ? "That is not this agent's token." : "This agent requires its token (api.token_file).";
  $("headline").shown = null;
  show($("basis"), null, () => []);
  $("next").hidden = $("mesh").hidden = true;
  $("entry").hidden = false;
  $("token").focus();
  return new Promise((entered) => onSubmit("entry", () => {
    // A header value allows only these characters, and a valid token has no others.
    sessionStorage.setItem("token", $("token").value.trim().replace(/[^!-~]/g, "?"));
    $("token").value = "";
    $("entry").hidden = true;
    $("next").hidden = false;
    entered();
  }));
}

async function follow() {
  for (;;) {
    if (document.hidden) await new Promise((seen) => document.addEventListener("visibilitychange", seen, { once: true }));
    const error = await read().catch((error) => error);
    if (error?.status === 401) {
      [newest, trouble] = [null, ""];
      await askForToken();
    } else if (!document.hidden) {
      trouble = error?.status ? `the request failed: ${error.message}` : "the agent does not answer";
      showAge();
      await new Promise((over) => setTimeout(over, AGAIN_MS));
    }
  }
}

$("only-bad").onchange = () => showMatrix(newest);
setInterval(showAge, AGAIN_MS);
follow();
