"""A program that creates or deletes one TXT record at a DNS provider, with dns-lexicon.

It is a process of its own because providers set no timeouts, and so that the daemon need not import them.
The request is JSON on standard input, which keeps credentials out of the list of processes. The response is
JSON on standard output, without them.
"""

import json
import re
import signal
import sys
from argparse import Action, ArgumentParser
from contextlib import redirect_stdout, suppress
from functools import partial
from typing import Any
from urllib.parse import quote, quote_plus

import dns.exception
import dns.message
import dns.query
import dns.rcode
import dns.resolver

# Its public client finds zones only through the host's resolver, or by downloading the list of suffixes.
from lexicon._private.discovery import find_missing_extras, find_providers, load_provider_module
from lexicon.config import ConfigResolver

from swarmlet.transport.addresses import split_address

DNS_PORT = 53
QUERY_TIMEOUT_SECONDS = 10
SERVERS_MAX = 8
_SECRET_LENGTH_MIN = 4


def main() -> None:
    """Creates or deletes the TXT record that stdin describes as JSON, and writes the result to stdout."""
    request = json.load(sys.stdin)
    # The daemon may die before it can end this process.
    signal.alarm(request["timeout_seconds"] + 1)
    response: dict[str, Any] = {}
    try:
        with redirect_stdout(sys.stderr):
            _call(request, response)
    except Exception as error:
        response["error"] = redacted(str(error) or type(error).__name__, request["options"])
    json.dump(response, sys.stdout)


def redacted(text: str, options: dict[str, str]) -> str:
    """Returns the text without the options' values, and without the queries of URLs."""
    parts = {part for value in options.values() for part in (value, *value.split(":"))}
    forms = {form for part in parts for form in (part, quote(part), quote_plus(part), repr(part)[1:-1])}
    for form in sorted(forms, key=len, reverse=True):
        if len(form) >= _SECRET_LENGTH_MIN:
            text = text.replace(form, "***")
    return re.sub(r"\?\S+=\S*", "", text)


def _call(request: dict[str, Any], response: dict[str, Any]) -> None:
    """Creates or deletes the TXT record at the provider.

    Sets `servers` in `response`, and `is_sent` as soon as the record may have changed.
    """
    name, resolver = request["name"], _resolver(request["resolver"])
    try:
        zone = dns.resolver.zone_for_name(name, resolver=resolver).to_text(omit_final_dot=True)
        response["servers"] = _servers(zone, resolver) if request["action"] == "create" else []
    except dns.exception.DNSException as error:
        raise LookupError(
            f"cannot find the zone and its name servers (see --acme-resolver): {error}"
        ) from None
    if request["provider"] == "duckdns":
        # Its customers have names in its own zone.
        zone = ".".join(name.split(".")[-3:])
    provider = _provider(request["provider"], zone, request["options"])
    provider.authenticate()
    response["is_sent"] = True
    change = provider.create_record if request["action"] == "create" else provider.delete_record
    is_done = change(rtype="TXT", name=name, content=request["value"])
    provider.cleanup()
    # Some providers also say False for the deletion of a record that is not there.
    if is_done is False and request["action"] == "create":
        raise ValueError("it gave no reason")


def _resolver(address: str) -> dns.resolver.Resolver:
    resolver = dns.resolver.Resolver(configure=not address)
    if address:
        host, resolver.port = split_address(address, DNS_PORT)
        resolver.nameservers = [host]
    return resolver


def _servers(zone: str, resolver: dns.resolver.Resolver) -> list[tuple[str, int]]:
    """The addresses and ports of the zone's own name servers."""
    addresses: list[str] = []
    for server in list(resolver.resolve(f"{zone}.", "NS"))[:SERVERS_MAX]:
        with suppress(dns.exception.DNSException):
            addresses += resolver.resolve_name(server.to_text()).addresses()
    if not addresses:
        raise LookupError(f"no name server of the zone {zone} has an address")
    return [
        (address, resolver.port if address in resolver.nameservers else DNS_PORT) for address in addresses
    ]


def _provider(name: str, zone: str, user_options: dict[str, str]) -> Any:
    """Builds the lexicon provider for the zone with the given options. Raises LookupError or ValueError."""
    if name not in find_providers() or find_missing_extras(name):
        raise LookupError("it needs packages that Swarmlet does not install: choose another --acme-dns")
    provider_class, parser = load_provider_module(name).Provider, ArgumentParser(add_help=False)
    provider_class.configure_parser(parser)
    actions_by_name = {action.dest: action for action in parser._actions}
    usage = f"use {', '.join(actions_by_name).upper()}"
    options = {option.removeprefix(f"lexicon_{name}_"): value for option, value in user_options.items()}
    if not options.keys() <= actions_by_name.keys():
        # Not the unknown name: it may be a token that was pasted without one.
        raise LookupError(f"the secret has an unknown option; {usage}")
    config = ConfigResolver()  # type: ignore[no-untyped-call]
    try:
        # The provider "ddns" looks for the zone among its own options.
        provider_options = {
            key: _parse_option(action, options.get(key)) for key, action in actions_by_name.items()
        } | {"domain": zone}
        provider = provider_class(
            config.with_dict({"provider_name": name, "domain": zone, name: provider_options})
        )
    except AttributeError, TypeError, ValueError:
        raise ValueError(f"an option in the secret is missing or malformed; {usage}") from None
    if name == "ddns":
        provider._run_query = partial(_send_update, provider_options["ddns_server"])
    return provider


def _parse_option(option: Action, text: str | None) -> Any:
    if text is None:
        return option.default
    if option.nargs == 0:
        return text.lower() in ("1", "true", "yes")
    return option.type(text) if callable(option.type) else text


def _send_update(server: str, update: dns.message.Message) -> None:
    """Sends an update of RFC 2136. lexicon itself takes a refusal for success, and knows only port 53."""
    host, port = split_address(server, DNS_PORT)
    code = dns.query.tcp(update, host, QUERY_TIMEOUT_SECONDS, port).rcode()
    if code != dns.rcode.NOERROR:
        raise ValueError(f"the server answers {dns.rcode.to_text(code)}")


if __name__ == "__main__":
    main()
