// The map of everything that runs.

import { html, useState } from "./vendor/preact.js";
import { all, tasksOf } from "./state.js";
import { byName, count, go, href, isThere, Page, useQuery } from "./parts.js";
import { NodeState } from "./nodes.js";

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
