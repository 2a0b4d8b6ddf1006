// The formats and elements of the status page.

export const NOT_KNOWN = "–";
const ROWS_MAX = 20; // rows shown of a long list
const SVG_TAGS = ["svg", "path"];

// ---- Formatting ----

export function count(number, one, several = `${one}s`) {
  return `${number.toLocaleString("en")} ${number === 1 ? one : several}`;
}

/// Formats a number with up to two decimals, aiming for three digits. The integer part is never shortened.
export function digits(number) {
  const after = number === 0 || number >= 99.95 ? 0 : number >= 9.995 ? 1 : 2;
  return number.toLocaleString("en", { minimumFractionDigits: after, maximumFractionDigits: after });
}

export function bytes(number) {
  if (number === null) return NOT_KNOWN;
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const at = units.findIndex((_, power) => number < 1000 * 1024 ** power);
  const unit = at < 0 ? units.length - 1 : at;
  return `${unit === 0 ? Math.round(number) : digits(number / 1024 ** unit)} ${units[unit]}`;
}

export function micros(number) {
  if (number < 1000) return `${Math.round(number)} µs`;
  return number < 1_000_000 ? `${digits(number / 1000)} ms` : `${digits(number / 1_000_000)} s`;
}

export function duration(seconds) {
  if (seconds < 90) return count(Math.ceil(seconds), "second");
  if (seconds < 90 * 60) return count(Math.round(seconds / 60), "minute");
  return seconds < 36 * 3600 ? count(Math.round(seconds / 3600), "hour") : count(Math.round(seconds / 86_400), "day");
}

export function pace(bytesPerSecond, secondsLeft) {
  const words = [bytesPerSecond && `${bytes(bytesPerSecond)}/s`, secondsLeft && `${duration(secondsLeft)} left`];
  return words.filter(Boolean);
}

export function clock(ms) {
  return new Date(ms).toLocaleTimeString();
}

// ---- Elements ----

/// Characters that hide or reorder text.
const CONTROLS = /[\p{Cc}\u202a-\u202e\u2066-\u2069]/gu;

/// Creates a DOM element. Children may be elements, strings or nested arrays of both; null and false are skipped.
export function make(tag, attributes, ...children) {
  const element = SVG_TAGS.includes(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  for (const child of children.flat(Infinity)) {
    if (child === null || child === false) continue;
    element.append(child instanceof Node ? child : document.createTextNode(String(child).replace(CONTROLS, "�")));
  }
  return element;
}

export const name = (text) => make("bdi", {}, text);
export const note = (...words) => make("small", {}, ...words);

/// Renders `words` with the status icon for `how` (WELL, BUSY or WRONG). The text must convey the status too.
export const state = (how, ...words) => make("span", { class: `state ${how}` }, ...words);

export function room(volume) {
  if (!volume.bytes_total) return null;
  const words = `${bytes(volume.bytes_free)} of ${bytes(volume.bytes_total)} free`;
  return make("p", { class: "room" }, meter(volume), " ", words);
}

export function meter({ bytes_total, bytes_free }) {
  const used = (bytes_total - bytes_free) / bytes_total;
  return make("meter", { value: used.toFixed(3), high: 0.9, optimum: 0, "aria-label": "used" });
}

/// Builds a table in which the first cell of each row is a row header. The ARIA roles are explicit because some
/// browsers drop the implicit ones in the narrow layout (`display: flex`).
export function table(headings, rows) {
  const row = (...cells) => make("tr", { role: "row" }, ...cells);
  const head = headings.map((words) => make("th", { role: "columnheader", scope: "col" }, words));
  const heading = (cell) => make("th", { role: "rowheader", scope: "row" }, cell);
  const figure = (cell) => make("td", { role: "cell" }, cell);
  const body = rows.map(([first, ...rest]) => row(heading(first), rest.map(figure)));
  return make("table", { role: "table" },
    make("thead", { role: "rowgroup" }, row(head)), make("tbody", { role: "rowgroup" }, body));
}

/// Builds a table that `applyFilter` shortens.
export const longList = (headings, rows) => make("div", { class: "list" }, table(headings, rows), note());

/// Shows the first rows of each long list that contain the text of the filter.
export function applyFilter() {
  const wanted = document.querySelector("#filter").value.trim().toLowerCase();
  for (const list of document.querySelectorAll(".list")) {
    const rows = list.querySelectorAll("tbody tr");
    let matching = 0;
    for (const row of rows) row.hidden = !row.textContent.toLowerCase().includes(wanted) || ++matching > ROWS_MAX;
    const shown = Math.min(matching, ROWS_MAX);
    list.lastChild.textContent = shown < rows.length ? `${shown} of ${rows.length} shown. The filter selects them.` : "";
  }
}

/// Patches the element at `selector` in place, changing only the nodes that differ. This preserves text selections
/// and keeps screen readers from repeating themselves.
export function update(selector, tag, attributes, children) {
  become(document.querySelector(selector), make(tag, attributes, children));
}

function become(old, wanted) {
  for (const { name: key } of [...old.attributes]) if (!wanted.hasAttribute(key)) old.removeAttribute(key);
  for (const { name: key, value } of wanted.attributes) old.setAttribute(key, value);
  const children = [...wanted.childNodes];
  while (old.childNodes.length > children.length) old.lastChild.remove();
  children.forEach((child, at) => {
    const there = old.childNodes[at];
    if (!there) old.append(child);
    else if (there.nodeName !== child.nodeName) there.replaceWith(child);
    else if (child instanceof Element) become(there, child);
    else if (there.data !== child.data) there.data = child.data;
  });
}
