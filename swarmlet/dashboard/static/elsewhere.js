// Going on with another manager when the one that served the page is lost.

import { effect, signal } from "./vendor/preact.js";
import { drafts, line, me, pass } from "./state.js";

const TIMEOUT_MS = 4000; // A daemon that is only started again is back by then.
const AGAIN_MS = 2000;
const ANSWER_MS = 3000;

/** Another manager that answers: {name, url}. */
export const other = signal(null);

const answers = ({ url }) =>
  fetch(`${url}/api/here`, { credentials: "omit", cache: "no-store", signal: AbortSignal.timeout(ANSWER_MS) }).then(
    (answer) => answer.status === 204,
    () => false,
  );

/** The same page there. Its address has the pass behind the #, which no server sees. */
export const goOn = ({ url }) =>
  location.replace(`${url}/login#${pass.value}&${encodeURIComponent(location.pathname + location.search)}`);

/** A page with unsaved input is left only when the user says so. */
const isWriting = () => drafts.size > 0 || Boolean(document.querySelector("dialog[open], textarea"));

async function search() {
  const known = me.value?.others ?? [];
  // On a slow link, the state is late although its manager answers.
  const [isHere, ...found] = await Promise.all([{ url: "" }, ...known].map(answers));
  if (line.value.up) return;
  other.value = known[found.indexOf(true)] ?? null;
  if (other.value && pass.value && !isHere && !isWriting()) goOn(other.value);
  else timer = setTimeout(search, AGAIN_MS);
}

let timer;
effect(() => {
  const { up, first } = line.value;
  clearTimeout(timer);
  if (up) other.value = null;
  else if (!first) timer = setTimeout(search, TIMEOUT_MS);
});
