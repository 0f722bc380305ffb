// Nodes: all of them, one, and the map of everything that runs.

import { html, useState } from "./vendor/preact.js";
import { all, named, problemOf, standing, tasksOf } from "./state.js";
import { Ago, Bar, byName, bytes, count, Facts, Filter, go, href, isThere, matches, Missing, Page, Plots, State, Table, useQuery, useUse, volumes } from "./parts.js";
import { demote, Do, promote, removeNode, setAvailability } from "./changes.js";
import { TaskTable } from "./services.js";

const NodeVolumes = volumes("NodeVolumes");

const manager = (row) => standing.value?.managers.find((each) => each.id === row.id);

function roleOf(row) {
  if (standing.value?.leader === row.id) return "leader";
  const found = manager(row);
  const is = found ? "manager" : "worker";
  if (row.role !== is) return `becoming a ${row.role}`;
  return found && !found.reachable ? "manager, unreachable" : is;
}

export function NodeState({ row }) {
  if (row.state !== "ready") return html`<${State} is=${row.state === "down" ? "bad" : "warn"}>${row.state}<//>`;
  if (row.availability !== "active") return html`<${State} is="wait">${row.availability === "drain" ? "drained" : "paused"}<//>`;
  return html`<${State} is="ok">ready<//>`;
}

const running = (row) => {
  let found = 0;
  for (const task of tasksOf("node", row.id).rows.values()) if (task.state === "running") found++;
  return found;
};

export function NodeList() {
  const use = useUse();
  const [filter, setFilter] = useQuery("filter");
  const rows = [...all("node").values()].filter((row) => matches(filter, row.name, row.role, row.state, row.availability, row.address, ...Object.entries(row.labels).map((each) => each.join("=")))).sort(byName);
  return html`<${Page} title="Nodes" about="CPU and memory count only what the swarm's tasks use." />
    <div class="tools"><${Filter} what="nodes" value=${filter} onInput=${setFilter} /></div>
    <${Table} label="Nodes" rows=${rows} empty="No node matches."
      columns=${[
        ["Node", (row) => html`<a href=${href("nodes", row)}>${row.name}</a><small>${roleOf(row)}</small>`],
        ["State", (row) => html`<${NodeState} row=${row} />`],
        ["Tasks", running, "n"],
        ["CPU", (row) => use?.nodes[row.id] && html`<${Bar} share=${use.nodes[row.id][0] / 100 / row.cpus} label="${Math.round(use.nodes[row.id][0] / row.cpus)} %" />`, "n wide"],
        ["Memory", (row) => use?.nodes[row.id] && html`<${Bar} share=${use.nodes[row.id][1] / row.memory} label=${bytes(use.nodes[row.id][1])} />`, "n wide"],
        ["Disk", (row) => row.disk.size > 0 && html`<${Bar} share=${1 - row.disk.free / row.disk.size} label="${bytes(row.disk.free)} free" />`, "n wide"],
        ["Address", (row) => row.address, "wide"],
        ["Version", (row) => row.version, "wide"],
      ]}
      below=${(row) => problemOf(row.id)?.reason && html`<p class="reason">${problemOf(row.id).reason}</p>`} />
`;
}

export function Node({ name }) {
  const row = named("node", name);
  if (!row) return html`<${Missing} noun="node" name=${name} />`;
  const tasks = [...tasksOf("node", row.id).rows.values()];
  const found = problemOf(row.id);
  return html`<${Page} title=${row.name} about=${html`<${NodeState} row=${row} /><span>${roleOf(row)}</span>`}
      actions=${html`
        ${row.availability !== "active" && html`<${Do} act=${() => setAvailability(row, "active")} kind="primary">Activate<//>`}
        ${row.availability !== "drain" && html`<${Do} act=${() => setAvailability(row, "drain")}>Drain<//>`}
        ${row.availability === "active" && html`<${Do} act=${() => setAvailability(row, "pause")}>Pause<//>`}
        ${row.role === "worker" ? html`<${Do} act=${() => promote(row)}>Promote<//>` : html`<${Do} act=${() => demote(row)}>Demote<//>`}
        <${Do} act=${() => removeNode(row)}>Remove<//>`} />
    ${found && html`<section class="problem ${found.severity}" aria-label="Problem"><div><h2><${State} is="bad">${found.title}<//></h2><p class="reason">${found.reason}</p></div></section>`}
    <${Facts} of=${[
      ["Address", row.address],
      ["CPUs", row.cpus],
      ["Memory", bytes(row.memory)],
      ["Disk", row.disk.size > 0 && `${bytes(row.disk.free)} free of ${bytes(row.disk.size)}`],
      ["Platform", row.platform],
      ["Runs tasks as", row.runtime === "docker" ? `containers, Docker ${row.engine}` : row.runtime],
      ["Swarmlet", row.version],
      ["Labels", Object.entries(row.labels).map((each) => each.join("=")).join(", ")],
      ["Overlay networks", row.overlays],
      ["Changed", html`<${Ago} at=${row.since} />`],
    ]} />
    <${Plots} kind="node" row=${row} />
    <section><h2>Tasks</h2><${TaskTable} of=${row.id} rows=${tasks} by="node" /></section>
    <${NodeVolumes} node=${row} />`;
}

// ---- the map

const DENSE_NODES = 40;
/** For how many names a card has room: of tasks, or else of their services. */
const roomFor = (nodes) => (nodes > DENSE_NODES ? 0 : nodes > 10 ? 14 : 40);
const TASK_NAMES = 14;

/** One node's tasks as squares, with names where there is room. Drawn again only when they change: a map has thousands. */
function drawn(rows, chosen, room) {
  const tasks = rows.filter(isThere).sort((a, b) => (a.name < b.name ? -1 : a.name > b.name ? 1 : a.slot - b.slot));
  const here = (name) => (!chosen ? "" : name === chosen ? "chosen" : "faded");
  const nameOf = (task) => (task.slot ? `${task.name}.${task.oneOff ?? task.slot}` : task.name);
  const square = (task) =>
    html`<i key=${task.id} class="task ${task.state === "running" ? "" : "wait"} ${here(task.name)}" data-service=${task.name} title="${nameOf(task)}, ${task.state}"></i>`;
  const groups = new Map();
  for (const task of room ? tasks : []) {
    const name = tasks.length <= TASK_NAMES ? nameOf(task) : task.name;
    groups.set(name, [...(groups.get(name) ?? []), task]);
  }
  if (!room || groups.size > room) return { number: tasks.length, tasks: html`<div class="tasks" aria-hidden="true">${tasks.map(square)}</div>` };
  const line = ([name, own]) => html`<li key=${name} class=${here(own[0].name)}><a href=${href("services", own[0].name)} title=${name}>${name}</a>
    <span class="tasks" role="img" aria-label="${own.filter((task) => task.state === "running").length} running">${own.map(square)}</span></li>`;
  return { number: tasks.length, tasks: html`<ul class="named">${[...groups].map(line)}</ul>` };
}

const cards = new Map();
function Card({ row, chosen, room }) {
  const { turn, rows } = tasksOf("node", row.id);
  const known = cards.get(row.id);
  const key = `${turn}/${chosen}/${room}`;
  const found = known?.key === key ? known : { key, ...drawn([...rows.values()], chosen, room) };
  cards.set(row.id, found);
  const is = row.state !== "ready" ? "down" : row.availability !== "active" ? "closed" : "";
  return html`<li class="card ${is}">
    <a href=${href("nodes", row)}>${row.name}</a>
    <small>${is ? html`<${NodeState} row=${row} />` : count(found.number, "task")}</small>
    ${found.tasks}</li>`;
}

export function Map_() {
  const [chosen, choose] = useQuery("service");
  const [pointed, point] = useState("");
  const services = [...all("service").values()].sort(byName);
  const nodes = [...all("node").values()].sort(byName);
  const isDense = nodes.length > DENSE_NODES;
  const of = (event) => event.target.dataset?.service ?? "";
  return html`<${Page} title="Map" about="Each square is a task, which is one replica of a service. An empty square does not run yet. Choose a service to see where it runs." />
    <div class="tools"><select aria-label="Show the tasks of" value=${chosen} onChange=${(event) => choose(event.target.value)}>
        <option value="">All services</option>${services.map((row) => html`<option value=${row.name}>${row.name}</option>`)}</select>
      <span class="quiet" aria-hidden="true">${pointed || chosen || count(nodes.length, "node")}</span></div>
    <ul class="map ${isDense ? "dense" : ""}" onMouseOver=${(event) => point(of(event))} onMouseLeave=${() => point("")}
      onClick=${(event) => of(event) && go(href("services", of(event)))}>
      ${nodes.map((row) => html`<${Card} key=${row.id} row=${row} chosen=${chosen} room=${roomFor(nodes.length)} />`)}</ul>`;
}
