"""What earlier releases stored and offered, in one directory per release, named by its commit.

| file | content |
|---|---|
| `state.tar.gz` | the state directory of a swarm's only manager, whose tasks were processes |
| `state-locked.tar.gz`, `unlock-key` | the same with autolock |
| `swarm.backup` | that release's backup of this state, encrypted with `passphrase` |
| `services.json`, `secrets.json`, `configs.json`, `networks.json` | what its `inspect` printed |
| `dashboard-token` | a token that the state has |
| `commands.txt`, `metrics.txt` | its commands with their flags; its metrics with their types |

`three-managers` has the same for a swarm of 0.5 with three managers, whose directories are `managerN.tar.gz`.

Never change these files; add a directory for each new release. The keys in them protect nothing else.
"""

from pathlib import Path

DIRECTORY = Path(__file__).parent
RELEASES = sorted(state.parent for state in DIRECTORY.glob("*/state.tar.gz"))
