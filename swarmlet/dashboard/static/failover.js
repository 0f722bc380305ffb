// What follows when a node is lost: the tasks that have changed their node, and the problems that it explains.

import { html } from "./vendor/preact.js";
import { all, nameOf, tasksOf } from "./state.js";
import { Ago, byName, href, isThere, LEVEL, pageOf, SHOWN_MAX, State, Table } from "./parts.js";

const MOVE_SECONDS = 24 * 3600;

/** By the cause that the new task records. The old task's error and its node's state change later. */
const CAUSES = {
  drain: "its node was drained or shut down",
  constraint: "its node no longer met its constraints",
  rebalance: "rebalanced",
  "node-loss": "its node was lost",
  "volume-move": "its volume was moved or restored",
  "volume-claim": "its volume was pinned to another node",
};

/** Why a task has left its node, as far as that is recorded; empty if it was replaced by an update. */
function whyMoved(before, task) {
  return CAUSES[task.cause] ?? before.error ?? (before.version === task.version ? "stopped there, without an error" : "");
}

/** The slots of a service whose task runs, or is about to, on another node than the one before it. */
function movesOf(serviceId) {
  const slots = new Map();
  for (const task of tasksOf("service", serviceId).rows.values())
    if (task.slot && task.node && !task.oneOff && task.iteration == null) slots.set(task.slot, [...(slots.get(task.slot) ?? []), task]);
  return [...slots.values()].flatMap((tasks) => {
    tasks.sort((a, b) => b.created - a.created);
    const at = tasks.findIndex((each) => isThere(each) && !each.lostAt);
    const task = tasks[at];
    // Failed attempts may lie between a task and the one that it replaces.
    const before = tasks.find((each) => each.id === task?.replaces) ?? tasks[at + 1];
    if (!task || !before || before.node === task.node || Date.now() / 1000 - task.created > MOVE_SECONDS) return [];
    const why = whyMoved(before, task);
    return why ? [{ id: task.id, name: `${task.name}.${task.slot}`, task, before, why }] : [];
  });
}

function movesFrom(nodeId) {
  const services = new Set([...tasksOf("node", nodeId).rows.values()].map((task) => task.service));
  return [...services].flatMap(movesOf).filter((move) => move.before.node === nodeId);
}

const NodeLink = ({ id }) => (all("node").has(id) ? html`<a href=${href("nodes", id)}>${nameOf("node", id)}</a>` : "a removed node");

/** The moves of the last day: those of a `service`, or those away from a `node`. */
export function Moves({ service, node }) {
  const rows = (service ? movesOf(service.id) : movesFrom(node.id)).sort(byName);
  return (
    rows.length > 0 &&
    html`<section><h2>Tasks that moved${node ? " away" : ""}</h2><${Table} label="Moves" rows=${rows}
      columns=${[
        ["Task", (move) => (service ? move.name : html`<a href=${href("services", move.task.name)}>${move.name}</a>`)],
        ["From", (move) => html`<${NodeLink} id=${move.before.node} />`],
        ["To", (move) => html`<${NodeLink} id=${move.task.node} />`],
        ["Why", (move) => move.why, "why"],
        ["When", (move) => html`<${Ago} at=${move.task.created} />`, "wide"],
      ]} /></section>`
  );
}

const NAMED_MAX = 6;

/** One line for the problem of a lost node. */
export function MovedAway({ node }) {
  const rows = movesFrom(node.id).filter((move) => move.task.created >= node.since).sort(byName);
  const named = rows.slice(0, NAMED_MAX).map((move) => `${move.name} to ${nameOf("node", move.task.node)}`);
  return rows.length > 0 && html`<p class="moved">Moved: ${named.join(", ")}${rows.length > NAMED_MAX && `, and ${rows.length - NAMED_MAX} more`}.</p>`;
}

function Consequence({ of }) {
  const to = pageOf(of);
  return html`<li><${State} is=${LEVEL[of.severity]}>${to ? html`<a href=${to}>${of.title}</a>` : of.title}<//>
    ${of.reason && html`<p class="reason">${of.reason}</p>`}${of.advice && html`<p>${of.advice}</p>`}
    ${of.members && html`<${Members} of=${of.members} />`}</li>`;
}

const List = ({ of, label }) =>
  html`<ul class="consequences" aria-label=${label}>${of.map((each) => html`<${Consequence} key=${each.kind + each.id} of=${each} />`)}</ul>`;

/** The problems that one entry stands for. */
export const Members = ({ of }) => html`<details><summary>Show all ${of.length}</summary><${List} of=${of} label="Problems" /></details>`;

export const Consequences = ({ of }) => html`<${List} of=${of.slice(0, SHOWN_MAX)} label="Consequences" />
  ${of.length > SHOWN_MAX && html`<details><summary>Show ${of.length - SHOWN_MAX} more</summary><${List} of=${of.slice(SHOWN_MAX)} label="More consequences" /></details>`}`;
