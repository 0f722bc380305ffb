// The page "Logs": whose log is shown, and what is searched for in it.

import { html, useEffect, useState } from "./vendor/preact.js";
import { key } from "./key.js";
import { all } from "./state.js";
import { go, href, Page, useQuery } from "./parts.js";
import { labelOf, Lines } from "./logs.js";

const TYPING_MS = 300; // Each search has the nodes read their whole logs.

/** /logs?of=web, ?stack=shop, or ?task=ID */
export function Logs() {
  const [of] = useQuery("of");
  const [stack] = useQuery("stack");
  const [task] = useQuery("task");
  const [filter, setFilter] = useQuery("filter");
  const [text, setText] = useState(filter);
  useEffect(() => {
    const timer = setTimeout(() => setText(filter), TYPING_MS);
    return () => clearTimeout(timer);
  }, [filter]);
  const [errors, setErrors] = useQuery("errors");
  const services = [...all("service").values()].map((row) => row.name).sort();
  const stacks = [...new Set([...all("service").values()].map((row) => row.stack))].filter(Boolean).sort();
  const chosen = stack ? `stack ${stack}` : of || (task && labelOf(task));
  const query = new URLSearchParams(stack ? { stack } : { of: task || of });
  const choose = ({ target }) => {
    const [kind, name] = target.value.split(":");
    go(name ? `/logs?${new URLSearchParams({ [kind]: name })}` : "/logs");
  };
  return html`<${Page} title=${chosen ? `Logs of ${chosen}` : "Logs"}
      about=${of && all("service").size > 0 && html`<a href=${href("services", of)}>Open the service</a>`} />
    <div class="tools">
      <select aria-label="Whose logs" value=${stack ? `stack:${stack}` : of ? `of:${of}` : ""} onChange=${choose}>
        <option value="">${task ? labelOf(task) : "Choose a service…"}</option>
        ${stacks.length > 0 && html`<optgroup label="Stacks">${stacks.map((name) => html`<option value="stack:${name}">${name}</option>`)}</optgroup>`}
        <optgroup label="Services">${services.map((name) => html`<option value="of:${name}">${name}</option>`)}</optgroup>
      </select>
      <input type="search" data-filter placeholder="Search all lines" aria-label="Search all lines" maxlength="1000"
        value=${filter} onInput=${(event) => setFilter(event.target.value)} />
      <label class="check"><input type="checkbox" checked=${errors === "1"}
        onChange=${(event) => setErrors(event.target.checked ? "1" : "")} /> Only stderr</label>
      ${chosen && html`<a class="button" href="/api/logs?${query}&key=${key()}" download>Download</a>`}
    </div>
    ${chosen
      ? html`<${Lines} key=${query.toString()} of=${task || of} stack=${stack} text=${text} errorsOnly=${errors === "1"} several=${!task} />`
      : html`<p class="empty">Choose a service or a stack to see the logs of all its tasks in one stream, ended tasks included.</p>`}`;
}
