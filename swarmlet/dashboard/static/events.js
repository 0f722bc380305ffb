// What happened, newest first, with what was changed from what to what.

import { html, useEffect, useState } from "./vendor/preact.js";
import { stream } from "./state.js";
import { clock, href, image, matches, Page, Filter, State, useQuery } from "./parts.js";

/** More than the swarm's audit log has. */
const KEPT = 10_000;
const DAY = new Intl.DateTimeFormat(undefined, { dateStyle: "full" });
const NOUNS = { node: "nodes", service: "services", network: "networks", secret: "files", config: "files" };
const DONE = { create: "created", remove: "removed", update: "changed", run: "one-off task run", export: "exported", import: "imported", move: "move begun", prune: "pruned", renew: "renewal asked for" };

const VOLUME = { claim: "pinned to", release: "released from", abandon: "left behind on" };

const ROLLOUT = {
  updating: "update begun",
  paused: "update paused",
  completed: "update complete",
  rollback_started: "rollback begun",
  rollback_paused: "rollback paused",
  rollback_completed: "rolled back",
};

/** Whether a person would call it news: tasks come and go by themselves all the time. */
const isNews = ({ type, action, facts }) => type !== "container" || (action === "die" && facts.error);

const ROUTINE = new Set(["swarm", "replicated", "global"].map((name) => `controller:${name}`));

const MANAGER = { reachable: "reachable as a manager", unreachable: "unreachable as a manager" };

/** Under the same tag, the digests say what has changed. */
function imageChange(before, after) {
  if (image(before) !== image(after)) return `image ${image(before)} → ${image(after)}`;
  const digest = (name) => name.match(/@sha256:(.{12})/)?.[1] ?? "none";
  return `image ${image(after)}, digest ${digest(before)} → ${digest(after)}`;
}

function change(what, before, after) {
  if (what === "image" && before) return imageChange(before, after);
  if (what === "updatestate") return ROLLOUT[after] ?? after;
  if (what === "leader") return after === "true" ? "became the leader" : before && "no longer the leader";
  if (what === "reachability") return MANAGER[after];
  return (before ? `${what} ${before} → ${after}` : `${what} ${after}`).replaceAll("_", " ");
}

export function said({ type, action, facts }) {
  if (type === "container") {
    const name = facts["com.docker.swarm.service.name"] ?? "";
    if (action !== "die") return [name, `task ${action}`, "off"];
    return facts.error ? [name, `task failed, ${facts.error.replace(/^task: /, "")}`, "bad"] : [name, "task ended", "off"];
  }
  if (action === "exec" || action === "attach") return [facts.name, `${action === "exec" ? `ran ${facts.program ?? "a command"} in` : "attached to"} ${facts.task}`, "ok"];
  if (type === "volume" && VOLUME[action]) return [facts.name, `${VOLUME[action]} ${facts.node}`, action === "abandon" ? "bad" : "ok"];
  const changes = Object.keys(facts)
    .filter((key) => key.endsWith(".new"))
    .map((key) => change(key.slice(0, -4), facts[key.replace(/new$/, "old")], facts[key]))
    .filter(Boolean);
  if (facts.changed && !changes.length) changes.push(`changed ${facts.changed.replaceAll(" ", ", ")}`);
  if (facts.options && !changes.length) changes.push(facts.options.replaceAll(" ", ", ").replaceAll("_", " "));
  const isBad = /(down|paused)$|^unreachable/m.test(changes.join("\n"));
  const detail = action === "update" && changes.length ? changes.join(", ") : (DONE[action] ?? action);
  return [facts.name, detail, isBad ? "warn" : action === "remove" ? "off" : "ok"];
}

/** What repeats is said once, with how often. */
function grouped(events, most) {
  const found = [];
  for (const event of events) {
    const [name, text, is] = said(event);
    const last = found.at(-1);
    if (last?.name === name && last.text === text && last.event.author === event.author) last.times++;
    else if (found.length === most) break;
    else found.push({ event, name, text, is, times: 1 });
  }
  return found;
}

const nounOf = ({ type }) => (type === "container" ? "service" : type.replaceAll("_", " "));

/** The swarm's routine work needs no name. */
const authorOf = ({ author }) => (ROUTINE.has(author) ? "" : author);

/** The words of its row, and its facts, which also have ids. */
const wordsOf = (event) => [nounOf(event), ...said(event).slice(0, 2), authorOf(event) && `by ${event.author}`, ...Object.values(event.facts)];

function Event({ of: { event: of, name, text, is, times } }) {
  const noun = nounOf(of);
  const at = noun === "secret" || noun === "config" ? "/files" : noun === "volume" ? `/volumes?filter=${encodeURIComponent(name)}` : NOUNS[noun] && href(NOUNS[noun], noun === "node" ? of.id : name);
  const by = authorOf(of);
  return html`<li><time>${clock(of.at)}</time><${State} is=${is}><span class="sr">${is === "bad" ? "Failure: " : ""}</span><//>
    <span><span class="quiet">${noun}</span> ${at ? html`<a href=${at}>${name}</a>` : name}: ${text}${times > 1 && html` <span class="quiet">${times} times</span>`}${by && html` <span class="quiet">by ${by}</span>`}</span></li>`;
}

export function Events({ most = 300, filter = "", everything = false }) {
  const [events, setEvents] = useState(null);
  const [notes, setNotes] = useState([]);
  useEffect(() => {
    const known = new Map();
    return stream(
      () => {
        setNotes([]);
        return { do: "events", since: 0, most: most > 10 ? 0 : 20 * most };
      },
      (message) => {
        for (const event of message.events ?? []) known.set(`${event.index}${event.id}${event.action}`, event);
        for (const key of known.keys()) if (known.size > KEPT) known.delete(key);
        setEvents([...known.values()].reverse());
        if (message.error || message.warnings?.length) setNotes([message.error, ...(message.warnings ?? [])].filter(Boolean));
      },
    );
  }, []);
  const wanted = (events ?? []).filter((each) => (everything || isNews(each)) && (!filter || matches(filter, ...wordsOf(each))));
  const found = grouped(wanted, most);
  if (!found.length) return html`<p class="empty">${events && filter ? "No event matches." : "Nothing has changed yet."}</p>`;
  let day = "";
  return html`${notes.map((note) => html`<p class="note">${note}</p>`)}
    <ol class="events">${found.map((each) => {
      const its = DAY.format(each.event.at * 1000);
      const isNew = its !== day && most > 10;
      day = its;
      return html`${isNew && html`<li class="day">${its}</li>`}<${Event} key=${`${each.event.index}${each.event.id}${each.event.action}`} of=${each} />`;
    })}</ol>`;
}

export function EventList() {
  const [filter, setFilter] = useQuery("filter");
  const [kind, setKind] = useQuery("show");
  return html`<${Page} title="Events" about="What happened, and who did it, newest first." />
    <div class="tools"><${Filter} what="events" value=${filter} onInput=${setFilter} />
      <label class="check"><input type="checkbox" checked=${kind === "all"}
        onChange=${(event) => setKind(event.target.checked ? "all" : "")} /> Also tasks that start and end</label></div>
    <${Events} filter=${filter} everything=${kind === "all"} />`;
}
