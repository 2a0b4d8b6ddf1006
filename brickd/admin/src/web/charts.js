// The charts of the last hour, and the recent events. Every list in `history` begins with its latest entry.

import { NOT_KNOWN, bytes, clock, digits, longList, make, micros, name, note } from "./elements.js";

const SPAN_MIN_S = 120; // a chart covers less than an hour until there are enough samples
const HEIGHT = 100;

export function chartsPart(history) {
  const rate = (series) => series.map((value) => value / history.interval_s);
  const ratio = (series, by) => series.map((value, at) => (by[at] ? value / by[at] : null));
  const draw = (...parts) => chart(history.interval_s, ...parts);
  return make("section", {}, make("h2", {}, "The last hour ", note("on the bricks of the reachable hosts; a write counts in each replica")),
    make("div", { class: "charts" },
      draw("Throughput", (it) => `${bytes(it)}/s`, { read: rate(history.bytes_read), written: rate(history.bytes_written) }),
      draw("Operations", (it) => `${digits(it)}/s`, { now: rate(history.operations) }),
      draw("Latency", micros, { mean: ratio(history.total_us, history.operations) }),
      draw("Space", (it) => `${digits(100 * it)} %`, { used: ratio(history.bytes_used, history.bytes_total) }, 1)));
}

/// Draws `lines`, a series for each label, on a scale from 0 to `top`. A null leaves a gap.
function chart(interval, title, format, lines, top = Math.max(0, ...Object.values(lines).flat())) {
  const span = Math.max(SPAN_MIN_S, Object.values(lines)[0].length * interval);
  const step = (value, at, series) => value === null ? "" :
    `${at > 0 && series[at - 1] !== null ? "L" : "M"}${-at * interval} ${(HEIGHT * (1 - value / (top || 1))).toFixed(1)}h-${interval}`;
  const legend = Object.entries(lines).map(([label, [latest = null]], at) =>
    make("small", { class: `line${at}` }, ` ${label} ${latest === null ? NOT_KNOWN : format(latest)}`));
  const frame = { viewBox: `${-span} 0 ${span} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": title };
  return make("figure", {}, make("figcaption", {}, make("h3", {}, title), legend),
    make("svg", frame, Object.values(lines).map((series, at) => make("path", { class: `line${at}`, d: series.map(step).join("") }))),
    make("p", {}, note(`-${Math.round(span / 60)} min`), note(`0 to ${format(top)}`), note("now")));
}

export function eventsPart({ events }, now) {
  const when = (age) => (age < 12 * 3600_000 ? clock(now - age) : new Date(now - age).toLocaleString());
  const rows = events.map((event) => [when(event.age_ms), event.kind, name(event.host), name(event.text)]);
  return make("section", { class: "words" }, make("h2", {}, "Recent events"),
    rows.length > 0 ? longList(["Time", "Kind", "Host", "Event"], rows) : make("p", {}, "None since the hosts started."));
}
