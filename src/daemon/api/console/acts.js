// Operator actions: giving orders and looking up requests.

/** The members that an order may name. */
let members = [];

function title({ action, host, path }) {
  const titles = {
    advise: "Advise only",
    normal: "Cancel order",
    drain: `Drain ${host}`,
    undrain: `Undrain ${host}`,
    take_out: `Take out ${path}`,
    put_back: `Put back ${path}`,
  };
  return titles[action] ?? action;
}

/** An order with a duration opens a dialog first; a cancellation is sent at once. */
function orderButton(order, className, text = title(order)) {
  const press = () => (order.ttl ? propose(order) : give(order).catch((error) => ($("outcome").textContent = error.message)));
  return button(order.ttl ? `${text}…` : text, title(order), press, className);
}

async function give(body) {
  const { order, unconfirmed, replaced = [], warnings = [] } = await ask("orders", { body });
  const silent = unconfirmed.length ? ` Not confirmed by ${unconfirmed.join(", ")}.` : "";
  const notes = [...replaced.map((line) => ` It replaces: ${line.text}.`), ...warnings.map((text) => ` Warning: ${text}.`)];
  $("outcome").textContent = `Ordered: ${order.text}.${silent}${notes.join("")}`;
  $("detail").close();
}

function propose(order) {
  const isMode = order.action === "advise";
  $("act-title").textContent = title(order) + (isMode ? ": if no path is admissible, use the least bad" : "");
  $("act-whom").hidden = !isMode;
  $("act-host").replaceChildren(make("option", { value: "" }, "every host"), ...members.map((node) => make("option", null, node)));
  $("act-ttl").value = order.ttl;
  $("act-reason").value = $("act-error").textContent = "";
  $("give").onsubmit = (event) => {
    event.preventDefault();
    const host = isMode ? $("act-host").value || undefined : order.host;
    give({ ...order, host, ttl: $("act-ttl").value, reason: $("act-reason").value }).then(
      () => $("act").close(),
      (error) => ($("act-error").textContent = error.message),
    );
  };
  openDialog($("act"));
}

async function find(id) {
  $("id").value = id;
  $("why").textContent = "searching all hosts…";
  const { line, text } = await ask(`mesh/why?${new URLSearchParams({ id })}`).catch((error) => ({ line: error.message }));
  if ($("id").value !== id) return;
  $("why").textContent = line;
  $("explained").textContent = text ?? "";
  $("explained").hidden = !text;
}

async function listDecisions() {
  try {
    const { decisions, not_asked } = await ask(`mesh/decisions?${query({ class: $("class").value.trim(), outcome: $("which").value, limit: 30 })}`);
    const open = (id) => button(id, id, () => find(id).then(() => $("why").focus()));
    const rows = decisions.map((one) => [open(one.id), one.ts && clock(one.ts, true), one.class, one.outcome, one.chosen]);
    const caption = `${rows.length} decisions${not_asked.length ? `; no answer from ${not_asked.join(", ")}` : ""}`;
    $("decisions").replaceChildren(make("caption", null, caption), ...table(["decision", "time", "class", "outcome", "chosen"], rows));
  } catch (error) {
    $("decisions").replaceChildren(make("caption", null, error.message));
  }
}

function onSubmit(id, work) {
  $(id).onsubmit = (event) => {
    event.preventDefault();
    work();
  };
}

onSubmit("find", () => find($("id").value));
onSubmit("filter", listDecisions);
$("recent").ontoggle = () => $("recent").open && listDecisions();
$("advise").onclick = () => propose({ action: "advise", ttl: "30m" });
for (const close of document.querySelectorAll(".close")) close.onclick = () => close.closest("dialog").close();
