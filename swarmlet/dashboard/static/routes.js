// Routes, each with the state of its certificate and port: all of them, and those of a service.

import { html, useEffect, useState } from "./vendor/preact.js";
import { Command } from "./changes.js";
import { all, ask } from "./state.js";
import { byName, Filter, href, matches, Page, State, Table, useQuery } from "./parts.js";
import { ServiceState } from "./services.js";

const REFRESH_MS = 5000;
const MARKS = { valid: "ok", pending: "wait", expiring: "warn", expired: "bad", failed: "bad" };

const routesOf = (services) =>
  services.flatMap((each) => each.routes.map((route) => ({ ...route, id: `${each.id} ${route.name}`, service: each }))).sort(byName);

export function RouteList() {
  const [filter, setFilter] = useQuery("filter");
  const services = [...all("service").values()];
  const routes = routesOf(services);
  const router = services.find((each) => each.isRouter);
  const empty = routes.length
    ? "No route matches."
    : html`There are no routes yet. This gives a service a host name with HTTPS:<${Command} line="swarmlet service update --route-add shop.example.com:8000 SERVICE" />`;
  return html`<${Page} title="Routes" />
    <div class="tools"><${Filter} what="routes" value=${filter} onInput=${setFilter} />
      ${router && html`<a href=${href("services", router)}>The router and its log</a>`}</div>
    <${RouteTable} rows=${routes.filter((row) => matches(filter, row.name, row.service.name))} showsService empty=${empty} />`;
}

/** The router's page has the routes of all services. */
export function ServiceRoutes({ service }) {
  const rows = routesOf(service.isRouter ? [...all("service").values()] : [service]);
  return html`<section><h2>Routes</h2><${RouteTable} rows=${rows} showsService=${service.isRouter} /></section>`;
}

function RouteTable({ rows, showsService, empty }) {
  const [status, setStatus] = useState({ certificates: {}, problems: {}, warnings: [] });
  useEffect(() => {
    // A lost connection is announced by the page itself.
    const refresh = () => document.hidden || ask("/api/routes").then(setStatus, () => {});
    refresh();
    const timer = setInterval(refresh, REFRESH_MS);
    return () => clearInterval(timer);
  }, [routesOf([...all("service").values()]).length]);
  const state = (row) => Object.hasOwn(status.certificates, row.name) && status.certificates[row.name];
  const reasons = (row) => [Object.hasOwn(status.problems, row.name) && status.problems[row.name], state(row).error].filter(Boolean);
  const below = (row) => reasons(row).length > 0 && reasons(row).map((text) => html`<p class="reason">${text}</p>`);
  const columns = [
    ["Route", (row) => (row.name.startsWith("*") ? row.name : html`<a href="https://${row.name}" target="_blank" rel="noreferrer">${row.name}</a>`)],
    showsService && ["Service", (row) => html`<a href=${href("services", row.service)}>${row.service.name}</a>`],
    showsService && ["Tasks", (row) => html`<${ServiceState} row=${row.service} />`, "wide"],
    ["Port", (row) => row.port || "", "wide"],
    rows.some((row) => row.options.length) && ["Options", (row) => row.options.map((text) => html`<div><small>${text}</small></div>`), "wide"],
    ["Certificate", (row) => state(row) && html`<${State} is=${MARKS[state(row).word]}>${state(row).word} ${state(row).detail}<//>`],
  ];
  return html`<${Table} label="Routes" rows=${rows} columns=${columns.filter(Boolean)} below=${below} empty=${empty} />
    ${status.warnings.map((text) => html`<p class="reason">${text}</p>`)}`;
}
