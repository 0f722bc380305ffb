"""Changes a swarm's hosts through ssh: `swarm init USER@HOST`, and `node add`, `upgrade`, `reboot` and `rm`.

`host` has the steps on one host. `enroll` with `replace`, `remove`, `upgrade` and `reboot` put them in order
for a swarm, the last two with the safeguards of `rolling`. The service itself is always set up by the host's
own `system install`. Commands call this package, and Ansible its `playbook`; no daemon does.
"""
