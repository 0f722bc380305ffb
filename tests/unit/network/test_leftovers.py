"""A host that has become another node loses the networks of the earlier ones."""

from swarmlet.network import leftovers


async def test_cleanup_removes_other_nodes_overlays_and_then_their_ingress_even_if_one_fails(monkeypatch):
    steps = []

    class Part:
        attach = None

        def __init__(self, owner, *_, **__):
            self.owner = owner

    class Overlays(Part):
        async def sync(self, specs):
            if self.owner == "stuck":
                raise OSError("busy")
            steps.append((self.owner, "overlays", list(specs)))

        async def close(self):
            steps.append((self.owner, "closed"))

    class Ingress(Part):
        async def remove(self):
            steps.append((self.owner, "ingress"))

        def close(self):
            pass

    async def choose_backend():
        return object(), ""

    monkeypatch.setattr(leftovers, "owners_here", lambda: ["stuck", "own", "former"])
    for fake in (Overlays, Ingress, choose_backend):
        monkeypatch.setattr(leftovers, fake.__name__, fake)

    await leftovers.remove_former_nodes("own")

    assert steps == [
        ("stuck", "closed"),
        ("former", "overlays", []),
        ("former", "closed"),
        ("former", "ingress"),
    ]
