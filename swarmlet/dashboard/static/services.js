// Services: all of them, and one with its tasks by slot.

import { html, useEffect, useState } from "./vendor/preact.js";
import { all, ask, nameOf, named, problemOf, tasksOf } from "./state.js";
import { Ago, Bar, byName, bytes, clock, configFacts, count, Facts, failover, Filter, href, Image, image, lazy, LEVEL, matches, Missing, OwnProblem, Page, Plots, State, Table, useQuery, useUse, volumes } from "./parts.js";
import { ActivateFor, buttonsOf, Command, Do, FIRST_SERVICE, mayShell, promoteService, rebalance, removeService, restart, rollBack, scale, update } from "./changes.js";
import { Lines } from "./logs.js";

const ServiceRoutes = lazy("./routes.js")("ServiceRoutes");
const ServiceVolumes = volumes("ServiceVolumes");
const Rollout = lazy("./rollout.js")("Rollout");
const Moves = failover("Moves");
const History = lazy("./history.js")("History");

const GONE = new Set(["shutdown", "remove", "failed", "rejected", "orphaned"]);
const FAILED = new Set(["failed", "rejected", "orphaned"]);


/** How a service is, in a word and a mark. */
export function ServiceState({ row }) {
  const isJob = row.iteration != null;
  const done = isJob ? row.completed : row.running + row.completed;
  const hasEnded = isJob || (row.completed > 0 && !row.running);
  const text = hasEnded ? `${row.completed} of ${row.wanted} done` : `${row.running} of ${row.wanted}`;
  const found = problemOf(row.id);
  const is = found ? LEVEL[found.severity] : done >= row.wanted ? "ok" : "wait";
  return html`<${State} is=${is}>${text}<//>`;
}

export function UpdateState({ row }) {
  const { state, completed } = row.update;
  if (!state || state === "completed") return html`<span class="quiet"><${Ago} at=${completed || row.updated} /></span>`;
  return html`<span>${state === "held" ? "waits to be promoted" : state.replaceAll("_", " ")}</span>
    ${row.rollout && html`<small class="block">${row.rollout.healthy} of ${row.wanted} new and healthy</small>`}`;
}

/** The message of an update says either its state in other words, or why it is being rolled back. */
function UpdateMessage({ state, message }) {
  const text = { rollback_completed: "rolled back" }[state];
  const isReason = !/^(update|rollback) (in progress|completed)$/.test(message);
  return html`${text ?? state.replaceAll("_", " ")} <span class="quiet">${isReason && message}</span>`;
}

const ports = (row) =>
  row.ports.map((port) => `${port.published || ""}${port.published ? "→" : ""}${port.target}${port.protocol === "tcp" ? "" : `/${port.protocol}`}`).join(", ");

function Routes({ row }) {
  const [first, ...others] = row.routes.map((route) => route.name);
  return first && html`<div title=${[first, ...others].join("\n")}>${first}${others.length > 0 && html` <span class="quiet">and ${others.length} more</span>`}</div>`;
}

export function ServiceTable({ rows, label = "Services", empty }) {
  const use = useUse();
  return html`<${Table} label=${label} rows=${rows} empty=${empty}
    columns=${[
      ["Service", (row) => html`<a href=${href("services", row)}>${row.name}</a><small><${Image} name=${row.image} /></small>`],
      ["Tasks", (row) => html`<${ServiceState} row=${row} />`],
      ["Last update", (row) => html`<${UpdateState} row=${row} />`, "wide"],
      [rows.some((row) => row.routes.length) ? "Routes, ports" : "Ports", (row) => html`<${Routes} row=${row} />${ports(row)}`, "wide"],
      ["CPU", (row) => use?.services[row.id] && `${Math.round(use.services[row.id][0])} %`, "n wide"],
      ["Memory", (row) => use?.services[row.id] && bytes(use.services[row.id][1]), "n wide"],
    ]}
    below=${(row) => problemOf(row.id)?.reason && html`<p class="reason">${problemOf(row.id).reason}</p>`} />`;
}

export function ServiceList() {
  const [filter, setFilter] = useQuery("filter");
  const [kind, setKind] = useQuery("show");
  const rows = [...all("service").values()]
    .filter((row) => matches(filter, row.name, row.image, row.stack, ...row.routes.map((route) => route.name)))
    .filter((row) => kind !== "problems" || problemOf(row.id))
    .sort(byName);
  return html`<${Page} title="Services" />
    <div class="tools"><${Filter} what="services" value=${filter} onInput=${setFilter} />
      <label class="check"><input type="checkbox" checked=${kind === "problems"}
        onChange=${(event) => setKind(event.target.checked ? "problems" : "")} /> Only with problems</label></div>
    <${ServiceTable} rows=${rows} empty=${all("service").size ? "No service matches." : html`There are no services yet. This creates one:<${Command} line=${FIRST_SERVICE} />`} />`;
}

// ---- tasks

export function TaskState({ task }) {
  const is = task.state === "running" ? (GONE.has(task.desired) ? "wait" : "ok") : FAILED.has(task.state) ? "bad" : GONE.has(task.state) || task.state === "complete" ? "off" : "wait";
  // Nobody knows whether a task on a lost node still runs, and it has not been told to stop.
  const isLost = task.lostAt && all("node").get(task.node)?.state !== "ready";
  const word = task.state === "running" && GONE.has(task.desired) ? (isLost ? "lost" : "stopping") : task.state === "ready" ? "waits to start" : task.state;
  return html`<${State} is=${is}>${word}<//>`;
}

/** Whether a task is old or new, while an update is under way. */
const Revision = ({ task }) => task.revision && html`<span class="tag ${task.revision}">${task.revision}</span>`;

// A signal's number tells no cause. Where the node knows one, such as a lack of memory, the task's error has it.
const SIGNALS = { 134: "aborted", 137: "killed", 139: "crashed", 143: "terminated" };
const exitOf = ({ exit }) => SIGNALS[exit] ?? "";

function Reason({ task }) {
  const exit = FAILED.has(task.state) && /non-zero exit \(\d+\)$/.test(task.error) && exitOf(task);
  const text = [task.error, exit, task.notReady && `not ready: ${task.notReady.reason}`].filter(Boolean).join(" · ");
  return text && html`<p class="reason">${text}</p>`;
}

/** The earlier task whose error explains why the slot does not run. */
const lastFailed = ({ task, before }) => !task.error && !["running", "complete"].includes(task.state) && before.find((each) => each.error);

/** Tasks of a service or node: those that are wanted, each with those that were before it. */
export function TaskTable({ of, rows, by }) {
  const use = useUse(of);
  const [open, setOpen] = useState(new Set());
  const [showsEnded, showEnded] = useState(false);
  const slots = new Map();
  // Of a slot the task that is wanted comes first: in a paused update that is not the newest.
  const isGone = (task) => Number(GONE.has(task.desired));
  for (const task of [...rows].sort((a, b) => isGone(a) - isGone(b) || b.created - a.created)) {
    const key = `${task.service}.${task.oneOff === "run" ? task.id : task.oneOff || task.slot || task.node}.${task.iteration ?? ""}`;
    if (!slots.has(key)) slots.set(key, []);
    slots.get(key).push(task);
  }
  const name = (task) => `${task.name}.${task.oneOff || task.slot || nameOf("node", task.node)}`;
  const sorted = [...slots].map(([id, [task, ...before]]) => ({ id, task, before, name: name(task) })).sort(byName);
  // A node's own tasks do not show that their slot has moved on to another node.
  const hasMoved = (task) =>
    by === "node" && task.slot && !task.oneOff && [...tasksOf("service", task.service).rows.values()].some((each) => each.slot === task.slot && each.state === "running" && !isGone(each));
  // What has ended well and is followed by nothing is history, such as all that a drained node had.
  const hasEnded = ({ task }) => isGone(task) && task.state !== "running" && (!task.error || hasMoved(task));
  const ended = sorted.filter(hasEnded);
  const found = showsEnded ? sorted : sorted.filter((row) => !hasEnded(row));
  const toggle = (id) => {
    const next = new Set(open);
    if (!next.delete(id)) next.add(id);
    setOpen(next);
  };
  const memory = ({ task }) => {
    const used = use?.tasks[task.id];
    if (!used) return "";
    return used[2] ? html`<${Bar} share=${used[1] / used[2]} label=${bytes(used[1])} />` : bytes(used[1]);
  };
  return html`<${Table} label="Tasks" rows=${found} empty="No task runs here."
    columns=${[
      // On its own page a service's name says nothing new.
      ["Task", (row) => html`${by === "node" ? row.name : row.task.oneOff || row.task.slot || row.name} <${Revision} task=${row.task} />`],
      ["State", ({ task }) => html`<${TaskState} task=${task} /> <small class="inline"><${Ago} at=${task.since} bare /></small>`],
      by === "node"
        ? ["Image", ({ task }) => html`<${Image} name=${task.image} />`, "wide"]
        : ["Node", ({ task }) => task.node && html`<a href=${href("nodes", task.node)}>${nameOf("node", task.node)}</a>`, "wide"],
      ["CPU", ({ task }) => use?.tasks[task.id] && `${Math.round(use.tasks[task.id][0])} %`, "n wide"],
      ["Memory", memory, "n wide"],
      [
        "Actions",
        (row) => html`<span class="links">
          <a href="/logs?task=${(lastFailed(row) || row.task).id}" aria-label="Logs of ${row.name}">Logs</a>
          ${mayShell() && row.task.state === "running" && html`<a href="/shell/${row.task.id}" target="_blank" aria-label="Shell in ${row.name}">Shell</a>`}
          ${row.before.length > 0 && html`<button class="plain" aria-expanded=${open.has(row.id)} onClick=${() => toggle(row.id)}>
            ${count(row.before.length, "earlier", "earlier")}</button>`}</span>`,
        "end",
      ],
    ]}
    below=${({ id, task, before }) => {
      const reason = Reason({ task });
      const last = lastFailed({ task, before });
      if (!reason && !last && !open.has(id)) return null;
      const waits = task.waits * 1000 > Date.now() && `Starts again at ${clock(task.waits)}`;
      return html`${reason}${last && html`<${Reason} task=${last} />`}${waits && html`<p class="quiet">${waits}</p>`}
        ${open.has(id) && html`<ol class="history">${before.map((each) => html`<li key=${each.id}>
          <${TaskState} task=${each} /> <${Revision} task=${each} /> <time>${clock(each.since)}</time> on ${nameOf("node", each.node ?? "no node")}, <${Image} name=${each.image} />
          <a href="/logs?task=${each.id}">Logs</a><${Reason} task=${each} /></li>`)}</ol>`}`;
    }} />
    ${ended.length > 0 && html`<button class="plain more" aria-expanded=${showsEnded} onClick=${() => showEnded(!showsEnded)}>
      ${showsEnded ? "Hide" : "Show"} ${count(ended.length, "task")} that ended</button>`}`;
}

// ---- one service

/** Whether some active node runs two more of these tasks than another. */
export function isUneven(tasks) {
  const counts = new Map();
  for (const node of all("node").values()) if (node.state === "ready" && node.availability === "active") counts.set(node.id, 0);
  for (const task of tasks) if (task.state === "running" && counts.has(task.node)) counts.set(task.node, counts.get(task.node) + 1);
  return Math.max(...counts.values()) - Math.min(...counts.values()) > 1;
}

const amount = (cpu, memory) => [cpu && `${cpu} CPU`, memory && bytes(memory)].filter(Boolean).join(", ");

export function Service({ name }) {
  const row = named("service", name);
  const [spec, setSpec] = useState(null);
  const [showsSpec, showSpec] = useState(false);
  useEffect(() => {
    let isCurrent = showsSpec && row;
    if (isCurrent) ask(`/api/inspect/service/${row.id}`).then((found) => isCurrent && setSpec(found), (error) => setSpec(error.message));
    return () => (isCurrent = false);
  }, [showsSpec, row?.version]);
  if (!row) return html`<${Missing} noun="service" name=${name} />`;
  const { rows } = tasksOf("service", row.id);
  const found = problemOf(row.id);
  const networks = row.networks.map((id) => nameOf("network", id));
  return html`<${Page} title=${row.name} about=${html`<${ServiceState} row=${row} /><span>${image(row.image)}</span><span>changed <${Ago} at=${row.updated} /></span>`}
      actions=${html`
        <${ActivateFor} service=${row} />
        ${row.update.stage === "canary" && html`<${Do} act=${() => promoteService(row)} kind=${row.update.state === "held" ? "primary" : ""}>Promote<//>`}
        ${row.undo && !row.isRouter && html`<${Do} act=${() => rollBack(row)} kind=${found?.facts?.undo ? "primary" : ""}>Roll back<//>`}
        ${row.replicas != null && html`<${Do} act=${() => scale(row)}>Scale<//>`}
        ${!row.isRouter && html`<${Do} act=${() => update(row)}>Update<//>`}
        <${Do} act=${() => restart(row)}>Restart<//>
        ${row.mode === "replicated" && !row.constraints.length && isUneven(rows.values()) && html`<${Do} act=${() => rebalance(row)}>Rebalance<//>`}
        ${!row.isRouter && html`<${Do} kind="removes" act=${() => removeService(row)}>Remove<//>`}`} />
    ${found && html`<${OwnProblem} of=${found} buttons=${buttonsOf(row)} />`}
    ${(row.rollout || row.budgetWait) && html`<${Rollout} row=${row} />`}
    ${row.update.output && html`<section><h2>Output of pre_start</h2><pre tabindex="0">${row.update.output}</pre></section>`}
    <${Facts} of=${[
      ["Mode", row.mode === "replicated" ? "" : row.mode],
      ["Stack", row.stack && html`<a href=${href("stacks", row.stack)}>${row.stack}</a>`],
      ["Ports", ports(row)],
      ["Networks", networks.length > 0 && networks.map((each, at) => html`${at ? ", " : ""}<a href=${href("networks", each)}>${each}</a>`)],
      ["Limit per task", amount(row.cpuLimit, row.memoryLimit)],
      ["Reserved per task", amount(row.cpuReserved, row.memoryReserved)],
      ["Placement", row.constraints.join(", ")],
      ["Secrets", row.secrets.map((id) => nameOf("secret", id)).join(", ")],
      ...configFacts(row.configs.map((id) => all("config").get(id) ?? { name: id })),
      ["Schedule", row.schedule],
      ["Next run", row.nextRun > 0 && clock(row.nextRun)],
      ["Autoscaler", row.autoscale],
      ["Update", !found && !row.rollout && row.update.state && html`<${UpdateMessage} ...${row.update} />`],
    ]} />
    ${(row.isRouter || row.routes.length > 0) && html`<${ServiceRoutes} service=${row} />`}
    <${Moves} service=${row} />
    <section><h2>Tasks</h2><${TaskTable} of=${row.id} rows=${[...rows.values()]} /></section>
    <${Plots} kind="service" row=${row} />
    <${ServiceVolumes} service=${row} tasks=${[...rows.values()]} />
    <section><div class="heading"><h2>Logs</h2><a href="/logs?of=${encodeURIComponent(row.name)}">Search and download</a></div>
      <${Lines} of=${row.id} tail=${50} small /></section>
    <${History} service=${row} />
    <details onToggle=${(event) => showSpec(event.target.open)}>
      <summary>Everything, as <code>swarmlet service inspect</code> shows it</summary>
      <pre tabindex="0">${spec ? JSON.stringify(spec, null, 2) : "One moment…"}</pre></details>`;
}
