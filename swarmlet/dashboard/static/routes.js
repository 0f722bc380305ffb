// The routes of a service, each with the state of its certificate and port. The router's page has those of all services.

import { html, useEffect, useState } from "./vendor/preact.js";
import { all, ask } from "./state.js";
import { byName, href, State, Table } from "./parts.js";

const REFRESH_MS = 5000;
const MARKS = { valid: "ok", pending: "wait", expiring: "warn", expired: "bad", failed: "bad" };

export function ServiceRoutes({ service }) {
  const services = service.isRouter ? [...all("service").values()] : [service];
  const [status, setStatus] = useState({ certificates: {}, problems: {}, warnings: [] });
  const rows = services.flatMap((each) => each.routes.map((route) => ({ ...route, id: route.name, service: each }))).sort(byName);
  useEffect(() => {
    // A lost connection is announced by the page itself.
    const refresh = () => document.hidden || ask("/api/routes").then(setStatus, () => {});
    refresh();
    const timer = setInterval(refresh, REFRESH_MS);
    return () => clearInterval(timer);
  }, [rows.map((row) => row.name).join()]);
  const state = (row) => Object.hasOwn(status.certificates, row.name) && status.certificates[row.name];
  const reasons = (row) => [Object.hasOwn(status.problems, row.name) && status.problems[row.name], state(row).error].filter(Boolean);
  const below = (row) => reasons(row).length > 0 && reasons(row).map((text) => html`<p class="reason">${text}</p>`);
  const columns = [
    ["Route", (row) => row.name.startsWith("*") ? row.name : html`<a href="https://${row.name}" target="_blank" rel="noreferrer">${row.name}</a>`],
    service.isRouter && ["Service", (row) => html`<a href=${href("services", row.service)}>${row.service.name}</a>`],
    ["Port", (row) => row.port, "wide"],
    ["Certificate", (row) => state(row) && html`<${State} is=${MARKS[state(row).word]}>${state(row).word} ${state(row).detail}<//>`],
  ];
  return html`<section><h2>Routes</h2>
    <${Table} label="Routes" rows=${rows} columns=${columns.filter(Boolean)} below=${below} />
    ${status.warnings.map((text) => html`<p class="reason">${text}</p>`)}</section>`;
}
