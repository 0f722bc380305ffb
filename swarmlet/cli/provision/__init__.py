"""Installs this version on hosts through ssh, for `swarm init USER@HOST`, `node add` and `node upgrade`.

`host` has the steps on one host; `enroll`, `upgrade` and `reboot` put them in order for a swarm, the last two
with the safeguards of `rolling`. The service itself is always set up by the host's own `system install`.
"""
