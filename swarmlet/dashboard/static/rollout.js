// The progress of a rolling update.

import { html } from "./vendor/preact.js";
import { Ago, Image, State } from "./parts.js";

const styles = Object.assign(document.createElement("link"), { rel: "stylesheet", href: new URL("rollout.css", import.meta.url) });
await new Promise((done) => document.head.append(Object.assign(styles, { onload: done, onerror: done })));

const TITLES = {
  updating: "Updating",
  held: "The update waits to be promoted",
  paused: "The update is paused",
  rollback_started: "Rolling back",
  rollback_paused: "The rollback is paused",
};

const Figure = ({ name, value, kind, note }) =>
  html`<div><dt>${kind && html`<i class="swatch ${kind}" aria-hidden="true"></i>`}${name}</dt><dd><strong>${value}</strong><small>${note}</small></dd></div>`;

const BudgetWait = ({ of }) => html`<${State} is=${of.isStalled ? "warn" : "wait"}><span>${of.reason}.<br /><small>To go on anyway: <code>${of.remedy}</code></small></span><//>`;

/** Of a service whose row has `rollout`, or else `budgetWait`: a budget also holds drains back. */
export function Rollout({ row }) {
  if (!row.rollout) return html`<section class="rollout" aria-label="Budget"><h2>A task waits to be stopped</h2><${BudgetWait} of=${row.budgetWait} /></section>`;
  const { old, healthy, failed, waits, new: placed } = row.rollout;
  // `failed` is a lower bound, because the swarm keeps only the last few tasks of a slot.
  const shares = { healthy, starting: placed - healthy, old, missing: row.wanted - placed - old };
  return html`<section class="rollout" aria-label="Update">
    <div class="heading"><h2>${TITLES[row.update.state]}</h2>
      <span class="quiet">${row.before && row.before !== row.image && html`<${Image} name=${row.before} /> → <${Image} name=${row.image} />, `}begun <${Ago} at=${row.update.started} /></span></div>
    <div class="progress" aria-hidden="true">${Object.entries(shares).map(([kind, share]) => share > 0 && html`<i key=${kind} class=${kind} style=${{ flexGrow: share }}></i>`)}</div>
    <dl>
      <${Figure} name="Desired" value=${row.wanted} note="tasks" />
      <${Figure} name="Old" kind="old" value=${old} note="still running" />
      <${Figure} name="New" kind="starting" value=${placed} note="created" />
      <${Figure} name="Healthy" kind="healthy" value=${healthy} note="of the new ones" />
      <${Figure} name="Failed" value=${failed} note="${failed ? "or more " : ""}in this update" />
    </dl>
    <ul aria-label="What it waits for">
      ${row.budgetWait && html`<li><${BudgetWait} of=${row.budgetWait} /></li>`}
      ${waits.map((text) => html`<li><${State} is="wait">${text}<//></li>`)}</ul></section>`;
}
