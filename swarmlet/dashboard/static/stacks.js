// Stacks, and what services use: networks, secrets and configs.

import { html, useEffect, useRef, useState } from "./vendor/preact.js";
import { all, ask, drafts, me, named, nameOf, problemOf } from "./state.js";
import { Ago, byName, configFacts, count, Facts, Filter, go, href, matches, Missing, Page, Services, State, Table, useQuery, usersOf, volumes } from "./parts.js";
import { Command, commandLine, Do, mayChange, remove, rollBackStack, tell } from "./changes.js";
import { ServiceTable } from "./services.js";

const StackVolumes = volumes("StackVolumes");

const inStack = (kind, name) => [...all(kind).values()].filter((row) => row.stack === name && !row.replaced).sort(byName);

function stacks() {
  const names = new Set(["service", "network", "secret", "config"].flatMap((kind) => [...all(kind).values()].map((row) => row.stack)));
  names.delete("");
  return [...names].map((name) => {
    const services = inStack("service", name);
    return {
      id: name,
      name,
      services,
      failing: services.filter((row) => problemOf(row.id)).length,
      running: services.reduce((sum, row) => sum + row.running, 0),
      updated: Math.max(0, ...services.map((row) => row.updated)),
    };
  });
}

export function StackList() {
  return html`<${Page} title="Stacks" />
    <${Table} label="Stacks" rows=${stacks().sort(byName)}
      empty=${html`There are no stacks yet. This deploys the Compose project of a folder as one:<${Command} line="swarmlet compose up" />`}
      columns=${[
        ["Stack", (row) => html`<a href=${href("stacks", row)}>${row.name}</a>`],
        ["State", (row) => html`<${State} is=${row.failing ? "warn" : "ok"}>${row.failing ? count(row.failing, "problem") : "no problems"}<//>`],
        ["Services", (row) => row.services.length, "n"],
        ["Running tasks", (row) => row.running, "n wide"],
        ["Changed", (row) => html`<${Ago} at=${row.updated} />`, "wide"],
      ]} />`;
}

export function Stack({ name, part }) {
  const [services, networks, secrets, configs] = ["service", "network", "secret", "config"].map((kind) => inStack(kind, name));
  if (!services.length && !networks.length && !secrets.length && !configs.length) return html`<${Missing} noun="stack" name=${name} />`;
  if (part === "edit" && me.value?.role === "operator") return html`<${Editor} name=${name} />`;
  const stack = { id: name, name, members: [...services, ...networks, ...secrets, ...configs] };
  const names = (rows) => rows.map((row) => row.name).join(", ");
  return html`<${Page} title=${name} about=${count(services.length, "service")}
      actions=${html`<a class="button" href="/logs?stack=${encodeURIComponent(name)}">Logs</a>
        ${mayChange() && html`<a class="button" href="${href("stacks", name)}/edit">${drafts.has(name) ? "Edit (unsaved)" : "Edit"}</a>`}
        <${Do} act=${() => rollBackStack(stack)}>Roll back<//>
        <${Do} kind="removes" act=${() => remove("stack", stack, () => go("/stacks"))}>Remove<//>`} />
    <${ServiceTable} rows=${services} />
    <${StackVolumes} services=${services} />
    <${Facts} of=${[
      ["Networks", names(networks)],
      ["Secrets", names(secrets)],
      ...configFacts(configs),
    ]} />`;
}

/** One change of a plan, as `stack deploy --dry-run` tells it. */
function Planned({ action, title, settings, tasks, unplaced }) {
  const values = (each) =>
    "new" in each ? html`${action !== "create" && html`<del>${each.old}</del> → `}<ins>${each.new}</ins>` : "changed (not shown)";
  return html`<li class=${action}><div class="heading"><strong>${title}</strong><small>${tasks}</small></div>
    ${settings.length > 0 && html`<dl>${settings.map((each) => html`<dt>${each.path}</dt><dd>${values(each)}</dd>`)}</dl>`}
    ${unplaced.map((text) => html`<p><${State} is="warn"><span>${text}</span><//></p>`)}</li>`;
}

addEventListener("beforeunload", (event) => drafts.size && event.preventDefault());

/** A field for a file, with the numbers of its lines. It selects the line that `error` names. */
function FileField({ error, ...field }) {
  const [area, numbers] = [useRef(), useRef()];
  const lines = field.value.split("\n");
  useEffect(() => {
    const number = Number(error.match(/compose\.yml:(\d+)/)?.[1]);
    if (!(number <= lines.length)) return;
    const start = lines.slice(0, number - 1).reduce((sum, line) => sum + line.length + 1, 0);
    const box = area.current;
    box.focus({ preventScroll: true });
    box.setSelectionRange(start, start + lines[number - 1].length);
    box.scrollTo(0, number * parseFloat(getComputedStyle(box).lineHeight) - box.clientHeight / 2);
  }, [error]);
  return html`<div class="editor"><div ref=${numbers} class="numbers" aria-hidden="true">${lines.map((_, at) => at + 1).join("\n")}</div>
    <textarea ref=${area} aria-label="Compose file" spellcheck=${false} wrap="off" ...${field}
      onScroll=${({ target }) => (numbers.current.scrollTop = target.scrollTop)}></textarea></div>`;
}

/** The stack as a Compose file; what is changed in it is shown before it is done. */
function Editor({ name }) {
  const [base, setBase] = useState(drafts.get(name)?.base ?? null);
  const [file, setFile] = useState(drafts.get(name)?.file ?? "");
  const [plan, setPlan] = useState(null);
  const [error, setError] = useState("");
  const [busy, setBusy] = useState(false);
  useEffect(() => {
    if (drafts.has(name)) return;
    ask(`/api/stack/${encodeURIComponent(name)}`).then(
      (found) => (setBase(found.file), setFile(found.file)),
      (refused) => setError(refused.message),
    );
  }, [name]);
  const write = ({ target }) => {
    setFile(target.value);
    if (target.value === base) drafts.delete(name);
    else drafts.set(name, { base, file: target.value });
  };
  // A deployment continues after the editor is left.
  const isOpen = useRef(true);
  useEffect(() => () => (isOpen.current = false), []);
  const fail = ({ message }) => (isOpen.current ? setError(message) : tell(`The edit of ${name} has failed: ${message}`, true));
  const attempt = (work) => {
    setError("");
    setBusy(true);
    return work.catch(fail).finally(() => setBusy(false));
  };
  const review = () => attempt(ask("/api/plan", { id: name, base, file }).then(setPlan));
  const deploy = () =>
    attempt(
      ask("/api/act", { do: "stack deploy", id: name, base, file, seen: plan.seen }).then(({ warnings }) => {
        if (drafts.get(name)?.file === file) drafts.delete(name);
        tell([`${name} was changed`, ...warnings].join("\n"), warnings.length > 0);
        if (isOpen.current) go(href("stacks", name));
      }),
    );
  const save = `data:text/yaml;charset=utf-8,${encodeURIComponent(file)}`;
  const kinds = { "+": "ins", "-": "del" };
  return html`<${Page} title="Edit ${name}" about="Settings that a Compose file cannot express stay as they are." />
    ${error && html`<p class="refused boxed" role="alert">${error}</p>`}
    ${plan
      ? html`<section aria-label="Difference">
          ${plan.changes.length ? html`<p>This will</p><ul class="plan">${plan.plan.map(Planned)}</ul>` : html`<p class="empty">This changes nothing that runs.</p>`}
          ${plan.warnings.map((text) => html`<p class="note">${text}</p>`)}
          <pre class="diff" tabindex="0">${plan.difference.map((text) => html`<${kinds[text[0]] ?? "span"}>${`${text}\n`}<//>`)}</pre>
          <${Command} line=${commandLine("stack", "deploy", "--prune", "-c", `${name}.yml`, name)} />
          <div class="actions"><button onClick=${() => setPlan(null)}>Back to the file</button>
            <a class="button" href=${save} download="${name}.yml">Save ${name}.yml</a>
            <button class="primary" onClick=${deploy} disabled=${busy || !plan.changes.length}>${busy ? "Deploying…" : "Deploy"}</button></div></section>`
      : html`<${FileField} error=${error} value=${file} disabled=${base === null} readOnly=${busy} onInput=${write} />
          <div class="actions"><a class="button" href=${href("stacks", name)} onClick=${() => drafts.delete(name)}>Cancel</a>
            <button class="primary" onClick=${review} disabled=${busy || file === base}>Show the difference</button></div>`}`;
}

// ---- networks

const kinds = (row) => [row.ingress && "ingress", row.internal && "internal", row.attachable && "attachable", row.encrypted && "encrypted"].filter(Boolean).join(", ");

export function NetworkList() {
  const [filter, setFilter] = useQuery("filter");
  const rows = [...all("network").values()].filter((row) => matches(filter, row.name, ...row.subnets)).sort(byName);
  const [diagnose, findings] = useDiagnosis("");
  return html`<${Page} title="Networks" actions=${diagnose} />${findings}
    <div class="tools"><${Filter} what="networks" value=${filter} onInput=${setFilter} /></div>
    <${Table} label="Networks" rows=${rows} empty="No network matches."
      columns=${[
        ["Network", (row) => html`<a href=${href("networks", row)}>${row.name}</a><small>${row.driver}</small>`],
        ["Used by", (row) => html`<${Services} rows=${usersOf("networks", row)} />`],
        ["Subnet", (row) => row.subnets.join(", "), "wide"],
        ["Kind", kinds, "wide"],
      ]} />`;
}

export function Network({ name }) {
  const row = named("network", name);
  const [diagnose, findings] = useDiagnosis(row?.id);
  if (!row) return html`<${Missing} noun="network" name=${name} />`;
  const users = usersOf("networks", row);
  return html`<${Page} title=${row.name} actions=${html`${diagnose}
      ${row.subnets.length > 0 && html`<${Do} kind="removes" act=${() => remove("network", row, () => go("/networks"))}>Remove<//>`}`} />${findings}
    <${Facts} of=${[
      ["Driver", row.driver],
      ["Subnet", row.subnets.join(", ")],
      ["Kind", kinds(row)],
      ["Stack", row.stack && html`<a href=${href("stacks", row.stack)}>${row.stack}</a>`],
      ["Created", html`<${Ago} at=${row.created} />`],
    ]} />
    <section><h2>Services on it</h2><${ServiceTable} rows=${users.sort(byName)} empty="No service is on this network." /></section>`;
}

/** What is wrong with several nodes is said once. */
function grouped(findings) {
  const found = new Map();
  for (const each of findings) {
    const key = `${each.text}\n${each.advice}`;
    if (!found.has(key)) found.set(key, { ...each, nodes: [] });
    if (each.node) found.get(key).nodes.push(nameOf("node", each.node));
  }
  return [...found.values()];
}

/** The button that asks, and what was answered. */
function useDiagnosis(of) {
  const [found, setFound] = useState(null);
  const run = () => {
    setFound({ busy: true });
    ask(`/api/diagnose?of=${encodeURIComponent(of)}`).then(setFound, (error) => setFound({ error: error.message }));
  };
  const button = html`<button onClick=${run} disabled=${found?.busy}>${found?.busy ? "Asking the nodes…" : "Diagnose"}</button>`;
  const answer =
    found &&
    !found.busy &&
    html`<div class="findings" role="status">
      ${found.error && html`<p class="refused">${found.error}</p>`}
      ${found.findings?.length === 0 && html`<p><${State} is="ok">No problem found on ${count(found.nodes, "node")}, ${count(found.networks, "network")}<//></p>`}
      ${grouped(found.findings ?? []).map((each) => html`<div><${State} is=${each.problem ? "bad" : "off"}><span>${each.text}</span><//>
        <p class="quiet">${[each.nodes.join(", "), each.advice].filter(Boolean).join(": ")}</p></div>`)}</div>`;
  return [button, answer];
}

// ---- secrets and configs

export function FileList() {
  const [filter, setFilter] = useQuery("filter");
  const table = (kind, title, empty) => html`<section><h2>${title}</h2>
    <${Table} label=${title} empty=${empty}
      rows=${[...all(kind).values()].filter((row) => !row.replaced && matches(filter, row.name, row.stack)).sort(byName)}
      columns=${[
        [title.slice(0, -1), (row) => html`${row.name}${row.source && html`<small>carries ${row.source} of the project ${row.stack}</small>`}`],
        ["Used by", (row) => html`<${Services} rows=${usersOf(`${kind}s`, row)} />`],
        ["Created", (row) => html`<${Ago} at=${row.created} />`, "wide"],
        ["Change", (row) => html`<${Do} kind="plain removes" act=${() => remove(kind, row)}>Remove<//>`, "end"],
      ]} /></section>`;
  return html`<${Page} title="Secrets and configs" about="Only the managers and the tasks that use a secret have its content. No page shows it." />
    <div class="tools"><${Filter} what="secrets and configs" value=${filter} onInput=${setFilter} /></div>
    ${table("secret", "Secrets", "There are no secrets.")}${table("config", "Configs", "There are no configs.")}`;
}
