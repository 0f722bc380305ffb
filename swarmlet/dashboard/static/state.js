// What the page knows of the cluster, kept current by one connection to a manager.
//
// `all("service")` and its kin are to be read while a component renders, which then renders again when
// something of the kind changes. Rows are as swarmlet/monitoring/rows.py makes them.

import { batch, signal } from "./vendor/preact.js";
import { fetchWithKey, key } from "./key.js";

const KINDS = ["node", "service", "task", "network", "secret", "config", "volume_claim", "certificate", "followed_tag"];
const RETRY_MS = [200, 500, 1000, 2000, 4000];
const LOGGED_OUT = 4401;
const ASLEEP_MS = 20_000;
const CHECK_MS = 500;
const LOGIN_TIMEOUT_MS = 10_000;
const MISSED_HEARTBEATS = 3;
const BACKOFF_MAX = 16;

const objects = Object.fromEntries(KINDS.map((kind) => [kind, new Map()]));
const turns = Object.fromEntries(KINDS.map((kind) => [kind, signal(0)]));
const tasksBy = { service: new Map(), node: new Map() };

export const standing = signal(null);
export const problems = signal([]);
/** The names of the services that are down, and what is under way. */
export const summary = signal({ down: [], underWay: [], notes: [] });
const among = (entries, id) => entries?.flatMap((each) => each.members ?? each).find((each) => each.id === id);
/** The problem of a service or node. One that is a consequence has the entry that lists it as its `cause`. */
export function problemOf(id) {
  const own = among(problems.value, id);
  if (own) return own;
  for (const cause of problems.value) {
    const found = among(cause.consequences, id);
    if (found) return { ...found, cause };
  }
}
/** Who is logged in: undefined while that is not known, null for nobody. */
export const me = signal(undefined);
/** Lets this page in at other managers; see elsewhere.js. */
export const pass = signal("");
/** Unsaved edits by stack: {base, file}. Only in memory, since they may hold passwords. */
export const drafts = new Map();
/** Whether the state is current; if not, `since` is when it last was. */
export const line = signal({ up: false, since: Date.now(), first: true });

/** All objects of a kind, by id. */
export function all(kind) {
  turns[kind].value;
  return objects[kind];
}

/** The tasks of a service or node, dead ones included: {turn, rows}, where rows has them by id. */
export function tasksOf(kind, id) {
  turns.task.value;
  return tasksBy[kind].get(id) ?? NO_TASKS;
}
const NO_TASKS = { turn: 0, rows: new Map() };

export function named(kind, name) {
  const found = all(kind);
  return found.get(name) ?? [...found.values()].find((row) => row.name === name);
}

export const nameOf = (kind, id) => objects[kind].get(id)?.name ?? id;

// ---- applying what comes

function index(kind, task, put) {
  const id = task[kind] ?? "";
  let found = tasksBy[kind].get(id);
  if (!found) tasksBy[kind].set(id, (found = { turn: 0, rows: new Map() }));
  if (put) found.rows.set(task.id, task);
  else found.rows.delete(task.id);
  found.turn++;
}

function take(kind, row) {
  if (kind === "task") {
    const before = objects.task.get(row.id);
    if (before && before.node !== row.node) index("node", before, false);
    index("service", row, true);
    index("node", row, true);
  }
  objects[kind].set(row.id, row);
}

function drop(kind, id) {
  const row = objects[kind].get(id);
  if (row && kind === "task") {
    index("service", row, false);
    index("node", row, false);
  }
  objects[kind].delete(id);
}

function apply(frame) {
  if (frame.snapshot) {
    for (const kind of KINDS) objects[kind].clear();
    tasksBy.service.clear();
    tasksBy.node.clear();
  }
  for (const [kind, ids] of Object.entries(frame.gone ?? {})) for (const id of ids) drop(kind, id);
  for (const [kind, rows] of Object.entries(frame.set ?? {})) for (const row of rows) take(kind, row);
  const touched = frame.snapshot ? KINDS : [...Object.keys(frame.set ?? {}), ...Object.keys(frame.gone ?? {})];
  batch(() => {
    for (const kind of touched) turns[kind].value++;
    if (frame.standing) standing.value = frame.standing;
    if (frame.problems) problems.value = frame.problems;
    if (frame.summary) summary.value = frame.summary;
    if (line.value.first) line.value = { ...line.value, first: false };
  });
}

// ---- the connection

let socket;
let mark = "";
let failures = 0;
let retry;
let heardAt = Date.now();
let currentAt = heardAt;
let triedAt = heardAt;
let backoff = 1;
let work = Promise.resolve();
const streams = new Map();
let streamCount = 0;

function setCurrent(up) {
  if (up) currentAt = Date.now();
  if (up !== line.value.up) line.value = { ...line.value, up, since: currentAt };
}

/** Whether several heartbeats were due since the latest of these times. Older managers send none. */
const isOverdue = (times, factor = 1) => Date.now() - Math.max(...times) > factor * MISSED_HEARTBEATS * 1000 * (me.value?.heartbeatSeconds ?? Infinity);

async function receive(data) {
  if (typeof data !== "string") {
    const inflated = data.stream().pipeThrough(new DecompressionStream("deflate"));
    data = await new Response(inflated).text();
  }
  const frame = JSON.parse(data);
  heardAt = Date.now();
  if (frame.pass) pass.value = frame.pass;
  else if (frame.mark) {
    mark = frame.mark;
    apply(frame);
  } else if (frame.heartbeat) {
    if (standing.value?.leader) for (const [id, stream] of streams) if (stream.isInterrupted) begin(id);
  } else if (streams.has(frame.id)) {
    streams.get(frame.id).isInterrupted = frame.retry;
    streams.get(frame.id).take(frame);
    if (frame.end && !frame.retry) streams.delete(frame.id);
  }
  if (frame.mark || frame.heartbeat === mark) {
    backoff = 1;
    setCurrent(!standing.value?.isNoManager);
  }
}

function connect() {
  clearTimeout(retry);
  socket?.close();
  triedAt = Date.now();
  const scheme = location.protocol === "https:" ? "wss" : "ws";
  const made = (socket = new WebSocket(`${scheme}://${location.host}/api/tab?${new URLSearchParams({ mark, key: key() })}`));
  made.onopen = () => {
    failures = 0;
    // On a slow link, a large snapshot holds the heartbeats up.
    backoff = BACKOFF_MAX;
    if (!me.value?.heartbeatSeconds) setCurrent(true);
    for (const id of streams.keys()) begin(id);
  };
  // One after the other, though long ones take time to inflate.
  made.onmessage = ({ data }) => (work = work.then(() => made === socket && receive(data)).catch(console.error));
  made.onclose = ({ code }) => {
    if (made !== socket) return;
    socket = null;
    setCurrent(false);
    if (code === LOGGED_OUT) {
      pass.value = "";
      return logIn();
    }
    logInLater();
  };
}

function logInLater() {
  clearTimeout(retry);
  retry = setTimeout(logIn, RETRY_MS[Math.min(failures++, RETRY_MS.length - 1)]);
}

/** Browsers do not say why a connection was refused: the manager does. */
export async function logIn() {
  const answer = await fetchWithKey("/api/who", { signal: AbortSignal.timeout(LOGIN_TIMEOUT_MS) }).catch(() => null);
  const found = answer?.ok ? await answer.json().catch(() => undefined) : undefined;
  if (found === undefined) {
    // This node cannot check the login.
    if (answer?.status === 503) me.value ??= null;
    return logInLater();
  }
  // A demoted manager no longer knows the others.
  if (found && me.value && !found.others.length) found.others = me.value.others;
  // Behind a name of several managers another one may answer by now.
  if (!found && (await usePass())) return logIn();
  if (JSON.stringify(found) !== JSON.stringify(me.value)) me.value = found;
  if (found) return connect();
  // It would bring a new pass.
  socket?.close();
  socket = null;
}

async function usePass() {
  const secret = pass.value;
  pass.value = "";
  return Boolean(secret) && post("/api/login", { secret }).then((answer) => answer.ok, () => false);
}

// A connection only seems to stand after this computer has slept, or the manager has lost power.
let looked = Date.now();
setInterval(() => {
  const slept = Date.now() - looked > ASLEEP_MS;
  looked = Date.now();
  if (isOverdue([currentAt])) setCurrent(false);
  if (slept && me.value) connect();
  else if (socket && isOverdue([heardAt, triedAt], backoff)) {
    backoff = Math.min(2 * backoff, BACKOFF_MAX);
    connect();
  }
}, CHECK_MS);
addEventListener("online", () => me.value && connect());

function send(id, request) {
  if (socket?.readyState === WebSocket.OPEN) socket.send(JSON.stringify({ id, ...request }));
}

function begin(id) {
  streams.get(id).isInterrupted = false;
  send(id, streams.get(id).ask());
}

/**
 * Asks for a stream: `ask()` gives the request, again after each interruption; `take` gets the messages.
 * Returns what ends it.
 */
export function stream(ask, take) {
  const id = ++streamCount;
  streams.set(id, { ask, take });
  begin(id);
  return () => {
    if (streams.delete(id)) send(id, { do: "stop" });
  };
}

const post = (path, body, signal) =>
  fetchWithKey(path, { signal, method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body) });

/** The answer's JSON; throws an Error with the manager's words. */
export async function ask(path, body) {
  // A deployment may take minutes, so only silence ends the wait.
  const [request, sentAt] = [new AbortController(), Date.now()];
  const timer = setInterval(() => isOverdue([heardAt, sentAt]) && request.abort(), CHECK_MS);
  let answer;
  try {
    answer = await (body ? post(path, body, request.signal) : fetchWithKey(path, { signal: request.signal }));
  } catch {
    throw new Error(`The manager does not answer.${path === "/api/act" ? " The change may or may not have been made." : ""}`);
  } finally {
    clearInterval(timer);
  }
  const said = await answer.json().catch(() => ({ error: `The manager answered with status ${answer.status}` }));
  if (answer.status === 401) logIn();
  if (!answer.ok) throw new Error(said.error);
  return said;
}
