// The first page: what needs a person now, worst first, or that nothing does.

import { html, useState } from "./vendor/preact.js";
import { all, line, nameOf, problems, standing, summary } from "./state.js";
import { Ago, bytes, count, failover, Image, LEVEL, Mark, Outcome, Page, pageOf, SHOWN_MAX, useUse } from "./parts.js";
import { ActivateFor, buttonsOf, Command, Do, FIRST_SERVICE, rollBack, setAvailability } from "./changes.js";
import { Events } from "./events.js";
import { LastWords } from "./logs.js";

const MovedAway = failover("MovedAway");
const Members = failover("Members");

// The swarm remembers only a service's last few tasks, so its failures may have begun earlier than is known.
function Problem({ of }) {
  const service = all("service").get(of.id);
  const node = all("node").get(of.id);
  const to = pageOf(of);
  return html`<li class="problem ${of.severity} of-${of.kind}">
    <${Mark} is=${LEVEL[of.severity]} />
    <div>
      <h2>${to ? html`<a href=${to}>${of.title}</a>` : of.title}</h2>
      <p class="quiet">${{ critical: "Critical", warning: "Warning" }[of.severity]}${of.since ? html`, for ${of.kind === "service" ? "at least " : ""}<${Ago} at=${of.since} bare />` : ""}
        ${service && !of.reason?.startsWith("Image: ") && html` · <${Image} name=${service.image} />`}
        ${of.facts?.tasks > 0 && html` · ${count(of.facts.tasks, "task")} last ran there`}</p>
      ${of.reason && html`<p class="reason">${of.reason}</p>`}
      ${of.facts?.task && html`<${LastWords} task=${of.facts.task} />`}
      ${node && of.kind === "node" && html`<${MovedAway} node=${node} />`}
      <${Outcome} of=${of} buttons=${service && buttonsOf(service)} />
      ${of.members && html`<${Members} of=${of.members} />`}
    </div>
    <div class="actions">
      ${service && html`<a class="button" href="/logs?of=${encodeURIComponent(service.name)}">Logs</a><${ActivateFor} service=${service} />
        ${of.facts?.undo && html`<${Do} kind="primary" act=${() => rollBack(service)}>Roll back<//>`}`}
      ${node && of.kind === "node" && node.availability === "active" && html`<${Do} act=${() => setAvailability(node, "drain")}>Drain<//>`}
    </div>
  </li>`;
}

function Problems({ found }) {
  const [showsAll, showAll] = useState(false);
  const shown = showsAll ? found : found.slice(0, SHOWN_MAX);
  return html`<ol class="problems">${shown.map((each) => html`<${Problem} key=${each.kind + each.id} of=${each} />`)}
    ${found.length > SHOWN_MAX && html`<li><button class="plain" aria-expanded=${showsAll} onClick=${() => showAll(!showsAll)}>
      ${showsAll ? "Show fewer" : `Show ${found.length - SHOWN_MAX} more`}</button></li>`}</ol>`;
}

const firstFew = (texts, separator) => texts.slice(0, SHOWN_MAX).join(separator) + (texts.length > SHOWN_MAX ? ` and ${texts.length - SHOWN_MAX} more` : "");

const Fact = ({ to, name, value, note }) =>
  html`<a href=${to}><span>${name}</span><strong>${value}</strong><small>${note}</small></a>`;

function Facts() {
  const use = useUse();
  const nodes = [...all("node").values()];
  const services = [...all("service").values()].filter((row) => row.iteration == null);
  const ready = nodes.filter((row) => row.state === "ready").length;
  const well = services.filter((row) => row.running + row.completed >= row.wanted).length;
  const running = services.reduce((sum, row) => sum + row.running, 0);
  const managers = standing.value?.managers ?? [];
  const cpus = nodes.reduce((sum, row) => sum + row.cpus, 0);
  const [cpu, used] = Object.values(use?.nodes ?? {}).reduce(([a, b], [c, d]) => [a + c, b + d], [0, 0]);
  const when = standing.value?.leader && line.value.up ? "" : ", when last known";
  return html`<div class="figures">
    <${Fact} to="/services" name="Services" value="${well} of ${services.length}" note=${when ? `had all their tasks${when}` : "have all their tasks"} />
    <${Fact} to="/map" name="Tasks" value=${running} note="running${when}" />
    <${Fact} to="/nodes" name="Nodes" value="${ready} of ${nodes.length}" note="ready${when}" />
    ${managers.length > 0 && html`<${Fact} to="/nodes?filter=manager" name="Managers" value="${managers.filter((each) => each.reachable).length} of ${managers.length}"
      note=${standing.value?.leader ? `led by ${nameOf("node", standing.value.leader)}${when}` : "without a leader"} />`}
    <${Fact} to="/nodes" name="Used by tasks" value=${used || !running ? `${Math.round(cpu / cpus) || 0} %` : "…"}
      note=${`of ${count(cpus, "CPU")}${used ? `, ${bytes(used)} RAM` : ""}`} />
  </div>`;
}

export function Overview() {
  const found = problems.value;
  const isLost = standing.value && !standing.value.leader;
  const { down, underWay, notes = [] } = summary.value;
  const services = [...all("service").values()].filter((row) => row.iteration == null).length;
  const outage = down.length ? `${down.length} of ${count(services, "service")} ${down.length === 1 ? "is" : "are"} down` : "";
  const isAtRest = !underWay.length && [...all("node").values()].every((row) => row.state === "ready");
  const verdict = !line.value.up ? "The present state is not known" : isAtRest ? "All is well" : "No problem so far";
  const title = found.length ? (found.length === 1 ? "One thing needs you" : `${found.length} things need you`) : outage || verdict;
  const news = [
    outage && `${found.length ? outage : "Down"}: ${firstFew(down, ", ")}.`,
    underWay.length && !isLost && `Under way: ${firstFew(underWay, "; ")}.`,
  ].filter(Boolean).join(" ");
  const calm = "Every service has its tasks, no node is down, and the managers agree.";
  if (standing.value?.isLocked)
    return html`<${Page} title="This manager is locked" /><p class="empty">Run <code>swarmlet swarm unlock</code> on it, and then log in again.</p>`;
  if (!all("node").size && !found.length)
    return html`<${Page} title="Nothing to show yet" /><p class="empty">This node is not a manager of a swarm. Create a swarm with <code>swarmlet swarm init</code>, or open the dashboard of a manager.</p>`;
  return html`<${Page} title=${title}
      about=${news || (found.length || !line.value.up ? "" : calm)} />
    ${found.length > 0 && html`<${Problems} found=${found} />`}
    ${notes.map((note) => html`<p class="note">${note}</p>`)}
    <${Facts} />
    ${!all("service").size && !isLost && html`<section><h2>Nothing runs here yet</h2><${Command} line=${FIRST_SERVICE} /></section>`}
    ${!isLost && html`<section><div class="heading"><h2>Recent changes</h2><a href="/events">All events</a></div><${Events} most=${6} /></section>`}`;
}
