"""A service has data in the project's own volume, and its files now declare another one.

That happens at an upgrade from 0.11, in which an override that repeated a volume's key dropped its settings.
"""

import re
from contextlib import asynccontextmanager

from tests.sim.harness.operators.database_user import database
from tests.sim.harness.story import story
from tests.sim.harness.world.volumes import Copy

EXTERNAL = {"name": "prod-data", "external": True}
NFS = {"driver_opts": {"type": "nfs", "o": "addr=192.0.2.1", "device": ":/data"}}
BOUND = {"driver_opts": {"type": "none", "o": "bind", "device": "/srv/data"}}
FILES = {
    "a global service on one node": {"settings": {"mode": "global"}, "constraint": "node.hostname==w0"},
    "a name with a template": {"top": {"volumes": {"data": {"name": "data-{{.Task.Slot}}"}}}},
}
OLD_ROWS = b"rows of last year\n"


async def up(user, declared, override="", node=None):
    """Deploys a file with the `declared` volume, and an override that has the volume's key too."""
    if node:
        user.engine(node).volumes["prod-data"] = Copy(OLD_ROWS)
        user.engine(node).changed()
        await user.run("volume ls -q")
    await user.operator.up(top={"volumes": {"data": declared}}, override=f"volumes:\n  data: {override}\n")


@asynccontextmanager
async def with_data(name, directory, case):
    async with database(name, directory, mount="data", **FILES.get(case, {})) as user:
        user.case = case
        yield user


CASES = {
    "a new name": ({"name": "prod-data"}, None),
    "an external volume with other data": (EXTERNAL, "w0"),
    "the same on another node": (EXTERNAL, "w1"),
    "a share": (NFS, None),
    "a share with a name": ({**NFS, "name": "prod-data"}, None),
    "a path of the node": (BOUND, None),
    "a plugin": ({"driver": "plugin"}, None),
}


@story(with_data, *({"case": case} for case in CASES))
async def test_up_is_refused_and_the_advised_declaration_keeps_the_data(user):
    declared, node = CASES[user.case]
    user.ledger.write()

    said = await user.refusal(up(user, declared, node=node))
    await up(user, declared, override=re.search(r'"(!override .*?)"', said)[1])

    user.assert_keeps_all_rows()
    assert "volume rm" not in said


@story(with_data, {"case": "w0"}, {"case": "w1"})
async def test_the_advised_claim_lets_the_service_go_on_with_the_other_data(user):
    user.ledger.write()
    rows = user.ledger.rows

    await user.follow(await user.refusal(up(user, EXTERNAL, node=user.case)))
    await up(user, EXTERNAL)

    assert (user.last.status, user.home()) == (0, user.case)
    assert user.ledger.rows.startswith(OLD_ROWS)
    assert user.engine("w0").volumes["shop_data"].data.startswith(rows)


@story(with_data, {"case": "a global service on one node"}, {"case": "a reader of the other data"})
async def test_other_data_is_refused_until_it_is_claimed(user):
    user.ledger.write()
    user.engine("w0").volumes["prod-data"] = Copy(OLD_ROWS)
    user.engine("w0").changed()
    await user.run("volume ls -q")
    if "reader" in user.case:
        flags = "--no-resolve-image --constraint=node.hostname==w0 --mount=src=prod-data,dst=/old,ro"
        await user.run(f"service create {flags} --name=viewer viewer")

    await user.follow(await user.refusal(up(user, EXTERNAL)))
    await up(user, EXTERNAL)

    assert user.last.status == 0
    assert user.ledger.rows.startswith(OLD_ROWS)


@story(with_data, {"case": "a name with a template"})
async def test_the_advised_declaration_is_valid_yaml(user):
    user.ledger.write()
    declared = {"name": "new-{{.Task.Slot}}"}

    said = await user.refusal(up(user, declared))
    await up(user, declared, override=re.search(r'"(!override .*?)"', said)[1])

    assert user.last.status == 0, user.last.stderr


@story(database, {"mount": "data"}, {"mount": "./data"})
async def test_no_declaration_is_advised_for_a_folder(user):
    other = "data" if user.operator.checkout.mount == "./data" else "./data"

    said = await user.refusal(user.operator.up(mount=other))

    assert "keep that mount; or" in said
