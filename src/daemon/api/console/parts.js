// Helpers shared by the page. All data from the mesh enters the page as text, through `make`.

const $ = (id) => document.getElementById(id);

/** An element with these properties and children; a string becomes text. */
function make(tag, properties, ...children) {
  const { style, ...others } = properties ?? {};
  const element = Object.assign(document.createElement(tag), others);
  Object.assign(element.style, style);
  element.append(...children.flat(2).filter((child) => child != null && child !== false));
  return element;
}

/** `key` identifies the button after a redraw, and labels it for screen readers. */
function button(text, key, onclick, className = "link") {
  const element = make("button", { type: "button", className, onclick }, text);
  element.dataset.key = key;
  if (typeof text === "string") element.ariaLabel = key;
  return element;
}

/** Redraws an element only if `data` has changed, and preserves the keyboard focus. */
function show(element, data, draw) {
  const json = JSON.stringify(data);
  if (element.shown === json) return;
  element.shown = json;
  const key = element.contains(document.activeElement) && document.activeElement.dataset.key;
  element.replaceChildren(...[draw(data)].flat(2));
  if (key) focusOn(element, key);
}

/** Focuses the descendant of `element` with this key, or else `element` itself. */
function focusOn(element, key) {
  const found = [...element.querySelectorAll("[data-key]")].find((one) => one.dataset.key === key);
  if (!found) element.tabIndex = -1;
  (found ?? element).focus({ preventScroll: true });
}

/** Opens a dialog. On close the focus returns to the previous element, even if that was redrawn. */
function openDialog(dialog) {
  const [key, part] = [document.activeElement.dataset.key, document.activeElement.closest("section, header")];
  dialog.onclose = () => key && part && focusOn(part, key);
  dialog.showModal();
}

function table(heads, rows) {
  const row = ([first, ...others]) =>
    make("tr", null, make("th", { scope: "row" }, first), others.map((cell) => make("td", null, cell ?? "–")));
  const head = make("tr", null, heads.map((text) => make("th", { scope: "col" }, text)));
  return [make("thead", null, head), make("tbody", null, rows.map(row))];
}

/** Sorts d2 before d10. */
const byName = new Intl.Collator("en", { numeric: true }).compare;

/** In UTC, like the agent's messages and logs. */
const clock = (ms, seconds = false) => new Date(ms).toISOString().slice(11, seconds ? 19 : 16);
const percent = (share) => `${Math.round(share * 100)} %`;
const amount = (value) => String(value >= 100 ? Math.round(value) : Number(value.toPrecision(2)));
const duration = (ms) => (ms >= 1000 ? `${Number((ms / 1000).toPrecision(3))} s` : `${amount(ms)} ms`);

/** Calls the API and throws on an error status. The path is relative, so that the page works behind a proxy's prefix. */
async function call(path, { body, signal } = {}) {
  const token = sessionStorage.getItem("token");
  const headers = { ...(token && { authorization: `Bearer ${token}` }), ...(body && { "content-type": "application/json" }) };
  const method = body ? "POST" : "GET";
  signal ??= AbortSignal.timeout(10_000);
  const answer = await fetch(`v1/${path}`, { method, headers, body: body && JSON.stringify(body), signal });
  if (answer.ok) return answer;
  const problem = await answer.json().catch(() => ({}));
  throw Object.assign(new Error(problem.detail ?? `status ${answer.status}`), { status: answer.status });
}

const ask = async (path, options) => (await call(path, options)).json();
const query = (pairs) => new URLSearchParams(Object.entries(pairs).filter(([, value]) => value));

/** Opens the dialog at once, and fills it with the result of `load`. */
async function detail(title, load) {
  $("detail-title").textContent = title;
  $("detail-body").replaceChildren("loading…");
  openDialog($("detail"));
  const parts = await load().catch((error) => error.message);
  if ($("detail-title").textContent === title) $("detail-body").replaceChildren(make("div", null, parts));
}
