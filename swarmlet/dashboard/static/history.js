// The last revisions of a service, newest first, and the way back to one.

import { html, useEffect, useState } from "./vendor/preact.js";
import { ask } from "./state.js";
import { Ago, Table } from "./parts.js";
import { mayChange, rollBackTo } from "./changes.js";

const Lines = ({ of }) =>
  html`<pre class="diff" tabindex="0">${of.map(([sign, line]) => html`<${sign === "-" ? "del" : "ins"}>${`${sign} ${line}\n`}<//>`)}</pre>`;

export function History({ service }) {
  const [found, setFound] = useState(null);
  const [open, setOpen] = useState(0);
  useEffect(() => {
    let isCurrent = true;
    const show = (response) => isCurrent && setFound({ ...response, service });
    ask(`/api/history/${service.id}`).then(show, (error) => show({ error: error.message }));
    return () => (isCurrent = false);
  }, [service.id, service.version]);
  if (!found) return null;
  const rows = [...(found.revisions ?? [])].reverse();
  const actions = (row) => html`<span class="links">
    ${row.changes.length > 0 && html`<button class="plain" aria-expanded=${open === row.number} aria-label="Details of revision ${row.number}"
      onClick=${() => setOpen(open === row.number ? 0 : row.number)}>Details</button>`}
    ${mayChange() && row.undo.length > 0 && !row.obstacle && html`<button class="plain" aria-label="Roll back to revision ${row.number}"
      onClick=${() => rollBackTo(found.service, row)}>Roll back</button>`}</span>`;
  return html`<section><h2>History</h2>
    <${Table} label="History" rows=${rows} id=${(row) => row.number} empty=${found.error}
      columns=${[
        ["Revision", (row) => html`${row.number} ${row === rows[0] && html`<span class="quiet">current</span>`}`],
        ["Changes", (row) => html`${row.summary}<br /><small>${row.author || "unknown author"}${row.at > 0 && html`, <${Ago} at=${row.at} />`}</small>`],
        ["Actions", actions, "end"],
      ]}
      below=${(row) =>
        (row.obstacle || open === row.number) &&
        html`${row.obstacle && html`<p class="quiet">No rollback to this revision: ${row.obstacle}</p>`}${open === row.number && html`<${Lines} of=${row.changes} />`}`} /></section>`;
}
