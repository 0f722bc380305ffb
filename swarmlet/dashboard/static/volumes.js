// Local volumes: those of the swarm, of a stack, of a service and of a node. One row for each copy, as `volume ls` has.

import { html, signal } from "./vendor/preact.js";
import { all, ask, nameOf } from "./state.js";
import { Ago, Bar, byName, bytes, Filter, href, isThere, matches, Page, Services, State, Table, useQuery } from "./parts.js";

function copies() {
  const found = new Map();
  const copy = (name, node, hostname) => {
    const id = `${node}/${name}`;
    if (!found.has(id)) found.set(id, { id, name, node, hostname, users: new Set(), backups: [] });
    return found.get(id);
  };
  for (const node of all("node").values()) {
    const marks = new Map(Object.entries(node.superseded));
    for (const name of node.volumes) Object.assign(copy(name, node.id, node.name), { exists: true, superseded: marks.get(name) });
    for (const [name, isWritten] of Object.entries(node.folders)) copy(name, node.id, node.name).isUnwritten = !isWritten;
    for (const unnamed of node.unnamed) copy(unnamed.name, node.id, node.name).unnamed = unnamed;
  }
  for (const claim of all("volume_claim").values()) {
    for (const row of claim.supersedes.map((node) => found.get(`${node}/${claim.name}`))) if (row) row.superseded ??= "superseded";
  }
  const claims = [...all("volume_claim").values()].filter((claim) => !claim.released);
  for (const claim of claims) {
    const row = copy(claim.name, claim.node, claim.hostname);
    row.claim = claim;
    // Nodes do not list their paths.
    if (claim.name.startsWith("/")) row.exists = true;
  }
  const byVolume = new Map();
  for (const row of found.values()) byVolume.set(row.name, [...(byVolume.get(row.name) ?? []), row]);
  for (const rows of byVolume.values()) {
    const unmarked = rows.filter((row) => !row.superseded);
    for (const row of unmarked) row.current = row.exists && (row.claim || unmarked.length === 1);
    for (const row of rows) row.isOnlyCopy = row.exists && rows.filter((each) => each.exists).length === 1;
  }
  for (const task of all("task").values()) {
    const service = isThere(task) && all("service").get(task.service);
    for (const name of service ? [...(task.volumes ?? []), ...(task.paths ?? [])] : []) {
      // A task without a node waits for the claimed one.
      const nodes = task.node ? [task.node] : claims.filter((claim) => claim.name === name).map((claim) => claim.node);
      for (const node of nodes) found.get(`${node}/${name}`)?.users.add(service);
    }
  }
  const backups = new Map();
  for (const service of all("service").values()) {
    for (const name of service.backup ? new Set([...service.volumes, ...service.backup.volumes]) : []) {
      const at = service.backup.volumes.includes(name) ? service.backup.at : 0;
      backups.set(name, [...(backups.get(name) ?? []), { ...service.backup, at }]);
    }
  }
  // Of several copies, backups read those that are claimed or in use.
  const isCurrent = (row) => row.claim || row.users.size > 0;
  const withCurrent = new Set([...found.values()].filter(isCurrent).map((row) => row.name));
  const needed = new Set([...all("service").values()].flatMap((service) => service.needsBackup));
  for (const row of found.values()) {
    const needsBackup = needed.has(row.name) && !row.isUnwritten;
    if (isCurrent(row) || !withCurrent.has(row.name)) Object.assign(row, { backups: backups.get(row.name) ?? [], needsBackup });
  }
  return [...found.values()].sort((a, b) => byName(a, b) || a.hostname.localeCompare(b.hostname));
}

// ---- sizes: engines read every file for them, so they are measured on request only

const sizes = signal({});

function measure() {
  sizes.value = { ...sizes.value, busy: true };
  ask("/api/volume-sizes").then(
    (found) => (sizes.value = { ...found, at: Date.now() / 1000 }),
    (error) => (sizes.value = { errors: [error.message] }),
  );
}

const Measure = () => html`<button onClick=${measure} disabled=${sizes.value.busy}>${sizes.value.busy ? "Asking the nodes…" : "Measure sizes"}</button>`;

function size(row) {
  const found = sizes.value.nodes?.[row.node]?.[row.name];
  return typeof found === "number" ? bytes(found) : html`<span class="quiet">–</span>`;
}

// ---- tables

function Claim({ row }) {
  if (!row.claim) return html`<span class="quiet">not pinned</span>`;
  const node = all("node").get(row.node);
  const trouble = !node ? "node removed" : node.state !== "ready" ? `node ${node.state}` : "";
  const notes = [row.claim.replica > 1 && `replica ${row.claim.replica}`, trouble || (!row.exists && "not created yet")];
  return html`<${State} is=${trouble ? "bad" : row.exists ? "ok" : "wait"}>${["pinned", ...notes].filter(Boolean).join(", ")}<//>`;
}

function Copy({ row }) {
  if (row.superseded) return html`<span title=${row.superseded}><${State} is=${row.claim ? "bad" : "wait"}>outdated copy<//></span>`;
  if (row.isOnlyCopy) return "only copy";
  if (!row.exists) return html`<span class="quiet">–</span>`;
  return row.current ? "current copy" : "one of several";
}

/** The newest backup among those of the services that have saved the volume, or are to. */
function Backup({ row }) {
  const backups = [...row.backups].sort((a, b) => b.at - a.at);
  if (backups.length === 0) return row.needsBackup ? html`<${State} is="warn">no backup<//>` : html`<span class="quiet">none</span>`;
  const { at, hasFailed } = backups[0];
  return html`<${State} is=${hasFailed ? "bad" : at ? "ok" : "wait"}>
    ${at ? html`<${Ago} at=${at} />` : "not yet"}${hasFailed && ", the last attempt failed"}<//>`;
}

/** When a restore test, or a real restore, has last shown that the backup works. */
function Restored({ row }) {
  const { restoredAt, hasFailedRehearsal } = [...row.backups].sort((a, b) => b.at - a.at)[0] ?? {};
  if (hasFailedRehearsal) return html`<${State} is="bad">failed<//>`;
  return restoredAt ? html`<${Ago} at=${restoredAt} />` : html`<span class="quiet">${row.backups.length > 0 ? "none on record" : "–"}</span>`;
}

const STEPS = { stopping: "stopping its tasks", copying: "copying", verifying: "verifying the copy" };

function move({ claim }) {
  const { state, to, copied, size, error } = claim?.move ?? {};
  if (state === "failed") return html`<p class="reason">The move to ${nameOf("node", to)} failed: ${error}</p>`;
  return STEPS[state] && html`<p><${State} is="wait">Moving to ${nameOf("node", to)}: ${STEPS[state]}<//>${" "}
    ${state === "copying" && size > 0 && html`<${Bar} progress share=${copied / size} label="${bytes(copied)} of ${bytes(size)}" />`}</p>`;
}

function VolumeTable({ rows, without, empty }) {
  const { at, errors = [] } = sizes.value;
  const columns = [
    ["Volume", (row) => (row.unnamed ? html`<span title=${row.name}>${row.name.slice(0, 12)}</span> <span class="quiet">${row.unnamed.target} of ${row.unnamed.service}</span>` : row.name)],
    ["Node", (row) => (all("node").has(row.node) ? html`<a href=${href("nodes", row.node)}>${row.hostname}</a>` : row.hostname)],
    ["Used by", (row) => html`<${Services} rows=${[...row.users]} />`, "wide"],
    ["Placement", (row) => html`<${Claim} row=${row} />`],
    ["Data", (row) => html`<${Copy} row=${row} />`],
    ["Last backup", (row) => html`<${Backup} row=${row} />`],
    ["Restore tested", (row) => html`<${Restored} row=${row} />`],
    ["Size", size, "n"],
  ];
  return html`<${Table} label="Volumes" rows=${rows} empty=${empty} below=${move} columns=${columns.filter(([title]) => title !== without)} />
    <div role="status">${errors.map((error) => html`<p class="reason">${error}</p>`)}</div>
    ${at && html`<p class="quiet">Sizes were measured <${Ago} at=${at} />.</p>`}`;
}

const section = (rows, without) =>
  rows.length > 0 && html`<section><div class="heading"><h2>Volumes</h2><${Measure} /></div><${VolumeTable} rows=${rows} without=${without} /></section>`;

export const NodeVolumes = ({ node }) => section(copies().filter((row) => row.node === node.id), "Node");

/** With the copies on other nodes: a task that starts there would get them. */
export function ServiceVolumes({ service, tasks }) {
  const names = new Set([...service.volumes, ...tasks.flatMap((task) => (isThere(task) && task.volumes) || [])]);
  return names.size > 0 && section(copies().filter((row) => names.has(row.name)));
}

/** Also those of services that are stopped. */
export function StackVolumes({ services }) {
  const names = new Set(services.flatMap((service) => [...service.volumes, ...service.needsBackup]));
  return section(copies().filter((row) => names.has(row.name) || services.some((service) => row.users.has(service))));
}

export function VolumeList() {
  const [filter, setFilter] = useQuery("filter");
  const rows = copies().filter((row) => matches(filter, row.name, row.hostname, ...[...row.users].map((user) => user.name)));
  return html`<${Page} title="Volumes" about="A volume lies on one node and is not replicated. Volumes of one name on several nodes each have their own data." actions=${html`<${Measure} />`} />
    <div class="tools"><${Filter} what="volumes" value=${filter} onInput=${setFilter} /></div>
    <${VolumeTable} rows=${rows} empty=${filter ? "No volume matches." : "No node has a local volume."} />`;
}
