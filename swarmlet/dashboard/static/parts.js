// What pages are made of.

import { html, signal, useEffect, useState } from "./vendor/preact.js";
import { all, stream } from "./state.js";

// ---- addresses

export const place = signal(new URL(location.href));

export function go(href, { replace = false } = {}) {
  const url = new URL(href, location.href);
  if (url.href === location.href) return;
  const isPage = url.pathname !== location.pathname;
  history[replace ? "replaceState" : "pushState"](null, "", url);
  place.value = url;
  if (isPage) {
    scrollTo(0, 0);
    // So that screen readers announce the new page.
    requestAnimationFrame(() => document.querySelector("h1")?.focus({ preventScroll: true }));
  }
}
addEventListener("popstate", () => (place.value = new URL(location.href)));
addEventListener("click", (event) => {
  const link = event.target.closest?.("a[href]");
  const plain = event.button === 0 && !event.metaKey && !event.ctrlKey && !event.shiftKey && !event.altKey;
  if (!link || !plain || link.target || link.hasAttribute("download") || link.origin !== location.origin) return;
  if (link.hash && link.pathname === location.pathname) return;
  event.preventDefault();
  go(link.href);
});

/** A parameter in the page's address, so that a link shows the same selection. */
export function useQuery(name, fallback = "") {
  const value = place.value.searchParams.get(name) ?? fallback;
  return [
    value,
    (chosen) => {
      const url = new URL(location.href);
      if (chosen === fallback) url.searchParams.delete(name);
      else url.searchParams.set(name, chosen);
      go(url, { replace: true });
    },
  ];
}

/** To a node by its id: one that has left and joined again is there twice, with the same name. */
export const href = (noun, row) => `/${noun}/${encodeURIComponent((noun === "nodes" ? row?.id : row?.name) ?? row)}`;

// ---- time and amounts

const now = signal(Date.now());
setInterval(() => (now.value = Date.now()), 1000);

export function span(seconds) {
  if (seconds < 90) return `${Math.max(0, Math.round(seconds))} s`;
  if (seconds < 5400) return `${Math.round(seconds / 60)} min`;
  if (seconds < 48 * 3600) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86400)} days`;
}

// From 00 to 23 wherever one is: times stand below each other, and are compared with those in logs.
const CLOCK = new Intl.DateTimeFormat(undefined, { hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" });
const EXACT = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "long" });
export const clock = (at) => CLOCK.format(at * 1000);

/** How long ago, with the exact time as a tooltip. `at` is in seconds. */
export function Ago({ at, bare }) {
  if (!at) return "";
  const date = new Date(at * 1000);
  return html`<time dateTime=${date.toISOString()} title=${EXACT.format(date)}
    >${span((now.value - date) / 1000)}${bare ? "" : " ago"}</time>`;
}

export function bytes(amount) {
  if (!amount) return "0";
  const power = Math.min(5, Math.floor(Math.log2(amount) / 10));
  const value = amount / 2 ** (10 * power);
  return `${value >= 100 || power === 0 ? Math.round(value) : value.toPrecision(value >= 10 ? 3 : 2)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB"][power]}`;
}

const GONE = new Set(["shutdown", "remove", "failed", "rejected", "orphaned"]);
/** Whether a task runs, or is about to. */
export const isThere = (task) => task.state === "running" || (!GONE.has(task.desired) && !GONE.has(task.state) && task.state !== "complete");

export const count = (number, one, many = `${one}s`) => `${number} ${number === 1 ? one : many}`;

const natural = new Intl.Collator("en", { numeric: true });
export const byName = (a, b) => natural.compare(a.name, b.name);

/** An image as people say it: without the digest that it is pinned to. */
export const image = (name = "") => name.replace(/@sha256:.*/, "").replace(/^docker\.io\/(library\/)?/, "");

/** The same where there is little room: the end says most. */
const IMAGE_LENGTH = 44;
export function Image({ name }) {
  const whole = image(name);
  if (whole.length <= IMAGE_LENGTH) return whole;
  const last = whole.split("/").at(-1);
  const short = last.length <= IMAGE_LENGTH ? `…/${last}` : `${last.slice(0, 14)}…${last.slice(15 - IMAGE_LENGTH)}`;
  return html`<span title=${whole}>${short}</span>`;
}

// ---- what tasks use

/** Processor and memory by service, node and task, while the component is there. */
export function useUse(of = "") {
  // What the page before knew, until there is news.
  const [found, setFound] = useState(Date.now() - lastUse.at < USE_MS ? { ...lastUse.use, tasks: {} } : null);
  const take = ({ use }) => {
    if (!use) return;
    lastUse = { at: Date.now(), use };
    setFound(use);
  };
  useEffect(() => stream(() => ({ do: "use", of }), take), [of]);
  return found;
}
const USE_MS = 10_000;
let lastUse = { at: 0 };

export function Bar({ share, label, progress }) {
  const level = progress ? "" : share > 0.9 ? "bad" : share > 0.75 ? "warn" : "";
  return html`<span class="bar ${level}" aria-hidden="true"><i style=${{ width: `${Math.min(100, 100 * share)}%` }}></i></span>
    <span class="number">${label}</span>`;
}

// ---- small things

/** Shape and colour say the same: a circle is well, a triangle a warning, a square a failure, a ring under way. */
export const Mark = ({ is }) => html`<i class="mark ${is}" aria-hidden="true"></i>`;

export function State({ is, children }) {
  return html`<span class="state ${is}"><${Mark} is=${is} />${children}</span>`;
}

export function Page({ title, about, actions, children }) {
  useEffect(() => {
    document.title = `${title} · Swarmlet`;
  }, [title]);
  return html`<header class="page">
      <div><h1 tabindex="-1">${title}</h1>${about && html`<div class="about">${about}</div>`}</div>
      ${actions && html`<div class="actions">${actions}</div>`}
    </header>
    ${children}`;
}

export function Filter({ what, value, onInput }) {
  return html`<input type="search" data-filter placeholder="Filter" aria-label="Filter ${what}" value=${value}
    onInput=${(event) => onInput(event.target.value)} />`;
}

export const matches = (text, ...values) => {
  const wanted = text.toLowerCase().split(/\s+/);
  const all = values.join(" ").toLowerCase();
  return wanted.every((word) => all.includes(word));
};

/**
 * Rows in a table; `columns` are [title, row => cell, class], and `below` may give a row a line of its own.
 * What is beyond `ROWS` is drawn when asked for.
 */
const ROWS = 200;
export function Table({ label, columns, rows, below, empty = "Nothing here.", id = (row) => row.id }) {
  const [shown, setShown] = useState(ROWS);
  if (!rows.length) return html`<div class="empty">${empty}</div>`;
  return html`<div class="table"><table aria-label=${label}>
      <thead><tr>${columns.map(([title, , kind]) => html`<th scope="col" class=${kind}>${kind === "end" ? html`<span class="sr">${title}</span>` : title}</th>`)}</tr></thead>
      ${rows.slice(0, shown).map((row) => {
        const more = below?.(row);
        return html`<tbody key=${id(row)} class=${more ? "tall" : ""}><tr>
            ${columns.map(([, cell, kind], at) =>
              at
                ? html`<td class=${kind}>${cell(row)}</td>`
                : html`<th scope="row" class=${kind}>${cell(row)}</th>`,
            )}</tr>
          ${more && html`<tr class="below"><td colspan=${columns.length}>${more}</td></tr>`}
        </tbody>`;
      })}
    </table></div>
    ${rows.length > shown &&
    html`<button class="more" onClick=${() => setShown(shown + 5 * ROWS)}>
      Show more of the ${rows.length - shown} others</button>`}`;
}

/** Names of services as links. */
export function Services({ rows }) {
  if (!rows.length) return html`<span class="quiet">no service</span>`;
  return rows.sort(byName).map((row, at) => html`${at ? ", " : ""}<a href=${href("services", row)}>${row.name}</a>`);
}

/** The facts that name configs. Those that carry a project's files are named by their paths. */
export function configFacts(configs) {
  const paths = new Set(configs.map((row) => row.source).filter(Boolean));
  const names = new Set(configs.filter((row) => !row.source).map((row) => row.name));
  return [
    ["Configs", [...names].join(", ")],
    ["Project files", [...paths].join(", ")],
  ];
}

export const usersOf = (kind, row) =>
  [...all("service").values()].filter(
    (service) =>
      service[kind].includes(row.id) ||
      service[kind].includes(row.name) ||
      (row.ingress && service.ports.some((port) => !port.host)),
  );

/** The components of a module that is left out of the first load, by their names. */
export function lazy(path, meanwhile) {
  const loaded = signal(null);
  const Failed = () => html`<p class="refused" role="alert">This could not be loaded. Reload the page.</p>`;
  return (name) => (given) => {
    if (loaded.value) return html`<${loaded.value[name] ?? Failed} ...${given} />`;
    import(path).then((found) => (loaded.value = found), () => (loaded.value = {}));
    return meanwhile?.();
  };
}
export const volumes = lazy("./volumes.js");
export const failover = lazy("./failover.js");
// Their room is kept, or the tasks would move away from under the pointer.
export const Plots = lazy("./plots.js", () => html`<section aria-busy="true"><div class="heading"><h2>Last hour</h2></div>
  <div class="plots"><div class="plot"></div><div class="plot"></div></div></section>`)("Plots");

export const LEVEL = { critical: "bad", warning: "warn" };

/** How many entries of a list of problems are shown before the rest is folded away. */
export const SHOWN_MAX = 3;

/** The address of the service or node that has the problem; empty for other problems. */
export function pageOf({ id }) {
  const kind = ["service", "node"].find((each) => all(each).has(id));
  return kind ? href(`${kind}s`, all(kind).get(id)) : "";
}

const Consequences = failover("Consequences");

/** What follows from a problem, and what to do about it, except for the commands that `buttons` beside it run. */
export function Outcome({ of, buttons = [] }) {
  const sentences = (of.advice ?? "").split(/(?<=\.) /);
  const advice = sentences.filter((text) => !buttons.some((command) => text.startsWith(`"${command}"`))).join(" ");
  return html`${of.consequences && html`<${Consequences} of=${of.consequences} />`}
    ${advice && html`<p class="advice">${advice}</p>`}`;
}

/** The problem of the service or node whose page this is. */
export const OwnProblem = ({ of, buttons }) =>
  html`<section class="problem ${of.severity} of-${of.kind}" aria-label="Problem"><div><h2><${State} is=${LEVEL[of.severity]}>${of.title}<//></h2>
    ${of.reason && html`<p class="reason">${of.reason}</p>`}
    ${of.cause && html`<p class="advice">The cause: <a href="/">${of.cause.title}</a>.</p>`}<${Outcome} of=${of} buttons=${buttons} /></div></section>`;

export function Missing({ noun, name }) {
  return html`<${Page} title=${name}><p class="empty">There is no ${noun} with this name.</p><//>`;
}

export function Facts({ of }) {
  const told = of.filter(([, value]) => value !== "" && value != null && value !== false);
  return told.length > 0 && html`<dl class="facts">${told.map(([name, value]) => html`<div><dt>${name}</dt><dd>${value}</dd></div>`)}</dl>`;
}

// ---- keys

export const focusFilter = () => document.querySelector("[data-filter]")?.focus();

