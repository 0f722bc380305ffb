// The frame around the pages: where one can go, who is logged in, and how current it all is.

import { html, render, useEffect, useRef, useState } from "./vendor/preact.js";
import { all, ask, line, logIn, me, pass, problems, standing } from "./state.js";
import { Ago, clock, focusFilter, go, lazy, Mark, place, volumes } from "./parts.js";
import { ChangeDialog, Command, Said, tell } from "./changes.js";
import { goOn, other } from "./elsewhere.js";
import { forgetKey } from "./key.js";
import { Overview } from "./overview.js";
import { Service, ServiceList } from "./services.js";
import { EventList } from "./events.js";

const [Node, NodeList] = ["Node", "NodeList"].map(lazy("./nodes.js"));
const [FileList, Network, NetworkList, Stack, StackList] = ["FileList", "Network", "NetworkList", "Stack", "StackList"].map(lazy("./stacks.js"));

const PAGES = {
  "": ["Overview", Overview, "o"],
  services: ["Services", ServiceList, "s", Service],
  stacks: ["Stacks", StackList, "t", Stack],
  routes: ["Routes", lazy("./routes.js")("RouteList"), "r"],
  nodes: ["Nodes", NodeList, "n", Node],
  map: ["Map", lazy("./map.js")("Map_"), "m"],
  logs: ["Logs", lazy("./search.js")("Logs"), "l"],
  networks: ["Networks", NetworkList, "w", Network],
  volumes: ["Volumes", volumes("VolumeList"), "v"],
  files: ["Secrets, configs", FileList, "c"],
  events: ["Events", EventList, "e"],
};

// ---- keys

const help = { shown: false };
let last = "";
addEventListener("keydown", (event) => {
  const isTyping = event.target.closest?.("input, textarea, select, dialog");
  if (isTyping || event.ctrlKey || event.metaKey || event.altKey) return;
  const page = last === "g" && Object.entries(PAGES).find(([, [, , key]]) => key === event.key);
  last = event.key;
  if (page) go(`/${page[0]}`);
  else if (event.key === "/") focusFilter();
  else if (event.key === "?") help.open?.();
  else return;
  event.preventDefault();
});

function Keys() {
  const dialog = useRef();
  help.open = () => dialog.current.showModal();
  return html`<dialog ref=${dialog} aria-labelledby="keys"><form method="dialog"><h2 id="keys">Keyboard shortcuts</h2>
    <dl class="keys"><div><dt><kbd>/</kbd></dt><dd>Filter</dd></div><div><dt><kbd>Esc</kbd></dt><dd>Close a dialog</dd></div>
      ${Object.values(PAGES).map(([name, , key]) => html`<div><dt><kbd>g</kbd> <kbd>${key}</kbd></dt><dd>${name}</dd></div>`)}</dl>
    <footer><button autofocus>Close</button></footer></form></dialog>`;
}

// ---- around every page

function Theme() {
  const [theme, setTheme] = useState(document.documentElement.dataset.theme);
  const choose = ({ target }) => {
    document.documentElement.dataset.theme = target.value;
    localStorage.setItem("theme", target.value);
    setTheme(target.value);
  };
  return html`<label class="theme"><span class="sr">Theme</span><select value=${theme} onChange=${choose}>
    <option value="system">System theme</option><option value="light">Light</option><option value="dark">Dark</option></select></label>`;
}

async function logOut() {
  pass.value = "";
  await ask("/api/logout", {}).finally(() => {
    // A new one may have come meanwhile.
    pass.value = "";
    forgetKey();
    logIn();
  });
}

function Nav({ at }) {
  const [isOpen, setOpen] = useState(false);
  const path = place.value.pathname;
  useEffect(() => setOpen(false), [path]);
  const found = problems.value.length;
  const badge = found > 0 && html`<span class="badge">${found}<span class="sr"> problems</span></span>`;
  return html`<header class="side ${isOpen ? "open" : ""}">
    <a class="brand" href="/"><img src=${new URL("icon.svg", import.meta.url).pathname} alt="" width="22" height="22" />Swarmlet${badge}</a>
    <button class="menu" aria-expanded=${isOpen} onClick=${() => setOpen(!isOpen)}>Menu</button>
    <nav aria-label="Pages"><ul>${Object.entries(PAGES).map(
      ([noun, [name]]) => html`<li><a href="/${noun}" aria-current=${noun === at ? "page" : null}>${name}
        ${noun === "" && badge}</a></li>`,
    )}</ul></nav>
    <div class="foot">
      <${Theme} />
      <p>${me.value.name}, ${me.value.role}</p>
      <div class="links"><button class="plain" onClick=${logOut}>Log out</button>
        <button class="plain" onClick=${() => help.open()}>Shortcuts</button></div>
      <p class="quiet">${standing.value ? `${standing.value.answers}, ${standing.value.version}` : ""}</p>
    </div>
  </header>`;
}

/** How old what one sees is, when it is. */
function Standing() {
  const { up, since, first } = line.value;
  const [isLate, setLate] = useState(false);
  useEffect(() => {
    setLate(false);
    const timer = setTimeout(() => setLate(true), 1500);
    return () => clearTimeout(timer);
  }, [up]);
  if (standing.value?.isNoManager)
    return all("node").size > 0 && html`<div class="stale" role="alert"><${Mark} is="warn" /><p><strong>This is the state of ${clock(standing.value.lost)}</strong>, <${Ago} at=${standing.value.lost} />${": "}
      ${standing.value.answers} is no longer a manager.<${Others} /></p></div>`;
  if (!up && isLate)
    return html`<div class="stale" role="alert"><${Mark} is="warn" /><p><strong>${first ? "Connecting to the manager." : `This is the state of ${clock(since / 1000)}.`}</strong>
      ${!first && html` The connection to ${standing.value?.answers ?? "the manager"} was lost <${Ago} at=${since / 1000} />. Reconnecting.`}
      <${Others} /></p></div>`;
  const lost = standing.value && !standing.value.leader && standing.value.lost;
  return (
    lost > 0 &&
    all("node").size > 0 &&
    html`<div class="stale" role="alert"><${Mark} is="warn" /><p><strong>This is the last known state, of ${clock(lost)}</strong>, <${Ago} at=${lost} />:
      ${standing.value.unreachableLeader ? " this manager cannot reach the leader." : " the managers have no majority."}${place.value.pathname !== "/" && html` <a href="/">What to do</a>`}</p></div>`
  );
}

/** How to go on elsewhere: by itself where that is possible, see elsewhere.js. */
function Others() {
  const found = other.value;
  if (found) return html` <button class="plain" onClick=${() => goOn(found)}>Continue with ${found.name}</button>`;
  const names = [...all("node").values()].filter((row) => row.role === "manager" && row.id !== standing.value?.self).map((row) => row.name);
  // None has answered. With HTTPS, perhaps the browser only does not trust a certificate yet: then a click asks.
  const known = new Map(me.value.others.filter((each) => each.url.startsWith("https:")).map((each) => [each.name, each.url]));
  const link = (name) => (known.has(name) ? html`<a href=${known.get(name) + location.pathname + location.search}>${name}</a>` : name);
  return names.length > 0 && html` You can run <code>swarmlet dashboard</code> on ${names.map((name, at) => html`${at ? " or " : ""}${link(name)}`)}.`;
}

function LogIn() {
  const [error, setError] = useState("");
  const [secret, setSecret] = useState("");
  useEffect(() => {
    document.title = "Log in · Swarmlet";
  }, []);
  const submit = async (event) => {
    event.preventDefault();
    await enter(secret.trim()).catch((refused) => setError(refused.message));
  };
  return html`<main class="login"><img src=${new URL("icon.svg", import.meta.url).pathname} alt="" width="40" height="40" />
    <h1>Swarmlet</h1>
    <p>On a manager, this prints a link that lets you in:</p><${Command} line="swarmlet dashboard" />
    <form onSubmit=${submit}><label><span>Or use an access token</span>
      <input type="password" autocomplete="current-password" required value=${secret} onInput=${(event) => setSecret(event.target.value)} /></label>
      ${(error || refusal) && html`<p class="refused" role="alert">${error || refusal}</p>`}
      <button class="primary">Log in</button></form></main>`;
}

let refusal = "";
async function enter(secret, to = "/") {
  await ask("/api/login", { secret });
  refusal = "";
  if (location.pathname === "/login") go(to, { replace: true });
  await logIn();
}

/** A part of an address. One that somebody has typed may have a % that stands for itself. */
function decoded(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

function App() {
  const [noun, name, part] = place.value.pathname.slice(1).split("/").map(decoded);
  if (me.value === undefined) return "";
  if (me.value === null) return html`<${LogIn} />`;
  const page = PAGES[noun === "login" ? "" : noun];
  const Shown = name && page?.[3] ? page[3] : page?.[1];
  return html`<a class="skip" href="#main">Skip to the page</a>
    <${Nav} at=${noun} />
    <main id="main" tabindex="-1"><${Standing} />
      ${line.value.first
        ? html`<p class="empty" role="status">Loading the swarm's state…</p>`
        : Shown
          ? html`<${Shown} key=${place.value.pathname} name=${name} part=${part} />`
          : html`<h1 tabindex="-1">There is no such page</h1><p><a href="/">To the overview</a></p>`}
    </main><${Said} /><${ChangeDialog} /><${Keys} />`;
}

// Pasting a new link over an old one changes only the part behind the #, which loads nothing.
addEventListener("hashchange", () => location.pathname === "/login" && location.reload());

// A link from `swarmlet dashboard` has its secret behind the #, which no server sees.
// A page that comes from a manager that is lost also says where it was.
const [secret, from] = location.pathname === "/login" ? location.hash.slice(1).split("&") : [];
if (secret) {
  history.replaceState(null, "", "/login");
  place.value = new URL(location.href);
  const to = new URL(decodeURIComponent(from ?? "/"), location.origin);
  await enter(secret, to.pathname + to.search).then(
    () => from && tell("The manager behind this page no longer answers: another one has taken over."),
    (refused) => {
      refusal = refused.message;
      return logIn();
    },
  );
} else {
  await logIn();
}
render(html`<${App} />`, document.body.appendChild(Object.assign(document.createElement("div"), { id: "app" })));
