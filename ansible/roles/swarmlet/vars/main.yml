---
swarmlet_checkout: "{{ role_path | dirname | dirname | dirname }}"
swarmlet_program: "{{ swarmlet_directory }}/current/bin/swarmlet"
swarmlet_install_flags: >-
  {{ (['--as-docker'] if swarmlet_as_docker | bool else []) + ([] if swarmlet_kernel_settings | bool else ['--no-kernel-settings']) }}

# The host that a step runs on. Another host's variables lack this role's defaults.
swarmlet_target: "{{ inventory_hostname }}"
swarmlet_target_directory: >-
  {{ swarmlet_directory if swarmlet_target == inventory_hostname
     else hostvars[swarmlet_target].swarmlet_directory | default('/opt/swarmlet') }}

# What the last step of bootstrap.sh has reported, by name.
swarmlet_reports: "{{ dict(swarmlet_bootstrapped.stdout | regex_findall('(?m)^swarmlet:([a-z_]+)=(.*)$')) }}"

# Whether the checked host has a daemon: alive, stopped or dead.
swarmlet_is_installed: "{{ swarmlet_host.node | default('') != '' or 'installed' in swarmlet_host }}"

# The folder on this machine with the archives for the target's processor.
swarmlet_bundle: "{{ swarmlet_bundles.path }}/{{ hostvars[swarmlet_target].swarmlet_host.machine }}"
swarmlet_new_version: "{{ swarmlet_release.rpartition('-')[0] }}"

# The hosts of this run whose daemon was dead at its start.
swarmlet_reinstalled: >-
  {{ ansible_play_hosts | map('extract', hostvars) | selectattr('swarmlet_host.broken', 'defined')
     | map(attribute='inventory_hostname') | list }}

swarmlet_removed_settings:
  swarmlet_version: >-
    Remove swarmlet_version: the playbooks install the release of their checkout. For another release, run the
    playbooks of a checkout of that release.
  swarmlet_find_links: >-
    Remove swarmlet_find_links: the hosts download nothing of Swarmlet. If this machine has no internet, set the
    environment variable SWARMLET_DOWNLOADS here, as "swarmlet system bundle --help" says.
  swarmlet_python: >-
    Remove swarmlet_python: a release has its own Python.

# What nodes open to each other; published ports come on top. ESP is for encrypted networks, whose packets
# pass the firewall again when they are decrypted: to UDP 4793, which the daemon guards against others.
# The range leads to tasks that run as programs.
swarmlet_ports:
  - {port: "2377", protocol: tcp}
  - {port: "2378", protocol: tcp}
  - {port: "{{ swarmlet_data_path_port }}", protocol: udp}
  - {port: "4793", protocol: udp}
  - {protocol: esp}
  - {port: "23000-23999", protocol: tcp}
  - {port: "23000-23999", protocol: udp}

# Addresses of all nodes of the inventory, this one too, and those of their data paths. That of an interface is
# in its host's facts.
swarmlet_nodes: "{{ groups['managers'] | default([]) + groups['workers'] | default([]) }}"
swarmlet_data_paths: >-
  {% for name in swarmlet_nodes if hostvars[name].swarmlet_data_path_addr | default('') %}
  {% set given = hostvars[name].swarmlet_data_path_addr %}
  {{ given if given is match('[0-9.]+$')
     else hostvars[name].ansible_facts[given | replace('-', '_')].ipv4.address | default('') }}
  {% endfor %}
swarmlet_peers: >-
  {{ (swarmlet_nodes | map('extract', hostvars) | map(attribute='swarmlet_address') | list
      + (swarmlet_data_paths or '').split()) | unique | list }}

# A run has no facts of the hosts that it leaves out or cannot reach. If a data path is therefore unknown, whoever
# firewalld has admitted stays admitted.
swarmlet_kept_peers: >-
  {{ [] if (swarmlet_data_paths or '').split() | length
           == swarmlet_nodes | map('extract', hostvars, 'swarmlet_data_path_addr') | map('default', '') | select | list | length
     else swarmlet_policy.content | default('') | b64decode | regex_findall('source address="([^"]+)"') }}

# What `remove` takes away after `system uninstall`.
swarmlet_files:
  - "{{ swarmlet_directory }}"
  - /var/lib/swarmlet
  - /etc/default/swarmlet
  - /etc/firewalld/policies/swarmlet.xml
