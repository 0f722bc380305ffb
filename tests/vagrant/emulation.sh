#!/bin/sh
# What a guest needs only because it is emulated. Vagrant runs it there as root, before Ansible.
set -eu
# Otherwise every login would start a service manager.
loginctl enable-linger vagrant || true
# A machine that starts a program may not answer for many seconds. sudo finds this before the real command.
cat >/usr/local/sbin/swarmlet <<'END'
#!/bin/sh
case "$1 ${2:-}" in
  "swarm init") set -- --timeout 10m "$@" --dispatcher-heartbeat 20s --election-timeout 10s ;;
esac
exec /usr/local/bin/swarmlet "$@"
END
chmod 755 /usr/local/sbin/swarmlet
