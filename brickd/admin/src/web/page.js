// The status page of a pool: polls brickd for pool.json every two seconds and renders it.
//
// Users choose the names of volumes, hosts and directories. All text enters the page through `make`, as text nodes,
// so a name cannot inject markup. A null in the reply means unknown and is shown as a dash.

import {
  NOT_KNOWN, applyFilter, bytes, clock, count, digits, longList, make, meter, micros, name, note, pace, room, state, table, update,
} from "./elements.js";
import { chartsPart, eventsPart } from "./history.js";

const ASK_EVERY_MS = 2_000;
const ANSWER_WITHIN_MS = 10_000;
const RATES_OF_MS = 10_000; // window over which rates are averaged

const WELL = "well";
const BUSY = "busy";
const WRONG = "wrong";

// ---- Polling ----

let lastHost = "brickd";
let bounds = []; // upper bounds of the latency histogram buckets, in microseconds
let lastAnswer = Date.now();

async function ask() {
  // fetch refuses a URL with credentials, which a relative one would inherit from the page.
  const signal = AbortSignal.timeout(ANSWER_WITHIN_MS);
  const answer = await fetch(new URL("pool.json", location.origin + location.pathname), { cache: "no-store", signal });
  if (!answer.ok) throw new Error(`HTTP status ${answer.status}`);
  return answer.json();
}

async function askAndShow() {
  let trouble = "does not respond";
  try {
    const pool = await ask();
    lastHost = pool.host;
    bounds = pool.bounds_us;
    trouble = "sent a reply that this page cannot display";
    showPool(pool);
    lastAnswer = Date.now();
  } catch (error) {
    showTrouble(`${lastHost} ${trouble}`, error.message);
  }
}

async function askForEver() {
  for (;;) {
    await askAndShow();
    await new Promise((done) => setTimeout(done, ASK_EVERY_MS));
  }
}

// ---- Rates ----

const samples = new Map(); // per counter: [{ at, value }], oldest first

/// Records a counter sample and returns the increase over the rate window as { by, seconds }.
/// Returns null for the first sample after a counter reset. Call once per counter and reply.
function growth(key, value, now) {
  const name = JSON.stringify(key);
  const before = samples.get(name) ?? [];
  const isAnew = value === null || before.some((one) => one.value > value || one.at >= now);
  const kept = isAnew ? [] : before;
  while (kept.length > 1 && now - kept[1].at >= RATES_OF_MS) kept.shift();
  const first = kept[0];
  if (value !== null) kept.push({ at: now, value });
  samples.set(name, kept);
  return first ? { by: value - first.value, seconds: (now - first.at) / 1000 } : null;
}

function perSecond(key, value, now) {
  const grown = growth(key, value, now);
  return grown && grown.by / grown.seconds;
}

/// Drops the samples of clients and bricks that were not in the latest reply.
function forgetOldSamples(now) {
  for (const [name, kept] of samples) {
    if (kept.length === 0 || kept.at(-1).at < now) samples.delete(name);
  }
}

// ---- Page sections, top to bottom ----

function showPool(pool) {
  const problems = pool.problems.length;
  const full = pool.volumes.flatMap((volume) => volume.quotas).filter((quota) => quota.used >= quota.limit).length;
  const says = (problems === 0 ? "Healthy" : count(problems, "problem")) + (full ? `; ${count(full, "quota")} at the limit` : "");
  document.title = `${says} – ${pool.host}`;
  update("header", "header", { role: "status", class: problems === 0 ? WELL : WRONG }, [
    make("h1", {}, says, " ", note("pool status from ", name(pool.host))),
    problems > 0 && make("ul", {}, pool.problems.map((problem) => make("li", {}, problem))),
  ]);
  update("main", "main", {}, [
    make("div", { class: "pool" }, peersPart(pool), tlsPart(pool.tls)),
    disksPart(pool),
    chartsPart(pool.history),
    pool.volumes.length === 0 ? noVolume() : pool.volumes.map((volume) => volumePart(volume, pool.time_ms)),
    eventsPart(pool.history, pool.time_ms),
    make("footer", {}, `Mortar ${pool.release} at ${clock(pool.time_ms)}. `,
      `Rates and means cover the last ${RATES_OF_MS / 1000} seconds. `,
      "99 %: 99th percentile latency."),
  ]);
  applyFilter();
  forgetOldSamples(pool.time_ms);
}

function showTrouble(says, why) {
  const main = document.querySelector("main");
  document.title = says;
  update("header", "header", { role: "status", class: WRONG }, [
    make("h1", {}, says),
    make("p", {}, `Since ${clock(lastAnswer)}. `, main.hasChildNodes() && "The data below is from that time. ",
      "Retrying. ", note(why)),
  ]);
  main.classList.add("old");
}

function peersPart(pool) {
  const rows = pool.peers.map((peer) => {
    const is = peer.local ? "this host" : peer.connected ? "connected" : "not connected";
    const words = peer.state === "Peer in Cluster" ? is : `${is}, ${peer.state}`;
    const member = pool.registry.members.find((it) => it.host === peer.host);
    const role = member ? [member.role, member.lag > 0 && `, ${member.lag} behind`] : NOT_KNOWN;
    return [state(peer.connected ? WELL : WRONG, name(peer.host)), peer.port, words, role];
  });
  const voters = pool.registry.members.filter((it) => it.role !== "learner");
  const reachable = voters.filter((it) => it.reachable).length;
  const hasQuorum = 2 * reachable > voters.length && voters.some((it) => it.role === "leader");
  return make("section", { class: "words" }, make("h2", {}, "Peers"),
    voters.length > 0 && make("p", {}, state(hasQuorum ? WELL : WRONG,
      `The registry has ${hasQuorum ? "a" : "no"} quorum: ${reachable} of ${count(voters.length, "voter")}, term ${pool.registry.term}.`)),
    longList(["Host", "Port", "State", "Registry"], rows));
}

function tlsPart(tls) {
  const rights = (client) => Object.entries(client.rights).map((it) => it.join("=")).join(" ");
  return make("section", { class: "words" }, make("h2", {}, `TLS is ${tls.state}`),
    tls.state !== "required" && make("p", {}, "Hosts need no key until ", make("code", {}, "mortar pool secure"), " succeeds."),
    tls.clients.length > 0 && longList(["Client", "Rights"], tls.clients.map((it) => [name(it.name), name(rights(it))])));
}

function disksPart({ disks = [], plan = [] }) {
  if (disks.length + plan.length === 0) return null;
  const how = { online: WELL, offline: WRONG, failed: WRONG, working: BUSY, waiting: BUSY, blocked: WRONG };
  const rows = disks.map((disk) => [
    [state(how[disk.status] ?? BUSY, name(disk.name)), note([disk.status, disk.problem].filter(Boolean).join(": "))],
    disk.zone ? name(disk.zone) : NOT_KNOWN,
    disk.bytes_total ? [bytes(disk.bytes_free), meter(disk)] : NOT_KNOWN,
    disk.bricks,
  ]);
  const bar = (progress) => progress?.bytes_total > 0
    && make("progress", { max: progress.bytes_total, value: progress.bytes, "aria-label": "copied" });
  return make("section", {}, make("h2", {}, "Disks"),
    plan.map((line) => make("p", {}, state(how[line.outlook] ?? "", line.text), " ", bar(line.progress))),
    rows.length > 0 && longList(["Disk", "Zone", "Free", "Bricks"], rows));
}

function noVolume() {
  return make("section", {}, make("h2", {}, "No volume yet"),
    make("p", {}, "To create a replicated volume from one directory on each of two hosts, run:"),
    make("pre", {}, "mortar volume create v01 replica 2 gfs01:/glusterfs/v01 gfs02:/glusterfs/v01"));
}

function volumePart(volume, now) {
  const sets = [...new Set(volume.bricks.map((brick) => brick.set))].sort((one, other) => one - other);
  const isStarted = volume.status === "Started";
  const is = [volume.status, count(volume.replica, "replica"), sets.length > 1 && `${sets.length} replica sets`];
  return make("section", { class: "volume" },
    make("h2", {}, name(volume.name), " ", note(is.filter(Boolean).join(", "))),
    isStarted ? room(volume) : make("p", {}, make("code", {}, `mortar volume start ${volume.name}`), " starts it."),
    make("div", { class: "parts" },
      make("div", {}, sets.map((set) => setPart(volume, set, sets.length > 1, now)), rebalancePart(volume),
        isStarted && clientsPart(volume, now),
        isStarted && quotasPart(volume),
        geoPart(volume),
        schedulesPart(volume),
        snapshotsPart(volume)),
      make("div", { class: "operations" },
        operationsPart("Client operations", [volume.name, "clients"], volume.clients, now),
        operationsPart("Brick operations", [volume.name, "bricks"], volume.bricks, now))));
}

function setPart(volume, set, isOneOfSeveral, now) {
  const bricks = volume.bricks.filter((brick) => brick.set === set);
  const rows = bricks.map((brick) => [
    [state(howIs(brick, volume), name(`${brick.host}:${brick.path}`)), note(roleWords(brick))],
    brick.bytes_total ? [bytes(brick.bytes_free), meter(brick)] : NOT_KNOWN,
    ...traffic([volume.name, brick.host, brick.path], brick, now),
  ]);
  return [
    make("h3", {}, isOneOfSeveral ? `Replica set ${set}` : "Replicas"),
    longList(["Brick", "Free", "Read", "Written"], rows),
    healLine(bricks),
    conflictsLine(bricks, volume),
  ];
}

function howIs(brick, volume) {
  if (volume.status !== "Started") return "";
  if (["syncing", "starting"].includes(brick.role)) return BUSY;
  return brick.online && ["primary", "backup"].includes(brick.role) && !brick.detail ? WELL : WRONG;
}

function roleWords(brick) {
  const isInSync = brick.online && ["primary", "backup"].includes(brick.role);
  const role = isInSync ? `in sync, ${brick.role}` : brick.role;
  return brick.detail ? `${role}: ${brick.detail}` : role;
}

/// Renders the heal progress of a replica set. Every in-sync replica reports pending heals, but the primary is
/// preferred: it runs the heal and knows the rate.
function healLine(bricks) {
  const heals = bricks.filter((brick) => brick.heal?.entries);
  const heal = (heals.find((brick) => brick.role === "primary") ?? heals[0])?.heal;
  if (!heal) return null;
  const words = [
    `${count(heal.entries, "entry", "entries")} to heal`,
    heal.bytes_left > 0 && `${bytes(heal.bytes_left)} to copy`,
    ...pace(heal.bytes_per_s, heal.seconds_left),
  ];
  return make("p", {}, state(BUSY, words.filter(Boolean).join(", ")));
}

function conflictsLine(bricks, volume) {
  const conflicts = Math.max(...bricks.map((brick) => brick.split_brain));
  if (conflicts === 0) return null;
  const words = `${count(conflicts, "entry", "entries")} in split-brain. `;
  return make("p", {}, state(WRONG, words), make("code", {}, `mortar volume heal ${volume.name} info split-brain`),
    " lists them.");
}

function rebalancePart(volume) {
  if (!volume.rebalance) return null;
  const moving = volume.bricks.filter((brick) => brick.moves);
  const is = { runs: "in progress", paused: "paused", stopped: "stopped" }[volume.rebalance] ?? volume.rebalance;
  return [make("h3", {}, `Rebalance ${is}`), moving.map((brick) => movesLine(brick, volume.rebalance === "runs"))];
}

function movesLine({ set, moves }, runs) {
  const from = `From replica set ${set}: `;
  const all = moves.bytes + moves.bytes_left;
  if (all === 0) return make("p", {}, from, moves.detail || "nothing to move");
  const secondsLeft = moves.bytes_per_s ? moves.bytes_left / moves.bytes_per_s : null;
  const words = [
    `${count(moves.files, "file")} (${bytes(moves.bytes)}) moved`,
    moves.is_done ? "done" : `${bytes(moves.bytes_left)} to move`,
    ...(runs && !moves.is_done ? pace(moves.bytes_per_s, secondsLeft) : []),
    moves.skipped > 0 && `${count(moves.skipped, "file")} skipped`,
    moves.detail,
  ];
  const bar = make("progress", { max: all, value: moves.bytes, "aria-label": "moved" });
  return make("p", {}, from, words.filter(Boolean).join(", "), bar);
}

function clientsPart(volume, now) {
  const busiest = volume.clients.toSorted((one, other) => allBytes(other) - allBytes(one));
  const rows = busiest.map((client) => [
    [name(`${client.host}:${client.mount_point}`), note(`pid ${client.pid}, release ${client.release}`)],
    ...traffic([volume.name, client.host, client.pid, client.mount_point], client, now),
  ]);
  return [
    make("h3", {}, "Clients"),
    rows.length > 0 ? longList(["Mount", "Read", "Written"], rows) : make("p", {}, "No host has mounted this volume."),
  ];
}

function quotasPart({ quotas }) {
  if (quotas.length === 0) return null;
  const fullest = quotas.toSorted((one, other) => other.used / other.limit - one.used / one.limit);
  const rows = fullest.map(({ path, state: progress, resource, used, limit, soft_limit }) => {
    const amount = (number) => (resource === "bytes" ? bytes(number) : count(number, "object"));
    return [
      [state(used >= limit || progress === "missing" ? WRONG : used >= soft_limit ? BUSY : WELL, name(path)), progress !== "active" && note(progress)],
      [amount(used), meter({ bytes_total: limit, bytes_free: limit - used })],
      amount(limit),
    ];
  });
  return [
    make("h3", {}, "Quotas"),
    longList(["Directory", "Used", "Limit"], rows),
  ];
}

function geoPart({ geo_sessions = [] }) {
  if (geo_sessions.length === 0) return null;
  const rows = geo_sessions.map(({ other, role, status, stall, behind, age_secs, secs_left }) => [
    [state(stall || behind ? WRONG : status === "Active" ? WELL : BUSY, name(other)), stall && note(stall)],
    role,
    status,
    [age_secs === null ? "no complete copy" : `${age_secs} s`, secs_left !== null && note(`${secs_left} s left`)],
  ]);
  return [make("h3", {}, "Geo-replication"), longList(["Other site", "This volume", "Status", "Age"], rows)];
}

function schedulesPart({ schedules = [] }) {
  if (schedules.length === 0) return null;
  const time = (secs) => (secs === null ? NOT_KNOWN : new Date(1000 * secs).toLocaleString());
  const rows = schedules.map((schedule) => {
    const problem = schedule.failure || (schedule.exceeds_limit && "exceeds its limit of space");
    return [
      [state(problem ? WRONG : WELL, name(schedule.name)), problem && note(problem)],
      `${schedule.cron} (${schedule.time_zone})`,
      count(schedule.keep),
      time(schedule.last_secs),
      time(schedule.next_secs),
    ];
  });
  return [make("h3", {}, "Snapshot schedules"), longList(["Schedule", "Times", "Keeps", "Last", "Next"], rows)];
}

function snapshotsPart({ snapshots = [] }) {
  if (snapshots.length === 0) return null;
  const rows = snapshots.map((snapshot) => [
    [state(snapshot.damaged ? WRONG : WELL, name(snapshot.name)), snapshot.damaged && note("damaged"),
      snapshot.held && note("held"), snapshot.deleted && note("deleted, but still being read")],
    name(snapshot.directory || "/"),
    new Date(1000 * snapshot.created_secs).toLocaleString(),
    snapshot.bytes === null ? "not measured" : bytes(snapshot.bytes),
  ]);
  return [make("h3", {}, "Snapshots"), longList(["Snapshot", "Directory", "Taken", "Space"], rows)];
}

const allBytes = (client) => client.bytes_read + client.bytes_written;

function traffic(key, { bytes_read, bytes_written }, now) {
  const rates = [perSecond([...key, "read"], bytes_read, now), perSecond([...key, "written"], bytes_written, now)];
  return rates.map((rate) => (rate === null ? NOT_KNOWN : `${bytes(rate)}/s`));
}

function operationsPart(title, key, parts, now) {
  const all = latencies(key, parts, now);
  const active = [...all.keys()].filter((operation) => all.get(operation).done > 0);
  if (active.length === 0) return null;
  const rows = active.sort().map((operation) => [operation, ...latencyCells(all.get(operation))]);
  return make("div", {}, make("h3", {}, title), table(["Operation", "Per s", "Mean", "99 %"], rows));
}

/// Returns the recent count, total time, rate and histogram of each operation, summed over `parts` (clients or bricks).
function latencies(key, parts, now) {
  const all = new Map();
  for (const part of parts) {
    for (const { name: operation, count: done, total_us, buckets } of part.operations ?? []) {
      const id = [...key, part.host, part.path ?? part.pid, part.mount_point, operation];
      const one = all.get(operation) ?? { done: null, us: 0, perSecond: 0, buckets: buckets.map(() => 0) };
      const grown = growth([...id, "count"], done, now);
      const took = growth([...id, "us"], total_us, now);
      if (grown && took) {
        one.done += grown.by;
        one.us += took.by;
        one.perSecond += grown.by / grown.seconds;
      }
      buckets.forEach((inBucket, at) => {
        one.buckets[at] += growth([...id, at], inBucket, now)?.by ?? 0;
      });
      all.set(operation, one);
    }
  }
  return all;
}

function latencyCells({ done, us, perSecond, buckets }) {
  return [
    digits(perSecond),
    micros(us / done),
    within(buckets, 0.99),
  ];
}

/// Formats the upper bound of the histogram bucket that contains the quantile `share` (0 to 1).
function within(buckets, share) {
  const wanted = buckets.reduce((sum, inBucket) => sum + inBucket, 0) * share;
  let counted = 0;
  const at = buckets.findIndex((inBucket) => (counted += inBucket) >= wanted);
  return at < bounds.length ? `≤ ${micros(bounds[at])}` : `> ${micros(bounds.at(-1))}`;
}

const filter = document.querySelector("#filter");
filter.value = new URLSearchParams(location.search).get("filter") ?? "";
filter.addEventListener("input", applyFilter);
askForEver();
