// A terminal in a task: the only page that loads one.

import { FitAddon, Terminal } from "./vendor/xterm.js";
import { fetchWithKey, key } from "./key.js";

const id = decodeURIComponent(location.pathname.split("/")[2]);
const said = document.querySelector("#said");
const place = document.querySelector("#terminal");
const theme = { background: "#14171a", foreground: "#e8eaed", cursor: "#6cd0c2" };
const terminal = new Terminal({ cursorBlink: true, fontSize: 14, screenReaderMode: true, theme });
const fit = new FitAddon();
terminal.loadAddon(fit);
terminal.open(place);
fit.fit();

const say = (text) => {
  said.textContent = text;
};
const task = await fetchWithKey(`/api/inspect/task/${encodeURIComponent(id)}`).then((answer) => answer.json());
if (task.Name) document.title = `${task.Name} · Shell · Swarmlet`;
const heading = document.querySelector("h1");
heading.textContent = task.Name ?? id;

const query = new URLSearchParams({ of: id, rows: terminal.rows, columns: terminal.cols, key: key() });
const scheme = location.protocol === "https:" ? "wss" : "ws";
const socket = new WebSocket(`${scheme}://${location.host}/api/shell?${query}`);
socket.binaryType = "arraybuffer";
const letters = new TextEncoder();
socket.onopen = () => {
  say("Connected");
  terminal.focus();
};
socket.onmessage = ({ data }) => {
  if (typeof data !== "string") return terminal.write(new Uint8Array(data));
  const { exit, error } = JSON.parse(data);
  say(error ?? `The shell has ended with status ${exit ?? 0}`);
};
socket.onclose = () => {
  if (said.textContent === "Connected") say("The connection was lost");
  if (said.textContent === "Connecting…") say("No shell: you may lack permission, or the task is no longer running");
  terminal.options.cursorBlink = false;
};
const send = (message) => socket.readyState === WebSocket.OPEN && socket.send(message);
terminal.onData((text) => send(letters.encode(text)));
terminal.onResize(({ rows, cols }) => send(JSON.stringify({ rows, columns: cols })));
new ResizeObserver(() => fit.fit()).observe(place);
terminal.attachCustomKeyEventHandler((event) => {
  if (event.key !== "Escape" || !event.ctrlKey || !event.shiftKey) return true;
  heading.tabIndex = -1;
  heading.focus();
  return false;
});
