// Renders one node's status. A single event stream delivers events and, once a second, the report.
// All strings are inserted as text, never as HTML.

const SILENCE_MS = 3000; // the report comes once a second
const CHART_POINTS = 120;
const EVENTS_SHOWN = 10;
const GROUPS_SHOWN = 10;
const LIST_INTERVAL_MS = 3000;
const TYPING_MS = 150;
const DIRECTORY = 10 ** 12;
const BEHIND_SHOWN = 100; // entries; a smaller lag is normal for entries in flight

const get = (id) => document.getElementById(id);

/** Set text only if it changed, so that screen readers do not repeat it. */
function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

// A message quotes a group's name as a Python literal, in which a backtick does not start code.
const LITERAL_OR_CODE = /(?<![\p{L}\p{N}_])(?:'(?:[^'\\]|\\.){0,400}'|"(?:[^"\\]|\\.){0,400}")|`([^`]+)`/gsu;
const shownMessages = new WeakMap();

/** Like `setText`, but show what a message has between backticks as code. */
function setMessage(element, text) {
  if (shownMessages.get(element) === text) return;
  shownMessages.set(element, text);
  const parts = [];
  let end = 0;
  for (const found of text.matchAll(LITERAL_OR_CODE)) {
    if (found[1] === undefined) continue;
    parts.push(text.slice(end, found.index), make("code", {}, found[1]));
    end = found.index + found[0].length;
  }
  element.replaceChildren(...parts, text.slice(end));
}

/** Quote a name as the node's messages do. */
function quote(name) {
  const mark = name.includes("'") && !name.includes('"') ? '"' : "'";
  return mark + name.replaceAll("\\", "\\\\").replaceAll(mark, `\\${mark}`) + mark;
}

/** Return how a sentence refers to a group. */
function nameGroup(group, name) {
  if (group === DIRECTORY) return "the group directory";
  return `group ${name == null ? group : quote(name)}`;
}

const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);

function make(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

/** Show one row for each item. Existing rows are reused, which preserves focus. */
function showRows(list, items, keyOf, update, tag = "li") {
  const rows = new Map([...list.children].map((row) => [row.dataset.key, row]));
  const wanted = items.map((item) => {
    const key = String(keyOf(item));
    const row = rows.get(key) ?? make(tag, { class: "row", "data-key": key });
    update(row, item);
    return row;
  });
  const isSame = wanted.length === list.children.length && wanted.every((row, i) => row === list.children[i]);
  if (!isSame) list.replaceChildren(...wanted);
}

/** Create a row's spans on the first call. Later calls only update them. `text` is a message. */
function fill(row, parts) {
  if (!row.children.length) {
    row.append(...Object.keys(parts).map((name) => make("span", { class: name })));
  }
  Object.entries(parts).forEach(([name, text], i) => (name === "text" ? setMessage : setText)(row.children[i], text));
}

const number = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const count = (value, what) => `${number.format(value)} ${what}${value === 1 ? "" : "s"}`;

/** Capitalize and punctuate an error or event message. */
function sentence(text) {
  const trimmed = text.trim();
  return capitalize(trimmed) + (/[.?)]$/.test(trimmed) ? "" : ".");
}

function duration(seconds) {
  if (seconds < 0.001) return "< 1 ms";
  if (seconds < 0.00995) return `${(seconds * 1000).toFixed(1)} ms`;
  if (seconds < 1) return `${(seconds * 1000).toFixed(0)} ms`;
  if (seconds < 90) return `${Math.round(seconds)} s`;
  if (seconds < 5400) return `${Math.round(seconds / 60)} min`;
  return seconds < 172800 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86400)} days`;
}

function size(bytes) {
  const units = ["bytes", "KB", "MB", "GB", "TB"];
  const power = Math.min(units.length - 1, Math.floor(Math.log10(Math.max(bytes, 1)) / 3));
  return `${(bytes / 1000 ** power).toFixed(power && bytes / 1000 ** power < 10 ? 1 : 0)} ${units[power]}`;
}

// --- the report ----------------------------------------------------------------------------------

const rates = [];
let before = null;

function showReport(report) {
  const { node, headline, problems } = report;
  setText(get("where"), `${node.cluster}, seen from node ${node.id} · trioraft ${node.trioraft}`);
  showHeadline(headline.title, headline.text, report.is_well ? "well" : headline.severity);
  get("also").hidden = problems.length < 2;
  showRows(get("problems"), problems.slice(1), (problem) => problem.kind + problem.title, (row, problem) => {
    row.dataset.severity = problem.severity;
    fill(row, { name: `${problem.title}.`, text: ` ${problem.text}` });
  });
  get("notes").hidden = !report.notes.length;
  showRows(get("note-rows"), report.notes, (note) => note.title + note.text, (row, note) => {
    row.dataset.severity = "info";
    fill(row, { name: `${note.title}.`, text: ` ${note.text}` });
  });
  showNodes(report.nodes);
  showRankings(report);
  showGroups(report);
  showPending(report.pending);
  showWrites(report);
  showDisk(report);
}

function showHeadline(title, text, severity) {
  get("headline").dataset.severity = severity;
  setText(get("title"), title);
  setMessage(get("text"), text);
  const mark = { well: "✓", warning: "▲", failure: "■" }[severity] ?? "";
  document.title = `${mark} ${title} – trioraft`;
}

function showNodes(nodes) {
  const led = nodes.reduce((sum, node) => sum + node.leads, 0);
  showRows(get("node-rows"), nodes, (node) => node.node, (row, node) => {
    row.dataset.severity = node.is_live ? "well" : "warning";
    const up = node.is_this ? "up (this node)" : "up";
    const state = node.is_live ? up : node.silence === null ? "unreachable" : `unreachable for ${duration(node.silence)}`;
    const trip = node.is_live && node.round_trip ? `, round trip ${duration(node.round_trip)}` : "";
    if (!row.children.length) {
      fill(row, { name: "", "quiet address": "", "quiet state": "", share: "", "quiet number": "" });
      const [name, , , share] = row.children;
      name.append(node.page ? make("a", { href: node.page }, `Node ${node.node}`) : `Node ${node.node}`);
      share.append(make("span"));
    }
    const [, address, how, share, leads] = row.children;
    setText(address, node.address ?? "");
    setText(leads, led ? `leads ${number.format(node.leads)} of ${count(led, "group")}` : "leads no group");
    const lag = node.behind >= BEHIND_SHOWN ? `, ${number.format(node.behind)} entries behind` : "";
    const leaving = node.is_decommissioned ? ", decommissioning" : "";
    const place = ["zone", "host"].map((level) => (node[level] ? `, ${level} ${node[level]}` : "")).join("");
    setText(how, `${state}${leaving}${place}${trip}${lag}`);
    share.firstChild.style.setProperty("--share", `${led ? (100 * node.leads) / led : 0}%`);
  });
}

function showGroups({ groups, troubled, without_majority: lost }) {
  const sum = Object.values(groups.troubled).reduce((one, other) => one + other, 0);
  const open = `${count(groups.open, "group")} ${groups.open === 1 ? "is" : "are"} open on this node.`;
  const rest = sum > troubled.length ? ` Showing ${troubled.length}.` : "";
  const local = sum ? `Problems in ${number.format(sum)} of ${count(groups.open, "group")}.${rest}` : open;
  const without = groups.without_majority ? ` No majority in ${count(groups.without_majority, "group")} of the cluster.` : "";
  const risk = groups.at_risk ? ` ${count(groups.at_risk, "group")} at risk: still serving, but one more failure stops ${groups.at_risk === 1 ? "it" : "them"}.` : "";
  setText(get("groups-text"), local + without + risk);
  const causes = new Map(); // one cause often affects many groups
  const stopped = lost.map(({ group, name, text }) => ({ group, name, trouble: { text, answers: false } }));
  const others = troubled.filter(({ group, trouble }) => trouble?.kind !== "no-leader" || !lost.some((each) => each.group === group));
  for (const each of [...stopped, ...others]) {
    if (each.trouble) causes.set(each.trouble.text, [...(causes.get(each.trouble.text) ?? []), each]);
  }
  showRows(get("group-rows"), [...causes.values()], ([first]) => `${first.group} ${first.trouble.kind}`, (row, rows) => {
    const [{ trouble }] = rows;
    row.dataset.severity = trouble.answers ? "warning" : "failure";
    fill(row, { name: `${nameGroups(rows)}.`, text: ` ${sentence(trouble.text)}` });
  });
}

function nameGroups(rows) {
  if (rows.length === 1) return capitalize(nameGroup(rows[0].group, rows[0].name));
  const others = rows.length > 4 ? ` and ${rows.length - 3} others` : "";
  const names = rows.slice(0, others ? 3 : 4).map(({ group, name }) => (name == null ? group : quote(name)));
  return `Groups ${names.join(", ")}${others}`;
}

function showPending({ timers, messages, locked, failed, dead_letters: letters, groups }) {
  // Once shown, the section stays, because brief locks and messages would make it flicker.
  if (groups.length) get("pending").hidden = false;
  const totals = [count(timers, "timer"), count(messages, "undelivered message"), count(locked, "lock"), count(failed, "unhandled failure"), count(letters, "dead letter")];
  setText(get("pending-text"), `In the groups led here: ${totals.join(", ")}.`);
  showRows(get("pending-rows"), groups, ({ group }) => group, (row, each) => {
    const isStuck = each.lock?.is_stuck || each.channels.some((channel) => channel.is_stuck || channel.is_stopped);
    row.dataset.severity = isStuck || each.dead_letters ? "warning" : "info";
    fill(row, { name: `${nameGroups([each])}.`, text: describePending(each) });
  });
}

/** Return a sentence, with a space before it, for each thing that a group waits for. */
function describePending({ timers, overdue, channels, lock, failed, failures, dead_letters: letters, dropped, unavailable }) {
  const parts = [];
  if (lock) parts.push(`locked for ${duration(lock.age)} by transaction ${lock.transaction}, which waits for the ${lock.waits_for} of ${nameGroup(lock.group, lock.name)}${lock.error ? `: ${lock.error}` : ""}`);
  for (const channel of channels) {
    const what = count(channel.messages, channel.is_internal ? "internal message" : "message");
    const state = channel.is_stopped ? ", stopped" : "";
    parts.push(`${what} to ${nameGroup(channel.target, channel.name)}, the oldest for ${duration(channel.age)}${state}${channel.error ? `: ${channel.error}` : ""}`);
  }
  for (const { group, name, age } of unavailable) {
    parts.push(`${nameGroup(group, name)} has been unavailable for ${duration(age)}, so transactions with it are aborted`);
  }
  if (letters) parts.push(count(letters, "dead letter"));
  if (dropped) parts.push(`${count(dropped, "dead letter")} dropped at the limit`);
  if (timers) parts.push(count(timers, "timer") + (overdue >= 1 ? `, the first overdue by ${duration(overdue)}` : ""));
  const last = failures.at(-1);
  if (last) parts.push(`${count(failed, "unhandled failure")}, the latest in ${last.call}: ${last.class_name}${last.text ? `: ${last.text}` : ""}`);
  return parts.map((part) => ` ${sentence(part)}`).join("");
}

function showRankings({ largest, busiest }) {
  const label = ({ group, name }) => name ?? `Group ${group}`;
  setText(get("largest-text"), largest.length ? "Snapshot and log on this node." : "No data yet.");
  showPairs(get("largest-rows"), largest.map((row) => [label(row), size(row.size)]));
  setText(get("busiest-text"), busiest.length ? "Writes per second." : "No recent writes.");
  showPairs(get("busiest-rows"), busiest.map((row) => [label(row), row.rate < 10 ? row.rate.toFixed(1) : number.format(row.rate)]));
}

function showWrites({ counters, time, latency }) {
  if (before && time > before.time) {
    rates.push(Math.max(0, counters.proposals - before.proposals) / (time - before.time));
    if (rates.length > CHART_POINTS) rates.shift();
    const recent = rates.slice(-5);
    setText(get("rate"), number.format(recent.reduce((one, other) => one + other, 0) / recent.length));
    drawChart();
  }
  if (!before || time > before.time) before = { time, proposals: counters.proposals };
  get("stages").hidden = !latency.samples;
  for (const row of latency.samples ? get("stages").tBodies[0].rows : []) {
    const { median, longest } = latency[row.dataset.stage];
    setText(row.cells[1], duration(median));
    setText(row.cells[2], duration(longest));
  }
}

function drawChart() {
  const top = Math.max(1, ...rates) * 1.1;
  const step = 300 / (CHART_POINTS - 1);
  const start = 300 - (rates.length - 1) * step;
  const points = rates.map((rate, i) => `${(start + i * step).toFixed(1)},${(60 - (60 * rate) / top).toFixed(1)}`);
  get("line").setAttribute("d", `M${points.join("L")}`);
  get("area").setAttribute("d", `M${start.toFixed(1)},60L${points.join("L")}L300,60Z`);
}

function showDisk({ disk, snapshots }) {
  const states = { works: "healthy", full: "full", slow: "stalled", failed: "failed" };
  showPairs(get("disk-rows"), [
    ["Disk", states[disk.state]],
    ["Free space", disk.size ? `${size(disk.free)} of ${size(disk.size)}${disk.is_low ? " (low)" : ""}` : "unknown"],
    ["Write delay", disk.write_waits === null ? "unbounded" : disk.write_waits < 0.1 ? "none" : duration(disk.write_waits)],
    ["Sync method", disk.sync_method],
    ["Log in memory", size(disk.log_memory)],
    ["Snapshot transfers", snapshots.length ? number.format(snapshots.length) : "none"],
  ]);
  showRows(get("snapshots"), snapshots, (move) => `${move.group} ${move.node} ${move.is_sent}`, (row, move) => {
    row.dataset.severity = "info";
    const direction = move.is_sent ? "to" : "from";
    fill(row, { name: nameGroups([move]), text: `, ${direction} node ${move.node}: ${size(move.done)} of ${size(move.size)}` });
  });
}

function showPairs(list, pairs) {
  if (list.children.length !== 2 * pairs.length) {
    list.replaceChildren(...pairs.flatMap(() => [make("dt"), make("dd")]));
  }
  pairs.flat().forEach((text, i) => setText(list.children[i], text));
}

// --- events --------------------------------------------------------------------------------------

const events = [];

/** Record an event. A burst of role changes is collapsed into the latest one. */
function keep(event) {
  const newest = events[0];
  if (event.kind === "RoleChanged" && newest?.kind === event.kind && event.time < newest.time + 10) {
    Object.assign(newest, event, { id: newest.id, more: newest.more + 1 });
    return;
  }
  events.unshift({ ...event, more: 0 });
  events.length = Math.min(events.length, EVENTS_SHOWN);
}

function showEvents() {
  get("no-events").hidden = events.length > 0;
  showRows(get("event-rows"), events, (event) => event.id, (row, event) => {
    row.dataset.severity = { warning: "warning", error: "failure" }[event.level] ?? "info";
    if (!row.children.length) row.append(make("span"), make("time"));
    setMessage(row.firstChild, sentence(event.text + (event.more ? ` (and ${event.more} more)` : "")));
    row.lastChild.dateTime = new Date(event.time * 1000).toISOString();
    const ago = Date.now() / 1000 - event.time;
    setText(row.lastChild, ago < 2 ? "now" : `${duration(ago)} ago`);
  });
}

// --- the list of groups --------------------------------------------------------------------------

let listStart = 0;
let listRequest = null;
let listTimer = 0;

/** Fetch and show the current page of the list, and return its rows. A later call cancels this one. */
async function loadList() {
  clearTimeout(listTimer);
  listRequest?.abort();
  const request = (listRequest = new AbortController());
  const search = get("group").value;
  const query = new URLSearchParams({ search, start: listStart, count: GROUPS_SHOWN });
  let page = null;
  try {
    page = await (await fetch(`names?${query}`, { signal: request.signal })).json();
  } catch {
    // The stream reports a lost connection.
  }
  if (request !== listRequest) return null;
  if (page && listStart && !page.groups.length) {
    listStart = 0; // groups were deleted
    return loadList();
  }
  listTimer = setTimeout(refreshList, LIST_INTERVAL_MS);
  if (page) showList(page, search);
  return page?.groups ?? null;
}

function refreshList() {
  if (document.hidden) listTimer = setTimeout(refreshList, LIST_INTERVAL_MS);
  else loadList();
}

function showList({ total, matching, groups }, search) {
  const range = `${number.format(listStart + 1)} to ${number.format(listStart + groups.length)} of `;
  const found = `${matching > groups.length ? range : ""}${count(matching, search ? "result" : "group")}`;
  setText(get("all-text"), search ? `${found} among ${count(total, "group")}.` : `${found}.`);
  get("previous").hidden = get("next").hidden = matching <= GROUPS_SHOWN;
  get("previous").disabled = !listStart;
  get("next").disabled = listStart + groups.length >= matching;
  showRows(get("all-rows"), groups, ({ id }) => id, (row, each) => {
    if (!row.children.length) row.append(make("button", { class: "name" }), make("span", { class: "quiet" }));
    const { trouble, at_risk: risk, leader, replica, nodes } = each;
    row.dataset.severity = trouble ? (trouble.answers ? "warning" : "failure") : risk ? "warning" : leader === null ? "info" : "well";
    row.firstChild.onclick = () => explain(each);
    setText(row.firstChild, each.name ?? `Group ${each.id}`);
    const idle = { open: "no leader", closed: "closed here" }[replica] ?? "no replica here";
    const state = trouble ? trouble.kind.replaceAll("-", " ") : leader === null ? idle : `led by node ${leader}`;
    const place = nodes.length ? `on ${nameNodes(nodes)}` : null;
    setText(row.lastChild, [each.class_name, place, state, risk && "at risk"].filter(Boolean).join(" · "));
  });
}

const nameNodes = (nodes) => `node${nodes.length === 1 ? "" : "s"} ${nodes.join(", ")}`;

function turnPage(by) {
  listStart = Math.max(0, listStart + by);
  loadList();
}

get("previous").addEventListener("click", () => turnPage(-GROUPS_SHOWN));
get("next").addEventListener("click", () => turnPage(GROUPS_SHOWN));

get("group").addEventListener("input", () => {
  listStart = 0;
  setMessage(get("found"), "");
  clearTimeout(listTimer);
  listRequest?.abort();
  listRequest = null;
  listTimer = setTimeout(loadList, TYPING_MS);
});

get("find").addEventListener("submit", async (submitted) => {
  submitted.preventDefault();
  listStart = 0;
  const rows = await loadList();
  if (rows?.length) await explain(rows[0]);
  else if (rows) setMessage(get("found"), "No group matches.");
});

/** Describe the group in a row of the list. */
async function explain(row) {
  let text = describeGroup(row, null);
  try {
    if (row.replica) {
      const response = await fetch(`groups/${row.id}`);
      text = response.ok ? describeGroup(row, await response.json()) : sentence(await response.text());
    }
  } catch {
    text = "The node is not responding.";
  }
  setMessage(get("found"), text);
}

function describeGroup(row, report) {
  const who = capitalize(nameGroup(row.name === null ? row.id : row.group, row.name));
  const waits = report?.pending ? describePending(report.pending) : "";
  const trouble = report && row.trouble?.kind !== "no-majority" ? report.trouble : row.trouble;
  const risk = (report ?? row).at_risk;
  if (trouble) return `${who}: ${sentence(trouble.text)}${risk ? ` ${sentence(risk.text)}` : ""}${waits}`;
  if (risk) return `${who} is at risk: ${risk.text}.${waits}`;
  if (!report) return `${who} has no replica on this node. It is assigned to ${nameNodes(row.nodes)}.`;
  if (!report.role) return `${who} is on this node's disk and will be opened on demand.`;
  const led = report.leader === null ? "" : ` Node ${report.leader} leads.`;
  return `${who} is healthy.${led} Its voters are ${nameNodes(report.voters)}.${waits}`;
}

// --- the stream ----------------------------------------------------------------------------------

let source = null;
let lastId = "";
let heardAt = Date.now();

function connect() {
  source?.close();
  const since = lastId ? `&last_event_id=${encodeURIComponent(lastId)}` : "";
  source = new EventSource(`events?status=1${since}`);
  heardAt = Date.now();
  source.addEventListener("status", (message) => {
    markLive();
    showReport(JSON.parse(message.data));
    showEvents();
  });
  source.addEventListener("message", (message) => {
    markLive();
    lastId = message.lastEventId;
    keep({ ...JSON.parse(message.data), id: lastId });
  });
}

function markLive() {
  heardAt = Date.now();
  delete document.body.dataset.stale;
  get("connection").dataset.state = "live";
  setText(get("connection"), "Live");
}

// NB: a hung process keeps its connections open, so only a timeout detects it.
setInterval(() => {
  const silence = Date.now() - heardAt;
  if (silence < SILENCE_MS && source.readyState !== EventSource.CLOSED) return;
  if (!("stale" in document.body.dataset)) {
    document.body.dataset.stale = "";
    get("connection").dataset.state = "lost";
    setText(get("connection"), "Connection lost");
    showHeadline("This node is not responding", "The data below is from its last report. The page reconnects automatically.", "failure");
  }
  connect();
}, 1000);

connect();
loadList();
