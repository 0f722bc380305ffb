"""One post of news about problems, in JSON that Slack, Discord and ntfy all take, or for Teams."""

import asyncio
import html
import json
import os
from collections import Counter
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any, Final
from urllib.parse import urlsplit

import aiohttp

from swarmlet import __version__
from swarmlet.api import pb
from swarmlet.monitoring.problems.detection import CRITICAL
from swarmlet.util.authorities import client_context
from swarmlet.util.plurals import counted, ellipsis
from swarmlet.util.retry_after import parse_retry_after

PROBLEMS_PER_POST_MAX: Final = 10
"""Their titles fit into the text."""
TEXT_LENGTH_MAX: Final = 2_000
"""Discord's limit."""
TIMEOUT_SECONDS: Final = 10.0

_HEADERS: Final = {
    "Content-Type": "application/json",
    "User-Agent": f"swarmlet/{__version__}",
    # Without these, ntfy would show the JSON itself.
    "X-Template": "yes",
    "X-Title": "{{.title}}",
    "X-Message": "{{.message}}",
}
_NTFY_BYTES_MAX: Final = 4_000
_TEAMS_DOMAINS: Final = (".logic.azure.com", ".logic.azure.us", ".powerplatform.com")


class PostFailed(Exception):
    """A notification was not delivered. The message has no part of the URL, which is a secret."""

    def __init__(self, reason: str, retry_after_seconds: float = 0) -> None:
        super().__init__(reason)
        self.retry_after_seconds = retry_after_seconds


def payload(
    cluster_id: str, leader: str, news: Sequence[pb.NotifiedProblem], url: str = ""
) -> dict[str, Any]:
    """Returns the body of a post. `leader` is a host name: people know it better than the swarm's id."""
    sender = f"Swarm {cluster_id[:12]}, led by {ellipsis(leader, 64)}"
    share = (TEXT_LENGTH_MAX - len(_code_block(sender))) // len(news) - 1
    body = "\n".join(ellipsis(_describe_entry(entry), share) for entry in news)
    text = f"{body}\n{sender}"
    counts = Counter("resolved" if entry.is_resolved else "new" for entry in news)
    summary = ", ".join(counted(n, f"{word} problem") for word, n in sorted(counts.items()))
    is_teams = (urlsplit(url).hostname or "").endswith(_TEAMS_DOMAINS)
    return {
        # Only for Teams: "attachments" means something else to Slack and Discord.
        **(_adaptive_card(f"Swarmlet: {summary}", text) if is_teams else {}),
        # Slack. A task's error must not become markup, or a mention of everybody.
        "text": html.escape(text, quote=False),
        "mrkdwn": False,
        # Discord.
        "content": _code_block(text),
        "allowed_mentions": {"parse": []},
        # ntfy.
        "title": f"Swarmlet: {summary}",
        "message": f"{_truncate_to_bytes(body, _NTFY_BYTES_MAX - len(sender.encode()))}\n{sender}",
        # Programs.
        "swarm": cluster_id,
        "problems": [
            {
                "status": "resolved" if entry.is_resolved else "new",
                "severity": entry.severity,
                "kind": entry.kind,
                "id": entry.id,
                "title": entry.title,
                "reason": entry.reason,
                "time": f"{datetime.fromtimestamp(entry.changed_at_seconds, UTC):%Y-%m-%dT%H:%M:%SZ}",
            }
            for entry in news
        ],
    }


async def post(url: str, body: dict[str, Any]) -> None:
    """Posts the body as JSON. Raises PostFailed."""
    timeout = aiohttp.ClientTimeout(total=TIMEOUT_SECONDS)
    data = json.dumps(body, ensure_ascii=False).encode()
    try:
        # Read anew, so that an authority that was added to the host counts without a restart.
        trust = await asyncio.to_thread(client_context)
        async with (
            aiohttp.ClientSession(timeout=timeout, trust_env=True) as session,
            # A redirect would turn it into a GET, whose success means nothing.
            session.post(url, data=data, headers=_HEADERS, allow_redirects=False, ssl=trust) as response,
        ):
            status, retry_after = response.status, response.headers.get("Retry-After", "")
    except Exception as error:
        # The library's own texts have the URL.
        raise PostFailed(_reason(error)) from None
    if not 200 <= status < 300:
        raise PostFailed(f"the server answered with status {status}", parse_retry_after(retry_after) or 0)


def _adaptive_card(title: str, text: str) -> dict[str, Any]:
    """Returns a message for a workflow of Teams. Unlike a TextBlock, a TextRun is never read as Markdown."""
    runs = [{"text": title, "weight": "Bolder"}, *({"text": line} for line in text.splitlines() if line)]
    card = {
        "type": "AdaptiveCard",
        "version": "1.2",
        "body": [{"type": "RichTextBlock", "inlines": [{"type": "TextRun", **run}]} for run in runs],
    }
    attachment = {"contentType": "application/vnd.microsoft.card.adaptive", "content": card}
    return {"type": "message", "attachments": [attachment]}


def _code_block(text: str) -> str:
    """Wraps the text in a Markdown code block, and replaces backticks so that it cannot end the block."""
    return "```\n{}\n```".format(text.replace("`", "'"))


def _truncate_to_bytes(text: str, bytes_max: int) -> str:
    return text.encode()[:bytes_max].decode(errors="ignore")


def _describe_entry(entry: pb.NotifiedProblem) -> str:
    if entry.is_resolved:
        return f"Resolved: {entry.title}"
    word = "Critical" if entry.severity == CRITICAL else "Warning"
    return "\n".join(filter(None, [f"{word}: {entry.title}", entry.reason]))


def _reason(error: Exception) -> str:
    """Describes why a post failed, without revealing the URL."""
    match error:
        case TimeoutError():
            return f"no response within {TIMEOUT_SECONDS:g} s"
        case aiohttp.ClientConnectorCertificateError():
            return "the server's certificate is not trusted, or is for another name"
        case aiohttp.ClientSSLError():
            return "the TLS handshake failed"
        case OSError(errno=int(number)) if number > 0:
            return os.strerror(number)
        case aiohttp.ClientConnectorError():
            return "the host was not found, or cannot be reached"
        case _:
            return f"the request failed ({type(error).__name__})"
