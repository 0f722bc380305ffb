// What can be changed, each shown with the command line that does the same.

import { html, signal, useEffect, useRef, useState } from "./vendor/preact.js";
import { all, ask, line as connection, me, problemOf, standing, tasksOf } from "./state.js";
import { go, image, isThere } from "./parts.js";

/** Only operators may change something, and only while there is a leader. */
export const mayChange = () => me.value?.role === "operator" && Boolean(standing.value?.leader);
export const mayShell = () => me.value?.shell;

const open = signal(null);
const said = signal(null);

const PLAIN = /^[\w@%+=:,./-]+$/;
const quoted = (word) => (PLAIN.test(word) ? word : `'${String(word).replaceAll("'", `'\\''`)}'`);
export const commandLine = (...words) => ["swarmlet", ...words.flat()].map(quoted).join(" ");

/**
 * Asks before something is changed. `fields` are [key, label, type, value, note]; from their values
 * `body` makes what is asked of the manager, and `command` the words of the command line, for which it is
 * also told whether the user has to accept losses.
 * The manager refuses if one of the rows in `seen` is outdated.
 */
const change = (asked) => (open.value = asked);

async function fillEnv(service) {
  const found = await ask(`/api/inspect/service/${service.id}`);
  return found.Spec.TaskTemplate.ContainerSpec.Env ?? [];
}

const variables = (text) =>
  new Map(
    text
      .split("\n")
      .map((each) => each.replace(/^\s*([^=]*?)\s*(?==|$)/, "$1"))
      .filter(Boolean)
      .map((each) => [each.split("=", 1)[0], each]),
  );

function envChange(before, after) {
  const [old, now] = [variables(before), variables(after)];
  const set = [...now].filter(([name, text]) => old.get(name) !== text && !name.startsWith("#"));
  return { set, remove: [...old.keys()].filter((name) => !now.has(name)) };
}

// ---- services

export const FIRST_SERVICE = "swarmlet service create --name web --publish 8080:80 nginx";

/** The commands for which the problem of a service has buttons. */
export const buttonsOf = (service) => ["logs", ...(mayChange() ? ["rollback"] : [])].map((verb) => commandLine("service", verb, service.name));

export const scale = (service) =>
  change({
    title: `Scale ${service.name}`,
    verb: "Scale",
    seen: [service],
    fields: [["replicas", "Replicas", "number", service.replicas]],
    body: ({ replicas }) => ({ do: "service scale", id: service.id, replicas: Number(replicas) }),
    command: ({ replicas }) => ["service", "scale", `${service.name}=${replicas}`],
  });

export async function update(service) {
  const entries = await fillEnv(service).catch((error) => tell(error.message, true));
  if (!entries) return;
  // A text field would also change carriage returns.
  const long = entries.filter((each) => /[\r\n]/.test(each));
  const env = entries.filter((each) => !long.includes(each)).join("\n");
  const kept = long.length && ` Not shown, because they have several lines: ${long.map((each) => each.split("=", 1)[0]).join(", ")}.`;
  change({
    title: `Update ${service.name}`,
    verb: "Update",
    seen: [service],
    fields: [
      ["image", "Image", "text", image(service.image)],
      ["env", "Environment", "area", env, `One NAME=VALUE per line. Lines that begin with # are ignored.${kept || ""}`],
    ],
    body: (values) => {
      const { set, remove } = envChange(env, values.env);
      const invalid = set.find(([name]) => !/^\S+$/.test(name));
      if (invalid) throw new Error(`"${invalid[0]}" is no name of a variable. Write NAME=VALUE, without "export" or spaces in the name.`);
      if (!values.image.trim()) throw new Error("Enter an image.");
      return {
        do: "service update",
        id: service.id,
        image: values.image === image(service.image) ? "" : values.image.trim(),
        set: Object.fromEntries(set.map(([name, text]) => [name, text.slice(name.length + 1)])),
        remove,
      };
    },
    command: (values) => {
      const { set, remove } = envChange(env, values.env);
      return [
        "service",
        "update",
        ...(values.image === image(service.image) ? [] : ["--image", values.image.trim()]),
        ...set.flatMap(([, text]) => ["--env-add", text]),
        ...remove.flatMap((name) => ["--env-rm", name]),
        service.name,
      ];
    },
  });
}

const simple = (verb, noun, row, title, text, more = {}) =>
  change({
    title,
    text,
    verb: more.verb ?? title.split(" ")[0],
    seen: row.members ?? [row],
    goesOn: more.goesOn,
    danger: more.danger,
    difference: more.difference,
    body: () => ({ do: `${noun} ${verb}`, id: row.id, ...more.body }),
    command: (_, hasLosses) => [noun, verb, ...((hasLosses && more.flagsAnyway) || more.flags || []), row.name],
    then: more.then,
  });

export const restart = (service) =>
  simple("restart", "service", service, `Restart ${service.name}`, "Its tasks are replaced one after the other, as in an update.");

export const promoteService = (service) =>
  simple("promote", "service", service, `Promote ${service.name}`, "The update goes on: all tasks get the revision that the canaries have.");

export const rebalance = (service) =>
  simple("rebalance", "service", service, `Rebalance ${service.name}`, "Tasks move from nodes that have more of them to nodes that have fewer, one after the other.");

export const rebalanceAll = () =>
  change({
    title: "Rebalance all services",
    text: "Tasks move from the fullest nodes to the emptiest, one after the other. Those that their data or constraints tie to a node stay.",
    verb: "Rebalance",
    seen: [...all("service").values()].filter((row) => row.mode === "replicated"),
    goesOn: true,
    body: () => ({ do: "service rebalance", all: true }),
    command: () => ["service", "rebalance"],
  });

const DURATION = /(Delay|Monitor|Window|Interval|Timeout|Period|Wait)$/;

/** A line for each value in Docker's JSON, and for each item of a list whose order does not matter. */
function settings(value, path = []) {
  const isList = Array.isArray(value);
  if (value && typeof value === "object" && !isList) return Object.entries(value).flatMap(([name, item]) => settings(item, [...path, name]));
  const name = path.join(".").replace(/^TaskTemplate\.(ContainerSpec\.)?/, "");
  if (typeof value === "number" && DURATION.test(name)) return [`${name}: ${value / 1e9} s`];
  const items = isList && !/(Command|Args|Test)$/.test(name) ? value : [value];
  return items.map((item) => `${name}: ${typeof item === "string" ? item : JSON.stringify(item)}`);
}

export async function rollBack(service) {
  const problem = problemOf(service.id);
  // After scaling, the previous spec has the failing release too.
  if (problem?.facts?.undo && service.lastUpdate.undoTo) return undoRelease(service);
  const found = await ask(`/api/inspect/service/${service.id}`).catch((error) => tell(error.message, true));
  if (!found) return;
  // A rollback keeps the backup settings.
  const [now, before] = [found.Spec, found.PreviousSpec ?? found.Spec].map(({ Backup, ...spec }) => new Set(settings(spec)));
  const only = (lines, others, sign) => [...lines].filter((line) => !others.has(line)).map((line) => [sign, line]);
  const nameOf = ([, line]) => line.split(": ", 1)[0];
  const difference = [...only(now, before, "-"), ...only(before, now, "+")].sort((a, b) => nameOf(a).localeCompare(nameOf(b)));
  const doubt = problem && !problem.facts?.undo ? " That update does not seem to be the cause of its problem." : "";
  simple("rollback", "service", service, `Roll back ${service.name}`, `It gets back the settings from before its last update.${doubt}`, {
    verb: "Roll back",
    difference,
  });
}

async function undoRelease(service) {
  const history = await ask(`/api/history/${service.id}`).catch((error) => tell(error.message, true));
  if (!history) return;
  const number = service.lastUpdate.undoTo;
  rollBackTo(service, history.revisions?.find((revision) => revision.number === number) ?? { number, undo: [] });
}

export const rollBackTo = (service, { number, undo }) =>
  simple("rollback", "service", service, `Roll back ${service.name} to revision ${number}`, "It gets the settings of that revision, and keeps its number of replicas.", {
    verb: "Roll back",
    difference: undo,
    body: { to: number },
    flags: ["--to", String(number)],
  });

export const removeService = (service) =>
  simple("rm", "service", service, `Remove ${service.name}`, "Its tasks are stopped. Its named volumes stay. This cannot be undone.", {
    danger: true,
    then: () => go("/services"),
  });

// ---- nodes

const AVAILABLE = {
  active: ["Activate", "It gets new tasks again. Tasks on other nodes stay there until you rebalance."],
  pause: ["Pause", "It gets no new tasks. Its present tasks keep running."],
  drain: ["Drain", "Its tasks move to other nodes, except those whose data is pinned here: they stop. It gets no tasks until you activate it again."],
};
export const setAvailability = (node, availability) =>
  simple("update", "node", node, `${AVAILABLE[availability][0]} ${node.name}`, AVAILABLE[availability][1], {
    body: { availability },
    goesOn: availability === "drain",
    flags: ["--availability", availability],
  });

/** A button for each drained or paused node that last ran a task of the service which now finds no node. */
export function ActivateFor({ service }) {
  const tasks = [...tasksOf("service", service.id).rows.values()].sort((a, b) => a.created - b.created);
  const lastNode = new Map(tasks.filter((task) => task.node).map((task) => [task.slot, all("node").get(task.node)]));
  const nodes = new Set(tasks.filter((task) => !task.node && task.error && isThere(task)).map((task) => lastNode.get(task.slot)));
  return [...nodes]
    .filter((node) => node?.state === "ready" && node.availability !== "active")
    .map((node) => html`<${Do} act=${() => setAvailability(node, "active")}>Activate ${node.name}<//>`);
}

export const promote = (node) => role(node, "promote", "manager", "It gets a vote among the managers, and can become the leader.");
export const demote = (node) => role(node, "demote", "worker", "It then only runs tasks.");
const role = (node, verb, wanted, text) =>
  change({
    title: `${verb === "promote" ? "Promote" : "Demote"} ${node.name}`,
    text,
    verb: verb === "promote" ? "Promote" : "Demote",
    seen: [node],
    body: () => ({ do: "node update", id: node.id, role: wanted }),
    command: () => ["node", verb, node.name],
  });

export const removeNode = (node) => {
  if (node.role === "manager") return role(node, "demote", "worker", "Only a worker can be removed. Demote this manager first, and then remove it.");
  simple("rm", "node", node, `Remove ${node.name}`, "It can rejoin the swarm only with a join token.", {
    danger: true,
    body: { force: node.state !== "down" },
    flags: node.state === "down" ? [] : ["--force"],
    then: () => go("/nodes"),
  });
};

// ---- the rest

export const rollBackStack = (stack) =>
  simple("rollback", "stack", stack, `Roll back ${stack.name}`, "Its last deployment is undone in every service that it changed. Replicas and data stay.", {
    verb: "Roll back",
    flagsAnyway: ["--force"],
  });

const REMOVES_STACK = "Its services, networks, secrets and configs are removed. Its named volumes stay. This cannot be undone.";

export const remove = (noun, row, then) =>
  simple("rm", noun, row, `Remove ${noun} ${row.name}`, noun === "stack" ? REMOVES_STACK : "This cannot be undone.", { danger: true, then });

// ---- the dialog, and what it says afterwards

export function tell(text, isError = false) {
  const told = { text, isError };
  said.value = told;
  if (!isError) setTimeout(() => said.value === told && (said.value = null), 8000);
}

export function Said() {
  const told = said.value;
  return html`<div class="said ${told ? "" : "none"} ${told?.isError ? "bad" : ""}" role=${told?.isError ? "alert" : "status"}>
    ${told && html`<span>${told.text}</span><button class="plain" aria-label="Close" onClick=${() => (said.value = null)}>×</button>`}
  </div>`;
}

export function Command({ line }) {
  const [copied, setCopied] = useState(false);
  useEffect(() => setCopied(false), [line]);
  const copy = () => navigator.clipboard?.writeText(line).then(() => setCopied(true));
  // Flags are not torn apart at their hyphens.
  const words = line.split(" ").map((word, at) => html`${at ? " " : ""}<span>${word}</span>`);
  return html`<div class="command"><code>${words}</code>
    ${navigator.clipboard && html`<button type="button" class="plain" onClick=${copy}>${copied ? "Copied" : "Copy"}</button>`}</div>`;
}

export function ChangeDialog() {
  const asked = open.value;
  return asked && html`<${Dialog} key=${asked.title} asked=${asked} />`;
}

function Dialog({ asked }) {
  const dialog = useRef();
  const fields = asked.fields ?? [];
  const [values, setValues] = useState(() => Object.fromEntries(fields.map(([key, , , value]) => [key, String(value ?? "")])));
  const [error, setError] = useState("");
  const [busy, setBusy] = useState(false);
  const [losses, setLosses] = useState([]);
  useEffect(() => setLosses([]), [values]);
  useEffect(() => dialog.current.showModal(), []);
  // A change continues after its dialog is closed, and another dialog may be open when it ends.
  const isOpen = () => open.value === asked;
  const close = () => isOpen() && (open.value = null);
  const line = commandLine(...asked.command(values, losses.length > 0));

  async function submit(event) {
    event.preventDefault();
    setBusy(true);
    setError("");
    try {
      const seen = Object.fromEntries(asked.seen.map((row) => [row.id, row.specVersion]));
      const answer = await ask("/api/act", { ...asked.body(values), askFirst: !losses.length, accepted: losses, seen });
      if (answer.losses) {
        setLosses(answer.losses);
        setBusy(false);
        return;
      }
      const warnings = answer.warnings.filter((text) => !losses.includes(text));
      if (isOpen()) asked.then?.();
      close();
      tell([`${asked.goesOn ? "Begun" : "Done"}: ${line}`, ...warnings].join("\n"), warnings.length > 0);
    } catch (refused) {
      if (!isOpen()) return tell(`Failed: ${line}\n${refused.message}`, true);
      setError(refused.message);
      setBusy(false);
    }
  }

  return html`<dialog ref=${dialog} aria-labelledby="change" onClose=${close}>
    <form onSubmit=${submit}>
      <h2 id="change">${asked.title}</h2>
      ${asked.text && html`<p>${asked.text}</p>`}
      ${asked.difference?.length > 0 && html`<pre class="diff" tabindex="0">${asked.difference.map(
        ([sign, line]) => html`<${sign === "-" ? "del" : "ins"}>${`${sign} ${line}\n`}<//>`,
      )}</pre>`}
      ${fields.map(([key, label, type, , note]) => {
        const set = (event) => setValues({ ...values, [key]: event.target.value });
        return html`<label><span>${label}</span>
          ${type === "area"
            ? html`<textarea rows="6" spellcheck=${false} value=${values[key]} onInput=${set}></textarea>`
            : html`<input type=${type} min="0" required value=${values[key]} onInput=${set} autocomplete="off" spellcheck=${false} />`}
          ${note && html`<small>${note}</small>`}</label>`;
      })}
      <${Command} line=${line} />
      ${losses.map((text) => html`<p class="refused" role="alert">${text}</p>`)}
      ${error && html`<p class="refused" role="alert">${error}</p>`}
      <footer>
        <button type="button" onClick=${() => dialog.current.close()}>Cancel</button>
        <button class=${asked.danger || losses.length ? "danger" : "primary"} disabled=${busy} autofocus=${!fields.length}>
          ${busy ? "One moment…" : losses.length ? `${asked.verb} anyway` : asked.verb}</button>
      </footer>
      ${!connection.value.up && html`<p class="note" role="alert">This page has lost its manager. It moves to another one only after you cancel.</p>`}
    </form>
  </dialog>`;
}

export const Do = ({ act, children, kind = "" }) =>
  mayChange() && html`<button class=${kind} onClick=${act}>${children}</button>`;
