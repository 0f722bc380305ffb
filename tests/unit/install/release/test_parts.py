"""Which parts of a release a change renames, and so has sent to the servers again."""

import pytest

from swarmlet.install.release import lock, parts


def names(monkeypatch, *, sources=b"", **changes):
    changed_lock = lock.lock_for("x86_64")._replace(**changes)
    monkeypatch.setattr(parts, "lock_for", lambda _: changed_lock)
    monkeypatch.setattr(parts, "_sources", lambda: {"code": sources, "lock": repr(changed_lock).encode()})
    monkeypatch.setattr(parts, "release_name", parts.release_name.__wrapped__)
    part_names = [part.name for part in parts.parts_for.__wrapped__("x86_64")]
    monkeypatch.undo()
    return part_names


@pytest.mark.parametrize(
    ("change", "renamed"),
    [
        ({}, []),
        ({"sources": b"new"}, ["swarmlet"]),
        ({"libraries": {"new.whl": "0"}}, ["libraries", "swarmlet"]),
        ({"interpreter": {"openssl.conda": "0"}}, ["python", "swarmlet"]),
    ],
)
def test_a_change_renames_only_the_parts_that_it_concerns(monkeypatch, change, renamed):
    before, after = names(monkeypatch), names(monkeypatch, **change)

    assert [name.partition("-")[0] for name in after if name not in before] == renamed
