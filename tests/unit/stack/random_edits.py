"""Random edits of a Compose file, as people make them."""

import random
from typing import Any

type Document = dict[str, Any]


def edit(document: Document, salts: dict[str, bytes], rng: random.Random) -> str:
    """Changes the document, or what is appended to its files; returns the name of the edit."""
    key = rng.choice(sorted(document["services"]))
    service = document["services"][key]
    deploy = service.setdefault("deploy", {})
    name = rng.choice(sorted(_EDITS))
    if name == "file":
        files = [entry or {} for part in ("secrets", "configs") for entry in document.get(part, {}).values()]
        if paths := sorted(entry["file"] for entry in files if "file" in entry):
            salts[rng.choice(paths)] = b"\n# %d\n" % rng.randrange(3)
    elif name == "remove" and len(document["services"]) > 1:
        del document["services"][key]
        for other in document["services"].values():
            other.pop("depends_on", None)
    else:
        _EDITS[name](document, service, deploy, rng)
    return f"{name} of {key}"


def _merge(into: Document, key: str, **values: Any) -> None:
    into[key] = {**(into.get(key) or {}), **values}


def _network(document: Document, service: Document, _: Document, rng: random.Random) -> None:
    name = f"extra{rng.randrange(2)}"
    _merge(document, "networks", **{name: {}})
    _merge(service, "networks", **{name: {"aliases": [f"alias{rng.randrange(2)}"]}})


def _config(document: Document, service: Document, _: Document, rng: random.Random) -> None:
    _merge(
        document,
        "configs",
        added={"content": f"n = {rng.randrange(3)}\n", "labels": {"a": str(rng.randrange(2))}},
    )
    service["configs"] = [{"source": "added", "target": f"/etc/added{rng.randrange(2)}"}]


def _replicas(_: Document, __: Document, deploy: Document, rng: random.Random) -> None:
    if "global" not in deploy.get("mode", ""):
        deploy["replicas"] = rng.randrange(6)


def _port(_: Document, service: Document, __: Document, rng: random.Random) -> None:
    mode = rng.choice(["ingress", "host"])
    port = {"target": rng.choice([80, 81]), "published": 40_000 + rng.randrange(1000), "mode": mode}
    service["ports"] = [*service.get("ports", ())[: rng.randrange(3)], port]


_CONSTRAINTS = (
    "node.role == worker",
    "node.role == manager",
    "node.labels.zone == none",
    "node.hostname != x",
)
_SIZES = ("64M", "20G", "99G")
_EDITS = {
    "file": lambda *_: None,
    "remove": lambda *_: None,
    "network": _network,
    "config": _config,
    "replicas": _replicas,
    "port": _port,
    "add": lambda d, s, p, r: _merge(d, "services", **{f"new{r.randrange(2)}": {"image": "new:1"}}),
    "image": lambda d, s, p, r: s.update(image=f"other:{r.randrange(3)}"),
    "command": lambda d, s, p, r: s.update(command=["run", str(r.randrange(3))]),
    "variable": lambda d, s, p, r: _merge(s, "environment", ADDED=str(r.randrange(3))),
    "no variables": lambda d, s, p, r: s.pop("environment", None),
    "no ports": lambda d, s, p, r: s.pop("ports", None),
    "no volumes": lambda d, s, p, r: s.pop("volumes", None),
    "label": lambda d, s, p, r: _merge(p, "labels", tier=str(r.randrange(3))),
    "container label": lambda d, s, p, r: _merge(s, "labels", tier=str(r.randrange(3))),
    "health": lambda d, s, p, r: s.update(healthcheck={"test": "true", "retries": r.randrange(1, 4)}),
    "restart": lambda d, s, p, r: _merge(p, "restart_policy", delay=f"{r.randrange(1, 4)}s"),
    "order": lambda d, s, p, r: _merge(p, "update_config", order=r.choice(["start-first", "stop-first"])),
    "constraint": lambda d, s, p, r: _merge(p, "placement", constraints=[r.choice(_CONSTRAINTS)]),
    "one per node": lambda d, s, p, r: _merge(p, "placement", max_replicas_per_node=1),
    "memory": lambda d, s, p, r: p.update(resources={"reservations": {"memory": r.choice(_SIZES)}}),
    "route": lambda d, s, p, r: _merge(s, "x-swarmlet", routes=[f"n{r.randrange(99)}.example.com:8000"]),
    "canary": lambda d, s, p, r: _merge(s, "x-swarmlet", update_canary=1, update_canary_wait="10s"),
    "pre_start": lambda d, s, p, r: s.update(pre_start=[{"image": f"done:{r.randrange(2)}", "command": "x"}]),
    "follow": lambda d, s, p, r: _merge(s, "x-swarmlet", follow_image="5m"),
    "no extras": lambda d, s, p, r: s.pop("x-swarmlet", None),
    "growing delay": lambda d, s, p, r: _merge(s, "x-swarmlet", restart_max_delay=f"{r.randrange(5, 8)}m"),
}  # fmt: skip
