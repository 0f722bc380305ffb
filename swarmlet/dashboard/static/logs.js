// What tasks say, of a service, a stack or one task, merged and in order.
//
// Lines are put into the page by hand: thousands may come in a second.

import { html, useEffect, useRef, useState } from "./vendor/preact.js";
import { all, stream } from "./state.js";
import { clock } from "./parts.js";

const LINES_KEPT = 20_000;
const LETTERS_KEPT = 8_000_000;
const LINES_DRAWN = 300; // At first, and again as many when one scrolls to where they end.
const LETTERS_DRAWN = 60_000; // Of those: long lines take a browser long.
const DRAW_MS = 100;
const NEAR_END = 40;

/** A task as people know it: service and slot, or node. */
export function taskName(task) {
  if (!task) return "";
  const node = all("node").get(task.node)?.name ?? "";
  return `${task.name}.${task.oneOff ?? task.slot ?? node}`;
}

export function labelOf(id) {
  const task = all("task").get(id);
  return task ? taskName(task) : id.slice(0, 12);
}

function lineOf([at, task, isError, text], several) {
  const item = document.createElement("div");
  if (isError) item.className = "err";
  const time = document.createElement("time");
  time.textContent = clock(at);
  time.title = new Date(at * 1000).toISOString();
  item.append(time);
  if (several) {
    const name = document.createElement("b");
    name.textContent = labelOf(task);
    name.title = `${labelOf(task)} on ${all("node").get(all("task").get(task)?.node)?.name ?? "a node"}`;
    item.append(name);
  }
  const said = document.createElement("span");
  said.textContent = text;
  item.append(said);
  return item;
}

/** The newest of them, as many as a page can hold. */
function newest(lines) {
  let letters = 0;
  let from = lines.length;
  while (from && lines.length - from < LINES_KEPT && letters < LETTERS_KEPT) letters += lines[--from][3].length;
  return from ? lines.slice(from) : lines;
}

/**
 * The lines that are kept, and the part of them that is in the page: the newest while one follows them,
 * else those around the place that one reads, where nothing moves.
 */
class Scroll {
  kept = [];
  drawn = [];
  isFollowing = true;

  constructor(several) {
    this.several = several;
  }

  take(lines) {
    this.kept = newest(this.kept.concat(lines));
  }

  /** As many as are drawn at once, from there in that direction. */
  wanted(at, step) {
    const found = [];
    for (let letters = 0; this.kept[at] && found.length < LINES_DRAWN && letters < LETTERS_DRAWN; at += step) {
      found.push(this.kept[at]);
      letters += this.kept[at][3].length;
    }
    return step < 0 ? found.reverse() : found;
  }

  /** After lines have come, or to follow them again. */
  draw({ anew = false } = {}) {
    if (anew) this.isFollowing = true;
    if (!this.isFollowing) return;
    const found = this.wanted(this.kept.length - 1, -1);
    const known = anew ? -1 : found.indexOf(this.drawn.at(-1));
    if (known < 0) this.box.replaceChildren();
    this.box.append(...found.slice(known + 1).map((line) => lineOf(line, this.several)));
    while (this.box.childElementCount > found.length) this.box.firstElementChild.remove();
    this.drawn = found;
    this.box.scrollTop = this.box.scrollHeight;
  }

  scrolled() {
    const { scrollTop, scrollHeight, clientHeight } = this.box;
    const isAtEnd = scrollHeight - scrollTop - clientHeight < NEAR_END;
    if (isAtEnd && !this.isFollowing) this.isFollowing = !this.more(1);
    else if (!isAtEnd) this.isFollowing = false;
    if (scrollTop < NEAR_END && !isAtEnd && this.more(-1)) this.box.scrollTop = this.box.scrollHeight - scrollHeight + scrollTop;
  }

  /** Draws some of those before (-1) or after (1) what is drawn; returns how many there were. */
  more(step) {
    const edge = this.kept.indexOf(this.drawn.at(step < 0 ? 0 : -1));
    if (edge < 0 && step < 0) return 0;
    const found = this.wanted(edge + step, step);
    const items = found.map((line) => lineOf(line, this.several));
    if (step < 0) this.box.prepend(...items);
    else this.box.append(...items);
    this.drawn = step < 0 ? [...found, ...this.drawn] : [...this.drawn, ...found];
    return found.length;
  }
}

/** `of` is a service or task, `stack` a stack. With `text` or `errorsOnly`, the manager searches the whole log. */
export function Lines({ of, stack, text = "", errorsOnly = false, tail = 500, several = true, small }) {
  const isSearch = Boolean(text) || errorsOnly;
  const list = useRef();
  const scroll = useRef();
  const [notes, setNotes] = useState([]);
  const [missing, setMissing] = useState(0);
  const [state, setState] = useState("loading");
  const [hasLines, setHasLines] = useState(false);
  const [isFollowing, setFollowing] = useState(true);

  useEffect(() => {
    let shown;
    const clear = () => {
      shown = scroll.current = new Scroll(several);
      shown.box = list.current;
      shown.box.replaceChildren();
      setMissing(0);
      setState("loading");
      setHasLines(false);
      setFollowing(true);
    };
    clear();
    let isSearching = false;
    let last = 0;
    let known = new Set();
    let timer = 0;
    const stop = stream(
      // After an interruption what was said meanwhile, and not everything again.
      () => {
        setNotes([]);
        if (isSearch) {
          // An interrupted search may have missed lines of any age.
          clear();
          isSearching = true;
          return { do: "search", of, stack, text, errorsOnly, tail: -1 };
        }
        const since = Math.floor(last);
        known = new Set(shown.kept.filter(([at]) => at >= since).map(String));
        return { do: "logs", of, stack, follow: true, ...(last ? { tail: -1, since } : { tail }) };
      },
      (message) => {
        const lines = (message.lines ?? []).filter((line) => !known.has(String(line)));
        if (lines.length) {
          last = Math.max(last, lines.at(-1)[0]);
          shown.take(lines.sort((a, b) => a[0] - b[0]));
          setHasLines(true);
          timer ||= setTimeout(() => {
            timer = 0;
            shown.draw();
          }, DRAW_MS);
        }
        if (message.searched) isSearching = false;
        if (isSearching) setState(message.end ? "failed" : "loading");
        else setState(message.end && !message.retry ? "ended" : "live");
        if (message.missing) setMissing((before) => before + message.missing);
        const told = [...(message.warnings ?? [])];
        if (message.error) told.push(message.retry ? `The log continues as soon as it can. ${message.error}` : message.error);
        if (told.length) setNotes((before) => [...new Set([...before, ...told])].slice(-5));
      },
    );
    return () => {
      stop();
      clearTimeout(timer);
    };
  }, [of, stack, tail, text, errorsOnly]);

  const scrolled = () => {
    scroll.current.scrolled();
    setFollowing(scroll.current.isFollowing);
  };
  const follow = () => {
    scroll.current.draw({ anew: true });
    setFollowing(true);
  };
  const status = {
    loading: isSearch ? "Searching the whole log…" : "No lines yet.",
    live: isSearch && !hasLines && "No line matches.",
    ended: isSearch && !hasLines ? "No line matches, and the log has ended." : "The log has ended.",
    failed: "The search is incomplete.",
  }[state];
  return html`<div class="log ${small ? "small" : ""}">
    ${notes.map((note) => html`<p class="note">${note}</p>`)}
    ${missing > 0 && html`<p class="note">${missing.toLocaleString()} lines were left out, because ${isSearch ? "too many match" : "they arrive too fast to read"}. The download has them.</p>`}
    <div ref=${list} class="lines" role="log" aria-live="off" aria-label="Log lines" tabindex="0" onScroll=${scrolled}></div>
    ${status && html`<p class="empty" role="status">${status}</p>`}
    ${!isFollowing && html`<button class="end" onClick=${follow}>Follow</button>`}
  </div>`;
}

/** The last lines of a task that failed: mostly the reason. */
export function LastWords({ task, most = 3 }) {
  const [lines, setLines] = useState([]);
  const [asked, setAsked] = useState(task);
  const [answered, setAnswered] = useState("");
  useEffect(() => {
    let found = [];
    return stream(
      () => {
        found = [];
        return { do: "logs", of: asked, tail: most };
      },
      (message) => {
        found = [...found, ...(message.lines ?? [])].slice(-most);
        if (!message.end) return;
        // Until the next one has said something, that of the one before stays.
        if (found.length) setLines(found);
        setAnswered(asked);
      },
    );
  }, [asked]);
  // One that fails at once may be replaced before its lines are here, again and again.
  useEffect(() => {
    if (answered === asked) setAsked(task);
  }, [answered, task]);
  return lines.length > 0 && html`<pre class="words" aria-label="Its last lines">${lines.map(([, , , text]) => text).join("\n")}</pre>`;
}
