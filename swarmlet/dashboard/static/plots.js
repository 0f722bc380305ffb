// Processor, memory and requests of a service or node over the last hour, with its deployments.

import { html, useEffect, useState } from "./vendor/preact.js";
import { stream } from "./state.js";
import { bytes, clock, count, image, useUse } from "./parts.js";

const HEIGHT = 100;
/** Deployments closer than this share of the hour have one label. */
const NEAR = 0.09;
const minute = (at) => clock(at).slice(0, 5);
const percent = (value) => `${value >= 10 ? Math.round(value) : Number(value.toFixed(1))} %`;
const rounded = (value) => (value >= 10 ? Math.round(value).toLocaleString() : Number(value.toFixed(value >= 1 ? 1 : 2)));
const rate = (value) => `${rounded(value)}/s`;
const duration = (ms) => (ms >= 1000 ? `${rounded(ms / 1000)} s` : `${rounded(ms)} ms`);

/** The smallest round number with some room above `value`; for bytes round in their binary unit. */
export function ceiling(value, isBytes) {
  const unit = isBytes ? 1024 ** Math.floor(Math.log2(value * 1.1) / 10) : 1;
  const power = 10 ** Math.floor(Math.log10((value * 1.1) / unit));
  const found = [1, 1.5, 2, 3, 4, 6, 8, 10].find((each) => each * power * unit >= value * 1.1) * power;
  return (isBytes && found === 1000 ? 1024 : found) * unit;
}

/** The paths of a line and of the area below it, with gaps where nothing was measured. */
export function paths(values, top) {
  const runs = [[]];
  values.forEach((value, x) => (value == null ? runs.push([]) : runs.at(-1).push([x, (HEIGHT * (1 - value / top)).toFixed(1)])));
  // A single point has no width.
  const drawn = runs.filter((run) => run.length).map((run) => (run.length > 1 ? run : [[run[0][0] - 1, run[0][1]], run[0]]));
  return {
    line: drawn.map((run) => `M${run.join("L")}`).join(""),
    area: drawn.map((run) => `M${run[0][0]},${HEIGHT}L${run.join("L")}V${HEIGHT}Z`).join(""),
  };
}

/** Deployments with their place from 0 to 1, those near each other together. */
function grouped(deployments, placeOf) {
  const groups = [];
  for (const each of deployments.map((each) => ({ ...each, place: Math.min(1, placeOf(each.at)) }))) {
    if (each.place < 0) continue;
    if (each.place - groups.at(-1)?.[0].place < NEAR) groups.at(-1).push(each);
    else groups.push([each]);
  }
  return groups;
}

/** The services of a stack are deployed within seconds: they get one line. */
const apart = (deployments) => deployments.filter((each, at) => !(deployments[at + 1]?.place - each.place < 0.005));

const described = (each) => `${minute(each.at)} ${each.service} #${each.revision}${each.rollback ? " (rollback)" : ""}: ${image(each.image)}`;

/** `errors` is a second line, on the same scale. */
function Plot({ title, values, errors, live, least, format, of, empty, found, groups, label, pointed, point }) {
  const last = values.length - 1;
  const known = values.filter((value) => value != null);
  const peak = Math.max(0, ...known);
  const top = ceiling(Math.max(peak, least), format === bytes);
  const { line, area } = paths(values, top);
  const timeOf = (x) => found.until - (last - x) * found.step;
  const value = pointed == null ? (live ?? values[last]) : values[pointed];
  const failing = errors?.[pointed ?? last];
  const follow = (event) => {
    const { left, width } = event.currentTarget.getBoundingClientRect();
    point(Math.max(0, Math.min(last, Math.round(((event.clientX - left) / width) * last))));
  };
  const at = (place) => ({ left: `${100 * place}%` });
  const summary = `${title} in the last hour: at most ${format(peak)}, ${count(groups.flat().length, "deployment")}`;
  return html`<figure class="plot">
    <figcaption><span>${title}</span><strong>${value == null ? "–" : format(value)}</strong>
      <small>${pointed == null ? of : `at ${clock(timeOf(pointed))}`}</small>
      ${failing > 0 && html`<small class="reason">${format(failing)} errors</small>`}
      <small class="peak">${known.length > 0 && `peak ${format(peak)}`}</small></figcaption>
    <div class="scale" aria-hidden="true">${[top, top / 2, 0].map((each) => html`<span>${known.length > 0 && (each ? format(each) : 0)}</span>`)}</div>
    <div class="area" role="img" aria-label=${summary} onPointerMove=${follow} onPointerDown=${follow} onPointerLeave=${() => point(null)}>
      <svg viewBox="0 0 ${last} ${HEIGHT}" preserveAspectRatio="none">
        <path class="grid" d="M0,0H${last}M0,${HEIGHT / 2}H${last}" /><path class="fill" d=${area} /><path class="line" d=${line} />
        ${errors?.some(Boolean) && html`<path class="line errors" d=${paths(errors, top).line} />`}</svg>
      ${!known.length && html`<p>${found.missing || found.error ? "No measurements" : empty || "The first measurement comes within a minute"}</p>`}
      ${apart(groups.flat()).map((each) => html`<i class="deployed ${each.rollback ? "back" : ""}" style=${at(each.place)}></i>`)}
      ${groups.map((group) => html`<b class=${group.at(-1).rollback ? "back" : ""} title=${group.map(described).join("\n")}
        style=${{ ...at(group[0].place), translate: `${-100 * group[0].place}%` }}>${label(group)}</b>`)}
      ${pointed != null && value != null && html`<i class="pointer" style=${{ ...at(pointed / last), top: `${100 - (100 * value) / top}%` }}></i>`}
    </div>
    <div class="times" aria-hidden="true">${found.until && [0, last / 2].map((x) => html`<span>${minute(timeOf(x))}</span>`)}<span>now</span></div>
  </figure>`;
}

const NOTHING = { cpu: [null, null], memory: [null, null], deployments: [], missing: 1 };

/** `kind` is "service" or "node". */
export function Plots({ kind, row }) {
  const [answer, setAnswer] = useState(null);
  const [pointed, point] = useState(null);
  const live = useUse()?.[`${kind}s`][row.id];
  useEffect(() => {
    setAnswer(null);
    return stream(() => ({ do: "plots", kind, of: row.id }), (message) => setAnswer(message.plots ?? message));
  }, [row.id]);
  const found = { ...NOTHING, ...answer };
  const last = found.cpu.length - 1;
  const placeOf = (at) => 1 - (found.until - at) / (last * found.step);
  const unknown = found.cpu.map(() => null);
  const uncounted = "No router has counted requests yet";
  const isNode = kind === "node";
  // Nodes also know that a service used nothing before it existed.
  const since = (values) => values.map((value, x) => (!isNode && x / last < placeOf(row.created) && !value ? null : value));
  const share = (value) => value && value / (isNode ? row.cpus || 1 : 1);
  const label = (group) =>
    isNode
      ? group.length > 1 ? `${group.length}×` : group[0].service
      : group.length > 1 ? `#${group[0].revision}–${group.at(-1).revision}` : `${group[0].rollback ? "↩ " : ""}#${group[0].revision}`;
  const shared = { found, groups: grouped(found.deployments, placeOf), label, pointed: answer?.until ? pointed : null, point };
  const limit = (each, format) => each > 0 && row.running > 0 && `limit ${format(each * row.running)}`;
  const gap = found.error ?? (answer?.missing > 0 && (isNode ? "The node does not answer, or runs an older version." : `The share of ${count(found.missing, "node")} is missing: no answer, or an older version.`));
  return html`<section aria-label="Last hour" aria-busy=${!answer}><div class="heading"><h2>Last hour</h2>
      ${gap ? html`<small class="gap">${gap}</small>` : shared.groups.length > 0 && html`<small class="legend">deployment</small>`}</div>
    <div class="plots">
      <${Plot} title="Processor" values=${since(found.cpu).map(share)} live=${share(live?.[0])} least=${1.5} format=${percent}
        of=${isNode ? `of ${count(row.cpus, "CPU")}` : limit(100 * row.cpuLimit, percent) || "of one CPU"} ...${shared} />
      <${Plot} title="Memory" values=${since(found.memory)} live=${live?.[1]} least=${2 ** 20} format=${bytes}
        of=${isNode ? `of ${bytes(row.memory)}` : limit(row.memoryLimit, bytes)} ...${shared} /></div>
    ${row.routes?.length > 0 && html`<div class="plots">
      <${Plot} title="Requests" values=${since(found.requests ?? unknown)} errors=${found.errors && since(found.errors)} least=${0.5} format=${rate}
        empty=${!found.requests && uncounted} ...${shared} />
      <${Plot} title="Response time" values=${found.latency ?? unknown} least=${5} format=${duration} of="mean"
        empty=${found.requests ? "No requests" : uncounted} ...${shared} /></div>`}</section>`;
}
