// Nodes: all of them, and one.

import { html, useEffect, useState } from "./vendor/preact.js";
import { all, ask, me, named, problemOf, standing, tasksOf } from "./state.js";
import { Ago, Bar, byName, bytes, count, Facts, failover, Filter, href, matches, Missing, OwnProblem, Page, Plots, State, Table, useQuery, useUse, volumes } from "./parts.js";
import { demote, Do, promote, rebalanceAll, removeNode, setAvailability } from "./changes.js";
import { isUneven, TaskTable } from "./services.js";

const Moves = failover("Moves");
const NodeVolumes = volumes("NodeVolumes");

const manager = (row) => standing.value?.managers.find((each) => each.id === row.id);

function roleOf(row) {
  if (standing.value?.leader === row.id) return "leader";
  const found = manager(row);
  const is = found ? "manager" : "worker";
  if (row.role !== is) return `becoming a ${row.role}`;
  return found && !found.reachable ? "manager, unreachable" : is;
}

const OCCUPYING = new Set(["assigned", "accepted", "preparing", "ready", "starting", "running"]);
const countTasks = (row, test) => [...tasksOf("node", row.id).rows.values()].filter(test).length;

/** The router stays on a drained node. */
const mustLeave = (task) => OCCUPYING.has(task.state) && !all("service").get(task.service)?.isRouter;

export function NodeState({ row }) {
  if (row.state !== "ready") return html`<${State} is=${row.state === "down" ? "bad" : "warn"}>${row.state}<//>`;
  const left = row.availability === "drain" && countTasks(row, mustLeave);
  if (left) return html`<${State} is="warn">draining, ${count(left, "task")} left<//>`;
  if (row.availability !== "active") return html`<${State} is="wait">${row.availability === "drain" ? "drained" : "paused"}<//>`;
  return html`<${State} is="ok">ready<//>`;
}

/** A node that is down cannot report that its tasks have ended. */
const running = (row) => (row.state === "down" ? 0 : countTasks(row, (task) => task.state === "running"));

function Rebalance() {
  const movable = [...all("task").values()].filter((task) => all("service").get(task.service)?.mode === "replicated");
  return isUneven(movable) && html`<${Do} act=${rebalanceAll}>Rebalance<//>`;
}

/** Returns a function that lists a node's labels. Rows have no values: operators fetch them whenever `trigger` changes. */
function useLabels(trigger) {
  const [values, setValues] = useState({});
  useEffect(() => {
    if (trigger && me.value?.role === "operator") ask("/api/node-labels").then(setValues, () => setValues({}));
  }, [trigger]);
  return (row) => Object.entries(values[row.id] ?? row.labels).map((label) => label.join("=")).sort();
}

export function NodeList() {
  const use = useUse();
  const [filter, setFilter] = useQuery("filter");
  const labelsOf = useLabels(Boolean(filter));
  const rows = [...all("node").values()].filter((row) => matches(filter, row.name, row.role, row.state, row.availability, row.address, ...labelsOf(row))).sort(byName);
  return html`<${Page} title="Nodes" about="CPU and memory count only what the swarm's tasks use." actions=${html`<${Rebalance} />`} />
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
  const labelsOf = useLabels(row?.updated);
  if (!row) return html`<${Missing} noun="node" name=${name} />`;
  const tasks = [...tasksOf("node", row.id).rows.values()];
  const found = problemOf(row.id);
  return html`<${Page} title=${row.name} about=${html`<${NodeState} row=${row} /><span>${roleOf(row)}</span>`}
      actions=${html`
        ${row.availability !== "active" && html`<${Do} act=${() => setAvailability(row, "active")} kind="primary">Activate<//>`}
        ${row.availability === "active" && row.state === "ready" && html`<${Rebalance} />`}
        ${row.availability !== "drain" && html`<${Do} act=${() => setAvailability(row, "drain")}>Drain<//>`}
        ${row.availability === "active" && html`<${Do} act=${() => setAvailability(row, "pause")}>Pause<//>`}
        ${row.role === "worker" ? html`<${Do} act=${() => promote(row)}>Promote<//>` : html`<${Do} act=${() => demote(row)}>Demote<//>`}
        <${Do} kind="removes" act=${() => removeNode(row)}>Remove<//>`} />
    ${found && html`<${OwnProblem} of=${found} />`}
    <${Facts} of=${[
      ["Address", row.address],
      ["CPUs", row.cpus],
      ["Memory", bytes(row.memory)],
      ["Disk", row.disk.size > 0 && `${bytes(row.disk.free)} free of ${bytes(row.disk.size)}`],
      ["Platform", row.platform],
      ["Runs tasks as", row.runtime === "docker" ? `containers, Docker ${row.engine}` : row.runtime],
      ["Swarmlet", row.version],
      ["Labels", labelsOf(row).join(", ")],
      ["Overlay networks", row.overlays],
      ["Changed", html`<${Ago} at=${row.since} />`],
    ]} />
    <${Moves} node=${row} />
    <${Plots} kind="node" row=${row} />
    <section><h2>Tasks</h2><${TaskTable} of=${row.id} rows=${tasks} by="node" /></section>
    <${NodeVolumes} node=${row} />`;
}
