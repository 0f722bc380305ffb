"""A headless Chromium, steered through its debugging protocol: real clicks, real keys, real pictures."""

import asyncio
import base64
import json
import os
import shutil
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp

PROGRAM = shutil.which("chromium") or shutil.which("google-chrome") or ""
START_TIMEOUT_SECONDS = 60.0
WAIT_TIMEOUT_SECONDS = 45.0
_FLAGS = (
    *("--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--hide-scrollbars"),
    # Nothing of its own to ask of anybody.
    *(
        "--disable-background-networking",
        "--disable-component-update",
        "--disable-sync",
        "--disable-extensions",
    ),
    *("--disable-dev-shm-usage", "--force-color-profile=srgb", "--remote-debugging-port=0"),
)
_MOUSE = {"button": "left", "clickCount": 1}
_NETWORK_CHANGED = "ERR_NETWORK_CHANGED"
"""Other tests on this machine make networks, and Chromium then begins anew: no fault of a page."""
_KEYS = {"Enter": ("\r", 13), "Escape": ("", 27), "Tab": ("\t", 9)}


class Browser:
    """`page` opens a tab. One at a time is drawn, as people look at them."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self._socket = socket
        self._number = 0
        self._answers: dict[int, asyncio.Future[Any]] = {}
        self._pages: dict[str, Page] = {}

    async def listen(self) -> None:
        async for message in self._socket:
            output = json.loads(message.data)
            if "id" in output:
                response = self._answers.pop(output["id"])
                if response.done():
                    continue
                if "error" in output:
                    response.set_exception(AssertionError(f"Chromium refuses: {output['error']}"))
                else:
                    response.set_result(output["result"])
            elif output.get("sessionId") in self._pages:
                self._pages[output["sessionId"]].hear(output["method"], output["params"])

    async def call(self, method: str, session: str = "", **params: Any) -> Any:
        self._number += 1
        response = self._answers[self._number] = asyncio.get_running_loop().create_future()
        message: dict[str, Any] = {"id": self._number, "method": method, "params": params}
        if session:
            message["sessionId"] = session
        await self._socket.send_json(message)
        async with asyncio.timeout(START_TIMEOUT_SECONDS):
            return await response

    async def page(self, *, width: int = 1400, height: int = 900, theme: str = "light") -> Page:
        target = (await self.call("Target.createTarget", url="about:blank"))["targetId"]
        attached = await self.call("Target.attachToTarget", targetId=target, flatten=True)
        page = Page(self, attached["sessionId"], target)
        self._pages[attached["sessionId"]] = page
        for domain in ("Page", "Runtime", "Log", "Network"):
            await page.call(f"{domain}.enable")
        await page.show_as(width=width, height=height, theme=theme)
        return page


class Page:
    def __init__(self, browser: Browser, session: str, target: str) -> None:
        self._browser = browser
        self._session = session
        self._target = target
        self.errors: list[str] = []
        """What its console complains of, and what it could not load."""
        self.received: dict[str, int] = defaultdict(int)
        """Bytes as they came over the network, by address."""
        self._addresses: dict[str, str] = {}
        self.clicks = 0
        self.questions: asyncio.Queue[str] = asyncio.Queue()
        """The kinds of the browser's own dialogs that it has opened."""

    def hear(self, method: str, params: dict[str, Any]) -> None:
        match method:
            case "Runtime.exceptionThrown":
                details = params["exceptionDetails"]
                self.errors.append(details.get("exception", {}).get("description") or details["text"])
            case "Runtime.consoleAPICalled" if "task queue exceeded allotted deadline" in str(params["args"]):
                # xterm.js warns when its idle callbacks run late, as they do on a busy machine.
                pass
            case "Runtime.consoleAPICalled" if params["type"] in ("error", "warning", "assert"):
                self.errors.append(
                    " ".join(str(a.get("description", a.get("value"))) for a in params["args"])
                )
            case "Log.entryAdded" if _NETWORK_CHANGED in params["entry"]["text"]:
                pass
            case "Log.entryAdded" if params["entry"]["level"] in ("error", "warning"):
                self.errors.append(f"{params['entry']['text']} {params['entry'].get('url', '')}")
            case "Page.javascriptDialogOpening":
                self.questions.put_nowait(params["type"])
            case "Network.requestWillBeSent":
                self._addresses[params["requestId"]] = params["request"]["url"]
            case "Network.loadingFinished":
                address = self._addresses.get(params["requestId"], "")
                self.received[address] += params["encodedDataLength"]

    async def call(self, method: str, **params: Any) -> Any:
        return await self._browser.call(method, self._session, **params)

    async def show_as(self, *, width: int, height: int = 900, theme: str = "light", scale: float = 1) -> None:
        await self.call(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=scale,
            mobile=width < 500,
        )
        wishes = [
            {"name": "prefers-color-scheme", "value": theme},
            {"name": "prefers-reduced-motion", "value": "reduce"},
        ]
        await self.call("Emulation.setEmulatedMedia", features=wishes)

    async def close(self) -> None:
        await self._browser.call("Target.closeTarget", targetId=self._target)

    # ---- what people do

    async def go(self, address: str) -> None:
        await self.call("Page.navigate", url=address)

    async def run(self, script: str) -> Any:
        """The value of an expression, awaited."""
        response = await self.call(
            "Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True, userGesture=True
        )
        assert "exceptionDetails" not in response, f"{script}: {response['exceptionDetails']}"
        return response["result"].get("value")

    async def until(self, script: str, *, seconds: float = WAIT_TIMEOUT_SECONDS) -> Any:
        """Waits, drawn frame by drawn frame, for the expression to be true; returns its value."""
        deadline = time.monotonic() + seconds
        while True:
            try:
                found = await self.run(script)
                # An element comes as {}.
                if found or found == {}:
                    return found
            except AssertionError as error:
                # The page is just being replaced by the next.
                if not any(word in str(error) for word in ("context", "null", "navigated")):
                    raise
            if time.monotonic() > deadline:
                text = await self.run("document.body?.innerText")
                raise AssertionError(f"never true: {script}\n{self.errors}\n{text}")
            await asyncio.sleep(0.02)

    async def sees(self, text: str, *, seconds: float = WAIT_TIMEOUT_SECONDS) -> None:
        await self.until(f"document.body?.innerText.includes({json.dumps(text)})", seconds=seconds)

    async def click(self, name: str, *, within: str = "body") -> None:
        """On the link, button or field with this text or label, where a finger would press it."""
        find = f"""(() => {{
            const wanted = {json.dumps(name)};
            const kinds = " :is(a, button, summary, label, input, select, textarea)";
            const all = [...document.querySelectorAll({json.dumps(within)} + kinds)];
            const named = (each) => (each.getAttribute("aria-label") ?? each.innerText ?? "").trim();
            const found = all.find((each) => named(each) === wanted && each.checkVisibility())
                ?? all.find((each) => named(each).includes(wanted) && each.checkVisibility());
            if (!found) return null;
            found.scrollIntoView({{ block: "center" }});
            const box = found.getBoundingClientRect();
            const [x, y] = [box.x + Math.min(box.width, 40) / 2, box.y + box.height / 2];
            if (!found.contains(document.elementFromPoint(x, y))) return null;
            // A live page may move it before the pointer is there: that click is then held back.
            window.aim = new AbortController();
            addEventListener("click", (event) => {{
                if (found.contains(event.target)) return;
                aim.hasMissed = true;
                event.preventDefault();
                event.stopImmediatePropagation();
            }}, {{ capture: true, once: true, signal: aim.signal }});
            return [x, y];
        }})()"""
        self.clicks += 1
        for _ in range(5):
            x, y = await self.until(find)
            for kind in ("mouseMoved", "mousePressed", "mouseReleased"):
                await self.call("Input.dispatchMouseEvent", type=kind, x=x, y=y, **_MOUSE)
            if await self.until("(window.aim?.abort(), window.aim?.hasMissed ? 'missed' : 'hit')") == "hit":
                return
        raise AssertionError(f"{name} keeps moving away")

    async def write(self, text: str) -> None:
        """In place of what the focused field has; waits for one."""
        await self.until("'select' in document.activeElement")
        await self.run("document.activeElement.select()")
        await self.call("Input.insertText", text=text)

    async def type(self, text: str) -> None:
        """Key by key, as a terminal wants it."""
        for letter in text:
            code = ord(letter.upper()) if letter.isalnum() else 0
            await self.call(
                "Input.dispatchKeyEvent", type="keyDown", key=letter, text=letter, windowsVirtualKeyCode=code
            )
            await self.call("Input.dispatchKeyEvent", type="keyUp", key=letter)

    async def press(self, key: str) -> None:
        text, code = _KEYS[key]
        named = {"key": key, "windowsVirtualKeyCode": code, "code": key}
        await self.call("Input.dispatchKeyEvent", type="keyDown", text=text, **named)
        await self.call("Input.dispatchKeyEvent", type="keyUp", **named)

    async def picture(self, path: Path, *, whole: bool = False) -> None:
        found = await self.call("Page.captureScreenshot", captureBeyondViewport=whole)
        path.write_bytes(base64.b64decode(found["data"]))


@asynccontextmanager
async def a_browser(*flags: str) -> AsyncIterator[Browser]:
    """Leaves no process and no file."""
    home = Path(tempfile.mkdtemp(prefix="swarmlet-chromium-"))
    # Its protection cannot be had by root.
    sandbox = ("--no-sandbox",) if os.geteuid() == 0 else ()
    process = await asyncio.create_subprocess_exec(
        *(PROGRAM, *_FLAGS, *flags, *sandbox, f"--user-data-dir={home}", "about:blank"),
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.DEVNULL,
        start_new_session=True,
        env={**os.environ, "HOME": str(home), "TMPDIR": str(home)},
    )
    try:
        address = await _debugging_address(home / "DevToolsActivePort", process)
        async with aiohttp.ClientSession() as session:
            async with session.ws_connect(address, max_msg_size=0) as socket:
                browser = Browser(socket)
                listening = asyncio.create_task(browser.listen())
                yield browser
                listening.cancel()
    finally:
        if process.returncode is None:
            os.killpg(process.pid, 9)
        await process.wait()
        shutil.rmtree(home, ignore_errors=True)


async def _debugging_address(file: Path, process: asyncio.subprocess.Process) -> str:
    deadline = time.monotonic() + START_TIMEOUT_SECONDS
    while not file.exists() or "\n" not in file.read_text():
        assert process.returncode is None, "Chromium ended"
        assert time.monotonic() < deadline, "Chromium does not start"
        await asyncio.sleep(0.02)
    port, path = file.read_text().split("\n")[:2]
    return f"ws://127.0.0.1:{port}{path}"
